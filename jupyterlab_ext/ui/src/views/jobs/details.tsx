/** The page of a batch job: its status, its actions and its tasks, one page at a time. */

import * as React from 'react';

import type { Backend } from '../../api/backend';
import type { BatchTask, JobDetails } from '../../api/details';
import type { BatchJob, BatchState } from '../../api/topics';
import { useDetails } from '../../api/use_details';
import { ActionButton, Placeholder, PropertyList } from '../../components/common';
import { PageFrame, PageProps } from '../../components/navigation';
import { formatCount, formatDateTime, formatDuration, pluralize } from '../../utils/format';
import { TextSection } from '../tasks/details';
import { StatusBadge } from './badge';
import { ProgressBar } from './stages';
import { countTasks, formatProgress, getBatchCounts, getStatus, isUnfinished, JobStatus } from './status';

const STATUSES: Record<BatchState, JobStatus> = {
  failed: 'Failed',
  running: 'Running',
  pending: 'Waiting',
  succeeded: 'Done',
  cancelled: 'Cancelled'
};

export function JobPage(props: PageProps & { id: string }): React.ReactElement {
  const { id, backend } = props;
  const container = React.useRef<HTMLDivElement>(null);
  const [state, setState] = React.useState<BatchState | null>(null);
  // The first index of the current page and of each page before it, newest first.
  const [starts, setStarts] = React.useState<readonly number[]>([]);
  const { data, error } = useDetails(backend, 'job', id, container, '', { index: starts[0] ?? 0, state });
  const status = data && getStatus(getBatchCounts(data.job));
  const badge = status ? <StatusBadge status={status} text={status} /> : null;
  const next = data?.page?.next ?? null;
  // Until the requested page arrives, `next` is that of the previous page.
  const hasNext = next !== null && next !== starts[0];
  return (
    <PageFrame name={data?.job.name || id} state={badge} onClose={props.navigation.back}>
      <div className="jp-Mesh-scroll" role="region" aria-label={`Details of ${id}`} tabIndex={0} ref={container}>
        {data && error ? <p className="jp-Mesh-message">{error}</p> : null}
        {data ? <Summary details={data} backend={backend} /> : <Placeholder error={error} />}
        {data?.page ? (
          <>
            <div className="jp-Mesh-actions jp-Mesh-pager">
              <StateFilter
                job={data.job}
                state={state}
                onChange={value => {
                  setState(value);
                  setStarts([]);
                }}
              />
              <PageButton text="Previous" enabled={starts.length > 0} onClick={() => setStarts(starts.slice(1))} />
              <PageButton text="Next" enabled={hasNext} onClick={() => setStarts([next ?? 0, ...starts])} />
            </div>
            <ul className="jp-Mesh-list" aria-label={`Tasks of ${id}`}>
              {data.page.tasks.map(task => (
                <TaskRow key={task.index} job={id} task={task} backend={backend} />
              ))}
            </ul>
            {data.page.tasks.length ? null : <p className="jp-Mesh-empty">No matching tasks.</p>}
          </>
        ) : null}
      </div>
    </PageFrame>
  );
}

function Summary(props: { details: JobDetails; backend: Backend }): React.ReactElement {
  const { backend } = props;
  const { job, page } = props.details;
  const tasks = getBatchCounts(job);
  const retryable = tasks.failed + tasks.cancelled;
  const message = job.error || job.waiting_reason;
  const formatOptional = (time: number | null) => (time === null ? '' : formatDateTime(time));
  const progress = [`${formatProgress(tasks)} done`, tasks.failed ? `${formatCount(tasks.failed)} failed` : ''];
  return (
    <>
      {message ? <p className="jp-Mesh-message">{message}</p> : null}
      <div className="jp-Mesh-jobProgress">
        <ProgressBar tasks={tasks} />
      </div>
      <PropertyList
        items={[
          ['tasks', progress.filter(Boolean).join(', ')],
          ['ID', job.id],
          ['user', job.user],
          ['kind', job.kind],
          ['description', job.description],
          ['submitted', formatDateTime(job.created_at)],
          ['finished', formatOptional(job.finished_at)],
          ['expires', formatOptional(job.expires_at)]
        ]}
      />
      <div className="jp-Mesh-actions">
        {isUnfinished(tasks) ? (
          <ActionButton
            text="Cancel"
            confirmation="Cancel this job?"
            request={{ action: 'cancel-job', job: job.id }}
            backend={backend}
          />
        ) : null}
        {page && retryable ? (
          <ActionButton
            text="Retry"
            confirmation={`Retry ${pluralize(retryable, 'task')}?`}
            request={{ action: 'retry-job', job: job.id }}
            backend={backend}
          />
        ) : null}
      </div>
      {page ? null : <p className="jp-Mesh-empty">{`Only ${job.user} can see the tasks, results and logs.`}</p>}
    </>
  );
}

function StateFilter(props: {
  job: BatchJob;
  state: BatchState | null;
  onChange: (state: BatchState | null) => void;
}): React.ReactElement {
  const { job } = props;
  return (
    <select
      aria-label="Filter tasks by status"
      value={props.state ?? ''}
      onChange={event => props.onChange((event.target.value || null) as BatchState | null)}
    >
      <option value="">{`All tasks (${formatCount(countTasks(getBatchCounts(job)))})`}</option>
      {(Object.keys(STATUSES) as BatchState[]).map(state => (
        <option key={state} value={state}>{`${STATUSES[state]} (${formatCount(job.counts[state])})`}</option>
      ))}
    </select>
  );
}

function PageButton(props: { text: string; enabled: boolean; onClick: () => void }): React.ReactElement {
  const { enabled } = props;
  // `disabled` would drop the keyboard focus.
  return (
    <button type="button" className="jp-Mesh-button" aria-disabled={!enabled} onClick={enabled ? props.onClick : undefined}>
      {props.text}
    </button>
  );
}

function TaskRow(props: { job: string; task: BatchTask; backend: Backend }): React.ReactElement {
  const { task } = props;
  const [open, setOpen] = React.useState(false);
  const caption = [
    task.node,
    task.seconds === null ? '' : formatDuration(task.seconds),
    task.attempts > 1 ? pluralize(task.attempts, 'attempt') : '',
    open ? '' : task.error || task.result || task.payload
  ];
  return (
    <li className="jp-Mesh-batchTask">
      <div className="jp-Mesh-line">
        <button type="button" className="jp-Mesh-name" aria-expanded={open} onClick={() => setOpen(!open)}>
          <span aria-hidden="true">{open ? '▾' : '▸'}</span>
          {`Task ${task.index}`}
        </button>
        <StatusBadge status={STATUSES[task.state]} text={STATUSES[task.state]} />
      </div>
      <span className="jp-Mesh-caption">{caption.filter(Boolean).join(' · ')}</span>
      {open ? <TaskTexts job={props.job} index={task.index} backend={props.backend} /> : null}
    </li>
  );
}

function TaskTexts(props: { job: string; index: number; backend: Backend }): React.ReactElement {
  const { index } = props;
  const container = React.useRef<HTMLDivElement>(null);
  const { data, error } = useDetails(props.backend, 'job-task', props.job, container, '', { index });
  const texts = data && { Error: data.task.error, Result: data.task.result, Payload: data.task.payload, Log: data.log };
  return (
    <div ref={container}>
      {texts ? (
        Object.entries(texts).map(([title, text]) => (
          <TextSection key={title} title={title} label={`${title} of task ${index}`} text={text} />
        ))
      ) : (
        <Placeholder error={error} />
      )}
    </div>
  );
}
