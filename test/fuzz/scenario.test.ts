import { describe, expect, test } from '@jest/globals';
import { columnTypes } from './column-types.ts';
import { nodeCount, Scenario } from './scenario.ts';

const none: ReadonlySet<string> = new Set();
const seeds = Array.from({ length: 150 }, (_, at) => at);

const transactions = (scenario: Scenario) =>
  seeds.slice(0, 50).map((at) => scenario.transaction(0, at, scenario.tables));

describe('a scenario', () => {
  test('is the same for the same seed, and another one for the next', () => {
    const texts = [5, 5, 6].map((seed) => {
      const scenario = new Scenario({ seed, without: none });
      return JSON.stringify([scenario.tables, transactions(scenario)]);
    });
    expect(texts[0]).toBe(texts[1]);
    expect(texts[0]).not.toBe(texts[2]);
  });

  test('without a kind of statement has all others as before', () => {
    const [all, reduced] = [none, new Set(['truncate', 'merge'])].map((without) =>
      transactions(new Scenario({ seed: 7, without })),
    );
    const kept = all!.map((transaction) => ({
      ...transaction,
      steps: transaction.steps.filter(({ kind }) => kind !== 'truncate' && kind !== 'merge'),
    }));
    expect(reduced).toEqual(kept);
    expect(reduced).not.toEqual(all);
  });

  test('has every column type and every form of constraint in one of many seeds', () => {
    const features = new Set(
      seeds.flatMap((seed) =>
        new Scenario({ seed, without: none }).tables.flatMap((table) => table.features),
      ),
    );
    for (const type of Object.keys(columnTypes)) expect(features).toContain(type);
    for (const feature of [
      'composite key',
      'long text key',
      'deferrable constraint',
      'exclusion constraint',
      'on delete set null',
      'on update cascade',
      'trigger that writes elsewhere',
      'missing on other nodes',
      'partitioned',
      'toasted vector',
      'toasted text',
    ])
      expect(features).toContain(feature);
  });

  test('writes tables with constraints across rows on one node only', () => {
    for (const seed of seeds.slice(0, 20)) {
      const scenario = new Scenario({ seed, without: none });
      const strict = scenario.tables.filter(({ slot }) => slot !== null);
      for (const { node, steps } of transactions(scenario))
        for (const { sql } of steps)
          for (const { name, writer } of strict)
            if (new RegExp(`(into|update|from|truncate|copy) public\\.${name}\\b`).test(sql))
              expect(node).toBe(writer);
      expect(strict.every(({ writer }) => writer !== null && writer < nodeCount)).toBe(true);
    }
  });
});
