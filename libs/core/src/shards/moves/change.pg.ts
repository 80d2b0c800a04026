/**
 * Changes one entry of the shard map, by a command that names the epoch on which it is based.
 *
 * A node refuses writes of a newer epoch until it has adopted the entry, and it cannot do that while a transaction
 * holds the shard. So a change is proposed only after the nodes of the shard have shown that none does for long.
 *
 * The transactions of gateways are stopped first, which does not delay plain writes. If the shard gets other replicas,
 * these have applied all such transactions before the change is proposed. So locks and conditions stay strict.
 */
import type { ShardNumber } from '../../model/versioning/version.ts';
import type { ClusterNode } from '../../postgres/cluster-node.ts';
import { type ShardEntry, holdersOf, type ShardMap } from '../../model/shards/entry.ts';
import { PgquorumError } from '../../platform/errors/error.ts';
import { until } from '../../platform/loops.ts';
import { Sessions, type Session } from '../../postgres/sessions.pg.ts';
import { peerConnection, lockEntry, readMap } from '../../collections/shard-map.pg.ts';
import { transactionWith } from '../../postgres/transaction.pg.ts';
import { hasCondition } from '../../postgres/sqlstate.ts';
import { settled } from '../../postgres/settled.ts';
import { entryOf } from '../../cluster/topology/collection-commands.ts';
import { decideOn, newestTopology } from '../../cluster/control/store.pg.ts';
import { shardMaps } from '../../cluster/topology/topology.ts';
import { catchUpWith, whileClosed } from '../../cluster/transactions/gate.pg.ts';
import { settleIfInDoubt } from '../../cluster/transactions/settle.pg.ts';

export interface ShardPlace {
  readonly collection: string;
  readonly shard: ShardNumber;
}

export interface ChangeEntryOptions {
  /** All members. */
  readonly nodes: readonly ClusterNode[];
  /** The entry on which the change is based. */
  readonly from: ShardEntry;
  readonly to: Pick<ShardEntry, 'replicas' | 'next'>;
  /** Names of nodes that must be reachable for this change. */
  readonly needed?: readonly string[];
  /** A node that has copied the shard under `from`, and was verified. It becomes a replica. */
  readonly newReplica?: string;
  /** Who asked for it, for the history. */
  readonly by?: string | undefined;
  readonly signal?: AbortSignal | undefined;
}

/** How long to wait for writers. Short, because new writers wait behind this. */
const briefWait = { settings: { lock_timeout: 2000, statement_timeout: 2000 } };
const triesMax = 8;

/**
 * Returns the new entry. Throws `stale_shard_map` if the entry was changed in the meantime, and `replicas_unavailable`
 * if too few nodes can be reached.
 */
export async function changeEntry(options: ChangeEntryOptions): Promise<ShardEntry> {
  const { collection, shard } = options.from;
  const entry = await until(() => tryChange(options), {
    everyMs: (pauses) => (pauses + 1) * 200,
    attempts: triesMax,
  });
  if (entry !== null) return entry;
  throw new PgquorumError(
    'overloaded',
    `other transactions have written to or changed shard ${shard} of ${collection} for too long`,
  );
}

/** Returns null if a writer holds the shard for too long. */
async function tryChange(options: ChangeEntryOptions): Promise<ShardEntry | null> {
  const { nodes, from, to, needed = [], newReplica, signal } = options;
  const { collection, shard, epoch } = from;
  const { replicas, next } = to;
  const names = [...holdersOf(from), ...holdersOf(to)];
  await using sessions = new Sessions(
    nodes.filter(({ name }) => names.includes(name)),
    peerConnection,
  );
  const open = await sessions.onLive();
  const missing = needed.filter((name) => !open.some((one) => one.name === name));
  if (missing.length > 0)
    throw new PgquorumError(
      'replicas_unavailable',
      `${missing.join(', ')} cannot be reached, but must take part in this change of the shard map`,
    );
  const [before, after] = [from, to].map((entry) => open.filter(({ name }) => entry.replicas.includes(name)));
  const gates = { nodes: before!, collections: [collection], shard, signal };
  const isSwitch = replicas.toSorted().join() !== from.replicas.toSorted().join();
  if (isSwitch) {
    // An old replica may lack a committed part, which the new ones could then not get from its log.
    await settleIfInDoubt(open, { collection, on: open.map(({ name }) => name), signal });
    await catchUpWith(gates, after!);
  }
  return await whileClosed(gates, async (closed) => {
    if (!(await isFree(open, options))) return null;
    if (isSwitch) await closed.seal(after!, epoch);
    const copied = newReplica === undefined ? {} : { copied: { node: newReplica, epoch } };
    const command = { kind: 'change-shard', collection, shard, epoch, replicas, next, ...copied } as const;
    return entryOf(await decideOn(nodes, command, options.by), from);
  });
}

async function isFree(open: readonly Session[], { from, newReplica }: ChangeEntryOptions): Promise<boolean> {
  try {
    await settled(
      open.map(async ({ name, client }) => {
        const here = await transactionWith(client, briefWait, () => lockEntry(client, from));
        if (name === newReplica && (here?.role !== 'joining' || here.entry.epoch !== from.epoch))
          throw new PgquorumError(
            'stale_shard_map',
            `${name} is ${here?.role ?? 'none'} of the shard, so it cannot become a replica with the copied rows`,
          );
      }),
    );
    return true;
  } catch (cause) {
    if (hasCondition(cause, 'lock_not_available', 'query_canceled')) return false;
    throw cause;
  }
}

/**
 * Makes sure that the future replicas and at least half of the present ones have adopted the entry. A majority of
 * the voters is not enough: until then, a write may reach a majority of the old replicas and none of the new ones.
 */
export async function requireAdopted(nodes: readonly ClusterNode[], entry: ShardEntry): Promise<void> {
  const holders = nodes.filter(({ name }) => holdersOf(entry).includes(name));
  await using sessions = new Sessions(holders, peerConnection);
  const having = await settled(
    (await sessions.onLive()).map(async ({ name, client }) => {
      const here = (await readMap(client, entry.collection))[entry.shard];
      return here !== undefined && here.epoch >= entry.epoch ? [name] : [];
    }),
  );
  const lacking = holders.map(({ name }) => name).filter((name) => !having.flat().includes(name));
  const old = holders.filter(({ name }) => entry.replicas.includes(name));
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

/** Returns the maps by collection. */
export const newestMaps = async (nodes: readonly ClusterNode[]): Promise<Map<string, ShardMap>> =>
  shardMaps(await newestTopology(nodes));

export const newestEntry = async (nodes: readonly ClusterNode[], place: ShardPlace): Promise<ShardEntry> =>
  entryOf(await newestTopology(nodes), place);
