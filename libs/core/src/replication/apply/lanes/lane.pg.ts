/**
 * A lane is one of the parallel appliers of an edge. It takes its share of the changes in order, applies them in
 * batches, and writes its progress in the same transaction. A lane never skips a change: before it continues, a change
 * that it cannot apply now is durably parked or stored as a dead letter.
 */
import { setTimeout as sleep } from 'node:timers/promises';
import type { DataChange, WriteChange } from '../../../model/changes/change.ts';
import { PgquorumError } from '../../../platform/errors/error.ts';
import { failpoint } from '../../../platform/faults/failpoint.ts';
import type { Logger } from '../../../platform/observability/logger.ts';
import { int2Array, int8Array } from '../../../postgres/binary-array.ts';
import { isStalePlan, hasCondition } from '../../../postgres/sqlstate.ts';
import {
  applyInParts,
  failureOf,
  splitBatch,
  splitByCollection,
  type Obstacle,
} from '../parking/apply-in-parts.pg.ts';
import { storeDeadLetter, park, pauseCollection, type ApplyItem } from '../parking/parking.pg.ts';
import type { ProgressMark, Reached } from '../reached.ts';
import { CollectionStatements } from '../target/collection-statements.pg.ts';
import { nothingWritten, type ApplyCounts } from '../target/outcomes.ts';
import type { ApplySession, SessionOptions } from '../target/session.pg.ts';
import { knownWritesSql } from '../transaction/statements.ts';
import { applyTransaction, writeProgressAlone } from '../transaction/transaction.pg.ts';
import { BatchSizer } from './batch-size.ts';
import { mayBeFlushedLater } from './early-commits.ts';
import { LanePause } from './lane-pause.ts';
import { LaneQueue } from './lane-queue.ts';
import { LaneSession } from './lane-session.pg.ts';

export interface LaneOptions {
  readonly session: SessionOptions;
  readonly origin: number;
  readonly log: string;
  readonly lane: number;
  readonly batchSize: number;
  readonly syncIntervalMs: number;
  /** How often an idle lane writes its progress. */
  readonly idleProgressMs: number;
  readonly logger: Logger;
  /** Called when this lane has committed everything up to a position. The commit may not be on disk yet. */
  readonly onHeld: (stream: number, position: bigint) => void;
  readonly onApplied: (counts: ApplyCounts, durationMs: number) => void;
  readonly onProblem: (problem: string | null) => void;
  readonly onSetAside?: (outcome: 'parked' | 'dead-letter') => void;
}

const lockTimeoutMs = 300;
/** A batch of this size starts at once, because a larger one would hardly be cheaper per change. */
const fullBatchChanges = 64;
const retries = 4;
/** How often a lane that applies changes writes its progress. */
const busyProgressMsMax = 100;
/** After `expedite`: how often a lane writes its progress, and for how long. */
const expedited = { progressMs: 25, forMs: 1000 };
/** The most bytes of rows in one apply transaction. */
const transactionBytesMax = 8 * 1024 * 1024;

export class Lane {
  private readonly options: LaneOptions;
  private readonly queue = new LaneQueue<ApplyItem>();
  private oldestMs = 0;
  private readonly connection: LaneSession;
  private wake: (() => void) | null = null;
  private capacityWaiters: (() => void)[] = [];
  private marksWrittenMs = -Infinity;
  private expeditedUntilMs = 0;
  private working = false;
  private draining = false;
  private ended = false;
  private readonly knownWrites = new KnownWrites();
  private readonly lanePause = new LanePause();
  private readonly sizer = new BatchSizer();
  private readonly lockedTables = new LockedTables();
  /** Changes applied since progress was last written. */
  private uncounted = 0;

  constructor(options: LaneOptions) {
    this.options = options;
    this.connection = new LaneSession(options);
  }

  get queued(): number {
    return this.queue.items;
  }

  /** Whether everything that was pushed is applied. */
  get isIdle(): boolean {
    return this.queue.items === 0 && !this.working;
  }

  push(item: ApplyItem): void {
    if (this.queue.items === 0) this.oldestMs = performance.now();
    this.queue.push(item);
    this.wake?.();
  }

  /** Adds a mark: once the changes pushed so far are applied, the stream has reached `position`. */
  mark(stream: number, reached: Reached): void {
    this.queue.mark(stream, reached);
    this.wake?.();
  }

  /** Resolves when the queue is within the limit. */
  async waitForCapacity(
    limit: { readonly items: number; readonly bytes: number },
    signal: AbortSignal,
  ): Promise<void> {
    while (
      !signal.aborted &&
      !this.ended &&
      (this.queue.items > limit.items || this.queue.bytes > limit.bytes)
    ) {
      await new Promise<void>((resolve) => this.capacityWaiters.push(resolve));
    }
  }

  /** Wakes all callers of `waitForCapacity`, so that they check the queue again. */
  wakeCapacityWaiters(): void {
    for (const waiter of this.capacityWaiters.splice(0)) waiter();
  }

  /** Makes the lane write its progress more often for a short time, because a caller waits for it. */
  expedite(): void {
    this.expeditedUntilMs = performance.now() + expedited.forMs;
    this.wake?.();
  }

  /** Makes `run` end once the queue is empty. */
  drain(): void {
    this.draining = true;
    this.wake?.();
  }

  /** Runs until drained or aborted. Rejects only on errors that must stop the edge. */
  async run(signal: AbortSignal): Promise<void> {
    const woken = () => this.wake?.();
    signal.addEventListener('abort', woken);
    try {
      for (;;) {
        await this.waitForWork(signal);
        if (signal.aborted) return;
        const batch = this.takeBatch();
        this.working = batch.length > 0;
        if (this.working) await this.lanePause.after(() => this.applyBatch(batch, signal));
        else await this.writeIdleProgress(signal);
        this.working = false;
        if (this.draining && this.queue.isEmpty && !this.marksPending()) return;
      }
    } finally {
      signal.removeEventListener('abort', woken);
      this.ended = true;
      this.wakeCapacityWaiters();
      await this.connection.close();
    }
  }

  private marksPending(): boolean {
    return this.queue.passed.size > 0;
  }

  private async waitForWork(signal: AbortSignal): Promise<void> {
    for (;;) {
      if (signal.aborted || this.draining) return;
      const waiting = this.waitMs();
      if (waiting === 0) return;
      await new Promise<void>((resolve) => {
        const timer = waiting === null ? null : setTimeout(resolve, waiting);
        this.wake = () => {
          if (timer !== null) clearTimeout(timer);
          resolve();
        };
      });
      this.wake = null;
    }
  }

  /** How long to wait before the next batch. 0: start now. Null: wait until something is pushed. */
  private waitMs(): number | null {
    const { items } = this.queue;
    if (items > 0) {
      if (items >= this.batchMax) return 0;
      const pauseMs = items < fullBatchChanges ? this.lanePause.leftMs : 0;
      return Math.max(0, this.oldestMs + this.options.syncIntervalMs - performance.now(), pauseMs);
    }
    this.queue.takeMarks();
    if (!this.marksPending()) return null;
    return Math.max(0, this.marksWrittenMs + this.progressMs - performance.now());
  }

  private get batchMax(): number {
    return Math.min(this.options.batchSize, this.sizer.changesMax);
  }

  private takeBatch(): ApplyItem[] {
    const batch = this.queue.take({ items: this.batchMax, bytes: transactionBytesMax });
    this.oldestMs = performance.now();
    this.wakeCapacityWaiters();
    return batch;
  }

  private async writeIdleProgress(signal: AbortSignal): Promise<void> {
    this.queue.takeMarks();
    if (this.marksPending()) await this.applyBatch([], signal);
  }

  /** Applies, parks or dead-letters each of `items`, then writes the lane's progress. */
  private async applyBatch(items: readonly ApplyItem[], signal: AbortSignal): Promise<void> {
    const { session, logger } = this.options;
    const noted = await applyInParts(items, {
      node: session.node,
      logger,
      signal,
      retries,
      session: () => this.connection.current,
      choose: (some) => this.parkBlocked(some, signal),
      apply: (some, whole) => this.apply(some, whole),
      reconnect: (cause) => this.reconnect(cause, signal),
      // Rows that wait for one another must be applied together. Searching for the ones that belong together would hold
      // up the lane, so such a batch is not divided further.
      partsOf: (some, { kind }) =>
        kind === 'wait-for-other' && splitByCollection(some).length === 1 ? [some] : splitBatch(some),
      left: (some, obstacle) => this.parkOrDeadLetter(some, obstacle, signal),
    });
    if (!noted) await this.whenConnected((open) => this.writeMarks(open), signal);
  }

  /** Runs `work` as soon as the node is reachable and accepts it. */
  private async whenConnected(
    work: (session: ApplySession) => Promise<unknown>,
    signal: AbortSignal,
  ): Promise<void> {
    while (!signal.aborted)
      try {
        await work(await this.connection.open());
        return;
      } catch (cause) {
        await this.waitIfTransient(cause, signal);
      }
  }

  /** Waits if the error is transient, otherwise throws it. */
  private async waitIfTransient(cause: unknown, signal: AbortSignal): Promise<void> {
    const { kind } = await failureOf(this.connection.current, cause);
    if (kind === 'connection') await this.reconnect(cause, signal);
    else if (kind === 'retry') await sleep(100);
    else throw cause;
  }

  private async reconnect(cause: unknown, signal: AbortSignal): Promise<void> {
    // At shutdown do not wait for the node: changes that were not applied are delivered again.
    if (this.draining)
      throw new PgquorumError(
        'node_unreachable',
        'the connection to the node was lost while the replicator was stopping',
      );
    if (!isStalePlan(cause)) this.options.onProblem('the node cannot be reached');
    await this.connection.reconnectLater(signal);
  }

  /** Parks the changes of paused collections and of locked tables. Returns the others. */
  private async parkBlocked(items: readonly ApplyItem[], signal: AbortSignal): Promise<readonly ApplyItem[]> {
    await this.whenConnected(() => Promise.resolve(), signal);
    const waits = ({ change: { collection } }: ApplyItem): boolean =>
      this.connection.paused.has(collection) || this.lockedTables.has(collection);
    let parked = new Set(items.filter(waits));
    if (parked.size === 0) return items;
    const keeping = async (session: ApplySession): Promise<void> => {
      // Read the pauses again: a pause ends when its cause is gone, and when its collection is dropped or detached.
      await this.connection.readPaused(session);
      parked = new Set(items.filter(waits));
      if (parked.size > 0) await park(session, this.options.origin, [...parked]);
    };
    await this.connection.store(collectionsOf([...parked]), keeping, signal);
    for (const _ of parked) this.options.onSetAside?.('parked');
    return items.filter((item) => !parked.has(item));
  }

  private async apply(items: readonly ApplyItem[], whole: boolean): Promise<void> {
    const started = performance.now();
    const session = this.connection.current!;
    const { origin, log, lane } = this.options;
    const marks = whole && !this.marksMayWait(this.busyProgressMs) ? this.marks(items.length) : [];
    const left = await this.knownWrites.without(session, items);
    if (left.length === 0 && this.marksMayWait(this.idleProgressMs)) {
      this.uncounted += items.length;
      this.options.onApplied({ ...nothingWritten, skipped: items.length }, performance.now() - started);
      return;
    }
    const changes = left.map((item) => item.change);
    const counts = await applyTransaction(session, {
      changes,
      progress: marks.length > 0 ? { origin, log, lane, marks } : null,
      lockTimeoutMs,
      flushedLater: mayBeFlushedLater(changes, Date.now()),
    }).catch(async (cause: unknown) => {
      // If the connection is lost, the next attempt reports it.
      if (hasCondition(cause, 'lock_not_available'))
        await this.lockedTables.refresh(session, collectionsOf(items)).catch(() => undefined);
      throw cause;
    });
    this.sizer.record({ changes: items.length, ms: performance.now() - started });
    failpoint('apply-committed');
    this.uncounted = marks.length > 0 ? 0 : this.uncounted + items.length;
    if (marks.length > 0) this.held(marks);
    if (counts.vanished > 0)
      this.options.logger.warn(
        { rows: counts.vanished },
        'rows were deleted while the triggers of their table were disabled: the incoming versions are newer, so ' +
          'nothing is lost',
      );
    counts.skipped += items.length - left.length;
    this.options.onApplied(counts, performance.now() - started);
  }

  /** The progress marks to write when `changes` more changes are applied. */
  private marks(changes: number): readonly ProgressMark[] {
    return [...this.queue.passed.values()].map((mark, at) => ({
      ...mark,
      changes: at === 0 ? this.uncounted + changes : 0,
    }));
  }

  private async writeMarks(session: ApplySession): Promise<void> {
    const { origin, log, lane } = this.options;
    const marks = this.marks(0);
    await writeProgressAlone(session, { origin, log, lane, marks });
    if (marks.length > 0) this.uncounted = 0;
    this.held(marks);
  }

  /**
   * Progress need not be written with each transaction: after a crash, changes that were applied since are skipped as
   * known.
   */
  private marksMayWait(forMs: number): boolean {
    return !this.draining && performance.now() < this.marksWrittenMs + forMs;
  }

  private get idleProgressMs(): number {
    const { idleProgressMs } = this.options;
    return performance.now() < this.expeditedUntilMs
      ? Math.min(expedited.progressMs, idleProgressMs)
      : idleProgressMs;
  }

  private get busyProgressMs(): number {
    return Math.min(busyProgressMsMax, this.idleProgressMs);
  }

  /** The delay before progress is written in a transaction of its own. */
  private get progressMs(): number {
    return this.uncounted > 0 ? this.busyProgressMs : this.idleProgressMs;
  }

  private held(marks: readonly ProgressMark[]): void {
    this.marksWrittenMs = performance.now();
    for (const mark of marks) {
      this.queue.passed.delete(mark.stream);
      this.options.onHeld(mark.stream, mark.position);
    }
  }

  /** Parks the items or stores them as dead letters. There are several only if they depend on one another. */
  private async parkOrDeadLetter(
    items: readonly ApplyItem[],
    failure: Obstacle,
    signal: AbortSignal,
  ): Promise<void> {
    const { origin, log, logger } = this.options;
    const item = items[0]!;
    const about = { collection: item.change.collection, sqlstate: failure.sqlstate, reason: failure.message };
    for (const _ of items) this.options.onSetAside?.(failure.kind === 'poison' ? 'dead-letter' : 'parked');
    const collections = collectionsOf(items);
    switch (failure.kind) {
      case 'retry':
      case 'wait-for-other':
        logger.debug(
          { ...about, changes: items.length },
          'parked a change: its row is locked or needs another row',
        );
        return this.connection.store(collections, (session) => park(session, origin, items), signal);
      case 'operator':
        logger.error(about, 'collection paused: its changes are parked until the cause is removed');
        await this.connection.store(
          collections,
          async (session) => {
            await pauseCollection(session, item.change.collection, origin, failure);
            await park(session, origin, [item]);
          },
          signal,
        );
        this.connection.markPaused(item.change.collection);
        return;
      case 'poison':
        logger.error(about, 'a change cannot be applied here and was stored as a dead letter');
        return this.connection.store(
          collections,
          (session) => storeDeadLetter(session, log, item, failure),
          signal,
        );
    }
  }
}

const collectionsOf = (items: readonly ApplyItem[]): ReadonlySet<string> =>
  new Set(items.map(({ change }) => change.collection));

/** After this time the next change tries the table again. */
const validMs = 1000;

/** Also finds sessions that still wait for the lock, because later lock requests queue behind theirs. */
const lockedSql = `select c.name from pgquorum.collection c where c.name = any($1::text[]) and exists (
    select from pg_locks l where l.locktype = 'relation' and l.relation = c.relation::oid and l.pid <> pg_backend_pid()
      and l.database = (select d.oid from pg_database d where d.datname = current_database())
      and l.mode in ('ShareLock', 'ShareRowExclusiveLock', 'ExclusiveLock', 'AccessExclusiveLock'))`;

/**
 * Remembers tables that another session has locked or waits to lock. Each change of such a table would wait for the
 * lock, and the rest of the lane would wait behind it. For a short time their changes are therefore parked without an
 * attempt to apply them.
 */
class LockedTables {
  readonly #until = new Map<string, number>();

  has(collection: string): boolean {
    const until = this.#until.get(collection);
    if (until === undefined) return false;
    if (until > performance.now()) return true;
    this.#until.delete(collection);
    return false;
  }

  /** Checks which of these tables are locked now. */
  async refresh(session: ApplySession | null, collections: ReadonlySet<string>): Promise<void> {
    if (session === null) return;
    const { rows } = await session.client.query<{ name: string }>(lockedSql, [[...collections]]);
    for (const { name } of rows) this.#until.set(name, performance.now() + validMs);
  }
}

interface Item {
  readonly change: DataChange;
}

/** If a check found few known writes, only one in this many batches is checked. */
const checkEvery = 32;

/**
 * Finds writes of the log that this node already has. A gateway delivered them for an acknowledgement at QUORUM or ALL,
 * durably and through the same apply transaction. For these there is nothing to merge, lock or remember, so one query
 * is enough.
 *
 * Only a version that is still exactly this write counts. A write that was overwritten since takes the normal path,
 * which also checks remembered requests. So does a write with CRDT fields, whose operations change a row without
 * changing its dot.
 *
 * The query costs a round trip, so a lane that finds few such writes checks rarely.
 */
class KnownWrites {
  private unlooked = checkEvery;

  /** Returns the items that must still be applied. */
  async without<T extends Item>(session: ApplySession, items: readonly T[]): Promise<readonly T[]> {
    const asked = items.filter(({ change }) => mayBeKnown(change));
    if (asked.length * 2 < items.length || asked.length === 0) return items;
    this.unlooked += 1;
    if (this.unlooked < checkEvery) return items;
    const found = new Set<T>();
    for (const [collection, ofOne] of Map.groupBy(asked, ({ change }) => change.collection)) {
      const table = session.catalog.known(collection);
      if (table === undefined) continue; // the normal path reads its definition
      const statements = new CollectionStatements(session, table);
      const writes = ofOne.map(({ change }) => change as WriteChange);
      const { rows } = await session.run<{ place: number }>(
        statements.named('standing'),
        knownWritesSql(table),
        [
          ...statements.keyArrays(writes.map(({ key }) => key)),
          int2Array(writes.map(({ version }) => version.dot.origin)),
          int8Array(writes.map(({ version }) => version.dot.counter)),
        ],
      );
      for (const { place } of rows) found.add(ofOne[place - 1]!);
    }
    if (found.size * 2 < asked.length) this.unlooked = 0;
    else this.unlooked = checkEvery;
    return found.size === 0 ? items : items.filter((item) => !found.has(item));
  }
}

const mayBeKnown = (change: DataChange): boolean =>
  change.kind === 'write' &&
  change.version.request !== null &&
  change.version.crdt === null &&
  change.seen === null &&
  change.losers.length === 0;
