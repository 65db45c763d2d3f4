/** The Credits view: the prices, the user's account or all accounts, and the newest transfers. */

import * as React from 'react';

import type { MeshState } from '../api/feed';
import { Credits, CreditTotal, getTopic, Transfer } from '../api/topics';
import { Placeholder } from '../components/common';
import { formatCount, formatDateTime, pluralize } from '../utils/format';

const TOTALS: readonly CreditTotal[] = ['balance', 'reserved', 'spent', 'earned'];
const ISSUER = '@issuer';

export function CreditsView(props: { mesh: MeshState }): React.ReactElement {
  const { data, error } = getTopic(props.mesh, 'credits');
  if (!data) {
    return <Placeholder error={error} />;
  }
  const { enabled, price, payout } = data.settings;
  return (
    <div className="jp-Mesh-scroll jp-Mesh-credits" role="region" aria-label="Accounts and history" tabIndex={0}>
      {enabled ? (
        <p className="jp-Mesh-message">
          {`Each successful batch task costs ${pluralize(price, 'credit')}. The owner of its node earns ${formatCount(payout)}.`}
        </p>
      ) : (
        <p className="jp-Mesh-message">
          Credits are off, so batch jobs are free. An administrator can run <code>mesh credits enable</code>, and then{' '}
          <code>mesh credits grant USER AMOUNT</code>.
        </p>
      )}
      {enabled || data.transfers.length ? (
        <>
          {data.user === null ? <Accounts accounts={data.accounts} /> : <OwnAccount account={data.accounts[0]} />}
          <h3 className="jp-Mesh-heading">History</h3>
          <ul className="jp-Mesh-list" aria-label="History">
            {data.transfers.map(transfer => (
              <TransferRow key={transfer.sequence} transfer={transfer} user={data.user} />
            ))}
          </ul>
          {data.transfers.length ? null : <p className="jp-Mesh-empty">No transfers yet.</p>}
          {data.more ? (
            <p className="jp-Mesh-empty">
              Run <code>mesh credits history</code> for older transfers.
            </p>
          ) : null}
        </>
      ) : null}
    </div>
  );
}

function OwnAccount(props: { account: Credits['accounts'][number] | undefined }): React.ReactElement {
  return (
    <dl className="jp-Mesh-metrics">
      {TOTALS.map(total => (
        <div key={total} className="jp-Mesh-metric">
          <dt>{total}</dt>
          <dd>{formatCount(props.account?.[total] ?? 0)}</dd>
        </div>
      ))}
    </dl>
  );
}

function Accounts(props: { accounts: Credits['accounts'] }): React.ReactElement {
  return (
    <table className="jp-Mesh-accounts" aria-label="Accounts">
      <thead>
        <tr>
          {['account', ...TOTALS].map(name => (
            <th key={name} scope="col">
              {name}
            </th>
          ))}
        </tr>
      </thead>
      <tbody>
        {props.accounts.map(account => (
          <tr key={account.name}>
            <th scope="row">{account.name}</th>
            {TOTALS.map(total => (
              <td key={total}>{formatCount(account[total])}</td>
            ))}
          </tr>
        ))}
      </tbody>
    </table>
  );
}

function TransferRow(props: { transfer: Transfer; user: string | null }): React.ReactElement {
  const { transfer, user } = props;
  const { source, destination, job, task } = transfer;
  const caption = [
    formatDateTime(transfer.time),
    user === null ? `${source} → ${destination}` : '',
    task === null ? job : `task ${task} of ${job}`,
    transfer.note
  ];
  // The sign is the effect on the balance. A payment from the reserve has none.
  const sign = destination === user ? '+' : source === user ? '−' : '';
  return (
    <li>
      <div className="jp-Mesh-line">
        <strong>{getTitle(transfer, user)}</strong>
        <span>{`${sign}${formatCount(transfer.amount)}`}</span>
      </div>
      <span className="jp-Mesh-caption jp-Mesh-wrapped">{caption.filter(Boolean).join(' · ')}</span>
    </li>
  );
}

function getTitle({ kind, destination }: Transfer, user: string | null): string {
  return {
    grant: destination === ISSUER ? 'Withdrawn' : 'Granted',
    reserve: 'Reserved',
    refund: 'Refunded',
    payout: destination === user ? 'Earned' : "Paid to the node's owner",
    fee: 'Paid to the mesh'
  }[kind];
}
