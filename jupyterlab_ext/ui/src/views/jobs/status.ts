/** The status and name of a job, and the filter of the job table. */

import type { Job, TaskCounts } from '../../api/topics';
import { formatCount } from '../../utils/format';

export type JobStatus = 'Running' | 'Waiting' | 'Failed' | 'Cancelled' | 'Done';

/** A job is unfinished while any of its tasks is, even if others have failed. */
export function getStatus({ running, waiting, failed, cancelled }: TaskCounts): JobStatus {
  return running > 0 ? 'Running' : waiting > 0 ? 'Waiting' : failed > 0 ? 'Failed' : cancelled > 0 ? 'Cancelled' : 'Done';
}

export function isUnfinished(tasks: TaskCounts): boolean {
  return tasks.running + tasks.waiting > 0;
}

export function countTasks({ waiting, running, done, failed, cancelled }: TaskCounts): number {
  return waiting + running + done + failed + cancelled;
}

/** Return the successful and total tasks, such as "430 of 694". */
export function formatProgress(tasks: TaskCounts): string {
  return `${formatCount(tasks.done)} of ${formatCount(countTasks(tasks))}`;
}

/** Return "Cancelled, 430 of 694". */
export function formatStatus(tasks: TaskCounts): string {
  return `${getStatus(tasks)}, ${formatProgress(tasks)}`;
}

/** A job that did not come from a notebook has no title. */
export function getJobName(id: string, title: string): string {
  return title || `Job ${id}`;
}

/** Return the jobs whose name, user, status or stage names contain every word of `filter`. */
export function filterJobs(jobs: readonly Job[], filter: string): readonly Job[] {
  const words = filter.toLowerCase().split(/\s+/).filter(Boolean);
  return jobs.filter(job => {
    const parts = [getJobName(job.id, job.title), job.user, getStatus(job.tasks), ...job.stages.map(({ name }) => name)];
    const text = parts.join(' ').toLowerCase();
    return words.every(word => text.includes(word));
  });
}
