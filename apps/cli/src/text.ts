/** Formats numbers and tables for a terminal. Pure. */
import type { JobProgress } from '#core/jobs/job.ts';

export const countText = (count: number): string => Math.round(count).toLocaleString('en-US');

export function bytesText(bytes: number): string {
  const step = Math.min(4, Math.floor(Math.log10(Math.max(1, bytes)) / 3));
  return `${(bytes / 1000 ** step).toFixed(step === 0 ? 0 : 1)} ${['B', 'kB', 'MB', 'GB', 'TB'][step]}`;
}

const durationText = (seconds: number): string =>
  seconds < 120 ? `${seconds} s` : `${Math.round(seconds / 60)} min`;

export function progressText({
  done,
  total,
  unit,
  perSecond,
  secondsLeft,
}: Pick<JobProgress, 'done' | 'total' | 'unit'> &
  Partial<Record<'perSecond' | 'secondsLeft', number | undefined>>): string {
  const amount = (value: number): string =>
    unit === 'bytes' ? bytesText(value) : `${countText(value)} ${unit}`;
  return [
    total === null ? amount(done) : `${Math.floor((100 * done) / Math.max(1, total))} % of ${amount(total)}`,
    ...(perSecond === undefined ? [] : [`${amount(perSecond)}/s`]),
    ...(secondsLeft === undefined ? [] : [`${durationText(secondsLeft)} left`]),
  ].join(', ');
}

/** The first row has the headings. */
export function tableText(rows: readonly (readonly string[])[]): string {
  const widths = rows[0]!.map((_, at) => rows.reduce((most, row) => Math.max(most, row[at]!.length), 0));
  const lineOf = (row: readonly string[]): string =>
    row.map((cell, at) => cell.padEnd(widths[at]!)).join('  ');
  return rows.map((row) => `${lineOf(row).trimEnd()}\n`).join('');
}
