/**
 * What the panel knows of the mesh, and how each message of the feed changes it. Pure: no browser, no JupyterLab.
 * The messages are those of computemesh/feed.py.
 */

/** One node, as the driver describes it for screens. Memory in bytes, loads in percent; null: nobody knows. */
export interface NodeRow {
  readonly name: string;
  readonly site: string;
  readonly pools: readonly string[];
  readonly health: 'alive' | 'suspected' | 'dead';
  readonly harvest: 'in-use' | 'blocked-by-policy' | 'available' | 'suspended' | 'evicting';
  readonly cordoned: boolean;
  readonly draining: boolean;
  readonly worker: boolean;
  readonly reasons: readonly string[];
  readonly cores: number;
  readonly ram: number;
  readonly gpus: readonly string[];
  readonly load: number | null;
  readonly gpu_load: number | null;
  readonly tasks: number | null;
}

/** The whole mesh in one line; cores, memory and GPUs are those of the healthy nodes. */
export interface Headline {
  readonly nodes: number;
  readonly healthy: number;
  readonly busy: number;
  readonly offline: number;
  readonly cores: number;
  readonly ram: number;
  readonly gpus: number;
  readonly running: number | null;
  readonly waiting: number | null;
}

export interface Snapshot {
  readonly op: 'snapshot';
  readonly version: number;
  readonly headline: Headline;
  readonly nodes: readonly NodeRow[];
}

export interface Delta {
  readonly op: 'delta';
  readonly headline: Headline | null;
  /** Those that are new. */
  readonly nodes: readonly NodeRow[];
  /** By node, what is other than before in its row. */
  readonly changes: Readonly<Record<string, Partial<NodeRow>>>;
  readonly gone: readonly string[];
}

/** All that there is to show of one topic (topics.ts says what); `error`: why there is nothing, in words. */
export interface Topic {
  readonly op: 'topic';
  readonly topic: string;
  readonly data: unknown;
  readonly error: string;
}

/** Why there is nothing to show just now, in words for the person. */
export interface Notice {
  readonly op: 'notice';
  readonly kind: NoticeKind;
  readonly text: string;
}

/** `login`: nobody is signed in with this browser; `token`: neither, and a token that is typed in changes that. */
export type NoticeKind = 'connecting' | 'no-mesh' | 'unreachable' | 'refused' | 'server' | 'login' | 'token';
export type Message = Snapshot | Delta | Topic | Notice;

export function notice(kind: NoticeKind, text: string): Notice {
  return { op: 'notice', kind, text };
}

/** What the panel shows. With a notice, nodes and headline are the last that were known. */
export interface Mesh {
  readonly headline: Headline | null;
  readonly nodes: ReadonlyMap<string, NodeRow>;
  readonly topics: ReadonlyMap<string, Topic>;
  readonly notice: Notice | null;
}

export const NOTHING: Mesh = {
  headline: null,
  nodes: new Map(),
  topics: new Map(),
  notice: notice('connecting', 'Connecting to the mesh…')
};

/** Return what `message` makes of `mesh`. Rows that it does not name stay the same objects. */
export function after(mesh: Mesh, message: Message): Mesh {
  switch (message.op) {
    case 'snapshot':
      return {
        headline: message.headline,
        nodes: new Map(message.nodes.map(row => [row.name, row])),
        topics: mesh.topics,
        notice: null
      };
    case 'delta': {
      const headline = message.headline ?? mesh.headline;
      const changes = Object.entries(message.changes);
      if (message.nodes.length + changes.length + message.gone.length === 0) {
        return { ...mesh, headline, notice: null };
      }
      const nodes = new Map(mesh.nodes);
      message.gone.forEach(name => nodes.delete(name));
      for (const [name, change] of changes) {
        const row = nodes.get(name);
        if (row) {
          nodes.set(name, { ...row, ...change });
        }
      }
      message.nodes.forEach(row => nodes.set(row.name, row));
      return { ...mesh, headline, nodes, notice: null };
    }
    case 'topic':
      return { ...mesh, topics: new Map(mesh.topics).set(message.topic, message) };
    case 'notice':
      return { ...mesh, notice: message };
  }
}

/** Read one message. Throws an Error when it is none of those above. */
export function read(text: string): Message {
  const message = JSON.parse(text) as Message;
  if (!['snapshot', 'delta', 'topic', 'notice'].includes(message.op)) {
    throw new Error(`The feed sent a message that this panel does not know: ${String(message.op)}`);
  }
  return message;
}
