import assert from 'node:assert/strict';
import { test } from 'node:test';

import type { NodeRow } from '../../api/feed';
import { row } from '../../api/fixtures.test';
import { getNodeState } from '../../api/node_state';
import { clampPercent, formatAnnouncement, formatBytes, formatCount, pluralize, shortenKey } from '../../utils/format';
import { toggleSort } from '../../utils/sorting';
import { BY_NAME, filterNodes, getVisibleRange, sortedNames, updateOrder } from './table';

const toNodeMap = (...rows: NodeRow[]) => new Map(rows.map(node => [node.name, node]));

test('names sort in natural order', () => {
  assert.deepEqual(sortedNames([row('node-10'), row('node-2'), row('Node-1')], BY_NAME), [
    'Node-1',
    'node-2',
    'node-10'
  ]);
});

test('header click selects a column, then reverses it', () => {
  assert.deepEqual(toggleSort(BY_NAME, 'load'), { column: 'load', descending: true });
  assert.deepEqual(toggleSort({ column: 'load', descending: true }, 'load'), { column: 'load', descending: false });
  assert.deepEqual(toggleSort(BY_NAME, 'name'), { column: 'name', descending: true });
});

test('null values sort last', () => {
  const rows = [row('a', { load: null }), row('b', { load: 5 }), row('c', { load: 50 })];
  assert.deepEqual(sortedNames(rows, { column: 'load', descending: true }), ['c', 'b', 'a']);
  assert.deepEqual(sortedNames(rows, { column: 'load', descending: false }), ['b', 'c', 'a']);
});

test('order by load is stable and appends new nodes', () => {
  const sort = { column: 'load', descending: true } as const;
  const current = toNodeMap(row('a', { load: 99 }), row('b', { load: 1 }), row('new', { load: 50 }));
  assert.deepEqual(updateOrder(['b', 'gone', 'a'], current, sort), ['b', 'a', 'new']);
});

test('order by name inserts new nodes', () => {
  assert.deepEqual(updateOrder(['a', 'c'], toNodeMap(row('a'), row('c'), row('b')), BY_NAME), ['a', 'b', 'c']);
  const order = ['a', 'c'];
  assert.equal(
    updateOrder(order, toNodeMap(row('c'), row('a', { load: 99 })), BY_NAME),
    order,
    'an unchanged order is reused'
  );
});

test('filter requires every word to match', () => {
  const rack = row('rack-7', { site: 'london/floor2', pools: ['night'], gpus: ['H200'], cordoned: true });
  for (const filter of ['', '  ', 'RACK', 'floor2 night', 'cordoned', 'h200 london']) {
    assert.deepEqual(filterNodes([rack], filter), [rack], filter);
  }
  assert.deepEqual(filterNodes([rack], 'rack offline'), []);
});

test('visible range includes overscan', () => {
  assert.deepEqual(getVisibleRange(0, 600, 60, 2000, 5), [0, 15]);
  assert.deepEqual(getVisibleRange(6000, 600, 60, 2000, 5), [95, 115]);
  assert.deepEqual(
    getVisibleRange(1e9, 600, 60, 2000, 5),
    [1980, 2000],
    'scrolled past the end, after the filter shortened it'
  );
  assert.deepEqual(getVisibleRange(0, 600, 60, 3, 5), [0, 3]);
});

const STATES: [Partial<NodeRow>, string, string][] = [
  [{}, 'ready', 'ready'],
  [{ tasks: 2 }, 'busy', 'busy'],
  [{ tasks: null }, 'ready', 'ready'],
  [{ health: 'dead', cordoned: true, reasons: ['has left'] }, 'offline', 'offline'],
  [{ health: 'suspected', tasks: 2, reasons: ['is suspected'] }, 'suspected', 'unresponsive'],
  [{ cordoned: true, tasks: 1, reasons: ['is cordoned'] }, 'cordoned', 'cordoned'],
  [{ cordoned: true, draining: true }, 'leaving', 'draining'],
  [{ harvest: 'in-use', reasons: ['is in use by its owner'] }, 'in-use', 'in use'],
  [{ harvest: 'blocked-by-policy' }, 'unavailable', 'unavailable'],
  [{ harvest: 'suspended' }, 'suspended', 'suspended'],
  [{ harvest: 'evicting' }, 'leaving', 'evicting'],
  [{ reasons: ['is too hot: 95 °C, above 90 °C'] }, 'unschedulable', 'unschedulable']
];

for (const [overrides, name, label] of STATES) {
  test(`node with ${JSON.stringify(overrides)} is shown as ${label}`, () => {
    const state = getNodeState(row('desk', overrides));
    assert.equal(state.name, name);
    assert.equal(state.label, label);
  });
}

test('state detail gives the reason', () => {
  assert.equal(getNodeState(row('desk', { health: 'dead', reasons: ['has left'] })).detail, 'has left');
  assert.equal(getNodeState(row('desk', { health: 'dead', reasons: ['is dead'] })).detail, '');
  assert.match(
    getNodeState(row('desk', { reasons: ['runs on battery at 20 %', 'is too hot'] })).detail,
    /20 %; is too hot/
  );
});

test('number formatting', () => {
  assert.deepEqual([0, 999, 1000, 16e9, 1.536e12, 2e18].map(formatBytes), [
    '0 B',
    '999 B',
    '1 kB',
    '16 GB',
    '1.54 TB',
    '2000 PB'
  ]);
  assert.deepEqual([null, 0, 2.5, 12400].map(formatCount), ['–', '0', '2.5', '12,400']);
  assert.equal(pluralize(1, 'node'), '1 node');
  assert.equal(pluralize(0, 'node'), '0 nodes');
  assert.deepEqual([-1, 49.6, 180].map(clampPercent), [0, 50, 100]);
  const totals = { nodes: 3, healthy: 2, busy: 1, offline: 1, cores: 8, ram: 1, gpus: 0, running: 1, waiting: 0 };
  assert.equal(formatAnnouncement(totals), '3 nodes: 2 healthy, 1 offline');
});

test('short key omits the stage name', () => {
  assert.equal(shortenKey("('read-csv-5f1c', 0, 3)", 'read-csv'), '0, 3');
  assert.equal(shortenKey('digits-99ab', 'digits'), '99ab');
  assert.equal(shortenKey('total', 'total'), 'total');
});
