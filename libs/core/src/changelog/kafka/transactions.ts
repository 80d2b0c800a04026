/**
 * Collects the messages of a topic into the transactions of their origin. No I/O; it only keeps its own state.
 *
 * Record batches and fetches may end in the middle of a transaction. So may the feed, which writes the origin's changes
 * to the topic: after a crash, the next feed begins at an earlier commit. So a part of a transaction may be followed
 * by:
 * - earlier transactions. The topic had them before the part, and they are skipped;
 * - the same transaction, or some of its messages again. Each change counts once;
 * - any other transaction. Then the end of the part never comes, and the part is dropped. Its origin has lost the
 *   transaction, or had nothing left to send of it, or has a new slot, after which all nodes copy its rows.
 *
 * Invariant: a position is returned only at the end of a transaction, so a reader that continues from it gets whole
 * transactions. No change is returned before the end of its transaction has arrived, unless the transaction is so large
 * that it is applied row by row.
 */
import {
  changeBytes,
  isDataChange,
  type Change,
  type LogBatch,
  type Position,
  type RowByRow,
} from '../../model/changes/change.ts';
import { eventId } from '../encoding/codec.ts';
import type { Commit, DecodedChange } from '../encoding/message.ts';

export interface TransactionsOptions {
  /** How many bytes of one transaction are buffered until its end. */
  readonly bytesMax: number;
  readonly onDropped?: (commit: Commit, changes: number) => void;
}

export interface Message extends DecodedChange {
  readonly position: Position;
  readonly bytes: number;
  readonly afterGap?: string | undefined;
  /** The text of the header. */
  readonly writerEpoch?: string | undefined;
}

/** The largest batch. A larger transaction is split into several batches. */
const batchChangesMax = 1000;
const batchBytesMax = 4 * 1024 * 1024;
/**
 * The tolerance for commit times. A transaction takes its commit time a moment before it gets its LSN, so the order by
 * time differs slightly from the order by LSN.
 */
const commitOrderSlackMs = 1000;

interface Part {
  readonly changes: Change[];
  bytes: number;
}

/** A transaction whose end has not arrived. */
class Open {
  readonly commit: Commit;
  rowByRow: RowByRow | undefined;
  afterGap: string | undefined;
  hasStart = false;
  /** The position of the newest message. */
  position: Position = -1n;
  /** The changes that were not returned yet. */
  parts: Part[] = [];
  /** The size of all changes so far, counted in the same way as by the code that applies them. */
  bytes = 0;
  #next = 0;
  /** The ids of the changes in `parts`. Null until a message comes out of order. */
  #ids: Set<string> | null = null;

  constructor({ origin, commitLsn, commitTimeMs, writerEpoch = '' }: Message) {
    const mark = /^\d{1,15}$/.test(writerEpoch) && { writerEpoch: Number(writerEpoch) };
    this.commit = { origin, commitLsn, commitTimeMs, ...mark };
  }

  add({ change, place, position, bytes, afterGap }: Message): void {
    this.position = position;
    this.afterGap = afterGap;
    this.hasStart ||= (place?.index ?? 0) === 0;
    // The reason `size` overrides any earlier reason for `rowByRow`: readers then stop waiting for the end of the
    // transaction.
    const reason = place === undefined ? 'incomplete' : place.rowByRow;
    this.rowByRow = reason === 'size' ? reason : (this.rowByRow ?? reason);
    if (this.#isRepeated(change, place?.index ?? 0)) return;
    let part = this.parts.at(-1);
    if (part === undefined || isFull(part)) this.parts.push((part = { changes: [], bytes: 0 }));
    part.changes.push(change);
    part.bytes += bytes;
    this.bytes += isDataChange(change) ? changeBytes(change) : bytes;
  }

  /**
   * Whether the change has arrived before. This compares ids, not indexes in the transaction: a feed that re-reads rows
   * may send different changes than the previous feed did.
   */
  #isRepeated(change: Change, index: number): boolean {
    if (this.rowByRow === 'size') return false;
    if (index !== this.#next)
      this.#ids ??= new Set(
        this.parts.flatMap(({ changes }) => changes.map((otherChange) => eventId(otherChange, this.commit))),
      );
    this.#next = index + 1;
    if (this.#ids === null) return false;
    const before = this.#ids.size;
    return this.#ids.add(eventId(change, this.commit)).size === before;
  }
}

const isFull = ({ changes, bytes }: Part): boolean =>
  changes.length >= batchChangesMax || bytes >= batchBytesMax;

const isSame = (commit: DecodedChange, other: Commit): boolean =>
  commit.commitLsn === other.commitLsn && commit.origin === other.origin;

/**
 * Whether `one` is an earlier transaction that was sent again. The LSN alone is not enough: if the origin's WAL has
 * gone back, as after a restore or a failover, a new transaction has a lower LSN too, but a later commit time.
 */
const isEarlier = (commit: DecodedChange, other: Commit): boolean =>
  commit.origin === other.origin &&
  commit.commitLsn < other.commitLsn &&
  commit.commitTimeMs <= other.commitTimeMs + commitOrderSlackMs;

export class TopicTransactions {
  readonly #options: TransactionsOptions;
  #open: Open | null = null;

  constructor(options: TransactionsOptions) {
    this.#options = options;
  }

  /** Takes the next messages of the topic, and returns the batches that are ready. */
  *take(messages: Iterable<Message>): Generator<LogBatch, void, void> {
    for (const message of messages) {
      if (this.#open !== null && !isSame(message, this.#open.commit)) {
        if (isEarlier(message, this.#open.commit)) continue;
        yield* this.#leave(this.#open);
      }
      const open = (this.#open ??= new Open(message));
      open.add(message);
      if (open.bytes > this.#options.bytesMax) open.rowByRow = 'size';
      // A message that does not say where it stands in its transaction must not wait for an end.
      if (message.place?.last ?? true) yield* this.#end(open);
      else if (open.rowByRow === 'size' && open.parts.length > 1)
        yield* this.#batches(open, open.parts.length - 1);
    }
  }

  /** Called when another transaction begins before the open one has ended. */
  *#leave(open: Open): Generator<LogBatch, void, void> {
    // Parts of the open transaction may have been returned. End that transaction, so that readers do not mistake these
    // parts for parts of the next transaction.
    if (open.rowByRow === 'size') return yield* this.#end(open);
    this.#open = null;
    const changes = open.parts.reduce((sum, part) => sum + part.changes.length, 0);
    this.#options.onDropped?.(open.commit, changes);
  }

  *#end(open: Open): Generator<LogBatch, void, void> {
    this.#open = null;
    if (!open.hasStart) open.rowByRow ??= 'incomplete';
    yield* this.#batches(open, open.parts.length, open.position);
  }

  /** Returns the first `count` parts. The last of them gets the position. */
  *#batches(open: Open, count: number, position: Position | null = null): Generator<LogBatch, void, void> {
    const { commit, rowByRow, afterGap, parts } = open;
    for (let left = count; left > 0; left -= 1)
      yield {
        ...commit,
        ...parts.shift()!,
        position: left === 1 ? position : null,
        ...(rowByRow === undefined ? {} : { rowByRow }),
        ...(afterGap === undefined ? {} : { afterGap }),
      };
  }
}
