/** The environment variables that change a test run. docs/internals/testing.md describes them. */
import { randomInt } from 'node:crypto';

function choiceOf<const Choice extends string>(name: string, choices: readonly Choice[]): Choice | undefined {
  const text = process.env[name];
  const choice = choices.find((known) => known === text);
  if (text && choice === undefined)
    throw new Error(`${name} is "${text}", but must be ${choices.join(' or ')}`);
  return choice;
}

function numberOf(name: string, text = process.env[name]): number | undefined {
  if (!text) return undefined;
  if (!/^\d+$/.test(text)) throw new Error(`${name} is "${text}", but must be a whole number`);
  return Number(text);
}

const size = choiceOf('PGQUORUM_TEST_SIZE', ['brief', 'long']);
export const isLong = size === 'long';

/** Returns how many of its random histories a test plays. `npm test` plays a fifth, and any other run plays all. */
export const histories = (all: number): number => (size === 'brief' ? Math.ceil(all / 5) : all);

const [seedText, drawText] = process.env['PGQUORUM_TEST_SEED']?.split(':') ?? [];

/** Returns the seed that was asked for, or else the usual one. Without one, and in the long form, the seed is new. */
export const seedOr = (usual?: number): number =>
  numberOf('PGQUORUM_TEST_SEED', seedText) ?? (isLong || usual === undefined ? randomInt(2 ** 31) : usual);

export const askedRuns = numberOf('PGQUORUM_TEST_RUNS');
export const askedSeconds = numberOf('PGQUORUM_TEST_SECONDS');
/** A printed configuration (test/harness/draw.ts). It follows the seed after a colon, and replaces the seed's own. */
export const askedDraw = drawText;
export const askedLog = choiceOf('PGQUORUM_TEST_LOG', ['wal', 'kafka']);
export const keepsFiles = choiceOf('PGQUORUM_TEST_KEEP', ['0', '1']) === '1';
export const writesFiles = choiceOf('PGQUORUM_TEST_WRITE', ['0', '1']) === '1';

/** The programs, faults and kinds of statements that tests leave out. */
export const skipped: ReadonlySet<string> = new Set(
  process.env['PGQUORUM_TEST_SKIP']?.split(';').map((name) => name.trim()),
);

/** How long a test waits for a condition. Nobody watches CI, and a slow machine must not make it fail. */
export const waitMs = numberOf('PGQUORUM_TEST_WAIT_MS') ?? (process.env['CI'] ? 300_000 : 30_000);
