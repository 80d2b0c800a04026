/**
 * A change log in memory that follows the same contract as the real ones: any number of readers, and positions that
 * expire. It is used for simulation, so it has no clock, no timers and no randomness. A position is the number of a
 * batch, starting at 0.
 */
import { PgquorumError } from '../platform/errors/error.ts';
import type { NodeNumber } from '../model/clocks/dot.ts';
import { beforeAll, rowBytes, type LogBatch, type Position } from '../model/changes/change.ts';
import type { ChangeLogReader, ChangeLogAppender, HeldPositions } from './port.ts';

export interface MemoryLogOptions {
  readonly origin: NodeNumber;
}

/** The log itself. Like a topic, it outlives its readers and appenders. */
export class MemoryLog {
  readonly origin: NodeNumber;
  /** The position of the first entry. */
  #first = 0;
  #entries: LogBatch[] = [];
  #logId = 1;
  readonly #waiting = new Set<() => void>();

  constructor({ origin }: MemoryLogOptions) {
    this.origin = origin;
  }

  appender(): ChangeLogAppender {
    return new MemoryLogAppender(this);
  }

  /** `logId` identifies the log to which the positions belong, if known. */
  reader(options: { logId?: string } = {}): MemoryLogReader {
    return new MemoryLogReader(this, options.logId ?? null);
  }

  /** Changes if the log is recreated. Positions of the old log are then invalid. */
  get logId(): string {
    return String(this.#logId);
  }

  /** Adds a whole transaction. Like a topic, the log has nothing of a transaction without changes. */
  add(batch: LogBatch): void {
    if (batch.changes.length === 0) return;
    const bytes = batch.changes.reduce((sum, change) => sum + rowBytes(change), 0);
    this.#entries.push({ ...batch, bytes, position: this.held().end + 1n });
    this.wake();
  }

  /** Returns the batch at a position, null if it has not been written yet, or `lost` if it has expired. */
  at(position: Position): LogBatch | null | 'lost' {
    const index = Number(position) - this.#first;
    return index < 0 ? 'lost' : (this.#entries[index] ?? null);
  }

  held(): HeldPositions {
    return { first: BigInt(this.#first - 1), end: BigInt(this.#first + this.#entries.length - 1) };
  }

  /**
   * Removes the last batches. This simulates a log that acknowledged them before they were on disk. Their positions are
   * used again.
   */
  loseEnd(batches: number): void {
    this.#entries.splice(Math.max(0, this.#entries.length - batches));
  }

  /** Removes everything up to a position, as expiry does. */
  trim(upTo: Position): void {
    const dropped = this.#entries.splice(0, Number(upTo) + 1 - this.#first);
    this.#first += dropped.length;
  }

  /** Deletes the log and creates an empty one with the same name. */
  recreate(): void {
    this.#first = 0;
    this.#entries = [];
    this.#logId += 1;
    this.wake();
  }

  wake(): void {
    for (const resolve of this.#waiting) resolve();
    this.#waiting.clear();
  }

  /** Resolves when something may have been added. */
  changed(): Promise<void> {
    return new Promise((resolve) => this.#waiting.add(resolve));
  }
}

class MemoryLogAppender implements ChangeLogAppender {
  readonly #log: MemoryLog;
  readonly #opened: Position;
  /** The batches of a transaction whose end has not come. */
  #parts: LogBatch[] = [];
  #closed = false;

  constructor(log: MemoryLog) {
    this.#log = log;
    this.#opened = log.held().end;
  }

  get end(): string {
    return String(this.#log.held().end);
  }

  lacks(end: string): boolean {
    return BigInt(end) > this.#opened;
  }

  async append(batches: readonly LogBatch[]): Promise<void> {
    if (this.#closed) throw new PgquorumError('shutting_down', 'the change log writer is closed');
    for (const batch of batches) {
      this.#parts.push(batch);
      if (batch.position === null) continue;
      const parts = this.#parts;
      this.#parts = [];
      const rowByRow = parts.find((part) => part.rowByRow !== undefined)?.rowByRow;
      const changes = parts.flatMap((part) => part.changes);
      this.#log.add({ ...batch, changes, ...(rowByRow === undefined ? {} : { rowByRow }) });
    }
  }

  async close(): Promise<void> {
    this.#closed = true;
  }
}

export class MemoryLogReader implements ChangeLogReader {
  readonly origin: NodeNumber;
  readonly #log: MemoryLog;
  readonly #logId: string | null;
  #confirmed = beforeAll;
  #reading = false;
  #closed = false;

  constructor(log: MemoryLog, logId: string | null) {
    this.origin = log.origin;
    this.#log = log;
    this.#logId = logId;
  }

  get logId(): string {
    return this.#log.logId;
  }

  /** Always 0, because batches are taken from the log only when the consumer asks. */
  readonly bytesAhead = 0;

  /** The position that the consumer has confirmed. */
  get confirmed(): Position {
    return this.#confirmed;
  }

  async *read({
    from,
    signal,
  }: {
    from: Position;
    signal: AbortSignal;
  }): AsyncGenerator<LogBatch, void, void> {
    if (this.#reading)
      throw new PgquorumError(
        'invariant_broken',
        'a change log reader cannot run two reads at the same time',
      );
    this.#reading = true;
    const wake = (): void => this.#log.wake();
    signal.addEventListener('abort', wake);
    try {
      const logId = this.#logId ?? this.#log.logId;
      if (from > this.#log.held().end) throw lost(from);
      let position = from;
      while (!signal.aborted && !this.#closed) {
        const batch = this.#log.logId === logId ? this.#log.at(position + 1n) : 'lost';
        if (batch === 'lost') throw lost(position);
        if (batch === null) {
          await this.#log.changed();
          continue;
        }
        position += 1n;
        yield batch;
      }
    } finally {
      signal.removeEventListener('abort', wake);
      this.#reading = false;
    }
  }

  confirm(position: Position): void {
    if (position > this.#confirmed) this.#confirmed = position;
  }

  async positions(): Promise<HeldPositions> {
    return this.#log.held();
  }

  async close(): Promise<void> {
    this.#closed = true;
    this.#log.wake();
  }
}

const lost = (position: bigint): PgquorumError =>
  new PgquorumError('position_lost', `the log no longer has the changes after position ${position}`);
