/** The status bar item. It is shown, and polls the driver, only while the user is computing. */

import { ReactWidget } from '@jupyterlab/ui-components';
import { Signal } from '@lumino/signaling';
import * as React from 'react';

import { pluralize } from '../utils/format';
import type { LabBackend } from './backend';

const POLL_INTERVAL_MS = 5000;

export class MeshStatusItem extends ReactWidget {
  constructor(backend: LabBackend, onClick: () => void) {
    super();
    this._backend = backend;
    this._onClick = onClick;
  }

  /** The `statusBar` setting. */
  enabled = true;

  /** Emitted when `text` changes. */
  readonly changed = new Signal<this, void>(this);

  /** Empty while the item is hidden. */
  get text(): string {
    return this._text;
  }

  /** Poll until no kernel is busy and none of the user's tasks is running. Tasks can outlive their cell. */
  startPolling(busy: boolean): void {
    this._busy = busy;
    if (!this._polling) {
      void this._poll();
    }
  }

  protected render(): React.ReactElement {
    return (
      <button
        type="button"
        className="jp-Mesh-statusItem"
        title="Available nodes and your running tasks"
        onClick={this._onClick}
      >
        {this._text}
      </button>
    );
  }

  private async _poll(): Promise<void> {
    this._polling = true;
    const summary = this.enabled && !document.hidden ? await this._backend.getSummary().catch(() => null) : null;
    const active = this._busy || Boolean(summary?.running);
    this._setText(
      summary && active
        ? `${pluralize(summary.available, 'node')} available, ${pluralize(summary.running, 'task')} running`
        : ''
    );
    this._polling = active || document.hidden;
    if (this._polling) {
      window.setTimeout(() => void this._poll(), POLL_INTERVAL_MS);
    }
  }

  private _setText(text: string): void {
    if (text !== this._text) {
      this._text = text;
      this.update();
      this.changed.emit();
    }
  }

  private readonly _backend: LabBackend;
  private readonly _onClick: () => void;
  private _text = '';
  private _busy = false;
  private _polling = false;
}
