/** The Jobs view: a table with a filter. A job expands to show its stages. */

import * as React from 'react';

import type { MeshState } from '../../api/feed';
import type { StateName } from '../../api/node_state';
import { getTopic, Job } from '../../api/topics';
import { Filter, Placeholder } from '../../components/common';
import { StateIcon } from '../../components/icons';
import { formatDate, formatElapsed, formatTime, pluralize } from '../../utils/format';
import { JobsProps, ProgressBar, StageList } from './stages';
import { filterJobs, formatStatus, getJobName, getStatus, isUnfinished, JobStatus } from './status';
import type { FocusRequest } from './use_stage_focus';

const COLUMNS = ['Job', 'Status', 'Progress', 'Started', 'Duration'];
const ICONS: Record<JobStatus, StateName> = {
  Running: 'busy',
  Waiting: 'suspended',
  Failed: 'offline',
  Cancelled: 'cordoned',
  Done: 'ready'
};

export function JobsView(props: JobsProps & { mesh: MeshState; focusRequest?: FocusRequest | null }): React.ReactElement {
  const { backend, onOpenTask, focusRequest } = props;
  const [filter, setFilter] = React.useState('');
  React.useEffect(() => setFilter(''), [focusRequest]);
  const { data, error } = getTopic(props.mesh, 'jobs');
  if (!data) {
    return <Placeholder error={error} />;
  }
  if (data.jobs.length === 0) {
    return <p className="jp-Mesh-empty">No active or recent jobs.</p>;
  }
  const jobs = filterJobs(data.jobs, filter);
  return (
    <>
      <Filter
        noun="job"
        fields="notebook, user, status or stage"
        value={filter}
        onChange={setFilter}
        matches={jobs.length}
        total={data.jobs.length}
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
              first={index === 0}
              focusRequest={focusRequest ?? null}
              backend={backend}
              onOpenTask={onOpenTask}
            />
          ))}
        </table>
        {data.omitted ? <p className="jp-Mesh-empty">{`and ${pluralize(data.omitted, 'more job')}`}</p> : null}
      </div>
    </>
  );
}

/** Unfinished jobs and the first job are expanded, until the user decides otherwise. */
function JobRows(props: JobsProps & { job: Job; first: boolean; focusRequest: FocusRequest | null }): React.ReactElement {
  const { job, focusRequest } = props;
  const [choice, setChoice] = React.useState<boolean | null>(null);
  // A link from a notebook must find its stage, even in a job that the user has collapsed.
  React.useEffect(() => setChoice(null), [focusRequest]);
  const open = choice ?? (props.first || isUnfinished(job.tasks));
  const name = getJobName(job.id, job.title);
  const status = getStatus(job.tasks);
  const caption = [
    job.user,
    job.expires === null ? '' : `expires ${formatDate(job.expires)}`,
    [...new Set(job.stages.map(stage => stage.name))].join(', ')
  ];
  return (
    <tbody>
      <tr className="jp-Mesh-job">
        <th scope="row">
          <button type="button" className="jp-Mesh-name" title={name} aria-expanded={open} onClick={() => setChoice(!open)}>
            <span aria-hidden="true">{open ? '▾' : '▸'}</span>
            {name}
          </button>
          <span className="jp-Mesh-subtitle">{caption.filter(Boolean).join(' · ')}</span>
        </th>
        <td>
          <span className={`jp-Mesh-state jp-Mesh-job${status}`}>
            <StateIcon state={ICONS[status]} />
            {formatStatus(job.tasks)}
          </span>
        </td>
        <td>
          <ProgressBar tasks={job.tasks} />
        </td>
        <td>{formatTime(job.start_time)}</td>
        <td>{formatElapsed(job.seconds)}</td>
      </tr>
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
