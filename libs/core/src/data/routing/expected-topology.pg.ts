/**
 * What a gateway expects of the topology, and how a node refuses it.
 *
 * A gateway's shard map and list of nodes may be a moment old. So a transaction that depends on them begins with
 * `assertTopology`. If the node knows a newer topology, it refuses with PQ020 (`stale-map`). If it agrees, it keeps
 * the topology unchanged until the transaction ends.
 */
import type pg from 'pg';
import type { CollectionRow } from '../../collections/catalog.pg.ts';
import { statement } from '../../collections/write-statements.ts';
import { lineOf } from '../../collections/writers.ts';
import type { Fence } from '../../cluster/topology/lease-names.ts';
import type { Nodes } from '../../cluster/nodes/nodes.pg.ts';
import type { ShardNumber } from '../../model/versioning/version.ts';
import type { Consistency } from '../../platform/config/levels.ts';
import type { ReplicaSets } from '../../model/consistency.ts';
import { runPrepared, type Prepared, type Querying } from '../../postgres/driver/statements.pg.ts';
import { settled } from '../../postgres/settled.ts';
import { inOneAnswer } from '../../postgres/driver/pipeline.pg.ts';

export type ExpectedTopology =
  | {
      /**
       * `replicas`: the node holds the shards. `holders`: it holds them, or is still copying them. `writer`: it writes
       * them, and the epochs are those of their lines (collections/writers.ts).
       */
      readonly kind: 'replicas' | 'holders' | 'writer';
      readonly collection: string;
      readonly shards: readonly number[];
      /** Null: any epoch. */
      readonly epochs: readonly (number | null)[];
    }
  /** The lease is held with this epoch, now and at the commit. If not, the node refuses with PQ040. */
  | ({ readonly kind: 'lease' } & Fence)
  /** The cluster has exactly these nodes. */
  | { readonly kind: 'members'; readonly names: readonly string[] };

type Sharded = Iterable<{ readonly shard: ShardNumber }>;

/** Without a shard map every node holds every shard, except nodes that are still joining. */
export function replicaSets({ map }: CollectionRow, shard: ShardNumber, nodes: Nodes): ReplicaSets {
  if (map === undefined) return [nodes.all.filter((node) => !node.isJoining).map(({ name }) => name)];
  const entry = map.find((one) => one.shard === shard);
  if (entry === undefined) return [[]];
  return entry.next === null ? [entry.replicas] : [entry.replicas, entry.next];
}

/** The expectation for a node that sends or receives states of these shards. */
export const expectHolders = (collection: CollectionRow, items: Sharded, nodes: Nodes): ExpectedTopology =>
  collection.map === undefined ? allNodes(nodes) : shardsOf(collection, items, 'holders');

/** The expectation for the coordinator of a write. At ONE, a collection without a map needs no check of nodes. */
export function expectWriting(
  collection: CollectionRow,
  items: readonly { readonly shard: ShardNumber }[],
  {
    level,
    nodes,
    fence,
  }: { readonly level: Consistency; readonly nodes: Nodes; readonly fence: Fence | undefined },
): ExpectedTopology[] {
  const { name, map, writers } = collection;
  const expected: ExpectedTopology[] = [];
  if (map !== undefined) expected.push(shardsOf(collection, items, 'replicas'));
  else if (level !== 'one') expected.push(allNodes(nodes));
  if (writers !== undefined) {
    const shards = [...new Set(items.map(({ shard }) => shard))];
    const epochs = shards.map((shard) => lineOf(collection, { shard }) ?? -1);
    expected.push({ kind: 'writer', collection: name, shards, epochs });
  }
  if (fence !== undefined) expected.push({ kind: 'lease', ...fence });
  return expected;
}

const allNodes = (nodes: Nodes): ExpectedTopology => ({
  kind: 'members',
  names: nodes.all.map(({ name }) => name).toSorted(),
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
  for (const one of all) {
    if (!('shards' in one)) {
      joined.set(one.kind === 'members' ? one.names.join() : `${one.resource};${one.epoch}`, one);
      continue;
    }
    const name = `${one.kind} ${one.collection}`;
    const before = joined.get(name);
    if (before === undefined || !('shards' in before)) joined.set(name, one);
    else
      joined.set(name, {
        ...one,
        shards: [...before.shards, ...one.shards],
        epochs: [...before.epochs, ...one.epochs],
      });
  }
  return [...joined.values()];
}

const checks = {
  replicas: statement('select pgquorum.check_shards($1, $2, $3)'),
  holders: statement('select pgquorum.check_holders($1, $2, $3)'),
  writer: statement('select pgquorum.check_writer($1, $2, $3)'),
  lease: statement('select pgquorum.fence($1, $2)'),
  members: statement('select pgquorum.check_members($1)'),
};

/** The statement of `assertTopology`. */
export const topologyCheck = (expected: ExpectedTopology): Prepared => ({
  ...checks[expected.kind],
  values:
    expected.kind === 'members'
      ? [expected.names]
      : expected.kind === 'lease'
        ? [expected.resource, expected.epoch]
        : [expected.collection, expected.shards, expected.epochs],
});

/** Fails with PQ020 if the node knows a newer topology. */
export const assertTopology = (client: Querying, expected: ExpectedTopology): Promise<unknown> =>
  runPrepared(client, topologyCheck(expected));

/** Checks the topology and reads, in one transaction. `send` must send all of its statements at once. */
export async function readExpecting<T extends readonly Promise<unknown>[]>(
  client: pg.PoolClient,
  expected: ExpectedTopology | null,
  send: () => [...T],
): Promise<{ [K in keyof T]: Awaited<T[K]> }> {
  const { agreed, read } = inOneAnswer(client, () => ({
    agreed: expected === null ? undefined : assertTopology(client, expected),
    read: settled(send()),
  }));
  await settled([agreed, read]);
  return read;
}
