/**
 * Plays random histories of a Raft group (simulation/world.testing.ts). test/simulation/consensus.test.ts plays
 * many more.
 */
import { expect, test } from '@jest/globals';
import { Prng } from '../../../../../test/simulation/prng.ts';
import { World } from './simulation/world.testing.ts';

const seeds = Array.from({ length: 150 }, (_, at) => 4_711 + at);

test('whatever gets lost, there is one leader in a term, and what is committed stays', () => {
  let committed = 0;
  let reads = 0;
  let resumed = 0;
  for (const seed of seeds) {
    const world = new World(new Prng(seed));
    try {
      world.run(1_500);
      world.recover();
    } catch (error) {
      throw new Error(`seed ${seed}`, { cause: error });
    }
    committed += world.committed;
    reads += world.confirmedReads;
    resumed += world.resumed;
  }
  // Checks that the histories had enough commits, reads and resumed nodes to prove something.
  expect(committed).toBeGreaterThan(10 * seeds.length);
  expect(reads).toBeGreaterThan(seeds.length);
  expect(resumed).toBeGreaterThan(seeds.length / 10);
});

test('nodes that take part with an old backup, and ask nobody, vote twice in a term', () => {
  const votesTwice = (seed: number): boolean => {
    try {
      new World(new Prng(seed), { asks: false }).run(1_500);
      return false;
    } catch (error) {
      return /^node \d votes for \d and \d in term/.test((error as Error).message);
    }
  };
  expect(Array.from({ length: 2_000 }, (_, seed) => seed).some(votesTwice)).toBe(true);
});
