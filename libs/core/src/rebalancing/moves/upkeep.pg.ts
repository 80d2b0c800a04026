/**
 * The loop `shards` of a replicator makes one node agree with the shard map. Only one process runs it for a node.
 * - It deletes the data of shards that the node does not hold, and then proposes to release the node from these shards,
 *   so that it stops replicating them (former-replicas.ts).
 * - The map may name the node as a replica of a shard that it has never copied, because a change of the map was
 *   interrupted, or because the node was restored to an earlier state. The node then removes itself from the shard's
 *   replicas at once. Otherwise it would be asked for data that it does not have. The other replicas serve the shard,
 *   until the leader has added a new replica (rebalance/automatic.pg.ts).
 * - A process that moves a shard may have died after it has closed the shard to transactions, in order to switch its
 *   replicas. Raft could still decide that switch. So the loop gives the shard's map entry a new epoch, which rules out
 *   the switch and opens the shard again.
 */
import type pg from 'pg';
import { readTopology } from '../../topology/index.pg.ts';
import type { Topology } from '../../topology/index.ts';
import { sealedShards } from '../../two-phase/index.pg.ts';
import { listCollections, type CollectionRow } from '../../tables/catalog.pg.ts';
import { peerConnection, shardConnection } from '../../tables/shard-map.pg.ts';
import { shardText, type ShardEntry } from '../../model/shards/entry.ts';
import type { Logger } from '../../platform/observability/logger.ts';
import { every, type Schedule } from '../../platform/loops.ts';
import { monotonicMs, pause } from '../../platform/runtime.ts';
import { isUnreachable } from '../../postgres/classify.ts';
import type { ClusterNode } from '../../postgres/cluster-node.ts';
import { withConnection } from '../../postgres/connect.pg.ts';
import { NodeLock } from '../../postgres/node-lock.pg.ts';
import { Sessions } from '../../postgres/sessions.pg.ts';
import { WorkChecks } from '../../postgres/work-checks.pg.ts';
import { cleanShard, shardsToClean, type CleanResult } from '../../replication/index.pg.ts';
import { changeEntry } from './change.ts';
import { copyLeftovers } from './copy-shard.ts';
import { isFormerReplica, reconcileFormer } from './former-replicas.ts';
import type { MoverSettings } from './mover.pg.ts';
import { PostgresShardReplica, shardCopier, shardsOn } from './shards.pg.ts';

export interface ShardUpkeepOptions extends MoverSettings {
  readonly node: ClusterNode;
  /** All nodes of the cluster. */
  readonly nodes: readonly ClusterNode[];
}

/** The pause while there is nothing to do. */
const idleMs = 2000;
/**
 * How often to search for rows of shards for which the node has the role `none`. A cancelled copy may have left such
 * rows.
 */
const strayEveryMs = 60_000;
/**
 * Releasing this node from a shard needs a Raft decision. So all shards cleaned within this time share one decision.
 */
const releaseEveryMs = 2000;

/**
 * SQL for the log index of the topology that the node has reconciled. It gives -1 if the node has work to do whatever
 * that index is, and null if no collection has a shard map.
 */
const dueSql = `(select case when exists (select from pgquorum.shard_role r where r.role in ('joining', 'leaving'))
    or exists (select from pgquorum.transaction_gate g where g.sealed_epoch is not null) then -1
  else t.reconciled end::float8 from pgquorum.topology t where exists (select from pgquorum.shard_map))`;

/** Runs until the signal aborts or an error occurs. */
export async function runShardUpkeep(options: ShardUpkeepOptions, schedule: Schedule): Promise<void> {
  const { address } = options.node;
  const connection = { application: 'pgquorum shards', answerWithinMs: 60_000 };
  await NodeLock.hold(address, 'shards', schedule, async (lock) => {
    await using sessions = new Sessions([options.node], connection);
    await keepUp(options, { sessions, lock }, schedule);
  });
}

async function keepUp(
  options: ShardUpkeepOptions,
  { sessions, lock }: { readonly sessions: Sessions<ClusterNode>; readonly lock: NodeLock },
  schedule: Schedule,
): Promise<void> {
  const { logger } = options;
  const { signal } = schedule;
  await using checks = WorkChecks.on(options.node.address);
  const cleaning = new Cleaning(options, signal);
  const resigning = new Background({
    logger,
    signal,
    trouble: 'could not remove this node from the replicas of a shard',
  });
  const recovering = new Background({
    logger,
    signal,
    trouble: 'could not copy the rest of a shard without replicas',
  });
  const opening = new Background({ logger, signal, trouble: 'could not open a shard to transactions again' });
  const releasing = new Background({
    logger,
    signal,
    trouble: 'could not have this node released from its shards',
  });
  /** The log index of the topology at which nothing was left to do. The loop idles until it changes, or `untilMs`. */
  let done = { index: NaN, untilMs: 0 };
  let releaseAtMs = 0;
  try {
    await every(schedule, async () => {
      const index = await checks.ask<number | null>(dueSql);
      if (index === null || (index === done.index && monotonicMs() < done.untilMs)) {
        await Promise.all([sessions.close(), cleaning.finish()]);
        return idleMs;
      }
      await lock.check();
      const client = await sessions.on(options.node.name);
      const mapped = (await listCollections(client)).filter(({ map }) => map !== undefined);
      const isClean = await cleaning.poll(client, mapped);
      const { shared, sole } = await uncopiedShards(client, options.node.name, mapped);
      resigning.begin(shared.map((entry) => ({ entry, work: () => resign(options, entry) })));
      recovering.begin(sole.map((entry) => ({ entry, work: (stop) => recover(options, entry, stop) })));
      const sealed = new Set((await sealedShards(client)).map(shardText));
      const entries = mapped.flatMap(({ map = [] }) => map).filter((entry) => sealed.has(shardText(entry)));
      opening.begin(entries.map((entry) => ({ entry, work: (stop) => renew(options, entry, stop) })));
      if (monotonicMs() < releaseAtMs || releasing.isBusy) return schedule.everyMs;
      const topology = await reconciledTopology(client);
      if (topology === null) return schedule.everyMs;
      if (isClean && index >= 0 && !isFormerReplica(topology, options.node.name))
        done = { index, untilMs: monotonicMs() + strayEveryMs };
      else {
        releaseAtMs = monotonicMs() + releaseEveryMs;
        releasing.begin([{ work: (stop) => release(options, topology, stop) }]);
      }
      return schedule.everyMs;
    });
  } finally {
    await Promise.all([resigning.end(), recovering.end(), opening.end(), releasing.end(), cleaning.end()]);
  }
}

/**
 * Returns the node's topology, with only the collections whose current revision the node has reconciled. Null if there
 * is no such collection.
 */
async function reconciledTopology(client: pg.Client): Promise<Topology | null> {
  const topology = await readTopology(client);
  const { rows } = await client.query<{ collection: string; revision: number }>(
    'select o.collection, o.revision from pgquorum.reconciled o, pgquorum.topology t where t.placed >= $1',
    [topology.index],
  );
  const collections = [...topology.collections].filter(([name, { revision }]) =>
    rows.some((row) => row.collection === name && row.revision === revision),
  );
  return collections.length === 0 ? null : { ...topology, collections: new Map(collections) };
}

async function release(
  { node, nodes }: ShardUpkeepOptions,
  topology: Topology,
  signal: AbortSignal,
): Promise<void> {
  await withConnection(node.address, shardConnection, (client) =>
    reconcileFormer(shardsOn(nodes), {
      own: new PostgresShardReplica({ name: node.name, node, client }),
      topology,
      signal,
    }),
  );
}

async function renew({ nodes }: ShardUpkeepOptions, entry: ShardEntry, signal: AbortSignal): Promise<void> {
  await changeEntry(shardsOn(nodes), { from: entry, to: entry, signal });
}

// Shards that the node should have, but has not copied
// -----------------------------------------------------------------------------

/**
 * Returns the shards that list this node as a replica, but were not copied to it. The shards in `shared` also have a
 * replica on another node, and those in `sole` do not.
 */
async function uncopiedShards(
  client: pg.Client,
  me: string,
  collections: readonly CollectionRow[],
): Promise<{ shared: ShardEntry[]; sole: ShardEntry[] }> {
  const { rows } = await client.query<{ joining: ShardEntry[]; members: string[] }>(
    `select coalesce((select jsonb_agg(jsonb_build_object('collection', r.collection, 'shard', r.shard))
      from pgquorum.shard_role r where r.role = 'joining'), '[]') as joining,
       array(select m.name from pgquorum.member m where not m.retired) as members`,
  );
  const joining = new Set(rows[0]!.joining.map(shardText));
  const uncopied = collections
    .flatMap(({ map = [] }) => map)
    .filter((entry) => entry.replicas.includes(me) && joining.has(shardText(entry)));
  const isShared = ({ replicas }: ShardEntry): boolean =>
    replicas.some((name) => name !== me && rows[0]!.members.includes(name));
  return { shared: uncopied.filter(isShared), sole: uncopied.filter((entry) => !isShared(entry)) };
}

async function resign({ node, nodes, logger }: ShardUpkeepOptions, entry: ShardEntry): Promise<void> {
  logger.info(
    { collection: entry.collection, shard: entry.shard },
    'the shard map lists this node as a replica, but it does not have the rows: removing it from the list',
  );
  const replicas = entry.replicas.filter((name) => name !== node.name);
  await changeEntry(shardsOn(nodes), { from: entry, to: { replicas, next: null } });
}

/** Recovers a shard that has no other replica, from the rows that other nodes still have of it. */
async function recover(options: ShardUpkeepOptions, entry: ShardEntry, signal: AbortSignal): Promise<void> {
  const { collection, shard, replicas } = entry;
  const { node, nodes } = options;
  const copier = shardCopier({ ...options, signal });
  await copyLeftovers({ shards: shardsOn(nodes), copier, entry, target: node.name, signal });
  await withConnection(node.address, shardConnection, (client) =>
    client.query(
      `update pgquorum.shard_role r set role = 'replica' from pgquorum.shard_map m
       where r.collection = $1 and r.shard = $2 and r.role = 'joining' and m.collection = r.collection
       and m.shard = r.shard and m.replicas = $3`,
      [collection, shard, replicas],
    ),
  );
}

// Shards that the node does not hold
// -----------------------------------------------------------------------------

/** How often to try again to delete rows whose deletion a user's foreign key or trigger has prevented. */
const keptAgainMs = 60_000;

class Cleaning {
  readonly #options: ShardUpkeepOptions;
  readonly #peers: Sessions<ClusterNode>;
  readonly #work: Background;
  /** Shard -> when a user's trigger or foreign key last prevented the deletion of its rows. */
  readonly #keeping = new Map<string, number>();

  constructor(options: ShardUpkeepOptions, signal: AbortSignal) {
    const { logger, nodes } = options;
    this.#options = options;
    this.#peers = new Sessions(nodes, peerConnection);
    this.#work = new Background({
      logger,
      signal,
      trouble: 'could not delete the rows of a shard that this node no longer holds',
    });
  }

  /** Returns true if the node has nothing to delete. */
  async poll(client: pg.Client, collections: readonly CollectionRow[]): Promise<boolean> {
    if (this.#work.isBusy) return false;
    let isClean = true;
    const tasks: Task[] = [];
    for (const collection of collections) {
      const wanted = Math.min(collection.definition.replicationFactor ?? 0, this.#options.nodes.length);
      for (const shard of await shardsToClean(client, collection.table)) {
        isClean = false;
        const entry = collection.map!.find((candidate) => candidate.shard === shard);
        if (entry === undefined || this.#isPostponed(entry)) continue;
        // Keeps the rows while the shard has too few replicas, because they may still be needed.
        if (entry.replicas.length < wanted) continue;
        tasks.push({ entry, work: (signal) => this.#clean(collection, entry, signal) });
      }
    }
    this.#work.begin(tasks);
    return isClean;
  }

  async finish(): Promise<void> {
    if (!this.#work.isBusy) await this.#peers.close();
  }

  #isPostponed(entry: ShardEntry): boolean {
    return monotonicMs() - (this.#keeping.get(shardText(entry)) ?? -Infinity) < keptAgainMs;
  }

  async #clean({ name, table }: CollectionRow, entry: ShardEntry, signal: AbortSignal): Promise<void> {
    const { node, logger } = this.#options;
    const place = { collection: name, shard: entry.shard };
    const replica = (holding: string): Promise<pg.Client | null> => this.#peers.onIfUp(holding);
    try {
      const client = await replica(node.name);
      if (client === null) return;
      const { kept, empty } = await cleanShard({ client, table, entry, replica, signal });
      if (empty) logger.debug(place, 'deleted the rows of a shard that this node no longer holds');
      this.#noteKept(entry, kept);
    } catch (cause) {
      await this.#peers.close();
      if (!isUnreachable(cause)) throw cause;
    }
  }

  #noteKept(entry: ShardEntry, { rows, reason }: CleanResult['kept']): void {
    const { collection, shard } = entry;
    const name = shardText(entry);
    if (rows === 0) return void this.#keeping.delete(name);
    if (!this.#keeping.has(name))
      this.#options.logger.warn(
        { err: reason, collection, shard, rows },
        'a foreign key or a trigger prevents the deletion of rows of a shard that this node no longer holds',
      );
    this.#keeping.set(name, monotonicMs());
  }

  async end(): Promise<void> {
    await this.#work.end();
    await this.#peers.close();
  }
}

// Work in the background
// -----------------------------------------------------------------------------

interface Task {
  readonly entry?: ShardEntry;
  readonly work: (signal: AbortSignal) => Promise<void>;
}

/** The pause after a failure. */
const againMs = 5000;

/**
 * Runs tasks one after the other in the background, so that a large shard does not block the loop. The tasks are
 * aborted when the loop ends.
 */
class Background {
  readonly #logger: Logger;
  /** The text for the log when a task fails. */
  readonly #trouble: string;
  readonly #stop = new AbortController();
  readonly #signal: AbortSignal;
  #busy: Promise<void> | null = null;

  constructor(options: { readonly logger: Logger; readonly trouble: string; readonly signal: AbortSignal }) {
    this.#logger = options.logger;
    this.#trouble = options.trouble;
    this.#signal = AbortSignal.any([options.signal, this.#stop.signal]);
  }

  get isBusy(): boolean {
    return this.#busy !== null;
  }

  /** Does nothing if tasks are still running. A task that fails does not stop the others. */
  begin(tasks: readonly Task[]): void {
    if (tasks.length > 0) this.#busy ??= this.#run(tasks).finally(() => (this.#busy = null));
  }

  async #run(tasks: readonly Task[]): Promise<void> {
    let failed = false;
    for (const { entry, work } of tasks) {
      if (this.#signal.aborted) return;
      try {
        await work(this.#signal);
      } catch (cause) {
        if (this.#signal.aborted) return;
        failed = true;
        const { collection, shard } = entry ?? {};
        this.#logger.warn({ err: cause, collection, shard }, `${this.#trouble}, and will retry`);
      }
    }
    if (failed) await pause(againMs, this.#signal);
  }

  async end(): Promise<void> {
    this.#stop.abort();
    await this.#busy;
  }
}
