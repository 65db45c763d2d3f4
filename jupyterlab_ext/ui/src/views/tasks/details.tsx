/** The task details page: status, actions, output, attempts and placement. */

import * as React from 'react';

import type { Action, Backend } from '../../api/backend';
import type { Attempt, TaskDetails } from '../../api/details';
import type { MeshState } from '../../api/feed';
import type { RunningTask } from '../../api/topics';
import { useDetails } from '../../api/use_details';
import { ActionButton, BarList, Placeholder, PropertyList } from '../../components/common';
import { PageFrame, PageProps } from '../../components/navigation';
import { formatBytes, formatDuration, formatTime, pluralize } from '../../utils/format';
import { formatDutyCycle } from './list';

const MAX_ELIGIBLE_NODES = 8;

export function TaskPage(props: PageProps & { name: string; cluster: string }): React.ReactElement {
  const { mesh, name, cluster, allowedActions, backend, navigation } = props;
  const container = React.useRef<HTMLDivElement>(null);
  const { data, error } = useDetails(backend, 'task', name, container, cluster);
  const task = data?.running;
  return (
    <PageFrame name={data?.name ?? name} onClose={navigation.back}>
      <div className="jp-Mesh-scroll" role="region" aria-label={`Details of ${name}`} tabIndex={0} ref={container}>
        {data ? <p className="jp-Mesh-message">{data.message}</p> : <Placeholder error={error} />}
        {data && error ? <p className="jp-Mesh-message">{error}</p> : null}
        {task ? <RunningStatus task={task} openNode={navigation.openNode} /> : null}
        {task ? <TaskActions task={task} mesh={mesh} allowedActions={allowedActions} backend={backend} /> : null}
        {data ? <TaskReport data={data} openNode={navigation.openNode} /> : null}
      </div>
    </PageFrame>
  );
}

function RunningStatus(props: { task: RunningTask; openNode: (name: string) => void }): React.ReactElement {
  const { task } = props;
  const items: [string, React.ReactNode][] = [
    ['node', <NodeLink key="node" name={task.node} onOpen={props.openNode} />],
    ['user', task.user],
    [
      'time',
      `${formatDuration(task.seconds)}${task.progress === null ? '' : `, ${Math.round(100 * task.progress)} % done`}`
    ],
    [task.isolated ? 'CPU' : 'worker CPU', task.cpu === null ? '' : `${Math.round(task.cpu)} % of a core`],
    [task.isolated ? 'memory' : 'worker memory', task.memory === null ? '' : formatBytes(task.memory)],
    ['status', formatDutyCycle(task.duty_cycle)]
  ];
  return <PropertyList items={items} />;
}

export function NodeLink(props: { name: string; onOpen: (name: string) => void }): React.ReactElement {
  return (
    <button type="button" className="jp-Mesh-name" onClick={() => props.onOpen(props.name)}>
      {props.name}
    </button>
  );
}

function TaskActions(props: {
  task: RunningTask;
  mesh: MeshState;
  allowedActions: readonly Action[];
  backend: Backend;
}): React.ReactElement {
  const { task, mesh, allowedActions, backend } = props;
  const [target, setTarget] = React.useState('');
  if (!task.isolated) {
    return (
      <p className="jp-Mesh-message">
        This task runs in a worker thread and cannot be stopped. Use executor=&quot;process&quot; to run tasks in
        separate processes.
      </p>
    );
  }
  const throttled = task.duty_cycle < 1;
  const actions: [action: Action, text: string, confirmation: string, visible: boolean][] = [
    ['stop', 'Stop', 'Stop this task?', true],
    ['kill', 'Kill', 'Kill this task?', true],
    ['resume', 'Resume', 'Resume this task?', throttled],
    ['pause', 'Pause', 'Pause this task?', task.duty_cycle > 0],
    ['throttle', 'Throttle', 'Throttle to 25 %?', !throttled && !task.migratable]
  ];
  return (
    <div className="jp-Mesh-actions">
      {actions
        .filter(([action, , , visible]) => visible && allowedActions.includes(action))
        .map(([action, text, confirmation]) => (
          <ActionButton
            // Opposite actions share a key, so that the button keeps the focus.
            key={action === 'resume' && task.duty_cycle === 0 ? 'pause' : action}
            text={text}
            label={`${text} ${task.name} on ${task.node}`}
            confirmation={confirmation}
            request={{ action, cluster: task.cluster, key: task.key }}
            backend={backend}
          />
        ))}
      {task.migratable && allowedActions.includes('migrate') ? (
        <span className="jp-Mesh-migrate">
          <ActionButton
            text="Migrate"
            label={`Migrate ${task.name} from ${task.node}`}
            confirmation="Migrate this task?"
            request={{ action: 'migrate', cluster: task.cluster, key: task.key, node: target }}
            backend={backend}
          />
          <select aria-label="Target node" value={target} onChange={event => setTarget(event.target.value)}>
            <option value="">to the best node</option>
            {[...mesh.nodes.values()]
              .filter(row => row.reasons.length === 0 && row.name !== task.node)
              .map(row => (
                <option key={row.name}>{row.name}</option>
              ))}
          </select>
        </span>
      ) : null}
    </div>
  );
}

function TaskReport(props: { data: TaskDetails; openNode: (name: string) => void }): React.ReactElement {
  const { data, openNode } = props;
  return (
    <>
      <TextSection title="Error" text={data.traceback} />
      <TextSection title="Output" text={data.log} />
      {data.attempts.length ? <h3 className="jp-Mesh-heading">Attempts</h3> : null}
      <ul className="jp-Mesh-list">
        {data.attempts.map(attempt => (
          <li key={`${attempt.node} ${attempt.start_time}`}>
            <div className="jp-Mesh-line">
              <NodeLink name={attempt.node} onOpen={openNode} />
              <span>{attempt.outcome === 'erred' ? 'failed' : attempt.outcome}</span>
            </div>
            {attempt.reason ? <span className="jp-Mesh-wrapped">{attempt.reason}</span> : null}
            <span className="jp-Mesh-caption">{formatAttempt(attempt)}</span>
          </li>
        ))}
      </ul>
      <h3 className="jp-Mesh-heading">{pluralize(data.eligible.length, 'eligible node')}</h3>
      <BarList amounts={data.eligible.slice(0, MAX_ELIGIBLE_NODES).map(entry => [entry.node, entry.weighted_score])} />
      {data.excluded.length ? (
        <details className="jp-Mesh-collapsible">
          <summary>{pluralize(data.excluded.length, 'excluded node')}</summary>
          <PropertyList items={data.excluded.map(entry => [entry.node, entry.reasons.join('; ')])} />
        </details>
      ) : null}
    </>
  );
}

export function TextSection(props: { title: string; label?: string; text: string }): React.ReactElement | null {
  if (!props.text) {
    return null;
  }
  return (
    <>
      <h3 className="jp-Mesh-heading">{props.title}</h3>
      <pre className="jp-Mesh-output" tabIndex={0} role="region" aria-label={props.label ?? props.title}>
        {props.text}
      </pre>
    </>
  );
}

function formatAttempt(attempt: Attempt): string {
  const items = [
    `${formatTime(attempt.start_time)}${attempt.seconds === null ? '' : `, ${formatDuration(attempt.seconds)}`}`,
    attempt.cpu === null ? '' : `${formatDuration(attempt.cpu)} of CPU`,
    attempt.peak_memory ? `${formatBytes(attempt.peak_memory)} peak memory` : '',
    attempt.time_lost ? `${formatDuration(attempt.time_lost)} of work lost` : '',
    attempt.recovery_node ? `${attempt.recovery || 'restarted'} on ${attempt.recovery_node}` : ''
  ];
  return items.filter(Boolean).join(' · ');
}
