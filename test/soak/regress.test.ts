/**
 * `npm run regress`: plays the regression suites of Postgres and pgvector through the SQL port, which takes hours.
 * scripts/dev.mjs reads the options, and docs/internals/testing.md describes them.
 */
import { execFileSync } from 'node:child_process';
import { existsSync, readFileSync, writeFileSync } from 'node:fs';
import { join, resolve } from 'node:path';
import { expect, test } from '@jest/globals';
import { projectRoot } from '#core/platform/config/project-root.ts';
import { classes } from '../regress/answers.ts';
import { fileNames, modes, scriptOf, stepsOf, takesKeys } from '../regress/files.ts';
import { Player, type Pace } from '../regress/player.ts';
import { pageOf, readResults, shareOf, writeResult, type Play, type Result } from '../regress/results.ts';
import { fetchSuites } from '../regress/sources.ts';

interface Options extends Pace {
  readonly files: readonly string[];
  readonly results: string;
  readonly sources?: string;
  readonly mode?: string;
  readonly again?: 'faulty' | 'unequal' | 'outdated' | 'all';
  readonly jobs: string;
  readonly page?: boolean;
}

const options = JSON.parse(process.env['REGRESS_OPTIONS']!) as Options;
const commit = execFileSync('git', ['describe', '--always', '--dirty'], { encoding: 'utf8' }).trim();
const weekMs = 7 * 24 * 3_600_000;
const print = (line: string): void => void process.stderr.write(`${line}\n`);

async function sourcesFolder(): Promise<string> {
  if (options.sources !== undefined) return resolve(options.sources);
  const found = await fetchSuites();
  if (found.kind === 'unavailable') throw new Error(`${found.reason}. Name a folder with --sources.`);
  return found.folder;
}

/** The files with the most schema changes come first, and those with added keys, because they find the most. */
function allPlays(sources: string): Play[] {
  const changesIn = (file: string) => scriptOf(sources, file).match(/^(create|alter|drop)\b/gim)?.length ?? 0;
  const changes = new Map(fileNames(sources).map((file) => [file, changesIn(file)]));
  const files = [...changes.keys()].toSorted((a, b) => changes.get(b)! - changes.get(a)!);
  return modes.flatMap((mode) =>
    files.filter((file) => mode === 'unchanged' || takesKeys(sources, file)).map((file) => ({ file, mode })),
  );
}

function isDue(result: Result | undefined): boolean {
  if (result === undefined) return true;
  switch (options.again) {
    case undefined:
      return false;
    case 'faulty':
      return result.faults.length > 0;
    case 'unequal':
      return (
        result.faults.length > 0 || result.differences.some((one) => classes[one.class].counts === 'unequal')
      );
    case 'outdated':
      return result.commit !== commit;
    case 'all':
      return true;
  }
}

/** Plays from the queue until it is empty. Returns the plays that could not be judged, which have no result. */
async function work(sources: string, queue: Play[]): Promise<string[]> {
  const pace = { consistency: options.consistency, permit: options.permit };
  let play: Play | undefined;
  try {
    await using player = new Player(pace);
    while ((play = queue.shift()) !== undefined) {
      const beganMs = performance.now();
      const name = `${play.file}, ${play.mode}`;
      const outcome = await player.play(stepsOf(sources, play.file, play.mode)!, ({ kind, line, why }) =>
        print(`${name}: ${kind} at ${line === 0 ? 'the end' : `line ${line}`}: ${why.slice(0, 1000)}`),
      );
      const seconds = Math.round((performance.now() - beganMs) / 1000);
      writeResult(options.results, { ...play, ...pace, commit, seconds, ...outcome });
      const faults = [...Map.groupBy(outcome.faults, ({ kind }) => kind)].map(
        ([kind, { length }]) => `; ${kind}: ${length}`,
      );
      print(`${name}: ${shareOf([outcome])} equal, in ${seconds} s${faults.join('')}; ${queue.length} left`);
    }
    return [];
  } catch (cause) {
    const failure = `${play?.file}, ${play?.mode}: not judged: ${(cause as Error).stack}`;
    print(failure);
    return [failure, ...(await work(sources, queue))];
  }
}

test(
  'each statement of the suites is replicated, refused, or reported as local',
  async () => {
    const sources = await sourcesFolder();
    const plays = allPlays(sources);
    expect(options.files.filter((name) => !plays.some(({ file }) => file === name))).toEqual([]);
    const named = options.files.flatMap((name) => plays.filter(({ file }) => file === name));
    const chosen = (named.length > 0 ? named : plays).filter(({ mode }) => mode === (options.mode ?? mode));
    const resultOf = (results: readonly Result[], play: Play) =>
      results.find(({ file, mode }) => file === play.file && mode === play.mode);
    const earlier = readResults(options.results);
    const queue = options.page ? [] : chosen.filter((play) => isDue(resultOf(earlier, play)));
    const unjudged = await Promise.all(
      Array.from({ length: Number(options.jobs) }, () => work(sources, queue)),
    );

    const results = readResults(options.results);
    print(`${shareOf(results)} statements are equal, in ${results.length} of ${plays.length} plays`);
    if (options.page || (named.length === 0 && results.length === plays.length)) {
      const versions = join(sources, 'versions');
      const names = existsSync(versions) ? readFileSync(versions, 'utf8') : 'a folder that was given';
      writeFileSync(join(projectRoot, 'docs/reference/postgres-suite.md'), pageOf(results, plays, names));
    }
    const faulty = options.page ? [] : chosen.filter((play) => resultOf(results, play)?.faults.length);
    expect([...unjudged.flat(), ...faulty.map(({ file, mode }) => `${file}, ${mode}`)]).toEqual([]);
  },
  weekMs,
);
