/** The plans of one model: which layers go to which node, or why no plan exists. */

import * as React from 'react';

import type { Plan } from '../../api/topics';
import { formatBytes, formatDuration, formatRecent, pluralize } from '../../utils/format';
import { StatusBadge } from '../jobs/badge';
import type { JobStatus } from '../jobs/status';
import { describeLayers } from './text';

const COLUMNS = ['Node', 'Layers', 'Memory', 'Latency'];
const ICONS: Record<Plan['state'], JobStatus> = {
  planned: 'Done',
  infeasible: 'Failed',
  starting: 'Waiting',
  serving: 'Running',
  waiting: 'Waiting',
  replaced: 'Cancelled',
  failed: 'Failed',
  stopped: 'Cancelled'
};

export function Plans(props: { plans: readonly Plan[] }): React.ReactElement | null {
  const [first, ...others] = props.plans;
  return first ? (
    <>
      <PlanSummary plan={first} />
      {others.length ? (
        <details>
          <summary>{pluralize(others.length, 'other plan')}</summary>
          {others.map(plan => (
            <PlanSummary key={plan.id} plan={plan} />
          ))}
        </details>
      ) : null}
    </>
  ) : null;
}

function PlanSummary({ plan }: { plan: Plan }): React.ReactElement {
  return (
    <div className="jp-Mesh-plan" role="group" aria-label={plan.id}>
      <div className="jp-Mesh-line">
        <StatusBadge status={ICONS[plan.state]} text={`Plan: ${plan.state}`} />
        <span title={plan.id}>{formatRecent(plan.created_at)}</span>
      </div>
      {plan.message ? <p className="jp-Mesh-caption jp-Mesh-wrapped">{plan.message}</p> : null}
      {plan.members.length ? (
        <table className="jp-Mesh-modelTable" aria-label={`Members of ${plan.id}`}>
          <thead>
            <tr>
              {COLUMNS.map(name => (
                <th key={name} scope="col">
                  {name}
                </th>
              ))}
            </tr>
          </thead>
          <tbody>
            {plan.members.map((member, index) => (
              <tr key={member.node}>
                <th scope="row">{member.node}</th>
                <td>{describeLayers(member)}</td>
                <td>
                  {formatBytes(member.memory)} <span className="jp-Mesh-note">{`of ${formatBytes(member.free_memory)}`}</span>
                </td>
                <td>{index === 0 ? 'head' : formatDuration(member.round_trip)}</td>
              </tr>
            ))}
          </tbody>
        </table>
      ) : null}
    </div>
  );
}
