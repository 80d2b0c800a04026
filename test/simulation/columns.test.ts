/** Counters and merged columns in histories with deletes, inserts of the same key and restored nodes. */
import { expect, test } from '@jest/globals';
import { askedRuns, seedOr } from '#testing/variables.ts';
import { MergingWorld } from './columns/world.ts';

const firstSeed = seedOr(1);
const runs = askedRuns ?? 2000;

test('all nodes stop merging and are equal, each increment counts once, and nothing is lost in silence', () => {
  const happened = new Map<string, number>();
  for (let seed = firstSeed; seed < firstSeed + runs; seed++) {
    const world = new MergingWorld(seed);
    const wrong = world.run();
    expect(
      wrong.length === 0 ? '' : [`PGQUORUM_TEST_SEED=${seed}`, ...world.trace, ...wrong].join('\n'),
    ).toBe('');
    for (const [what, count] of Object.entries(world.counts))
      happened.set(what, (happened.get(what) ?? 0) + Math.sign(count));
  }
  expect([...happened].filter(([, histories]) => histories < runs / 20)).toEqual([]);
});
