import assert from 'node:assert/strict';
import { test } from 'node:test';

import { toggleSort } from '../../utils/sorting';
import { BY_RUNTIME, preserveOrder, ProcessRow, sortedIds } from './rows';

function makeRow(id: string, overrides: Partial<ProcessRow> = {}): ProcessRow {
  return { id, name: id, caption: '', cpu: 1, memory: 1, seconds: 1, ...overrides };
}

const ROWS = [
  makeRow('b', { cpu: 5 }),
  makeRow('a', { cpu: null }),
  makeRow('c', { cpu: 90 }),
  makeRow('d', { cpu: 5 })
];

test('null values sort last and ties sort by name', () => {
  assert.deepEqual(sortedIds(ROWS, { column: 'cpu', descending: true }), ['c', 'b', 'd', 'a']);
  assert.deepEqual(sortedIds(ROWS, { column: 'cpu', descending: false }), ['b', 'd', 'c', 'a']);
  assert.deepEqual(sortedIds([makeRow('t-10'), makeRow('t-9')], { column: 'name', descending: false }), [
    't-9',
    't-10'
  ]);
});

test('header click selects a column, then reverses it', () => {
  const byCpu = toggleSort(BY_RUNTIME, 'cpu');
  assert.deepEqual(byCpu, { column: 'cpu', descending: true });
  assert.deepEqual(toggleSort(byCpu, 'cpu'), { column: 'cpu', descending: false });
  assert.deepEqual(toggleSort(byCpu, 'name'), { column: 'name', descending: false });
});

test('frozen order appends new rows', () => {
  const rows = preserveOrder([makeRow('new'), makeRow('a'), makeRow('c')], ['c', 'gone', 'a']);
  assert.deepEqual(
    rows.map(row => row.id),
    ['c', 'a', 'new']
  );
});
