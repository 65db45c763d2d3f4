/** The Jobs view: a table with a filter. A Dask job expands to show its stages, and a batch job has a page. */

import * as React from 'react';

import type { MeshState } from '../../api/feed';
import { getTopic } from '../../api/topics';
import { Filter, Placeholder } from '../../components/common';
import { formatDate, formatElapsed, formatRecent, pluralize } from '../../utils/format';
import { StatusBadge } from './badge';
import { JobsProps, ProgressBar, StageList } from './stages';
import { describeContent, filterJobs, formatStatus, getJobName, getStatus, isUnfinished, ListedJob, mergeJobs } from './status';
import type { FocusRequest } from './use_stage_focus';

const COLUMNS = ['Job', 'Status', 'Progress', 'Started', 'Duration'];

type ListProps = JobsProps & { onOpenJob: (id: string) => void };

export function JobsView(props: ListProps & { mesh: MeshState; focusRequest?: FocusRequest | null }): React.ReactElement {
  const { backend, onOpenTask, focusRequest } = props;
  const [filter, setFilter] = React.useState('');
  React.useEffect(() => setFilter(''), [focusRequest]);
  const { data, error } = getTopic(props.mesh, 'jobs');
  if (!data) {
    return <Placeholder error={error} />;
  }
  const all = mergeJobs(data.jobs, data.batch_jobs);
  if (all.length === 0) {
    return <p className="jp-Mesh-empty">No active or recent jobs.</p>;
  }
  const jobs = filterJobs(all, filter);
  return (
    <>
      <Filter
        noun="job"
        fields="name, user, status or stage"
        value={filter}
        onChange={setFilter}
        matches={jobs.length}
        total={all.length}
      />
      <div className="jp-Mesh-scroll jp-Mesh-jobs" role="region" aria-label="Jobs" tabIndex={0}>
        <table className="jp-Mesh-jobTable" aria-label="Jobs">
          <thead>
            <tr>
              {COLUMNS.map(name => (
                <th key={name} scope="col">
                  {name}
                </th>
              ))}
            </tr>
          </thead>
          {jobs.map((job, index) => (
            <JobRows
              key={`${job.cluster} ${job.id}`}
              job={job}
              first={index === jobs.findIndex(({ stages }) => stages.length > 0)}
              focusRequest={focusRequest ?? null}
              backend={backend}
              onOpenTask={onOpenTask}
              onOpenJob={props.onOpenJob}
            />
          ))}
        </table>
        {data.omitted ? <p className="jp-Mesh-empty">{`and ${pluralize(data.omitted, 'more job')}`}</p> : null}
        {data.more_batch_jobs ? (
          <p className="jp-Mesh-empty">
            Run <code>mesh jobs list</code> for older batch jobs.
          </p>
        ) : null}
      </div>
    </>
  );
}

/** Unfinished jobs and the first job are expanded, until the user decides otherwise. */
function JobRows(props: ListProps & { job: ListedJob; first: boolean; focusRequest: FocusRequest | null }): React.ReactElement {
  const { job, focusRequest } = props;
  const [choice, setChoice] = React.useState<boolean | null>(null);
  // A link from a notebook must find its stage, even in a job that the user has collapsed.
  React.useEffect(() => setChoice(null), [focusRequest]);
  const expandable = job.stages.length + job.omitted > 0;
  const open = expandable && (choice ?? (props.first || isUnfinished(job.tasks)));
  const message = job.batch?.error || job.batch?.waiting_reason;
  const name = getJobName(job.id, job.title);
  const caption = [
    job.user,
    job.expires === null || job.batch ? '' : `expires ${formatDate(job.expires)}`,
    describeContent(job)
  ];
  return (
    <tbody>
      <tr className="jp-Mesh-job">
        <th scope="row">
          {job.batch || expandable ? (
            <button
              type="button"
              className="jp-Mesh-name"
              title={name}
              aria-expanded={expandable ? open : undefined}
              onClick={() => (expandable ? setChoice(!open) : props.onOpenJob(job.id))}
            >
              <span aria-hidden="true">{expandable ? (open ? '▾' : '▸') : ''}</span>
              {name}
            </button>
          ) : (
            <span className="jp-Mesh-jobName" title={name}>
              {name}
            </span>
          )}
          <span className="jp-Mesh-subtitle">{caption.filter(Boolean).join(' · ')}</span>
        </th>
        <td>
          <StatusBadge status={getStatus(job.tasks)} text={formatStatus(job.tasks)} />
        </td>
        <td>
          <ProgressBar tasks={job.tasks} />
        </td>
        <td>{formatRecent(job.start_time)}</td>
        <td>{job.seconds === null ? '–' : formatElapsed(job.seconds)}</td>
      </tr>
      {message ? (
        <tr className="jp-Mesh-stages">
          <td colSpan={COLUMNS.length}>
            <p className="jp-Mesh-caption jp-Mesh-jobMessage">{message}</p>
          </td>
        </tr>
      ) : null}
      {open ? (
        // A job that the user is inspecting stays open when it finishes.
        <tr className="jp-Mesh-stages" onFocus={() => setChoice(true)}>
          <td colSpan={COLUMNS.length}>
            <StageList job={job} backend={props.backend} onOpenTask={props.onOpenTask} />
          </td>
        </tr>
      ) : null}
    </tbody>
  );
}
