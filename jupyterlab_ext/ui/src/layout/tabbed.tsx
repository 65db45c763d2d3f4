/** The narrow layout. It shows one view at a time and subscribes only to that view's topics. */

import * as React from 'react';

import type { Action, Backend, Plot } from '../api/backend';
import type { MeshState } from '../api/feed';
import { ErrorBoundary } from '../components/error_boundary';
import { getRouteTopics, useNavigation } from '../components/navigation';
import { ClustersView } from '../views/clusters';
import { CreditsView } from '../views/credits';
import { PlotPage, PlotsView } from '../views/dask_plots';
import { FailuresView } from '../views/failures';
import { JobsView } from '../views/jobs/list';
import { FocusRequest, useStageFocus } from '../views/jobs/use_stage_focus';
import { LibrariesView } from '../views/libraries';
import { ModelsView } from '../views/models/list';
import { NodesView } from '../views/nodes/list';
import { SavingsView } from '../views/savings';
import { TasksView } from '../views/tasks/list';
import { DetailsPage } from './details_page';

const TABS = {
  nodes: 'Nodes',
  jobs: 'Jobs',
  tasks: 'Tasks',
  clusters: 'Clusters',
  libraries: 'Libraries',
  models: 'Models',
  failures: 'Failures',
  savings: 'Savings',
  credits: 'Credits',
  plots: 'Plots'
} as const;
type Tab = keyof typeof TABS;

const TOPICS: Record<Tab, readonly string[]> = {
  nodes: [],
  jobs: ['jobs'],
  tasks: ['running'],
  clusters: ['clusters'],
  libraries: [],
  models: ['models'],
  failures: ['failures'],
  savings: ['savings'],
  credits: ['credits'],
  plots: ['clusters']
};

export interface LayoutProps {
  readonly mesh: MeshState;
  readonly setTopics: (topics: readonly string[]) => void;
  readonly allowedActions: readonly Action[];
  readonly backend: Backend;
  readonly focusRequest: FocusRequest | null;
  /** Whether this is JupyterLab's sidebar. */
  readonly sidebar: boolean;
}

export function TabbedLayout(props: LayoutProps): React.ReactElement {
  const { mesh, setTopics, backend } = props;
  const [tab, setTab] = React.useState<Tab>('nodes');
  const [plot, setPlot] = React.useState<Plot | null>(null);
  const navigation = useNavigation();
  const { route, openNode, openTask, openJob } = navigation;
  const container = useStageFocus(props.focusRequest, () => {
    navigation.close();
    setTab('jobs');
  });
  React.useEffect(() => setTopics(route === null ? TOPICS[tab] : getRouteTopics(route)), [setTopics, tab, route]);
  if (route !== null) {
    return <DetailsPage {...props} navigation={navigation} route={route} />;
  }
  if (tab === 'plots' && plot !== null) {
    return <PlotPage backend={backend} plot={plot} onClose={() => setPlot(null)} />;
  }
  return (
    <>
      <Tabs tab={tab} onChange={setTab} />
      <div ref={container} role="tabpanel" id="jp-Mesh-view" aria-label={TABS[tab]} className="jp-Mesh-view">
        <ErrorBoundary key={tab}>
          {tab === 'nodes' ? (
            <NodesView nodes={mesh.nodes} initialView={props.sidebar ? 'map' : 'table'} onOpen={openNode} />
          ) : null}
          {tab === 'jobs' ? (
            <JobsView mesh={mesh} backend={backend} focusRequest={props.focusRequest} onOpenTask={openTask} onOpenJob={openJob} />
          ) : null}
          {tab === 'tasks' ? <TasksView mesh={mesh} onOpenTask={openTask} onOpenJob={openJob} /> : null}
          {tab === 'clusters' ? <ClustersView mesh={mesh} backend={backend} /> : null}
          {tab === 'libraries' ? <LibrariesView backend={backend} allowedActions={props.allowedActions} /> : null}
          {tab === 'models' ? <ModelsView mesh={mesh} backend={backend} /> : null}
          {tab === 'failures' ? <FailuresView mesh={mesh} onOpenTask={openTask} /> : null}
          {tab === 'savings' ? <SavingsView mesh={mesh} /> : null}
          {tab === 'credits' ? <CreditsView mesh={mesh} /> : null}
          {tab === 'plots' ? <PlotsView mesh={mesh} backend={backend} onOpen={backend.openPlot ?? setPlot} /> : null}
        </ErrorBoundary>
      </div>
    </>
  );
}

/** The ARIA tabs pattern: one tab stop, with arrow keys to switch tabs. */
function Tabs(props: { tab: Tab; onChange: (tab: Tab) => void }): React.ReactElement {
  const names = Object.keys(TABS) as Tab[];
  const onKeyDown = (event: React.KeyboardEvent<HTMLDivElement>) => {
    const step = { ArrowRight: 1, ArrowLeft: -1 }[event.key];
    if (step) {
      const next = names[(names.indexOf(props.tab) + step + names.length) % names.length] ?? 'nodes';
      props.onChange(next);
      event.currentTarget.querySelector<HTMLElement>(`[data-tab=${next}]`)?.focus();
    }
  };
  return (
    <div role="tablist" aria-label="Dashboard views" className="jp-Mesh-tabs" onKeyDown={onKeyDown}>
      {names.map(name => (
        <button
          key={name}
          type="button"
          role="tab"
          data-tab={name}
          aria-selected={props.tab === name}
          aria-controls="jp-Mesh-view"
          tabIndex={props.tab === name ? 0 : -1}
          onClick={() => props.onChange(name)}
        >
          {TABS[name]}
        </button>
      ))}
    </div>
  );
}
