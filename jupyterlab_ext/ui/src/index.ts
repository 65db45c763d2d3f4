/** The JupyterLab plugin: a sidebar panel, main-area widgets and a status bar item. */

import { ILayoutRestorer, JupyterFrontEnd, JupyterFrontEndPlugin } from '@jupyterlab/application';
import { ICommandPalette, WidgetTracker } from '@jupyterlab/apputils';
import { ISettingRegistry } from '@jupyterlab/settingregistry';
import { IStatusBar } from '@jupyterlab/statusbar';

import type { Plot } from './api/backend';
import { LabBackend } from './lab/backend';
import { meshIcon, MeshPanel } from './lab/panel';
import { PlotWidget } from './lab/plot_widget';
import { MeshStatusItem } from './lab/status_item';
import { COMMON_PLOTS, formatPlotTitle } from './views/dask_plots';

namespace CommandIDs {
  export const show = 'computemesh:show';
  export const showAll = 'computemesh:show-all';
  export const plot = 'computemesh:plot';
}

const PLUGIN_ID = 'computemesh-lab:mesh';

const plugin: JupyterFrontEndPlugin<void> = {
  id: PLUGIN_ID,
  description: 'A live dashboard of ComputeMesh nodes and jobs.',
  autoStart: true,
  optional: [ILayoutRestorer, ICommandPalette, ISettingRegistry, IStatusBar],
  activate: (
    app: JupyterFrontEnd,
    restorer: ILayoutRestorer | null,
    palette: ICommandPalette | null,
    registry: ISettingRegistry | null,
    statusBar: IStatusBar | null
  ) => {
    const { commands, shell } = app;
    const openPlot = (plot: Plot) => void commands.execute(CommandIDs.plot, { ...plot });
    const backend = new LabBackend(app.serviceManager.serverSettings, openPlot);
    const panel = new MeshPanel(backend, () => void commands.execute(CommandIDs.showAll));
    const mainTracker = new WidgetTracker<MeshPanel>({ namespace: 'computemesh-all' });
    const plotTracker = new WidgetTracker<PlotWidget>({ namespace: 'computemesh-plots' });
    const statusItem = new MeshStatusItem(backend, () => void commands.execute(CommandIDs.show));
    let splitPlots = true;

    shell.add(panel, 'left', { rank: 350, type: 'Mesh' });
    commands.addCommand(CommandIDs.show, {
      label: 'Show Mesh Panel',
      caption: 'Show nodes and jobs in the sidebar',
      icon: meshIcon,
      describedBy: { args: { type: 'object', properties: { stage: { type: 'string' } } } },
      execute: ({ stage }) => {
        shell.activateById(panel.id);
        if (typeof stage === 'string') {
          panel.showStage(stage);
        }
      }
    });
    commands.addCommand(CommandIDs.showAll, {
      label: 'Open Mesh Dashboard',
      icon: meshIcon,
      describedBy: { args: { type: 'object', properties: {} } },
      execute: () => {
        const widget = mainTracker.currentWidget ?? new MeshPanel(backend);
        if (!widget.isAttached) {
          void mainTracker.add(widget);
          shell.add(widget, 'main');
        }
        shell.activateById(widget.id);
      }
    });
    commands.addCommand(CommandIDs.plot, {
      label: ({ name }) => (typeof name === 'string' ? `Dask: ${formatPlotTitle(name)}` : 'Open Dask Plot'),
      icon: meshIcon,
      describedBy: {
        args: {
          type: 'object',
          properties: { name: { type: 'string' }, cluster: { type: 'string' } },
          required: ['name']
        }
      },
      execute: args => {
        const name = String(args['name'] ?? COMMON_PLOTS[0]);
        const cluster = String(args['cluster'] ?? '');
        let widget = plotTracker.find(({ plot }) => plot.name === name && plot.cluster === cluster);
        if (!widget) {
          widget = new PlotWidget(backend, { name, cluster });
          void plotTracker.add(widget);
          shell.add(widget, 'main', splitPlots ? { mode: 'split-right' } : {});
        }
        shell.activateById(widget.id);
      }
    });

    void restorer?.add(panel, panel.id);
    void restorer?.restore(mainTracker, { command: CommandIDs.showAll, name: () => 'mesh' });
    void restorer?.restore(plotTracker, {
      command: CommandIDs.plot,
      args: ({ plot }) => ({ ...plot }),
      name: ({ plot }) => plot.name + plot.cluster
    });
    [CommandIDs.show, CommandIDs.showAll].forEach(command => palette?.addItem({ command, category: 'Mesh' }));
    COMMON_PLOTS.forEach(name => palette?.addItem({ command: CommandIDs.plot, category: 'Mesh', args: { name } }));

    statusBar?.registerStatusItem(CommandIDs.show, {
      item: statusItem,
      align: 'left',
      rank: 100,
      isActive: () => statusItem.text !== '',
      activeStateChanged: statusItem.changed
    });
    const { kernels } = app.serviceManager;
    kernels.runningChanged.connect(() => {
      const states = [...kernels.running()].map(kernel => kernel.execution_state);
      if (statusBar) {
        statusItem.startPolling(states.includes('busy'));
      }
    });

    registry
      ?.load(PLUGIN_ID)
      .then(settings => {
        const applySettings = () => {
          statusItem.enabled = settings.get('statusBar').composite as boolean;
          splitPlots = settings.get('splitPlots').composite as boolean;
        };
        settings.changed.connect(applySettings);
        applySettings();
      })
      .catch((error: Error) => console.warn(`Cannot load the ComputeMesh settings, using defaults: ${error.message}`));

    // A cell's progress output has a button that jumps to its stage (kernel/display/progress.py). The output is
    // replaced twice a second, so the button may be gone before a click completes.
    document.addEventListener('pointerdown', event => {
      const link = event.target instanceof Element ? event.target.closest<HTMLElement>('.jp-Mesh-jump') : null;
      if (link) {
        void commands.execute(CommandIDs.show, JSON.parse(link.dataset['commandlinkerArgs'] ?? '{}'));
      }
    });
  }
};

export default plugin;
