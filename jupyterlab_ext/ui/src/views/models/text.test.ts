import assert from 'node:assert/strict';
import { test } from 'node:test';

import { describeAllowlist, describeLayers } from './text';

test('layer ranges include both ends', () => {
  const texts = [0, 1, 15].map(layers => describeLayers({ first_layer: 10, layers }));
  assert.deepEqual(texts, ['none', '10', '10–24']);
});

test('the allowlist names its rules in order', () => {
  assert.equal(describeAllowlist([]), 'Not allowed');
  const rules = [
    { target: { pool: 'lab', node: '' }, include: true },
    { target: { pool: '', node: 'desk' }, include: false }
  ];
  assert.equal(describeAllowlist(rules), 'Allowed on pool lab, not on node desk');
});
