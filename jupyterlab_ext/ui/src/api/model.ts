import type { Backend } from './backend';
import { applyMessage, INITIAL_STATE, MeshState, notice, parseMessage } from './feed';
import { getTopic } from './topics';

const MIN_RECONNECT_MS = 500;
const MAX_RECONNECT_MS = 5000;
const CHECK_INTERVAL_MS = 2000;
/** Topics (optional parts of the feed, see topics.ts) that every view needs. */
const HEADER_TOPICS = ['savings-total', 'drivers'];

/** A store that follows the dashboard feed between `open()` and `close()`. It reconnects with exponential backoff. */
export class MeshModel {
  constructor(backend: Backend) {
    this._backend = backend;
  }

  /** Call `listener` on every state change. Returns a function that unsubscribes. */
  readonly subscribe = (listener: () => void): (() => void) => {
    this._listeners.add(listener);
    return () => {
      this._listeners.delete(listener);
    };
  };

  readonly getState = (): MeshState => this._state;

  /** Replace the topic subscriptions. */
  readonly setTopics = (topics: readonly string[]): void => {
    this._topics = topics;
    this._sendSubscription();
  };

  /** Connect to the feed. */
  open(): void {
    if (!this._active) {
      this._active = true;
      this._reconnectDelay = MIN_RECONNECT_MS;
      window.addEventListener('offline', this._onOffline);
      this._checkTimer = window.setInterval(() => void this._checkServer(), CHECK_INTERVAL_MS);
      this._connect();
    }
  }

  /** Disconnect and stop reconnecting. */
  close(): void {
    this._active = false;
    window.removeEventListener('offline', this._onOffline);
    window.clearTimeout(this._timer);
    window.clearInterval(this._checkTimer);
    const socket = this._socket;
    this._socket = null;
    socket?.close();
  }

  private _connect(): void {
    const socket = this._backend.openFeed();
    this._socket = socket;
    socket.onopen = () => this._sendSubscription();
    socket.onmessage = event => {
      if (socket === this._socket) {
        this._reconnectDelay = MIN_RECONNECT_MS;
        this._receivedAt = performance.now();
        this._onMessage(event.data as string);
      }
    };
    socket.onclose = () => {
      // Ignore sockets that were closed deliberately or already replaced.
      if (socket === this._socket && this._active) {
        void this._onDisconnect();
      }
    };
  }

  private _sendSubscription(): void {
    if (this._socket?.readyState === 1 /* OPEN */) {
      this._socket.send(JSON.stringify({ op: 'subscribe', topics: [...HEADER_TOPICS, ...this._topics] }));
    }
  }

  private _onMessage(text: string): void {
    try {
      this._setState(applyMessage(this._state, parseMessage(text)));
    } catch (error) {
      this._setState(applyMessage(this._state, notice('server', `${String(error)}. Reload the page.`)));
    }
  }

  /** Without a network, the socket would stay open for minutes without receiving anything. */
  private readonly _onOffline = (): void => {
    const socket = this._socket;
    if (socket) {
      void this._onDisconnect();
      socket.close();
    }
  };

  /** A stopped or partitioned driver leaves the socket open, while another driver becomes the leader. */
  private async _checkServer(): Promise<void> {
    const [socket, receivedAt] = [this._socket, this._receivedAt];
    const drivers = getTopic(this._state, 'drivers').data?.drivers.length ?? 0;
    if (drivers > 1 && !this._state.notice && performance.now() - receivedAt > CHECK_INTERVAL_MS) {
      const reason = await this._backend.checkServer?.();
      if (reason && socket === this._socket && receivedAt === this._receivedAt) {
        this._setState(applyMessage(this._state, reason));
        this._onOffline();
      }
    }
  }

  private async _onDisconnect(): Promise<void> {
    this._socket = null;
    this._timer = window.setTimeout(() => this._connect(), this._reconnectDelay);
    this._reconnectDelay = Math.min(MAX_RECONNECT_MS, this._reconnectDelay * 2);
    const reason = await this._backend.diagnoseDisconnect();
    if (this._socket === null && this._active) {
      this._setState(applyMessage(this._state, reason));
    }
  }

  private _setState(state: MeshState): void {
    this._state = state;
    this._listeners.forEach(listener => listener());
  }

  private readonly _backend: Backend;
  private readonly _listeners = new Set<() => void>();
  private _state: MeshState = INITIAL_STATE;
  private _socket: WebSocket | null = null;
  private _topics: readonly string[] = [];
  private _active = false;
  private _reconnectDelay = MIN_RECONNECT_MS;
  private _timer = 0;
  private _checkTimer = 0;
  private _receivedAt = 0;
}
