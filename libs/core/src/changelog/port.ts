/**
 * The interface of a change log of one origin. It has three implementations: the WAL of the origin (wal/log.pg.ts),
 * Kafka (kafka/reader.kafka.ts and kafka/appender.kafka.ts) and memory (memory.ts, for simulation).
 * test/changelog/change-log.ts tests this contract with each of them.
 */
import type { NodeNumber } from '../model/clocks/dot.ts';
import type { LogBatch, Position } from '../model/changes/change.ts';

/** The part of a log that can still be read. */
export interface HeldPositions {
  /** Reading can continue from this position, or from a later one. */
  readonly first: Position;
  /** The newest position. */
  readonly end: Position;
}

export interface ChangeLogReader {
  readonly origin: NodeNumber;
  /**
   * Returns all batches after `from`, at least once, in commit order. A transaction is one batch with a position, or
   * consecutive batches of which only the last has one.
   *
   * A batch may be delivered again after a crash of either side, but never left out. If the log no longer has
   * everything after `from`, this throws `position_lost` and returns nothing. Reading ends when `signal` aborts. Only
   * one call may run at a time. The reader fetches only a limited number of bytes ahead of the consumer. After a crash,
   * everything that was not confirmed is delivered again.
   */
  read(options: { from: Position; signal: AbortSignal }): AsyncIterable<LogBatch>;
  /**
   * Reports that the consumer has durably stored everything up to `position`, so the log may remove that part. May be
   * called often, and late.
   */
  confirm(position: Position): void;
  /** Call this when somebody waits for a position. An idle reader then learns the end of the log without delay. */
  expedite?(): void;
  positions(): Promise<HeldPositions>;
  close(): Promise<void>;
}

export interface ChangeLogAppender {
  /**
   * Resolves when all batches are durable in the log, in the given order. Calls may overlap. After a rejection, any of
   * the batches may be in the log, and the appender cannot be used any more, because later changes must not be in the
   * log before earlier ones. Append the batches again with a new appender, from the start of a transaction.
   *
   * A batch with a position ends its transaction, and must be appended even if it has no changes. Only then are the
   * earlier batches of that transaction certain to be in the log.
   */
  append(batches: readonly LogBatch[]): Promise<void>;
  /** Describes everything that the log has acknowledged so far. A later appender passes it to `lacks`. */
  readonly end: string;
  /**
   * Whether the log had lost acknowledged messages when this appender was opened. `end` comes from an earlier appender,
   * and describes what the log had acknowledged to it. If true, changes have to be appended again.
   */
  lacks(end: string): boolean;
  close(): Promise<void>;
}
