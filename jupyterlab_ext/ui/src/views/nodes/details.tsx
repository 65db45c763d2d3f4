/** The node details page: availability, actions, processes, history and inventory. */

import * as React from 'react';

import type { Action, Backend } from '../../api/backend';
import type { MachineDetails } from '../../api/details';
import type { NodeRow } from '../../api/feed';
import { getNodeState } from '../../api/node_state';
import { Allocation, getTopic, NodeStatus, TaskId } from '../../api/topics';
import { useDetails } from '../../api/use_details';
import { ActionButton, Placeholder } from '../../components/common';
import { StateIcon } from '../../components/icons';
import { PageFrame, PageProps } from '../../components/navigation';
import { HistoryCharts } from '../../components/sparklines';
import { formatBytes, formatDuration, formatTime, pluralize } from '../../utils/format';
import { batchTaskToRow, ProcessTable, processToRow, taskToRow } from '../tasks/list';
import { Inventory } from './inventory';

export function NodePage(props: PageProps & { name: string }): React.ReactElement {
  const { mesh, name, navigation } = props;
  const row = mesh.nodes.get(name);
  const { data, error } = getTopic(mesh, 'node', name);
  const state = row ? getNodeState(row) : null;
  const badge = state ? (
    <span className="jp-Mesh-state">
      <StateIcon state={state.name} />
      {state.label}
    </span>
  ) : null;
  return (
    <PageFrame name={name} state={badge} onClose={navigation.back}>
      {data ? <NodeContent {...props} node={data} row={row} /> : <Placeholder error={error} />}
    </PageFrame>
  );
}

function NodeContent(props: PageProps & { node: NodeStatus; row: NodeRow | undefined }): React.ReactElement {
  const { node, row, allowedActions, backend, navigation } = props;
  const container = React.useRef<HTMLDivElement>(null);
  const { data: machine, error } = useDetails(backend, 'node', node.name, container);
  const rows = [
    ...node.tasks.map(task => taskToRow(task, false)),
    ...node.batch_tasks.map((task, position) => batchTaskToRow(task, position, false)),
    ...node.processes.map(processToRow)
  ];
  return (
    <div className="jp-Mesh-scroll" role="region" aria-label={`Details of ${node.name}`} tabIndex={0} ref={container}>
      {node.message ? <p className="jp-Mesh-message">{node.message}</p> : null}
      {/* For an unavailable node, the message above already gives the reason. */}
      {node.unschedulable_reasons.length && row?.harvest === 'available' ? (
        <p className="jp-Mesh-message">{`Unschedulable: this node ${node.unschedulable_reasons.join('; ')}.`}</p>
      ) : null}
      {error ? <p className="jp-Mesh-message">{error}</p> : null}
      <NodeActions node={node} row={row} machine={machine} allowedActions={allowedActions} backend={backend} />
      {node.allocations.length ? <Allocations allocations={node.allocations} /> : null}
      {rows.length ? (
        <>
          <h3 className="jp-Mesh-heading">Tasks and processes</h3>
          <ProcessTable
            rows={rows}
            label={`Tasks and processes of ${node.name}`}
            onOpenTask={navigation.openTask}
            onOpenJob={navigation.openJob}
          />
        </>
      ) : null}
      <HistoryCharts history={node.history} />
      <Inventory node={node} machine={machine} />
      {machine && allowedActions.includes('label') ? (
        <LabelEditor node={node.name} labels={machine.labels} backend={backend} />
      ) : null}
      <RecentActivity node={node} openTask={navigation.openTask} />
    </div>
  );
}

/** The users that hold slots on the node. */
function Allocations(props: { allocations: readonly Allocation[] }): React.ReactElement {
  return (
    <>
      <h3 className="jp-Mesh-heading">Users</h3>
      <ul className="jp-Mesh-list" aria-label="Users">
        {props.allocations.map(({ cluster, user, state, slots, running, cpu, memory }) => (
          <li key={cluster}>
            <div className="jp-Mesh-line">
              <strong title={cluster}>{user}</strong>
              <span>{pluralize(slots, 'slot')}</span>
            </div>
            <span className="jp-Mesh-caption">
              {[
                state === 'running' ? pluralize(running, 'running task') : state,
                cpu === null ? '' : `${Math.round(cpu)} % CPU`,
                memory === null ? '' : formatBytes(memory)
              ]
                .filter(Boolean)
                .join(' · ')}
            </span>
          </li>
        ))}
      </ul>
    </>
  );
}

function NodeActions(props: {
  node: NodeStatus;
  row: NodeRow | undefined;
  machine: MachineDetails | null;
  allowedActions: readonly Action[];
  backend: Backend;
}): React.ReactElement {
  const { node, row, machine, allowedActions, backend } = props;
  const cordoned = row?.cordoned ?? false;
  // Must match the text in node_agent/availability/reasons.py.
  const paused = node.message.includes('paused by its owner');
  const actions: [action: Action, text: string, confirmation: string | null, visible: boolean][] = [
    ['uncordon', 'Uncordon', null, cordoned && allowedActions.includes('uncordon')],
    ['cordon', 'Cordon', null, !cordoned && allowedActions.includes('cordon')],
    ['drain', 'Drain', 'Drain this node?', !cordoned && allowedActions.includes('drain')],
    ['wake', 'Wake', null, row?.health === 'dead' && allowedActions.includes('wake')],
    ['pause', 'Pause sharing', 'Stop sharing this machine?', !paused && (machine?.is_owner ?? false)],
    ['resume', 'Resume sharing', null, paused && (machine?.is_owner ?? false)]
  ];
  return (
    <div className="jp-Mesh-actions">
      {actions
        .filter(([, , , visible]) => visible)
        .map(([action, text, confirmation]) => (
          <ActionButton
            // Opposite actions share a key, so that the button keeps the focus.
            key={{ uncordon: 'cordon', resume: 'pause' }[action as string] ?? action}
            text={text}
            request={{ action, node: node.name }}
            backend={backend}
            {...(confirmation ? { confirmation } : {})}
          />
        ))}
    </div>
  );
}

/** Lets an administrator set a node's site and pools. */
function LabelEditor(props: { node: string; labels: MachineDetails['labels']; backend: Backend }): React.ReactElement {
  const [site, setSite] = React.useState(props.labels.site);
  const [pools, setPools] = React.useState(props.labels.pools.join(', '));
  const names = pools.split(/[\s,]+/).filter(Boolean);
  return (
    <details className="jp-Mesh-collapsible">
      <summary>Edit labels</summary>
      <label>
        Site
        <input value={site} placeholder="automatic" onChange={event => setSite(event.target.value)} />
      </label>
      <label>
        Pools
        <input value={pools} placeholder="e.g. night, gpu" onChange={event => setPools(event.target.value)} />
      </label>
      <ActionButton
        text="Save labels"
        confirmation="Save these labels?"
        request={{ action: 'label', node: props.node, site: site.trim(), pools: names }}
        backend={props.backend}
      />
    </details>
  );
}

function RecentActivity(props: { node: NodeStatus; openTask: (task: TaskId) => void }): React.ReactElement {
  const { node, openTask } = props;
  return (
    <>
      {node.failures.length ? <h3 className="jp-Mesh-heading">Failed attempts</h3> : null}
      <ul className="jp-Mesh-list">
        {node.failures.map(failure => (
          <li key={`${failure.cluster} ${failure.key} ${failure.time}`}>
            <button type="button" className="jp-Mesh-name" title={failure.key} onClick={() => openTask(failure)}>
              {failure.prefix}
            </button>
            <span className="jp-Mesh-caption">{`${formatTime(failure.time)}, ${formatDuration(failure.seconds)} of work lost: ${failure.cause}`}</span>
          </li>
        ))}
      </ul>
      <h3 className="jp-Mesh-heading">Recent events</h3>
      <ul className="jp-Mesh-list">
        {[...node.events].reverse().map(event => (
          <li key={`${event.time} ${event.text}`}>
            <span className="jp-Mesh-wrapped">{event.text}</span>
            <span className="jp-Mesh-caption">{formatTime(event.time)}</span>
          </li>
        ))}
      </ul>
    </>
  );
}
