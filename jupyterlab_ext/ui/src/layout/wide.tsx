/** The wide layout. It shows all views side by side, and details in an extra column. */

import * as React from 'react';

import { ErrorBoundary } from '../components/error_boundary';
import { getRouteTopics, useNavigation } from '../components/navigation';
import { PlotPage, PlotsView } from '../views/dask_plots';
import { FailuresView } from '../views/failures';
import { JobsView } from '../views/jobs/list';
import { NodesView } from '../views/nodes/list';
import { SavingsView } from '../views/savings';
import { TasksView } from '../views/tasks/list';
import { DetailsPage } from './details_page';
import type { LayoutProps } from './tabbed';

const TOPICS = ['jobs', 'running', 'failures', 'savings'];

export function WideLayout(props: LayoutProps): React.ReactElement {
  const { mesh, setTopics, backend } = props;
  const [plot, setPlot] = React.useState<string | null>(null);
  const navigation = useNavigation();
  const { route, openNode, openTask } = navigation;
  React.useEffect(() => setTopics([...new Set([...TOPICS, ...getRouteTopics(route)])]), [setTopics, route]);
  if (plot !== null) {
    return <PlotPage backend={backend} name={plot} onClose={() => setPlot(null)} />;
  }
  return (
    <div className="jp-Mesh-wide">
      <Column title="Nodes">
        <NodesView nodes={mesh.nodes} onOpen={openNode} />
      </Column>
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
          <PlotsView backend={backend} onOpen={backend.openPlot ?? setPlot} />
        </Column>
      </div>
    </div>
  );
}

function Column(props: { title: string; children: React.ReactNode }): React.ReactElement {
  return (
    <div className="jp-Mesh-view">
      <h3 className="jp-Mesh-column">{props.title}</h3>
      <ErrorBoundary>{props.children}</ErrorBoundary>
    </div>
  );
}
