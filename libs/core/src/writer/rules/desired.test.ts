import { describe, expect, test } from '@jest/globals';
import * as fc from 'fast-check';
import { testDefinition } from '#testing/definition.ts';
import { ownTable } from '../../tables/definition.ts';
import { decide } from '../../topology/decide.ts';
import { newNode } from '../../topology/node-commands.ts';
import { collectionNamed, noTopology, type Topology, type TopologyNode } from '../../topology/topology.ts';
import type { Lease } from '../../topology/lease-state.ts';
import {
  isLeased,
  replicasOf,
  successorOf,
  wantOf,
  desiredWritersName,
  writerOrder,
  type LeasedCollection,
  type LeaseSituation,
  type DesiredWriters,
} from './desired.ts';

const names = ['a', 'b', 'c', 'd'];

function topologyWith(
  changes: Record<string, Partial<TopologyNode>> = {},
  desired?: DesiredWriters,
): Topology {
  const nodes = names.map((name, at): [string, TopologyNode] => [
    String(at + 1),
    {
      ...newNode({ name, zone: 'z', weight: 1, url: name, role: 'voter' }, { number: at + 1, spare: null }),
      ...changes[name],
    },
  ]);
  const settings = desired
    ? [[desiredWritersName('docs'), { value: desired, revision: 1, by: 'ada' }] as const]
    : [];
  return { ...noTopology, index: 1, nodes: new Map(nodes), settings: new Map(settings) };
}

function created(writes: 'any' | 'leased', replicas: string[][] = []) {
  const definition = { ...testDefinition, writes };
  const table = ownTable('docs', definition);
  const command = {
    kind: 'create-collection',
    name: 'docs',
    revision: 0,
    table,
    definition,
    replicas,
  } as const;
  return collectionNamed(decide(topologyWith(), { id: 'p', by: 'ada', at: 'noon', command }, 2), 'docs');
}

const docs = created('leased') as LeasedCollection;
const orderIn = (topology: Topology) => writerOrder(topology, docs, { replicasOf: () => ['c', 'a', 'b'] });

const bidOf = (holder: string) => ({ holder, session: holder, ticket: 1, ttlMs: 1000 });
const leaseOf = (holder: string, ...waiting: string[]): Lease => ({
  ...bidOf(holder),
  resource: 'shard',
  epoch: 1,
  since: 'noon',
  generation: null,
  waiting: waiting.map(bidOf),
});

test('only a collection that exists and says so is leased', () => {
  expect([docs, created('any'), { ...docs, live: null }].map(isLeased)).toEqual([true, false, false]);
});

describe('the replicas of a shard', () => {
  test('are those of its map', () => {
    const collection = created('leased', [
      ['a', 'b'],
      ['c', 'd'],
    ]) as LeasedCollection;
    expect(replicasOf(topologyWith(), collection, 1)).toEqual(['c', 'd']);
  });

  test('are without a map all nodes that count for writes, also one that is leaving', () => {
    const topology = topologyWith({
      a: { change: 'leaving' },
      b: { change: 'lost' },
      c: { joining: 'copying' },
    });
    expect(replicasOf(topology, docs, 0)).toEqual(['a', 'd']);
    expect(replicasOf(topologyWith({ a: { role: 'witness' }, b: { removed: true } }), docs, 0)).toEqual([
      'c',
      'd',
    ]);
  });
});

describe('the order of writers', () => {
  test('is that of placement, without nodes that come or go', () => {
    expect(orderIn(topologyWith())(0)).toEqual(['c', 'a', 'b']);
    expect(orderIn(topologyWith({ a: { joining: 'copying' }, c: { change: 'leaving' } }))(0)).toEqual(['b']);
  });

  test('begins with the wish for the shard, and otherwise with the wish for all', () => {
    const order = orderIn(topologyWith({}, { epoch: docs.epoch, all: 'b', shards: { 1: 'a', 2: null } }));
    expect([0, 1, 2].map((shard) => order(shard).join(''))).toEqual(['bca', 'acb', 'cab']);
  });

  test.each([
    ['a node that is no replica', { epoch: docs.epoch, all: 'd', shards: {} }],
    ['a dropped collection of the same name', { epoch: docs.epoch + 1, all: 'b', shards: {} }],
  ])('ignores a desired writer for %s', (_, desired) => {
    expect(orderIn(topologyWith({}, desired))(0)).toEqual(['c', 'a', 'b']);
  });
});

describe('what a node wants', () => {
  const order = ['a', 'b', 'c'];
  const wants = (situation: Partial<LeaseSituation>) =>
    names.map((node) => wantOf(node, { order, lease: undefined, freeMs: 0, isUp: true, ...situation }));

  test('the first node takes a free shard at once, and each other replica later', () => {
    expect(wants({})).toEqual(['take', null, null, null]);
    expect(wants({ freeMs: 400 })).toEqual(['take', 'take', null, null]);
    expect(wants({ freeMs: 2000, isNew: true })).toEqual(['take', null, null, null]);
    expect(wants({ freeMs: 60_000, isNew: true })).toEqual(['take', 'take', 'take', null]);
    expect(wants({ freeMs: 60_000, isUp: false })).toEqual(['take', 'take', 'take', null]);
  });

  test('a node waits for a writer that comes after it, and for an earlier process of its own', () => {
    expect(wants({ lease: leaseOf('b') })).toEqual(['wait', 'wait', null, null]);
    expect(wants({ lease: leaseOf('d') })).toEqual(['wait', 'wait', 'wait', null]);
  });

  test('a node that has not caught up leaves the shard to its writer', () => {
    expect(wants({ lease: leaseOf('b'), isUp: false })).toEqual([null, 'wait', null, null]);
  });

  test('a writer hands over to the best node that waits, and never to a worse one', () => {
    expect(successorOf('c', order, leaseOf('c', 'd', 'b', 'a'))).toBe('a');
    expect(successorOf('b', order, leaseOf('b', 'b', 'c', 'd'))).toBeUndefined();
    expect(successorOf('d', order, leaseOf('d', 'c'))).toBe('c');
  });

  test('one hand-over brings a shard to the first node that is up, and there it stays', async () => {
    const subset = fc.shuffledSubarray(names, { minLength: 1 });
    await fc.assert(
      fc.property(subset, subset, (anyOrder, up) => {
        const next = (writer: string): string => {
          const situation = { order: anyOrder, lease: leaseOf(writer), freeMs: 0 };
          const waiting = names.filter(
            (node) => wantOf(node, { ...situation, isUp: up.includes(node) }) === 'wait',
          );
          return successorOf(writer, anyOrder, leaseOf(writer, ...waiting)) ?? writer;
        };
        const best = anyOrder.find((node) => up.includes(node)) ?? up[0]!;
        expect([next(up[0]!), next(best)]).toEqual([best, best]);
      }),
    );
  });
});
