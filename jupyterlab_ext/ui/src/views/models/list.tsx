/** The Models view: each language model with its requests, speed, availability and plans. */

import * as React from 'react';

import type { Backend } from '../../api/backend';
import type { MeshState } from '../../api/feed';
import { getTopic, LanguageModel, ModelAvailability } from '../../api/topics';
import { Placeholder, StackedBar } from '../../components/common';
import { formatBytes, formatCount, pluralize } from '../../utils/format';
import { ModelNodes } from './nodes';
import { Plans } from './plans';
import { describeAllowlist } from './text';

const REQUEST_STATES = ['queued', 'assigned', 'done', 'failed'] as const;
const NODE_STATES: readonly ModelAvailability[] = ['loaded', 'ready', 'installing', 'failed', 'waiting', 'unavailable'];

export function ModelsView(props: { mesh: MeshState; backend: Backend }): React.ReactElement {
  const { data, error } = getTopic(props.mesh, 'models');
  if (!data) {
    return <Placeholder error={error} />;
  }
  return (
    <div className="jp-Mesh-scroll jp-Mesh-models" role="group" aria-label="Models" tabIndex={0}>
      {data.models.length ? (
        <>
          <ul className="jp-Mesh-list">
            {data.models.map((model, index) => (
              <ModelRow key={model.name} model={model} first={index === 0} backend={props.backend} />
            ))}
          </ul>
          <p className="jp-Mesh-message jp-Mesh-caption">
            {`Requests are those of all users. Done, failed and tokens/s cover the last ${data.hours} hours.`}
          </p>
        </>
      ) : (
        <p className="jp-Mesh-message">
          The mesh has no language models. An administrator can add one with <code>mesh models pull llama3.2</code>, or
          from a file with <code>mesh models import</code>.
        </p>
      )}
    </div>
  );
}

/** The nodes of the first model are shown until the user decides otherwise. */
function ModelRow(props: { model: LanguageModel; first: boolean; backend: Backend }): React.ReactElement {
  const { model } = props;
  const { name, download } = model;
  const [open, setOpen] = React.useState(props.first);
  const count = (state: ModelAvailability) => model.nodes[state] ?? 0;
  const total = NODE_STATES.reduce((sum, state) => sum + count(state), 0);
  const size = model.size || download?.size;
  // A model has no settings until its first download is complete.
  const added = !download || model.size > 0;
  const caption = [model.details?.quantization, `context of ${pluralize(model.context, 'token')}`];
  const states = NODE_STATES.filter(count).map(state => `${formatCount(count(state))}\u00a0${state}`);
  return (
    <li aria-label={name}>
      <div className="jp-Mesh-line">
        <strong title={name}>{name}</strong>
        <span>{size ? formatBytes(size) : ''}</span>
      </div>
      {added ? (
        <div className="jp-Mesh-caption jp-Mesh-wrapped">
          <p>{caption.filter(Boolean).join(' · ')}</p>
          <p>{describeAllowlist(model.allowed)}</p>
        </div>
      ) : null}
      {download ? <DownloadProgress {...download} /> : null}
      {added ? (
        <dl className="jp-Mesh-metrics">
          {REQUEST_STATES.map(state => (
            <Metric key={state} name={state} value={model.requests[state]} />
          ))}
          <Metric name="tokens/s" value={model.tokens_per_second} />
        </dl>
      ) : null}
      {total ? (
        <>
          <StackedBar
            segments={[
              ['jp-Mesh-fill-busy', count('loaded')],
              ['jp-Mesh-fill-ready', count('ready')],
              ['jp-Mesh-fill-installing', count('installing')],
              ['jp-Mesh-fill-failed', count('failed')]
            ]}
            total={total}
          />
          <button type="button" className="jp-Mesh-name" aria-expanded={open} onClick={() => setOpen(!open)}>
            <span aria-hidden="true">{open ? '▾' : '▸'}</span>
            {`${pluralize(total, 'node')}: ${states.join(', ')}`}
          </button>
          {open ? <ModelNodes model={model} backend={props.backend} /> : null}
        </>
      ) : added ? (
        <span className="jp-Mesh-caption">No node has the model.</span>
      ) : null}
      <Plans plans={model.plans} />
    </li>
  );
}

function Metric(props: { name: string; value: number | null }): React.ReactElement {
  return (
    <div className="jp-Mesh-metric">
      <dt>{props.name}</dt>
      <dd>{formatCount(props.value)}</dd>
    </div>
  );
}

function DownloadProgress({ received, size, error }: NonNullable<LanguageModel['download']>): React.ReactElement {
  return error ? (
    <p className="jp-Mesh-notice jp-Mesh-warning">{error}</p>
  ) : (
    <>
      <StackedBar segments={[['jp-Mesh-fill-installing', received]]} total={size} />
      <span className="jp-Mesh-caption">{`Downloading: ${formatBytes(received)} of ${formatBytes(size)}`}</span>
    </>
  );
}
