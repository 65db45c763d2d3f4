/** The site hierarchy of the node map, and keyboard navigation in it. */

import type { NodeRow } from '../../api/feed';
import { compareNames } from './table';

export interface Site {
  /** The last path segment, or several segments if single-child parents were collapsed. */
  readonly name: string;
  readonly path: string;
  /** The nodes directly in this site. */
  readonly names: readonly string[];
  readonly sites: readonly Site[];
  /** The number of nodes, including those of child sites. */
  readonly size: number;
}

/** The top-level sites, and the node-to-site mapping that they were built from. */
export interface SiteTree {
  readonly siteByNode: ReadonlyMap<string, string>;
  readonly sites: readonly Site[];
}

export const EMPTY_TREE: SiteTree = { siteByNode: new Map(), sites: [] };

/** Return the site tree. Returns `previous` itself unless a node was added, removed or moved. */
export function updateSiteTree(rows: readonly NodeRow[], previous: SiteTree): SiteTree {
  if (rows.length === previous.siteByNode.size && rows.every(row => previous.siteByNode.get(row.name) === row.site)) {
    return previous;
  }
  return { siteByNode: new Map(rows.map(row => [row.name, row.site])), sites: buildSites(rows) };
}

/** Return the top-level sites. Nodes without a site form a final, unnamed site. */
export function buildSites(rows: readonly NodeRow[]): readonly Site[] {
  return buildChildSites('', [...rows].sort(compareNames));
}

function buildChildSites(path: string, rows: readonly NodeRow[]): readonly Site[] {
  const groups = new Map<string, NodeRow[]>();
  for (const row of rows) {
    const name = row.site.slice(path ? path.length + 1 : 0).split('/')[0] ?? '';
    const group = groups.get(name);
    if (group) {
      group.push(row);
    } else {
      groups.set(name, [row]);
    }
  }
  const order = [...groups].sort(
    ([left], [right]) =>
      Number(left === '') - Number(right === '') ||
      left.localeCompare(right, 'en', { numeric: true, sensitivity: 'base' })
  );
  return order.map(([name, members]) => {
    const sitePath = path && name ? `${path}/${name}` : name;
    const direct = members.filter(row => row.site === sitePath).map(row => row.name);
    const nested = members.filter(row => row.site !== sitePath);
    const sites = nested.length ? buildChildSites(sitePath, nested) : [];
    const [onlyChild] = sites;
    return onlyChild && direct.length === 0 && sites.length === 1
      ? { ...onlyChild, name: `${name}/${onlyChild.name}` }
      : { name, path: sitePath, names: direct, sites, size: members.length };
  });
}

/** The grid of nodes of one site. */
export interface Block {
  readonly names: readonly string[];
  readonly columns: number;
}

/** Flatten the sites into grids in display order. `columns` gives the column count at a nesting depth. */
export function flattenSites(sites: readonly Site[], columns: (depth: number) => number, depth = 0): readonly Block[] {
  return sites.flatMap(site => [
    ...(site.names.length ? [{ names: site.names, columns: columns(depth) }] : []),
    ...flattenSites(site.sites, columns, depth + 1)
  ]);
}

/** Return the node that `key` moves to from node `name`, or null if the key has no effect. */
export function findNeighbor(blocks: readonly Block[], name: string, key: string): string | null {
  const blockIndex = blocks.findIndex(candidate => candidate.names.includes(name));
  const block = blocks[blockIndex];
  if (!block) {
    return null;
  }
  const { names, columns } = block;
  const [previous, next] = [blocks[blockIndex - 1], blocks[blockIndex + 1]];
  const index = names.indexOf(name);
  const column = index % columns;
  switch (key) {
    case 'ArrowRight':
      return names[index + 1] ?? next?.names[0] ?? null;
    case 'ArrowLeft':
      return names[index - 1] ?? previous?.names[previous.names.length - 1] ?? null;
    case 'ArrowDown':
      return index - column + columns < names.length
        ? getNodeInRow(block, index - column + columns, column)
        : next
          ? getNodeInRow(next, 0, column)
          : null;
    case 'ArrowUp':
      return index >= columns
        ? getNodeInRow(block, index - column - columns, column)
        : previous
          ? getNodeInRow(previous, previous.names.length - 1 - ((previous.names.length - 1) % previous.columns), column)
          : null;
    case 'Home':
      return blocks[0]?.names[0] ?? null;
    case 'End': {
      const last = blocks[blocks.length - 1];
      return last?.names[last.names.length - 1] ?? null;
    }
    default:
      return null;
  }
}

/** Return the node at `column` in the row that begins at `start`, or the last node of a shorter row. */
function getNodeInRow(block: Block, start: number, column: number): string | null {
  const end = Math.min(start + block.columns, block.names.length) - 1;
  return block.names[Math.min(start + column, end)] ?? null;
}
