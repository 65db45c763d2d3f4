/** Rows of the process table and their order. */

import type { TaskId } from '../../api/topics';
import { Sort, sortRows } from '../../utils/sorting';

export type ProcessColumn = 'name' | 'cpu' | 'memory' | 'seconds';

/** A task or process. CPU is in percent of one core and memory is in bytes. Unknown values are null. */
export interface ProcessRow {
  readonly id: string;
  readonly name: string;
  /** Secondary text, such as the node and user. */
  readonly caption: string;
  readonly cpu: number | null;
  readonly memory: number | null;
  readonly seconds: number;
  /** Set if the row is a task. */
  readonly task?: TaskId;
  /** Set if the row is a task of a batch job that the user may open. */
  readonly job?: string;
}

export const BY_RUNTIME: Sort<ProcessColumn> = { column: 'seconds', descending: true };

const collator = new Intl.Collator('en', { numeric: true });

export function sortedIds(rows: readonly ProcessRow[], sort: Sort<ProcessColumn>): string[] {
  const compareNames = (left: ProcessRow, right: ProcessRow) =>
    collator.compare(left.name, right.name) || (left.id < right.id ? -1 : 1);
  return sortRows(rows, sort, compareNames, (row, column) => row[column]).map(row => row.id);
}

/** Order `rows` by the IDs in `previous`, with new rows last. */
export function preserveOrder(rows: readonly ProcessRow[], previous: readonly string[]): ProcessRow[] {
  const positions = new Map(previous.map((id, position) => [id, position]));
  const position = (row: ProcessRow) => positions.get(row.id) ?? previous.length;
  return [...rows].sort((left, right) => position(left) - position(right));
}
