/** Node state icons. Each has a distinct shape, so that states do not depend on color alone. */

import * as React from 'react';

import type { StateName } from '../api/node_state';

/** SVG paths in a 16 by 16 view box. */
export const ICON_PATHS: Readonly<Record<StateName, string>> = {
  ready: 'M3.5 8.5l3 3 6-7',
  busy: 'M5 3.2v9.6L13 8z',
  unschedulable: 'M8 2.5l6 11H2zM8 7v3M8 11.4v.6',
  'in-use': 'M8 8a2.6 2.6 0 100-5.2A2.6 2.6 0 008 8zM3 13.6c.6-4.6 9.4-4.6 10 0',
  unavailable: 'M12.8 9.8A5.4 5.4 0 016.2 3.2a5.4 5.4 0 106.6 6.6z',
  suspended: 'M5.5 3.5v9M10.5 3.5v9',
  leaving: 'M2.5 8h9M8 4l4 4-4 4',
  cordoned: 'M8 13.5a5.5 5.5 0 100-11 5.5 5.5 0 000 11zM4.2 11.8l7.6-7.6',
  suspected: 'M5.5 6c0-3.3 5-3.3 5 0 0 2-2.5 2-2.5 4M8 12.3v.7',
  offline: 'M4 4l8 8M12 4l-8 8'
};

/** Each tone has a CSS variable `--mesh-<tone>`. */
export const TONES = ['ready', 'busy', 'warn', 'muted'] as const;
export type Tone = (typeof TONES)[number];

/** Return the color of a state. States that may need attention use `warn`. */
export function getTone(state: StateName): Tone {
  switch (state) {
    case 'ready':
    case 'busy':
      return state;
    case 'unschedulable':
    case 'suspected':
    case 'cordoned':
    case 'leaving':
      return 'warn';
    default:
      return 'muted';
  }
}

/** Hidden from screen readers, because a text label always accompanies it. */
export function StateIcon(props: { state: StateName }): React.ReactElement {
  const { state } = props;
  return (
    <svg className={`jp-Mesh-icon jp-Mesh-tone-${getTone(state)}`} viewBox="0 0 16 16" aria-hidden="true">
      <path className={state === 'busy' ? 'jp-Mesh-filled' : ''} d={ICON_PATHS[state]} />
    </svg>
  );
}

export function GpuIcon(): React.ReactElement {
  return (
    <svg className="jp-Mesh-icon jp-Mesh-gpu" viewBox="0 0 16 16" aria-hidden="true">
      <path d="M4 4h8v8H4zM6.5 4V1.5M9.5 4V1.5M6.5 14.5V12M9.5 14.5V12M4 6.5H1.5M4 9.5H1.5M14.5 6.5H12M14.5 9.5H12" />
    </svg>
  );
}
