/** Small components shared by several views. */

import * as React from 'react';

import type { ActionRequest, Backend } from '../api/backend';
import { formatCount, pluralize } from '../utils/format';
import type { Sort } from '../utils/sorting';

/** Shows a loading message, or the error that prevented loading. */
export function Placeholder(props: { error: string | null }): React.ReactElement {
  return (
    <p className="jp-Mesh-empty" role="status">
      {props.error ?? 'Loading…'}
    </p>
  );
}

/** A list of names and values. Empty values are omitted. */
export function PropertyList(props: { items: readonly (readonly [string, React.ReactNode])[] }): React.ReactElement {
  return (
    <dl className="jp-Mesh-properties">
      {props.items
        .filter(([, value]) => value !== '')
        .map(([name, value]) => (
          <div key={name}>
            <dt title={name}>{name}</dt>
            <dd>{value}</dd>
          </div>
        ))}
    </dl>
  );
}

/** Labeled bars for values between 0 and 1. */
export function BarList(props: { amounts: readonly (readonly [string, number])[] }): React.ReactElement {
  return (
    <dl className="jp-Mesh-bars">
      {props.amounts.map(([name, amount]) => (
        <div key={name}>
          <dt title={name}>{name}</dt>
          <dd>
            <span aria-hidden="true" style={{ transform: `scaleX(${Math.min(1, amount)})` }} />
            {amount.toFixed(2)}
          </dd>
        </div>
      ))}
    </dl>
  );
}

/** A search box for a list of `noun`s. `fields` tells screen readers what it searches. */
export function Filter(props: {
  noun: string;
  fields: string;
  value: string;
  onChange: (value: string) => void;
  matches: number;
  total: number;
}): React.ReactElement {
  return (
    <div className="jp-Mesh-filter">
      <input
        type="search"
        className="jp-mod-styled"
        placeholder={`Filter ${props.noun}s`}
        aria-label={`Filter ${props.noun}s by ${props.fields}`}
        value={props.value}
        onChange={event => props.onChange(event.target.value)}
        onKeyDown={event => {
          if (event.key === 'Escape') {
            props.onChange('');
          }
        }}
      />
      {props.value.trim() ? (
        <span
          role="status"
          className="jp-Mesh-matchCount"
        >{`${formatCount(props.matches)} of ${pluralize(props.total, props.noun)}`}</span>
      ) : null}
    </div>
  );
}

export function SortableHeader<Column extends string>(props: {
  column: Column;
  text: string;
  sort: Sort<Column>;
  onSort: (column: Column) => void;
  className?: string;
}): React.ReactElement {
  const active = props.sort.column === props.column;
  const direction = props.sort.descending ? 'descending' : 'ascending';
  return (
    <th scope="col" aria-sort={active ? direction : 'none'} className={props.className}>
      <button type="button" onClick={() => props.onSort(props.column)}>
        {props.text}
        <span aria-hidden="true">{active ? (props.sort.descending ? ' ▾' : ' ▴') : ''}</span>
      </button>
    </th>
  );
}

/**
 * An animated stacked bar. Each segment is a CSS class and an amount out of `total`.
 *
 * Segments overlap and all start at the left edge. Only their scale changes, which keeps the animation off the
 * main thread.
 */
export function StackedBar(props: { segments: readonly [string, number][]; total: number }): React.ReactElement {
  let end = 0;
  const ends = props.segments.map(([className, amount]): [string, number] => [className, (end += amount)]);
  return (
    <div className="jp-Mesh-stackedBar" aria-hidden="true">
      {ends.reverse().map(([className, offset]) => (
        <span
          key={className}
          className={className}
          style={{ transform: `scaleX(${offset / Math.max(1, props.total)})` }}
        />
      ))}
    </div>
  );
}

/** Runs an action and shows its error, if any. With `confirmation`, the first click only shows that prompt. */
export function ActionButton(props: {
  text: string;
  label?: string;
  request: ActionRequest;
  backend: Backend;
  confirmation?: string;
}): React.ReactElement {
  const [state, setState] = React.useState<'ready' | 'confirming' | 'busy'>('ready');
  const [error, setError] = React.useState('');
  const runAction = () => {
    if (state === 'busy') {
      return;
    }
    if (props.confirmation && state === 'ready') {
      setState('confirming');
      return;
    }
    setState('busy');
    setError('');
    props.backend
      .runAction(props.request)
      .catch((failure: Error) => setError(failure.message))
      .finally(() => setState('ready'));
  };
  const text = { ready: props.text, confirming: props.confirmation ?? props.text, busy: 'Working…' }[state];
  return (
    <>
      <button
        type="button"
        className={`jp-Mesh-button ${state === 'confirming' ? 'jp-Mesh-confirming' : ''}`}
        aria-label={state === 'ready' ? props.label : undefined}
        // `disabled` would drop the keyboard focus.
        aria-disabled={state === 'busy'}
        onClick={runAction}
        onBlur={() => setState(current => (current === 'confirming' ? 'ready' : current))}
      >
        {text}
      </button>
      {error ? (
        <span role="alert" className="jp-Mesh-error">
          {error}
        </span>
      ) : null}
    </>
  );
}
