import { describe, expect, test } from '@jest/globals';
import * as fc from 'fast-check';
import { nodeParts, sum } from '../../model/placement/parts.ts';
import { relievedBy } from './load.ts';
import { measures, type PlanNode, type RebalancePlan } from './plan.ts';
import { planRebalance, replicasAfter, type PlanShard } from './balance.ts';

const node = (name: string, more: Partial<PlanNode> = {}): PlanNode => ({
  name,
  zone: 'z',
  weight: 1,
  state: 'up',
  ...more,
});
/** Each letter of a text is a replica. */
const shardsOn = (texts: readonly string[], more: readonly Partial<PlanShard>[] = []): PlanShard[] =>
  texts.map((text, shard) => ({
    collection: 'docs',
    shard,
    replicas: text.split(''),
    rows: 10,
    bytes: 1024,
    writesPerSecond: 0,
    readsPerSecond: 0,
    ...more[shard],
  }));
const stepsOf = ({ steps }: RebalancePlan): string[] =>
  steps.map(({ kind, shard, from, to }) => `${kind} ${shard} ${from}>${to}`);

/** Applies the steps, and checks that each is possible. */
function after(shards: readonly PlanShard[], { steps }: RebalancePlan): PlanShard[] {
  const now = [...shards];
  for (const step of steps) {
    const shard = now[step.shard]!;
    expect(step.replicas).toEqual(shard.replicas);
    expect(shard.replicas).toContain(step.from);
    expect(shard.replicas.includes(step.to)).toBe(step.kind === 'prefer');
    now[step.shard] = { ...shard, replicas: replicasAfter(shard.replicas, step) };
  }
  return now;
}

const held = (shards: readonly PlanShard[], name: string): PlanShard[] =>
  shards.filter(({ replicas }) => replicas.includes(name));

/** Shards at random places. The last nodes are often new, and hold nothing. */
const clusters = (nodes: fc.Arbitrary<Partial<PlanNode>>) =>
  fc
    .tuple(fc.array(nodes, { minLength: 3, maxLength: 9 }), fc.integer({ min: 1, max: 3 }), fc.nat(4))
    .chain(([nodeOptions, factor, empty]) => {
      const all = nodeOptions.map((options, at) => node(`n${at}`, options));
      const names = all.slice(0, Math.max(factor, all.length - empty)).map(({ name }) => name);
      const shard = fc.record({
        replicas: fc.shuffledSubarray(names, { minLength: factor, maxLength: factor }),
        bytes: fc.integer({ min: 0, max: 1_000_000 }),
        writesPerSecond: fc.nat(100),
        readsPerSecond: fc.nat(1000),
      });
      return fc.array(shard, { minLength: 1, maxLength: 60, size: 'max' }).map((shardOptions) => ({
        nodes: all,
        factor,
        shards: shardsOn(
          shardOptions.map(() => ''),
          shardOptions,
        ),
      }));
    });

describe('what a plan moves', () => {
  test('by count, it is the least that brings each node to within one shard of the average', async () => {
    await fc.assert(
      fc.property(clusters(fc.constant({})), ({ nodes, shards, factor }) => {
        const average = (shards.length * factor) / nodes.length;
        const counts = nodes.map(({ name }) => held(shards, name).length);
        const least = Math.max(
          sum(counts, (count) => Math.max(0, count - Math.ceil(average))),
          sum(counts, (count) => Math.max(0, Math.floor(average) - count)),
        );
        const plan = planRebalance({ by: 'count', nodes, shards });
        const now = after(shards, plan);
        expect(plan.steps).toHaveLength(least);
        for (const { name } of nodes) expect(Math.abs(held(now, name).length - average)).toBeLessThan(1);
        expect(planRebalance({ by: 'count', nodes, shards: now }).steps).toEqual([]);
      }),
      { numRuns: 300 },
    );
  });

  test('by bytes, it is at most 1.2 times what nodes have too much, and they end near the average', async () => {
    await fc.assert(
      fc.property(clusters(fc.constant({})), ({ nodes, shards, factor }) => {
        const average = (factor * sum(shards, ({ bytes }) => bytes)) / nodes.length;
        const over = (placed: readonly PlanShard[]): number[] =>
          nodes.map(({ name }) => sum(held(placed, name), ({ bytes }) => bytes) - average);
        const least = sum(over(shards), (bytes) => Math.max(0, bytes));
        const plan = planRebalance({ by: 'bytes', nodes, shards });
        expect(sum(plan.steps, ({ bytes }) => bytes)).toBeLessThanOrEqual(1.2 * least + 1);
        expect(plan.needed).toBeCloseTo(least, 1);
        const largest = Math.max(...shards.map(({ bytes }) => bytes));
        for (const bytes of over(after(shards, plan)))
          expect(Math.abs(bytes)).toBeLessThanOrEqual(2 * largest + 0.05 * average);
      }),
      { numRuns: 300 },
    );
  });

  const mixed = fc.record({
    zone: fc.constantFrom('x', 'y', 'z'),
    weight: fc.constantFrom(0.5, 1, 1, 4),
    state: fc.constantFrom('up', 'up', 'up', 'up', 'up', 'away', 'failed'),
  });

  test.each(measures)(
    'by %s, with zones, weights and failures, it stays within 1.2 and keeps the rules',
    async (by) => {
      await fc.assert(
        fc.property(clusters(mixed), ({ nodes, shards }) => {
          const named = (name: string): PlanNode => nodes.find((candidate) => candidate.name === name)!;
          const zones = (names: readonly string[]): number =>
            new Set(names.map((name) => named(name).zone)).size;
          const plan = planRebalance({ by, nodes, shards });
          const now = after(shards, plan);
          expect(plan.moved).toBeLessThanOrEqual(1.2 * plan.needed + 0.02);
          for (const step of plan.steps) {
            expect([named(step.from).state, named(step.to).state]).toEqual([
              step.cause === 'failure' ? 'failed' : 'up',
              'up',
            ]);
            if (step.cause !== 'failure')
              expect(zones(replicasAfter(step.replicas, step))).toBeGreaterThanOrEqual(zones(step.replicas));
          }
          const upZones = zones(nodes.filter(({ state }) => state === 'up').map(({ name }) => name));
          for (const { replicas } of now)
            if (replicas.every((name) => named(name).state === 'up'))
              expect(zones(replicas)).toBe(Math.min(replicas.length, upZones));
          for (const { name, after: shown } of plan.nodes) expect(shown.shards).toBe(held(now, name).length);
        }),
        { numRuns: 200 },
      );
    },
  );
});

test('shares follow the weights, but no node holds a shard twice, and a lone node holds all of its zone', () => {
  const parts = (nodes: PlanNode[], replicas: number): number[] =>
    [...nodeParts(nodes, replicas).values()].map((part) => Number(part.toFixed(3)));
  expect(parts([node('a'), node('b', { weight: 3 })], 1)).toEqual([0.25, 0.75]);
  expect(parts([node('a'), node('b'), node('c', { weight: 10 })], 2)).toEqual([0.5, 0.5, 1]);
  expect(parts([node('a'), node('b'), node('c'), node('d', { zone: 'y' })], 2)).toEqual([
    0.333, 0.333, 0.333, 1,
  ]);
});

test('a plan explains each step, and shows each node before and after', () => {
  const nodes = [node('a'), node('b', { weight: 3 })];
  expect(planRebalance({ by: 'count', nodes, shards: shardsOn(['a', 'a', 'b', 'b']) })).toMatchObject({
    summary: 'move 1 shard (1 KiB)',
    needed: 1,
    moved: 1,
    steps: [
      { reason: 'a has 2 shards, and its share is 1 shard; b has 2 shards, and its share is 3 shards' },
    ],
    nodes: [
      { name: 'a', share: 1, before: { shards: 2, bytes: 2048 }, after: { shards: 1, bytes: 1024 } },
      { name: 'b', share: 3, before: { shards: 2, primaryOf: 2 }, after: { shards: 3, primaryOf: 3 } },
    ],
    notes: [],
  });
});

test('by count, a new node gets shards of every collection', () => {
  const shards = shardsOn(
    ['a', 'a', 'a', 'a'],
    [{}, {}, { collection: 'big', bytes: 9999 }, { collection: 'big', bytes: 9999 }],
  );
  const { steps } = planRebalance({ by: 'count', nodes: [node('a'), node('b')], shards });
  expect(steps.map(({ collection }) => collection).toSorted()).toEqual(['big', 'docs']);
});

test('hot shards get other primaries, and move only if that is not enough', () => {
  const hot = [{ readsPerSecond: 100 }, { readsPerSecond: 100 }];
  const nodes = [node('a'), node('b')];
  const preferred = planRebalance({ by: 'load', nodes, shards: shardsOn(['ab', 'ab'], hot) });
  expect([stepsOf(preferred), preferred.moved]).toEqual([['prefer 0 a>b'], 0]);
  expect(stepsOf(planRebalance({ by: 'load', nodes, shards: shardsOn(['a', 'a', 'b'], hot) }))).toEqual([
    'move 0 a>b',
  ]);
});

describe('a rebalance by load starts by itself', () => {
  const reading = (...rates: number[]) => rates.map((readsPerSecond) => ({ readsPerSecond }));
  const relieved = (nodes: readonly PlanNode[], shards: readonly PlanShard[]): string | undefined => {
    const plan = planRebalance({ by: 'load', nodes, shards });
    expect(plan.steps).not.toEqual([]);
    return relievedBy(plan)?.name;
  };
  const nodes = [node('a'), node('b'), node('c')];

  test('if it takes a fifth of the load from the busiest node', () => {
    expect(relieved(nodes, shardsOn(['a', 'a'], reading(100, 30)))).toBe('a');
    expect(relieved(nodes, shardsOn(['a', 'a'], reading(100, 20)))).toBeUndefined();
  });

  test('not in an almost idle cluster', () => {
    expect(relieved(nodes, shardsOn(['a', 'a'], reading(4, 4)))).toBeUndefined();
  });

  test('not while a node with shards is away', () => {
    const away = [...nodes, node('d', { state: 'away' })];
    expect(relieved(away, shardsOn(['a', 'a', 'd'], reading(100, 100)))).toBeUndefined();
    expect(relieved(away, shardsOn(['a', 'a', 'b'], reading(100, 100)))).toBe('a');
  });

  test('for a shard that is hot by itself only if a stronger node can take it', () => {
    const shards = shardsOn(['ab', 'ba', 'ba'], reading(1000, 10, 10));
    expect(relievedBy(planRebalance({ by: 'load', nodes: nodes.slice(0, 2), shards }))).toBeNull();
    expect(relieved([node('a'), node('b', { weight: 4 })], shards)).toBe('a');
  });

  test('only when the true highest load falls, so rates that vary by 5% make no shard wander', async () => {
    const weighted = clusters(fc.record({ weight: fc.constantFrom(1, 1, 2) }));
    const errors = fc.array(fc.integer({ min: -5, max: 5 }), { minLength: 97, maxLength: 97 });
    let started = 0;
    await fc.assert(
      fc.property(weighted, fc.nat(20_000), errors, (cluster, hottest, percents) => {
        const planned = (shards: readonly PlanShard[]) =>
          planRebalance({ by: 'load', nodes: cluster.nodes, shards });
        const highest = (shards: readonly PlanShard[]): number =>
          Math.max(...planned(shards).nodes.map(({ before, weight }) => before.load / weight));
        let drawn = 0;
        const measured = (shard: PlanShard): PlanShard => ({
          ...shard,
          readsPerSecond: shard.readsPerSecond * (1 + percents[drawn++ % percents.length]! / 100),
        });
        let shards = cluster.shards.with(0, { ...cluster.shards[0]!, readsPerSecond: hottest });
        for (let check = 0; check < 10; check += 1) {
          const plan = planned(shards.map(measured));
          if (relievedBy(plan) === null) continue;
          const moved = after(shards, plan);
          expect(highest(moved)).toBeLessThan(0.9 * highest(shards));
          shards = moved;
          started += 1;
        }
      }),
      { numRuns: 100 },
    );
    expect(started).toBeGreaterThan(10);
  });
});

test('a failed node is replaced where half of the replicas are up, and the plan says what stays', () => {
  const nodes = [node('a', { state: 'failed' }), node('b'), node('c'), node('d', { state: 'away' })];
  const shards = shardsOn(['ab', 'ad', 'ab', 'b', 'b', 'b'], [{}, {}, { isMoving: true }]);
  const plan = planRebalance({ by: 'count', nodes, shards, repairsOnly: true });
  expect(stepsOf(plan)).toEqual(['move 0 a>c']);
  expect(plan.notes).toEqual([
    expect.stringContaining('a is down, but keeps 2 shards'),
    'd is away: it keeps 1 shard, and gets none',
    'other jobs are moving 1 shard',
  ]);
});

describe('with replica sets', () => {
  const sets = [
    { name: 's1', nodes: ['a1', 'b1', 'c1'], weight: 1 },
    { name: 's2', nodes: ['a2', 'b2', 'c2'], weight: 1 },
    { name: 's3', nodes: ['a3', 'b3', 'c3'], weight: 1 },
  ];
  function planned(placed: readonly string[], failed?: string): Record<string, number> {
    const nodes = sets
      .flatMap((set) => set.nodes)
      .map(
        (name) => ({ name, zone: name[0]!, weight: 1, state: name === failed ? 'failed' : 'up' }) as const,
      );
    const sizes = { collection: 'docs', rows: 1, bytes: 1, writesPerSecond: 0, readsPerSecond: 0, sets };
    const shards = placed.map((names, shard) => ({ ...sizes, shard, replicas: names.split(' ') }));
    for (const step of planRebalance({ by: 'count', nodes, shards, repairsOnly: failed !== undefined })
      .steps) {
      expect(step.to[0]).toBe(step.from[0]);
      shards[step.shard]!.replicas = replicasAfter(shards[step.shard]!.replicas, step);
    }
    return Object.fromEntries(
      [...Map.groupBy(shards, ({ replicas }) => replicas.join(' '))].map(([names, same]) => [
        names,
        same.length,
      ]),
    );
  }

  test('shards move to another set as a whole, also those that lie in several', () => {
    const placed = [...Array<string>(7).fill('a1 b1 c1'), 'a1 b2 c2', 'a3 b2 c1'];
    expect(planned(placed)).toEqual({ 'a1 b1 c1': 3, 'a2 b2 c2': 3, 'a3 b3 c3': 3 });
  });

  test('a failed node is replaced from the next set only', () => {
    expect(planned(Array<string>(6).fill('a1 b1 c1'), 'b1')).toEqual({ 'a1 b2 c1': 6 });
  });
});
