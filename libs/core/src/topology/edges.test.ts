import { expect, test } from '@jest/globals';
import type { CollectionDefinition } from '../tables/definition.ts';
import type { EdgeKind } from '../model/names.ts';
import type { ShardEntry } from '../model/shards/entry.ts';
import { entryOf } from './collection-commands.ts';
import { tryOut, type Command } from './decide.ts';
import { edgeBetween, edgesToOpen, guardiansOf, peersOf, surplusEdges } from './edges.ts';
import { schemaChangesSetting } from './schema-changes.ts';
import { afterCommands, creation, removal, topologyIn, zonesOf } from './topology.testing.ts';
import type { Topology } from './topology.ts';

const nine = topologyIn(zonesOf(9, 3));
const withCollection = (
  topology: Topology,
  name: string,
  overrides: Partial<CollectionDefinition>,
): Topology => afterCommands(topology, [creation(topology, name, overrides)]);
const sharded = withCollection(nine, 'docs', { replicationFactor: 3, shards: 32 });

const peers = (topology: Topology, name: string, kind: EdgeKind = 'full'): string =>
  peersOf(topology, name)
    .filter((peer) => edgeBetween(topology, name, peer)!.kind === kind)
    .join(' ');
const closed = (topology: Topology, atMs = 0): Topology =>
  afterCommands(topology, [{ kind: 'close-edges', edges: surplusEdges(topology, atMs) }], atMs);

const shard = sharded.collections.get('docs')!.live!.map.find(({ replicas }) => replicas.includes('n1'))!;
const entryIn = (topology: Topology): ShardEntry => entryOf(topology, shard);
const placing = (topology: Topology, replicas: string[], next: string[] | null = null): Command => ({
  kind: 'change-shard',
  collection: 'docs',
  shard: shard.shard,
  epoch: entryIn(topology).epoch,
  replicas,
  next,
});
const moved = (topology: Topology, ...steps: string[]): Topology =>
  steps.reduce((before, names) => afterCommands(before, [placing(before, names.split(' '))]), topology);
const releasing = (topology: Topology, name: string): Command => ({
  kind: 'release-shards',
  name,
  shards: [entryIn(topology)],
});

test('only the nodes of a set are peers', () => {
  expect(['n1', 'n5', 'n9'].map((name) => peersOf(sharded, name).join(' '))).toEqual([
    'n2 n3',
    'n4 n6',
    'n7 n8',
  ]);
});

test('a small cluster has all edges before its first collection, and a large one has none', () => {
  expect(peers(topologyIn(zonesOf(5, 1)), 'n1')).toBe('n2 n3 n4 n5');
  expect(nine.edges.size).toBe(0);
});

test('a collection on all nodes, or replicated schema changes, join the other pairs by thin edges', () => {
  const value = { schemas: ['public'], node: 'n1' };
  const withSchemas = afterCommands(sharded, [
    { kind: 'set', name: schemaChangesSetting, revision: 0, value },
  ]);
  for (const topology of [withCollection(sharded, 'small', {}), withSchemas]) {
    expect(peers(topology, 'n1')).toBe('n2 n3');
    expect(peers(topology, 'n1', 'thin')).toBe('n4 n5 n6 n7 n8 n9');
  }
  expect(peers(withCollection(nine, 'small', {}), 'n1', 'thin')).toBe('');
});

test('a former replica is a peer of every later one, until it is released', () => {
  const away = closed(moved(sharded, 'n4 n2 n3', 'n4 n5 n3', 'n4 n5 n6'));
  expect(peers(away, 'n1')).toBe('n2 n3 n4 n5 n6');
  const released = closed(afterCommands(away, [releasing(away, 'n1')]));
  expect(peers(released, 'n1')).toBe('n2 n3');
  expect(entryIn(released)).toMatchObject({ epoch: entryIn(away).epoch, former: ['n3', 'n2'] });
});

test('a release that is based on an older entry changes nothing', () => {
  const away = moved(sharded, 'n4 n2 n3');
  const again = moved(away, 'n1 n2 n3', 'n4 n2 n3');
  expect(entryIn(afterCommands(again, [releasing(away, 'n1')])).former).toEqual(['n1']);
});

test('a node that has rows again gets its edges back, as new ones', () => {
  const away = moved(sharded, 'n4 n2 n3');
  const released = closed(afterCommands(away, [releasing(away, 'n1')]));
  const held = afterCommands(released, [{ kind: 'hold-shards', name: 'n1', shards: [entryIn(released)] }]);
  expect(edgeBetween(held, 'n1', 'n4')).toEqual({ kind: 'full', since: held.index });
});

test('a removed node is no replica, and has no edges', () => {
  const topology = afterCommands(moved(sharded, 'n4 n2 n3'), removal('n1', true));
  expect(entryIn(topology).former).toBeUndefined();
  expect([topology.edges.has('n1'), peers(topology, 'n4')]).toEqual([false, 'n2 n3 n5 n6']);
});

test('edges that are opened ahead stay for a while, and the command that needs them takes them as they are', () => {
  const plan = placing(sharded, ['n1', 'n2', 'n3'], ['n4', 'n2', 'n3']);
  const edges = edgesToOpen(sharded, tryOut(sharded, plan));
  expect(edges.map(({ nodes }) => nodes.join(' '))).toEqual(['n1 n4', 'n2 n4', 'n3 n4']);
  const opened = afterCommands(sharded, [{ kind: 'open-edges', edges }]);
  expect(peers(afterCommands(opened, [{ kind: 'close-edges', edges }], 1000), 'n1')).toBe('n2 n3 n4');
  expect(peers(closed(opened, 3_600_000), 'n1')).toBe('n2 n3');
  const planned = afterCommands(opened, [plan, { kind: 'close-edges', edges }], 3_600_000);
  expect(edgeBetween(planned, 'n4', 'n1')).toEqual({ kind: 'full', since: opened.index });
});

test('a full edge becomes thin only by a decision, and stays the same edge', () => {
  const both = withCollection(withCollection(nine, 'small', {}), 'docs', {
    replicationFactor: 3,
    shards: 32,
  });
  const before = edgeBetween(both, 'n1', 'n9')!;
  expect(before.kind).toBe('full');
  expect(edgeBetween(closed(both), 'n1', 'n9')).toEqual({ ...before, kind: 'thin' });
});

test('a node sends its identity nonces to its peers, and to at least two nodes', () => {
  expect(guardiansOf(sharded, 'n3')).toEqual(['n1', 'n2']);
  expect(guardiansOf(nine, 'n9')).toEqual(['n1', 'n2']);
  expect(guardiansOf(topologyIn(['a', 'b']), 'n2')).toEqual(['n1']);
});
