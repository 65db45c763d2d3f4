import assert from 'node:assert/strict';
import { test } from 'node:test';

import { reuseUnchanged } from './structural_sharing';

test('equal subtrees keep their identity', () => {
  const previous = [{ name: 'read', dependencies: [] }, { name: 'sum', dependencies: ['read'], done: 1 }, null];
  const current = [{ name: 'read', dependencies: [] }, { name: 'sum', dependencies: ['read'], done: 2 }, null];
  const result = reuseUnchanged(previous, current);
  assert.deepEqual(result, current);
  assert.equal(result[0], previous[0]);
  assert.notEqual(result[1], previous[1]);
  assert.equal(result[1]?.dependencies, previous[1]?.dependencies);
  assert.equal(reuseUnchanged(previous, structuredClone(previous)), previous);
});

test('removed entries are not restored', () => {
  assert.deepEqual(reuseUnchanged([1, 2], [1]), [1]);
  assert.deepEqual(reuseUnchanged({ a: 1, b: undefined }, { a: 1, c: undefined }), { a: 1, c: undefined });
  assert.deepEqual(reuseUnchanged(null, { a: null }), { a: null });
});
