/** The wide layout. It shows the views side by side, details in an extra column, and libraries as a page. */

import * as React from 'react';

import type { Plot } from '../api/backend';
import { ErrorBoundary } from '../components/error_boundary';
import { getRouteTopics, PageFrame, useNavigation } from '../components/navigation';
import { ClustersView } from '../views/clusters';
import { PlotPage, PlotsView } from '../views/dask_plots';
import { FailuresView } from '../views/failures';
import { JobsView } from '../views/jobs/list';
import { LibrariesView } from '../views/libraries';
import { NodesView } from '../views/nodes/list';
import { SavingsView } from '../views/savings';
import { TasksView } from '../views/tasks/list';
import { DetailsPage } from './details_page';
import type { LayoutProps } from './tabbed';

const TOPICS = ['clusters', 'jobs', 'running', 'failures', 'savings'];

export function WideLayout(props: LayoutProps): React.ReactElement {
  const { mesh, setTopics, backend } = props;
  const [plot, setPlot] = React.useState<Plot | null>(null);
  const [showLibraries, setShowLibraries] = React.useState(false);
  const navigation = useNavigation();
  const { route, openNode, openTask } = navigation;
  React.useEffect(() => setTopics([...new Set([...TOPICS, ...getRouteTopics(route)])]), [setTopics, route]);
  if (plot !== null) {
    return <PlotPage backend={backend} plot={plot} onClose={() => setPlot(null)} />;
  }
  if (showLibraries) {
    return (
      <PageFrame name="Libraries" onClose={() => setShowLibraries(false)}>
        <LibrariesView backend={backend} allowedActions={props.allowedActions} />
      </PageFrame>
    );
  }
  return (
    <div className="jp-Mesh-wide">
      <div className="jp-Mesh-view">
        <Column title="Nodes">
          <NodesView nodes={mesh.nodes} onOpen={openNode} />
        </Column>
        <Column title="Clusters" compact>
          <ClustersView mesh={mesh} backend={backend} />
        </Column>
        <button type="button" className="jp-Mesh-button jp-Mesh-openLibraries" onClick={() => setShowLibraries(true)}>
          Libraries and environments
        </button>
      </div>
      {route === null ? null : <DetailsPage {...props} navigation={navigation} route={route} />}
      <div className="jp-Mesh-view">
        <Column title="Jobs">
          <JobsView mesh={mesh} backend={backend} onOpenTask={openTask} />
        </Column>
        <Column title="Tasks">
          <TasksView mesh={mesh} onOpenTask={openTask} />
        </Column>
      </div>
      <div className="jp-Mesh-view">
        <Column title="Failures">
          <FailuresView mesh={mesh} onOpenTask={openTask} />
        </Column>
        <Column title="Savings">
          <SavingsView mesh={mesh} />
        </Column>
        <Column title="Dask dashboard">
          <PlotsView mesh={mesh} backend={backend} onOpen={backend.openPlot ?? setPlot} />
        </Column>
      </div>
    </div>
  );
}

function Column(props: { title: string; compact?: boolean; children: React.ReactNode }): React.ReactElement {
  return (
    <div className={`jp-Mesh-view ${props.compact ? 'jp-Mesh-compactView' : ''}`}>
      <h3 className="jp-Mesh-column">{props.title}</h3>
      <ErrorBoundary>{props.children}</ErrorBoundary>
    </div>
  );
}
