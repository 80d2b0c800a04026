/**
 * The loop `writer` of a replicator. It holds the leases of the shards that its node writes, or whose transactions it
 * runs (desired.ts says which). It opens and hands over these shards (handover.pg.ts). It also runs the node's part in
 * the writer lease (cluster-writer.pg.ts).
 *
 * The leases last as long as the connection to the node. If the connection fails, or the node cannot write, the loop
 * ends with an error, and other nodes take over at once.
 */
import type pg from 'pg';
import { commitStatement } from '../../postgres/transaction.pg.ts';
import {
  groupText,
  neededGroupsSetting,
  shardLease,
  shardLeasePrefix,
  shardLeasesOf,
  sharedTransactions,
  transactionsPrefix,
  writerLease,
  writerSetting,
} from '../../tables/writers.ts';
import { livenessOf, nodeNamed, noTopology, settingSql, type Lease } from '../../topology/index.ts';
import { hasAcknowledgedSql } from '../../changelog/index.pg.ts';
import { every, type Schedule } from '../../platform/loops.ts';
import { monotonicMs, pause } from '../../platform/runtime.ts';
import type { ClusterNode } from '../../postgres/cluster-node.ts';
import { withConnection } from '../../postgres/connect.pg.ts';
import { msSql } from '../../postgres/expressions.ts';
import { NodeLock } from '../../postgres/node-lock.pg.ts';
import { WorkChecks } from '../../postgres/work-checks.pg.ts';
import { leaseJsonSql, readTopology } from '../../topology/index.pg.ts';
import { ownLeases } from '../../leases/index.pg.ts';
import type { LeaseStore, WriterLease } from '../../leases/index.ts';
import { closeWriterSql, ClusterWriter } from './cluster-writer.pg.ts';
import { closePortSql } from '../failover/move.pg.ts';
import {
  handOver,
  openShards,
  type WriterOptions,
  type WriterContext,
  type HeldShard,
} from '../failover/handover.pg.ts';
import {
  followsWriter,
  holderOrder,
  isHandedOver,
  leaseGroups,
  successorOf,
  wantOf,
  type LeaseGroup,
} from '../rules/desired.ts';
import {
  cannotWrite,
  requireWritable,
  unwritableSql,
  type Unwritable,
} from '../../postgres/unwritable.pg.ts';
import { awaitAll } from '../../postgres/await-all.ts';

/**
 * The pause between two polls. `idle`: while nothing changes. `busy`: while shards change their writers. `perShard`:
 * multiplied by the number of shards, this gives the minimum pause.
 */
const pollMs = { idle: 250, busy: 20, perShard: 0.1 };
/** The pause after a failure. It is long for a hand-over, because each attempt makes writers wait. */
const retryPauseMs = { opening: 300, handing: 5000 };

/**
 * SQL for the `leaseGroups` whose collections this node has reconciled. `text` is the `groupText` of the group.
 * `collection` is null for the transactions that follow the writer.
 */
const groupsSql = `select g.text, g.collection from (
    select case when c.definition ->> 'writes' = 'leased' then '' else '${transactionsPrefix}' end
      || c.name || ' ' || o.epoch, c.name, c.definition ->> 'writes' = 'leased'
    from pgquorum.collection c join pgquorum.reconciled o on o.collection = c.name
    union all select '${groupText(sharedTransactions)}', null, ${settingSql(writerSetting)} is not null
  ) g(text, collection, is_needed) where g.is_needed or ${settingSql(neededGroupsSetting)} ? g.text`;

/** Runs until the signal aborts or an error occurs. */
export async function runWriter(options: WriterOptions, schedule: Schedule): Promise<void> {
  const { address } = options.node;
  await using checks = WorkChecks.on(address);
  await every(schedule, async () => {
    if (!(await checks.isAny(`exists (${groupsSql})`))) return;
    const connection = { application: 'pgquorum writer', answerWithinMs: options.ttlMs, byKey: true };
    await withConnection(address, connection, async (client) => {
      await requireWritable(client, options.node.name);
      await NodeLock.hold(address, 'writer', schedule, async (lock) => {
        await client.query(closeWriterSql);
        await using writer = new NodeWriter(options, client);
        while (!schedule.signal.aborted) {
          // Checks the lock without a statement. On a frozen server, a statement would wait longer than the TTL.
          lock.throwIfLost();
          if (!(await writer.poll())) return;
          schedule.healthy?.();
          await writer.pause(schedule.signal);
        }
      });
    });
  });
}

/**
 * The query of each poll. It returns the leases only if they have changed. $1 is the `leaseIndex` of the previous poll.
 */
const pollSql = `select t.index::float8, t.lease_index::float8 as "leaseIndex", ${unwritableSql} as unwritable,
    case when t.lease_index <> $1 then array(select ${leaseJsonSql} from pgquorum.lease l
      where l.resource > '${shardLeasePrefix}' and l.resource < '${shardLeasePrefix}~'
        or l.resource = '${writerLease}') end as leases,
    (select ${hasAcknowledgedSql} and t.current_since = pg_postmaster_start_time() and not pgquorum.has_late_change()
      from pgquorum.node n) as "isWhole",
    case when not pg_is_in_recovery() then (pg_current_wal_insert_lsn() - '0/0'::pg_lsn)::float8 end as position,
    ${msSql('clock_timestamp()')} as "nowMs",
    (select json_object_agg(g.text, case when t.current_since = pg_postmaster_start_time() then array(
        select r.shard from pgquorum.shard_role r where r.collection = g.collection and r.role = 'replica'
        union all select 0 where g.collection is null) else '{}' end)
      from (${groupsSql}) g) as held
  from pgquorum.topology t`;

interface PollRow {
  readonly index: number;
  readonly leaseIndex: number;
  readonly isWhole: boolean | null;
  readonly position: number;
  readonly nowMs: number;
  readonly unwritable: Unwritable | null;
  readonly leases: readonly Lease[] | null;
  /** The `groupText` of each lease group -> the shards whose leases the node could hold. */
  readonly held: Readonly<Record<string, readonly number[]>> | null;
}

/** This node's request for the lease of one shard. `own` is set once the lease is granted. */
interface Bid {
  readonly giveUp: AbortController;
  own?: WriterLease;
  isOpen?: boolean;
}

/** The opening or handing over of shards. A lease group has one task at a time. */
interface Task {
  readonly stop: AbortController;
  readonly yields: AbortController;
  readonly needs: readonly string[];
  readonly done: Promise<void>;
}

class NodeWriter implements AsyncDisposable {
  readonly #options: WriterOptions;
  readonly #client: pg.Client;
  readonly #store: LeaseStore;
  #writer: ClusterWriter | undefined;
  /** This map and the next two are keyed by the name (`resource`) of the lease. */
  readonly #bids = new Map<string, Bid>();
  #leases = new Map<string, Lease>();
  #freeSinceMs = new Map<string, number>();
  /** The transaction leases that have had a holder. */
  readonly #everHeld = new Set<string>();
  readonly #tasks = new Map<string, Task>();
  /** `<kind of task> <group name>` -> the last failure of such a task. The same reason is logged only once. */
  readonly #failures = new Map<string, { readonly reason: string; readonly retryAtMs: number }>();
  #topology = noTopology;
  #leaseIndex = -1;
  #wake = new AbortController();
  #busyUntilMs = 0;
  #shards = 0;
  #failure: unknown;
  #hasEnded = true;

  constructor(options: WriterOptions, client: pg.Client) {
    this.#options = options;
    this.#client = client;
    this.#store = ownLeases(options);
    client.once('end', () => this.#wake.abort());
  }

  /** Returns false when no lease group is left. */
  async poll(): Promise<boolean> {
    if (this.#failure !== undefined) throw this.#failure;
    this.#wake = new AbortController();
    const { rows } = await this.#client.query<PollRow>({
      name: 'writer',
      text: pollSql,
      values: [this.#leaseIndex],
    });
    const { index, leaseIndex, leases, held, unwritable, isWhole, position, nowMs } = rows[0]!;
    if (unwritable !== null) return this.#resign(unwritable);
    if (index > this.#topology.index) this.#topology = await readTopology(this.#client);
    if (leases !== null) this.#leases = new Map(leases.map((lease) => [lease.resource, lease]));
    this.#leaseIndex = leaseIndex;
    await this.#forgetEnded();
    const all = leaseGroups(this.#topology);
    if (this.#writer === undefined && all.some(followsWriter)) {
      const parts = { client: this.#client, store: this.#store, wake: () => this.#hurry() };
      this.#writer = new ClusterWriter(this.#options, parts);
      this.#options.writers.set(this.#options.node.name, this.#writer);
    }
    await this.#writer?.poll({
      topology: this.#topology,
      lease: this.#leases.get(writerLease),
      isAble: isWhole === true,
      position,
      clockMs: nowMs,
      has: (group) => held?.[groupText(group)]?.length === group.shards,
    });
    const groups = all.filter((group) => !followsWriter(group));
    const prefixes = groups.map(shardLeasesOf);
    for (const [resource, { giveUp }] of this.#bids)
      if (!prefixes.some((prefix) => resource.startsWith(prefix))) giveUp.abort();
    const freeSinceMs = this.#freeSinceMs;
    this.#freeSinceMs = new Map();
    for (const group of groups) {
      const able = new Set(held?.[groupText(group)]);
      this.#bidForShards(group, able, freeSinceMs);
      this.#workOn(group, able);
    }
    this.#shards = groups.reduce((sum, { shards }) => sum + shards, 0);
    return held !== null;
  }

  async pause(signal: AbortSignal): Promise<void> {
    const ms = monotonicMs() < this.#busyUntilMs || this.#writer?.isBusy === true ? pollMs.busy : pollMs.idle;
    await Promise.all([
      pause(ms, AbortSignal.any([signal, this.#wake.signal])),
      pause(this.#shards * pollMs.perShard, signal),
    ]);
  }

  async [Symbol.asyncDispose](): Promise<void> {
    for (const { stop } of this.#tasks.values()) stop.abort();
    const { node, writers, logger } = this.#options;
    writers.delete(node.name);
    await awaitAll([
      this.#writer?.stop(),
      this.#store.close(),
      commitStatement(this.#client, { access: 'read write' }, closeWriterSql).catch((err: unknown) =>
        logger.debug({ err }, 'the writer is closed when its node answers again'),
      ),
    ]);
    await Promise.all([...this.#tasks.values()].map(({ done }) => done));
  }

  /**
   * Gives up all leases and closes the shards, because the node cannot write. Such a node will not learn of the new
   * writers, and may still accept small writes. pgquorum.shard_writer is unlogged, so the delete needs no disk space,
   * and does not wait for the disk or a standby.
   */
  async #resign(why: Unwritable): Promise<never> {
    for (const { stop } of this.#tasks.values()) stop.abort();
    await awaitAll([
      this.#writer?.stop(),
      this.#store.close(),
      commitStatement(
        this.#client,
        { access: 'read write' },
        `${closePortSql}; delete from pgquorum.shard_writer`,
      ),
    ]);
    throw cannotWrite(this.#options.node.name, why);
  }

  #hurry(): void {
    this.#busyUntilMs = monotonicMs() + 2 * pollMs.idle;
    this.#wake.abort();
  }

  /**
   * Deletes the rows of ended leases from pgquorum.shard_writer. Such a row allows no write, but would still make
   * gateways read on this node.
   */
  async #forgetEnded(): Promise<void> {
    if (!this.#hasEnded) return;
    this.#hasEnded = false;
    const kept = [...this.#bids].flatMap(([resource, { own }]) => (own === undefined ? [] : resource));
    await this.#client.query('delete from pgquorum.shard_writer o where o.resource <> all ($1)', [
      [...kept, writerLease],
    ]);
  }

  #bidForShards(group: LeaseGroup, able: ReadonlySet<number>, before: ReadonlyMap<string, number>): void {
    const { node, placement } = this.#options;
    const orderOf = holderOrder(this.#topology, group, placement);
    const isUp = (name = ''): boolean => {
      const holder = nodeNamed(this.#topology, name);
      return holder !== undefined && livenessOf(this.#topology, holder) === 'up';
    };
    const isForTransactions = group.kind === 'transactions';
    const nowMs = monotonicMs();
    for (let shard = 0; shard < group.shards; shard += 1) {
      const resource = shardLease(group, shard);
      const lease = this.#leases.get(resource);
      const bid = this.#bids.get(resource);
      if (isForTransactions && lease !== undefined) this.#everHeld.add(resource);
      if (bid?.own !== undefined) continue;
      if (lease === undefined) this.#freeSinceMs.set(resource, before.get(resource) ?? nowMs);
      const freeMs = nowMs - (this.#freeSinceMs.get(resource) ?? nowMs);
      const order = able.has(shard) ? orderOf(shard) : [];
      const isNew = isForTransactions && !this.#everHeld.has(resource) && isUp(order[0]);
      const situation = { order, lease, freeMs, isUp: isUp(node.name), isNew, shards: group.shards };
      const want = wantOf(node.name, situation);
      if (want !== null && bid === undefined) void this.#bid(resource, want === 'take' ? 0 : Infinity);
      else if (want === null && lease !== undefined && lease.holder !== node.name) bid?.giveUp.abort();
    }
  }

  async #bid(resource: string, waitMs: number): Promise<void> {
    const bid: Bid = { giveUp: new AbortController() };
    const { signal } = bid.giveUp;
    this.#bids.set(resource, bid);
    try {
      const outcome = await this.#store.acquire(resource, { waitMs, signal });
      if (outcome.kind === 'held') return;
      const own = (bid.own = outcome.lease);
      this.#hurry();
      const over = AbortSignal.any([signal, own.signal]);
      if (!over.aborted)
        await new Promise((resolve) => over.addEventListener('abort', resolve, { once: true }));
      void own.release();
      this.#hasEnded = true;
    } catch (cause) {
      // A failed bid ends the loop only if the node holds no lease, because ending the loop would also end all its
      // valid leases.
      const holdsAny =
        this.#writer?.isHolder === true || [...this.#bids.values()].some(({ own }) => own?.isHeld === true);
      if (!signal.aborted && !holdsAny) this.#failure = cause;
    } finally {
      this.#bids.delete(resource);
    }
  }

  /**
   * Opens the shards whose leases this node has just acquired. If there are no such shards, hands shards over to one
   * successor.
   */
  #workOn(group: LeaseGroup, able: ReadonlySet<number>): void {
    const { node, nodes, placement } = this.#options;
    const canServe = (peer: string): boolean => this.#options.canServe(peer, group.collections);
    const task = this.#tasks.get(group.name);
    const held = this.#heldShards(group);
    if (held.some(({ bid }) => bid.isOpen === undefined)) task?.yields.abort();
    // Stops the task if a node that it needs cannot serve any more. A statement on that node would wait for long.
    if (task !== undefined) return void (task.needs.every(canServe) || task.stop.abort());
    // Gives up the lease of a closed shard if this node does not store the shard, and so cannot merge its writes.
    for (const { shard, bid } of held) if (bid.isOpen !== true && !able.has(shard)) bid.giveUp.abort();
    const peers = nodes.filter((peer) => peer.name !== node.name && canServe(peer.name));
    const closed = held.filter(({ shard, bid }) => bid.isOpen !== true && able.has(shard));
    if (closed.length > 0)
      return this.#start(group, { kind: 'opening', peers }, async (context) => {
        const shards = closed.map(({ shard, lease }) => ({ shard, lease, hasWrites: isHandedOver(lease) }));
        await openShards(context, shards, { sources: peers });
        for (const { bid } of closed) bid.isOpen = true;
        context.logger.info(
          { shards: closed.map(({ shard }) => shard) },
          group.kind === 'writes' ? 'this node now writes shards' : 'this node now runs transactions',
        );
      });
    const orderOf = holderOrder(this.#topology, group, placement);
    const open = held.filter(({ bid }) => bid.isOpen === true);
    const bySuccessor = Map.groupBy(open, ({ shard, lease }) =>
      successorOf(node.name, orderOf(shard), lease),
    );
    const target = peers.find((peer) => bySuccessor.has(peer.name));
    if (target === undefined) return;
    const handed = bySuccessor.get(target.name)!;
    this.#start(group, { kind: 'handing', peers: [target] }, async (context) => {
      for (const { bid } of handed) bid.isOpen = false;
      await handOver(context, handed, target);
      context.logger.info(
        { shards: handed.map(({ shard }) => shard), to: target.name },
        'handed over shards',
      );
    });
  }

  /** The shards whose leases this process holds. A lease counts only once the node has stored it too. */
  #heldShards(group: LeaseGroup): (HeldShard & { readonly bid: Bid })[] {
    return Array.from({ length: group.shards }, (_, shard) => shard).flatMap((shard) => {
      const resource = shardLease(group, shard);
      const bid = this.#bids.get(resource);
      const lease = this.#leases.get(resource);
      const own = bid?.own;
      return own?.isHeld === true && own.epoch === String(lease?.epoch)
        ? { shard, lease: lease!, own, bid: bid! }
        : [];
    });
  }

  #start(
    group: LeaseGroup,
    { kind, peers }: { readonly kind: keyof typeof retryPauseMs; readonly peers: readonly ClusterNode[] },
    work: (context: WriterContext) => Promise<void>,
  ): void {
    const { name } = group;
    const key = `${kind} ${name}`;
    if (monotonicMs() < (this.#failures.get(key)?.retryAtMs ?? 0)) return;
    const stop = new AbortController();
    const yields = new AbortController();
    const signals = { signal: stop.signal, yields: AbortSignal.any([stop.signal, yields.signal]) };
    const logger = this.#options.logger.child({ collection: name });
    const topology = this.#topology;
    const done = work({ ...this.#options, topology, group, logger, ...signals })
      .then(
        () => void this.#failures.delete(key),
        (cause: unknown) => {
          const what =
            kind === 'opening' ? 'shards cannot be opened for writes' : 'shards cannot be handed over';
          const reason = String(cause);
          logger[this.#failures.get(key)?.reason === reason ? 'debug' : 'warn'](
            { err: cause },
            `${what} yet, and will be retried`,
          );
          this.#failures.set(key, { reason, retryAtMs: monotonicMs() + retryPauseMs[kind] });
        },
      )
      .finally(() => {
        this.#tasks.delete(name);
        this.#hurry();
      });
    this.#tasks.set(name, { stop, yields, needs: peers.map((peer) => peer.name), done });
  }
}
