/**
 * Plays thousands of random histories of a Raft group.
 *
 *   PGQUORUM_TEST_SEED=<seed>    the seed of the first history, as a failure prints it. The long form begins with a new
 *                                one each time
 */
import { test } from '@jest/globals';
import { World } from '#core/raft/core/simulation/world.testing.ts';
import { askedRuns, histories, isLong, seedOr } from '#testing/variables.ts';
import { Prng } from './prng.ts';

const first = seedOr(100_000);
const count = askedRuns ?? (isLong ? 100_000 : histories(5_000));

test(`one leader in a term, and nothing committed is lost: ${count} histories`, () => {
  for (let seed = first; seed < first + count; seed += 1) {
    const world = new World(new Prng(seed));
    try {
      world.run(1_500);
      world.recover();
    } catch (error) {
      throw new Error(`PGQUORUM_TEST_SEED=${seed}`, { cause: error });
    }
  }
});
