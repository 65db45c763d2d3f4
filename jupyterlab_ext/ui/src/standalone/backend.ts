/** The backend of the standalone dashboard. It authenticates with a session cookie. */

import type { ActionRequest, Backend, DetailKind, PlotList, TaskSelection, User } from '../api/backend';
import { notice, Notice } from '../api/feed';

const CHECK_TIMEOUT_MS = 4000;

/** Exchange the one-time secret in the URL fragment, if any, for a session cookie. */
export async function signInFromUrl(): Promise<void> {
  const secret = window.location.hash.slice(1);
  if (secret) {
    window.history.replaceState(null, '', window.location.pathname);
    // If the secret is invalid, the feed reports that the user is not signed in.
    await fetchJson('session', { secret }).catch(() => undefined);
  }
}

export class StandaloneBackend implements Backend {
  openFeed(): WebSocket {
    const url = new URL('feed', window.location.href);
    url.protocol = url.protocol === 'https:' ? 'wss:' : 'ws:';
    return new WebSocket(url);
  }

  async diagnoseDisconnect(): Promise<Notice> {
    return this.getUser().then(
      () => notice('server', 'The connection was lost. Reconnecting…'),
      (error: Error) =>
        notice(error instanceof NotSignedInError ? (error.acceptsTokens ? 'token' : 'login') : 'server', error.message)
    );
  }

  async checkServer(): Promise<Notice | null> {
    return fetchJson('session', undefined, AbortSignal.timeout(CHECK_TIMEOUT_MS)).then(
      () => null,
      (error: Error) => (error instanceof NotSignedInError ? null : notice('server', error.message))
    );
  }

  async signIn(token: string): Promise<void> {
    await fetchJson('session', { token });
    window.location.reload();
  }

  async getUser(): Promise<User> {
    return (await fetchJson('session')) as User;
  }

  async listPlots(cluster: string): Promise<PlotList> {
    return (await fetchJson(`plots/?cluster=${encodeURIComponent(cluster)}`)) as PlotList;
  }

  getPlotUrl(name: string, ticket: string): string {
    return `plots/${ticket}/individual-${name}`;
  }

  async runAction(request: ActionRequest): Promise<void> {
    const { action, node = '', key, cluster, ...options } = request;
    if (options.packages || options.job) {
      await fetchJson(`v1/${action}`, options);
      return;
    }
    // Abandon a drain after ten minutes, as the Jupyter server extension does.
    const body = action === 'drain' ? { timeout: 600 } : options;
    await (cluster
      ? fetchJson(`v1/${action}`, { key, node, cluster })
      : fetchJson(`v1/nodes/${encodeURIComponent(node)}/${action}`, body));
  }

  async getDetails(kind: DetailKind, name: string, cluster: string, selection: TaskSelection): Promise<unknown> {
    return fetchJson(`v1/details/${kind}`, { name, cluster, ...selection });
  }
}

class NotSignedInError extends Error {
  constructor(
    message: string,
    readonly acceptsTokens: boolean
  ) {
    super(message);
  }
}

/** Send a GET request, or a POST request if there is a body. Throws an Error with a message for the user. */
async function fetchJson(path: string, body?: object, signal: AbortSignal | null = null): Promise<unknown> {
  const init = body ? { method: 'POST', body: JSON.stringify(body) } : {};
  const response = await fetch(path, { cache: 'no-store', signal, ...init }).catch(() => {
    throw new Error('The server is not responding. Check that the driver or `mesh ui` is running.');
  });
  const data = (await response.json().catch(() => ({
    error: `The response is not JSON (status ${response.status}).`
  }))) as { error?: string; accepts_tokens?: boolean };
  if (data.error !== undefined) {
    throw response.status === 401
      ? new NotSignedInError(data.error, data.accepts_tokens ?? false)
      : new Error(data.error);
  }
  return data;
}
