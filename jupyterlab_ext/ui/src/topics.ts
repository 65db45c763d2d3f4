/** What the topics of the feed hold, as driver/topics.py makes them. Times in seconds, memory in bytes. */

import type { Mesh } from './feed';

export interface Counts {
  readonly waiting: number;
  readonly running: number;
  readonly done: number;
  readonly failed: number;
  /** Called off before they were done. */
  readonly dropped: number;
}

/** Tasks of one name within a job. */
export interface Stage {
  /** Within its job. */
  readonly id: string;
  readonly name: string;
  readonly tasks: Counts;
  readonly median: number;
  readonly p95: number;
  /** Size of all that its tasks returned. */
  readonly results: number;
  /** The most that one of them used, as far as it is known. */
  readonly memory: number;
  /** Cores that a task uses; null: nobody knows. */
  readonly cpu: number | null;
  readonly nodes: number;
  /** Executions after which the task had to begin again. */
  readonly again: number;
  /** Replicas, and executions that were begun since another was late. */
  readonly beside: number;
  /** Stages that it reads from. */
  readonly after: readonly string[];
}

/** All that a cell, or a program in one go, has sent. */
export interface Job {
  readonly id: string;
  readonly user: string;
  readonly since: number;
  /** Until when its results are kept; null: as long as somebody holds them. */
  readonly until: number | null;
  readonly tasks: Counts;
  /** Each behind those that it reads from. */
  readonly stages: readonly Stage[];
  readonly more: number;
}

export interface RunningTask {
  readonly key: string;
  readonly name: string;
  readonly node: string;
  readonly user: string;
  readonly seconds: number;
  readonly own_process: boolean;
  readonly movable: boolean;
  readonly progress: number | null;
  /** In percent of one core; null, as memory, where it shares its worker's process. */
  readonly cpu: number | null;
  readonly memory: number | null;
  /** Of the time, for which somebody lets it run; 0: paused. */
  readonly part: number;
}

/** A process of the mesh on a node that is no running task's own. */
export interface NodeProcess {
  readonly pid: number;
  readonly command: string;
  readonly role: 'worker' | 'fork-server' | 'task' | 'warm' | '';
  readonly cpu: number;
  readonly memory: number;
  readonly seconds: number;
}

export interface Failure {
  readonly key: string;
  /** The name of its stage. */
  readonly prefix: string;
  readonly node: string;
  readonly when: number;
  readonly cause: string;
  /** Time lost. */
  readonly seconds: number;
  readonly to: string;
  readonly after: number;
  readonly recovery: string;
}

export interface Saved {
  readonly hours: number;
  readonly core_hours_lent: number;
  readonly core_hours_used: number;
  readonly used: number;
  readonly saved: number;
}

export interface SavedBy {
  readonly currency: string;
  readonly lines: readonly (Saved & { readonly day?: string; readonly pool?: string; readonly site?: string })[];
  readonly total: Saved;
}

/** One of the lines of a plot; null: nobody knew. */
export type Values = readonly (number | null)[];

export interface History {
  readonly time: readonly number[];
  readonly load: Values;
  readonly ours: Values;
  readonly gpu: Values;
  readonly ram_free: Values;
  readonly network: Values;
}

export interface NodeAbout {
  readonly name: string;
  readonly host: string;
  readonly system: string;
  readonly cores: number;
  readonly ram: number;
  readonly gpus: readonly string[];
  readonly site: string;
  readonly pools: readonly string[];
  readonly sentence: string;
  readonly gates: readonly string[];
  readonly score: Readonly<Record<string, number>>;
  readonly ram_free: number | null;
  readonly battery: number | null;
  readonly charging: boolean | null;
  readonly temperature: number | null;
  readonly history: History;
  /** How loans ended lately: as planned, or without notice. */
  readonly loans: { readonly clean_exits: number; readonly failures: number };
  readonly tasks: readonly RunningTask[];
  readonly processes: readonly NodeProcess[];
  readonly lost: readonly Failure[];
  readonly events: readonly { readonly when: number; readonly text: string }[];
}

export interface Known {
  readonly work: { readonly jobs: readonly Job[]; readonly more: number };
  readonly running: { readonly tasks: readonly RunningTask[]; readonly more: number };
  readonly failures: { readonly failures: readonly Failure[] };
  readonly savings: {
    readonly days: number;
    readonly by_day: SavedBy;
    readonly by_pool: SavedBy;
    readonly by_site: SavedBy;
    /** What each pool and site saved on the days of `by_day`. */
    readonly over_time: Readonly<Record<'pool' | 'site', Readonly<Record<string, readonly number[]>>>>;
  };
  /** Their sum alone, for the head. */
  readonly saved: { readonly days: number; readonly currency: string; readonly saved: number };
  readonly node: NodeAbout;
}

/** Return what is known of a topic and why it may be nothing; both null: it has not been told yet. */
export function known<Name extends keyof Known>(
  mesh: Mesh,
  name: Name,
  which = ''
): { data: Known[Name] | null; error: string | null } {
  const topic = mesh.topics.get(which ? `${name}:${which}` : name);
  if (!topic) {
    return { data: null, error: null };
  }
  return topic.error ? { data: null, error: topic.error } : { data: topic.data as Known[Name], error: null };
}
