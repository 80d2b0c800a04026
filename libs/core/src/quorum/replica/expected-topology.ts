/**
 * The topology that a gateway expects. Its shard map and its list of nodes may be a moment old. So a transaction that
 * depends on them sends what the gateway expects. A node that knows a newer topology refuses the transaction with
 * `stale-map`. Pure.
 */
import type { RoutedNodes } from '../../nodes/index.ts';
import type { Fence } from '../../topology/index.ts';
import type { CollectionRow } from '../../tables/catalog.pg.ts';
import { generationOf } from '../../tables/writers.ts';
import { needsPeers, type Need, type ReplicaLists } from '../../model/consistency.ts';
import type { ShardNumber } from '../../model/versioning/version.ts';
import type { Deadline } from '../../postgres/deadline.ts';

export type ExpectedTopology =
  | {
      /**
       * `replicas`: the node holds the shards. `holders`: it holds them, or is still copying them. `writer`: it writes
       * them, and the epochs are those of their writer generations (tables/writers.ts).
       */
      readonly kind: 'replicas' | 'holders' | 'writer';
      readonly collection: string;
      readonly shards: readonly number[];
      /** Null: any epoch. */
      readonly epochs: readonly (number | null)[];
    }
  /** The lease is held with this epoch, now and at the commit. If not, the node refuses with `fenced` (PQ040). */
  | ({ readonly kind: 'lease' } & Fence)
  /** Every node holds the collection, and exactly these nodes are no learners. Null: any nodes. */
  | { readonly kind: 'members'; readonly collection: string; readonly names: readonly string[] | null };

type Sharded = Iterable<{ readonly shard: ShardNumber }>;

/** The replicas of a collection without a shard map, and of a request that names no shard. */
export const everyNode = (nodes: RoutedNodes): ReplicaLists => [nodes.counted.map(({ name }) => name)];

export function replicaLists({ map }: CollectionRow, shard: ShardNumber, nodes: RoutedNodes): ReplicaLists {
  if (map === undefined) return everyNode(nodes);
  const entry = map.find((candidate) => candidate.shard === shard);
  if (entry === undefined) return [[]];
  return entry.next === null ? [entry.replicas] : [entry.replicas, entry.next];
}

/** The expectation for a node that sends or receives states of these shards. */
export const expectAssigned = (
  collection: CollectionRow,
  items: Sharded,
  nodes: RoutedNodes,
): ExpectedTopology =>
  collection.map === undefined ? allNodes(collection, nodes) : shardsOf(collection, items, 'holders');

/** The arguments for a read of keys that only a node with their shards may answer. */
export const expectedKeys = <T extends { readonly shard: ShardNumber }>(
  { collection, deadline }: { readonly collection: CollectionRow; readonly deadline: Deadline },
  items: readonly T[],
  nodes: RoutedNodes,
) => ({ collection, items, deadline, expected: expectAssigned(collection, items, nodes) });

/**
 * The expectation for the coordinator of a write. If the write waits for no peer, the list of nodes is not checked for
 * a collection without a shard map.
 */
export function expectWriting(
  collection: CollectionRow,
  items: readonly { readonly shard: ShardNumber }[],
  { nodes, fence, ...need }: Need & { readonly nodes: RoutedNodes; readonly fence: Fence | undefined },
): ExpectedTopology[] {
  const { name, map, writers } = collection;
  const expected: ExpectedTopology[] = [];
  if (map !== undefined) expected.push(shardsOf(collection, items, 'replicas'));
  else if (needsPeers(need)) expected.push(allNodes(collection, nodes));
  if (writers !== undefined) {
    const shards = [...new Set(items.map(({ shard }) => shard))];
    const epochs = shards.map((shard) => generationOf(collection, { shard }) ?? -1);
    expected.push({ kind: 'writer', collection: name, shards, epochs });
  }
  if (fence !== undefined) expected.push({ kind: 'lease', ...fence });
  return expected;
}

/**
 * Like `expectWriting`, but always checks whether the collection has a shard map. If the collection has just got a
 * replication factor, the transaction must not run under the lease that the collection had before.
 */
export function expectInTransaction(
  ...[collection, items, context]: Parameters<typeof expectWriting>
): ExpectedTopology[] {
  const expected = expectWriting(collection, items, context);
  const isUnchecked = collection.map === undefined && !needsPeers(context);
  return isUnchecked
    ? [...expected, { kind: 'members', collection: collection.name, names: null }]
    : expected;
}

const allNodes = ({ name: collection }: CollectionRow, nodes: RoutedNodes): ExpectedTopology => ({
  kind: 'members',
  collection,
  names: nodes.full.map(({ name }) => name).toSorted(),
});

function shardsOf(
  { name, map = [] }: CollectionRow,
  items: Sharded,
  kind: 'replicas' | 'holders',
): ExpectedTopology {
  const shards = [...new Set([...items].map(({ shard }) => shard))].toSorted((a, b) => a - b);
  const epochs = shards.map((shard) => map.find((entry) => entry.shard === shard)?.epoch ?? -1);
  return { kind, collection: name, shards, epochs };
}

/** Combines the expectations of several requests into as few checks as possible. */
export function expectAll(all: readonly ExpectedTopology[]): ExpectedTopology[] {
  const joined = new Map<string, ExpectedTopology>();
  for (const expected of all) {
    if (!('shards' in expected)) {
      joined.set(
        expected.kind === 'members'
          ? `${expected.collection}:${expected.names?.join()}`
          : `${expected.resource};${expected.epoch}`,
        expected,
      );
      continue;
    }
    const name = `${expected.kind} ${expected.collection}`;
    const before = joined.get(name);
    if (before === undefined || !('shards' in before)) joined.set(name, expected);
    else
      joined.set(name, {
        ...expected,
        shards: [...before.shards, ...expected.shards],
        epochs: [...before.epochs, ...expected.epochs],
      });
  }
  return [...joined.values()];
}

/** How often a request reads a newer shard map and retries before it gives up. */
export const staleMapTries = 20;
