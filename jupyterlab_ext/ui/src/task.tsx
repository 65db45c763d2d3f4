/** One task whole: where it runs and why, all its executions, what it printed and raised, and what may be done to it. */

import * as React from 'react';

import type { Execution, TaskAbout } from './answers';
import { useAsked } from './asked';
import type { Mesh } from './feed';
import type { Home, Verb } from './home';
import { Bars, Facts, Nothing, OrderButton } from './parts';
import { Frame, PageProps } from './places';
import { pace } from './tasks';
import type { RunningTask } from './topics';
import { bytes, clock, many, span } from './words';

/** Nodes of the placement that are shown. */
const NODES = 8;

export function TaskPage(props: PageProps & { name: string }): React.ReactElement {
  const { mesh, name, may, home, places } = props;
  const place = React.useRef<HTMLDivElement>(null);
  const { data, error } = useAsked(home, 'task', name, place);
  const task = data?.running;
  return (
    <Frame name={data?.name ?? name} onClose={places.back}>
      <div className="jp-Mesh-scroll" role="region" aria-label={`About ${name}`} tabIndex={0} ref={place}>
        {data ? <p className="jp-Mesh-sentence">{data.sentence}</p> : <Nothing error={error} />}
        {data && error ? <p className="jp-Mesh-sentence">{error}</p> : null}
        {task ? <Now task={task} toNode={places.toNode} /> : null}
        {task && data.yours ? <Orders task={task} mesh={mesh} may={may} home={home} /> : null}
        {data ? <Found data={data} toNode={places.toNode} /> : null}
      </div>
    </Frame>
  );
}

function Now(props: { task: RunningTask; toNode: (name: string) => void }): React.ReactElement {
  const { task } = props;
  const facts: [string, React.ReactNode][] = [
    ['runs on', <NodeLink key="node" name={task.node} onOpen={props.toNode} />],
    ['for', task.user],
    ['time', `${span(task.seconds)}${task.progress === null ? '' : `, ${Math.round(100 * task.progress)} % done`}`],
    ['CPU', task.cpu === null ? '' : `${Math.round(task.cpu)} % of a core`],
    ['memory', task.memory === null ? '' : bytes(task.memory)],
    ['held back', pace(task.part)]
  ];
  return <Facts facts={facts} />;
}

/** The name of a node, which opens its page. */
export function NodeLink(props: { name: string; onOpen: (name: string) => void }): React.ReactElement {
  return (
    <button type="button" className="jp-Mesh-name" onClick={() => props.onOpen(props.name)}>
      {props.name}
    </button>
  );
}

function Orders(props: {
  task: RunningTask;
  mesh: Mesh;
  may: readonly Verb[];
  home: Home;
}): React.ReactElement {
  const { task, mesh, may, home } = props;
  const [target, setTarget] = React.useState('');
  if (!task.own_process) {
    return (
      <p className="jp-Mesh-sentence">
        It runs in a thread of its worker, where nobody can stop it. With executor=&quot;process&quot; a task has a
        process of its own.
      </p>
    );
  }
  const held = task.part < 1;
  const verbs: [Verb, string, string, boolean][] = [
    ['stop', 'Stop', 'Stop it?', true],
    ['kill', 'Kill', 'End its process at once?', true],
    ['resume', 'Go on', 'Let it go on?', held],
    ['pause', 'Pause', 'Let it stand still?', task.part > 0],
    ['slow', 'Slow down', 'Give it a quarter of the time?', !held && !task.movable]
  ];
  return (
    <div className="jp-Mesh-orders">
      {verbs
        .filter(([verb, , , now]) => now && may.includes(verb))
        .map(([verb, text, sure]) => (
          <OrderButton
            // What undoes an order takes its button's place, and with it the focus.
            key={verb === 'resume' && task.part === 0 ? 'pause' : verb}
            text={text}
            label={`${text} ${task.name} on ${task.node}`}
            sure={sure}
            order={{ do: verb, key: task.key }}
            home={home}
          />
        ))}
      {task.movable && may.includes('migrate') ? (
        <span className="jp-Mesh-move">
          <OrderButton
            text="Move"
            label={`Move ${task.name} away from ${task.node}`}
            sure="Move it now?"
            order={{ do: 'migrate', key: task.key, node: target }}
            home={home}
          />
          <select aria-label="Where to" value={target} onChange={event => setTarget(event.target.value)}>
            <option value="">to the best node</option>
            {[...mesh.nodes.values()]
              .filter(row => row.worker && row.name !== task.node)
              .map(row => (
                <option key={row.name}>{row.name}</option>
              ))}
          </select>
        </span>
      ) : null}
    </div>
  );
}

function Found(props: { data: TaskAbout; toNode: (name: string) => void }): React.ReactElement {
  const { data, toNode } = props;
  return (
    <>
      <Said title="Raised" text={data.traceback} />
      <Said title="Printed" text={data.log} />
      {data.executions.length ? <h3 className="jp-Mesh-heading">Executions</h3> : null}
      <ul className="jp-Mesh-list">
        {data.executions.map(each => (
          <li key={`${each.node} ${each.began}`}>
            <div className="jp-Mesh-line">
              <NodeLink name={each.node} onOpen={toNode} />
              <span>{each.end}</span>
            </div>
            {each.why ? <span className="jp-Mesh-wrapped">{each.why}</span> : null}
            <span className="jp-Mesh-facts">{used(each)}</span>
          </li>
        ))}
      </ul>
      <h3 className="jp-Mesh-heading">{`${many(data.eligible.length, 'node')} can run it`}</h3>
      <Bars amounts={data.eligible.slice(0, NODES).map(each => [each.node, each.order])} />
      {data.excluded.length ? (
        <details className="jp-Mesh-fold">
          <summary>{`${many(data.excluded.length, 'node')} cannot`}</summary>
          <Facts facts={data.excluded.map(each => [each.node, each.reasons.join('; ')])} />
        </details>
      ) : null}
      {data.yours ? null : <p className="jp-Mesh-empty">What it prints and raises is shown to its owner alone.</p>}
    </>
  );
}

function Said(props: { title: string; text: string }): React.ReactElement | null {
  if (!props.text) {
    return null;
  }
  return (
    <>
      <h3 className="jp-Mesh-heading">{props.title}</h3>
      <pre className="jp-Mesh-said" tabIndex={0} role="region" aria-label={props.title}>
        {props.text}
      </pre>
    </>
  );
}

function used(each: Execution): string {
  const facts = [
    `${clock(each.began)}${each.seconds === null ? '' : `, ${span(each.seconds)}`}`,
    each.cpu === null ? '' : `${span(each.cpu)} of CPU`,
    each.peak ? `${bytes(each.peak)} at most` : '',
    each.lost ? `${span(each.lost)} of work lost` : '',
    each.to ? `${each.recovery || 'went on'} on ${each.to}` : ''
  ];
  return facts.filter(Boolean).join(' · ');
}
