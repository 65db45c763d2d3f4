/** Sparklines of a node's resource usage in the last hour. */

import * as React from 'react';

import type { History, Series } from '../api/topics';
import { formatBytes } from '../utils/format';

const WIDTH = 240;
const HEIGHT = 36;

interface Plot {
  readonly name: string;
  readonly values: Series;
  /** The upper limit of the y axis. */
  readonly max: number;
  readonly format: (value: number) => string;
  readonly overlay?: Series;
}

const formatPercent = (value: number) => `${Math.round(value)} %`;

export function HistoryCharts(props: { history: History }): React.ReactElement | null {
  const { history } = props;
  if (history.time.length < 2) {
    return null;
  }
  const plots: Plot[] = [
    { name: 'CPU', values: history.load, max: 100, format: formatPercent, overlay: history.mesh_load },
    { name: 'GPU', values: history.gpu, max: 100, format: formatPercent },
    { name: 'Free memory', values: history.ram_free, max: maxValue(history.ram_free), format: formatBytes },
    {
      name: 'Network',
      values: history.network,
      max: maxValue(history.network),
      format: value => `${formatBytes(value)}/s`
    }
  ];
  return (
    <>
      <h3 className="jp-Mesh-heading">Last hour</h3>
      <div className="jp-Mesh-history">
        {plots
          .filter(plot => plot.values.some(value => value !== null))
          .map(plot => (
            <figure key={plot.name} className="jp-Mesh-plot">
              <figcaption>
                {`${plot.name} ${plot.format(lastValue(plot.values))}`}
                {plot.overlay ? ` (mesh ${plot.format(lastValue(plot.overlay))})` : ''}
              </figcaption>
              <svg viewBox={`0 0 ${WIDTH} ${HEIGHT}`} preserveAspectRatio="none" aria-hidden="true">
                <path className="jp-Mesh-areaTotal" d={areaPath(plot.values, plot.max)} />
                {plot.overlay ? <path className="jp-Mesh-areaMesh" d={areaPath(plot.overlay, plot.max)} /> : null}
              </svg>
            </figure>
          ))}
      </div>
    </>
  );
}

function maxValue(values: Series): number {
  return Math.max(1, ...values.map(value => value ?? 0));
}

function lastValue(values: Series): number {
  return [...values].reverse().find((value): value is number => value !== null) ?? 0;
}

/** Return the SVG path of an area chart. Null values are drawn as 0. */
export function areaPath(values: Series, max: number): string {
  const points = values.map((value, index) => {
    const x = (WIDTH * index) / Math.max(1, values.length - 1);
    return `L${x.toFixed(1)} ${(HEIGHT * (1 - Math.min(max, value ?? 0) / max)).toFixed(1)}`;
  });
  return `M0 ${HEIGHT}${points.join('')}L${WIDTH} ${HEIGHT}Z`;
}
