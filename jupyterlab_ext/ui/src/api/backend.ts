/** The server interface of the views. JupyterLab and the standalone page each implement it. */

import type { Notice } from './feed';

export type Action =
  | 'cordon'
  | 'uncordon'
  | 'drain'
  | 'label'
  | 'wake'
  | 'stop'
  | 'kill'
  | 'pause'
  | 'throttle'
  | 'resume'
  | 'migrate'
  | 'stop-cluster'
  | 'cancel-job'
  | 'retry-job'
  | 'install-library'
  | 'uninstall-library';

/** See details.ts for the response types. */
export type DetailKind = 'task' | 'stage' | 'node' | 'libraries' | 'job' | 'job-task' | 'model';

/** Selects the task `index` of a batch job, or the page that starts there and has only tasks in `state`. */
export interface TaskSelection {
  readonly index?: number;
  readonly state?: string | null;
}

/** Targets the task `key` in `cluster`, or else `cluster`, or else `node`. Only a node's owner may pause or resume it. */
export interface ActionRequest {
  readonly action: Action;
  readonly node?: string;
  readonly key?: string;
  readonly cluster?: string;
  /** The ID of a batch job, for a job action. */
  readonly job?: string;
  readonly site?: string;
  readonly pools?: readonly string[];
  /** Requirements for a library action. It applies to `pools` and `nodes`, or else to all nodes. */
  readonly packages?: readonly string[];
  readonly nodes?: readonly string[];
}

/** The user's name in the mesh and their permitted actions. */
export interface User {
  readonly name: string;
  readonly actions: readonly Action[];
}

export const ANONYMOUS: User = { name: '', actions: [] };

/** A Dask plot, such as "task-stream". An empty `cluster` is the user's newest cluster. */
export interface Plot {
  readonly name: string;
  readonly cluster: string;
}

export interface PlotList {
  readonly plots: readonly string[];
  /** A short-lived secret that authorizes the requests of a sandboxed plot, which cannot send cookies. */
  readonly ticket: string;
}

/** Failed requests reject with an Error whose message can be shown to the user. */
export interface Backend {
  openFeed(): WebSocket; // The feed streams the mesh's state. See feed.ts.
  /** Find out why the feed's socket closed or failed to open. */
  diagnoseDisconnect(): Promise<Notice>;
  /** Find out why a server that keeps the socket open is silent. Returns null if it works. */
  readonly checkServer?: () => Promise<Notice | null>;
  /** Sign in with a token, if the backend supports that. */
  readonly signIn?: (token: string) => Promise<void>;
  getUser(): Promise<User>;
  listPlots(cluster: string): Promise<PlotList>;
  getPlotUrl(name: string, ticket: string): string;
  /** Open a plot in its own tab, if the backend supports that. */
  readonly openPlot?: (plot: Plot) => void;
  runAction(request: ActionRequest): Promise<void>;
  getDetails(kind: DetailKind, name: string, cluster: string, selection: TaskSelection): Promise<unknown>;
}
