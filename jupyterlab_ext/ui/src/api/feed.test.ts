import assert from 'node:assert/strict';
import { test } from 'node:test';

import { applyMessage, INITIAL_STATE, MeshState, parseMessage } from './feed';
import { row, TOTALS } from './fixtures.test';

const TWO_NODES: MeshState = applyMessage(INITIAL_STATE, {
  op: 'snapshot',
  version: 1,
  totals: TOTALS,
  nodes: [row('desk'), row('rack')]
});

test('snapshot replaces nodes and clears the notice', () => {
  const mesh = applyMessage(TWO_NODES, { op: 'snapshot', version: 1, totals: TOTALS, nodes: [row('lap')] });
  assert.deepEqual([...mesh.nodes.keys()], ['lap']);
  assert.equal(mesh.notice, null);
});

test('delta preserves the identity of unchanged rows', () => {
  const mesh = applyMessage(TWO_NODES, {
    op: 'delta',
    totals: null,
    nodes: [],
    changes: { rack: { load: 90 } },
    removed: []
  });
  assert.deepEqual(mesh.nodes.get('rack'), row('rack', { load: 90 }));
  assert.equal(mesh.nodes.get('desk'), TWO_NODES.nodes.get('desk'));
  assert.equal(mesh.totals, TOTALS);
  assert.equal(TWO_NODES.nodes.get('rack')?.load, 10, 'the previous state is not mutated');
});

test('delta adds and removes rows', () => {
  const mesh = applyMessage(TWO_NODES, {
    op: 'delta',
    totals: null,
    nodes: [row('lap')],
    changes: {},
    removed: ['desk']
  });
  assert.deepEqual([...mesh.nodes.keys()], ['rack', 'lap']);
});

test('totals-only delta preserves the node map', () => {
  const totals = { ...TOTALS, running: 3 };
  const mesh = applyMessage(TWO_NODES, { op: 'delta', totals, nodes: [], changes: {}, removed: [] });
  assert.equal(mesh.nodes, TWO_NODES.nodes);
  assert.equal(mesh.totals, totals);
});

test('notice keeps the last known state', () => {
  const disconnected = applyMessage(TWO_NODES, { op: 'notice', kind: 'unreachable', text: 'Connection refused' });
  assert.equal(disconnected.nodes, TWO_NODES.nodes);
  assert.equal(disconnected.notice?.text, 'Connection refused');
  const reconnected = applyMessage(disconnected, { op: 'snapshot', version: 1, totals: TOTALS, nodes: [] });
  assert.equal(reconnected.notice, null);
});

test('unknown message is rejected', () => {
  assert.throws(() => parseMessage('{"op":"nonsense"}'), /nonsense/);
  assert.throws(() => parseMessage('no json'));
});

test('topic message replaces only its topic', () => {
  const loaded = applyMessage(TWO_NODES, { op: 'topic', topic: 'jobs', data: { stages: [] }, error: '' });
  const failed = applyMessage(loaded, {
    op: 'topic',
    topic: 'jobs',
    data: null,
    error: 'The scheduler is being started'
  });
  assert.equal(failed.topics.get('jobs')?.error, 'The scheduler is being started');
  assert.equal(failed.nodes, TWO_NODES.nodes);
  assert.equal(TWO_NODES.topics.size, 0, 'the previous state is not mutated');
});
