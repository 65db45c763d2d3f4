/** Filtering, ordering and virtualization of the node table. */

import type { NodeRow } from '../../api/feed';
import { getNodeState } from '../../api/node_state';
import { Sort, sortRows } from '../../utils/sorting';

export type Column = 'name' | 'load' | 'ram_free' | 'tasks';

export const BY_NAME: Sort<Column> = { column: 'name', descending: false };

const collator = new Intl.Collator('en', { numeric: true, sensitivity: 'base' });

/** Compare names in natural order: node-2 before node-10. */
export function compareNames(left: NodeRow, right: NodeRow): number {
  return collator.compare(left.name, right.name) || (left.name < right.name ? -1 : left.name > right.name ? 1 : 0);
}

/** Return the rows whose name, site, pools, GPUs or state contain every word of `filter`. */
export function filterNodes(rows: readonly NodeRow[], filter: string): readonly NodeRow[] {
  const words = filter.toLowerCase().split(/\s+/).filter(Boolean);
  return words.length ? rows.filter(row => words.every(word => getSearchText(row).includes(word))) : rows;
}

const searchTextCache = new WeakMap<NodeRow, string>();

/** Cached, because most rows do not change between updates. */
function getSearchText(row: NodeRow): string {
  let text = searchTextCache.get(row);
  if (text === undefined) {
    const { label, detail } = getNodeState(row);
    text = [row.name, row.site, ...row.pools, ...row.gpus, label, detail].join(' ').toLowerCase();
    searchTextCache.set(row, text);
  }
  return text;
}

export function sortedNames(rows: Iterable<NodeRow>, sort: Sort<Column>): string[] {
  return sortRows(rows, sort, compareNames, (row, column) => row[column]).map(row => row.name);
}

/**
 * Return the display order after a feed update. Returns `previous` itself unless nodes were added or removed.
 *
 * When sorted by a changing value, rows keep their positions until the user sorts again, and new nodes are appended.
 */
export function updateOrder(
  previous: readonly string[],
  nodes: ReadonlyMap<string, NodeRow>,
  sort: Sort<Column>
): readonly string[] {
  if (previous.length === nodes.size && previous.every(name => nodes.has(name))) {
    return previous;
  }
  if (sort.column === 'name') {
    return sortedNames(nodes.values(), sort);
  }
  const existing = new Set(previous);
  const added = [...nodes.values()].filter(row => !existing.has(row.name));
  return [...previous.filter(name => nodes.has(name)), ...sortedNames(added, sort)];
}

/** Return the half-open range of visible rows, plus `overscan` rows on each side. Lengths are in pixels. */
export function getVisibleRange(
  scrollTop: number,
  height: number,
  rowHeight: number,
  rows: number,
  overscan: number
): [number, number] {
  const visible = Math.ceil(height / rowHeight);
  const top = Math.max(0, Math.min(Math.floor(scrollTop / rowHeight), rows - visible - overscan));
  return [Math.max(0, top - overscan), Math.min(rows, top + visible + overscan)];
}
