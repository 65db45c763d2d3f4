import assert from 'node:assert/strict';
import { test } from 'node:test';

import { layoutGraph } from './graph';

function stage(id: string, ...dependencies: string[]): { id: string; dependencies: string[] } {
  return { id, dependencies };
}

test('chain uses one lane', () => {
  assert.deepEqual(layoutGraph([stage('read'), stage('clean', 'read'), stage('sum', 'clean')]), [
    { lane: 0, incoming: [], outgoing: [0] },
    { lane: 0, incoming: [0], outgoing: [0] },
    { lane: 0, incoming: [0], outgoing: [] }
  ]);
});

test('branches split and merge', () => {
  const layout = layoutGraph([
    stage('read'),
    stage('a', 'read'),
    stage('b', 'read'),
    stage('join', 'a', 'b'),
    stage('other')
  ]);
  assert.deepEqual(layout, [
    { lane: 0, incoming: [], outgoing: [0] },
    { lane: 1, incoming: [0], outgoing: [0, 1] },
    { lane: 0, incoming: [0], outgoing: [0, 1] },
    { lane: 0, incoming: [0, 1], outgoing: [] },
    { lane: 0, incoming: [], outgoing: [] }
  ]);
});

test('back edges of a cycle are omitted', () => {
  assert.deepEqual(layoutGraph([stage('a', 'b'), stage('b', 'a')]), [
    { lane: 0, incoming: [], outgoing: [0] },
    { lane: 0, incoming: [0], outgoing: [] }
  ]);
});
