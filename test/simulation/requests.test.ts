/**
 * Runs the product's code for writes, reads by id and transactions on nodes in memory, with several gateways and a
 * virtual clock (docs/internals/simulation.md).
 *
 *   PGQUORUM_TEST_SEED=<seed>    the seed of the first history. By default the histories are always the same; the long
 *                                form uses new ones each time
 *   PGQUORUM_TEST_RUNS=<number>  how many histories
 */
import { expect, test } from '@jest/globals';
import { askedDraw, askedRuns, histories, isLong, seedOr } from '#testing/variables.ts';
import {
  draw,
  notSimulated,
  parseConfiguration,
  printConfiguration,
  shrink,
  type Configuration,
} from '../harness/draw.ts';
import { Bank } from './requests/bank.ts';
import { Demands } from './requests/demands.ts';
import { Fields } from './requests/fields.ts';
import { playHistory, type WorkloadClass } from './requests/history.ts';
import { Rows } from './requests/rows.ts';
import { ruleOf } from './shrink.ts';

const firstSeed = seedOr(1);

/** Plays the histories of a workload. Each event in `hard` must occur in at least one of them. */
async function play(
  workload: WorkloadClass,
  usualRuns: number,
  hard: readonly string[],
  drawn?: Configuration,
): Promise<void> {
  const runs = askedRuns ?? (isLong ? 10_000 : usualRuns);
  const happened = new Set<string>();
  for (let seed = firstSeed; seed < firstSeed + runs; seed++) {
    const { violations, counts, trace } = await playHistory(workload, seed, drawn).catch((cause: unknown) => {
      throw new Error(`PGQUORUM_TEST_SEED=${seed}: ${String(cause)}`, { cause });
    });
    if (violations.length > 0) process.stderr.write(`${trace.join('\n')}\n`);
    expect({ seed, violations }).toEqual({ seed, violations: [] });
    for (const what of Object.keys(counts)) happened.add(what);
  }
  if (runs >= usualRuns) expect([...happened]).toEqual(expect.arrayContaining([...hard]));
}

test('under partitions, crashes, lost answers and wrong clocks, requests keep their guarantees', async () => {
  await play(Rows, 40, [
    'write_outcome_unknown',
    'consistency_not_met',
    'replicas_unavailable',
    'version_mismatch',
    'degraded',
  ]);
}, 36_000_000);

test('under the same faults, transactions are atomic, lose no update, and commit once', async () => {
  const byRecovery = ['committed', 'aborted', 'redone'].map((what) => `${what} by recovery`);
  await play(Bank, 15, [
    ...byRecovery,
    'takeover',
    'hand-over',
    'commit on several nodes',
    'repeated commit',
  ]);
}, 36_000_000);

test('under these faults, a write is on as many disks and in as many zones as it has asked for', async () => {
  const faults = 'region cut off,server killed,replicator killed,connections reset';
  const hard = ['consistency_not_met', 'replicas_unavailable', 'degraded', 'transaction'];
  await play(Demands, 30, hard, parseConfiguration(`created/upserts/${faults}/demands`));
}, 36_000_000);

/** Another configuration changes the timing of a history, so it gets several seeds to break the same rule. */
async function breaksAgain(
  workload: WorkloadClass,
  violation: string,
  seed: number,
  smaller: Configuration,
): Promise<boolean> {
  for (let attempt = 0; attempt < 30; attempt++) {
    const { violations } = await playHistory(workload, seed + attempt, smaller);
    if (violations.some((found) => ruleOf(found) === ruleOf(violation))) return true;
  }
  return false;
}

test('with drawn features, writers and faults, no acknowledged field is lost in silence', async () => {
  const runs = askedRuns ?? (isLong ? 10_000 : histories(200));
  for (let seed = firstSeed; seed < firstSeed + runs; seed++) {
    const drawn = askedDraw ? parseConfiguration(askedDraw) : draw(seed, notSimulated);
    // The other workloads take ten times as long. They use only the drawn faults.
    const longer = drawn.writers.includes('transactions') ? Bank : Rows;
    const workload = seed % 20 === 0 ? longer : Fields;
    const { violations, trace } = await playHistory(workload, seed, drawn);
    if (violations.length > 0) {
      const needed = await shrink(drawn, (smaller) => breaksAgain(workload, violations[0]!, seed, smaller));
      process.stderr.write(`${trace.join('\n')}\nneeds ${printConfiguration(needed)}\n`);
    }
    expect({ seed, violations }).toEqual({ seed, violations: [] });
  }
}, 36_000_000);

test('the same seed gives the same history', async () => {
  for (const workload of [Rows, Bank])
    expect(await playHistory(workload, firstSeed)).toEqual(await playHistory(workload, firstSeed));
});
