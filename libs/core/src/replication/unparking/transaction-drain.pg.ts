/**
 * Applies the transactions of one origin that are parked whole, in the order that apply/parking/waits.ts requires. It
 * never waits for a transaction of another origin, which may be waiting for this one.
 *
 * A transaction is split into rows only if it could otherwise wait for ever. The rows that cannot be applied then stay
 * parked on their own, as single changes. parked-drain.pg.ts retries those, or turns them into dead letters.
 */
import type { DataChange } from '../../model/changes/change.ts';
import { countRowByRow, type RowByRowReason } from '../../platform/observability/row-by-row.ts';
import { monotonicMs } from '../../platform/runtime.ts';
import { applyInParts, applyTogether, type Obstacle } from '../apply/parking/apply-in-parts.pg.ts';
import {
  applyRowByRow,
  collectionsAtFault,
  splitTransactions,
  type Applying,
} from '../apply/parking/failed-transaction.pg.ts';
import {
  parkSingly,
  parkedTransaction,
  readBehind,
  readFirstOf,
  readReady,
  readWaits,
  storeBehind,
  type ParkedTransaction,
} from '../apply/parking/parked-transactions.pg.ts';
import {
  oneTransactionLimit,
  parkedLimit,
  pauseCollection,
  resumeCollection,
  type Flow,
  type ParkedChange,
} from '../apply/parking/parking.pg.ts';
import { collectionsOf, type Waits } from '../apply/parking/waits.ts';
import type { NeededRow } from '../apply/target/outcomes.ts';
import type { ApplySession } from '../apply/target/session.pg.ts';
import type { DriftRecovery, ParkedDrainOptions } from './drift-recovery.pg.ts';
import type { ParkedApplier } from './parked-applier.pg.ts';

export interface TransactionDrainOptions extends ParkedDrainOptions {
  readonly origin: number;
  readonly recovery: DriftRecovery;
  readonly applier: ParkedApplier;
  readonly roundMs: number;
  /** How long a transaction stays whole if a constraint refuses it, or no node has one of its rows. */
  readonly wholeMs: number;
  /** Called when a transaction that will be applied later is still parked. Single changes may wait for its rows. */
  readonly onPending: (transaction: ParkedTransaction) => void;
}

interface Round {
  readonly session: ApplySession;
  /** The origin's flows (its parked changes, by collection) that contain whole transactions. */
  readonly flows: readonly Flow[];
  readonly signal: AbortSignal;
}

/** The timeout is short, because a transaction holds the locks of its other rows while it waits for one row. */
const lockTimeoutMs = 300;
/** After this many pages, the round ends, so that other origins and single changes are tried too. */
const pagesOfRound = 10;

export class TransactionDrain {
  readonly #options: TransactionDrainOptions;
  /** The numbers of the transactions that have failed in this pass over the parked transactions. */
  readonly #failed = new Set<number>();
  /**
   * The ids of the changes that DriftRecovery has replaced since the page was read. The page still lists them, but they
   * are no longer parked.
   */
  readonly #replaced = new Set<string>();
  #pass = { beganMs: 0, failedMs: 0 };

  constructor(options: TransactionDrainOptions) {
    this.#options = options;
  }

  /** Returns true if more transactions are ready to be tried. */
  async round(round: Round): Promise<boolean> {
    const { origin, roundMs } = this.#options;
    const { beganMs, failedMs } = this.#pass;
    // A long pass restarts from time to time, because the transactions that failed may succeed now. Retrying them takes
    // at most half of the time.
    if (monotonicMs() - failedMs > Math.max(roundMs, failedMs - beganMs)) this.#failed.clear();
    if (this.#failed.size === 0) this.#pass = { beganMs: monotonicMs(), failedMs: monotonicMs() };
    for (let pages = 0; pages < pagesOfRound && !round.signal.aborted; pages += 1) {
      const page = await readReady(round.session, { origin, limit: parkedLimit }, this.#failed);
      if (page.length === 0) {
        this.#failed.clear();
        return false;
      }
      await this.#tryPage(round, page);
    }
    return true;
  }

  async #tryPage(round: Round, page: readonly ParkedTransaction[]): Promise<void> {
    this.#replaced.clear();
    const waits = await this.#readWaits(round, page);
    const refused: ParkedTransaction[] = [];
    await applyInParts(page, {
      ...this.#applying(round, (part: readonly ParkedTransaction[]) => part.flatMap(({ rows }) => rows)),
      choose: (part) => Promise.resolve(waits.passing(part)),
      partsOf: splitTransactions,
      left: async ([transaction], obstacle) => {
        if (obstacle.kind === 'wait-for-other') refused.push(transaction!);
        else if (await this.#overcome(round, transaction!, obstacle, waits)) return;
        waits.hold(transaction!);
        this.#failed.add(transaction!.order);
        this.#pass.failedMs = monotonicMs();
      },
    });
    await storeBehind(round.session, waits);
    if (refused.length > 0) await this.#cure(round, refused);
  }

  #readWaits(
    { session }: Round,
    transactions: readonly ParkedTransaction[],
  ): Promise<Waits<ParkedTransaction>> {
    return readWaits(session, { origin: this.#options.origin, transactions, areParked: true });
  }

  #applying<T>(round: Round, rowsOf: (some: readonly T[]) => readonly ParkedChange[]): Applying<T> {
    const { target, logger } = this.#options;
    const { session, signal } = round;
    const apply = (part: readonly T[]): Promise<void> => this.#apply(round, rowsOf(part));
    return { node: target.address, logger, signal, retries: 0, session: () => session, apply };
  }

  async #apply(round: Round, rows: readonly ParkedChange[]): Promise<void> {
    await this.#options.applier.apply(round.session, rows, { lockTimeoutMs, actions: 'wait' });
    await this.#resume(round, collectionsOf(rows.map(({ change }) => change)));
  }

  async #resume({ session, flows }: Round, collections: ReadonlySet<string>): Promise<void> {
    const { origin, logger } = this.#options;
    for (const { collection, paused } of flows)
      if (paused && collections.has(collection) && (await resumeCollection(session, collection, origin)))
        logger.info({ collection, origin }, 'collection resumed');
  }

  /** Handles a transaction that has failed. Returns true if it no longer blocks later transactions. */
  async #overcome(
    round: Round,
    transaction: ParkedTransaction,
    obstacle: Obstacle,
    waits: Waits<ParkedTransaction>,
  ): Promise<boolean> {
    if (obstacle.kind === 'too-slow' && transaction.rows.length > 1)
      return this.#divide(round, transaction, 'size');
    // The removal of a node waits for its parked changes. So they become dead letters instead of pausing a collection.
    if (obstacle.kind === 'poison' || (obstacle.kind === 'operator' && round.flows[0]!.ended))
      return this.#divide(round, transaction, 'refused');
    if (obstacle.kind === 'operator') return this.#recoverOrPause(round, transaction, obstacle, waits);
    if (obstacle.kind === 'needs-row') return this.#applyFetched(round, transaction, obstacle.needed);
    this.#options.onPending(transaction);
    return false;
  }

  /**
   * Handles a transaction of which some rows could not be fetched. The transaction stays whole while the nodes that may
   * have these rows do not answer. It is split into rows in two cases: only some states were fetched (all of them
   * together may not fit into memory), or no node has one of the rows.
   */
  async #applyFetched(
    round: Round,
    transaction: ParkedTransaction,
    needed: readonly NeededRow[],
  ): Promise<boolean> {
    const { applier, wholeMs, onPending } = this.#options;
    const lost = transaction.rows.filter((row) => applier.isAbsent(row, wholeMs));
    onPending(transaction);
    if (lost.length === 0 && !transaction.rows.some((row) => applier.isFetched(row))) return false;
    const lacking = new Set<DataChange>(needed.map(({ change }) => change));
    const others = transaction.rows.filter(({ change }) => !lacking.has(change));
    await parkSingly(round.session, lost);
    const isDivided = await this.#divide(round, parkedTransaction(transaction.order, others), 'fetched');
    return isDivided && others.length + lost.length === transaction.rows.length;
  }

  /**
   * Retries transactions that a constraint refuses, together with the transactions behind them, which may have the
   * missing write. After `wholeMs`, a refused transaction is split into rows. Otherwise the missing write could wait
   * behind it for ever.
   */
  async #cure(round: Round, refused: readonly ParkedTransaction[]): Promise<void> {
    const left: ParkedTransaction[] = [];
    if (await this.#tryWithThoseBehind(round, refused)) return;
    for (const transaction of refused)
      if (refused.length === 1 || !(await this.#tryWithThoseBehind(round, [transaction])))
        left.push(transaction);
    for (const transaction of left)
      if (monotonicMs() - transaction.rows[0]!.parkedAtMs >= this.#options.wholeMs)
        await this.#divide(round, transaction, 'constraint');
  }

  async #tryWithThoseBehind(round: Round, roots: readonly ParkedTransaction[]): Promise<boolean> {
    const wanted = { origin: this.#options.origin, limit: oneTransactionLimit };
    const behind = await readBehind(round.session, wanted, roots);
    if (behind.length + roots.length === 1) return false;
    const all = [...roots, ...behind].toSorted((a, b) => a.order - b.order);
    const passing = (await this.#readWaits(round, all)).passing(all);
    if (!roots.every((root) => passing.includes(root))) return false;
    const rows = passing.flatMap((transaction) => transaction.rows);
    return (await applyTogether(rows, this.#applying(round, same))) === null;
  }

  /**
   * Applies as many rows of a transaction as possible. Rows that the node refuses stay parked as single changes,
   * outside the transaction. Returns true if the transaction has no rows left.
   */
  async #divide(round: Round, transaction: ParkedTransaction, reason: RowByRowReason): Promise<boolean> {
    const left = await applyRowByRow(transaction.rows, this.#applying(round, same));
    const offends = ({ kind }: Obstacle): boolean =>
      kind === 'poison' || kind === 'wait-for-other' || (kind === 'operator' && round.flows[0]!.ended);
    const offending = left.flatMap(({ row, obstacle }) => (offends(obstacle) ? [row] : []));
    await parkSingly(round.session, offending);
    // Leave fetched rows out of this metric, because the applier has counted them already.
    const unfetched = transaction.rows.filter((row) => !this.#options.applier.isFetched(row)).length;
    countRowByRow(this.#options.target.name, reason, Math.max(0, unfetched - left.length + offending.length));
    return offending.length === left.length;
  }

  async #recoverOrPause(
    round: Round,
    transaction: ParkedTransaction,
    obstacle: Obstacle,
    waits: Waits<ParkedTransaction>,
  ): Promise<boolean> {
    const faults = await collectionsAtFault(
      transaction,
      obstacle,
      this.#applying<DataChange>(round, () => []),
    );
    let rest = transaction;
    for (const collection of faults.keys()) rest = await this.#recover(round, rest, collection);
    const isApplied =
      rest !== transaction && (await applyTogether(rest.rows, this.#applying(round, same))) === null;
    const repaired = [...collectionsOf(transaction.changes)].filter(
      (collection) => isApplied || !faults.has(collection),
    );
    await this.#resume(round, new Set(repaired));
    if (isApplied) return true;
    for (const [collection, fault] of faults) {
      await pauseCollection(round.session, collection, this.#options.origin, fault);
      waits.tie(new Map([[collection, [collection]]]));
    }
    return false;
  }

  /**
   * Replaces the changes of a collection that have outdated columns by the current rows of the origin, also in later
   * transactions. Returns the rest of the transaction, or the same object if the tables still differ.
   */
  async #recover(
    round: Round,
    transaction: ParkedTransaction,
    collection: string,
  ): Promise<ParkedTransaction> {
    const { origin, recovery } = this.#options;
    const own = transaction.rows.filter(({ change }) => change.collection === collection);
    const ids = new Set(own.map(({ id }) => id));
    const outdated = new Set(own.map(columnsOf).filter((columns) => columns !== null));
    const others = transaction.rows.filter(({ id }) => !ids.has(id));
    if (own.length > 0 && own.every(({ id }) => this.#replaced.has(id)))
      return parkedTransaction(transaction.order, others);
    const first = await readFirstOf(round.session, { origin, limit: parkedLimit }, collection);
    const parked = [...own, ...first.filter((row) => !ids.has(row.id) && outdated.has(columnsOf(row)!))];
    const left = await recovery.recover(
      round.session,
      { flow: { origin, collection }, parked },
      round.signal,
    );
    if (left === null) return transaction;
    const kept = new Set(left.map(({ id }) => id));
    for (const { id } of parked) if (!kept.has(id)) this.#replaced.add(id);
    // The origin's current row was refused, and may need a write that is parked behind these changes. So take the
    // changes out of their transactions: then nothing waits behind them.
    const refused = new Set(left.filter((row) => row.isStateRefused && columnsOf(row) !== null));
    await parkSingly(round.session, [...refused]);
    countRowByRow(this.#options.target.name, 'constraint', refused.size);
    return parkedTransaction(transaction.order, [
      ...others,
      ...left.filter((row) => ids.has(row.id) && !refused.has(row)),
    ]);
  }
}

const same = (rows: readonly ParkedChange[]): readonly ParkedChange[] => rows;

/** Null if the change has no row. */
function columnsOf({ change }: ParkedChange): string | null {
  const row = change.kind === 'write' ? (change.delta ?? change.row) : null;
  return row === null ? null : JSON.stringify(row.table.columns);
}
