/** The dashboard header and connection notices. */

import * as React from 'react';

import type { ClusterTotals, MeshState, Notice } from '../api/feed';
import type { StateName } from '../api/node_state';
import { getTopic } from '../api/topics';
import { StackedBar } from '../components/common';
import { StateIcon } from '../components/icons';
import { formatBytes, formatCount, formatMoney, pluralize } from '../utils/format';
import { Drivers } from './drivers';

/** Cluster capacity and activity. */
export function Header(props: { totals: ClusterTotals; mesh: MeshState }): React.ReactElement {
  const { totals, mesh } = props;
  const { data } = getTopic(mesh, 'savings-total');
  return (
    <div className="jp-Mesh-header">
      <HealthBar totals={totals} />
      <dl className="jp-Mesh-metrics">
        <Metric name={totals.cores === 1 ? 'core' : 'cores'} value={formatCount(totals.cores)} />
        <Metric name="memory" value={formatBytes(totals.ram)} />
        <Metric name={totals.gpus === 1 ? 'GPU' : 'GPUs'} value={formatCount(totals.gpus)} />
        <Metric name="running" value={formatCount(totals.running)} />
      </dl>
      {data?.saved ? (
        <p className="jp-Mesh-note">{`${formatMoney(data.saved, data.currency)} saved in ${data.days} days`}</p>
      ) : null}
      {totals.waiting ? (
        <p className="jp-Mesh-note">{`${pluralize(totals.waiting, 'task')} waiting for a node`}</p>
      ) : null}
      <Drivers mesh={mesh} />
    </div>
  );
}

function Metric(props: { name: string; value: string }): React.ReactElement {
  return (
    <div className="jp-Mesh-metric">
      <dt>{props.name}</dt>
      <dd>{props.value}</dd>
    </div>
  );
}

/** A stacked bar of ready, busy and offline nodes, with a legend. */
function HealthBar(props: { totals: ClusterTotals }): React.ReactElement {
  const { nodes, healthy, busy, offline } = props.totals;
  const legend: [StateName, number, string][] = [
    ['ready', healthy, 'healthy'],
    ['busy', busy, 'busy'],
    ['offline', offline, 'offline']
  ];
  return (
    <div>
      <StackedBar
        segments={[
          ['jp-Mesh-fill-ready', healthy - busy],
          ['jp-Mesh-fill-busy', busy],
          ['jp-Mesh-fill-offline', offline]
        ]}
        total={nodes}
      />
      <div className="jp-Mesh-legend">
        {legend.map(([state, amount, label]) => (
          <span key={state} className={amount ? '' : 'jp-Mesh-zero'}>
            <StateIcon state={state} />
            {`${formatCount(amount)} ${label}`}
          </span>
        ))}
      </div>
    </div>
  );
}

const TITLES: Record<Notice['kind'], string> = {
  connecting: 'Connecting…',
  'no-mesh': 'Not connected to a mesh',
  unreachable: 'Driver unreachable',
  refused: 'Access denied',
  server: 'Not connected',
  login: 'Not signed in',
  token: 'Not signed in'
};

/** Shows why the feed is unavailable. Text between backticks is rendered as code. */
export function NoticeBox(props: { notice: Notice; stale: boolean; children?: React.ReactNode }): React.ReactElement {
  const { notice, stale } = props;
  if (notice.kind === 'connecting') {
    return <p className="jp-Mesh-connecting">{notice.text}</p>;
  }
  return (
    <div className={`jp-Mesh-notice ${notice.kind === 'no-mesh' ? '' : 'jp-Mesh-warning'}`} role="alert">
      <strong>
        <StateIcon state={notice.kind === 'no-mesh' ? 'unavailable' : 'unschedulable'} />
        {TITLES[notice.kind]}
      </strong>
      <p>{notice.text.split('`').map((part, index) => (index % 2 ? <code key={index}>{part}</code> : part))}</p>
      {props.children}
      {stale ? <p className="jp-Mesh-staleNote">Showing the last known state.</p> : null}
    </div>
  );
}
