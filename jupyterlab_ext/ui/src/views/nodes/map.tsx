/** The node map: nested sites with one cell per node, which shows its state and load. */

import * as React from 'react';

import type { NodeRow } from '../../api/feed';
import { getNodeState } from '../../api/node_state';
import { getTone, GpuIcon, StateIcon } from '../../components/icons';
import { clampPercent, pluralize } from '../../utils/format';
import { CanvasState, drawNodes, getLoad, Grid } from './canvas';
import { EMPTY_TREE, findNeighbor, flattenSites, Site, updateSiteTree } from './sites';

/** Small meshes use labeled buttons. Larger ones use smaller cells on a canvas. */
interface CellStyle extends Grid {
  readonly labeled: boolean;
}

const LABELED: CellStyle = { labeled: true, width: 80, gap: 4 };
const LARGE: CellStyle = { labeled: false, width: 22, gap: 3 };
const SMALL: CellStyle = { labeled: false, width: 14, gap: 2 };

function chooseCellStyle(nodes: number): CellStyle {
  return nodes <= 60 ? LABELED : nodes <= 500 ? LARGE : SMALL;
}

/** Border and padding of a nested site, in pixels. */
const INDENT = 9;

function countColumns(width: number, depth: number, cellStyle: CellStyle): number {
  return Math.max(1, Math.floor((width - depth * INDENT + cellStyle.gap) / (cellStyle.width + cellStyle.gap)));
}

/** Values shared by all sites of a map. */
interface MapContext {
  readonly nodes: ReadonlyMap<string, NodeRow>;
  readonly cellStyle: CellStyle;
  readonly width: number;
  /** The node that is in the tab order (roving tabindex). */
  readonly activeNode: string;
  readonly onOpen: (name: string) => void;
}

/** `rows` is the subset of `nodes` that matches the filter. */
export function SiteMap(props: {
  nodes: ReadonlyMap<string, NodeRow>;
  rows: readonly NodeRow[];
  onOpen: (name: string) => void;
}): React.ReactElement {
  const { nodes, rows, onOpen } = props;
  const tree = React.useRef(EMPTY_TREE);
  tree.current = updateSiteTree(rows, tree.current);
  const { sites, siteByNode } = tree.current;
  const container = React.useRef<HTMLDivElement>(null);
  const width = useWidth(container);
  const cellStyle = chooseCellStyle(rows.length);
  const blocks = React.useMemo(
    () => flattenSites(sites, depth => countColumns(width, depth, cellStyle)),
    [sites, width, cellStyle]
  );
  const [selected, setSelected] = React.useState('');
  const activeNode = siteByNode.has(selected) ? selected : (blocks[0]?.names[0] ?? '');
  const focusPending = React.useRef(false);
  React.useLayoutEffect(() => {
    if (focusPending.current) {
      focusPending.current = false;
      container.current?.querySelector<HTMLElement>('[tabindex="0"]')?.focus();
    }
  });
  const onKeyDown = (event: React.KeyboardEvent) => {
    const next = findNeighbor(blocks, activeNode, event.key);
    if (next !== null) {
      event.preventDefault();
      focusPending.current = true;
      setSelected(next);
    }
  };
  const context = { nodes, cellStyle, width, activeNode, onOpen };
  return (
    <div
      className="jp-Mesh-scroll jp-Mesh-map"
      role="region"
      aria-label="Node map. Use the arrow keys to navigate."
      ref={container}
      onKeyDown={onKeyDown}
    >
      {width ? sites.map(site => <SiteSection key={site.path} site={site} depth={0} context={context} />) : null}
    </div>
  );
}

/** Return the container's content width in pixels, or 0 before the first layout. */
function useWidth(container: React.RefObject<HTMLDivElement>): number {
  const [width, setWidth] = React.useState(0);
  React.useLayoutEffect(() => {
    const element = container.current;
    if (!element) {
      return;
    }
    const measure = () => {
      const style = window.getComputedStyle(element);
      setWidth(element.clientWidth - parseFloat(style.paddingLeft) - parseFloat(style.paddingRight));
    };
    measure();
    const observer = new ResizeObserver(measure);
    observer.observe(element);
    return () => observer.disconnect();
  }, [container]);
  return width;
}

function SiteSection(props: { site: Site; depth: number; context: MapContext }): React.ReactElement {
  const { site, depth, context } = props;
  const name = site.name || 'no site';
  const rows = site.names
    .map(nodeName => context.nodes.get(nodeName))
    .filter((row): row is NodeRow => row !== undefined);
  const columns = countColumns(context.width, depth, context.cellStyle);
  const Cells = context.cellStyle.labeled ? LabeledCells : CanvasCells;
  return (
    <section className="jp-Mesh-site" aria-label={name}>
      <h3>
        {name} <span>{pluralize(site.size, 'node')}</span>
      </h3>
      {rows.length ? <Cells rows={rows} columns={columns} context={context} /> : null}
      {site.sites.map(child => (
        <SiteSection key={child.path} site={child} depth={depth + 1} context={context} />
      ))}
    </section>
  );
}

interface CellsProps {
  readonly rows: readonly NodeRow[];
  readonly columns: number;
  readonly context: MapContext;
}

function LabeledCells(props: CellsProps): React.ReactElement {
  const { activeNode, onOpen } = props.context;
  return (
    <div className="jp-Mesh-cells" style={{ gridTemplateColumns: `repeat(${props.columns}, minmax(0, 1fr))` }}>
      {props.rows.map(row => (
        <Cell key={row.name} row={row} tabStop={row.name === activeNode} onOpen={onOpen} />
      ))}
    </div>
  );
}

interface CellProps {
  readonly row: NodeRow;
  readonly tabStop: boolean;
  readonly onOpen: (name: string) => void;
}

const Cell = React.memo(function Cell(props: CellProps): React.ReactElement {
  const { row } = props;
  const state = getNodeState(row).name;
  return (
    <button type="button" className={`jp-Mesh-cell jp-Mesh-tone-${getTone(state)}`} {...getButtonProps(props)}>
      <span className="jp-Mesh-cellLoad" style={{ transform: `scaleX(${(getLoad(row) ?? 0) / 100})` }} />
      <StateIcon state={state} />
      <span className="jp-Mesh-cellLabel">{row.name}</span>
      {row.gpus.length ? <GpuIcon /> : null}
    </button>
  );
});

/** Return the button attributes that labeled cells and canvas cells share. */
function getButtonProps({ row, tabStop, onOpen }: CellProps): React.ButtonHTMLAttributes<HTMLButtonElement> {
  const state = getNodeState(row);
  const load = getLoad(row);
  const parts = [
    `${row.name}: ${state.label}`,
    state.detail,
    load === null ? '' : `CPU ${load} %`,
    row.gpus.length
      ? pluralize(row.gpus.length, 'GPU') + (row.gpu_load === null ? '' : ` ${clampPercent(row.gpu_load)} %`)
      : '',
    row.tasks ? pluralize(row.tasks, 'task') : ''
  ];
  const text = parts.filter(Boolean).join(', ');
  return { title: text, 'aria-label': text, tabIndex: tabStop ? 0 : -1, onClick: () => onOpen(row.name) };
}

/** Rerender when the JupyterLab theme or the system color scheme changes. */
function useTheme(): void {
  const [, rerender] = React.useReducer((renders: number) => renders + 1, 0);
  React.useEffect(() => {
    const dark = window.matchMedia('(prefers-color-scheme: dark)');
    const theme = new MutationObserver(rerender);
    theme.observe(document.body, { attributeFilter: ['data-jp-theme-name'] });
    dark.addEventListener('change', rerender);
    return () => {
      theme.disconnect();
      dark.removeEventListener('change', rerender);
    };
  }, []);
}

/** Draws cells on a canvas. Buttons overlay the hovered and active cells for accessibility. */
function CanvasCells(props: CellsProps): React.ReactElement {
  const { rows, columns } = props;
  const { activeNode, cellStyle, onOpen } = props.context;
  const canvas = React.useRef<HTMLCanvasElement>(null);
  useTheme();
  const canvasState = React.useRef<CanvasState | null>(null);
  React.useLayoutEffect(() => {
    if (canvas.current) {
      canvasState.current = drawNodes(canvas.current, rows, columns, cellStyle, canvasState.current);
    }
  });
  const [hovered, setHovered] = React.useState('');
  const pitch = cellStyle.width + cellStyle.gap;
  const nameAt = (event: React.MouseEvent): string => {
    const bounds = event.currentTarget.getBoundingClientRect();
    const [column, rowIndex] = [(event.clientX - bounds.left) / pitch, (event.clientY - bounds.top) / pitch].map(
      Math.floor
    );
    return column !== undefined && rowIndex !== undefined && column < columns
      ? (rows[rowIndex * columns + column]?.name ?? '')
      : '';
  };
  return (
    <div
      className="jp-Mesh-canvasCells"
      style={{ height: Math.ceil(rows.length / columns) * pitch }}
      onPointerMove={event => setHovered(nameAt(event))}
      onPointerLeave={() => setHovered('')}
      onClick={event => {
        // A touch has no preceding hover, so it hits the canvas instead of a button.
        const name = event.target === canvas.current ? nameAt(event) : '';
        if (name) {
          onOpen(name);
        }
      }}
    >
      <canvas ref={canvas} aria-hidden="true" style={{ width: columns * pitch }} />
      {rows.map((row, index) =>
        row.name === activeNode || row.name === hovered ? (
          <button
            key={row.name}
            type="button"
            className="jp-Mesh-cellOverlay"
            style={{
              left: (index % columns) * pitch,
              top: Math.floor(index / columns) * pitch,
              width: cellStyle.width,
              height: cellStyle.width
            }}
            {...getButtonProps({ row, tabStop: row.name === activeNode, onOpen })}
          />
        ) : null
      )}
    </div>
  );
}
