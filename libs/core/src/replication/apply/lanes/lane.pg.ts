/**
 * A lane is one of the parallel appliers of an edge. It applies one run at a time (run.ts), and writes the progress of
 * the edge in the same transaction. A lane never skips a change: before its run is finished, a transaction that it
 * cannot apply now is durably parked, and a change that the node refuses is stored as a dead letter.
 */
import type { DataChange } from '../../../model/changes/change.ts';
import { backoffMs } from '../../../platform/backoff.ts';
import { failpoint } from '../../../platform/faults/failpoint.ts';
import { until } from '../../../platform/loops.ts';
import { countRowByRow } from '../../../platform/observability/row-by-row.ts';
import { monotonicMs, pause, wallClockMs } from '../../../platform/runtime.ts';
import type { NodeLock } from '../../../postgres/node-lock.pg.ts';
import { hasCondition } from '../../../postgres/sqlstate.ts';
import { applyInParts, type Obstacle } from '../parking/apply-in-parts.pg.ts';
import {
  applyRowByRow,
  collectionsAtFault,
  splitTransactions,
  type Applying,
} from '../parking/failed-transaction.pg.ts';
import {
  countMoving,
  isAnyParked,
  parkHeld,
  readTies,
  readWaits,
} from '../parking/parked-transactions.pg.ts';
import { storeDeadLetter, park, pauseCollection, type ApplyItem } from '../parking/parking.pg.ts';
import { changesOf, collectionsOf, Waits } from '../parking/waits.ts';
import type { Watermark } from '../reached.ts';
import type { ApplyCounts } from '../target/outcomes.ts';
import type { ApplySession } from '../target/session.pg.ts';
import { applyTransaction } from '../transaction/transaction.pg.ts';
import { tryProgress, writeProgressAlone, type ProgressWrite } from '../transaction/write-progress.pg.ts';
import { mayBeFlushedLater } from './early-commits.ts';
import { watermarkOf, type EdgeProgress } from './edge-progress.ts';
import { LaneSession, type LaneSessionOptions } from './lane-session.pg.ts';
import type { LateCommits } from './late-commits.pg.ts';
import type { Run } from './run.ts';
import type { SourceTransaction } from './transaction-queue.ts';

/** The state that all lanes of an edge share. */
export interface EdgeState {
  readonly progress: EdgeProgress;
  readonly lockedTables: LockedTables;
  readonly late: LateCommits;
  /**
   * False only while no transaction of the origin is parked. Runs then skip the query for parked transactions. Only the
   * edge parks transactions, and only the head run (run.ts) changes this value.
   */
  mayHaveParked: boolean;
}

export interface LaneOptions extends LaneSessionOptions {
  readonly log: string;
  readonly edge: EdgeState;
  /**
   * The lock of the edge. The session that holds this lock also writes the progress of an idle edge, so an idle lane
   * needs no session of its own.
   */
  readonly lock: NodeLock;
  /**
   * The total time that a run waits for the base versions of deltas (model/changes/delta.ts). Other edges may bring
   * these versions.
   */
  readonly baseWaitMs?: number;
  readonly onApplied: (counts: ApplyCounts, durationMs: number) => void;
  readonly onSetAside?: (outcome: 'parked' | 'dead-letter') => void;
}

/** The state of a run while it is the head: the first run of the edge that is not finished. */
interface Head {
  readonly run: Run;
  readonly signal: AbortSignal;
  waits: Waits<SourceTransaction>;
  hasTies: boolean;
  /** Changes that are applied row by row and wait for other rows. Each is parked alone, without its transaction. */
  readonly singles: ApplyItem[];
  readonly pauses: Map<string, Obstacle>;
  /** Set when the run first waits for the base version of a delta. */
  baseWait: { readonly untilMs: number; pauses: number } | null;
  /** Set when the run was applied in one transaction. */
  appliedInMs: number | null;
}

const lockTimeoutMs = 300;
const retries = 4;
const baseWaitMsDefault = 250;
const baseBackoff = { firstMs: 4, maxMs: 64 };
/** How often a run that waits to commit checks whether it blocks an earlier run. */
const blockingBackoff = { firstMs: 20, maxMs: 100 };
const blocksSql =
  'select from unnest($1::int[]) p(pid) where pg_backend_pid() = any(pg_blocking_pids(p.pid))';
/**
 * How long a run waits for the drain (unparking/transaction-drain.pg.ts) to apply the parked transactions that block
 * the run. The run does not wait if the drain has at least `changes` changes to apply.
 */
const movingWait = { everyMs: 10, withinMs: 1000, changes: 5000 };

const turnLost = new Error('an earlier run must go first');

export class Lane {
  readonly #options: LaneOptions;
  readonly #connection: LaneSession;

  constructor(options: LaneOptions) {
    this.#options = options;
    this.#connection = new LaneSession(options);
  }

  /**
   * Called when the edge stops. From now on the lane writes progress with each run, and no longer waits for a reconnect
   * or for parked transactions.
   */
  drain(): void {
    this.#connection.isDraining = true;
  }

  close(): Promise<void> {
    return this.#connection.close();
  }

  /**
   * Applies or parks each transaction of the run, unless the signal aborts. If one attempt applied all of them, returns
   * its duration, without the wait for earlier runs to commit. Otherwise returns null.
   */
  async apply(run: Run, signal: AbortSignal): Promise<number | null> {
    if (!run.isHead) {
      // Ignore the error. If its cause remains, the run fails again when it is the head, and handles the error then.
      const tookMs = await this.#workAhead(run).catch(() => null);
      if (tookMs !== null) return tookMs;
      run.trouble();
      while (!run.isHead) await run.changed();
      run.isTroubled = false;
    }
    return signal.aborted ? null : this.#applyAsHead(run, signal);
  }

  async #workAhead(run: Run): Promise<number | null> {
    const { edge, onApplied } = this.#options;
    const { transactions, reached, changes } = run.taken;
    const session = await this.#connection.open();
    run.pid = session.pid;
    if (edge.mayHaveParked) {
      const waits = await this.#readWaits(session, transactions);
      if (waits.passing(transactions).length < transactions.length) return null;
    }
    const began = monotonicMs();
    let waitedMs = 0;
    const turn = async (): Promise<void> => {
      const since = monotonicMs();
      await waitForTurn(run, session);
      waitedMs += monotonicMs() - since;
    };
    const written = watermarkOf(reached, changes);
    const counts = await this.#write(changesOf(transactions), written, turn);
    edge.progress.reach(reached);
    edge.progress.count(changes);
    edge.progress.written(written);
    const tookMs = monotonicMs() - began - waitedMs;
    onApplied(counts, tookMs);
    return tookMs;
  }

  async #applyAsHead(run: Run, signal: AbortSignal): Promise<number | null> {
    const { edge } = this.#options;
    const { transactions, reached } = run.taken;
    const head: Head = {
      run,
      signal,
      waits: new Waits(),
      hasTies: false,
      singles: [],
      pauses: new Map(),
      baseWait: null,
      appliedInMs: null,
    };
    if (transactions.length > 0) {
      await this.#findWaits(head, transactions);
      await this.#applyPassing(head, transactions);
      if (head.appliedInMs !== null) return head.appliedInMs;
      await this.#followDrain(head);
      await this.#park(head);
    } else if (this.#connection.current === null && (await this.#tryProgress(run))) return null;
    await this.#connection.use(async (session) => {
      edge.progress.reach(reached);
      const written = edge.progress.toWrite(reached, 0);
      if (written !== null) await writeProgressAlone(session, this.#progressOf(written));
      edge.progress.written(written);
    }, signal);
    return null;
  }

  async #tryProgress({ taken: { reached } }: Run): Promise<boolean> {
    const { edge, lock } = this.#options;
    edge.progress.reach(reached);
    const written = edge.progress.toWrite(reached, 0);
    if (written !== null && !(await tryProgress(lock, this.#progressOf(written)))) return false;
    edge.progress.written(written);
    return true;
  }

  #progressOf(watermark: Watermark): ProgressWrite {
    const { origin, log, edge } = this.#options;
    return { origin, log, watermark, fence: edge.late.fence };
  }

  #readWaits(
    session: ApplySession,
    transactions: readonly SourceTransaction[],
  ): Promise<Waits<SourceTransaction>> {
    const { origin, edge } = this.#options;
    return readWaits(session, { origin, transactions, areParked: false, locked: edge.lockedTables.names });
  }

  async #findWaits(head: Head, transactions: readonly SourceTransaction[]): Promise<void> {
    const { origin, edge } = this.#options;
    if (!edge.mayHaveParked) return;
    await this.#connection.use(async (session) => {
      edge.mayHaveParked = await isAnyParked(session, origin);
      head.hasTies = edge.mayHaveParked;
      head.waits = edge.mayHaveParked ? await this.#readWaits(session, transactions) : new Waits();
    }, head.signal);
  }

  /** Applies the transactions that need not wait, in their order. The others are held in `head.waits`. */
  async #applyPassing(head: Head, transactions: readonly SourceTransaction[]): Promise<void> {
    const { run } = head;
    await applyInParts(transactions, {
      ...this.#applying(head, (part: readonly SourceTransaction[]) =>
        this.#attempt(head, changesOf(part), part.length === run.taken.transactions.length),
      ),
      choose: async (part) => {
        const passing = await this.#passing(head, part);
        if (passing.length < part.length) run.trouble();
        return passing;
      },
      partsOf: (part, obstacle) =>
        // Rows that wait for one another must be applied together. Searching for the ones that belong together would
        // hold up the edge, so single rows of one collection are not divided further.
        obstacle.kind === 'wait-for-other' && part.every(({ isWhole }) => !isWhole)
          ? [...Map.groupBy(part, ({ changes }) => changes[0]!.collection).values()]
          : splitTransactions(part, obstacle),
      left: (part, obstacle) => this.#failed(head, part, obstacle),
    });
  }

  #applying<T>({ run, signal }: Head, apply: (some: readonly T[]) => Promise<void>): Applying<T> {
    const { session, logger } = this.#options;
    return {
      node: session.node,
      logger,
      signal,
      retries,
      session: () => this.#connection.current,
      reconnect: async (cause) => {
        await this.#connection.reconnect(cause, signal);
        await this.#connection.use(() => Promise.resolve(), signal);
      },
      apply: (part) =>
        apply(part).catch((cause: unknown) => {
          run.trouble();
          throw cause;
        }),
    };
  }

  /** Holds back the transactions that must wait behind others or that write a locked table. Returns the rest. */
  async #passing(
    head: Head,
    transactions: readonly SourceTransaction[],
  ): Promise<readonly SourceTransaction[]> {
    await this.#connection.use((session) => Promise.resolve((head.run.pid = session.pid)), head.signal);
    const locked = this.#options.edge.lockedTables.names;
    if (locked.length === 0) return head.waits.passing(transactions);
    head.waits.tie(new Map(locked.map((collection) => [collection, [collection]])));
    const passing: SourceTransaction[] = [];
    for (const transaction of transactions) {
      if (head.waits.passing([transaction]).length === 0) continue;
      if (transaction.changes.some(({ collection }) => locked.includes(collection)))
        await this.#hold(head, transaction);
      else passing.push(transaction);
    }
    return passing;
  }

  async #hold(head: Head, transaction: SourceTransaction): Promise<void> {
    if (!head.hasTies)
      await this.#connection.use(async (session) => {
        head.waits.tie(await readTies(session, this.#options.origin, head.run.taken.transactions));
        head.hasTies = true;
      }, head.signal);
    head.waits.hold(transaction);
  }

  /** Applies the changes in one transaction. `isAll` is true if they are all the changes of the run. */
  async #attempt(head: Head, changes: readonly DataChange[], isAll: boolean): Promise<void> {
    const { edge, onApplied } = this.#options;
    const { progress } = edge;
    const { reached } = head.run.taken;
    const began = monotonicMs();
    const isDue = isAll && (this.#connection.isDraining || progress.isDue);
    const written = isDue ? progress.toWrite(reached, changes.length) : null;
    const counts = await this.#write(changes, written);
    if (isAll) progress.reach(reached);
    progress.count(changes.length);
    progress.written(written);
    const tookMs = monotonicMs() - began;
    if (isAll) head.appliedInMs = tookMs;
    onApplied(counts, tookMs);
  }

  async #write(
    changes: readonly DataChange[],
    watermark: Watermark | null,
    turn?: () => Promise<void>,
  ): Promise<ApplyCounts> {
    const { edge, logger } = this.#options;
    const session = this.#connection.current!;
    const counts = await applyTransaction(session, {
      kind: 'log',
      changes,
      progress: watermark === null ? null : this.#progressOf(watermark),
      lockTimeoutMs,
      flushedLater: mayBeFlushedLater(changes, wallClockMs()),
      turn,
    }).catch(async (cause: unknown) => {
      // Ignore an error of `refresh`: if the connection is lost, the next attempt reports that.
      if (hasCondition(cause, 'lock_not_available'))
        await edge.lockedTables.refresh(session, collectionsOf(changes)).catch(() => undefined);
      throw cause;
    });
    failpoint('apply-committed');
    if (counts.vanished > 0)
      logger.warn(
        { rows: counts.vanished },
        'rows were deleted while the triggers of their table were disabled: the incoming versions are newer, so ' +
          'nothing is lost',
      );
    return counts;
  }

  /** Handles one transaction that cannot be applied, or single rows that wait for other rows. */
  async #failed(head: Head, transactions: readonly SourceTransaction[], obstacle: Obstacle): Promise<void> {
    const transaction = transactions[0]!;
    if (obstacle.kind === 'wait-for-other' && !transaction.isWhole)
      return void head.singles.push(...transactions.flatMap(itemsOf));
    if (obstacle.kind === 'poison' || obstacle.kind === 'too-slow')
      return this.#divide(head, transaction, obstacle);
    const awaitsBase = obstacle.kind === 'needs-row' && obstacle.needed.some(({ baseUnseen }) => baseUnseen);
    if (awaitsBase && (await this.#waitForBase(head))) return this.#applyPassing(head, transactions);
    if (obstacle.kind === 'operator') {
      const how = this.#applying<DataChange>(head, () => Promise.resolve());
      for (const [collection, own] of await collectionsAtFault(transaction, obstacle, how)) {
        head.pauses.set(collection, own);
        head.waits.tie(new Map([[collection, [collection]]]));
      }
    }
    this.#options.logger.debug(
      { sqlstate: obstacle.sqlstate, reason: obstacle.message, changes: transaction.changes.length },
      'parked a transaction that cannot be applied now',
    );
    await this.#hold(head, transaction);
  }

  /**
   * Pauses so that the base version of a delta can arrive, and returns true. Returns false if the run has waited long
   * enough. All earlier transactions are committed or held back by now.
   */
  async #waitForBase(head: Head): Promise<boolean> {
    const { baseWaitMs = baseWaitMsDefault } = this.#options;
    head.baseWait ??= { untilMs: monotonicMs() + baseWaitMs, pauses: 0 };
    if (monotonicMs() >= head.baseWait.untilMs) return false;
    await pause(backoffMs(baseBackoff, head.baseWait.pauses++), head.signal);
    return true;
  }

  /** Applies a transaction row by row, because it can never be applied whole. Refused rows become dead letters. */
  async #divide(head: Head, transaction: SourceTransaction, cause: Obstacle): Promise<void> {
    const { session, log, logger, onSetAside } = this.#options;
    const items = itemsOf(transaction);
    const apply = (rows: readonly ApplyItem[]): Promise<void> =>
      this.#attempt(
        head,
        rows.map(({ change }) => change),
        false,
      );
    const left =
      items.length > 1
        ? await applyRowByRow(items, this.#applying(head, apply))
        : [{ row: items[0]!, obstacle: cause }];
    if (items.length > 1)
      countRowByRow(session.node.name, cause.kind === 'poison' ? 'refused' : 'size', items.length);
    const waiting: DataChange[] = [];
    for (const { row, obstacle } of left) {
      if (obstacle.kind !== 'poison') {
        waiting.push(row.change);
        continue;
      }
      logger.error(
        { collection: row.change.collection, sqlstate: obstacle.sqlstate, reason: obstacle.message },
        'a change cannot be applied here and was stored as a dead letter',
      );
      onSetAside?.('dead-letter');
      const storing = (open: ApplySession): Promise<void> => storeDeadLetter(open, log, row, obstacle);
      await this.#connection.store(collectionsOf([row.change]), storing, head.signal);
    }
    if (waiting.length > 0) await this.#hold(head, { ...transaction, changes: waiting });
  }

  /**
   * Some held transactions may wait only behind parked transactions that the drain is applying now. This method waits
   * for the drain and tries the held transactions again. Otherwise a key that is written all the time would always have
   * a parked change, and the lanes would never apply its changes again.
   */
  async #followDrain(head: Head): Promise<void> {
    const held = [...head.waits.held];
    if (this.#connection.isDraining || !held.some(([, blocker]) => blocker?.isMoving === true)) return;
    let moving = 0;
    await this.#connection.use(async (session) => {
      const isOver = async (): Promise<boolean> => {
        moving = await countMoving(session, this.#options.origin, movingWait.changes);
        return moving === 0 || moving === movingWait.changes;
      };
      await until(isOver, movingWait);
    }, head.signal);
    if (moving > 0) return;
    const waiting = held.flatMap(([transaction, blocker]) => (blocker === null ? [] : [transaction]));
    waiting.sort((a, b) => a.order - b.order);
    await this.#findWaits(head, head.run.taken.transactions);
    head.waits.tie(new Map(head.pauses.keys().map((collection) => [collection, [collection]])));
    for (const [transaction, blocker] of held) if (blocker === null) await this.#hold(head, transaction);
    await this.#applyPassing(head, waiting);
  }

  async #park({ waits, singles, pauses, signal }: Head): Promise<void> {
    const { origin, edge, logger, onSetAside } = this.#options;
    const changes = [...changesOf([...waits.held.keys()]), ...singles.map(({ change }) => change)];
    if (changes.length === 0) return;
    edge.mayHaveParked = true;
    for (const [collection, { sqlstate, message: reason }] of pauses)
      logger.error(
        { collection, sqlstate, reason },
        'collection paused: its changes are parked until the cause is removed',
      );
    for (const _ of changes) onSetAside?.('parked');
    const storing = async (session: ApplySession): Promise<void> => {
      for (const [collection, obstacle] of pauses)
        await pauseCollection(session, collection, origin, obstacle);
      await parkHeld(session, origin, waits.held);
      if (singles.length > 0) await park(session, origin, singles);
    };
    await this.#connection.store(collectionsOf(changes), storing, signal);
  }
}

const itemsOf = ({ changes, commit }: SourceTransaction): ApplyItem[] =>
  changes.map((change) => ({ change, commit }));

/** Resolves when the run may commit. Rejects if it must roll back, for example because it holds up an earlier run. */
async function waitForTurn(run: Run, session: ApplySession): Promise<void> {
  const waits = (): boolean => !run.isHead && !run.isTroubled;
  for (let checks = 0; waits(); checks += 1) {
    await run.changed(backoffMs(blockingBackoff, checks));
    if (waits() && (await session.run('blocks', blocksSql, [run.earlierPids])).rows.length > 0)
      throw turnLost;
  }
  if (run.isTroubled) throw turnLost;
}

/** How long a table counts as locked. After this time the lanes try to write it again. */
const validMs = 1000;

/**
 * Finds the collections whose tables another session has locked against writes. A session that still waits for such a
 * lock counts too, because later lock requests queue behind its request.
 */
const lockedSql = `select c.name from pgquorum.collection c where c.name = any($1::text[]) and exists (
    select from pg_locks l where l.locktype = 'relation' and l.relation = c.relation::oid and l.pid <> pg_backend_pid()
      and l.database = (select d.oid from pg_database d where d.datname = current_database())
      and l.mode in ('ShareLock', 'ShareRowExclusiveLock', 'ExclusiveLock', 'AccessExclusiveLock'))`;

/**
 * Remembers tables that another session has locked or waits to lock. Each change of such a table would wait for the
 * lock, and the rest of the edge would wait behind it. So for a short time, transactions that write these tables are
 * parked without an attempt to apply them.
 */
export class LockedTables {
  readonly #until = new Map<string, number>();

  get names(): string[] {
    for (const [name, until] of this.#until) if (until <= monotonicMs()) this.#until.delete(name);
    return [...this.#until.keys()];
  }

  /** Checks which of these tables are locked now. */
  async refresh(session: ApplySession, collections: ReadonlySet<string>): Promise<void> {
    const { rows } = await session.client.query<{ name: string }>(lockedSql, [[...collections]]);
    for (const { name } of rows) this.#until.set(name, monotonicMs() + validMs);
  }
}
