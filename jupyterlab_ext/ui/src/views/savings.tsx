/** Estimated savings: in total, by site, by pool and by day. */

import * as React from 'react';

import type { MeshState } from '../api/feed';
import { getTopic, SavingsReport } from '../api/topics';
import { Placeholder } from '../components/common';
import { areaPath } from '../components/sparklines';
import { formatCount, formatMoney } from '../utils/format';

export function SavingsView(props: { mesh: MeshState }): React.ReactElement {
  const { data, error } = getTopic(props.mesh, 'savings');
  if (!data) {
    return <Placeholder error={error} />;
  }
  const { total, currency } = data.by_day;
  const [used, available] = [total.core_hours_used, total.core_hours_available].map(hours =>
    formatCount(hours < 100 ? hours : Math.round(hours))
  );
  return (
    <div className="jp-Mesh-scroll" role="region" aria-label="Savings" tabIndex={0}>
      <p className="jp-Mesh-total">
        <strong>{formatMoney(total.saved, currency)}</strong>
        {` saved in ${data.days} days: ${used} of ${available} available core hours used`}
      </p>
      <GroupSavings title="By site" report={data.by_site} name="site" days={data.over_time.site} />
      <GroupSavings title="By pool" report={data.by_pool} name="pool" days={data.over_time.pool} />
      <DailySavings report={data.by_day} />
    </div>
  );
}

/** One sparkline per site or pool, all on the same scale. The group '-' holds the nodes that have none. */
function GroupSavings(props: {
  title: string;
  report: SavingsReport;
  name: 'pool' | 'site';
  days: Readonly<Record<string, readonly number[]>>;
}): React.ReactElement | null {
  const { report, name, title, days } = props;
  if (report.rows.length === 0 || (report.rows.length === 1 && report.rows[0]?.[name] === '-')) {
    return null;
  }
  const max = Math.max(...Object.values(days).flat(), Number.MIN_VALUE); // `areaPath` divides by it.
  return (
    <>
      <h3 className="jp-Mesh-heading">{title}</h3>
      <dl className="jp-Mesh-bars">
        {[...report.rows]
          .sort((left, right) => right.saved - left.saved)
          .map(row => (
            <div key={row[name]}>
              <dt title={row[name]}>{row[name] === '-' ? `no ${name}` : row[name]}</dt>
              <dd>
                <svg className="jp-Mesh-sparkline" viewBox="0 0 240 36" preserveAspectRatio="none" aria-hidden="true">
                  <path className="jp-Mesh-areaMesh" d={areaPath(toSteps(days[row[name] ?? ''] ?? []), max)} />
                </svg>
                {formatMoney(row.saved, report.currency)}
              </dd>
            </div>
          ))}
      </dl>
    </>
  );
}

/** Duplicate each value, so that even a single day has a visible width. */
function toSteps(values: readonly number[]): readonly number[] {
  return values.flatMap(value => [value, value]);
}

function DailySavings(props: { report: SavingsReport }): React.ReactElement {
  const { report } = props;
  const max = Math.max(...report.rows.map(row => row.saved), 0);
  return (
    <>
      <h3 className="jp-Mesh-heading">By day</h3>
      <dl className="jp-Mesh-bars">
        {report.rows.map(row => (
          <div key={row.day}>
            <dt>{row.day}</dt>
            <dd>
              <span aria-hidden="true" style={{ transform: `scaleX(${max ? row.saved / max : 0})` }} />
              {formatMoney(row.saved, report.currency)}
            </dd>
          </div>
        ))}
      </dl>
    </>
  );
}
