/** The Nodes view: a filter, and a virtualized table or a map. */

import * as React from 'react';

import type { NodeRow } from '../../api/feed';
import { getNodeState, NodeState } from '../../api/node_state';
import { Filter, SortableHeader } from '../../components/common';
import { StateIcon } from '../../components/icons';
import { clampPercent, formatBytes, formatCount, pluralize } from '../../utils/format';
import { Sort, toggleSort } from '../../utils/sorting';
import { SiteMap } from './map';
import { BY_NAME, Column, filterNodes, getVisibleRange, sortedNames, updateOrder } from './table';

const VIEW_STORAGE_KEY = 'computemesh-node-view';

/** `initialView` applies until the user has selected a view in this browser. */
export function NodesView(props: {
  nodes: ReadonlyMap<string, NodeRow>;
  initialView: 'map' | 'table';
  onOpen: (name: string) => void;
}): React.ReactElement {
  const { nodes, onOpen } = props;
  const [filter, setFilter] = React.useState('');
  const [asMap, setAsMap] = React.useState(
    () => (window.localStorage.getItem(VIEW_STORAGE_KEY) ?? props.initialView) === 'map'
  );
  const rows = React.useMemo(() => filterNodes([...nodes.values()], filter), [nodes, filter]);
  const selectView = (map: boolean) => {
    setAsMap(map);
    window.localStorage.setItem(VIEW_STORAGE_KEY, map ? 'map' : 'table');
  };
  return (
    <>
      <div className="jp-Mesh-toggle" role="group" aria-label="Node view">
        {[false, true].map(map => (
          <button key={String(map)} type="button" aria-pressed={asMap === map} onClick={() => selectView(map)}>
            {map ? 'Map' : 'Table'}
          </button>
        ))}
      </div>
      <Filter
        noun="node"
        fields="name, site, pool, GPU or state"
        value={filter}
        onChange={setFilter}
        matches={rows.length}
        total={nodes.size}
      />
      {asMap ? (
        <SiteMap nodes={nodes} rows={rows} onOpen={onOpen} />
      ) : (
        <Table nodes={nodes} filter={filter} onOpen={onOpen} />
      )}
      {asMap && rows.length === 0 ? <Empty filter={filter} /> : null}
    </>
  );
}

function Table(props: {
  nodes: ReadonlyMap<string, NodeRow>;
  filter: string;
  onOpen: (name: string) => void;
}): React.ReactElement {
  const { nodes, filter } = props;
  const [sort, setSort] = React.useState<Sort<Column>>(BY_NAME);
  const order = React.useRef<readonly string[]>([]);
  order.current = updateOrder(order.current, nodes, sort);
  const onSort = (column: Column) => {
    const next = toggleSort(sort, column);
    order.current = sortedNames(nodes.values(), next);
    setSort(next);
  };
  const sortedRows = order.current.map(name => nodes.get(name)).filter((row): row is NodeRow => row !== undefined);
  const rows = filterNodes(sortedRows, filter);
  const container = React.useRef<HTMLDivElement>(null);
  const [first, last] = useVisibleRange(container, rows.length);
  return (
    <div className="jp-Mesh-scroll" role="region" aria-label="Nodes" tabIndex={0} ref={container}>
      <table className="jp-Mesh-table" aria-rowcount={rows.length + 1}>
        <thead>
          <tr aria-rowindex={1}>
            <SortableHeader column="name" className="jp-Mesh-col-name" text="Node" sort={sort} onSort={onSort} />
            <SortableHeader column="load" className="jp-Mesh-col-load" text="Load" sort={sort} onSort={onSort} />
            <SortableHeader column="ram_free" className="jp-Mesh-col-memory" text="Memory" sort={sort} onSort={onSort} />
            <SortableHeader column="tasks" className="jp-Mesh-col-tasks" text="Tasks" sort={sort} onSort={onSort} />
          </tr>
        </thead>
        <tbody>
          <Spacer rows={first} />
          {rows.slice(first, last).map((row, index) => (
            <Row key={row.name} row={row} index={first + index + 2} onOpen={props.onOpen} />
          ))}
          <Spacer rows={rows.length - last} />
        </tbody>
      </table>
      {rows.length === 0 ? <Empty filter={filter} /> : null}
    </div>
  );
}

/** Row height in pixels. Must match table.css. */
const ROW_HEIGHT = 62;
const OVERSCAN_ROWS = 5;

/** Return the half-open range of rows to render at the current scroll position. */
function useVisibleRange(container: React.RefObject<HTMLDivElement>, rows: number): [number, number] {
  const [range, setRange] = React.useState<[number, number]>([0, 0]);
  const update = React.useCallback(() => {
    const { scrollTop, clientHeight } = container.current ?? { scrollTop: 0, clientHeight: 0 };
    const next = getVisibleRange(scrollTop, clientHeight, ROW_HEIGHT, rows, OVERSCAN_ROWS);
    setRange(current => (current[0] === next[0] && current[1] === next[1] ? current : next));
  }, [container, rows]);
  React.useLayoutEffect(() => {
    update();
    const element = container.current;
    const observer = new ResizeObserver(update);
    element?.addEventListener('scroll', update, { passive: true });
    if (element) {
      observer.observe(element);
    }
    return () => {
      element?.removeEventListener('scroll', update);
      observer.disconnect();
    };
  }, [container, update]);
  return range;
}

/** Takes the height of the rows that are not rendered. */
function Spacer(props: { rows: number }): React.ReactElement | null {
  if (props.rows <= 0) {
    return null;
  }
  return (
    <tr aria-hidden="true">
      <td colSpan={4} className="jp-Mesh-spacer" style={{ height: props.rows * ROW_HEIGHT }} />
    </tr>
  );
}

const Row = React.memo(function Row(props: {
  row: NodeRow;
  index: number; // The ARIA row index. The header is row 1, so nodes start at 2.
  onOpen: (name: string) => void;
}): React.ReactElement {
  const { row } = props;
  const state = getNodeState(row);
  const online = row.health !== 'dead';
  return (
    <tr className={`jp-Mesh-row ${online ? '' : 'jp-Mesh-offline'}`} aria-rowindex={props.index}>
      <th scope="row">
        <button type="button" className="jp-Mesh-name" title={row.name} onClick={() => props.onOpen(row.name)}>
          {row.name}
        </button>
        <NodeCaption row={row} state={state} />
      </th>
      <td>
        <LoadMeter load={online ? row.load : null} device="CPU" node={row.name} />
        {online && row.gpu_load !== null ? <LoadMeter load={row.gpu_load} device="GPU" node={row.name} /> : null}
      </td>
      <td className="jp-Mesh-memory" title={`${formatBytes(row.ram)} shared with the mesh`}>
        {online && row.ram_free !== null ? (
          <>
            {formatBytes(row.ram_free)} <span className="jp-Mesh-caption">free</span>
          </>
        ) : (
          '–'
        )}
      </td>
      <td className="jp-Mesh-tasks">{online ? formatCount(row.tasks) : '–'}</td>
    </tr>
  );
});

function NodeCaption(props: { row: NodeRow; state: NodeState }): React.ReactElement {
  const { row, state } = props;
  const size = `${pluralize(row.cores, 'core')}${row.gpus.length ? `, ${pluralize(row.gpus.length, 'GPU')}` : ''}`;
  const caption = [state.detail, row.site, size].filter(Boolean).join(' · ');
  return (
    <>
      <span className="jp-Mesh-state">
        <StateIcon state={state.name} />
        {state.label}
      </span>
      <span className="jp-Mesh-subtitle" title={[caption, ...row.pools].join(' · ')}>
        {caption}
      </span>
    </>
  );
}

function LoadMeter(props: { load: number | null; device: 'CPU' | 'GPU'; node: string }): React.ReactElement {
  const { device } = props;
  if (props.load === null) {
    return <span className="jp-Mesh-unknown">–</span>;
  }
  const value = clampPercent(props.load);
  return (
    <span className="jp-Mesh-load">
      <span
        className={`jp-Mesh-bar ${value >= 90 ? 'jp-Mesh-full' : ''} jp-Mesh-${device}`}
        role="meter"
        aria-label={`${device} load of ${props.node}`}
        aria-valuemin={0}
        aria-valuemax={100}
        aria-valuenow={value}
      >
        <span style={{ transform: `scaleX(${value / 100})` }} />
      </span>
      <span aria-hidden="true" title={`${device} load`}>
        {device === 'CPU' ? `${value} %` : `${value} % ${device}`}
      </span>
    </span>
  );
}

function Empty(props: { filter: string }): React.ReactElement {
  if (props.filter.trim()) {
    return (
      <p className="jp-Mesh-empty">{`No node matches “${props.filter.trim()}”. Press Escape to clear the filter.`}</p>
    );
  }
  return (
    <div className="jp-Mesh-empty">
      <p>No node has joined the mesh yet.</p>
      <p>
        Run <code>mesh token create</code> on the driver to get a join command.
      </p>
    </div>
  );
}
