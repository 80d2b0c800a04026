/**
 * Simulates the production code for local writes, the join of capture, deltas, merge and plan with a seed. Nodes write,
 * delete, change keys, leave wide columns alone, retry requests on other nodes, restore and resolve. Edges overtake
 * each other, repeat changes, wait for bases, park transactions and fetch states. Nodes are cut off or lost, and clocks
 * are wrong. model.ts is the simple model, and checks.ts has the conditions that must be true.
 *
 *   PGQUORUM_TEST_SEED=<seed>    the seed of the first history, as printed by a failure. By default the
 *                                histories are always the same; the long form uses new ones each time
 *   PGQUORUM_TEST_RUNS=<number>  how many histories
 *
 * Faults that this test finds: those around the production code are in message.ts, and the last tests in this file try
 * them each time. The following faults in the production code were tried by hand. Each was found within 8,000 histories
 * and shrunk to 2-10 steps:
 * - version.ts: versions with equal hlcs count as equal, so the first one to arrive stays.
 * - clock.ts: `covers` is strict, or `join` keeps the entries of the left side.
 * - hlc.ts: a write uses the wall clock, although the version that it replaces is ahead of it.
 * - local-write.ts: the clock of a write is derived from the clock of the winner, not from everything that was seen.
 * - merge.ts: a version is dropped only if an existing version covers it, so a repeated one comes back; repeated writes
 *   of a request stay open; or the lesser write of a request is kept.
 * - plan.ts: the fast path ignores losers, here or in the incoming state, or does not join `seen`; no record is
 *   created; or none is superseded.
 * - model/changes/conflict-record.ts: a record goes back to open, or of two final states the one that arrives later
 *   stays.
 */
import { describe, expect, test } from '@jest/globals';
import { askedRuns, histories, seedOr } from '#testing/variables.ts';
import { Violation } from './checks.ts';
import { makeHistory, type History, type Step } from './history.ts';
import { faults as allFaults, type Fault } from './message.ts';
import { shrink } from './shrink.ts';
import { World } from './world.ts';

const runsDefault = histories(3_500);
const sameSeed = 4_711_000;
const firstSeed = seedOr(sameSeed);
const runs = askedRuns ?? runsDefault;

interface Failure {
  readonly error: Error;
  readonly trace: readonly string[];
}

function play(history: History, faults: ReadonlySet<Fault> = new Set()): Failure | null {
  const world = new World(history, faults);
  try {
    world.run(history.steps);
    return null;
  } catch (error) {
    return { error: error as Error, trace: world.trace };
  }
}

/** The text of a failure: the seed, and the shortest history that fails in the same way. */
function report(history: History): string {
  const short = shrink(history, (shorter) => play(shorter) !== null);
  const { error, trace } = play(short)!;
  const how = error instanceof Violation ? error.message : (error.stack ?? error.message);
  return [
    `PGQUORUM_TEST_SEED=${history.seed} PGQUORUM_TEST_RUNS=1`,
    `${short.nodes} nodes, ${short.steps.length} of ${history.steps.length} steps:`,
    ...trace.map((line) => `  ${line}`),
    how,
  ].join('\n');
}

test('in any order, with repeats, loss and clock errors, all nodes end with equal rows, versions and conflicts', () => {
  process.stdout.write(`simulation: ${runs} histories from PGQUORUM_TEST_SEED=${firstSeed}\n`);
  for (let run = 0; run < runs; run += 1) {
    const history = makeHistory(firstSeed + run);
    if (play(history) !== null) throw new Error(report(history));
  }
});

/**
 * This happens once in hundreds of thousands of histories. A row with CRDT fields is deleted everywhere and purged on
 * all nodes except one. On that node, a call restored one of its versions just before. Then a node that had purged the
 * row inserts it again, before it receives the restored version.
 */
test('an insert takes the place of incarnations that were purged and are restored elsewhere', () => {
  const insert = (node: number): Step => ({
    kind: 'write',
    node,
    writes: [{ key: 0, deleted: false, request: null }],
  });
  const world = new World({ nodes: 2, keys: 1, oneWriter: false });
  world.run([
    insert(0),
    insert(1),
    { kind: 'operate', node: 1, key: 0, pick: 0 },
    { kind: 'purge', rounds: 3, synced: true, node: 0, key: 0, raise: 2, deletes: 1 },
    { kind: 'restore', node: 1, pick: 0 },
    insert(0),
  ]);
  expect(world.counts).toMatchObject({ purged: 1, restored: 1 });
});

test('a seed gives one history', () => {
  expect(makeHistory(42)).toEqual(makeHistory(42));
  expect(makeHistory(42)).not.toEqual(makeHistory(43));
});

test('the histories contain conflicts, repeated requests, calls, purges, deltas, fetches and lost nodes', () => {
  const counts = Array.from({ length: 500 }, (_, at) => {
    const history = makeHistory(firstSeed + at);
    const world = new World(history);
    world.run(history.steps);
    return world.counts;
  });
  const happened = Object.keys(counts[0]!).map((what) => [
    what,
    counts.filter((seedCounts) => seedCounts[what as keyof World['counts']] > 0).length >= 3,
  ]);
  expect(happened).toEqual(happened.map(([what]) => [what, true]));
});

describe('the checks notice', () => {
  /**
   * Few histories reveal these faults. To save time, the search skips this many seeds, up to one that once revealed the
   * fault.
   */
  const skipped: Partial<Record<Fault, number>> = {
    'request-lost-by-reread': 259,
    'requests-lost-by-copy': 1606,
    'tombstones-deleted-before-all-agree': 282,
    'parked-counts-for-purging': 585,
    'parked-counts-for-quorum': 138,
    'fetch-only-from-origin': 421,
    'fetch-from-replica-that-is-behind': 421,
  };
  test.each(allFaults)('%s', (fault) => {
    const found = Array.from({ length: 10_000 }, (_, at) => sameSeed + (skipped[fault] ?? 0) + at).find(
      (seed) => play(makeHistory(seed), new Set([fault])) !== null,
    );
    expect(found).toBeDefined();
    const short = shrink(makeHistory(found!), (history) => play(history, new Set([fault])) !== null);
    expect(short.steps.length).toBeLessThan(20);
  });
});
