/**
 * Anti-entropy. The replicator of each node compares its share of the shards of all collections. It begins with those
 * that were compared longest ago, keeps to a rate limit, merges what differs, and purges tombstones where all nodes are
 * equal. The shares depend on which nodes are reachable, so the shards of an unreachable node are compared too. If two
 * nodes disagree for a while on which nodes are reachable, some shards are compared twice, which does no harm.
 *
 * In a sharded collection, each shard is compared by one of its replicas. The other nodes are asked only for purging.
 *
 * Full nodes leave out the learners, so that none of them can delay a purge. A learner compares all of its shards.
 */
import type pg from 'pg';
import { versionTable } from '../../tables/trigger.ts';
import type { ShardMap } from '../../model/shards/entry.ts';
import type { Limiters } from '../../platform/bandwidth/limiter.ts';
import { listCollections, readCollection, type CollectionRow } from '../../tables/catalog.pg.ts';
import type { CollectionTable } from '../../tables/definition.ts';
import { emitEvent } from '../../jobs/events/log.pg.ts';
import type { Logger } from '../../platform/observability/logger.ts';
import { monotonicMs, sleep } from '../../platform/runtime.ts';
import { withConnection } from '../../postgres/connect.pg.ts';
import type { ClusterNode } from '../../postgres/cluster-node.ts';
import { AbsentCollectionError } from '../apply/target/target.pg.ts';
import { CollectionPass } from './collection-pass.pg.ts';
import { PurgeFollower, Purger, type PurgeBlocker, type PurgerOptions } from './purge.pg.ts';
import { emptyReport, kindsText, type Report } from './report.ts';
import { compareSmall } from './small-collections.pg.ts';
import { allDueShards, dueShards, recordVerified, verifiedSince } from './verified.pg.ts';

export interface AntiEntropyOptions {
  readonly cluster: string;
  readonly me: ClusterNode;
  /** The full nodes, and `me`. */
  readonly nodes: readonly ClusterNode[];
  readonly isLearner?: boolean;
  /** The maximum number of versions compared per second. */
  readonly rowsPerSecond: number;
  /** The minimum time between two comparisons of a shard. */
  readonly intervalMs: number;
  /** The minimum age of a tombstone before it is purged. */
  readonly graceMs: number;
  /**
   * Collection -> when connections to all nodes were last opened for it. A caller that runs repeatedly keeps this map.
   * Without it, connections are opened each time that any shard is due.
   */
  readonly openedMs?: Map<string, number>;
  /** The caller knows that all nodes answer, so this node has no shards of others to take over. */
  readonly areAllUp?: boolean;
  readonly limiters?: Limiters;
  readonly logger: Logger;
  readonly catchUpMs?: number;
  readonly onShard?: (collection: string, found: ShardFound) => void;
  /** Receives the time of the oldest comparison in this node's share, or null if some shard was never compared. */
  readonly onVerified?: (collection: string, since: Date | null) => void;
  readonly onRaised?: PurgerOptions['onRaised'];
  readonly onPurged?: (collection: string, tombstones: number) => void;
  /** Called after every pass, with the reason why tombstones cannot be purged, or null if they can. */
  readonly onPurging?: (collection: string, waits: PurgeBlocker | null) => void;
}

export interface ShardFound {
  readonly shard: number;
  readonly differences: number;
  readonly repaired: number;
}

const unreachable: PurgeBlocker = { waits: 'membership', detail: 'a node cannot be reached' };
/** The number of shards that are compared with the same connections. */
const shardsPerPass = 16;
/** While its own shards are not due, a node checks this often whether it must take over those of other nodes. */
const othersEveryMs = 60_000;
/**
 * If a node has been silent for longer than this, the other nodes copy its writes from each other. A restart or a
 * failover takes less time.
 */
const silentMs = 10 * 60_000;
const connection = { application: 'pgquorum verify', answerWithinMs: 30_000 };

/**
 * Compares everything that is due, once. A collection that cannot be compared (for example because its tables differ)
 * does not delay the others. Returns the number of compared shards.
 */
export async function verifyDue(options: AntiEntropyOptions, signal: AbortSignal): Promise<number> {
  return withConnection(options.me.address, connection, async (client) => {
    const due = await dueCollections(options, client);
    if (due.length === 0) return 0;
    const small = await verifySmall(options, { client, due }, signal);
    let { compared } = small;
    const failed: unknown[] = [];
    for (const { table } of small.left) {
      try {
        for (let verified = shardsPerPass; verified === shardsPerPass;) {
          signal.throwIfAborted();
          verified = await verifySome(options, { client, table }, signal);
          compared += verified;
        }
      } catch (cause) {
        signal.throwIfAborted();
        // A new collection has not reached every node yet. It stays due. If it never arrives, health says why.
        if (!(cause instanceof AbsentCollectionError)) failed.push(cause);
      }
    }
    if (failed.length > 0) throw failed[0];
    return compared;
  });
}

interface Place {
  readonly client: pg.Client;
  readonly collection: string;
}

/** Divides the shards among `nodes`, and returns those that this node verifies. */
function shareOf(
  { shards, map }: Pick<Due, 'shards' | 'map'>,
  nodes: readonly { readonly name: string }[],
  { me, isLearner }: Pick<AntiEntropyOptions, 'me' | 'isLearner'>,
): number[] {
  if (isLearner === true) return map === undefined ? [...shards] : [];
  const names = nodes.map(({ name }) => name);
  return shards.filter((shard) => {
    const replicas = map?.[shard]!.replicas.filter((name) => names.includes(name)) ?? names;
    return replicas[shard % replicas.length] === me.name;
  });
}

const shardsOf = ({ shards }: CollectionTable): number[] => Array.from({ length: shards }, (_, at) => at);

interface Due {
  readonly table: CollectionTable;
  /** The due shards, including those that other nodes verify. */
  readonly shards: readonly number[];
  readonly map?: ShardMap | undefined;
}

/**
 * Returns the collections with due shards. A collection whose due shards all belong to other nodes is returned only
 * from time to time, because it takes connections to all nodes to find out whether this node must take them over.
 */
async function dueCollections(options: AntiEntropyOptions, client: pg.Client): Promise<Due[]> {
  const due = await allDueShards(client, options.intervalMs);
  return (await listCollections(client)).flatMap(({ name, table, map }) => {
    const shards = (due.get(name) ?? []).filter(
      (shard) => map?.[shard]!.replicas.includes(options.me.name) ?? true,
    );
    const sinceMs = monotonicMs() - (options.openedMs?.get(name) ?? -Infinity);
    const checksAllNodes = sinceMs >= (options.areAllUp === true ? Infinity : othersEveryMs);
    const possible = checksAllNodes ? shards : shareOf({ shards, map }, options.nodes, options);
    return possible.length === 0 ? [] : [{ table, shards, map }];
  });
}

/**
 * Compares the small collections all at once. Those that are equal and have nothing to purge are done. Returns the
 * others in `left`.
 */
async function verifySmall(
  options: AntiEntropyOptions,
  { client, due }: { readonly client: pg.Client; readonly due: readonly Due[] },
  signal: AbortSignal,
): Promise<{ compared: number; left: Due[] }> {
  const tables = due.flatMap(({ table, map }) => (map === undefined ? table : []));
  if (tables.length === 0) return { compared: 0, left: [...due] };
  const { nodes, equal } = await compareSmall(
    { ...options, ...(options.isLearner && { me: null }) },
    tables,
    signal,
  );
  const complete = nodes.length === options.nodes.length;
  const mine = (shards: readonly number[]): number[] => shareOf({ shards }, nodes, options);
  const done = due.filter(({ table }) => equal.has(table.collection));
  const found = done.flatMap(({ table: { collection }, shards }) =>
    mine(shards).map((shard) => ({ collection, shard, complete, differences: 0 })),
  );
  await recordVerified(client, found);
  for (const { collection, shard } of found)
    options.onShard?.(collection, { shard, differences: 0, repaired: 0 });
  for (const collection of new Set(found.map((result) => result.collection)))
    options.onPurging?.(collection, complete ? null : unreachable);
  const shares = done.map(({ table }) => ({ collection: table.collection, shards: mine(shardsOf(table)) }));
  for (const { collection, at } of await verifiedSince(client, shares)) {
    options.openedMs?.set(collection, monotonicMs());
    options.onVerified?.(collection, at);
  }
  const keys = [...equal.values()].reduce((sum, count) => sum + count, 0);
  await sleep((keys / options.rowsPerSecond) * 1000, signal);
  return { compared: found.length, left: due.filter(({ table }) => !equal.has(table.collection)) };
}

async function verifySome(
  options: AntiEntropyOptions,
  { client, table }: { readonly client: pg.Client; readonly table: CollectionTable },
  signal: AbortSignal,
): Promise<number> {
  const { me, intervalMs, graceMs, logger, openedMs } = options;
  const { collection } = table;
  const all = shardsOf(table);
  const asked = { collection, intervalMs };
  // An earlier collection may have taken long, and this one may have been dropped or replaced meanwhile.
  const now = await readCollection(client, collection);
  if (now?.table.shards !== table.shards) return 0;
  const nodes = await nodesToAsk(options, client, now);
  openedMs?.set(collection, monotonicMs());
  const report = emptyReport();
  const repair = { kind: 'merge' } as const;
  await using pass = await CollectionPass.open(
    {
      ...options,
      nodes,
      collection,
      deep: false,
      repair,
      mergeOpen: false,
      silentMs,
      mayBeAlone: nodes.length === 1,
      signal,
    },
    report,
  );
  const share = shareOf({ shards: all, map: now.map }, pass.nodes, options);
  const shards = await dueShards(client, { ...asked, shards: share, limit: shardsPerPass });
  const home = pass.nodes.find((node) => node.name === me.name);
  if (shards.length > 0 && home !== undefined) {
    const purging = { ...options, collection, home, nodes: pass.nodes, graceMs, logger, signal };
    const begin = () =>
      options.isLearner === true ? PurgeFollower.begin(purging, shards) : Purger.begin(purging);
    const purger = !pass.complete ? unreachable : nodes === options.nodes ? await begin() : 0;
    const equal: number[] = [];
    for (const shard of shards)
      if (await compareShard({ ...options, pass, report, client, collection }, shard, signal))
        equal.push(shard);
    const purged = typeof purger === 'object' && 'finish' in purger ? await purger.finish(equal) : purger;
    const waits = typeof purged === 'number' ? null : purged;
    options.onPurging?.(collection, waits);
    if (typeof purged === 'number' && purged > 0) options.onPurged?.(collection, purged);
  }
  const [since] = await verifiedSince(client, [{ collection, shards: share }]);
  options.onVerified?.(collection, since!.at);
  return shards.length;
}

/**
 * Returns the nodes that a pass over this collection needs. If it needs all nodes, the result is the array
 * `options.nodes` itself.
 */
async function nodesToAsk(
  { me, nodes, intervalMs }: AntiEntropyOptions,
  client: pg.Client,
  { name: collection, table, map }: CollectionRow,
): Promise<readonly ClusterNode[]> {
  if (map === undefined || nodes.length === 1) return nodes;
  const peers = new Set(map.flatMap(({ replicas }) => (replicas.includes(me.name) ? replicas : [])));
  // A comparison needs two nodes, even if there is one replica.
  if (peers.size < 2) peers.add(nodes.find(({ name }) => name !== me.name)!.name);
  if (peers.size === nodes.length) return nodes;
  const share = shareOf({ shards: shardsOf(table), map }, nodes, { me });
  const next = await dueShards(client, { collection, intervalMs, shards: share, limit: shardsPerPass });
  const tombstones = await client.query(
    `select from ${versionTable(table)} v where v.shard = any ($1) and v.deleted limit 1`,
    [next],
  );
  return tombstones.rowCount === 0 ? nodes.filter(({ name }) => peers.has(name)) : nodes;
}

/** Compares and repairs one shard. Returns whether all nodes took part and are equal now. */
async function compareShard(
  options: AntiEntropyOptions & Place & { readonly pass: CollectionPass; readonly report: Report },
  shard: number,
  signal: AbortSignal,
): Promise<boolean> {
  const { pass, report, client, collection, logger } = options;
  const before = { ...report, byOutcome: { ...report.byOutcome } };
  const listed = report.listed.length;
  await pass.digest([shard]);
  const keys = await pass.shard(shard);
  await pass.recordUnrepaired(shard);
  const differences = report.differences - before.differences;
  const repaired = report.byOutcome.repaired - before.byOutcome.repaired;
  const complete = pass.isWhole(shard) && differences === repaired && report.inFlight === before.inFlight;
  await recordVerified(client, [{ collection, shard, complete, differences }]);
  options.onShard?.(collection, { shard, differences, repaired });
  if (differences > 0) {
    await emitEvent(client, 'difference', { collection, shard, differences, repaired });
    logger.warn(
      { collection, shard, differences, repaired, kinds: kindsText(report) },
      'found differences between nodes',
    );
    // Keys may reveal data, so they are only in the debug log.
    logger.debug(
      { collection, shard, found: report.listed.slice(listed) },
      'details of the differences between nodes',
    );
  }
  await sleep((keys / options.rowsPerSecond) * 1000, signal);
  return complete;
}
