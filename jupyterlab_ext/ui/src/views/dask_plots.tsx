/** The plots of the Dask dashboard: a list of them, and an iframe that shows one. */

import * as React from 'react';

import type { Backend, Plot, PlotList } from '../api/backend';
import type { MeshState } from '../api/feed';
import { getTopic } from '../api/topics';
import { Placeholder } from '../components/common';
import { PageFrame } from '../components/navigation';

export const COMMON_PLOTS = ['task-stream', 'progress', 'workers-memory', 'cpu', 'graph'] as const;

/** Convert a plot name such as "task-stream" to a title. */
export function formatPlotTitle(name: string): string {
  if (name === 'nprocessing') {
    return 'Tasks by worker';
  }
  const words = name.replace(/-/g, ' ').replace(/\b(cpu|gpu|rmm)\b/g, label => label.toUpperCase());
  return words.charAt(0).toUpperCase() + words.slice(1);
}

export function PlotsView(props: {
  mesh: MeshState;
  backend: Backend;
  onOpen: (plot: Plot) => void;
}): React.ReactElement {
  const all = getTopic(props.mesh, 'clusters').data?.clusters ?? [];
  const clusters = all.filter(({ accessible, phase }) => accessible && phase === 'running');
  const [selected, setSelected] = React.useState('');
  const cluster = clusters.some(({ id }) => id === selected) ? selected : '';
  const { list, error } = usePlotList(props.backend, cluster, clusters.map(({ id }) => id).join());
  const names = list?.plots ?? [];
  const common = COMMON_PLOTS.filter(name => names.includes(name));
  const others = names.filter(name => !common.some(commonName => commonName === name)).sort();
  const onOpen = (name: string) => props.onOpen({ name, cluster });
  return (
    <div className="jp-Mesh-scroll" role="region" aria-label="Dask dashboard" tabIndex={0}>
      {clusters.length > 1 || (clusters.length > 0 && (error || cluster)) ? (
        <div className="jp-Mesh-actions">
          <select aria-label="Cluster" value={cluster} onChange={event => setSelected(event.target.value)}>
            <option value="">My newest cluster</option>
            {clusters.map(({ id, user, name }) => (
              <option key={id} value={id}>{`${user}: ${name || id}`}</option>
            ))}
          </select>
        </div>
      ) : null}
      {list ? (
        <>
          <PlotGroup title="Common" names={common} onOpen={onOpen} />
          <PlotGroup title="Other" names={others} onOpen={onOpen} />
        </>
      ) : (
        <Placeholder error={error} />
      )}
    </div>
  );
}

function PlotGroup(props: {
  title: string;
  names: readonly string[];
  onOpen: (name: string) => void;
}): React.ReactElement {
  return (
    <>
      <h3 className="jp-Mesh-heading">{props.title}</h3>
      <div className="jp-Mesh-actions">
        {props.names.map(name => (
          <button key={name} type="button" className="jp-Mesh-button" onClick={() => props.onOpen(name)}>
            {formatPlotTitle(name)}
          </button>
        ))}
      </div>
    </>
  );
}

/** A plot with a back button. */
export function PlotPage(props: { backend: Backend; plot: Plot; onClose: () => void }): React.ReactElement {
  return (
    <PageFrame name={formatPlotTitle(props.plot.name)} onClose={props.onClose}>
      <PlotFrame {...props} />
    </PageFrame>
  );
}

export function PlotFrame(props: { backend: Backend; plot: Plot }): React.ReactElement {
  const { backend, plot } = props;
  const { list, error } = usePlotList(backend, plot.cluster);
  if (!list) {
    return <Placeholder error={error} />;
  }
  // A scheduler runs user code and serves this page. The attribute keeps the sandbox if the page navigates away.
  return (
    <iframe
      className="jp-Mesh-frame"
      title={formatPlotTitle(plot.name)}
      sandbox="allow-scripts"
      src={backend.getPlotUrl(plot.name, list.ticket)}
    />
  );
}

/** Fetch the plots of a cluster, and fetch them again when `version` changes. */
function usePlotList(backend: Backend, cluster: string, version = ''): { list: PlotList | null; error: string | null } {
  const [result, setResult] = React.useState<ReturnType<typeof usePlotList>>({ list: null, error: null });
  React.useEffect(() => {
    let active = true;
    backend.listPlots(cluster).then(
      list => active && setResult({ list, error: null }),
      (error: Error) => active && setResult({ list: null, error: error.message })
    );
    return () => {
      active = false;
    };
  }, [backend, cluster, version]);
  return result;
}
