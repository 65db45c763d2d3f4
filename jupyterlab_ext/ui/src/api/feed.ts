/**
 * Messages of the feed (the WebSocket that streams the mesh's state), and the reducer that applies them.
 * Mirrors computemesh/protocol/dashboard.py.
 */

/** Memory is in bytes and loads are in percent. Unknown values are null. */
export interface NodeRow {
  readonly name: string;
  readonly site: string;
  readonly pools: readonly string[];
  readonly health: 'alive' | 'suspected' | 'dead';
  /** Whether the mesh may use ("harvest") the node's idle capacity. `in-use` means in use by its owner. */
  readonly harvest: 'in-use' | 'blocked-by-policy' | 'available' | 'suspended' | 'evicting';
  readonly cordoned: boolean;
  readonly draining: boolean;
  readonly reasons: readonly string[]; // Why the node is unschedulable. Empty if it accepts tasks.
  readonly cores: number;
  readonly ram: number;
  readonly ram_free: number | null; // Of the whole machine.
  readonly gpus: readonly string[];
  readonly load: number | null;
  readonly gpu_load: number | null;
  readonly tasks: number | null;
}

/** Mesh-wide counts. Cores, memory and GPUs include only healthy nodes. */
export interface ClusterTotals {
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
  readonly totals: ClusterTotals;
  readonly nodes: readonly NodeRow[];
}

export interface Delta {
  readonly op: 'delta';
  readonly totals: ClusterTotals | null;
  /** Added nodes. */
  readonly nodes: readonly NodeRow[];
  /** Changed fields, by node name. */
  readonly changes: Readonly<Record<string, Partial<NodeRow>>>;
  readonly removed: readonly string[];
}

/** The complete data of one topic (see topics.ts), or an error message. */
export interface Topic {
  readonly op: 'topic';
  readonly topic: string;
  readonly data: unknown;
  readonly error: string;
}

/** Explains to the user why the feed is unavailable. */
export interface Notice {
  readonly op: 'notice';
  readonly kind: NoticeKind;
  readonly text: string;
}

/** `login` and `token` both mean that the user is signed out. With `token`, the page offers a sign-in form. */
export type NoticeKind = 'connecting' | 'no-mesh' | 'unreachable' | 'refused' | 'server' | 'login' | 'token';
export type Message = Snapshot | Delta | Topic | Notice;

export function notice(kind: NoticeKind, text: string): Notice {
  return { op: 'notice', kind, text };
}

/** While `notice` is set, the other fields hold the last known state. */
export interface MeshState {
  readonly totals: ClusterTotals | null;
  readonly nodes: ReadonlyMap<string, NodeRow>;
  readonly topics: ReadonlyMap<string, Topic>;
  readonly notice: Notice | null;
}

export const INITIAL_STATE: MeshState = {
  totals: null,
  nodes: new Map(),
  topics: new Map(),
  notice: notice('connecting', 'Connecting to the mesh…')
};

/** Return a new state with `message` applied. Unchanged rows keep their identity. */
export function applyMessage(mesh: MeshState, message: Message): MeshState {
  switch (message.op) {
    case 'snapshot':
      return {
        totals: message.totals,
        nodes: new Map(message.nodes.map(row => [row.name, row])),
        topics: mesh.topics,
        notice: null
      };
    case 'delta': {
      const totals = message.totals ?? mesh.totals;
      const changes = Object.entries(message.changes);
      if (message.nodes.length + changes.length + message.removed.length === 0) {
        return { ...mesh, totals, notice: null };
      }
      const nodes = new Map(mesh.nodes);
      message.removed.forEach(name => nodes.delete(name));
      for (const [name, change] of changes) {
        const row = nodes.get(name);
        if (row) {
          nodes.set(name, { ...row, ...change });
        }
      }
      message.nodes.forEach(row => nodes.set(row.name, row));
      return { ...mesh, totals, nodes, notice: null };
    }
    case 'topic':
      return { ...mesh, topics: new Map(mesh.topics).set(message.topic, message) };
    case 'notice':
      return { ...mesh, notice: message };
  }
}

/** Parse a feed message. Throws if its type is unknown. */
export function parseMessage(text: string): Message {
  const message = JSON.parse(text) as Message;
  if (!['snapshot', 'delta', 'topic', 'notice'].includes(message.op)) {
    throw new Error(`Unknown feed message: ${String(message.op)}`);
  }
  return message;
}
