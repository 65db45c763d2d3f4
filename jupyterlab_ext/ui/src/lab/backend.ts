/** The backend in JupyterLab. Requests go through the Jupyter server, with its login and XSRF token. */

import { URLExt } from '@jupyterlab/coreutils';
import { ServerConnection } from '@jupyterlab/services';

import type { ActionRequest, Backend, DetailKind, Plot, PlotList, TaskSelection, User } from '../api/backend';
import { notice, Notice } from '../api/feed';

const DENIED_STATUSES = [401, 403];

export class LabBackend implements Backend {
  constructor(
    settings: ServerConnection.ISettings,
    readonly openPlot: (plot: Plot) => void
  ) {
    this._settings = settings;
  }

  openFeed(): WebSocket {
    const { wsUrl, token, appendToken, WebSocket } = this._settings;
    let url = URLExt.join(wsUrl, 'computemesh', 'feed');
    if (appendToken && token) {
      url += `?token=${encodeURIComponent(token)}`;
    }
    return new WebSocket(url);
  }

  async diagnoseDisconnect(): Promise<Notice> {
    const status = await this._fetchStatus('computemesh/actions');
    if (!DENIED_STATUSES.includes(status)) {
      return notice(
        'server',
        `${status ? 'The connection was lost' : 'The Jupyter server is not responding'}. Reconnecting…`
      );
    }
    return (await this._fetchStatus('api/me?no_track_activity=1')) === 200
      ? notice('refused', 'You are not authorized to view the mesh. Contact the administrator of this Jupyter server.')
      : notice('login', 'Your Jupyter session has expired. Log in again in another tab to reconnect.');
  }

  async getUser(): Promise<User> {
    return (await this._fetchJson('actions')) as unknown as User;
  }

  async runAction(request: ActionRequest): Promise<void> {
    await this._fetchJson('actions', request);
  }

  async getDetails(kind: DetailKind, name: string, cluster: string, selection: TaskSelection): Promise<unknown> {
    return this._fetchJson('actions', { details: kind, name, cluster, ...selection });
  }

  async listPlots(cluster: string): Promise<PlotList> {
    return (await this._fetchJson(`plots/?cluster=${encodeURIComponent(cluster)}`)) as unknown as PlotList;
  }

  getPlotUrl(name: string, ticket: string): string {
    return URLExt.join(this._settings.baseUrl, 'computemesh', 'plots', ticket, `individual-${name}`);
  }

  /** Return the numbers of available nodes and of the user's running tasks. */
  async getSummary(): Promise<{ available: number; running: number }> {
    return (await this._fetchJson('summary')) as { available: number; running: number };
  }

  /** Return the JSON response, or throw an Error with a message for the user. */
  private async _fetchJson(path: string, body?: object): Promise<Record<string, unknown>> {
    const response = await this._request(`computemesh/${path}`, body);
    const data = (await response.json().catch(() => ({
      error: `The response is not JSON (status ${response.status}). Check that you are logged in to Jupyter.`
    }))) as Record<string, unknown>;
    if (typeof data['error'] === 'string') {
      throw new Error(data['error']);
    }
    if (!response.ok) {
      const reason = String(data['message'] ?? response.statusText);
      throw new Error(
        DENIED_STATUSES.includes(response.status)
          ? `Jupyter denied the request (${reason}). Check that you are logged in.`
          : `The Jupyter server responded with status ${response.status} (${reason}).`
      );
    }
    return data;
  }

  /** Return the HTTP status of a GET request, or 0 if there is no response. */
  private async _fetchStatus(path: string): Promise<number> {
    return this._request(path).then(
      ({ status }) => status,
      () => 0
    );
  }

  private _request(path: string, body?: object): Promise<Response> {
    const init = body ? { method: 'POST', body: JSON.stringify(body) } : {};
    return ServerConnection.makeRequest(URLExt.join(this._settings.baseUrl, path), init, this._settings);
  }

  private readonly _settings: ServerConnection.ISettings;
}
