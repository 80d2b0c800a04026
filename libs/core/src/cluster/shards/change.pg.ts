/**
 * Changes one entry of the shard map on every node that can be reached, by compare-and-set against its epoch.
 *
 * A change needs a majority of the members, the node of the proposer, and the nodes that the caller names. It first
 * takes the lock for map changes on one node after the other. So two changes wait for each other instead of causing a
 * deadlock, and nobody else has to wait. Then it locks the roles, on which writers hold a shared lock, and compares the
 * epochs. Only after that does it write anything.
 *
 * The node of the proposer commits first. The next proposal starts from what this node has, and the epoch contains its
 * number. So two proposals of one proposer never have the same epoch, however many nodes the first one reached.
 *
 * Then the node that has copied the shard commits, so that it is a replica by its own role as soon as the others count
 * it as one. If a crash prevents that, the node treats the entry as one that it never copied, and copies the shard
 * again.
 *
 * If a crash comes between the commits, only some nodes have the newer entry. The others take it from them
 * (shard-upkeep.pg.ts).
 */
import { setTimeout as sleep } from 'node:timers/promises';
import { isPgquorumError, PgquorumError } from '../../platform/errors/error.ts';
import { inLockOrder, locks } from '../../postgres/locks.ts';
import { Sessions, type Session } from '../../postgres/sessions.pg.ts';
import { settled } from '../../postgres/settled.ts';
import { sqlStateOf } from '../../postgres/sqlstate.ts';
import type { ClusterNode } from '../../postgres/cluster-node.ts';
import type { NodeNumber, ShardNumber } from '../../model/versioning/version.ts';
import {
  holdersOf,
  newest,
  nextEpoch,
  roleAfter,
  type ShardEntry,
  type ShardMap,
  type ShardRole,
} from '../../model/shards/entry.ts';
import { lockEntry, putEntry, readMaps, shardConnection } from '../../collections/shard-map.pg.ts';

export interface ShardPlace {
  readonly collection: string;
  readonly shard: ShardNumber;
}

export interface ChangeEntryOptions {
  /** All members. */
  readonly nodes: readonly ClusterNode[];
  readonly place: ShardPlace;
  /** The entry on which the change is based. */
  readonly from: ShardEntry;
  readonly to: Pick<ShardEntry, 'replicas' | 'next'>;
  readonly proposer: NodeNumber;
  /** Names of nodes that must be reachable for this change. */
  readonly needed: readonly string[];
  /** A node that has copied the shard under `from`, and was verified. It becomes a replica. */
  readonly newReplica?: string;
}

/** How long to wait for other changes. Only changes wait for this lock, so this blocks nobody else. */
const turnWithinMs = 60_000;
/** How long to wait for writers. Short, because new writers wait behind this. */
const lockTimeoutMs = 2000;
const triesMax = 8;
/**
 * For sessions that must be sure that no entry is changed and no collection is created while they work. Run it on one
 * node after the other. If such a session freezes, the server ends it, so that it does not block others for long.
 */
export const holdTopologySql = `set idle_session_timeout = ${2 * turnWithinMs};
  select pg_advisory_lock(${locks.collections}), pg_advisory_lock(${locks.shardMap})`;
/** $1: names of nodes. Returns one of them that is being removed or was removed. */
const leavingSql = `select m.name from pgquorum.member m where m.name = any($1)
  and (m.change is not null and not m.retired
  or m.retired and not exists (select from pgquorum.member n where n.name = m.name and not n.retired)) limit 1`;

type Opened = Session<ClusterNode>;

/**
 * Returns the new entry. Throws `stale_shard_map` if the entry was changed in the meantime, and `replicas_unavailable`
 * if too few nodes can be reached.
 */
export async function changeEntry(options: ChangeEntryOptions): Promise<ShardEntry> {
  for (let tries = 1; ; tries += 1) {
    try {
      return await tryChange(options);
    } catch (cause) {
      if (!isPgquorumError(cause) || cause.code !== 'overloaded' || tries === triesMax) throw cause;
      // Let the writers finish that held the locks.
      await sleep(tries * 200);
    }
  }
}

async function tryChange(options: ChangeEntryOptions): Promise<ShardEntry> {
  await using sessions = new Sessions(inLockOrder(options.nodes), {
    ...shardConnection,
    answerWithinMs: turnWithinMs * 2,
  });
  const opened = await sessions.onLive();
  refuseMissing(opened, options);
  const here = await lockAll(opened, options);
  const now = newest([here.map(({ entry }) => entry)])[0]!;
  if (now.epoch !== options.from.epoch)
    throw new PgquorumError(
      'stale_shard_map',
      `another process changed shard ${now.shard} of ${now.collection} at the same time`,
    );
  await refuseLeaving(here, now, options.to);
  const entry: ShardEntry = {
    ...now,
    ...options.to,
    epoch: nextEpoch(now.epoch, options.proposer),
  };
  await settled(here.map((one) => putEntry(one.client, entry, roleOf(one, entry, options))));
  const place = ({ node }: Here): number =>
    node.number === options.proposer ? 0 : node.name === options.newReplica ? 1 : 2;
  const [own, newReplica, others] = [0, 1, 2].map((at) => here.filter((one) => place(one) === at));
  for (const group of [own!, newReplica!, others!])
    await settled(group.map(({ client }) => client.query('commit')));
  return entry;
}

function refuseMissing(opened: readonly Opened[], { nodes, needed, proposer }: ChangeEntryOptions): void {
  const own = nodes.flatMap(({ name, number }) => (number === proposer ? [name] : []));
  const missing = [...own, ...needed].filter((name) => !opened.some(({ node }) => node.name === name));
  if (own.length === 1 && missing.length === 0 && opened.length * 2 > nodes.length) return;
  throw new PgquorumError(
    'replicas_unavailable',
    own.length === 0
      ? 'the node that requests the change is not a member of the cluster'
      : missing.length > 0
        ? `${missing.join(', ')} cannot be reached, but must take part in this change of the shard map`
        : `only ${opened.length} of ${nodes.length} nodes can be reached, but a change of the shard map needs a ` +
          'majority',
  );
}

type Here = Opened & { readonly entry: ShardEntry; readonly role: ShardRole };

async function lockAll(opened: readonly Opened[], { place }: ChangeEntryOptions): Promise<Here[]> {
  try {
    for (const { client } of opened)
      await client.query(
        `begin isolation level read committed; set local lock_timeout = ${turnWithinMs};
          select pg_advisory_xact_lock(${locks.shardMap}); set local lock_timeout = ${lockTimeoutMs};
          set local statement_timeout = ${lockTimeoutMs}`,
      );
    return await settled(
      opened.map(async (one) => {
        const found = await lockEntry(one.client, place);
        if (found === null)
          throw new PgquorumError(
            'collection_not_found',
            `collection ${place.collection} has no shard map on ${one.name}`,
          );
        return { ...one, ...found };
      }),
    );
  } catch (cause) {
    // A transaction of a writer stays open for too long, or waiting for the locks of several nodes took too long.
    if (!['55P03', '57014'].includes(sqlStateOf(cause) ?? '')) throw cause;
    throw new PgquorumError(
      'overloaded',
      `other transactions have written to or changed shard ${place.shard} of ${place.collection} for too long`,
      { cause },
    );
  }
}

/**
 * A node that is being removed gets no more shards. The removal has checked which shards the node holds, under the same
 * locks (cluster/membership/remove-work.pg.ts).
 */
async function refuseLeaving(
  here: readonly Here[],
  now: ShardEntry,
  to: Pick<ShardEntry, 'replicas' | 'next'>,
): Promise<void> {
  const held = holdersOf(now);
  const added = holdersOf({ ...now, ...to }).filter((name) => !held.includes(name));
  if (added.length === 0) return;
  const leaving = await settled(
    here.map(async ({ client }) => {
      const { rows } = await client.query<{ name: string }>(leavingSql, [added]);
      return rows.map(({ name }) => name);
    }),
  );
  const [name] = leaving.flat();
  if (name !== undefined) throw new PgquorumError('membership_busy', `node ${name} is being removed`);
}

function roleOf(
  { node, entry, role }: Here,
  to: ShardEntry,
  { from, newReplica }: ChangeEntryOptions,
): ShardRole {
  if (node.name !== newReplica) return roleAfter(node.name, role, to);
  if (role !== 'joining' || entry.epoch !== from.epoch)
    throw new PgquorumError(
      'stale_shard_map',
      `${node.name} is ${role} of the shard, so it cannot become a replica with the copied rows`,
    );
  return 'replica';
}

/**
 * Returns the maps by collection. For each shard, this is the newest entry that any reachable node has. A majority of
 * the nodes must be reachable.
 */
export async function newestMaps(nodes: readonly ClusterNode[]): Promise<Map<string, ShardMap>> {
  await using sessions = new Sessions(nodes, shardConnection);
  const asked = await Promise.allSettled((await sessions.onLive()).map(({ client }) => readMaps(client)));
  const maps = asked.flatMap((one) => (one.status === 'fulfilled' ? [one.value] : []));
  if (maps.length * 2 <= nodes.length)
    throw new PgquorumError(
      'replicas_unavailable',
      `only ${maps.length} of ${nodes.length} nodes can be reached`,
    );
  const groups = Map.groupBy(maps.flat(), ({ collection }) => collection);
  return new Map([...groups].map(([collection, entries]) => [collection, newest([entries])]));
}

export async function newestEntry(
  nodes: readonly ClusterNode[],
  { collection, shard }: ShardPlace,
): Promise<ShardEntry> {
  const entry = (await newestMaps(nodes)).get(collection)?.find((one) => one.shard === shard);
  if (entry === undefined)
    throw new PgquorumError(
      'collection_not_found',
      `collection ${collection} has no shard map with shard ${shard}`,
    );
  return entry;
}
