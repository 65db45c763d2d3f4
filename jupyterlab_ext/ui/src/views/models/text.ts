/** The texts of the Models view, and the filter of its node table. */

import type { ModelNode } from '../../api/details';
import type { ModelRule, PlanMember } from '../../api/topics';
import { clampPercent } from '../../utils/format';

/** Return a sentence such as "Allowed on all nodes, not on pool lab". Later rules take precedence. */
export function describeAllowlist(rules: readonly ModelRule[]): string {
  const parts = rules.map(({ target: { pool, node }, include }) => {
    const target = node ? `node ${node}` : pool ? `pool ${pool}` : 'all nodes';
    return `${include ? 'on' : 'not on'} ${target}`;
  });
  return parts.length ? `Allowed ${parts.join(', ')}` : 'Not allowed';
}

/** Return the state, with the progress of an installation. `size` is the model's size in bytes. */
export function describeState({ state, received }: ModelNode, size: number): string {
  return state === 'installing' && size ? `installing, ${clampPercent((100 * received) / size)} %` : state;
}

/** Return why a node takes no requests, unless its state says so already. */
export function describeReason({ state, message }: ModelNode): string {
  return state === 'installing' ? '' : message.charAt(0).toUpperCase() + message.slice(1);
}

/** Return a range such as "0–14". Layers count from 0, as in `mesh models plan`. */
export function describeLayers({ first_layer: first, layers }: Pick<PlanMember, 'first_layer' | 'layers'>): string {
  return layers === 0 ? 'none' : layers === 1 ? `${first}` : `${first}–${first + layers - 1}`;
}

/** Return the nodes whose name, state or reason contain every word of `filter`. */
export function filterNodes(nodes: readonly ModelNode[], filter: string): readonly ModelNode[] {
  const words = filter.toLowerCase().split(/\s+/).filter(Boolean);
  return nodes.filter(item => {
    const text = `${item.node} ${item.state} ${describeReason(item)}`.toLowerCase();
    return words.every(word => text.includes(word));
  });
}
