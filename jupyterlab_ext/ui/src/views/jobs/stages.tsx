/** The stages of a job, with their progress and dependency graph. A stage expands to show its tasks. */

import * as React from 'react';

import type { Backend } from '../../api/backend';
import type { Job, Stage, TaskCounts, TaskId } from '../../api/topics';
import { useDetails } from '../../api/use_details';
import { Placeholder, StackedBar } from '../../components/common';
import { formatBytes, formatCount, formatDuration, pluralize, shortenKey } from '../../utils/format';
import { reuseUnchanged } from '../../utils/structural_sharing';
import { GraphRow, layoutGraph } from './graph';
import { countTasks, formatProgress } from './status';

export interface JobsProps {
  readonly backend: Backend;
  readonly onOpenTask: (task: TaskId) => void;
}

export function StageList(props: JobsProps & { job: Job }): React.ReactElement {
  const { job } = props;
  const [openStage, setOpenStage] = React.useState('');
  const stages = useStructuralSharing(job.stages);
  const graph = useStructuralSharing(layoutGraph(stages));
  const names = new Map(stages.map(({ id, name }) => [id, name]));
  const lanes = Math.max(0, ...graph.flatMap(graphRow => [graphRow.lane, ...graphRow.outgoing])) + 1;
  return (
    <>
      <ul className="jp-Mesh-list">
        {stages.map((stage, row) => (
          <li key={stage.id} style={{ paddingLeft: 12 + laneOffset(lanes) }}>
            <GraphSegment graphRow={graph[row]!} tasks={stage.tasks} />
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
    </>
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
const DOT_OFFSET = 12;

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
  const { running, waiting, failed, cancelled } = props.tasks;
  const state = failed ? 'failed' : running ? 'busy' : waiting || cancelled ? 'waiting' : 'ready';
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
    cancelled ? `${formatCount(cancelled)} cancelled` : '',
    stage.median ? `median ${formatDuration(stage.median)}, p95 ${formatDuration(stage.p95)}` : '',
    stage.nodes ? pluralize(stage.nodes, 'node') : '',
    stage.cpu === null ? '' : pluralize(stage.cpu, 'core'),
    stage.memory ? `${formatBytes(stage.memory)} peak memory` : '',
    stage.result_bytes ? `${formatBytes(stage.result_bytes)} of results` : '',
    stage.retries ? pluralize(stage.retries, 'lost attempt') : '',
    stage.duplicates ? pluralize(stage.duplicates, 'duplicate attempt') : ''
  ]
    .filter(Boolean)
    .join(' · ');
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
      <span className="jp-Mesh-caption" title={caption}>
        {failed ? <span className="jp-Mesh-failed">{`${pluralize(failed, 'task')} failed `}</span> : null}
        {caption}
      </span>
      {dependencies ? <span className="jp-Mesh-srOnly">{`depends on ${dependencies}`}</span> : null}
    </>
  );
});

/** Without `name`, the bar is hidden from screen readers. */
export function ProgressBar(props: { tasks: TaskCounts; name?: string }): React.ReactElement {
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
