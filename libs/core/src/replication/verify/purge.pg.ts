/**
 * Purges tombstones of shards that were just found equal on all nodes. model/versioning/purge.ts describes the rounds,
 * and replication/purging/horizon.pg.ts the order of the steps. A purge needs two proofs: the positions of all logs
 * show that every node has applied all writes up to certain counters, and the comparison shows that none of them was
 * lost on the way.
 *
 * Nothing is purged while a full node is unreachable, while a log is not caught up, or while the collection has parked
 * changes or dead letters. Learners take no part: each follows later, by itself (`PurgeFollower`).
 */
import type pg from 'pg';
import { failpoint } from '../../platform/faults/failpoint.ts';
import type { Logger } from '../../platform/observability/logger.ts';
import { timeoutSignal, wallClockMs } from '../../platform/runtime.ts';
import { readCollection } from '../../tables/catalog.pg.ts';
import { awaitAll } from '../../postgres/await-all.ts';
import { drain, type Lag } from '../drain/drain.ts';
import { logsOf } from '../drain/log-replica.pg.ts';
import {
  readCommittedCounter,
  deleteTombstones,
  raiseHorizon,
  readHorizon,
  readPurgedEpoch,
  readRetiredCounters,
} from '../purging/horizon.pg.ts';
import { emptyClock, join, type Clock } from '../../model/clocks/clock.ts';
import { nextRound, type ReplicaReport, type PurgeRounds } from '../../model/versioning/purge.ts';
import type { ShardNumber } from '../../model/versioning/version.ts';
import type { NodeNumber } from '../../model/clocks/dot.ts';
import { saveRounds, readRounds } from './verified.pg.ts';
import type { VerifyNode } from './verify-node.pg.ts';
import { dropPurged } from '../purging/drop-purged.pg.ts';

export interface PurgerOptions {
  readonly collection: string;
  /** The node whose replicator runs this. It stores the rounds. */
  readonly home: VerifyNode;
  /** Must be all full nodes of the cluster, and `home`. */
  readonly nodes: readonly VerifyNode[];
  readonly graceMs: number;
  readonly logger: Logger;
  readonly signal: AbortSignal;
  readonly catchUpMs?: number;
  /** Publishes the purge horizons after all nodes have raised them. Tombstones are deleted only after this resolves. */
  readonly onRaised?: ((raised: RaisedHorizons) => Promise<unknown>) | undefined;
}

export interface RaisedHorizons {
  readonly name: string;
  readonly epoch: number;
  /** By shard. */
  readonly horizons: Readonly<Record<string, RaisedHorizon>>;
}

interface RaisedHorizon {
  readonly clock: Clock;
  readonly hlc: string;
  readonly epoch?: string;
}

const catchUpMsDefault = 30_000;
/** A transaction that stays open longer than this delays purging until the next pass. */
const openWithinMs = 5000;
const rowsPerStep = 1000;

/** The reason why nothing can be purged now. `waits` is a label for metrics, and `detail` names the node. */
export interface PurgeBlocker {
  readonly waits: 'membership' | 'open-transaction' | 'resync' | 'behind' | 'parked' | 'dead-letters';
  readonly detail: string;
}

/** A shard whose horizon was raised to a clock on every node. */
interface Raised {
  readonly shard: ShardNumber;
  readonly clock: Clock;
  readonly epoch: bigint;
  /** The state of the shard's purge rounds, to be saved after the tombstones are deleted. */
  readonly rounds: PurgeRounds | null;
}

export class Purger {
  readonly #options: PurgerOptions;
  /** The counters up to which every node has merged all writes. */
  readonly #merged: Clock;

  private constructor(options: PurgerOptions, merged: Clock) {
    this.#options = options;
    this.#merged = merged;
  }

  /** Call this before the shards are compared. */
  static async begin(options: PurgerOptions): Promise<Purger | PurgeBlocker> {
    const { nodes, signal } = options;
    if (!(await areAllMembers(options)))
      return {
        waits: 'membership',
        detail: 'a member of the cluster is missing or has a new number',
      };
    const merged = await readCounters(nodes, signal);
    if ('waits' in merged) return merged;
    return (await whyNotMerged(options, nodes)) ?? new Purger(options, merged.counters);
  }

  /**
   * `shards` must have been found equal on all nodes since `begin`. Returns the number of purged tombstones (on the
   * node that deleted most), or why nothing can be purged.
   */
  async finish(shards: readonly number[]): Promise<number | PurgeBlocker> {
    const { nodes, signal } = this.#options;
    if (shards.length === 0) return 0;
    const asked = await readCounters(nodes, signal);
    if ('waits' in asked) return asked;
    const { counters } = asked;
    const reports = new Map(
      nodes.map(({ node }): [NodeNumber, ReplicaReport] => [
        node.number,
        { merged: this.#merged, counter: counters[node.number as number]! },
      ]),
    );
    const raised: Raised[] = [];
    for (const shard of shards) {
      const raisedShard = await this.#round(shard as ShardNumber, reports);
      if (raisedShard !== null) raised.push(raisedShard);
    }
    if (raised.length === 0) return 0;
    await this.#announce(raised);
    // Wait for transactions that may have read the old horizon.
    const ended = await readCounters(nodes, signal);
    if ('waits' in ended) return ended;
    let purged = 0;
    for (const raisedShard of raised) purged += await this.#delete(raisedShard);
    return purged;
  }

  /**
   * Continues the purge rounds of a shard (`nextRound`). If they yield a clock, raises the horizon to it on every node.
   */
  async #round(shard: ShardNumber, reports: ReadonlyMap<NodeNumber, ReplicaReport>): Promise<Raised | null> {
    const { collection, home, nodes, graceMs } = this.#options;
    const place = { collection, shard: shard as number };
    const before = await readRounds(home.client, place);
    const ofNodes = await awaitAll(
      nodes.map(({ client, table }) => readRetiredCounters(client, { table, shard })),
    );
    const retired = ofNodes.reduce(join, emptyClock);
    const { rounds, raiseTo } = nextRound(before, reports, { nowMs: wallClockMs(), graceMs }, retired);
    if (raiseTo !== null) return { shard, rounds, ...(await this.#raise(shard, raiseTo)) };
    if (rounds !== before) await saveRounds(home.client, place, rounds);
    return null;
  }

  async #raise(shard: ShardNumber, raiseTo: Clock): Promise<Pick<Raised, 'clock' | 'epoch'>> {
    const { nodes } = this.#options;
    // An existing horizon may have entries that `raiseTo` lacks, for node numbers that are no longer in use. New keys
    // have copied these entries, so keep them. All nodes had merged these writes when the horizon was raised.
    let clock = raiseTo;
    for (const { client, table } of nodes)
      clock = join(clock, (await readHorizon(client, { table, shard }))?.clock ?? emptyClock);
    const epochs = await awaitAll(
      nodes.map(({ client, table }) => readPurgedEpoch(client, { table, shard }, clock)),
    );
    const epoch = epochs.reduce((most, other) => (other > most ? other : most));
    for (const { client, table } of nodes) {
      await raiseHorizon(client, { table, shard }, clock, epoch);
      failpoint('purge-horizon-raised');
    }
    failpoint('purge-horizons-raised');
    return { clock, epoch };
  }

  /**
   * Publishes the raised horizons. Leaves out shards without tombstones to purge, because their horizons make no key
   * count as absent.
   */
  async #announce(raised: readonly Raised[]): Promise<void> {
    const { collection, home, nodes, onRaised } = this.#options;
    const horizons: [number, RaisedHorizon][] = [];
    for (const { shard, clock, epoch } of raised) {
      const stored = await awaitAll(nodes.map(({ client, table }) => readHorizon(client, { table, shard })));
      const hlc = stored.reduce(
        (most, horizon) => (horizon !== null && horizon.hlc > most ? horizon.hlc : most),
        0n,
      );
      if (hlc > 0n)
        horizons.push([shard, { clock, hlc: String(hlc), ...(epoch > 0n && { epoch: String(epoch) }) }]);
    }
    if (horizons.length === 0) return;
    const epoch = (await readCollection(home.client, collection))?.epoch ?? -1;
    await onRaised?.({ name: collection, epoch, horizons: Object.fromEntries(horizons) });
  }

  async #delete({ shard, clock, rounds }: Raised): Promise<number> {
    const { collection, home, nodes, logger, signal } = this.#options;
    const deleted: number[] = [];
    for (const node of nodes) {
      const gone = await deleteAll(node, { shard, clock }, signal);
      deleted.push(gone);
      if (gone > 0) failpoint('purge-tombstones-deleted');
    }
    // Save the rounds last: after a crash the purge is repeated, with this clock or a greater one.
    await saveRounds(home.client, { collection, shard: shard as number }, rounds);
    const purged = Math.max(0, ...deleted);
    if (purged > 0)
      logger.info(
        { collection, shard, deleted: Object.fromEntries(nodes.map((node, at) => [node.name, deleted[at]])) },
        'tombstones purged',
      );
    return purged;
  }
}

type Horizon = Pick<Raised, 'shard' | 'clock' | 'epoch'>;

/** The published horizons of these shards that the node has not reached. */
const aheadSql = `select t.shard, t.clock, t.epoch::text from pgquorum.topology_horizon t
  left join pgquorum.horizon h on h.collection = t.collection and h.shard = t.shard
  where t.collection = $1 and t.shard = any ($2) and not pgquorum.clock_includes(coalesce(h.clock, '{}'), t.clock)`;

/**
 * Brings a learner up to the horizons that the full nodes have published. It needs the same two proofs as a purge. The
 * learner may have missed tombstones that are gone now, so it first deletes the rows that the others have purged.
 */
export class PurgeFollower {
  readonly #options: PurgerOptions;
  readonly #horizons: readonly Horizon[];

  private constructor(options: PurgerOptions, horizons: readonly Horizon[]) {
    this.#options = options;
    this.#horizons = horizons;
  }

  /** Call this before the shards are compared. */
  static async begin(
    options: PurgerOptions,
    shards: readonly number[],
  ): Promise<PurgeFollower | PurgeBlocker> {
    const { collection, home, nodes } = options;
    const { rows } = await home.client.query<Horizon>(aheadSql, [collection, shards]);
    if (rows.length > 0) {
      const blocker = await whyNotMerged(options, [home]);
      if (blocker !== null) return blocker;
      const peers = nodes.flatMap(({ client }) => (client === home.client ? [] : client));
      const only = { collection, shards: rows.map(({ shard }) => shard) };
      await dropPurged({ ...options, client: home.client, peers, only });
    }
    return new PurgeFollower(
      options,
      rows.map((row) => ({ ...row, epoch: BigInt(row.epoch) })),
    );
  }

  /** `shards` must have been found equal on all nodes since `begin`. Returns the number of purged tombstones. */
  async finish(shards: readonly number[]): Promise<number> {
    const { home, signal } = this.#options;
    let purged = 0;
    for (const { shard, clock, epoch } of this.#horizons) {
      if (!shards.includes(shard)) continue;
      await raiseHorizon(home.client, { table: home.table, shard }, clock, epoch);
      purged += await deleteAll(home, { shard, clock }, signal);
    }
    return purged;
  }
}

/** Waits until the targets have merged all that the nodes have committed. Returns null if they have. */
async function whyNotMerged(
  { nodes, collection, signal, catchUpMs = catchUpMsDefault }: PurgerOptions,
  targets: readonly VerifyNode[],
): Promise<PurgeBlocker | null> {
  const behind = await drain(logsOf(nodes), logsOf(targets), {
    collections: [collection],
    withinMs: catchUpMs,
    signal,
  });
  if (behind.length > 0) return reasonOf(nodes, behind);
  for (const { client, node } of targets) {
    const put = await client.query('select from pgquorum.dead_letter where collection = $1 limit 1', [
      collection,
    ]);
    if (put.rows.length > 0) return { waits: 'dead-letters', detail: `${node.name} has dead letters` };
  }
  return null;
}

async function deleteAll(
  { client, table }: VerifyNode,
  under: Omit<Horizon, 'epoch'>,
  signal: AbortSignal,
): Promise<number> {
  let gone = 0;
  for (let step = rowsPerStep; step === rowsPerStep; gone += step) {
    signal.throwIfAborted();
    step = await deleteTombstones(client, { ...under, table, limit: rowsPerStep });
  }
  return gone;
}

/** Whether `nodes` are exactly the full nodes of the cluster, and none of them has changed its node number. */
async function areAllMembers({ home, nodes }: PurgerOptions): Promise<boolean> {
  const members = await home.client.query<{ number: number }>(
    'select number from pgquorum.member where not spare and not retired except select number from pgquorum.learner',
  );
  const known = new Set(nodes.map(({ node }) => node.number as number));
  if (members.rows.length !== known.size || members.rows.some((row) => !known.has(row.number))) return false;
  for (const { client, node } of nodes) {
    const { rows } = await client.query<{ number: number }>('select number from pgquorum.node');
    if (rows[0]!.number !== node.number) return false;
  }
  return true;
}

/** Explains why these nodes are behind. */
async function reasonOf(nodes: readonly VerifyNode[], behind: readonly Lag[]): Promise<PurgeBlocker> {
  const parked = behind.filter(({ origin }) => origin === null).map(({ target }) => target);
  if (parked.length > 0)
    return { waits: 'parked', detail: `changes are parked on ${parked.toSorted().join(', ')}` };
  const edges = behind.map(({ origin, target }) => `${origin} to ${target}`);
  for (const { origin, target } of behind) {
    const from = nodes.find(({ name }) => name === origin)!;
    const { rows } = await nodes
      .find(({ name }) => name === target)!
      .client.query(`select from pgquorum.source where origin = $1 and state = 'resync'`, [from.node.number]);
    if (rows.length > 0) return { waits: 'resync', detail: `${target} is being resynced with ${origin}` };
  }
  return { waits: 'behind', detail: `some changes are not applied yet: ${edges.toSorted().join(', ')}` };
}

/** Returns the result of `readCommittedCounter` for each node, by node number. */
async function readCounters(
  nodes: readonly VerifyNode[],
  signal: AbortSignal,
): Promise<{ readonly counters: Clock } | PurgeBlocker> {
  const timeout = timeoutSignal(openWithinMs);
  const asked = await Promise.allSettled(
    nodes.map(({ client }) =>
      readCommittedCounter(client as pg.ClientBase, AbortSignal.any([signal, timeout])),
    ),
  );
  signal.throwIfAborted();
  const failed = asked.find((outcome) => outcome.status === 'rejected');
  if (failed !== undefined && !timeout.aborted) throw failed.reason;
  if (failed !== undefined) {
    const open = nodes.filter((_, at) => asked[at]!.status === 'rejected').map(({ name }) => name);
    return { waits: 'open-transaction', detail: `a writing transaction is still open on ${open.join(', ')}` };
  }
  const counters = asked.map((outcome, at) => [
    nodes[at]!.node.number,
    (outcome as PromiseFulfilledResult<number>).value,
  ]);
  return { counters: Object.fromEntries(counters) as Clock };
}
