/** The process explorer: what runs, with CPU, memory and time, to be sorted as in a task manager. */

import * as React from 'react';

import type { Mesh } from './feed';
import { By, kept, Line, LONGEST, ordered } from './lines';
import { Heading, Nothing } from './parts';
import { clicked } from './sorting';
import { known, NodeProcess, RunningTask } from './topics';
import { bytes, many, span } from './words';

const COLUMNS: readonly [By, string][] = [
  ['name', 'Name'],
  ['cpu', 'CPU'],
  ['memory', 'Memory'],
  ['seconds', 'Time']
];

/** All tasks that run. */
export function Tasks(props: { mesh: Mesh; onTask: (key: string) => void }): React.ReactElement {
  const { data, error } = known(props.mesh, 'running');
  if (!data) {
    return <Nothing error={error} />;
  }
  if (data.tasks.length === 0) {
    return <p className="jp-Mesh-empty">No task has run for longer than a moment.</p>;
  }
  return (
    <div className="jp-Mesh-scroll" role="region" aria-label="Tasks" tabIndex={0}>
      <Lines lines={data.tasks.map(task => taskLine(task, true))} label="Running tasks" onTask={props.onTask} />
      {data.more ? <p className="jp-Mesh-empty">{`and ${many(data.more, 'task')} more`}</p> : null}
    </div>
  );
}

/** Return how a running task is shown, with its node where several are shown together. */
export function taskLine(task: RunningTask, withNode: boolean): Line {
  const facts = [
    withNode ? task.node : '',
    task.user,
    pace(task.part),
    task.progress === null ? '' : `${Math.round(100 * task.progress)} % done`,
    task.own_process ? '' : 'shares its worker’s process'
  ];
  return {
    id: `${task.key} ${task.node}`,
    name: task.name,
    facts: facts.filter(Boolean).join(' · '),
    cpu: task.cpu,
    memory: task.memory,
    seconds: task.seconds,
    task: task.key
  };
}

/** Return in words that somebody holds a task back; empty when nobody does. */
export function pace(part: number): string {
  return part >= 1 ? '' : part === 0 ? 'paused' : `slowed to ${Math.round(100 * part)} %`;
}

const ROLES: Record<NodeProcess['role'], string> = {
  worker: 'serves the scheduler',
  'fork-server': 'starts tasks',
  warm: 'ready for a task',
  task: 'a task’s',
  '': ''
};

/** Return how a process is shown that is no running task's own. */
export function processLine(process: NodeProcess): Line {
  return {
    id: String(process.pid),
    name: process.role === 'worker' ? 'worker' : process.command,
    facts: [ROLES[process.role], `process ${process.pid}`].filter(Boolean).join(' · '),
    cpu: process.cpu,
    memory: process.memory,
    seconds: process.seconds
  };
}

/** A table of lines. While somebody is in it, they keep their places. */
export function Lines(props: {
  lines: readonly Line[];
  label: string;
  onTask: (key: string) => void;
}): React.ReactElement {
  const { lines, label, onTask } = props;
  const [sort, setSort] = React.useState(LONGEST);
  const [held, setHeld] = React.useState<readonly string[] | null>(null);
  const order = held ?? ordered(lines, sort);
  const hold = () => setHeld(now => now ?? order);
  const onSort = (by: By) => {
    const next = clicked(sort, by);
    setSort(next);
    setHeld(ordered(lines, next));
  };
  return (
    <table
      className="jp-Mesh-lines"
      aria-label={label}
      onPointerEnter={hold}
      onPointerLeave={() => setHeld(null)}
      onFocus={hold}
      onBlur={event => event.currentTarget.contains(event.relatedTarget) || setHeld(null)}
    >
      <thead>
        <tr>
          {COLUMNS.map(([by, title]) => (
            <Heading key={by} column={by} text={title} sort={sort} onSort={onSort} />
          ))}
        </tr>
      </thead>
      <tbody>
        {kept(lines, order).map(line => (
          <Row key={line.id} line={line} onTask={onTask} />
        ))}
      </tbody>
    </table>
  );
}

function Row(props: { line: Line; onTask: (key: string) => void }): React.ReactElement {
  const { line, onTask } = props;
  const { task } = line;
  return (
    <tr>
      <th scope="row" title={task ?? line.name}>
        {task === undefined ? (
          <span className="jp-Mesh-more">{line.name}</span>
        ) : (
          <button type="button" className="jp-Mesh-name" onClick={() => onTask(task)}>
            {line.name}
          </button>
        )}
        <span className="jp-Mesh-facts">{line.facts}</span>
      </th>
      <td>{line.cpu === null ? '–' : `${Math.round(line.cpu)} %`}</td>
      <td>{line.memory === null ? '–' : bytes(line.memory)}</td>
      <td>{span(line.seconds)}</td>
    </tr>
  );
}
