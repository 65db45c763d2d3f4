/** What a node is: its hardware, where it stands, how past loans ended, its score, versions and libraries. */

import * as React from 'react';

import type { MachineAbout } from './answers';
import { Bars, Facts } from './parts';
import type { NodeAbout } from './topics';
import { bytes, many } from './words';

type Fact = readonly [string, string];

export function Machine(props: { node: NodeAbout; machine: MachineAbout | null }): React.ReactElement {
  const { node, machine } = props;
  return (
    <>
      <h3 className="jp-Mesh-heading">Machine</h3>
      <Facts facts={[...hardware(node, machine), ...standing(node, machine)]} />
      <h3 className="jp-Mesh-heading">Score</h3>
      <Bars
        amounts={Object.entries(node.score)
          .filter(([name]) => name !== 'order')
          .map(([name, value]) => [{ cpu: 'CPU', gpu: 'GPU' }[name] ?? name, value])}
      />
      {machine ? <Libraries machine={machine} /> : null}
    </>
  );
}

function hardware(node: NodeAbout, machine: MachineAbout | null): Fact[] {
  return [
    ['host', node.host],
    ['addresses', machine?.addresses.join(', ') ?? ''],
    ['system', [machine?.system || node.system, machine?.architecture].filter(Boolean).join(', ')],
    ['in a container', machine?.container ?? ''],
    ['processor', machine?.cpu ?? ''],
    ['lends', `${many(node.cores, 'core')}, ${bytes(node.ram)}`],
    ['GPUs', node.gpus.join(', ')],
    ['free memory', node.ram_free === null ? '' : bytes(node.ram_free)],
    ['battery', node.battery === null ? '' : `${Math.round(node.battery)} %${node.charging ? ', charging' : ''}`],
    ['temperature', node.temperature === null ? '' : `${Math.round(node.temperature)} °C`]
  ];
}

function standing(node: NodeAbout, machine: MachineAbout | null): Fact[] {
  const { clean_exits, failures } = node.loans;
  return [
    ['site', node.site],
    ['pools', node.pools.join(', ')],
    ['owner', machine?.owner ?? ''],
    // Old loans count less and less, so they are no whole numbers.
    ['loans', clean_exits + failures ? `${Math.round((100 * clean_exits) / (clean_exits + failures))} % of the last ended as planned` : ''],
    ['held back by', machine?.kept_back ?? ''],
    ['confined by', machine?.sandbox ?? '']
  ];
}

function Libraries(props: { machine: MachineAbout }): React.ReactElement {
  const { versions, packages } = props.machine;
  const [filter, setFilter] = React.useState('');
  const names = Object.keys(packages);
  return (
    <>
      <h3 className="jp-Mesh-heading">Environment</h3>
      <Facts facts={Object.entries(versions)} />
      {names.length ? (
        <details className="jp-Mesh-fold">
          <summary>{many(names.length, 'library', 'libraries')}</summary>
          <input
            type="search"
            aria-label="Find a library"
            placeholder="Find a library"
            value={filter}
            onChange={event => setFilter(event.target.value)}
          />
          <Facts
            facts={names
              .filter(name => name.includes(filter.trim().toLowerCase()))
              .map(name => [name, packages[name] ?? ''])}
          />
        </details>
      ) : null}
    </>
  );
}
