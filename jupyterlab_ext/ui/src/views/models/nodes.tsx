/** The state and speed of one model on each node. */

import * as React from 'react';

import type { Backend } from '../../api/backend';
import type { ModelNode } from '../../api/details';
import type { StateName } from '../../api/node_state';
import type { LanguageModel, ModelAvailability } from '../../api/topics';
import { useDetails } from '../../api/use_details';
import { Filter, Placeholder } from '../../components/common';
import { StateIcon } from '../../components/icons';
import { formatCount } from '../../utils/format';
import { describeReason, describeState, filterNodes } from './text';

const PAGE_SIZE = 10;
const ICONS: Record<ModelAvailability, StateName> = {
  loaded: 'busy',
  ready: 'ready',
  installing: 'suspended',
  waiting: 'suspended',
  unavailable: 'cordoned',
  failed: 'offline'
};

export function ModelNodes(props: { model: LanguageModel; backend: Backend }): React.ReactElement {
  const { name, size } = props.model;
  const container = React.useRef<HTMLDivElement>(null);
  const { data, error } = useDetails(props.backend, 'model', name, container);
  const [filter, setFilter] = React.useState('');
  const [all, setAll] = React.useState(false);
  const total = data?.nodes.length ?? 0;
  const matches = filterNodes(data?.nodes ?? [], filter);
  return (
    <div ref={container} className="jp-Mesh-modelNodes">
      {data === null || error ? <Placeholder error={error} /> : null}
      {total > PAGE_SIZE || filter ? (
        <Filter noun="node" fields="name, state or reason" value={filter} onChange={setFilter} matches={matches.length} total={total} />
      ) : null}
      {matches.length ? (
        <table className="jp-Mesh-modelTable" aria-label={`Nodes of ${name}`}>
          <thead>
            <tr>
              <th scope="col">Node</th>
              <th scope="col">State</th>
              <th scope="col">Tokens/s</th>
            </tr>
          </thead>
          {(all ? matches : matches.slice(0, PAGE_SIZE)).map(item => (
            <NodeRows key={item.node} item={item} size={size} />
          ))}
        </table>
      ) : null}
      {matches.length > PAGE_SIZE ? (
        <button type="button" className="jp-Mesh-button" onClick={() => setAll(!all)}>
          {all ? 'Show fewer nodes' : `Show all ${formatCount(matches.length)} nodes`}
        </button>
      ) : null}
    </div>
  );
}

function NodeRows({ item, size }: { item: ModelNode; size: number }): React.ReactElement {
  const reason = describeReason(item);
  return (
    <tbody>
      <tr>
        <th scope="row">{item.node}</th>
        <td>
          <span className={`jp-Mesh-state ${item.state === 'failed' ? 'jp-Mesh-jobFailed' : ''}`}>
            <StateIcon state={ICONS[item.state]} />
            {describeState(item, size)}
          </span>
        </td>
        <td>{formatCount(item.tokens_per_second)}</td>
      </tr>
      {reason ? (
        <tr>
          <td colSpan={3} className="jp-Mesh-caption">
            {reason}
          </td>
        </tr>
      ) : null}
    </tbody>
  );
}
