/** A Dask plot in the main area. Its iframe exists only while the widget is visible. */

import { ReactWidget } from '@jupyterlab/ui-components';
import type { Message } from '@lumino/messaging';
import * as React from 'react';

import type { Backend, Plot } from '../api/backend';
import { formatPlotTitle, PlotFrame } from '../views/dask_plots';
import { meshIcon } from './panel';

export class PlotWidget extends ReactWidget {
  constructor(
    backend: Backend,
    readonly plot: Plot
  ) {
    super();
    this._backend = backend;
    this.id = `computemesh-plot-${plot.name}${plot.cluster}`;
    this.title.label = formatPlotTitle(plot.name);
    this.title.icon = meshIcon;
    this.title.closable = true;
    this.addClass('jp-Mesh');
  }

  protected onAfterShow(msg: Message): void {
    super.onAfterShow(msg);
    this.update();
  }

  protected onAfterHide(msg: Message): void {
    super.onAfterHide(msg);
    this.update();
  }

  protected render(): React.ReactElement | null {
    return this.isVisible ? <PlotFrame backend={this._backend} plot={this.plot} /> : null;
  }

  private readonly _backend: Backend;
}
