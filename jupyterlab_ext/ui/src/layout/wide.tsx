/** The wide layout. Jobs get the most room. Details replace the last column, and the other views are pages. */

import * as React from 'react';

import type { Plot } from '../api/backend';
import { ErrorBoundary } from '../components/error_boundary';
import { getRouteTopics, PageFrame, useNavigation } from '../components/navigation';
import { ClustersView } from '../views/clusters';
import { CreditsView } from '../views/credits';
import { PlotPage, PlotsView } from '../views/dask_plots';
import { FailuresView } from '../views/failures';
import { JobsView } from '../views/jobs/list';
import { LibrariesView } from '../views/libraries';
import { ModelsView } from '../views/models/list';
import { NodesView } from '../views/nodes/list';
import { SavingsView } from '../views/savings';
import { TasksView } from '../views/tasks/list';
import { DetailsPage } from './details_page';
import type { LayoutProps } from './tabbed';

const TOPICS = ['clusters', 'jobs', 'running', 'failures'];
const PAGES = ['Libraries and environments', 'Models', 'Savings', 'Credits', 'Dask plots'] as const;
type Page = (typeof PAGES)[number];
const PAGE_TOPICS: Partial<Record<Page, readonly string[]>> = { Models: ['models'], Savings: ['savings'], Credits: ['credits'] };

export function WideLayout(props: LayoutProps): React.ReactElement {
  const { mesh, setTopics, backend } = props;
  const [plot, setPlot] = React.useState<Plot | null>(null);
  const [page, setPage] = React.useState<Page | null>(null);
  const navigation = useNavigation();
  const { route, openNode, openTask, openJob } = navigation;
  React.useEffect(
    () => setTopics([...TOPICS, ...((page && PAGE_TOPICS[page]) ?? []), ...getRouteTopics(route)]),
    [setTopics, page, route]
  );
  if (plot !== null) {
    return <PlotPage backend={backend} plot={plot} onClose={() => setPlot(null)} />;
  }
  if (page !== null) {
    return (
      <PageFrame name={page} onClose={() => setPage(null)}>
        {page === 'Savings' ? (
          <SavingsView mesh={mesh} />
        ) : page === 'Models' ? (
          <ModelsView mesh={mesh} backend={backend} />
        ) : page === 'Credits' ? (
          <CreditsView mesh={mesh} />
        ) : page === 'Dask plots' ? (
          <PlotsView mesh={mesh} backend={backend} onOpen={backend.openPlot ?? setPlot} />
        ) : (
          <LibrariesView backend={backend} allowedActions={props.allowedActions} />
        )}
      </PageFrame>
    );
  }
  return (
    <div className="jp-Mesh-wide">
      <div className="jp-Mesh-view">
        <Column title="Nodes">
          <NodesView nodes={mesh.nodes} initialView="table" onOpen={openNode} />
        </Column>
        <Column title="Clusters" compact>
          <ClustersView mesh={mesh} backend={backend} />
        </Column>
        <div className="jp-Mesh-actions jp-Mesh-pages">
          {PAGES.map(name => (
            <button key={name} type="button" className="jp-Mesh-button" onClick={() => setPage(name)}>
              {name}
            </button>
          ))}
        </div>
      </div>
      <div className="jp-Mesh-view jp-Mesh-main">
        <Column title="Jobs">
          <JobsView mesh={mesh} backend={backend} onOpenTask={openTask} onOpenJob={openJob} />
        </Column>
      </div>
      {route === null ? (
        <div className="jp-Mesh-view">
          <Column title="Tasks">
            <TasksView mesh={mesh} onOpenTask={openTask} onOpenJob={openJob} />
          </Column>
          <Column title="Failures">
            <FailuresView mesh={mesh} onOpenTask={openTask} />
          </Column>
        </div>
      ) : (
        <DetailsPage {...props} navigation={navigation} route={route} />
      )}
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
