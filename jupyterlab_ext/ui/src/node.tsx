/** One node whole: why it is or is not lent, what runs on it, what it is, its last hour, and what may be done with it. */

import * as React from 'react';

import type { MachineAbout } from './answers';
import { useAsked } from './asked';
import type { NodeRow } from './feed';
import type { Home, Verb } from './home';
import { StateIcon } from './icons';
import { Machine } from './machine';
import { Nothing, OrderButton } from './parts';
import { Frame, PageProps } from './places';
import { Hour } from './plots';
import { stateOf } from './state';
import { Lines, processLine, taskLine } from './tasks';
import { known, NodeAbout } from './topics';
import { clock, span } from './words';

export function NodePage(props: PageProps & { name: string }): React.ReactElement {
  const { mesh, name, places } = props;
  const row = mesh.nodes.get(name);
  const { data, error } = known(mesh, 'node', name);
  const state = row ? stateOf(row) : null;
  const sign = state ? (
    <span className="jp-Mesh-state">
      <StateIcon state={state.name} />
      {state.word}
    </span>
  ) : null;
  return (
    <Frame name={name} state={sign} onClose={places.back}>
      {data ? <About {...props} node={data} row={row} /> : <Nothing error={error} />}
    </Frame>
  );
}

function About(props: PageProps & { node: NodeAbout; row: NodeRow | undefined }): React.ReactElement {
  const { node, row, may, home, places } = props;
  const place = React.useRef<HTMLDivElement>(null);
  const { data: machine, error } = useAsked(home, 'node', node.name, place);
  const lines = [...node.tasks.map(task => taskLine(task, false)), ...node.processes.map(processLine)];
  return (
    <div className="jp-Mesh-scroll" role="region" aria-label={`About ${node.name}`} tabIndex={0} ref={place}>
      {node.sentence ? <p className="jp-Mesh-sentence">{node.sentence}</p> : null}
      {/* While it is not lent, the sentence above says why. */}
      {node.gates.length && row?.harvest === 'available' ? (
        <p className="jp-Mesh-sentence">{`It gets no tasks: it ${node.gates.join('; ')}.`}</p>
      ) : null}
      {error ? <p className="jp-Mesh-sentence">{error}</p> : null}
      <Orders node={node} row={row} machine={machine} may={may} home={home} />
      {lines.length ? (
        <>
          <h3 className="jp-Mesh-heading">Tasks and processes</h3>
          <Lines lines={lines} label={`Tasks and processes of ${node.name}`} onTask={places.toTask} />
        </>
      ) : null}
      <Hour history={node.history} />
      <Machine node={node} machine={machine} />
      {machine && may.includes('label') ? <Labels node={node.name} labels={machine.labels} home={home} /> : null}
      <Lately node={node} toTask={places.toTask} />
    </div>
  );
}

function Orders(props: {
  node: NodeAbout;
  row: NodeRow | undefined;
  machine: MachineAbout | null;
  may: readonly Verb[];
  home: Home;
}): React.ReactElement {
  const { node, row, machine, may, home } = props;
  const cordoned = row?.cordoned ?? false;
  const paused = node.sentence.includes('paused by its owner');
  const orders: [Verb, string, string | null, boolean][] = [
    ['uncordon', 'Give it tasks again', null, cordoned && may.includes('uncordon')],
    ['cordon', 'Give it no more tasks', null, !cordoned && may.includes('cordon')],
    ['drain', 'Empty it', 'Move all its work away?', !cordoned && may.includes('drain')],
    ['wake', 'Wake it', null, row?.health === 'dead' && may.includes('wake')],
    ['pause', 'Lend it no more', 'Take your machine back?', !paused && (machine?.yours ?? false)],
    ['resume', 'Lend it again', null, paused && (machine?.yours ?? false)]
  ];
  return (
    <div className="jp-Mesh-orders">
      {orders
        .filter(([, , , now]) => now)
        .map(([verb, text, sure]) => (
          <OrderButton
            // What undoes an order takes its button's place, and with it the focus.
            key={{ uncordon: 'cordon', resume: 'pause' }[verb as string] ?? verb}
            text={text}
            order={{ do: verb, node: node.name }}
            home={home}
            {...(sure ? { sure } : {})}
          />
        ))}
    </div>
  );
}

/** Where an administrator says that a node stands, and the pools that they give it. */
function Labels(props: { node: string; labels: MachineAbout['labels']; home: Home }): React.ReactElement {
  const [site, setSite] = React.useState(props.labels.site);
  const [pools, setPools] = React.useState(props.labels.pools.join(', '));
  const names = pools.split(/[\s,]+/).filter(Boolean);
  return (
    <details className="jp-Mesh-fold">
      <summary>Label it</summary>
      <label>
        Site
        <input value={site} placeholder="as its owner or the rules say" onChange={event => setSite(event.target.value)} />
      </label>
      <label>
        Pools
        <input value={pools} placeholder="such as night, gpu" onChange={event => setPools(event.target.value)} />
      </label>
      <OrderButton
        text="Save the labels"
        sure="Label it so?"
        order={{ do: 'label', node: props.node, site: site.trim(), pools: names }}
        home={props.home}
      />
    </details>
  );
}

function Lately(props: { node: NodeAbout; toTask: (key: string) => void }): React.ReactElement {
  const { node, toTask } = props;
  return (
    <>
      {node.lost.length ? <h3 className="jp-Mesh-heading">Lost here</h3> : null}
      <ul className="jp-Mesh-list">
        {node.lost.map(each => (
          <li key={`${each.key} ${each.when}`}>
            <button type="button" className="jp-Mesh-name" title={each.key} onClick={() => toTask(each.key)}>
              {each.prefix}
            </button>
            <span className="jp-Mesh-facts">{`${clock(each.when)}, ${span(each.seconds)} of work: ${each.cause}`}</span>
          </li>
        ))}
      </ul>
      <h3 className="jp-Mesh-heading">Lately</h3>
      <ul className="jp-Mesh-list">
        {[...node.events].reverse().map(event => (
          <li key={`${event.when} ${event.text}`}>
            <span className="jp-Mesh-wrapped">{event.text}</span>
            <span className="jp-Mesh-facts">{clock(event.when)}</span>
          </li>
        ))}
      </ul>
    </>
  );
}
