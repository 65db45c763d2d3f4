/** Payloads of the feed topics. See driver/dashboard/. Times are in seconds and memory is in bytes. */

import type { MeshState } from './feed';

/** Task keys, job IDs and stage IDs are unique only within a cluster. */
export interface TaskId {
  readonly cluster: string;
  readonly key: string;
}

/** One user's scheduler and workers. */
export interface Cluster {
  readonly id: string;
  readonly user: string;
  readonly phase: 'starting' | 'running' | 'failed';
  readonly workers: number;
  readonly slots: number;
  /** The number of slots that the cluster's tasks could use. */
  readonly demand: number;
  readonly failed_node_count: number;
  /** Whether the user may inspect and stop the cluster. If not, the remaining fields are empty. */
  readonly accessible: boolean;
  readonly name: string;
  /** An error, the progress of a build, or the reason why the cluster is waiting for slots. */
  readonly message: string;
  /** The first of the nodes that could not build the environment. */
  readonly failed_nodes: readonly { readonly node: string; readonly reason: string }[];
}

/** A cluster's share of a node. `cpu` is in percent of one core. */
export interface Allocation {
  readonly cluster: string;
  readonly user: string;
  readonly state: 'building' | 'starting' | 'running' | 'preempting' | 'suspended' | 'failed';
  readonly slots: number;
  readonly running: number;
  readonly cpu: number | null;
  readonly memory: number | null;
}

export interface TaskCounts {
  readonly waiting: number;
  readonly running: number;
  readonly done: number;
  readonly failed: number;
  readonly cancelled: number;
}

/** The tasks of a job that belong to one Dask task group. */
export interface Stage {
  /** Unique within the job. */
  readonly id: string;
  readonly name: string;
  readonly tasks: TaskCounts;
  readonly median: number; // This and `p95` describe the stage's recent successful tasks. Zero if there are none.
  readonly p95: number;
  readonly result_bytes: number;
  /** The highest measured memory usage of a task. */
  readonly memory: number;
  /** Mean cores used per task, or null if not measured. */
  readonly cpu: number | null;
  readonly nodes: number;
  /** Lost attempts that had to be repeated. */
  readonly retries: number;
  /** Replicas and speculative attempts. */
  readonly duplicates: number;
  /** Stage IDs. */
  readonly dependencies: readonly string[];
}

/** The tasks submitted by one notebook cell, or by one client in quick succession. */
export interface Job {
  readonly id: string;
  readonly cluster: string;
  readonly user: string;
  readonly title: string;
  readonly start_time: number;
  /** Until now, or until the last task ended. Null if unknown. */
  readonly seconds: number | null;
  /** When the results of a detached job (one that outlives its client) expire. Null for other jobs. */
  readonly expires: number | null;
  readonly tasks: TaskCounts;
  /** In topological order. */
  readonly stages: readonly Stage[];
  readonly omitted: number; // The number of stages left out to limit the message size.
}

export type BatchState = 'pending' | 'running' | 'succeeded' | 'failed' | 'cancelled';

/** See `JobInfo` in computemesh/models/batch.py. */
export interface BatchJob {
  readonly id: string;
  readonly user: string;
  readonly name: string;
  readonly kind: string;
  readonly description: string;
  readonly counts: Readonly<Record<BatchState, number>>;
  readonly created_at: number;
  readonly finished_at: number | null;
  readonly expires_at: number | null;
  readonly error: string;
  readonly waiting_reason: string;
}

/** A task of another user has an empty `job` and no `index`. */
export interface RunningBatchTask {
  readonly user: string;
  readonly job: string;
  readonly index: number | null;
  readonly executor: string;
  readonly image?: string | null;
  /** The language model. Empty for other executors and other users. */
  readonly model: string;
  /** Whether the job is a single request to a model, which is deleted when it ends. */
  readonly request: boolean;
  readonly cpu: number | null;
  readonly memory: number | null;
  readonly node: string;
  readonly seconds: number;
}

/** See computemesh/models/credits.py. */
export interface Transfer {
  readonly sequence: number;
  readonly time: number;
  readonly kind: 'grant' | 'reserve' | 'refund' | 'payout' | 'fee';
  /** Empty if another user paid. */
  readonly source: string;
  readonly destination: string;
  readonly amount: number;
  readonly job: string;
  readonly task: number | null;
  readonly note: string;
}

export interface Credits {
  readonly settings: { readonly enabled: boolean; readonly price: number; readonly payout: number };
  /** Null for an administrator, who gets all accounts. */
  readonly user: string | null;
  readonly accounts: readonly ({ readonly name: string } & Readonly<Record<CreditTotal, number>>)[];
  /** Newest first. `more` says whether there are older ones. */
  readonly transfers: readonly Transfer[];
  readonly more: boolean;
}

export type CreditTotal = 'balance' | 'reserved' | 'spent' | 'earned';

export interface RunningTask extends TaskId {
  readonly name: string;
  readonly node: string;
  readonly user: string;
  readonly seconds: number;
  readonly isolated: boolean; // Whether the task runs in its own process instead of a worker thread.
  readonly migratable: boolean;
  readonly progress: number | null; // From 0 to 1.
  /** Percent of one core. For a task in a worker thread, this and `memory` describe the whole worker. */
  readonly cpu: number | null;
  readonly memory: number | null;
  /** The fraction of time for which the task may run. 0 means paused. */
  readonly duty_cycle: number;
}

/** A mesh process that does not belong to a running task. */
export interface NodeProcess {
  readonly pid: number;
  readonly command: string;
  /** The fork server starts task processes. A `warm` process is idle and waits for a task. */
  readonly role: 'worker' | 'fork-server' | 'task' | 'warm' | '';
  readonly cpu: number;
  readonly memory: number;
  readonly seconds: number;
}

export interface Failure extends TaskId {
  readonly user: string;
  /** The stage name. */
  readonly prefix: string;
  readonly node: string;
  readonly time: number;
  readonly cause: string;
  /** Time lost. */
  readonly seconds: number;
  readonly recovery_node: string; // The node on which the task continued.
  readonly recovery_delay: number; // The time until the task continued.
  readonly recovery: string; // How the task continued, such as "restarted".
}

/** `message` is the text of the exception. It is empty for other causes. */
export type GroupedFailure = Omit<Failure, 'cluster' | 'user'> & { readonly message: string };

/** Failed attempts with the same job, stage name, cause, and source line or node. */
export interface FailureGroup {
  readonly cluster: string;
  readonly user: string;
  readonly job: string;
  readonly title: string;
  /** Where the exception was raised, such as "Cell 3, line 2, in parse". This and `source` can be empty. */
  readonly location: string;
  readonly source: string;
  readonly count: number;
  /** The first of `node_count` names. */
  readonly nodes: readonly string[];
  readonly node_count: number;
  /** Total time lost. */
  readonly seconds: number;
  /** The most recent attempts, newest first. */
  readonly attempts: readonly [GroupedFailure, ...GroupedFailure[]];
}

export interface SavingsRow {
  readonly hours: number;
  readonly core_hours_available: number;
  readonly core_hours_used: number;
  readonly utilization: number;
  readonly saved: number;
}

export interface SavingsReport {
  readonly currency: string;
  readonly rows: readonly (SavingsRow & { readonly day?: string; readonly pool?: string; readonly site?: string })[];
  readonly total: SavingsRow;
}

/** Null marks a missing sample. */
export type Series = readonly (number | null)[];

export interface History {
  readonly time: readonly number[];
  readonly load: Series;
  readonly mesh_load: Series; // The mesh's part of `load`, in percent.
  readonly gpu: Series;
  readonly ram_free: Series;
  readonly network: Series;
}

export interface NodeStatus {
  readonly name: string;
  readonly host: string;
  readonly system: string;
  readonly cores: number;
  readonly ram: number;
  readonly gpus: readonly string[];
  readonly site: string;
  readonly pools: readonly string[];
  readonly message: string;
  readonly unschedulable_reasons: readonly string[];
  readonly score: Readonly<Record<string, number>>;
  readonly ram_free: number | null;
  readonly battery: number | null;
  readonly charging: boolean | null;
  readonly temperature: number | null;
  readonly history: History;
  /** Decaying counts of availability periods that ended cleanly or abruptly. */
  readonly reliability: { readonly clean_exits: number; readonly failures: number };
  readonly tasks: readonly RunningTask[];
  readonly batch_tasks: readonly RunningBatchTask[];
  readonly allocations: readonly Allocation[];
  readonly processes: readonly NodeProcess[];
  readonly failures: readonly Failure[];
  readonly events: readonly { readonly time: number; readonly text: string }[];
}

export type ModelAvailability = 'loaded' | 'ready' | 'installing' | 'waiting' | 'unavailable' | 'failed';

/** The last rule that matches a node applies. An empty target is the whole mesh. */
export interface ModelRule {
  readonly target: { readonly pool: string; readonly node: string };
  readonly include: boolean;
}

/** See `Member` in computemesh/models/plans.py. Sizes are in bytes, and `round_trip` is in seconds. */
export interface PlanMember {
  readonly node: string;
  /** Counts from 0. */
  readonly first_layer: number;
  readonly layers: number;
  readonly memory: number;
  readonly free_memory: number;
  readonly round_trip: number;
}

/** See `PlanRow` in driver/dashboard/models.py. */
export interface Plan {
  readonly id: string;
  readonly created_at: number;
  readonly state: 'planned' | 'infeasible' | 'starting' | 'serving' | 'waiting' | 'replaced' | 'failed' | 'stopped';
  /** The first one is the head, which takes the requests. */
  readonly members: readonly PlanMember[];
  readonly message: string;
}

/** See `ModelRow` in driver/dashboard/models.py. Sizes are in bytes, and 0 means unknown. */
export interface LanguageModel {
  readonly name: string;
  readonly size: number;
  readonly context: number;
  readonly allowed: readonly ModelRule[];
  readonly details: { readonly quantization: string } | null;
  /** The driver's download from a registry. Null unless it is in progress or has failed. */
  readonly download: { readonly received: number; readonly size: number; readonly error: string } | null;
  readonly nodes: Readonly<Partial<Record<ModelAvailability, number>>>;
  readonly requests: Readonly<Record<'queued' | 'assigned' | 'done' | 'failed', number>>;
  readonly tokens_per_second: number | null;
  /** The active plan, if any, and then the newest ones. */
  readonly plans: readonly Plan[];
}

/** One of the drivers of a mesh. Only the leader has a `term`. */
export interface Driver {
  readonly address: string;
  readonly role: 'leader' | 'follower' | 'offline';
  readonly version: string;
  readonly schedulers: number;
  readonly term: number;
}

export interface TopicData {
  readonly drivers: { readonly drivers: readonly Driver[] };
  readonly clusters: { readonly clusters: readonly Cluster[] };
  readonly jobs: {
    readonly jobs: readonly Job[];
    readonly omitted: number;
    readonly batch_jobs: readonly (BatchJob & { readonly seconds: number })[];
    readonly more_batch_jobs: boolean;
  };
  readonly credits: Credits;
  /** Finished requests and speeds are those of the last `hours`. */
  readonly models: { readonly hours: number; readonly models: readonly LanguageModel[] };
  readonly running: {
    readonly tasks: readonly RunningTask[];
    readonly omitted: number;
    readonly batch_tasks: readonly RunningBatchTask[];
    readonly omitted_batch_tasks: number;
  };
  readonly failures: { readonly groups: readonly FailureGroup[]; readonly omitted: number };
  readonly savings: {
    readonly days: number;
    readonly by_day: SavingsReport;
    readonly by_pool: SavingsReport;
    readonly by_site: SavingsReport;
    /** Daily savings per pool and site, aligned with the rows of `by_day`. */
    readonly over_time: Readonly<Record<'pool' | 'site', Readonly<Record<string, readonly number[]>>>>;
  };
  readonly 'savings-total': { readonly days: number; readonly currency: string; readonly saved: number };
  readonly node: NodeStatus;
}

/** Return a topic's data or error. Both are null until its first message arrives. */
export function getTopic<Name extends keyof TopicData>(
  mesh: MeshState,
  name: Name,
  argument = ''
): { data: TopicData[Name] | null; error: string | null } {
  const topic = mesh.topics.get(argument ? `${name}:${argument}` : name);
  if (!topic) {
    return { data: null, error: null };
  }
  return topic.error ? { data: null, error: topic.error } : { data: topic.data as TopicData[Name], error: null };
}
