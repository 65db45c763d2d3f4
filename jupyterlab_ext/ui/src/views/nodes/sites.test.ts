import assert from 'node:assert/strict';
import { test } from 'node:test';

import { row } from '../../api/fixtures.test';
import { Block, buildSites, EMPTY_TREE, findNeighbor, flattenSites, Site, updateSiteTree } from './sites';

const shape = (sites: readonly Site[]): unknown => sites.map(site => [site.name, site.names, shape(site.sites)]);
const ROWS = [
  row('b', { site: 'london/floor10' }),
  row('a2', { site: 'london/floor2' }),
  row('a10', { site: 'london/floor2' }),
  row('c', { site: 'london' }),
  row('d')
];

test('sites nest by path in natural order', () => {
  assert.deepEqual(shape(buildSites(ROWS)), [
    [
      'london',
      ['c'],
      [
        ['floor2', ['a2', 'a10'], []],
        ['floor10', ['b'], []]
      ]
    ],
    ['', ['d'], []]
  ]);
  assert.equal(buildSites(ROWS)[0]?.size, 4);
});

test('single-child sites are collapsed', () => {
  assert.deepEqual(buildSites([]), []);
  assert.deepEqual(shape(buildSites([row('x', { site: 'a/b/c' })])), [['a/b/c', ['x'], []]], 'one heading is enough');
});

test('tree is rebuilt only when membership changes', () => {
  const previous = updateSiteTree(ROWS, EMPTY_TREE);
  assert.equal(
    updateSiteTree(
      ROWS.map(node => ({ ...node, load: 99 })),
      previous
    ),
    previous
  );
  assert.notEqual(updateSiteTree(ROWS.slice(1), previous), previous);
  assert.notEqual(updateSiteTree([{ ...ROWS[0]!, site: 'berlin' }, ...ROWS.slice(1)], previous), previous);
  assert.notEqual(updateSiteTree([row('e'), ...ROWS.slice(1)], previous), previous);
});

test('arrow keys cross sites and stop at the ends', () => {
  // a b c    f g
  // d e      h
  const blocks: Block[] = [
    { names: [...'abcde'], columns: 3 },
    { names: [...'fgh'], columns: 2 }
  ];
  const navigate = (from: string, ...keys: string[]) =>
    keys.reduce((name, key) => findNeighbor(blocks, name, `Arrow${key}`) ?? `${name}|`, from);
  assert.equal(navigate('a', 'Right', 'Right', 'Right'), 'd');
  assert.equal(navigate('c', 'Down'), 'e', 'the row below is shorter');
  assert.equal(navigate('e', 'Down', 'Down'), 'h');
  assert.equal(navigate('g', 'Up', 'Up'), 'b');
  assert.equal(navigate('f', 'Left'), 'e');
  assert.deepEqual(
    [navigate('h', 'Down'), navigate('h', 'Right'), navigate('a', 'Up'), navigate('a', 'Left')],
    ['h|', 'h|', 'a|', 'a|']
  );
  assert.deepEqual([findNeighbor(blocks, 'c', 'End'), findNeighbor(blocks, 'c', 'Home')], ['h', 'a']);
  assert.equal(findNeighbor(blocks, 'gone', 'End'), null);
  assert.equal(findNeighbor(blocks, 'a', 'x'), null);
});

test('nodes of a site precede its child sites', () => {
  const blocks = flattenSites(buildSites(ROWS), depth => 10 - depth);
  assert.deepEqual(
    blocks.map(({ names, columns }) => [names.join(' '), columns]),
    [
      ['c', 10],
      ['a2 a10', 9],
      ['b', 9],
      ['d', 10]
    ]
  );
});
