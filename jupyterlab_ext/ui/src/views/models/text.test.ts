import assert from 'node:assert/strict';
import { test } from 'node:test';

import { describeAllowlist } from './text';

test('the allowlist names its rules in order', () => {
  assert.equal(describeAllowlist([]), 'Not allowed');
  const rules = [
    { target: { pool: 'lab', node: '' }, include: true },
    { target: { pool: '', node: 'desk' }, include: false }
  ];
  assert.equal(describeAllowlist(rules), 'Allowed on pool lab, not on node desk');
});
