/** The requests with which operators list the writers of a leased collection, and give shards another writer. */
import { peerConnection } from '../../collections/shard-map.pg.ts';
import {
  groupText,
  neededGroupsSetting,
  shardLease,
  shardLeasesOf,
  sharedTransactions,
} from '../../collections/writers.ts';
import { PgquorumError } from '../../platform/errors/error.ts';
import { invalid } from '../../platform/requests/fields.ts';
import { until } from '../../platform/loops.ts';
import { isUnreachable } from '../../postgres/classify.ts';
import type { ClusterNode } from '../../postgres/cluster-node.ts';
import { Sessions } from '../../postgres/sessions.pg.ts';
import { TopologyStore } from '../../cluster/control/index.pg.ts';
import { collectionNamed, nodeNamed, type Topology } from '../../cluster/topology/index.ts';
import type { LeaseReader } from '../../cluster/leases/index.ts';
import {
  isLeased,
  leaseGroups,
  replicasOf,
  desiredWritersName,
  desiredWritersOf,
  desiredWriterOf,
  type LeasedCollection,
} from './desired.ts';

export interface WriterView {
  readonly shard: number;
  /** Null while nobody holds the lease of the shard. */
  readonly writer: string | null;
  readonly epoch: string | null;
  readonly since: string | null;
  /** False while the writer catches up, hands over, or cannot be reached. */
  readonly open: boolean;
  /** The writer that an operator has chosen for the shard. Null if there is none. */
  readonly desired: string | null;
}

type Place = Pick<ClusterNode, 'name' | 'address'>;

export interface WriterRequest {
  readonly nodes: readonly Place[];
  readonly reader: LeaseReader;
  readonly collection: string;
  /** How long to wait until the shards are open on the right nodes. */
  readonly waitMs: number;
  readonly signal?: AbortSignal | undefined;
}

export interface WritersView {
  readonly writers: readonly WriterView[];
  /** False if `waitMs` was over before the shards were open on the right nodes. */
  readonly isReached: boolean;
}

/**
 * Adds a lease group (`transactionGroup`) to the cluster setting that lists which groups need leases. Also removes the
 * groups of dropped collections from that setting.
 */
export async function requestLeases(nodes: readonly Place[], group: string): Promise<void> {
  await using store = new TopologyStore(nodes);
  const valueFor = (before: Topology): string[] => {
    const needed = leaseGroups(before).filter(({ kind }) => kind === 'transactions');
    return [...new Set([...needed.map(groupText), group])];
  };
  await store.set(neededGroupsSetting, valueFor, 'pgquorum');
}

/** A cluster has a writer from the first time that somebody needs one. This does not wait until it has. */
export const requestWriter = (nodes: readonly Place[]): Promise<void> =>
  requestLeases(nodes, groupText(sharedTransactions));

const pollEveryMs = 30;

/** Waits until every shard is open on some node. */
export async function readWriters(request: WriterRequest): Promise<WritersView> {
  await using store = new TopologyStore(request.nodes);
  return await watch(request, await store.read(), ({ open }) => open);
}

export interface WriterTransfer extends WriterRequest {
  /** Default: all shards that the node `to` holds. In that case earlier choices for single shards are forgotten. */
  readonly shards?: readonly number[] | undefined;
  /** The desired writer. Null: the order of placement decides again. */
  readonly to: string | null;
  readonly by: string;
}

/** Records the desired writer, and waits until that node writes the shards. The choice stays even after a timeout. */
export async function transferWriter(transfer: WriterTransfer): Promise<WritersView> {
  const { shards, to } = transfer;
  await using store = new TopologyStore(transfer.nodes);
  const valueFor = (before: Topology) => {
    checkTransfer(before, transfer);
    const desiredWriters = desiredWritersOf(before, leasedIn(before, transfer.collection));
    if (shards === undefined) return { ...desiredWriters, all: to, shards: {} };
    return {
      ...desiredWriters,
      shards: { ...desiredWriters.shards, ...Object.fromEntries(shards.map((shard) => [shard, to])) },
    };
  };
  const { topology } = await store.set(desiredWritersName(transfer.collection), valueFor, transfer.by);
  const collection = leasedIn(topology, transfer.collection);
  const isMeant = (shard: number): boolean =>
    to !== null && (shards?.includes(shard) ?? replicasOf(topology, collection, shard).includes(to));
  return await watch(
    transfer,
    topology,
    ({ shard, writer, open }) => !isMeant(shard) || (open && writer === to),
  );
}

function leasedIn(topology: Topology, name: string): LeasedCollection {
  const collection = collectionNamed(topology, name);
  if (collection.live === null) throw new PgquorumError('collection_not_found', `collection ${name}`);
  if (!isLeased(collection))
    throw invalid(
      `every node writes collection ${name}: set writes to leased if each shard should have one writer`,
    );
  return collection;
}

function checkTransfer(topology: Topology, { collection: name, shards = [], to }: WriterTransfer): void {
  const collection = leasedIn(topology, name);
  const count = collection.live.definition.shards;
  if (shards.some((shard) => !Number.isInteger(shard) || shard < 0 || shard >= count))
    throw invalid(`shards: collection ${name} has the shards 0 to ${count - 1}`);
  if (to === null) return;
  const node = nodeNamed(topology, to);
  if (node === undefined) throw new PgquorumError('node_not_found', `node ${to}`);
  if (node.role === 'witness') throw invalid(`to: ${to} is a witness, and holds no rows`);
  if (node.joining !== null || node.change !== null)
    throw new PgquorumError('membership_busy', `node ${to} is joining or being removed`);
  const foreign = shards.find((shard) => !replicasOf(topology, collection, shard).includes(to));
  if (foreign !== undefined)
    throw invalid(`to: ${to} does not hold shard ${foreign} of ${name}; move the shard first`);
}

async function watch(
  request: WriterRequest,
  topology: Topology,
  isRight: (writer: WriterView) => boolean,
): Promise<WritersView> {
  const { nodes, reader, waitMs, signal } = request;
  const collection = leasedIn(topology, request.collection);
  const desiredWriters = desiredWritersOf(topology, collection);
  const limit = collection.live.definition.shards;
  await using sessions = new Sessions(nodes, { ...peerConnection, answerWithinMs: 2000 });
  let writers: WriterView[] = [];
  const poll = async (): Promise<boolean> => {
    const leases = await reader.list({ prefix: shardLeasesOf(collection), after: '', limit });
    const holders = [...new Set(leases.map(({ holder }) => holder))];
    const open = new Set(
      (await Promise.all(holders.map((name) => openOn(sessions, name, collection.name)))).flat(),
    );
    const byResource = new Map(leases.map((lease) => [lease.resource, lease]));
    writers = Array.from({ length: limit }, (_, shard) => {
      const lease = byResource.get(shardLease(collection, shard));
      const desired = desiredWriterOf(desiredWriters, shard);
      if (lease === undefined) return { shard, writer: null, epoch: null, since: null, open: false, desired };
      const { holder, epoch, since } = lease;
      return {
        shard,
        writer: holder,
        epoch: String(epoch),
        since,
        open: open.has(`${shard} ${epoch}`),
        desired,
      };
    });
    return writers.every(isRight);
  };
  const isReached = await until(poll, {
    everyMs: Math.max(pollEveryMs, limit / 4),
    withinMs: waitMs,
    signal,
  });
  return { writers, isReached };
}

/** Returns the shards that are open for writes on the node, each as the text `<shard> <lease epoch>`. */
async function openOn(sessions: Sessions<Place>, node: string, collection: string): Promise<string[]> {
  try {
    const { rows } = await (
      await sessions.on(node)
    ).query<{ open: string }>(
      `select o.shard || ' ' || o.epoch as open from pgquorum.shard_writer o
       where o.collection = $1 and o.started = pg_postmaster_start_time()`,
      [collection],
    );
    return rows.map(({ open }) => open);
  } catch (cause) {
    if (!isUnreachable(cause)) throw cause;
    await sessions.close(node);
    return [];
  }
}
