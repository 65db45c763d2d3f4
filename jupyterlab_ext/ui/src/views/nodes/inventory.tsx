/** The static part of the node details: hardware, labels, score and installed packages. */

import * as React from 'react';

import type { MachineDetails } from '../../api/details';
import type { NodeStatus } from '../../api/topics';
import { BarList, PropertyList } from '../../components/common';
import { formatBytes, pluralize } from '../../utils/format';

type Property = readonly [string, string];

/** The score bars omit `order`, the ranking key that is derived from the other values. */
export function Inventory(props: { node: NodeStatus; machine: MachineDetails | null }): React.ReactElement {
  const { node, machine } = props;
  return (
    <>
      <h3 className="jp-Mesh-heading">Machine</h3>
      <PropertyList items={[...hardwareProperties(node, machine), ...poolProperties(node, machine)]} />
      <h3 className="jp-Mesh-heading">Score</h3>
      <BarList
        amounts={Object.entries(node.score)
          .filter(([name]) => name !== 'order')
          .map(([name, value]) => [{ cpu: 'CPU', gpu: 'GPU' }[name] ?? name, value])}
      />
      {machine ? <Environment machine={machine} /> : null}
    </>
  );
}

function hardwareProperties(node: NodeStatus, machine: MachineDetails | null): Property[] {
  return [
    ['host', node.host],
    ['addresses', machine?.addresses.join(', ') ?? ''],
    ['system', [machine?.system || node.system, machine?.architecture].filter(Boolean).join(', ')],
    ['container', machine?.container ?? ''],
    ['processor', machine?.cpu ?? ''],
    ['shared', `${pluralize(node.cores, 'core')}, ${formatBytes(node.ram)}`],
    ['GPUs', node.gpus.join(', ')],
    ['free memory', node.ram_free === null ? '' : formatBytes(node.ram_free)],
    ['battery', node.battery === null ? '' : `${Math.round(node.battery)} %${node.charging ? ', charging' : ''}`],
    ['temperature', node.temperature === null ? '' : `${Math.round(node.temperature)} °C`]
  ];
}

function poolProperties(node: NodeStatus, machine: MachineDetails | null): Property[] {
  const { clean_exits: cleanExits, failures } = node.reliability;
  const periods = cleanExits + failures;
  return [
    ['site', node.site],
    ['pools', node.pools.join(', ')],
    ['owner', machine?.owner ?? ''],
    // The counts decay over time and are not integers, so show only their ratio.
    [
      'reliability',
      periods ? `${Math.round((100 * cleanExits) / periods)} % of recent availability periods ended cleanly` : ''
    ],
    ['CPU limit', machine?.priority ?? ''],
    ['sandbox', machine?.sandbox ?? '']
  ];
}

function Environment(props: { machine: MachineDetails }): React.ReactElement {
  const { versions, packages } = props.machine;
  const [filter, setFilter] = React.useState('');
  const names = Object.keys(packages);
  return (
    <>
      <h3 className="jp-Mesh-heading">Environment</h3>
      <PropertyList items={Object.entries(versions)} />
      {names.length ? (
        <details className="jp-Mesh-collapsible">
          <summary>{pluralize(names.length, 'package')}</summary>
          <input
            type="search"
            aria-label="Filter packages"
            placeholder="Filter packages"
            value={filter}
            onChange={event => setFilter(event.target.value)}
          />
          <PropertyList
            items={names
              .filter(name => name.includes(filter.trim().toLowerCase()))
              .map(name => [name, packages[name] ?? ''])}
          />
        </details>
      ) : null}
    </>
  );
}
