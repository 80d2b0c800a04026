/**
 * Buffers the newest batches of one origin's log, so that one reader can serve all followers (client streams) in a
 * process. No I/O; it keeps only its own state and the callers that wait.
 *
 * Invariant: a cursor gets every batch after the position with which it joined, or an error. No batch is left out. The
 * buffer keeps all batches that a cursor has not taken yet, until `drop` disconnects that cursor.
 */
import type { LogBatch, Position } from '#core/model/changes/change.ts';

export interface TailBufferOptions {
  readonly from: Position;
  readonly bytesMax: number;
}

/** Approximate memory of a batch and of a change, without their rows. */
const batchBytes = 200;
const changeBytes = 500;

/**
 * A batch that all cursors have taken only lets a later follower join. After this time it is released, so that a quiet
 * stream does not slowly fill the whole buffer.
 */
const keptMs = 60_000;

const sizeOf = (batch: LogBatch): number => batchBytes + batch.bytes + batch.changes.length * changeBytes;

export class TailBuffer {
  readonly #bytesMax: number;
  readonly #entries: { readonly batch: LogBatch; readonly atMs: number }[] = [];
  /** The number of the first entry. Entries are numbered in the order in which they arrive. */
  #first = 0;
  #bytes = 0;
  /**
   * The position after which the buffer has everything. Null if the first part of a transaction was evicted, but not
   * its last part.
   */
  #start: Position | null;
  readonly #cursors = new Set<TailCursor>();
  readonly #waiting = new Set<() => void>();
  #failure: Error | null = null;

  constructor({ from, bytesMax }: TailBufferOptions) {
    this.#start = from;
    this.#bytesMax = bytesMax;
  }

  get bytes(): number {
    return this.#bytes;
  }

  get cursors(): number {
    return this.#cursors.size;
  }

  get failed(): boolean {
    return this.#failure !== null;
  }

  put(batch: LogBatch, nowMs: number): void {
    this.#entries.push({ batch, atMs: nowMs });
    this.#bytes += sizeOf(batch);
    this.#evict(nowMs - keptMs);
    this.#wake();
  }

  /** Returns null if the buffer no longer has everything after `held`. */
  join(held: Position): TailCursor | null {
    if (this.#failure !== null) return null;
    // If the first part of a transaction was evicted, the buffer is complete only after that transaction.
    const start = this.#start ?? this.endFrom(this.#first);
    if (start === null || held < start) return null;
    const cursor = new TailCursor(this, this.#first, held);
    this.#cursors.add(cursor);
    return cursor;
  }

  /** @internal The first position in entry number `at` or a later entry. Null if none has arrived yet. */
  endFrom(at: number): Position | null {
    for (let index = Math.max(at - this.#first, 0); index < this.#entries.length; index += 1) {
      const { batch } = this.#entries[index]!;
      if (batch.position !== null) return batch.position;
    }
    return null;
  }

  /** Whether the reader has to wait for a cursor before it adds more. */
  get full(): boolean {
    return this.#bytes > this.#bytesMax;
  }

  /** Disconnects the cursors that have not taken the oldest entry. */
  drop(error: Error): void {
    for (const cursor of this.#cursors) if (cursor.at === this.#first) cursor.fail(error);
    this.#evict();
    this.#wake();
  }

  /** All cursors get this error after they have taken the batches in the buffer. */
  fail(error: Error): void {
    this.#failure ??= error;
    this.#wake();
  }

  /** @internal */
  leave(cursor: TailCursor): void {
    this.#cursors.delete(cursor);
    this.#evict();
    this.#wake();
  }

  /** @internal Returns the batch with that number, or undefined if it has not arrived yet. */
  entry(at: number): LogBatch | undefined {
    const batch = this.#entries[at - this.#first]?.batch;
    if (batch === undefined && this.#failure !== null) throw this.#failure;
    return batch;
  }

  /** @internal */
  moved(): void {
    if (this.full) this.#evict();
  }

  /** Resolves when a batch was added or removed, when reading has failed, or when the signal aborts. */
  change(signal: AbortSignal): Promise<void> {
    return new Promise((resolve) => {
      if (signal.aborted) return resolve();
      const woken = (): void => {
        signal.removeEventListener('abort', woken);
        this.#waiting.delete(woken);
        resolve();
      };
      this.#waiting.add(woken);
      signal.addEventListener('abort', woken, { once: true });
    });
  }

  /** Removes the batches that no cursor needs, while the buffer is full or they have arrived before `oldMs`. */
  #evict(oldMs = -Infinity): void {
    const before = this.#first;
    const needed = Math.min(...[...this.#cursors].map(({ at }) => at));
    let gone = 0;
    while (gone < this.#entries.length && this.#first < needed) {
      const { batch, atMs } = this.#entries[gone]!;
      if (!this.full && atMs >= oldMs) break;
      this.#bytes -= sizeOf(batch);
      this.#start = batch.position;
      this.#first += 1;
      gone += 1;
    }
    this.#entries.splice(0, gone);
    if (this.#first > before) this.#wake();
  }

  #wake(): void {
    const waiting = [...this.#waiting];
    this.#waiting.clear();
    for (const resolve of waiting) resolve();
  }
}

/** The position of one follower in the buffer. */
export class TailCursor {
  readonly #buffer: TailBuffer;
  readonly #held: Position;
  /** Whether this cursor has returned a part of a transaction, but not its end. */
  #isInside = false;
  #at: number;
  #failure: Error | null = null;

  constructor(buffer: TailBuffer, at: number, held: Position) {
    this.#buffer = buffer;
    this.#at = at;
    this.#held = held;
  }

  /** The number of the entry that this cursor takes next. */
  get at(): number {
    return this.#at;
  }

  fail(error: Error): void {
    this.#failure ??= error;
    this.#at = Infinity;
  }

  /** Returns the next batch that the follower does not have yet, or null if the signal has aborted. */
  async next(signal: AbortSignal): Promise<LogBatch | null> {
    for (;;) {
      if (signal.aborted) return null;
      if (this.#failure !== null) throw this.#failure;
      const batch = this.#buffer.entry(this.#at);
      if (batch === undefined) {
        await this.#buffer.change(signal);
        continue;
      }
      const wanted = this.#wanted(batch);
      this.#at += 1;
      this.#buffer.moved();
      if (wanted !== null) return wanted;
    }
  }

  /**
   * Returns null if the follower already has the batch. A transaction is returned with all its batches or not at all.
   * Only the last batch has a position, which shows whether the follower already has the transaction. If that batch has
   * not arrived yet, the transaction may be delivered again, but never with a position before the follower's own.
   */
  #wanted(batch: LogBatch): LogBatch | null {
    const { position } = batch;
    const held = this.#held;
    if (position !== null) {
      const wasInside = this.#isInside;
      this.#isInside = false;
      if (position > held) return batch;
      return wasInside ? { ...batch, position: held } : null;
    }
    if (this.#isInside) return batch;
    const end = this.#buffer.endFrom(this.#at);
    if (end !== null && end <= held) return null;
    this.#isInside = true;
    return batch;
  }

  leave(): void {
    this.#buffer.leave(this);
  }
}
