/** The dashboard widget for the sidebar and the main area. It is connected only while visible. */

import { LabIcon, ReactWidget } from '@jupyterlab/ui-components';
import type { Message } from '@lumino/messaging';
import type { Widget } from '@lumino/widgets';
import * as React from 'react';

import type { Backend } from '../api/backend';
import { MeshModel } from '../api/model';
import { Dashboard } from '../layout/dashboard';
import type { FocusRequest } from '../views/jobs/use_stage_focus';

const PANEL_ID = 'computemesh-mesh';
/** In pixels. */
const WIDE_LAYOUT_MIN_WIDTH = 900;

export const meshIcon = new LabIcon({
  name: 'computemesh-lab:mesh',
  svgstr: `<svg xmlns="http://www.w3.org/2000/svg" width="16" viewBox="0 0 24 24">
  <g class="jp-icon3" fill="none" stroke="#616161" stroke-width="2"><path d="M12 7.5 6 16.5h12z"/></g>
  <g class="jp-icon3" fill="#616161"><circle cx="12" cy="5.5" r="3.5"/><circle cx="5" cy="18" r="3.5"/><circle cx="19" cy="18" r="3.5"/></g>
</svg>`
});

export class MeshPanel extends ReactWidget {
  /** Pass `onExpand` for the sidebar panel. Omit it for the main-area widget. */
  constructor(backend: Backend, onExpand?: () => void) {
    super();
    this._backend = backend;
    this._onExpand = onExpand;
    this._model = new MeshModel(backend);
    this.id = onExpand ? PANEL_ID : `${PANEL_ID}-all`;
    this.title.icon = meshIcon;
    this.title.caption = 'Mesh';
    this.title.label = onExpand ? '' : 'Mesh';
    this.title.closable = !onExpand;
    this.addClass('jp-Mesh');
    this.node.setAttribute('role', 'region');
    this.node.setAttribute('aria-label', 'Mesh');
  }

  /** Switch to the Jobs view and focus a stage as soon as it appears. */
  showStage(stage: string): void {
    this._focusRequest = { stage };
    this.update();
  }

  dispose(): void {
    this._model.close();
    super.dispose();
  }

  protected onAfterShow(msg: Message): void {
    super.onAfterShow(msg);
    this._model.open();
  }

  protected onAfterHide(msg: Message): void {
    super.onAfterHide(msg);
    this._model.close();
  }

  protected onAfterAttach(msg: Message): void {
    super.onAfterAttach(msg);
    if (this.isVisible) {
      this._model.open();
    }
  }

  protected onBeforeDetach(msg: Message): void {
    super.onBeforeDetach(msg);
    this._model.close();
  }

  protected onResize(msg: Widget.ResizeMessage): void {
    super.onResize(msg);
    this.update();
  }

  protected render(): React.ReactElement {
    const wide = !this._onExpand && this.node.clientWidth >= WIDE_LAYOUT_MIN_WIDTH;
    return (
      <Dashboard
        model={this._model}
        backend={this._backend}
        focusRequest={this._focusRequest}
        wide={wide}
        onExpand={this._onExpand}
      />
    );
  }

  private readonly _backend: Backend;
  private readonly _onExpand: (() => void) | undefined;
  private readonly _model: MeshModel;
  private _focusRequest: FocusRequest | null = null;
}
