/**
 * Runs the product's code for writes and reads by id on nodes in memory, with several gateways and a virtual clock
 * (docs/internals/simulation.md).
 *
 *   PGQUORUM_TEST_SEED=<seed>    the seed of the first history. By default the histories are always the same; the long
 *                                form uses new ones each time
 *   PGQUORUM_TEST_RUNS=<number>  how many histories
 */
import { randomInt } from 'node:crypto';
import { expect, test } from '@jest/globals';
import { playHistory } from './requests/history.ts';

const isLong = process.env['PGQUORUM_TEST_LONG'] === '1';
const firstSeed = Number(process.env['PGQUORUM_TEST_SEED'] ?? (isLong ? randomInt(2 ** 31) : 1));
const runs = Number(process.env['PGQUORUM_TEST_RUNS'] ?? (isLong ? 20_000 : 40));

test('under partitions, crashes, lost answers and wrong clocks, requests keep their guarantees', async () => {
  const happened = new Set<string>();
  for (let seed = firstSeed; seed < firstSeed + runs; seed++) {
    const { violations, counts, trace } = await playHistory(seed).catch((cause: unknown) => {
      throw new Error(`PGQUORUM_TEST_SEED=${seed}: ${String(cause)}`, { cause });
    });
    if (violations.length > 0) process.stderr.write(`${trace.join('\n')}\n`);
    expect({ seed, violations }).toEqual({ seed, violations: [] });
    for (const what of Object.keys(counts)) happened.add(what);
  }
  const hard = ['write_outcome_unknown', 'consistency_not_met', 'replicas_unavailable', 'version_mismatch'];
  if (runs >= 40) expect([...happened]).toEqual(expect.arrayContaining(hard));
}, 36_000_000);

test('the same seed gives the same history', async () => {
  expect(await playHistory(firstSeed)).toEqual(await playHistory(firstSeed));
});
