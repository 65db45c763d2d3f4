/** Formatting of numbers, times and task keys. */

import type { ClusterTotals } from '../api/feed';

const UNITS = ['B', 'kB', 'MB', 'GB', 'TB', 'PB'];

/** Format a size with decimal units, such as "16 GB". */
export function formatBytes(amount: number): string {
  let unit = 0;
  while (amount >= 1000 && unit < UNITS.length - 1) {
    amount /= 1000;
    unit += 1;
  }
  return `${Number(amount.toPrecision(3))} ${UNITS[unit]}`;
}

/** Format a number such as "12,400". Null becomes a dash. */
export function formatCount(value: number | null): string {
  return value === null ? '–' : Number(value.toFixed(1)).toLocaleString('en');
}

/** Return "1 node", "2 nodes". */
export function pluralize(value: number, noun: string): string {
  return `${formatCount(value)} ${noun}${value === 1 ? '' : 's'}`;
}

/** Round a percentage and clamp it to between 0 and 100. */
export function clampPercent(load: number): number {
  return Math.max(0, Math.min(100, Math.round(load)));
}

/** Return the screen reader announcement. It omits the busy count, which changes too often. */
export function formatAnnouncement(totals: ClusterTotals): string {
  return `${pluralize(totals.nodes, 'node')}: ${totals.healthy} healthy, ${totals.offline} offline`;
}

/** Format a duration, such as "4 ms", "0.2 s", "3 min" or "2.5 h". The unit changes at 0.1 s, 90 s and 90 min. */
export function formatDuration(seconds: number): string {
  if (seconds > 0 && seconds < 0.1) {
    return `${Number((1000 * seconds).toPrecision(2))} ms`;
  }
  if (seconds < 90) {
    return `${Number(seconds.toPrecision(2))} s`;
  }
  return seconds < 5400 ? `${Math.round(seconds / 60)} min` : `${Number((seconds / 3600).toPrecision(2))} h`;
}

/** Format the duration of a job, such as "4.2 s", "3 min 05 s" or "2 h 05 min". */
export function formatElapsed(seconds: number): string {
  const whole = Math.round(seconds);
  if (whole < 60) {
    return formatDuration(seconds);
  }
  const minutes = Math.floor(whole / 60);
  const pad = (value: number) => String(value % 60).padStart(2, '0');
  return minutes < 60 ? `${minutes} min ${pad(whole)} s` : `${Math.floor(minutes / 60)} h ${pad(minutes)} min`;
}

/** Format a Unix timestamp as a local time. */
export function formatTime(seconds: number): string {
  return new Date(1000 * seconds).toLocaleTimeString();
}

/** Format a Unix timestamp as a local date. */
export function formatDate(seconds: number): string {
  return new Date(1000 * seconds).toLocaleDateString();
}

/** Format a Unix timestamp as a local date and time. */
export function formatDateTime(seconds: number): string {
  return new Date(1000 * seconds).toLocaleString();
}

/** Format a Unix timestamp as a local time if it is today, and otherwise as a local date. */
export function formatRecent(seconds: number): string {
  return formatDate(seconds) === formatDate(Date.now() / 1000) ? formatTime(seconds) : formatDate(seconds);
}

/** Format an amount of money. An invalid currency code is appended unchanged. */
export function formatMoney(amount: number, currency: string): string {
  try {
    return amount.toLocaleString('en', { style: 'currency', currency });
  } catch {
    return `${amount.toFixed(2)} ${currency}`;
  }
}

/** Strip the stage name from a task key: "('read-csv-5f1c', 0, 3)" becomes "0, 3". */
export function shortenKey(key: string, stage: string): string {
  const indices = /^\(.*?, (.*)\)$/.exec(key)?.[1];
  return indices ?? (key.startsWith(`${stage}-`) ? key.slice(stage.length + 1) : key);
}
