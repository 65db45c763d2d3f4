/** The Libraries view: rollouts, the packages on the nodes, conflicts and the user's environments. */

import * as React from 'react';

import type { Action, Backend } from '../api/backend';
import type { Libraries, LibraryState } from '../api/details';
import { useDetails } from '../api/use_details';
import { ActionButton, Placeholder, PropertyList, StackedBar } from '../components/common';
import { formatBytes, formatCount, pluralize } from '../utils/format';

const STATES: readonly LibraryState[] = ['ready', 'installing', 'waiting', 'offline', 'failed'];

export function LibrariesView(props: { backend: Backend; allowedActions: readonly Action[] }): React.ReactElement {
  const { backend } = props;
  const container = React.useRef<HTMLDivElement>(null);
  const { data, error } = useDetails(backend, 'libraries', 'all', container);
  const mayInstall = props.allowedActions.includes('install-library');
  return (
    <div ref={container} className="jp-Mesh-scroll jp-Mesh-libraries" role="group" aria-label="Libraries" tabIndex={0}>
      {data === null || error ? <Placeholder error={error} /> : null}
      {data === null ? null : (
        <>
          {mayInstall ? <InstallForm backend={backend} /> : null}
          <h3 className="jp-Mesh-heading">Rollouts</h3>
          {data.rollouts.length ? null : (
            <p className="jp-Mesh-empty">No libraries are installed. Tasks have the packages of their notebook.</p>
          )}
          <ul className="jp-Mesh-list">
            {data.rollouts.map(item => (
              <RolloutRow
                key={`${item.rollout.name} ${item.rollout.pool} ${item.rollout.node}`}
                {...item}
                backend={mayInstall ? backend : null}
              />
            ))}
          </ul>
          {data.conflicts.length ? <h3 className="jp-Mesh-heading">Conflicts</h3> : null}
          {data.conflicts.map(text => (
            <p key={text} className="jp-Mesh-notice jp-Mesh-warning">
              {text}
            </p>
          ))}
          <Packages packages={data.packages} />
          <Nodes nodes={data.nodes} total={data.node_count} />
          {data.environments.length ? <h3 className="jp-Mesh-heading">Your environments</h3> : null}
          {data.environments.map(({ name, kind, python, packages }) => (
            <details key={`${kind} ${name}`}>
              <summary>
                {name}{' '}
                <span className="jp-Mesh-note">
                  {kind} · Python {python} · {pluralize(Object.keys(packages).length, 'package')}
                </span>
              </summary>
              <PropertyList items={Object.entries(packages)} />
            </details>
          ))}
        </>
      )}
    </div>
  );
}

function InstallForm(props: { backend: Backend }): React.ReactElement {
  const [fields, setFields] = React.useState({ packages: '', pools: '', nodes: '' });
  const input = (name: keyof typeof fields, label: string, placeholder: string) => (
    <label>
      {label}
      <input
        value={fields[name]}
        placeholder={placeholder}
        onChange={event => setFields({ ...fields, [name]: event.target.value })}
      />
    </label>
  );
  // A comma is part of a version range, so only spaces separate packages.
  const packages = fields.packages.split(/\s+/).filter(Boolean);
  const splitNames = (text: string) => text.split(/[\s,]+/).filter(Boolean);
  const [pools, nodes] = [splitNames(fields.pools), splitNames(fields.nodes)];
  return (
    <div className="jp-Mesh-install" role="group" aria-label="Install packages">
      {input('packages', 'Packages', 'scipy>=1.14 pandas')}
      {input('pools', 'Pools', 'optional')}
      {input('nodes', 'Nodes', 'optional')}
      <ActionButton
        text="Install"
        confirmation={pools.length || nodes.length ? 'Install on these?' : 'Install on all nodes?'}
        request={{ action: 'install-library', packages, pools, nodes }}
        backend={props.backend}
      />
    </div>
  );
}

/** `backend` is null if the user may not uninstall packages. */
function RolloutRow(props: Libraries['rollouts'][number] & { backend: Backend | null }): React.ReactElement {
  const { name, requirement, pool, node } = props.rollout;
  const count = (state: LibraryState) => props.counts[state] ?? 0;
  const target = node ? `node ${node}` : pool ? `pool ${pool}` : 'all nodes';
  const selection = { pools: pool ? [pool] : [], nodes: node ? [node] : [] };
  const progress = STATES.filter(count).map(state => `${formatCount(count(state))} ${state}`);
  return (
    <li>
      <div className="jp-Mesh-actions">
        <span>
          <strong>{requirement}</strong> on {target}
        </span>
        {props.backend ? (
          <ActionButton
            text="Uninstall"
            label={`Uninstall ${name} from ${target}`}
            confirmation="Uninstall?"
            request={{ action: 'uninstall-library', packages: [name], ...selection }}
            backend={props.backend}
          />
        ) : null}
      </div>
      <StackedBar
        segments={[
          ['jp-Mesh-fill-ready', count('ready')],
          ['jp-Mesh-fill-busy', count('installing')],
          ['jp-Mesh-fill-failed', count('failed')]
        ]}
        total={STATES.reduce((sum, state) => sum + count(state), 0)}
      />
      <span className="jp-Mesh-caption">{progress.join(' · ') || 'No nodes'}</span>
    </li>
  );
}

function Packages(props: { packages: Libraries['packages'] }): React.ReactElement | null {
  const rows = props.packages.map(item => ({
    key: `${item.name} ${item.version}`,
    cells: [item.name, item.version, formatBytes(item.size), formatCount(item.node_count)],
    note: item.requires.length ? `Requires ${item.requires.join(', ')}` : ''
  }));
  return <Table title="Packages" columns={['Package', 'Version', 'Size', 'Nodes']} rows={rows} />;
}

function Nodes(props: { nodes: Libraries['nodes']; total: number }): React.ReactElement {
  const rows = props.nodes.map(node => ({
    key: node.name,
    cells: [node.name, node.python, node.cuda || '–', formatBytes(node.size), node.state],
    note: node.message,
    failed: node.state === 'failed'
  }));
  const omitted = props.total - rows.length;
  return (
    <>
      <Table title="Libraries by node" columns={['Node', 'Python', 'CUDA', 'Size', 'State']} rows={rows} />
      {omitted ? (
        <p className="jp-Mesh-empty">
          Run <code>mesh env status</code> to see {pluralize(omitted, 'more node')}.
        </p>
      ) : null}
    </>
  );
}

interface Row {
  readonly key: string;
  readonly cells: readonly string[];
  /** Shown below the cells. */
  readonly note: string;
  readonly failed?: boolean;
}

function Table(props: { title: string; columns: readonly string[]; rows: readonly Row[] }): React.ReactElement | null {
  if (props.rows.length === 0) {
    return null;
  }
  return (
    <>
      <h3 className="jp-Mesh-heading">{props.title}</h3>
      <table className="jp-Mesh-clusterTable" aria-label={props.title}>
        <thead>
          <tr>
            {props.columns.map(column => (
              <th key={column} scope="col">
                {column}
              </th>
            ))}
          </tr>
        </thead>
        {props.rows.map(({ key, cells: [name, ...cells], note, failed }) => (
          <tbody key={key}>
            <tr>
              <th scope="row">{name}</th>
              {cells.map((cell, index) => (
                <td key={index}>{cell}</td>
              ))}
            </tr>
            {note ? (
              <tr>
                <td colSpan={props.columns.length}>
                  <div className={failed ? 'jp-Mesh-notice jp-Mesh-warning' : 'jp-Mesh-note'}>{note}</div>
                </td>
              </tr>
            ) : null}
          </tbody>
        ))}
      </table>
    </>
  );
}
