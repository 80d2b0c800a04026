/**
 * How the holder of a shard's lease takes over the shard, as its writer or as the node that runs its transactions. To
 * open a shard means to start accepting these writes or transactions.
 *
 * Invariant: a node opens a shard only when it has every write that was acknowledged at QUORUM.
 * - After a hand-over, the node has these writes from the previous writer. That writer has closed the shard first, and
 *   has waited until the change log had brought its last writes. The writer generation of the lease then stays the
 *   same.
 * - Otherwise the lease begins a new writer generation, and the node first merges the rows of at least half of the
 *   replicas. A majority of the nodes knows the new lease by then. So a write of the old writer generation that arrives
 *   later is not acknowledged any more (quorum/writes/fencing.ts). The node also redoes the old writer's parts of
 *   committed transactions. It knows which transactions are committed, because their decisions precede the new lease in
 *   the Raft log.
 *
 * A transaction lease needs no merge of whole shards. Plain writes go to other replicas too, so a transaction always
 * compares its keys with a majority (quorum/writes/catch-up.ts).
 */
import type pg from 'pg';
import { cutover, lastingFence } from '../../nodes/index.ts';
import { versionEpoch } from '../../tables/epoch.ts';
import { peerConnection } from '../../tables/shard-map.pg.ts';
import { hasCode, PgquorumError } from '../../platform/errors/error.ts';
import type { Logger } from '../../platform/observability/logger.ts';
import type { ClusterNode } from '../../postgres/cluster-node.ts';
import { withConnection } from '../../postgres/connect.pg.ts';
import { locks } from '../../postgres/locks.ts';
import { spreadTimeoutMs } from '../../postgres/timeouts.ts';
import { awaitAll } from '../../postgres/await-all.ts';
import { transaction } from '../../postgres/transaction.pg.ts';
import { CollectionPass, logsOf } from '../../replication/index.pg.ts';
import { emptyReport } from '../../replication/index.ts';
import type { Lease, ShardPlacement, Topology } from '../../topology/index.ts';
import type { WriterLease } from '../../leases/index.ts';
import { redoLacking, whileClosed } from '../../two-phase/index.pg.ts';
import { replicasOf, type LeaseGroup } from '../rules/desired.ts';

export interface WriterOptions {
  readonly cluster: string;
  readonly node: ClusterNode;
  readonly nodes: readonly ClusterNode[];
  readonly placement: ShardPlacement;
  /** Whether another node can write, and has applied the last changes of the collections. */
  readonly canServe: (node: string, collections: readonly string[]) => boolean;
  /** If the process or its node is frozen for this long, other nodes take over. */
  readonly ttlMs: number;
  /** While the loop runs, it has an entry here for its node, which says whether the node is the open writer. */
  readonly writers: Map<string, { readonly isOpen: boolean }>;
  readonly logger: Logger;
}

export interface OpenedShard extends Pick<HeldShard, 'shard' | 'lease'> {
  /** Whether the node is known to have all acknowledged writes. If not, it merges them first. */
  readonly hasWrites: boolean;
}

export interface HeldShard {
  readonly shard: number;
  /** The lease as it is stored on the node. */
  readonly lease: Lease;
  readonly own: WriterLease;
}

export interface WriterContext {
  readonly cluster: string;
  readonly node: ClusterNode;
  readonly nodes: readonly ClusterNode[];
  readonly topology: Topology;
  readonly group: LeaseGroup;
  readonly logger: Logger;
  readonly signal: AbortSignal;
  /**
   * Like `signal`, but also aborts when other shards wait to be opened. A hand-over then stops waiting for
   * transactions.
   */
  readonly yields: AbortSignal;
}

/** How long to wait for running writes when shards are closed. It must be short, because new writes wait meanwhile. */
const drainWithinMs = 700;
/** How long the target may take to catch up. The time is short while the shards are closed, because writes wait. */
export const catchUpMs = { open: 10_000, closed: 2000 };

type OpenContext = Omit<WriterContext, 'yields'>;

export const onNode = <T>(
  { signal }: Pick<WriterContext, 'signal'>,
  { address }: ClusterNode,
  work: (client: pg.Client) => Promise<T>,
): Promise<T> => withConnection(address, { ...peerConnection, application: 'pgquorum writer', signal }, work);

/** Opens shards whose leases this node holds. `sources` are the other nodes that can be reached. */
export async function openShards(
  context: OpenContext,
  held: readonly OpenedShard[],
  { sources, client: own }: { readonly sources: readonly ClusterNode[]; readonly client?: pg.Client },
): Promise<void> {
  const { node, group } = context;
  const taken = held.flatMap(({ shard, hasWrites }) => (hasWrites ? [] : shard));
  const onOwn = (work: (client: pg.Client) => Promise<void>) =>
    own === undefined ? onNode(context, node, work) : work(own);
  // Redoes this node's missing parts of committed transactions. The redo comes before the merge, so that a part that
  // finishes meanwhile is found on the other replicas. The redo is also needed after a hand-over, because the earlier
  // holder may have failed, or this node may have been away since.
  const shards = group.collection === null ? null : held.map(({ shard }) => shard);
  await onOwn((client) => redoLacking(client, { ...context, collections: group.collections, shards }));
  if (taken.length > 0 && group.kind === 'writes') await gatherHalf(context, taken, sources);
  await onOwn((client) => putOpen(client, context, held));
}

/** Merges the rows of at least half of the replicas, or throws. Any half overlaps with every majority. */
async function gatherHalf(
  context: OpenContext,
  shards: readonly number[],
  sources: readonly ClusterNode[],
): Promise<void> {
  const { node, group, topology } = context;
  const holders = await gather(context, { target: node, sources, shards });
  for (const shard of shards) {
    const replicas = replicasOf(topology, group.collection!, shard);
    const merged = replicas.filter((name) => holders(shard).includes(name));
    if (merged.length * 2 < replicas.length)
      throw new PgquorumError(
        'replicas_unavailable',
        `the new writer of shard ${shard} of ${group.name} needs half of its replicas, but only ` +
          `${merged.length} of ${replicas.length} can be reached`,
      );
  }
}

/** Merges the rows of the sources into the target. Returns a function that names the compared nodes of a shard. */
async function gather(
  { cluster, group, logger, signal }: OpenContext,
  {
    target,
    sources,
    shards,
  }: { target: ClusterNode; sources: readonly ClusterNode[]; shards: readonly number[] },
): Promise<(shard: number) => string[]> {
  if (sources.length === 0) return () => [target.name];
  const nodes = [target, ...sources];
  await using pass = await CollectionPass.open(
    { cluster, collection: group.name, deep: false, repair: { kind: 'merge' }, nodes, logger, signal },
    emptyReport(),
  );
  await pass.gather(target.name, shards);
  return (shard) => pass.nodes.filter((node) => node.holds(shard)).map(({ name }) => name);
}

async function putOpen(
  client: pg.Client,
  { group, signal }: OpenContext,
  held: readonly OpenedShard[],
): Promise<void> {
  const { kind, name, epoch, shards, collection } = group;
  if (kind === 'transactions')
    await client.query(
      `insert into pgquorum.transaction_gate (collection, shard, dropped_with)
       select $1, s, $3 from generate_series(0, $2 - 1) s on conflict do nothing`,
      [name, shards, collection?.name],
    );
  const rows = held.map(({ shard, lease }) => ({
    shard,
    resource: lease.resource,
    epoch: lease.epoch,
    generation: lease.generation!.epoch,
    version_epoch: String(versionEpoch(epoch, lease.generation!.number)),
  }));
  signal.throwIfAborted();
  await client.query(
    `insert into pgquorum.shard_writer (collection, shard, resource, epoch, generation, version_epoch)
     select $1, g.shard, g.resource, g.epoch, g.generation, g.version_epoch from jsonb_to_recordset($2)
       g(shard integer, resource text, epoch bigint, generation bigint, version_epoch bigint)
     on conflict (collection, shard) do update set resource = excluded.resource, epoch = excluded.epoch,
       generation = excluded.generation, version_epoch = excluded.version_epoch, started = excluded.started`,
    [name, JSON.stringify(rows)],
  );
}

/**
 * Hands open shards to a node that waits for their leases. If this throws, the shards may be closed. The caller then
 * reopens each shard whose lease it still holds.
 */
export async function handOver(
  context: WriterContext,
  held: readonly HeldShard[],
  target: ClusterNode,
): Promise<void> {
  const { node, nodes, group, signal } = context;
  const shards = held.map(({ shard }) => shard);
  // Rows that this node has merged from nodes that are now down are not in its change log. So copy them directly.
  if (group.kind === 'writes') await gather(context, { target, sources: [node], shards });
  const withTravel = (ms: number): number => spreadTimeoutMs([node.address, target.address], 'catchUp', ms);
  await onNode(context, node, (own) =>
    onNode(context, target, (there) => {
      const from = { node, client: own };
      // The writers' lock covers the whole collection, so transactions must be stopped on all its shards.
      const gates = { nodes: [from], collections: [group.name], signal: context.yields };
      return cutover({
        origins: logsOf([from]),
        targets: logsOf([{ node: target, client: there }]),
        collections: group.collections,
        away: nodes.flatMap(({ number }) => (number === node.number ? [] : number)),
        catchUpMs: withTravel(catchUpMs.open),
        drainMs: withTravel(catchUpMs.closed),
        signal,
        fence: lastingFence(() => whileClosed(gates, () => closeShards(own, group.name, shards))),
        commit: async () => void (await awaitAll(held.map((shard) => transferLease(shard.own, target.name)))),
      });
    }),
  );
}

export async function transferLease(own: WriterLease, to: string, how?: { isOrderly: false }): Promise<void> {
  await own.transfer(to, how).catch((cause: unknown) => {
    // Raft may still decide the transfer, despite the error. So the lease is released: this node must not write under
    // it again.
    if (!hasCode(cause, 'lease_holder_unknown')) void own.release();
    throw cause;
  });
}

/** Closes the shards to writes. Waits for the transactions that are writing to the collection. */
export async function closeShards(
  client: pg.Client,
  collection: string,
  shards: readonly number[],
): Promise<void> {
  await transaction(client, async () => {
    const { rows } = await client.query<{ alone: boolean }>(
      `select pgquorum.take_lock(${locks.writers('$1')}, ${drainWithinMs}) as alone`,
      [collection],
    );
    if (!rows[0]!.alone) await lockWriterTable(client, collection);
    await client.query('delete from pgquorum.shard_writer o where o.collection = $1 and o.shard = any ($2)', [
      collection,
      shards,
    ]);
  });
}

/** The transactions that hold this advisory lock, and have read the relation to check their write. */
export const writingSql = (lock: string, relation: string): string => `select l.pid from pg_locks l
  where l.locktype = 'advisory' and l.objsubid = 1 and l.granted
    and ((l.classid::bigint << 32) | l.objid::bigint) = ${lock}
    and l.virtualtransaction in (
      select r.virtualtransaction from pg_locks r where r.relation = '${relation}'::regclass)`;

export function refuseWriting([first]: readonly { pid: number | null }[], where: string): void {
  if (first === undefined) return;
  const state = first.pid === null ? 'prepared' : `still open, in process ${first.pid}`;
  throw new PgquorumError('table_busy', `a transaction that has written ${where} is ${state}`);
}

/**
 * The fallback if the writers' advisory lock cannot be taken: any role can hold that lock without writing. This locks
 * pgquorum.shard_writer instead. It is only a fallback because it also makes the writers of other collections wait.
 */
async function lockWriterTable(client: pg.Client, collection: string): Promise<void> {
  const sql = writingSql(locks.writers('$1'), 'pgquorum.shard_writer');
  refuseWriting((await client.query<{ pid: number | null }>(sql, [collection])).rows, `to ${collection}`);
  await client.query(`set local lock_timeout = ${drainWithinMs}; lock table pgquorum.shard_writer`);
}
