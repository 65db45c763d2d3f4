/** Response types of `/v1/details/<kind>`. See tasks.py, job_details.py, model_details.py and nodes.py in driver/api/. */

import type { BatchJob, BatchState, ModelAvailability, RunningTask } from './topics';

/** One attempt to run a task. Times are in seconds and memory is in bytes. Unmeasured values are null. */
export interface Attempt {
  readonly node: string;
  readonly start_time: number;
  readonly seconds: number | null;
  readonly cpu: number | null;
  readonly peak_memory: number | null;
  readonly outcome: string;
  readonly reason: string;
  readonly time_lost: number;
  /** The node on which the task continued after this attempt was lost. */
  readonly recovery_node: string;
  /** How the task continued, such as "resumed from a checkpoint". */
  readonly recovery: string;
}

export interface TaskDetails {
  readonly key: string;
  readonly name: string;
  readonly state: string;
  readonly message: string;
  readonly attempts: readonly Attempt[];
  /** The nodes that can run the task. A higher score is better. */
  readonly eligible: readonly { readonly node: string; readonly weighted_score: number }[];
  readonly excluded: readonly { readonly node: string; readonly reasons: readonly string[] }[];
  /** Null if the task is not running. */
  readonly running: RunningTask | null;
  readonly log: string;
  readonly traceback: string;
}

/** A stage is the part of a job in one Dask task group. */
export interface StageDetails {
  readonly tasks: readonly {
    readonly key: string;
    readonly state: 'running' | 'failed' | 'assigned' | 'waiting' | 'done';
    readonly node: string;
    readonly seconds: number | null;
  }[];
  readonly omitted: number; // The number of tasks left out to limit the response size.
}

export interface MachineDetails {
  readonly addresses: readonly string[];
  readonly owner: string;
  readonly is_owner: boolean;
  readonly cpu: string;
  readonly system: string;
  readonly architecture: string;
  /** The agent's container runtime. Empty outside a container. */
  readonly container: string;
  /** The operating system mechanism that lowers the priority of tasks. */
  readonly priority: string;
  readonly sandbox: string;
  readonly versions: Readonly<Record<string, string>>;
  readonly packages: Readonly<Record<string, string>>;
  readonly labels: { readonly site: string; readonly pools: readonly string[] };
}

export type LibraryState = 'ready' | 'installing' | 'waiting' | 'offline' | 'failed';

/** See `LibraryOverview` in computemesh/models/libraries.py. Sizes are in bytes. */
export interface Libraries {
  readonly rollouts: readonly {
    readonly rollout: Readonly<Record<'name' | 'requirement' | 'pool' | 'node', string>>;
    readonly counts: Readonly<Partial<Record<LibraryState, number>>>;
  }[];
  /** Failed nodes come first. The list is shortened on a large mesh. */
  readonly nodes: readonly {
    readonly name: string;
    readonly python: string;
    readonly cuda: string;
    readonly state: LibraryState;
    readonly message: string;
    readonly size: number;
  }[];
  readonly node_count: number;
  readonly packages: readonly {
    readonly name: string;
    readonly version: string;
    readonly size: number;
    readonly requires: readonly string[];
    readonly node_count: number;
  }[];
  readonly conflicts: readonly string[];
  readonly environments: readonly {
    readonly name: string;
    readonly kind: string;
    readonly python: string;
    readonly packages: Readonly<Record<string, string>>;
  }[];
}

/** A task of a batch job. A text that ends with an ellipsis was shortened. */
export interface BatchTask {
  readonly index: number;
  readonly state: BatchState;
  readonly attempts: number;
  readonly node: string;
  readonly seconds: number | null;
  readonly payload: string;
  readonly result: string;
  readonly error: string;
}

export interface JobDetails {
  readonly job: BatchJob;
  /** Null for the job of another user. `next` is the index at which the following page starts. */
  readonly page: { readonly tasks: readonly BatchTask[]; readonly next: number | null } | null;
}

/** See `ModelNodeRow` in driver/dashboard/models.py. */
export interface ModelNode {
  readonly node: string;
  readonly state: ModelAvailability;
  /** The bytes that were downloaded so far. */
  readonly received: number;
  /** Why the node takes no requests, as a phrase that follows its name. */
  readonly message: string;
  readonly tokens_per_second: number | null;
}

export interface DetailsByKind {
  readonly model: { readonly nodes: readonly ModelNode[] };
  readonly job: JobDetails;
  readonly 'job-task': { readonly task: BatchTask; readonly log: string };
  readonly task: TaskDetails;
  readonly stage: StageDetails;
  readonly node: MachineDetails;
  readonly libraries: Libraries;
}
