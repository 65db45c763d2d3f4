/** The Tasks view, and the sortable process table that it shares with the node details. */

import * as React from 'react';

import type { MeshState } from '../../api/feed';
import { getTopic, NodeProcess, RunningBatchTask, RunningTask, TaskId } from '../../api/topics';
import { Placeholder, SortableHeader } from '../../components/common';
import { formatBytes, formatDuration, pluralize } from '../../utils/format';
import { toggleSort } from '../../utils/sorting';
import { BY_RUNTIME, preserveOrder, ProcessColumn, ProcessRow, sortedIds } from './rows';

const COLUMNS: readonly [ProcessColumn, string][] = [
  ['name', 'Name'],
  ['cpu', 'CPU'],
  ['memory', 'Memory'],
  ['seconds', 'Time']
];

interface OpenProps {
  readonly onOpenTask: (task: TaskId) => void;
  readonly onOpenJob: (id: string) => void;
}

export function TasksView(props: OpenProps & { mesh: MeshState }): React.ReactElement {
  const { data, error } = getTopic(props.mesh, 'running');
  if (!data) {
    return <Placeholder error={error} />;
  }
  const rows = [
    ...data.tasks.map(task => taskToRow(task, true)),
    ...data.batch_tasks.map((task, position) => batchTaskToRow(task, position, true))
  ];
  const omitted = data.omitted + data.omitted_batch_tasks;
  if (rows.length === 0) {
    return <p className="jp-Mesh-empty">No running tasks. Very short tasks are not listed.</p>;
  }
  return (
    <div className="jp-Mesh-scroll" role="region" aria-label="Tasks" tabIndex={0}>
      <ProcessTable rows={rows} label="Running tasks" onOpenTask={props.onOpenTask} onOpenJob={props.onOpenJob} />
      {omitted ? <p className="jp-Mesh-empty">{`and ${pluralize(omitted, 'more task')}`}</p> : null}
    </div>
  );
}

export function taskToRow(task: RunningTask, withNode: boolean): ProcessRow {
  const caption = [
    withNode ? task.node : '',
    task.user,
    formatDutyCycle(task.duty_cycle),
    task.progress === null ? '' : `${Math.round(100 * task.progress)} % done`,
    task.isolated ? '' : 'whole worker'
  ];
  return {
    id: `${task.cluster} ${task.key} ${task.node}`,
    name: task.name,
    caption: caption.filter(Boolean).join(' · '),
    cpu: task.cpu,
    memory: task.memory,
    seconds: task.seconds,
    task
  };
}

/** `position` identifies the task of another user, which has no job ID. */
export function batchTaskToRow(task: RunningBatchTask, position: number, withNode: boolean): ProcessRow {
  // These jobs have no page, because they are deleted when they end.
  const role = task.request ? 'model request' : task.executor === 'member' ? 'model layers' : '';
  const job = role ? '' : task.job;
  const executor = task.model ? `model ${task.model}` : task.executor;
  const caption = [withNode ? task.node : '', task.user, job, executor, task.image ? `image ${task.image}` : ''];
  return {
    id: task.job ? `${task.job} ${task.index}` : `batch ${position}`,
    name: role || (job ? `Task ${task.index}` : 'batch task'),
    caption: caption.filter(Boolean).join(' · '),
    cpu: task.cpu,
    memory: task.memory,
    seconds: task.seconds,
    job
  };
}

/** Return "paused", "throttled to 25 %", or an empty string at full speed. */
export function formatDutyCycle(dutyCycle: number): string {
  return dutyCycle >= 1 ? '' : dutyCycle === 0 ? 'paused' : `throttled to ${Math.round(100 * dutyCycle)} %`;
}

const ROLES: Record<NodeProcess['role'], string> = {
  worker: 'Dask worker',
  'fork-server': 'fork server',
  warm: 'warm process',
  task: 'task process',
  '': ''
};

export function processToRow(process: NodeProcess): ProcessRow {
  return {
    id: String(process.pid),
    name: process.role === 'worker' ? 'worker' : process.command,
    caption: [ROLES[process.role], `PID ${process.pid}`].filter(Boolean).join(' · '),
    cpu: process.cpu,
    memory: process.memory,
    seconds: process.seconds
  };
}

/** The row order is frozen during hover or focus, so that rows do not move before a click. */
export function ProcessTable(props: OpenProps & { rows: readonly ProcessRow[]; label: string }): React.ReactElement {
  const { rows, label, onOpenTask, onOpenJob } = props;
  const [sort, setSort] = React.useState(BY_RUNTIME);
  const [frozenOrder, setFrozenOrder] = React.useState<readonly string[] | null>(null);
  const order = frozenOrder ?? sortedIds(rows, sort);
  const freezeOrder = () => setFrozenOrder(current => current ?? order);
  const onSort = (column: ProcessColumn) => {
    const next = toggleSort(sort, column);
    setSort(next);
    setFrozenOrder(sortedIds(rows, next));
  };
  return (
    <table
      className="jp-Mesh-processTable"
      aria-label={label}
      onPointerEnter={freezeOrder}
      onPointerLeave={() => setFrozenOrder(null)}
      onFocus={freezeOrder}
      onBlur={event => event.currentTarget.contains(event.relatedTarget) || setFrozenOrder(null)}
    >
      <thead>
        <tr>
          {COLUMNS.map(([column, title]) => (
            <SortableHeader key={column} column={column} text={title} sort={sort} onSort={onSort} />
          ))}
        </tr>
      </thead>
      <tbody>
        {preserveOrder(rows, order).map(row => (
          <Row key={row.id} row={row} onOpenTask={onOpenTask} onOpenJob={onOpenJob} />
        ))}
      </tbody>
    </table>
  );
}

function Row(props: OpenProps & { row: ProcessRow }): React.ReactElement {
  const { row, onOpenTask, onOpenJob } = props;
  const { task, job } = row;
  const open = task ? () => onOpenTask(task) : job ? () => onOpenJob(job) : null;
  return (
    <tr>
      <th scope="row" title={task?.key ?? row.name}>
        {open === null ? (
          <span className="jp-Mesh-subtitle">{row.name}</span>
        ) : (
          <button type="button" className="jp-Mesh-name" onClick={open}>
            {row.name}
          </button>
        )}
        <span className="jp-Mesh-caption">{row.caption}</span>
      </th>
      <td>{row.cpu === null ? '–' : `${Math.round(row.cpu)} %`}</td>
      <td>{row.memory === null ? '–' : formatBytes(row.memory)}</td>
      <td>{formatDuration(row.seconds)}</td>
    </tr>
  );
}
