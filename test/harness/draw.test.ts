import { expect, test } from '@jest/globals';
import {
  draw,
  faultNames,
  featuresOf,
  parseConfiguration,
  printConfiguration,
  shrink,
  usualSeed,
} from './draw.ts';

const drawn = Array.from({ length: 200 }, (_, seed) => draw(seed));

test('200 seeds have each fault, and each pair of features that pgquorum accepts', () => {
  expect(new Set(drawn.flatMap(({ faults }) => faults))).toEqual(new Set(faultNames));
  const pairsOf = (kind: string, features: readonly string[]) =>
    features.flatMap((first, at) => features.slice(at + 1).map((second) => `${kind} ${first} ${second}`));
  const met = new Set(
    drawn.flatMap(({ tables }) => tables.flatMap(({ kind, features }) => pairsOf(kind, features))),
  );
  const pairs = Object.entries(featuresOf).flatMap(([kind, features]) => pairsOf(kind, features));
  expect(pairs.filter((pair) => !met.has(pair))).toEqual(['created counters factor']);
});

test('the usual seed has the SQL port, a leased table, a failover and a move of the writer', () => {
  expect(printConfiguration(draw(usualSeed))).toMatch(/leased.*port.*writer killed ahead,writer moved/);
});

test('a seed and a printed configuration both repeat the configuration', () => {
  expect(draw(7)).toEqual(drawn[7]);
  expect(drawn.map(printConfiguration).map(parseConfiguration)).toEqual(drawn);
  expect(() => parseConfiguration('created+merged/sql')).toThrow('"merged" must be one of');
});

test('a failure shrinks to the elements that it needs', async () => {
  const failing = parseConfiguration(
    'created+large,attached+counters+merged+unique/sql,patches/resize,clock back/backups',
  );
  const smallest = await shrink(failing, (candidate) =>
    /counters.*unique.*clock/.test(printConfiguration(candidate)),
  );
  expect(printConfiguration(smallest)).toBe('attached+counters+unique/patches/clock back/');
});
