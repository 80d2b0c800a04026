/**
 * Changes one entry of the shard map, by a command that names the epoch on which it is based.
 *
 * A node refuses writes of a newer epoch until it has adopted the entry, and it cannot adopt the entry while a
 * transaction holds the shard's lock. So a change is proposed only after the nodes of the shard have shown that no long
 * transaction holds that lock.
 *
 * First the shard is closed to the transactions of gateways, which does not delay plain writes. If the shard gets other
 * replicas, the change is proposed only after they have applied all such transactions. So the locks and conditions of
 * transactions keep their guarantees during a move.
 */
import { cutover } from '../../nodes/index.ts';
import { type ShardEntry, assignedTo } from '../../model/shards/entry.ts';
import { PgquorumError } from '../../platform/errors/error.ts';
import { until } from '../../platform/loops.ts';
import { awaitAll } from '../../postgres/await-all.ts';
import { entryOf } from '../../topology/index.ts';
import type { ShardCluster, ShardReplica } from './port.ts';

export interface ChangeEntryOptions {
  /** The entry on which the change is based. */
  readonly from: ShardEntry;
  readonly to: Pick<ShardEntry, 'replicas' | 'next'>;
  /** Names of nodes that must be reachable for this change. */
  readonly needed?: readonly string[];
  /** The node that becomes a replica. It has copied the shard while the entry was `from`, and its copy was verified. */
  readonly newReplica?: string;
  /** Who asked for the change. Recorded in the history of the cluster's decisions. */
  readonly by?: string | undefined;
  readonly signal?: AbortSignal | undefined;
}

/**
 * How long the new replicas may take to apply the transactions of gateways: first while the shard is still `open` to
 * such transactions, then while it is `closed`. The second limit is short, because new transactions wait meanwhile.
 */
const catchUpMs = { open: 30_000, closed: 3000 };
const triesMax = 8;

/**
 * Returns the new entry. Throws `stale_shard_map` if the entry was changed in the meantime, and `replicas_unavailable`
 * if too few nodes can be reached.
 */
export async function changeEntry<R extends ShardReplica>(
  cluster: ShardCluster<R>,
  options: ChangeEntryOptions,
): Promise<ShardEntry> {
  const { collection, shard } = options.from;
  const entry = await until(() => tryChange(cluster, options), {
    everyMs: (pauses) => (pauses + 1) * 200,
    attempts: triesMax,
  });
  if (entry !== null) return entry;
  throw new PgquorumError(
    'overloaded',
    `other transactions have written to or changed shard ${shard} of ${collection} for too long`,
  );
}

/** Returns null if a writing transaction holds the shard's lock for too long. */
async function tryChange<R extends ShardReplica>(
  cluster: ShardCluster<R>,
  options: ChangeEntryOptions,
): Promise<ShardEntry | null> {
  const { from, to, needed = [], newReplica, signal } = options;
  const { collection, shard, epoch } = from;
  const { replicas, next } = to;
  await using reached = await cluster.reach([...assignedTo(from), ...assignedTo(to)]);
  const { live } = reached;
  const missing = needed.filter((name) => !live.some((replica) => replica.name === name));
  if (missing.length > 0)
    throw new PgquorumError(
      'replicas_unavailable',
      `${missing.join(', ')} cannot be reached, but must take part in this change of the shard map`,
    );
  const among = (names: readonly string[]): R[] => live.filter(({ name }) => names.includes(name));
  const before = among(from.replicas);
  const isSwitch = replicas.toSorted().join() !== from.replicas.toSorted().join();
  // Settles transactions in doubt first. An old replica may lack its part of a committed transaction, and the new
  // replicas could then not get that part from its log.
  if (isSwitch) await cluster.settleTransactions(live, collection, signal);
  // Plain writes go on, and arrive by replication. So the switch waits only for the change logs of those replicas that
  // have lately run transactions of gateways.
  const origins = async (): Promise<R[]> => {
    const found = isSwitch ? await awaitAll(before.map((replica) => replica.hasTransactions())) : [];
    return before.filter((_, at) => found[at] === true);
  };
  return await cutover({
    origins,
    targets: among(replicas),
    collections: [collection],
    away: cluster.nodes.flatMap(({ name, number }) =>
      before.some((replica) => replica.name === name) ? [] : number,
    ),
    catchUpMs: cluster.withTravel(live, catchUpMs.open),
    drainMs: cluster.withTravel(live, catchUpMs.closed),
    signal,
    fence: (inside: (seal: (epoch: number) => Promise<void>) => Promise<ShardEntry | null>) =>
      cluster.withoutTransactions({ nodes: before, place: from, signal }, async (seal) =>
        (await isFree(live, options)) ? inside(seal) : null,
      ),
    commit: async (seal) => {
      if (isSwitch) await seal(epoch);
      const copied = newReplica === undefined ? {} : { copied: { node: newReplica, epoch } };
      const command = { kind: 'change-shard', collection, shard, epoch, replicas, next, ...copied } as const;
      return entryOf(await cluster.decide(command, options.by), from);
    },
  });
}

async function isFree(
  live: readonly ShardReplica[],
  { from, newReplica }: ChangeEntryOptions,
): Promise<boolean> {
  const found = await awaitAll(live.map((replica) => replica.stateUnlocked(from)));
  for (const [at, here] of found.entries()) {
    if (here === 'busy') return false;
    if (live[at]!.name === newReplica && (here?.role !== 'joining' || here.epoch !== from.epoch))
      throw new PgquorumError(
        'stale_shard_map',
        `${newReplica} is ${here?.role ?? 'none'} of the shard, so it cannot become a replica with the copied rows`,
      );
  }
  return true;
}

/**
 * Makes sure that the future replicas and at least half of the present replicas have adopted the entry. The decision
 * alone is not enough: until these nodes have the entry, a write may reach a majority of the old replicas and none of
 * the new ones.
 */
export async function requireAdopted(cluster: ShardCluster, entry: ShardEntry): Promise<void> {
  const assigned = cluster.nodes.filter(({ name }) => assignedTo(entry).includes(name));
  await using reached = await cluster.reach(assignedTo(entry));
  const having = await awaitAll(
    reached.live.map(async (replica) =>
      ((await replica.stateOf(entry))?.epoch ?? 0) >= entry.epoch ? [replica.name] : [],
    ),
  );
  const lacking = assigned.map(({ name }) => name).filter((name) => !having.flat().includes(name));
  const old = assigned.filter(({ name }) => entry.replicas.includes(name));
  if (
    lacking.length === 0 ||
    (lacking.every((name) => entry.replicas.includes(name)) && lacking.length * 2 <= old.length)
  )
    return;
  throw new PgquorumError(
    'replicas_unavailable',
    `${lacking.join(', ')} must know of the move of shard ${entry.shard} of ${entry.collection} before it continues`,
  );
}
