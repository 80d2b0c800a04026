/**
 * Formats text for a terminal. Pure.
 *
 * Text may come from users' rows, so its control characters must never reach a terminal. Styles are therefore written
 * as placeholders. `forTerminal` first escapes all control characters, and then turns the placeholders into ANSI codes.
 */
import { wallClockMs } from '#core/platform/runtime.ts';
import type { JobProgress } from '../../client/index.ts';
import type { Upgrade } from '#core/nodes/versions/versions.ts';

/** The ANSI code of each style. The placeholder of the code at index n is the Unicode noncharacter U+FDD0 + n. */
const styleCodes = [0, 1, 2, 31, 32, 33];
const placeholders = /[\uFDD0-\uFDD5]/g;
const style = (at: number) => (text: string) => `${String.fromCodePoint(0xfdd0 + at)}${text}\uFDD0`;
export const bold = style(1);
export const dim = style(2);
export const red = style(3);
export const green = style(4);
export const yellow = style(5);

/** The state of a node, an edge, a shard or a job, colored green, yellow or red by its severity. */
export function stateText(state: string): string {
  if (/^(healthy|alive|up|active|done)$/.test(state)) return green(state);
  return /^(unavailable|down|failed)$/.test(state) ? red(state) : yellow(state);
}

/** Control characters, and the Unicode characters that change the direction of text. */
const controls = /[\p{Cc}\u202A-\u202E\u2066-\u2069]/gu;
const escaped = (character: string): string => `\\u${character.charCodeAt(0).toString(16).padStart(4, '0')}`;

export const oneLine = (text: string): string =>
  text.replaceAll(controls, (character) => (character === '\n' ? '\\n' : escaped(character)));

export const forTerminal = (text: string, hasColor: boolean): string =>
  text
    .replaceAll(controls, (character) => (character === '\n' ? character : escaped(character)))
    .replaceAll(placeholders, (placeholder) =>
      hasColor ? `\u001B[${styleCodes[placeholder.charCodeAt(0) - 0xfdd0]}m` : '',
    );

/** One line of JSON. Also escapes the control characters that `JSON.stringify` leaves as they are. */
export const jsonLine = (value: unknown): string =>
  `${JSON.stringify(value).replaceAll(controls, escaped)}\n`;

export const withoutPasswords = (text: string): string =>
  text
    .replaceAll(/(:\/\/[^\s:/]*):(?!\d+\/)[^\s"]*@/g, '$1:***@')
    .replaceAll(/(password=)[^\s&"']+/gi, '$1***');

export const countText = (count: number): string =>
  String(Math.round(count)).replaceAll(/\B(?=(\d{3})+$)/g, ',');

/** `1 row`, `2 rows`. */
export const counted = (count: number, noun: string): string =>
  `${countText(count)} ${noun}${count === 1 ? '' : 's'}`;

export function bytesText(bytes: number): string {
  const step = Math.min(4, Math.floor(Math.log10(Math.max(1, bytes)) / 3));
  return `${(bytes / 1000 ** step).toFixed(step === 0 ? 0 : 1)} ${['B', 'kB', 'MB', 'GB', 'TB'][step]}`;
}

export function durationText(ms: number): string {
  if (ms < 1000) return `${Math.round(ms)} ms`;
  const seconds = Math.round(ms / 1000);
  if (seconds < 120) return `${seconds} s`;
  if (seconds < 7200) return `${Math.round(seconds / 60)} min`;
  return seconds < 172_800 ? `${Math.round(seconds / 3600)} h` : `${Math.round(seconds / 86_400)} days`;
}

export const agoText = (time: string, nowMs = wallClockMs()): string =>
  `${durationText(Math.max(1000, nowMs - Date.parse(time)))} ago`;

export function progressText({ done, total, unit, perSecond, secondsLeft }: JobProgress): string {
  const amount = (value: number): string =>
    unit === 'bytes' ? bytesText(value) : `${countText(value)} ${unit}`;
  const rate = (value: number): string => (value < 2 ? `${amount(60 * value)}/min` : `${amount(value)}/s`);
  return [
    total === null ? amount(done) : `${Math.floor((100 * done) / Math.max(1, total))} % of ${amount(total)}`,
    ...(perSecond === undefined ? [] : [rate(perSecond)]),
    ...(secondsLeft === undefined ? [] : [`${durationText(1000 * Math.max(1, secondsLeft))} left`]),
  ].join(', ');
}

const narrow = /[\p{M}\u200B-\u200D\uFDD0-\uFDD5]/u;
const wide =
  /[\u1100-\u115F\u2E80-\uA4CF\uAC00-\uD7A3\uF900-\uFAFF\uFF01-\uFF60\u{1F300}-\u{1FAFF}\u{20000}-\u{3FFFD}]/u;

/** How many columns of a terminal the text takes. */
export function widthOf(text: string): number {
  if (/^[ -~]*$/.test(text)) return text.length;
  let width = 0;
  for (const character of text) width += narrow.test(character) ? 0 : wide.test(character) ? 2 : 1;
  return width;
}

export function shortened(text: string, width: number): string {
  if (widthOf(text) <= width) return text;
  let kept = '';
  let left = width - 1;
  for (const character of text) {
    if ((left -= widthOf(character)) < 0) break;
    kept += character;
  }
  return `${kept}…${kept.search(placeholders) < 0 ? '' : '\uFDD0'}`;
}

/** Wraps the text between words, into lines of at most `width` columns. */
export function folded(text: string, width: number): string[] {
  const lines: string[] = [];
  for (const word of text.trim().split(/ +/)) {
    const last = lines.at(-1);
    if (last !== undefined && widthOf(`${last} ${word}`) <= width)
      lines[lines.length - 1] = `${last} ${word}`;
    else lines.push(word);
  }
  return lines;
}

/** The value of a table cell. Numbers are right-aligned, lists are joined, and other objects are shown as JSON. */
export type Cell = string | number | boolean | null | undefined | object;

function cellText(cell: Cell): string {
  if (cell === null || cell === undefined) return '-';
  if (typeof cell === 'string') return cell;
  if (typeof cell === 'number')
    return Number.isInteger(cell) || cell >= 1000 ? countText(cell) : String(Number(cell.toPrecision(4)));
  if (typeof cell === 'boolean') return cell ? 'yes' : 'no';
  return Array.isArray(cell) ? cell.map(cellText).join(', ') || '-' : JSON.stringify(cell);
}

/** Maps each heading to the function that gives its cell. */
export type Columns<Row> = Readonly<Record<string, (row: Row) => Cell>>;

const columnMin = 8;

/** Shortens the widest columns until the table fits. The first column identifies the row, so it is shortened last. */
export function tableText<Row>(rows: readonly Row[], columns: Columns<Row>, width = Infinity): string {
  const cells = rows.map((row) => Object.values(columns).map((cell) => cell(row)));
  const texts = [Object.keys(columns), ...cells.map((row) => row.map((cell) => oneLine(cellText(cell))))];
  const widths = texts[0]!.map((_, at) =>
    Math.min(
      width,
      texts.reduce((most, row) => Math.max(most, widthOf(row[at]!)), 0),
    ),
  );
  for (let over = widths.reduce((sum, columnWidth) => sum + columnWidth + 2, -2) - width; over > 0; over--) {
    const widest = Math.max(...widths.slice(1));
    const at = widest > columnMin ? widths.indexOf(widest, 1) : widths.indexOf(Math.max(...widths));
    if (widths[at]! > 1) widths[at]!--;
  }
  const isNumber = widths.map((_, at) => cells.some((row) => typeof row[at] === 'number'));
  const padded = (text: string, at: number): string => {
    const shown = shortened(text, widths[at]!);
    const space = ' '.repeat(widths[at]! - widthOf(shown));
    return isNumber[at] === true ? `${space}${shown}` : `${shown}${space}`;
  };
  const [heading, ...lines] = texts.map((row) => row.map(padded).join('  ').trimEnd());
  return [dim(heading!), ...lines].join('\n');
}

/** One line for each name and value. Leaves out values that are undefined. */
export function fieldsText(fields: Readonly<Record<string, Cell>>): string {
  const entries = Object.entries(fields).filter(([, value]) => value !== undefined);
  const width = Math.max(...entries.map(([name]) => name.length));
  return entries
    .map(([name, value]) => `${dim(oneLine(name).padEnd(width))}  ${oneLine(cellText(value))}`)
    .join('\n');
}

/** The edit distance: the number of letters to add, remove or replace. Swapping two neighbors counts as one edit. */
function distance(a: string, b: string): number {
  const rows = [Array.from({ length: b.length + 1 }, (_, at) => at)];
  for (let i = 0; i < a.length; i++) {
    const above = rows[i]!;
    const row = [i + 1];
    for (let j = 0; j < b.length; j++) {
      const swapped = a[i] === b[j - 1] && a[i - 1] === b[j] ? rows[i - 1]![j - 1]! + 1 : Infinity;
      row.push(Math.min(row[j]! + 1, above[j + 1]! + 1, above[j]! + (a[i] === b[j] ? 0 : 1), swapped));
    }
    rows.push(row);
  }
  return rows[a.length]![b.length]!;
}

/** The name that a misspelled word probably means. Of equally near names, it prefers one of the same length. */
export function closest(word: string, names: readonly string[]): string | undefined {
  const cost = (name: string): number => distance(word, name) + (name.length === word.length ? 0 : 0.5);
  return names
    .filter((name) => distance(word, name) <= Math.min(2, name.length - 1))
    .toSorted((a, b) => cost(a) - cost(b))[0];
}

export const upgradeText = ({ clusterVersion, newestVersion, olderProcesses }: Upgrade): string =>
  `upgrade from version ${clusterVersion} to ${newestVersion}: ` +
  (olderProcesses === 0
    ? 'all processes are upgraded; end it with pgquorum versions raise'
    : `${olderProcesses} of the processes ${olderProcesses === 1 ? 'is' : 'are'} not upgraded yet`);
