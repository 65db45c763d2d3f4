/** Groups of failed attempts, with their message, source line and recovery. */

import * as React from 'react';

import type { MeshState } from '../api/feed';
import { FailureGroup, getTopic, GroupedFailure, TaskId } from '../api/topics';
import { Placeholder } from '../components/common';
import { formatCount, formatDuration, formatTime, pluralize, shortenKey } from '../utils/format';
import { getJobName } from './jobs/status';

export function FailuresView(props: { mesh: MeshState; onOpenTask: (task: TaskId) => void }): React.ReactElement {
  const { data, error } = getTopic(props.mesh, 'failures');
  if (!data) {
    return <Placeholder error={error} />;
  }
  if (data.groups.length === 0) {
    return <p className="jp-Mesh-empty">No failures in the running clusters. Failed batch tasks are on their job’s page.</p>;
  }
  return (
    <div className="jp-Mesh-scroll" role="region" aria-label="Failures" tabIndex={0}>
      <ul className="jp-Mesh-list">
        {data.groups.map(group => (
          <Group key={getGroupKey(group)} group={group} onOpenTask={props.onOpenTask} />
        ))}
      </ul>
      {data.omitted ? <p className="jp-Mesh-empty">{`and ${pluralize(data.omitted, 'older group')}`}</p> : null}
    </div>
  );
}

function getGroupKey({ cluster, job, location, attempts: [newest] }: FailureGroup): string {
  return [cluster, job, newest.prefix, newest.cause, newest.message ? location : newest.node].join('\n');
}

function Group(props: { group: FailureGroup; onOpenTask: (task: TaskId) => void }): React.ReactElement {
  const { group } = props;
  const [newest] = group.attempts;
  const open = ({ key }: GroupedFailure) => props.onOpenTask({ cluster: group.cluster, key });
  const caption = [
    group.job ? getJobName(group.job, group.title) : '',
    group.user,
    group.node_count > group.nodes.length ? pluralize(group.node_count, 'node') : group.nodes.join(', '),
    formatRecovery(newest),
    group.seconds >= 0.1 ? `${formatDuration(group.seconds)} of work lost` : ''
  ];
  return (
    <li className="jp-Mesh-failure">
      <div className="jp-Mesh-line">
        <button type="button" className="jp-Mesh-name" title={newest.key} onClick={() => open(newest)}>
          {newest.prefix}
        </button>
        <span className="jp-Mesh-failed">{pluralize(group.count, 'failure')}</span>
        <time dateTime={new Date(1000 * newest.time).toISOString()}>{formatTime(newest.time)}</time>
      </div>
      <span className="jp-Mesh-wrapped">{describe(newest)}</span>
      {group.location ? <span className="jp-Mesh-caption jp-Mesh-wrapped">{group.location}</span> : null}
      {group.source ? <code className="jp-Mesh-wrapped">{group.source}</code> : null}
      <span className="jp-Mesh-caption">{caption.filter(Boolean).join(' · ')}</span>
      {group.count > 1 ? (
        <details>
          <summary className="jp-Mesh-caption">
            {group.count > group.attempts.length ? `Latest ${formatCount(group.attempts.length)} attempts` : 'All attempts'}
          </summary>
          {group.attempts.map(attempt => (
            <div key={`${attempt.key} ${attempt.time}`} className="jp-Mesh-attempt">
              <button type="button" className="jp-Mesh-name" title={attempt.key} onClick={() => open(attempt)}>
                {shortenKey(attempt.key, attempt.prefix)}
              </button>
              <span className="jp-Mesh-wrapped">
                {[attempt.node, attempt.message, formatRecovery(attempt)].filter(Boolean).join(' · ')}
              </span>
            </div>
          ))}
        </details>
      ) : null}
    </li>
  );
}

function describe(failure: GroupedFailure): string {
  return failure.message || `${failure.node}: ${failure.cause}`;
}

function formatRecovery(failure: GroupedFailure): string {
  return failure.recovery_node
    ? `${failure.recovery || 'restarted'} on ${failure.recovery_node} after ${formatDuration(failure.recovery_delay)}`
    : failure.recovery || 'not restarted yet';
}
