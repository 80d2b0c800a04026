import { describe, expect, test } from '@jest/globals';
import { placementKinds } from '../../platform/config/placement-kinds.ts';
import { ShardPlacement } from '../../cluster/topology/shard-placement.ts';
import { newNode } from '../../cluster/topology/node-commands.ts';
import { noTopology, type LiveCollection, type Topology } from '../../cluster/topology/topology.ts';
import type { ShardNumber } from '../../model/versioning/version.ts';
import type { NodeNumber } from '../../model/clocks/dot.ts';
import { replaced, type ShardMap } from '../../model/shards/entry.ts';
import { inTheWay, movesFrom, movesTo, planRollback, planRound, type ShardChange } from './planner.ts';

const planMap = (shards: number, replicasOf: (shard: ShardNumber) => readonly string[]): ShardMap =>
  Array.from({ length: shards }, (_, at) => {
    const shard = at as ShardNumber;
    return { collection: 'docs', shard, epoch: 1, replicas: replicasOf(shard), next: null };
  });

const nodesOf = (count: number, zones: number) =>
  Array.from({ length: count }, (_, at) => ({
    name: `n${at + 1}`,
    number: (at + 1) as NodeNumber,
    address: { zone: `z${at % zones}`, weight: 1 },
  }));

const after = (map: ShardMap, changes: readonly ShardChange[]): ShardMap =>
  map.map((entry) => {
    const change = changes.find(({ shard }) => shard === entry.shard);
    return change === undefined
      ? entry
      : { ...entry, replicas: replaced(entry.replicas, change.from, change.to) };
  });

const sets = (map: ShardMap) => map.map(({ replicas }) => replicas.toSorted());

describe.each(placementKinds)('%s', (placement) => {
  const settings = { placement, virtualNodes: 150 };
  const place = (count: number, zones: number) => {
    const placed = new ShardPlacement(nodesOf(count, zones), settings);
    return ({ shard }: Pick<ShardMap[number], 'shard'>) => placed.nodesOf('docs', shard);
  };
  const mapOf = (count: number, given: { zones: number; shards: number; factor: number }) => {
    const preference = place(count, given.zones);
    return planMap(given.shards, (shard) => preference({ shard }).slice(0, given.factor));
  };

  test.each([2, 5])('a node that joins %i others takes its share, and nothing else moves', (count) => {
    const factor = 2;
    const shards = 1024;
    const before = mapOf(count, { zones: 1, shards, factor });
    const moves = movesTo(`n${count + 1}`, { map: before, replicationFactor: factor }, place(count + 1, 1));
    const now = after(before, moves);
    const wanted = sets(mapOf(count + 1, { zones: 1, shards, factor }));
    // The new node gets all that placement assigns to it. With jump hashing, placement may also change for the other
    // nodes, but nothing moves for that.
    const name = `n${count + 1}`;
    const has = (all: readonly (readonly string[])[]) => all.map((replicas) => replicas.includes(name));
    expect(has(sets(now))).toEqual(has(wanted));
    if (placement !== 'jump') expect(sets(now)).toEqual(wanted);
    const least = (shards * factor) / (count + 1);
    expect(Math.abs(moves.length - least)).toBeLessThan(least / 3);
  });

  test.each([1, 2, 3])(
    'no shard loses a replica or has one twice, with %i zones, and a node that has left holds nothing',
    (zones) => {
      for (const count of [1, 2, 4])
        for (const factor of [1, 2, 3]) {
          const before = mapOf(count, { zones, shards: 32, factor });
          const name = `n${count + 1}`;
          const come = movesTo(name, { map: before, replicationFactor: factor }, place(count + 1, zones));
          const grown = after(before, come);
          for (const { replicas } of grown) {
            expect(new Set(replicas).size).toBe(replicas.length);
            expect(replicas.length).toBeLessThanOrEqual(factor);
          }
          expect(come.every(({ to }) => to === name)).toBe(true);
          const gone = movesFrom(name, { map: grown }, place(count, zones));
          for (const [at, { replicas }] of after(grown, gone).entries()) {
            expect(replicas).not.toContain(name);
            expect(new Set(replicas).size).toBe(replicas.length);
            expect(replicas.length).toBe(Math.min(grown[at]!.replicas.length, count));
          }
          // Only the shards that it had were touched.
          expect(gone).toHaveLength(come.length);
        }
    },
  );
});

test('a move that has begun continues, and a move for another goal is in the way', () => {
  const [entry] = planMap(1, () => ['a', 'b']);
  const moving = (next: string[]): ShardMap => [{ ...entry!, next }];
  const goes = { collection: 'docs', shard: 0, from: 'a', to: 'c' };
  expect(movesFrom('a', { map: moving(['c', 'b']) }, () => ['d'])).toEqual([goes]);
  expect(movesTo('c', { map: moving(['c', 'b']), replicationFactor: 2 }, () => ['a', 'b'])).toEqual([goes]);
  expect(inTheWay(moving(['c', 'b']), 'a', [goes])).toEqual([]);
  expect(inTheWay(moving(['a', 'd']), 'a', [goes])).toHaveLength(1);
  // Nothing is to be done about the node, and somebody gives it the shard.
  expect(inTheWay(moving(['c', 'b']), 'c', [])).toHaveLength(1);
  expect(inTheWay(moving(['d', 'b']), 'c', [])).toEqual([]);
});

describe('on the nodes n1 to n3, of which n3 was declared down at time 0', () => {
  const nodes = nodesOf(3, 1);
  const topologyWith = (replicas: string[], next: string[] | null): Topology => {
    const map = [{ ...planMap(1, () => replicas)[0]!, next }];
    const live = { definition: { replicationFactor: 2 }, map } as unknown as LiveCollection;
    const known = nodes.map(({ name, number, address }) =>
      newNode({ name, ...address, url: null, role: 'voter' }, { number, spare: null }),
    );
    return {
      ...noTopology,
      nodes: new Map(known.map((node) => [String(node.member), node])),
      liveness: new Map([['3', { state: 'down', since: new Date(0).toISOString(), failures: 1 }]]),
      collections: new Map([['docs', { name: 'docs', epoch: 0, revision: 1, live }]]),
    };
  };
  const repair = (topology: Topology, { reachable = ['n1', 'n2', 'n3'], nowMs = 0 } = {}) => {
    const placement = { placement: 'rendezvous', virtualNodes: 150 } as const;
    const { updates, moves } = planRound(
      { kind: 'repair' },
      { topology, nodes, placement, reachable, nowMs },
    );
    return [
      ...updates.map(({ replicas }) => `back to ${replicas.join()}`),
      ...moves.map(({ from, to }) => `${from} > ${to}`),
    ];
  };

  test('a repair adds a missing replica, replaces a node that is gone, and continues its own move only', () => {
    expect(repair(topologyWith(['n1', 'n2'], null))).toEqual([]);
    expect(repair(topologyWith(['n1'], null))).toEqual([expect.stringMatching(/^null > n[23]$/)]);
    expect(repair(topologyWith(['n1', 'n9'], null))).toEqual([expect.stringMatching(/^n9 > n[23]$/)]);
    for (const to of ['n2', 'n3']) expect(repair(topologyWith(['n1'], ['n1', to]))).toEqual([`null > ${to}`]);
    expect(repair(topologyWith(['n1'], ['n2']))).toEqual([]);
  });

  test('a repair copies nothing while a node is away, and gives up a move to a node that stays down', () => {
    const reachable = ['n1', 'n2'];
    expect(repair(topologyWith(['n1'], null), { reachable })).toEqual([]);
    const begun = topologyWith(['n1'], ['n1', 'n3']);
    expect(repair(begun, { reachable, nowMs: 119_000 })).toEqual([]);
    expect(repair(begun, { reachable, nowMs: 120_000 })).toEqual(['back to n1']);
  });

  test('a rollback leaves the moves of other goals alone', () => {
    const topology = topologyWith(['n1', 'n2'], ['n3', 'n2']);
    const count = (goal: Parameters<typeof planRollback>[0]) => planRollback(goal, topology).length;
    const names = ['n1', 'n2', 'n3'];
    expect(names.map((node) => count({ kind: 'join', node }))).toEqual([0, 0, 1]);
    expect(names.map((node) => count({ kind: 'leave', node, successors: [] }))).toEqual([1, 0, 0]);
    const move = { collection: 'docs', shard: 0, to: 'n3' };
    expect(names.map((from) => count({ kind: 'move', move: { ...move, from } }))).toEqual([1, 0, 0]);
  });
});
