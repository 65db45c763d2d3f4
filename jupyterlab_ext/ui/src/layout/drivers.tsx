/** The drivers of a mesh. Nothing is shown if there is only one. */

import * as React from 'react';

import type { MeshState } from '../api/feed';
import { Driver, getTopic } from '../api/topics';
import { StateIcon } from '../components/icons';
import { pluralize } from '../utils/format';

const ICONS = { leader: 'busy', follower: 'ready', offline: 'offline' } as const;

function listDrivers(mesh: MeshState): readonly Driver[] {
  const drivers = getTopic(mesh, 'drivers').data?.drivers ?? [];
  return drivers.length > 1 ? drivers : [];
}

/** One line, which expands to the role of each driver. */
export function Drivers(props: { mesh: MeshState }): React.ReactElement | null {
  const drivers = listDrivers(props.mesh);
  if (!drivers.length) {
    return null;
  }
  const offline = drivers.filter(driver => driver.role === 'offline').length;
  const mixed = new Set(drivers.map(driver => driver.version)).size > 1;
  return (
    <details className="jp-Mesh-drivers">
      <summary>
        {pluralize(drivers.length, 'driver')}
        {offline ? <span className="jp-Mesh-tone-warn">{`, ${offline} offline`}</span> : null}
      </summary>
      <ul>
        {drivers.map(driver => (
          <li key={driver.address}>
            <span>
              <StateIcon state={ICONS[driver.role]} />
              {driver.address}
            </span>{' '}
            <span className="jp-Mesh-note">{describe(driver, mixed)}</span>
          </li>
        ))}
      </ul>
    </details>
  );
}

function describe(driver: Driver, withVersion: boolean): string {
  const role = driver.role === 'leader' ? `leader in term ${driver.term}` : driver.role;
  return [role, pluralize(driver.schedulers, 'scheduler'), ...(withVersion ? [driver.version] : [])].join(', ');
}

/** Links for a page whose own driver is gone or no longer the leader. Each driver redirects to the leader. */
export function DriverLinks(props: { mesh: MeshState }): React.ReactElement | null {
  const drivers = listDrivers(props.mesh);
  const others = drivers.filter(driver => driver.role !== 'leader');
  // `mesh ui` serves plain HTTP, and follows the leader by itself.
  if (!others.length || window.location.protocol !== 'https:') {
    return null;
  }
  // If this page has a port of its own, the other drivers use the same one.
  const ownPort = !drivers.some(driver => new URL(`https://${driver.address}`).port === window.location.port);
  return (
    <p className="jp-Mesh-driverLinks">
      Any of these drivers leads to the current dashboard, where you may need to sign in again:
      {others.map(({ address }) => {
        const url = new URL(`https://${address}/ui/`);
        url.port = ownPort ? window.location.port : url.port;
        return (
          <a key={address} href={url.href}>
            {url.host}
          </a>
        );
      })}
    </p>
  );
}
