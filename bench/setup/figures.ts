/** Summarizes several rounds, prints the figures, judges their limits and goals, and records them on request. */
import { execFileSync } from 'node:child_process';
import { existsSync, mkdirSync, readFileSync, writeFileSync } from 'node:fs';
import { availableParallelism } from 'node:os';
import { basename, join } from 'node:path';
import { inspect } from 'node:util';
import { packageVersion, projectRoot } from '#core/platform/config/project-root.ts';

export function quantile(values: readonly number[], part: number): number {
  const sorted = [...values].sort((a, b) => a - b);
  return sorted[Math.min(sorted.length - 1, Math.floor(sorted.length * part))]!;
}

export function median(values: readonly number[]): number {
  const sorted = [...values].sort((a, b) => a - b);
  const middle = sorted.length >> 1;
  return sorted.length % 2 === 1 ? sorted[middle]! : (sorted[middle - 1]! + sorted[middle]!) / 2;
}

export const rate = (count: number, ms: number): number => (count * 1000) / ms;

export const whole = (value: number): string => Math.round(value).toLocaleString('en');

/** A threshold applies to a ratio, because times and rates differ too much between machines. */
export type Threshold = { readonly atLeast: number } | { readonly atMost: number };

export interface Targets {
  /** Guards against a regression: the benchmark fails if it is missed. It leaves room for noise. */
  readonly limit?: Threshold | undefined;
  /** We aim for this value. If the benchmark misses it, it says so and still passes. */
  readonly goal?: Threshold | undefined;
}

export interface Figure extends Targets {
  readonly name: string;
  /** The measured value with its unit. */
  readonly value: string;
  /** The ratio to the baseline of the same run. `against` names the baseline. */
  readonly ratio?: number;
  readonly against?: string;
}

export interface RecordedFigure extends Figure {
  readonly title: string;
  /** Only a figure that was kept from an earlier run has these two. */
  readonly commit?: string;
  readonly day?: string;
}

export interface Result {
  readonly version: string;
  readonly commit: string;
  readonly day: string;
  readonly figures: readonly RecordedFigure[];
}

/** A figure also misses a threshold if its ratio could not be measured. */
export function misses(figure: Figure, target: keyof Targets): boolean {
  const { ratio = NaN, [target]: threshold } = figure;
  if (threshold === undefined) return false;
  if (!Number.isFinite(ratio)) return true;
  return 'atLeast' in threshold ? ratio < threshold.atLeast : ratio > threshold.atMost;
}

function verdictOf(figure: Figure, target: keyof Targets): string[] {
  const threshold = figure[target];
  if (threshold === undefined) return [];
  const text = 'atLeast' in threshold ? `at least ${threshold.atLeast}` : `at most ${threshold.atMost}`;
  return [`${target} ${misses(figure, target) ? 'MISSED' : 'met'}: ${text}`];
}

export function lineOf(figure: Figure): string {
  const { name, value, ratio, against } = figure;
  const compared = ratio === undefined ? '' : `${ratio.toFixed(2)} of ${against}`;
  const verdicts = [...verdictOf(figure, 'limit'), ...verdictOf(figure, 'goal')].join('; ');
  return `${name.padEnd(44)} ${value.padStart(25)}  ${compared.padEnd(25)} ${verdicts}`.trimEnd();
}

let label = '';

let lastTitle = '';

const shown: RecordedFigure[] = [];

const skippedTitles: string[] = [];

/** Adds a setting to all titles, so that no figure is printed without it. */
export function labelTitles(setting: string): void {
  label = ` (${setting})`;
}

export function title(about: string): void {
  lastTitle = about + label;
  process.stdout.write(`\n${lastTitle}\n${'-'.repeat(lastTitle.length)}\n`);
}

export function say(text: string): void {
  process.stdout.write(`${text}\n`);
}

export function show(figure: Figure): void {
  shown.push({ title: lastTitle, ...figure });
  say(lineOf(figure));
  // A run that fails later, or is interrupted, keeps its earlier figures.
  if (process.env['BENCH_RECORD'] === '1') record();
}

/** Returns the ms that the work takes. */
export async function timed(work: () => Promise<unknown>): Promise<number> {
  const began = performance.now();
  await work();
  return performance.now() - began;
}

/**
 * Runs a part of a long benchmark under its title. If it fails, the benchmark fails, but its later parts still run. A
 * part that is not chosen keeps the figures that were recorded under its title.
 */
export async function phase(
  about: string,
  work: () => Promise<void>,
  { isChosen = true } = {},
): Promise<void> {
  if (!isChosen) {
    skippedTitles.push(about + label);
    return;
  }
  title(about);
  try {
    say(`  this took ${whole((await timed(work)) / 1000)} s`);
  } catch (cause) {
    process.exitCode = 1;
    say(`failed: ${about}: ${inspect(cause)}`);
  }
}

/** Sets the exit code if a limit is missed, or if no figure has one. Returns the reasons. */
export function judge(figures: readonly Figure[]): string[] {
  const reasons = figures.some(({ limit }) => limit !== undefined)
    ? figures.filter((figure) => misses(figure, 'limit')).map(lineOf)
    : [
        'no limit was judged: the chosen variants have none, or lack their baseline. Run the default variants.',
      ];
  if (reasons.length > 0) process.exitCode = 1;
  return reasons;
}

export function finish(): void {
  for (const figure of shown) if (misses(figure, 'goal')) say(`missed its goal: ${figure.name}`);
  for (const reason of judge(shown)) say(`failed: ${reason}`);
  if (process.env['BENCH_RECORD'] === '1') record();
}

/** The figures of an earlier result that have one of these titles. Each says when it was measured. */
export const keptFigures = ({ commit, day, figures }: Result, titles: readonly string[]): RecordedFigure[] =>
  figures.filter((figure) => titles.includes(figure.title)).map((figure) => ({ commit, day, ...figure }));

/** These variables name programs or choose the output. All others that begin with BENCH_ change the measurement. */
const unrecorded = /^BENCH_(INDEX|MANUAL|PROFILE|RECORD|WEAVIATE|WEAVIATE_BIN)$/;

/** The result that this run replaces, or null if there was none. It is read before the first figure is recorded. */
let earlier: Result | null | undefined;

/** Keeps the figures in bench/results. The table of bench/README.md and the chart of the README are made from them. */
function record(): void {
  const folder = join(projectRoot, 'bench/results');
  const bench = basename(process.argv[1]!, '.bench.js');
  // A benchmark that ignores BENCH_INDEX has no label.
  const hasNoIndex = label !== '' && process.env['BENCH_INDEX'] === 'none';
  const file = join(folder, hasNoIndex ? `${bench}.no-index.json` : `${bench}.json`);
  if (earlier === undefined)
    earlier = existsSync(file) ? (JSON.parse(readFileSync(file, 'utf8')) as Result) : null;
  const kept = earlier?.version === packageVersion() ? keptFigures(earlier, skippedTitles) : [];
  const settings = Object.entries(process.env).filter(
    ([name]) => name.startsWith('BENCH_') && !unrecorded.test(name),
  );
  const git = ['describe', '--always', '--abbrev=8'];
  const result = {
    version: packageVersion(),
    commit: execFileSync('git', git, { cwd: projectRoot, encoding: 'utf8' }).trim(),
    day: new Date().toISOString().slice(0, 10),
    cores: availableParallelism(),
    settings: Object.fromEntries(settings),
    variants: process.argv.slice(2),
    figures: [...shown, ...kept],
  };
  mkdirSync(folder, { recursive: true });
  writeFileSync(file, `${JSON.stringify(result, null, 2)}\n`);
}

/** The number of rounds of each measurement. BENCH_ROUNDS sets it. */
export const rounds = size('ROUNDS', 3);

/** A size that the environment variable BENCH_<name> can set. */
export function size(name: string, otherwise: number): number {
  const value = Number(process.env[`BENCH_${name}`] ?? otherwise);
  if (!Number.isInteger(value) || value < 1)
    throw new Error(`BENCH_${name} is ${process.env[`BENCH_${name}`]}: a whole number from 1 is needed`);
  return value;
}

/** If set, benchmarks use their large sizes and all their variants, which take many minutes. */
export const full = process.env['BENCH_FULL'] === '1';

/** Returns the variants that the command line names. Otherwise returns all, but `onlyFull` only with BENCH_FULL. */
export function chosen<T extends string>(
  all: readonly T[],
  onlyFull: readonly NoInfer<T>[] = [],
): readonly T[] {
  const named = process.argv.slice(2);
  const known: readonly string[] = all;
  const unknown = named.filter((name) => !known.includes(name));
  if (unknown.length > 0) throw new Error(`there is no ${unknown.join(', ')}; there are ${known.join(', ')}`);
  return all.filter((name) => (named.length > 0 ? named.includes(name) : full || !onlyFull.includes(name)));
}
