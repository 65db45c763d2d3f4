/** The plots of the Dask dashboard: a list of them, and an iframe that shows one. */

import * as React from 'react';

import type { Backend } from '../api/backend';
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

export function PlotsView(props: { backend: Backend; onOpen: (name: string) => void }): React.ReactElement {
  const { names, error } = usePlotNames(props.backend);
  if (!names) {
    return <Placeholder error={error} />;
  }
  const common = COMMON_PLOTS.filter(name => names.includes(name));
  const others = names.filter(name => !common.some(commonName => commonName === name)).sort();
  return (
    <div className="jp-Mesh-scroll" role="region" aria-label="Dask dashboard" tabIndex={0}>
      <PlotGroup title="Common" names={common} onOpen={props.onOpen} />
      <PlotGroup title="Other" names={others} onOpen={props.onOpen} />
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
export function PlotPage(props: { backend: Backend; name: string; onClose: () => void }): React.ReactElement {
  return (
    <PageFrame name={formatPlotTitle(props.name)} onClose={props.onClose}>
      <PlotFrame {...props} />
    </PageFrame>
  );
}

export function PlotFrame(props: { backend: Backend; name: string }): React.ReactElement {
  // Check that the plots are available first, because an iframe cannot report why it failed to load.
  const { names, error } = usePlotNames(props.backend);
  if (!names) {
    return <Placeholder error={error} />;
  }
  return (
    <iframe className="jp-Mesh-frame" title={formatPlotTitle(props.name)} src={props.backend.getPlotUrl(props.name)} />
  );
}

function usePlotNames(backend: Backend): { names: readonly string[] | null; error: string | null } {
  const [result, setResult] = React.useState<{ names: readonly string[] | null; error: string | null }>({
    names: null,
    error: null
  });
  React.useEffect(() => {
    backend.listPlots().then(
      names => setResult({ names, error: null }),
      (error: Error) => setResult({ names: null, error: error.message })
    );
  }, [backend]);
  return result;
}
