/** The Jobs view: the progress and stage graph of each job. A stage expands to show its tasks. */

import * as React from 'react';

import type { Backend } from '../../api/backend';
import type { MeshState } from '../../api/feed';
import { getTopic, Job, Stage, TaskCounts, TaskId, TopicData } from '../../api/topics';
import { useDetails } from '../../api/use_details';
import { Placeholder, StackedBar } from '../../components/common';
import {
  formatBytes,
  formatCount,
  formatDate,
  formatDuration,
  formatTime,
  pluralize,
  shortenKey
} from '../../utils/format';
import { reuseUnchanged } from '../../utils/structural_sharing';
import { GraphRow, layoutGraph } from './graph';

interface JobsProps {
  readonly backend: Backend;
  readonly onOpenTask: (task: TaskId) => void;
}

export function JobsView(props: JobsProps & { mesh: MeshState }): React.ReactElement {
  const { data, error } = getTopic(props.mesh, 'jobs');
  return data ? <JobList {...props} data={data} /> : <Placeholder error={error} />;
}

function JobList(props: JobsProps & { data: TopicData['jobs'] }): React.ReactElement {
  const { data } = props;
  return (
    <div className="jp-Mesh-scroll" role="region" aria-label="Jobs" tabIndex={0}>
      {data.jobs.length ? null : <p className="jp-Mesh-empty">No active or recent jobs.</p>}
      {data.jobs.map(job => (
        <JobSection key={`${job.cluster} ${job.id}`} {...props} job={job} />
      ))}
      {data.omitted ? <p className="jp-Mesh-empty">{`and ${pluralize(data.omitted, 'more job')}`}</p> : null}
    </div>
  );
}

function JobSection(props: JobsProps & { job: Job }): React.ReactElement {
  const { job } = props;
  const [openStage, setOpenStage] = React.useState('');
  // Computed once, so that a job does not collapse when it finishes.
  const [open] = React.useState(job.tasks.running + job.tasks.waiting + job.tasks.failed > 0);
  const stages = useStructuralSharing(job.stages);
  const graph = useStructuralSharing(layoutGraph(stages));
  const names = new Map(stages.map(({ id, name }) => [id, name]));
  const lanes = Math.max(0, ...graph.flatMap(graphRow => graphRow.outgoing)) + 1;
  const hasEdges = graph.some(graphRow => graphRow.incoming.length > 0);
  const caption = [
    `${formatProgress(job.tasks)} done`,
    job.user,
    `started ${formatTime(job.start_time)}`,
    job.expires === null ? '' : `expires ${formatDate(job.expires)}`
  ];
  return (
    <details className="jp-Mesh-job" open={open}>
      <summary>
        <strong>{job.title || job.stages.map(stage => stage.name).join(', ')}</strong>
        {job.stages.length > 1 ? <ProgressBar tasks={job.tasks} /> : null}
        <span className="jp-Mesh-caption">{joinCaption(caption)}</span>
      </summary>
      <ul className="jp-Mesh-list">
        {stages.map((stage, row) => (
          <li key={stage.id} style={hasEdges ? { paddingLeft: 12 + laneOffset(lanes) } : {}}>
            {hasEdges ? <GraphSegment graphRow={graph[row]!} tasks={stage.tasks} /> : null}
            <StageRow
              stage={stage}
              dependencies={stage.dependencies.map(id => names.get(id)).join(', ')}
              open={stage.id === openStage}
              onOpen={setOpenStage}
            />
            {stage.id === openStage ? (
              <StageTasks {...props} name={`${job.id} ${stage.id}`} stage={stage.name} />
            ) : null}
          </li>
        ))}
      </ul>
      {job.omitted ? <p className="jp-Mesh-empty">{`and ${pluralize(job.omitted, 'more stage')}`}</p> : null}
    </details>
  );
}

/** Return `current`, reusing the subtrees that are unchanged since the last render. */
function useStructuralSharing<Value>(current: Value): Value {
  const last = React.useRef(current);
  return (last.current = reuseUnchanged(last.current, current));
}

/** Further lanes are drawn on top of the last one. */
const MAX_LANES = 6;
const LANE_WIDTH = 11;
/** Pixels from the top of a row to its dot. */
const DOT_OFFSET = 17;

function laneOffset(lanes: number): number {
  return LANE_WIDTH * Math.min(lanes, MAX_LANES);
}

/** The part of the graph next to one stage. */
const GraphSegment = React.memo(function GraphSegment(props: {
  graphRow: GraphRow;
  tasks: TaskCounts;
}): React.ReactElement {
  const { lane, incoming, outgoing } = props.graphRow;
  const x = (index: number) => laneOffset(index + 1);
  const { running, waiting, failed } = props.tasks;
  const state = failed ? 'failed' : running ? 'busy' : waiting ? 'waiting' : 'ready';
  return (
    <svg className="jp-Mesh-graph" width={x(MAX_LANES)} aria-hidden="true">
      {outgoing.map(index => (
        <line key={index} x1={x(index)} x2={x(index)} y1={index === lane ? DOT_OFFSET : 0} y2="100%" />
      ))}
      {incoming.map(index => (
        <path
          key={index}
          d={`M${x(index)} 0C${x(index)} ${DOT_OFFSET / 2} ${x(lane)} ${DOT_OFFSET / 3} ${x(lane)} ${DOT_OFFSET}`}
        />
      ))}
      <circle className={`jp-Mesh-dot-${state}`} cx={x(lane)} cy={DOT_OFFSET} r="4" />
    </svg>
  );
});

/** `onOpen` receives the ID of the stage to expand, or an empty string to collapse. */
const StageRow = React.memo(function StageRow(props: {
  stage: Stage;
  dependencies: string;
  open: boolean;
  onOpen: (id: string) => void;
}): React.ReactElement {
  const { stage, dependencies, open, onOpen } = props;
  const { failed, cancelled } = stage.tasks;
  const caption = [
    stage.median
      ? `median ${formatDuration(stage.median)}, p95 ${formatDuration(Math.max(stage.p95, stage.median))}`
      : '',
    stage.nodes ? pluralize(stage.nodes, 'node') : '',
    stage.cpu === null ? '' : pluralize(stage.cpu, 'core'),
    stage.memory ? `${formatBytes(stage.memory)} peak memory` : '',
    stage.result_bytes ? `${formatBytes(stage.result_bytes)} of results` : '',
    stage.retries ? pluralize(stage.retries, 'lost attempt') : '',
    stage.duplicates ? pluralize(stage.duplicates, 'duplicate attempt') : '',
    cancelled ? `${formatCount(cancelled)} cancelled` : ''
  ];
  return (
    <>
      <div className="jp-Mesh-line">
        <strong title={stage.name}>
          <button
            type="button"
            className="jp-Mesh-name"
            aria-expanded={open}
            onClick={() => onOpen(open ? '' : stage.id)}
          >
            {stage.name}
          </button>
        </strong>
        <span>{formatProgress(stage.tasks)}</span>
      </div>
      <ProgressBar tasks={stage.tasks} name={stage.name} />
      <span className="jp-Mesh-caption">{joinCaption(caption)}</span>
      {dependencies ? <span className="jp-Mesh-srOnly">{`depends on ${dependencies}`}</span> : null}
      {failed ? <span className="jp-Mesh-failed">{`${pluralize(failed, 'task')} failed`}</span> : null}
    </>
  );
});

/** Join the parts so that lines break only between them. */
function joinCaption(caption: readonly string[]): string {
  return caption
    .filter(Boolean)
    .map(part => part.replace(/ /g, '\u00a0'))
    .join('\u00a0· ');
}

/** Count all tasks except cancelled ones. */
function countTasks({ waiting, running, done, failed }: TaskCounts): number {
  return waiting + running + done + failed;
}

function formatProgress(tasks: TaskCounts): string {
  return `${formatCount(tasks.done)} of ${formatCount(countTasks(tasks))}`;
}

/** Without `name`, the bar is hidden from screen readers. */
function ProgressBar(props: { tasks: TaskCounts; name?: string }): React.ReactElement {
  const { running, done, failed } = props.tasks;
  const total = countTasks(props.tasks);
  const bar = (
    <StackedBar
      segments={[
        ['jp-Mesh-fill-ready', done],
        ['jp-Mesh-fill-busy', running],
        ['jp-Mesh-fill-failed', failed]
      ]}
      total={total}
    />
  );
  return props.name === undefined ? (
    bar
  ) : (
    <div role="progressbar" aria-label={props.name} aria-valuemin={0} aria-valuemax={total} aria-valuenow={done}>
      {bar}
    </div>
  );
}

/** `name` is the job ID and the stage ID, separated by a space. */
function StageTasks(props: JobsProps & { job: Job; name: string; stage: string }): React.ReactElement {
  const container = React.useRef<HTMLDivElement>(null);
  const { data, error } = useDetails(props.backend, 'stage', props.name, container, props.job.cluster);
  return (
    <div ref={container} className="jp-Mesh-stageTasks">
      {data ? null : <Placeholder error={error} />}
      <ul aria-label={`Tasks of ${props.stage}`}>
        {data?.tasks.map(task => (
          <li key={task.key} className="jp-Mesh-line">
            <button
              type="button"
              className="jp-Mesh-name"
              title={task.key}
              aria-label={task.key}
              onClick={() => props.onOpenTask({ cluster: props.job.cluster, key: task.key })}
            >
              {shortenKey(task.key, props.stage)}
            </button>
            <span className={task.state === 'failed' ? 'jp-Mesh-failed' : ''}>
              {[task.state, task.seconds === null ? '' : formatDuration(task.seconds), task.node]
                .filter(Boolean)
                .join(' · ')}
            </span>
          </li>
        ))}
      </ul>
      {data?.omitted ? <span className="jp-Mesh-caption">{`and ${pluralize(data.omitted, 'more task')}`}</span> : null}
    </div>
  );
}
