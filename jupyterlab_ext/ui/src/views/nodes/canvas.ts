/** Canvas rendering of the node map. Thousands of DOM elements would be too slow. */

import type { NodeRow } from '../../api/feed';
import { getNodeState, StateName } from '../../api/node_state';
import { getTone, ICON_PATHS, TONES } from '../../components/icons';
import { clampPercent } from '../../utils/format';

/** The size of a square cell and the gap between cells, in pixels. */
export interface Grid {
  readonly width: number;
  readonly gap: number;
}

/** The inputs of the last draw. */
export interface CanvasState {
  readonly rows: readonly NodeRow[];
  /** Encodes scale, layout and theme colors. A change forces a full redraw. */
  readonly styleKey: string;
}

/** Draw the rows that changed since `previous`, and return the new canvas state. */
export function drawNodes(
  canvas: HTMLCanvasElement,
  rows: readonly NodeRow[],
  columns: number,
  grid: Grid,
  previous: CanvasState | null
): CanvasState {
  const pitch = grid.width + grid.gap;
  const scale = window.devicePixelRatio;
  const style = window.getComputedStyle(canvas);
  const colors = new Map(TONES.map(tone => [tone, style.getPropertyValue(`--mesh-${tone}`).trim()]));
  const styleKey = [scale, columns, pitch, ...colors.values()].join(' ');
  const context = canvas.getContext('2d');
  const redrawAll = !previous || previous.styleKey !== styleKey || previous.rows.length !== rows.length;
  if (redrawAll) {
    canvas.width = Math.round(columns * pitch * scale);
    canvas.height = Math.round(Math.ceil(rows.length / columns) * pitch * scale);
  }
  if (context) {
    context.setTransform(scale, 0, 0, scale, 0, 0);
    rows.forEach((row, index) => {
      if (redrawAll || row !== previous.rows[index]) {
        const state = getNodeState(row).name;
        const [x, y] = [(index % columns) * pitch, Math.floor(index / columns) * pitch];
        context.fillStyle = context.strokeStyle = colors.get(getTone(state)) ?? '';
        drawCell(context, x, y, grid.width, state, getLoad(row) ?? 0);
        if (row.gpus.length) {
          drawGpuMarker(context, x + grid.width, y, grid.width / 3);
        }
      }
    });
  }
  return { rows, styleKey };
}

/** Return the CPU load in percent, or null if it is unknown. */
export function getLoad(row: NodeRow): number | null {
  return row.health === 'dead' || row.load === null ? null : clampPercent(row.load);
}

function drawCell(
  context: CanvasRenderingContext2D,
  x: number,
  y: number,
  size: number,
  state: StateName,
  load: number
): void {
  context.clearRect(x, y, size, size);
  context.globalAlpha = 0.14; // The background.
  context.fillRect(x, y, size, size);
  context.globalAlpha = 0.25; // The load, as a bar that rises from the bottom.
  const height = Math.round((size * load) / 100);
  context.fillRect(x, y + size - height, size, height);
  context.globalAlpha = 1;
  context.save();
  // Shrink the 16-pixel icon to fit small cells.
  const iconSize = Math.min(16, size - 2);
  context.translate(x + (size - iconSize) / 2, y + (size - iconSize) / 2);
  context.scale(iconSize / 16, iconSize / 16);
  context.lineWidth = 1.9;
  context.lineCap = context.lineJoin = 'round';
  const path = getIconPath(state);
  context.stroke(path);
  if (state === 'busy') {
    context.fill(path);
  }
  context.restore();
}

function drawGpuMarker(context: CanvasRenderingContext2D, right: number, top: number, size: number): void {
  context.beginPath();
  context.moveTo(right - size, top);
  context.lineTo(right, top);
  context.lineTo(right, top + size);
  context.fill();
}

const iconCache = new Map<StateName, Path2D>();

function getIconPath(state: StateName): Path2D {
  const icon = iconCache.get(state) ?? new Path2D(ICON_PATHS[state]);
  iconCache.set(state, icon);
  return icon;
}
