/** The head of the panel: the mesh in one line, and what is wrong when it cannot be seen. */

import * as React from 'react';

import type { Headline, Mesh, Notice } from './feed';
import { StateIcon } from './icons';
import { Shares } from './parts';
import type { StateName } from './state';
import { known } from './topics';
import { bytes, count, many, money } from './words';

/** The mesh's size and what it does now. */
export function Head(props: { headline: Headline; mesh: Mesh }): React.ReactElement {
  const { headline, mesh } = props;
  const { data } = known(mesh, 'saved');
  return (
    <div className="jp-Mesh-head">
      <Health headline={headline} />
      <dl className="jp-Mesh-figures">
        <Figure name={headline.cores === 1 ? 'core' : 'cores'} value={count(headline.cores)} />
        <Figure name="memory" value={bytes(headline.ram)} />
        <Figure name={headline.gpus === 1 ? 'GPU' : 'GPUs'} value={count(headline.gpus)} />
        <Figure name="running" value={count(headline.running)} />
      </dl>
      {data?.saved ? (
        <p className="jp-Mesh-waiting">{`${money(data.saved, data.currency)} saved in ${data.days} days`}</p>
      ) : null}
      {headline.waiting ? (
        <p className="jp-Mesh-waiting">{`${many(headline.waiting, 'task')} waiting for a node`}</p>
      ) : null}
    </div>
  );
}

function Figure(props: { name: string; value: string }): React.ReactElement {
  return (
    <div className="jp-Mesh-figure">
      <dt>{props.name}</dt>
      <dd>{props.value}</dd>
    </div>
  );
}

/** The nodes as one bar of three shares, with a legend that says the same in words. */
function Health(props: { headline: Headline }): React.ReactElement {
  const { nodes, healthy, busy, offline } = props.headline;
  const legend: [StateName, number, string][] = [
    ['ready', healthy, 'healthy'],
    ['busy', busy, 'busy'],
    ['offline', offline, 'offline']
  ];
  return (
    <div>
      <Shares
        shares={[
          ['jp-Mesh-fill-ready', healthy - busy],
          ['jp-Mesh-fill-busy', busy],
          ['jp-Mesh-fill-offline', offline]
        ]}
        all={nodes}
      />
      <div className="jp-Mesh-legend">
        {legend.map(([state, amount, word]) => (
          <span key={state} className={amount ? '' : 'jp-Mesh-none'}>
            <StateIcon state={state} />
            {`${count(amount)} ${word}`}
          </span>
        ))}
      </div>
    </div>
  );
}

const TITLES: Record<Notice['kind'], string> = {
  connecting: 'Connecting…',
  'no-mesh': 'No mesh here yet',
  unreachable: 'The driver is not reachable',
  refused: 'The driver said no',
  server: 'Not connected',
  login: 'Not signed in',
  token: 'Not signed in'
};

/** Why the mesh cannot be seen just now, with commands shown as such. */
export function NoticeBox(props: { notice: Notice; known: boolean }): React.ReactElement {
  const { notice, known } = props;
  if (notice.kind === 'connecting') {
    return <p className="jp-Mesh-connecting">{notice.text}</p>;
  }
  return (
    <div className={`jp-Mesh-notice ${notice.kind === 'no-mesh' ? '' : 'jp-Mesh-warning'}`} role="alert">
      <strong>
        <StateIcon state={notice.kind === 'no-mesh' ? 'blocked-by-policy' : 'blocked'} />
        {TITLES[notice.kind]}
      </strong>
      <p>
        {notice.text.split('`').map((part, index) => (index % 2 ? <code key={index}>{part}</code> : part))}
      </p>
      {known ? <p className="jp-Mesh-stale">Below is what was last known.</p> : null}
    </div>
  );
}
