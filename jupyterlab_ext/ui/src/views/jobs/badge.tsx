import * as React from 'react';

import type { StateName } from '../../api/node_state';
import { StateIcon } from '../../components/icons';
import type { JobStatus } from './status';

const ICONS: Record<JobStatus, StateName> = {
  Running: 'busy',
  Waiting: 'suspended',
  Failed: 'offline',
  Cancelled: 'cordoned',
  Done: 'ready'
};

/** The icon of a status, followed by `text`. */
export function StatusBadge(props: { status: JobStatus; text: string }): React.ReactElement {
  return (
    <span className={`jp-Mesh-state jp-Mesh-job${props.status}`}>
      <StateIcon state={ICONS[props.status]} />
      {props.text}
    </span>
  );
}
