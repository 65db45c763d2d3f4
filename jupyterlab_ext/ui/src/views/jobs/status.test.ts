import assert from 'node:assert/strict';
import { test } from 'node:test';

import type { Job, TaskCounts } from '../../api/topics';
import { formatElapsed } from '../../utils/format';
import { filterJobs, formatStatus } from './status';

function counts(overrides: Partial<TaskCounts>): TaskCounts {
  return { waiting: 0, running: 0, done: 0, failed: 0, cancelled: 0, ...overrides };
}

function job(id: string, title: string, tasks: Partial<TaskCounts>): Job {
  const times = { start_time: 0, seconds: 0, expires: null };
  return { id, title, cluster: 'a', user: 'ada', tasks: counts(tasks), stages: [], omitted: 0, ...times };
}

test('the status counts all tasks', () => {
  assert.equal(formatStatus(counts({ done: 430, cancelled: 264 })), 'Cancelled, 430 of 694');
  assert.equal(formatStatus(counts({ done: 1, failed: 1, cancelled: 1 })), 'Failed, 1 of 3');
  assert.equal(formatStatus(counts({ running: 1, failed: 1 })), 'Running, 0 of 2');
  assert.equal(formatStatus(counts({ waiting: 2 })), 'Waiting, 0 of 2');
  assert.equal(formatStatus(counts({ done: 1200 })), 'Done, 1,200 of 1,200');
});

test('the filter matches every word', () => {
  const jobs = [job('1', 'Sales.ipynb, cell 3', { failed: 1 }), job('2', 'Sales.ipynb, cell 4', {}), job('3', '', {})];
  const find = (filter: string) => filterJobs(jobs, filter).map(({ id }) => id);
  assert.deepEqual(['', 'sales', ' FAILED sales', 'job 3', 'eve'].map(find), [['1', '2', '3'], ['1', '2'], ['1'], ['3'], []]);
});

test('long durations keep two units', () => {
  assert.deepEqual([0.25, 59.6, 185, 3599.7, 7500].map(formatElapsed), [
    '0.25 s',
    '1 min 00 s',
    '3 min 05 s',
    '1 h 00 min',
    '2 h 05 min'
  ]);
});
