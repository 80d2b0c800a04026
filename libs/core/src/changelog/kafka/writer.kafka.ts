/**
 * Appends the changes of an origin to its topic. Each change goes to the lane of its partition (lane.kafka.ts). The
 * caller is notified when all changes are durable.
 */
import { PgquorumError } from '../../platform/errors/error.ts';
import { Acknowledged } from './acknowledged.ts';
import type { LogBatch } from '../../model/changes/change.ts';
import { Lane, type KafkaLogWriterOptions } from './lane.kafka.ts';
import type { ChangeLogWriter, HeldPositions } from '../port.ts';
import { streamsOf } from '../stream-choice.ts';
import { ensureTopic, TopicStatus } from './topic.kafka.ts';

const lanesDefault = 4;

/** A call of `append` that waits until its messages are durable. */
class Append {
  readonly done: Promise<void>;
  left = 0;
  resolve!: () => void;
  reject!: (error: Error) => void;

  constructor() {
    this.done = new Promise((resolve, reject) => {
      this.resolve = resolve;
      this.reject = reject;
    });
  }

  /** Called when one of its messages is durable. */
  held(): void {
    this.left -= 1;
    if (this.left === 0) this.resolve();
  }
}

/**
 * Use only one writer per topic at a time. If an append is rejected, the writer cannot be used any more, because later
 * changes must not be in the log before earlier ones. Close it, and append the changes again with a new writer.
 */
export class KafkaLogWriter implements ChangeLogWriter {
  readonly #status: TopicStatus;
  readonly #ended = new AbortController();
  readonly #outstanding = new Set<Append>();
  readonly #lanes: readonly Lane[];
  readonly #acknowledged: Acknowledged;
  #failure: PgquorumError | null = null;

  /** Creates the topic if it is missing. */
  static async open(options: KafkaLogWriterOptions): Promise<KafkaLogWriter> {
    const found = await ensureTopic(options.kafka, options.topic, options.settings, options.observer);
    return new KafkaLogWriter(options, new Acknowledged(options.topic, found));
  }

  private constructor(options: KafkaLogWriterOptions, acknowledged: Acknowledged) {
    this.#acknowledged = acknowledged;
    this.#status = new TopicStatus(options.kafka, options.topic);
    const count = Math.min(options.lanes ?? lanesDefault, acknowledged.partitions);
    this.#lanes = Array.from(
      { length: count },
      () =>
        new Lane({
          ...options,
          acknowledged,
          signal: this.#ended.signal,
          fail: (error) => this.#fail(error),
        }),
    );
  }

  /**
   * Calls may overlap; their order counts. All changes stay in memory until they are durable, so the caller has to
   * limit how much it appends at once.
   */
  append(batches: readonly LogBatch[]): Promise<void> {
    if (this.#failure !== null) return Promise.reject(this.#failure);
    const append = new Append();
    this.#outstanding.add(append);
    for (const batch of batches) {
      for (const change of batch.changes) {
        for (const partition of streamsOf(change, this.#acknowledged.partitions)) {
          append.left += 1;
          this.#lanes[partition % this.#lanes.length]!.add({
            change,
            commit: batch,
            partition,
            waiting: append,
          });
        }
      }
    }
    // An append without changes is durable when all earlier appends are.
    if (append.left === 0)
      void Promise.all(
        [...this.#outstanding].filter((other) => other !== append).map(({ done }) => done),
      ).then(append.resolve, append.reject);
    return append.done.finally(() => this.#outstanding.delete(append));
  }

  get end(): string {
    return this.#acknowledged.end;
  }

  lacks(end: string): boolean {
    return this.#acknowledged.lacks(end);
  }

  async positions(): Promise<HeldPositions> {
    return this.#status.positions();
  }

  /** Rejects appends that are not durable yet. */
  async close(): Promise<void> {
    this.#fail(new PgquorumError('shutting_down', 'the change log writer was closed'));
    this.#status.close();
  }

  #fail(error: PgquorumError): void {
    this.#failure ??= error;
    this.#ended.abort();
    for (const append of this.#outstanding) append.reject(this.#failure);
    for (const lane of this.#lanes) lane.close();
  }
}
