/** Derives the single state that the dashboard displays for a node. */

import type { NodeRow } from './feed';

export type StateName =
  | 'ready'
  | 'busy'
  | 'unschedulable'
  | 'in-use'
  | 'unavailable'
  | 'suspended'
  | 'leaving'
  | 'cordoned'
  | 'suspected'
  | 'offline';

export interface NodeState {
  readonly name: StateName;
  /** Shown next to the icon. */
  readonly label: string;
  /** An optional explanation. */
  readonly detail: string;
}

/** By `harvest`, which says whether the mesh may use the node's idle capacity. */
const UNAVAILABLE_STATES: Partial<Record<NodeRow['harvest'], NodeState>> = {
  'in-use': state('in-use', 'in use', 'by its owner'),
  'blocked-by-policy': state('unavailable', 'unavailable', 'blocked by policy'),
  suspended: state('suspended', 'suspended', 'owner is active'),
  evicting: state('leaving', 'evicting', 'reclaimed by its owner')
};

/** Health takes precedence over cordoning, then availability, then other unschedulable reasons. */
export function getNodeState(row: NodeRow): NodeState {
  if (row.health === 'dead') {
    // 'is dead' comes from computemesh/placement/filters.py, and would only repeat the label.
    return state('offline', 'offline', row.reasons.filter(reason => reason !== 'is dead').join('; '));
  }
  if (row.health === 'suspected') {
    return state('suspected', 'unresponsive');
  }
  if (row.cordoned) {
    return row.draining ? state('leaving', 'draining') : state('cordoned', 'cordoned');
  }
  const harvest = UNAVAILABLE_STATES[row.harvest];
  if (harvest) {
    return harvest;
  }
  if (row.reasons.length > 0) {
    return state('unschedulable', 'unschedulable', row.reasons.join('; '));
  }
  return row.tasks ? state('busy', 'busy') : state('ready', 'ready');
}

function state(name: StateName, label: string, detail = ''): NodeState {
  return { name, label, detail };
}
