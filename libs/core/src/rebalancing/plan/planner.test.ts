import { describe, expect, test } from '@jest/globals';
import { shardTakers } from '../../topology/replica-sets.ts';
import {
  afterCommands,
  creation,
  joining,
  removal,
  testPlacement,
  topologyIn,
  zonesOf,
} from '../../topology/topology.testing.ts';
import { placementKinds } from '../../platform/config/choices.ts';
import { newNode } from '../../topology/node-commands.ts';
import { nodeNamed, noTopology, type LiveCollection, type Topology } from '../../topology/topology.ts';
import type { ShardNumber } from '../../model/versioning/version.ts';
import type { NodeNumber } from '../../model/clocks/dot.ts';
import { replaced, type ShardMap } from '../../model/shards/entry.ts';
import { planRollback, planRound, type Goal, type ShardChange } from './planner.ts';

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

const mapOf = (topology: Topology): ShardMap => topology.collections.get('docs')!.live!.map;
const groupsOf = (topology: Topology): string[] =>
  [...new Set(mapOf(topology).map(({ replicas }) => replicas.toSorted().join(' ')))].toSorted();

describe.each(placementKinds)('%s', (kind) => {
  const placement = { placement: kind };

  /** Makes the moves of all rounds. */
  function reach(
    goal: Goal,
    before: Topology,
  ): { topology: Topology; moves: ShardChange[]; zonesMin: number } {
    const done: ShardChange[] = [];
    const { live, ...decided } = before.collections.get('docs')!;
    let topology = before;
    let zonesMin = Infinity;
    for (;;) {
      const { moves } = planRound(goal, { topology, placement, reachable: [], nowMs: 0 });
      if (moves.length === 0) return { topology, moves: done, zonesMin };
      const map = [...mapOf(topology)];
      for (const { shard, from, to } of moves) {
        const replicas = replaced(map[shard]!.replicas, from, to);
        expect(new Set(replicas).size).toBe(replicas.length);
        zonesMin = Math.min(zonesMin, new Set(replicas.map((name) => nodeNamed(before, name)?.zone)).size);
        map[shard] = { ...map[shard]!, replicas };
      }
      done.push(...moves);
      topology = { ...topology, collections: new Map([['docs', { ...decided, live: { ...live!, map } }]]) };
    }
  }

  function clusterOf(count: number, zones: number, replicationFactor: number, shards = 240): Topology {
    const empty = topologyIn(zonesOf(count, zones));
    return afterCommands(empty, [creation(empty, 'docs', { replicationFactor, shards }, placement)]);
  }

  function grown(before: Topology, numbers: readonly number[], zones: number) {
    const nodes = numbers.map((number) => `n${number}`);
    const joined = afterCommands(before, [
      ...numbers.flatMap((number) => joining(`n${number}`, `z${(number - 1) % zones}`, 'joining')),
      { kind: 'place-nodes', names: nodes, from: 'joining', to: null },
    ]);
    return reach({ kind: 'join', nodes }, joined);
  }

  function shrunk(before: Topology, nodes: readonly string[]) {
    const marked = afterCommands(before, [{ kind: 'place-nodes', names: nodes, from: null, to: 'leaving' }]);
    const left = reach(
      { kind: 'leave', nodes, successors: shardTakers(marked).map(({ name }) => name) },
      marked,
    );
    return {
      ...left,
      topology: afterCommands(
        left.topology,
        nodes.flatMap((name) => removal(name, false)),
      ),
    };
  }

  const expectAbout = (found: number, wanted: number) =>
    expect(Math.abs(found - wanted)).toBeLessThan(wanted / 3);

  test('a removal rolls back a move between other nodes, because its job may be stored on the node that goes', () => {
    const before = clusterOf(4, 4, 2);
    const { collection, shard, epoch, replicas } = mapOf(before).find(
      (entry) => !entry.replicas.includes('n4'),
    )!;
    const successors = ['n1', 'n2', 'n3'];
    const next = [replicas[0]!, successors.find((name) => !replicas.includes(name))!];
    const topology = afterCommands(before, [
      { kind: 'change-shard', collection, shard, epoch, replicas, next },
    ]);
    const facts = { topology, placement, reachable: [], nowMs: 0 };
    expect(planRound({ kind: 'leave', nodes: ['n4'], successors }, facts).updates).toMatchObject([
      { entry: { shard }, replicas },
    ]);
  });

  test('three nodes become six, nine and six, each row moves once, and every step keeps all zones', () => {
    const six = grown(clusterOf(3, 3, 3), [4, 5, 6], 3);
    expect(groupsOf(six.topology)).toEqual(['n1 n2 n3', 'n4 n5 n6']);
    expectAbout(six.moves.length, (240 * 3) / 2);
    const nine = grown(six.topology, [7, 8, 9], 3);
    expect(groupsOf(nine.topology)).toEqual(['n1 n2 n3', 'n4 n5 n6', 'n7 n8 n9']);
    expectAbout(nine.moves.length, 240);
    const again = shrunk(nine.topology, ['n7', 'n8', 'n9']);
    expect(groupsOf(again.topology)).toEqual(groupsOf(six.topology));
    expect(again.moves).toHaveLength(nine.moves.length);
    expect([six, nine, again].map(({ zonesMin }) => zonesMin)).toEqual([3, 3, 3]);
  });

  test('shards move between one pair of sets after the other', () => {
    const { moves } = grown(clusterOf(9, 3, 3), [10, 11, 12], 3);
    const sources = moves.map(({ from }) => Math.ceil(Number(from!.slice(1)) / 3));
    expect(sources).toEqual(sources.toSorted((a, b) => a - b));
  });

  test('only the replicas of a node that leaves move, and those move again when its place is taken', () => {
    const six = clusterOf(6, 3, 3);
    const five = shrunk(six, ['n5']);
    expect(new Set(five.moves.map(({ from, to }) => `${from} ${to}`))).toEqual(new Set(['n5 n2']));
    const again = grown(five.topology, [8], 3);
    expect(groupsOf(again.topology)).toEqual(['n1 n2 n3', 'n4 n6 n8']);
    expect(again.moves).toHaveLength(five.moves.length);
  });

  test('a node that joins a set takes its share, and nothing else moves', () => {
    const { moves } = grown(clusterOf(3, 1, 3), [4], 1);
    expect(moves.every(({ to }) => to === 'n4')).toBe(true);
    expectAbout(moves.length, (240 * 3) / 4);
  });

  test('a collection that was on all nodes only drops replicas when it gets a factor', () => {
    const empty = topologyIn(zonesOf(6, 3));
    const whole = afterCommands(empty, [creation(empty, 'docs', { shards: 16 })]);
    const definition = { ...whole.collections.get('docs')!.live!.definition, replicationFactor: 3 };
    const replicas = Array.from({ length: 16 }, () => shardTakers(whole).map(({ name }) => name));
    const changed = afterCommands(whole, [
      { kind: 'change-collection', name: 'docs', revision: 1, definition, replicas },
    ]);
    const { topology, moves } = reach({ kind: 'factor', collection: 'docs' }, changed);
    expect(groupsOf(topology)).toEqual(['n1 n2 n3', 'n4 n5 n6']);
    expect(moves.map(({ to }) => to)).toEqual(Array(48).fill(null));
  });

  test.each([1, 2, 3])(
    'with %i zones, nodes join and leave one by one, and no shard lacks a replica',
    (zones) => {
      for (const factor of [1, 2, 3]) {
        let topology = clusterOf(1, zones, factor, 24);
        const expectComplete = (): void => {
          const names = shardTakers(topology).map(({ name }) => name);
          for (const { replicas } of mapOf(topology))
            expect(replicas.map((name) => names.includes(name))).toEqual(
              Array(Math.min(factor, names.length)).fill(true),
            );
        };
        for (const number of [2, 3, 4, 5, 6, 7]) {
          ({ topology } = grown(topology, [number], zones));
          expectComplete();
        }
        for (const number of [2, 7, 1, 5, 4, 6]) {
          ({ topology } = shrunk(topology, [`n${number}`]));
          expectComplete();
        }
      }
    },
  );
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
    const placement = { placement: 'rendezvous' } as const;
    const { updates, moves } = planRound({ kind: 'repair' }, { topology, placement, reachable, nowMs });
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

  test('a move that has begun continues, and a move for another goal is in the way', () => {
    const planned = (goal: Goal, next: string[]) => {
      const facts = {
        topology: topologyWith(['n1', 'n2'], next),
        placement: testPlacement,
        reachable: [],
        nowMs: 0,
      };
      const { updates, moves } = planRound(goal, facts);
      return updates.length > 0 ? 'rolled back' : moves.map(({ from, to }) => `${from} > ${to}`).join();
    };
    const leave = (node: string): Goal => ({
      kind: 'leave',
      nodes: [node],
      successors: ['n1', 'n2', 'n3'].filter((name) => name !== node),
    });
    expect(planned(leave('n1'), ['n3', 'n2'])).toBe('n1 > n3');
    expect(planned({ kind: 'join', nodes: ['n3'] }, ['n3', 'n2'])).toBe('n1 > n3');
    expect(planned(leave('n1'), ['n1', 'n3'])).toBe('rolled back');
    expect(planned(leave('n3'), ['n3', 'n2'])).toBe('rolled back');
  });

  test('a rollback leaves the moves of other goals alone', () => {
    const topology = topologyWith(['n1', 'n2'], ['n3', 'n2']);
    const count = (goal: Parameters<typeof planRollback>[0]) => planRollback(goal, topology).length;
    const names = ['n1', 'n2', 'n3'];
    expect(names.map((node) => count({ kind: 'join', nodes: [node] }))).toEqual([0, 0, 1]);
    expect(names.map((node) => count({ kind: 'leave', nodes: [node], successors: [] }))).toEqual([1, 0, 0]);
    const move = { collection: 'docs', shard: 0, to: 'n3' };
    expect(names.map((from) => count({ kind: 'move', move: { ...move, from } }))).toEqual([1, 0, 0]);
  });
});
