/** Formats numbers and times. A value that is not known is shown as a dash. */
type Known = number | null | undefined;
type Time = string | number;

export const dash = '–';

const whole = new Intl.NumberFormat('en-US', { maximumFractionDigits: 0 });
const compact = new Intl.NumberFormat('en-US', { notation: 'compact', maximumSignificantDigits: 3 });
const moment = new Intl.DateTimeFormat('sv-SE', { dateStyle: 'short', timeStyle: 'medium' });

/** 1,234,567 */
export const countText = (count: Known): string => (count == null ? dash : whole.format(count));

/** 1.23M */
export const compactText = (count: Known): string => (count == null ? dash : compact.format(count));

/** 1 row, 2 rows */
export const plural = (count: number, singular: string, many = `${singular}s`): string =>
  `${countText(count)} ${count === 1 ? singular : many}`;

/** 1.2 MB */
export function bytesText(bytes: Known): string {
  if (bytes == null) return dash;
  const step = Math.min(4, Math.floor(Math.log10(Math.max(1, bytes)) / 3));
  return `${(bytes / 1000 ** step).toFixed(step === 0 ? 0 : 1)} ${['B', 'kB', 'MB', 'GB', 'TB'][step]}`;
}

/** 12 ms, 1.5 s, 40 s, 5 min, 3 h, 2 days */
export function durationText(ms: Known): string {
  if (ms == null) return dash;
  const seconds = ms / 1000;
  if (seconds < 1) return `${Math.round(ms)} ms`;
  if (seconds < 120) return `${Number(seconds.toFixed(seconds < 10 ? 1 : 0))} s`;
  if (seconds < 7200) return `${Math.round(seconds / 60)} min`;
  return seconds < 172_800 ? `${Math.round(seconds / 3600)} h` : `${Math.round(seconds / 86_400)} days`;
}

/** 2026-03-01 14:05:09, in the browser's time zone. */
export const timeText = (time: Time): string => moment.format(new Date(time));

/** just now, 5 min ago, in 3 h */
export function agoText(time: Time, nowMs = Date.now()): string {
  const ms = Math.round((nowMs - new Date(time).getTime()) / 1000) * 1000;
  if (Math.abs(ms) < 3000) return 'just now';
  return ms > 0 ? `${durationText(ms)} ago` : `in ${durationText(-ms)}`;
}

/** `insert-insert` and `edge_down` become `Insert insert` and `Edge down`. */
export const labelText = (word: string): string =>
  word.replaceAll(/[-_]/g, ' ').replace(/^./, (first) => first.toUpperCase());
