/** The list of failed attempts, with their causes and recovery. */

import * as React from 'react';

import type { MeshState } from '../api/feed';
import { Failure, getTopic, TaskId } from '../api/topics';
import { Placeholder } from '../components/common';
import { formatDuration, formatTime } from '../utils/format';

export function FailuresView(props: { mesh: MeshState; onOpenTask: (task: TaskId) => void }): React.ReactElement {
  const { data, error } = getTopic(props.mesh, 'failures');
  if (!data) {
    return <Placeholder error={error} />;
  }
  if (data.failures.length === 0) {
    return <p className="jp-Mesh-empty">No failed attempts in the running clusters.</p>;
  }
  return (
    <div className="jp-Mesh-scroll" role="region" aria-label="Failures" tabIndex={0}>
      <ul className="jp-Mesh-list">
        {data.failures.map(failure => (
          <FailureRow key={`${failure.cluster} ${failure.key} ${failure.time}`} failure={failure} onOpenTask={props.onOpenTask} />
        ))}
      </ul>
    </div>
  );
}

function FailureRow(props: { failure: Failure; onOpenTask: (task: TaskId) => void }): React.ReactElement {
  const { failure } = props;
  const recovery = failure.recovery_node
    ? `${failure.recovery || 'restarted'} on ${failure.recovery_node} after ${formatDuration(failure.recovery_delay)}`
    : failure.recovery || 'not restarted yet';
  return (
    <li>
      <div className="jp-Mesh-line">
        <button
          type="button"
          className="jp-Mesh-name"
          title={failure.key}
          onClick={() => props.onOpenTask(failure)}
        >
          {failure.prefix}
        </button>
        <time dateTime={new Date(1000 * failure.time).toISOString()}>{formatTime(failure.time)}</time>
      </div>
      <span className="jp-Mesh-wrapped">{`${failure.node}: ${failure.cause}`}</span>
      <span className="jp-Mesh-caption">{`${failure.user} · ${recovery} · ${formatDuration(failure.seconds)} of work lost`}</span>
    </li>
  );
}
