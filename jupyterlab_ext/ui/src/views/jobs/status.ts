/** The status and name of a job, and the filter of the job table. */

import type { BatchJob, Job, TaskCounts } from '../../api/topics';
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

/** A row of the job table. For a batch job, it has `batch` and no stages. */
export type ListedJob = Job & { readonly batch?: BatchJob };

export function getBatchCounts({ counts }: BatchJob): TaskCounts {
  const { pending, running, succeeded, failed, cancelled } = counts;
  return { waiting: pending, running, done: succeeded, failed, cancelled };
}

/** Return all jobs in one list: the unfinished ones and then the finished ones, each newest first. */
export function mergeJobs(jobs: readonly Job[], batchJobs: readonly (BatchJob & { seconds: number })[]): ListedJob[] {
  const converted = batchJobs.map(batch => ({
    id: batch.id,
    cluster: '',
    user: batch.user,
    title: batch.name || batch.description || batch.id,
    start_time: batch.created_at,
    seconds: batch.seconds,
    expires: batch.expires_at,
    tasks: getBatchCounts(batch),
    stages: [],
    omitted: 0,
    batch
  }));
  const rank = (job: Job) => (isUnfinished(job.tasks) ? 0 : 1);
  return [...jobs, ...converted].sort((left, right) => rank(left) - rank(right) || right.start_time - left.start_time);
}

/** Return a batch job's kind, description and ID, or the stage names of another job. */
export function describeContent({ batch, stages, title }: ListedJob): string {
  return batch
    ? [batch.kind, batch.description, batch.id].filter(text => text && text !== title).join(' · ')
    : [...new Set(stages.map(stage => stage.name))].join(', ');
}

/** Return the jobs whose name, user, status or content contain every word of `filter`. */
export function filterJobs(jobs: readonly ListedJob[], filter: string): readonly ListedJob[] {
  const words = filter.toLowerCase().split(/\s+/).filter(Boolean);
  return jobs.filter(job => {
    const parts = [getJobName(job.id, job.title), job.user, getStatus(job.tasks), describeContent(job)];
    const text = parts.join(' ').toLowerCase();
    return words.every(word => text.includes(word));
  });
}
