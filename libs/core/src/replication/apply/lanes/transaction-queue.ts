/**
 * The queue of an edge: the transactions of the origin in their order, and between them watermarks that say which
 * position of the log was reached. A transaction enters only when all its batches have arrived. The exception is a
 * transaction that is applied row by row: each of its changes enters when it arrives, as a transaction of its own.
 * Pure.
 */
import type { Commit } from '../../../changelog/index.ts';
import {
  changeBytes,
  isDataChange,
  type DataChange,
  type LogBatch,
  type RowByRow,
} from '../../../model/changes/change.ts';
import { keyName, type Ordered } from '../parking/waits.ts';
import { advance, type Reached } from '../reached.ts';

export interface SourceTransaction extends Ordered {
  readonly kind: 'transaction';
  readonly commit: Commit;
  readonly bytes: number;
  /** False for a single change of a transaction that is applied row by row. */
  readonly isWhole: boolean;
}

interface QueuedWatermark {
  readonly kind: 'watermark';
  readonly reached: Reached;
}

/** Consecutive transactions, and the position that the log has reached after them. */
export interface Taken {
  readonly transactions: readonly SourceTransaction[];
  readonly changes: number;
  /** Null if there is no new position, as inside a transaction that is applied row by row. */
  readonly reached: Reached | null;
}

export interface Amount {
  readonly changes: number;
  readonly bytes: number;
}

export interface QueueOptions {
  readonly origin: number;
  /** A larger transaction is applied row by row. */
  readonly wholeBytesMax: number;
  readonly onRowByRow: (reason: RowByRow, changes: number) => void;
}

/** A transaction of which the last batch has not arrived yet. */
interface Incomplete {
  changes: DataChange[];
  bytes: number;
  rowByRow: RowByRow | undefined;
}

/**
 * Whether the `reason` makes the queue divide a transaction into single changes. Every reason does, except `fetched`:
 * states that were fetched from the table may be newer than their transaction, but can still be applied with it.
 */
const isDivided = (reason: RowByRow | undefined): boolean => reason !== undefined && reason !== 'fetched';

/**
 * In a Kafka topic, a later delete may stand in the place of a write, and carry that write in `original`. Returns the
 * original write if there is one, or else the change itself.
 */
export const asWritten = (change: DataChange): DataChange =>
  (change.kind === 'write' ? change.original : undefined) ?? change;

export class TransactionQueue {
  readonly #options: QueueOptions;
  #incomplete: Incomplete | null = null;
  #entries: (SourceTransaction | QueuedWatermark | undefined)[] = [];
  #head = 0;
  #order = 0;
  #changes = 0;
  #bytes = 0;

  constructor(options: QueueOptions) {
    this.#options = options;
  }

  get changes(): number {
    return this.#changes;
  }

  get bytes(): number {
    return this.#bytes;
  }

  get isEmpty(): boolean {
    return this.#head >= this.#entries.length;
  }

  add(batch: LogBatch): void {
    const { position, origin, commitTimeMs, commitLsn } = batch;
    const open = this.#incomplete ?? { changes: [], bytes: 0, rowByRow: undefined };
    for (const received of batch.changes) {
      if (!isDataChange(received)) continue;
      const change = asWritten(received);
      open.changes.push(change);
      open.bytes += changeBytes(change);
    }
    if (!isDivided(open.rowByRow)) open.rowByRow = batch.rowByRow ?? open.rowByRow;
    if (!isDivided(open.rowByRow) && open.bytes > this.#options.wholeBytesMax) open.rowByRow = 'size';
    // Do not keep a reference to the batch: one waiting change would keep all other changes of the batch in memory.
    if (position !== null || isDivided(open.rowByRow)) this.#enter(open, { origin, commitTimeMs, commitLsn });
    this.#incomplete = position === null ? open : null;
    if (position === null) return;
    // A node keeps its Kafka topic when it gets a new node number. LSNs from the time of the earlier number may belong
    // to another WAL and cannot be compared, so they are replaced by 0.
    this.#watermark({
      position,
      commitTimeMs,
      commitLsn: origin === this.#options.origin ? commitLsn : 0n,
    });
  }

  /** Removes the changes that wait for the end of their transaction. The caller applies them. */
  takeIncomplete(): DataChange[] {
    const open = this.#incomplete;
    this.#incomplete = null;
    return open?.changes ?? [];
  }

  #enter(open: Incomplete, commit: Commit): void {
    const { changes, bytes, rowByRow } = open;
    if (changes.length === 0) return;
    // The reason `fetched` may concern only consumers outside the cluster: they get a later delete, while nodes get its
    // `original`. So count only the states that were read from the table. These are the writes without a `base`.
    const counted =
      rowByRow === 'fetched'
        ? changes.filter((change) => change.kind === 'write' && change.base === undefined)
        : changes;
    if (rowByRow !== undefined) this.#options.onRowByRow(rowByRow, counted.length);
    const push = (part: readonly DataChange[], size: number, isWhole: boolean): number =>
      this.#entries.push({
        kind: 'transaction',
        order: this.#order++,
        changes: part,
        bytes: size,
        commit,
        isWhole,
      });
    if (isDivided(rowByRow)) for (const change of changes) push([change], changeBytes(change), false);
    else push(changes, bytes, true);
    this.#changes += changes.length;
    this.#bytes += bytes;
    open.changes = [];
    open.bytes = 0;
  }

  #watermark(reached: Reached): void {
    const last = this.#entries.at(-1);
    if (last?.kind === 'watermark')
      this.#entries[this.#entries.length - 1] = { ...last, reached: advance(last.reached, reached) };
    else this.#entries.push({ kind: 'watermark', reached });
  }

  /** The next transactions that fit into the limit. The first one always fits. */
  *#next(limit: Amount): Generator<SourceTransaction> {
    let changes = 0;
    let bytes = 0;
    for (let at = this.#head; at < this.#entries.length; at += 1) {
      const entry = this.#entries[at]!;
      if (entry.kind === 'watermark') continue;
      const isFirst = changes === 0;
      changes += entry.changes.length;
      bytes += entry.bytes;
      if (!isFirst && (changes > limit.changes || bytes > limit.bytes)) return;
      yield entry;
    }
  }

  /**
   * The number of changes before the first transaction that writes one of these keys. Null if no transaction within the
   * limit does.
   */
  changesBefore(limit: Amount, keys: readonly ReadonlySet<string>[]): number | null {
    let before = 0;
    for (const { changes } of this.#next(limit)) {
      if (changes.map(keyName).some((name) => keys.some((keySet) => keySet.has(name)))) return before;
      before += changes.length;
    }
    return null;
  }

  /** Takes the next transactions, and all watermarks up to the transaction that follows them. */
  take(limit: Amount): Taken {
    return this.#take([...this.#next(limit)]);
  }

  /** Takes the watermark before the next transaction. */
  takeWatermark(): Reached | null {
    return this.#take([]).reached;
  }

  #take(transactions: readonly SourceTransaction[]): Taken {
    let reached: Reached | null = null;
    let changes = 0;
    for (let left = transactions.length; !this.isEmpty; this.#entries[this.#head++] = undefined) {
      const entry = this.#entries[this.#head]!;
      if (entry.kind === 'watermark') reached = advance(reached, entry.reached);
      else if (left-- === 0) break;
      else {
        changes += entry.changes.length;
        this.#bytes -= entry.bytes;
      }
    }
    this.#changes -= changes;
    if (this.#head >= 1024 && this.#head * 2 >= this.#entries.length) {
      this.#entries = this.#entries.slice(this.#head);
      this.#head = 0;
    }
    return { transactions, changes, reached };
  }
}
