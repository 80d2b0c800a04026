/**
 * Remembers up to which offsets a topic has acknowledged the messages of an appender.
 *
 * Kafka acknowledges messages before they are on disk. So a topic can lose messages at its end, after a power failure
 * or when a replica that was behind becomes the leader. Only the appender can reliably notice the loss, because a
 * reader that had not yet read these messages sees nothing wrong. No I/O; it only keeps its own state.
 */
import { PgquorumError } from '../../platform/errors/error.ts';
import type { TopicExtent } from './offset-position.ts';

/** The acknowledged offsets, as the process that feeds the topic stores them in JSON. */
interface StoredEnd {
  readonly logId: string;
  /** The offset of the next message in each partition. */
  readonly next: readonly string[];
}

export class AcknowledgedOffsets {
  readonly #topic: string;
  readonly #logId: string;
  readonly #opened: readonly bigint[];
  readonly #next: bigint[];

  constructor(topic: string, { logId, partitions }: TopicExtent) {
    this.#topic = topic;
    this.#logId = logId ?? '';
    this.#opened = highs(partitions);
    this.#next = [...this.#opened];
  }

  get partitions(): number {
    return this.#next.length;
  }

  /** The offset of the next message in each partition. */
  get next(): readonly bigint[] {
    return this.#next;
  }

  /** The offsets up to which Kafka has acknowledged all messages, as the JSON text of a `StoredEnd`. */
  get end(): string {
    const kept: StoredEnd = { logId: this.#logId, next: this.#next.map(String) };
    return JSON.stringify(kept);
  }

  /**
   * Whether the topic had lost messages before `end` when this appender opened it. False for a recreated topic, because
   * readers detect that case by the topic's new id.
   */
  lacks(end: string): boolean {
    const { logId, next } = JSON.parse(end) as StoredEnd;
    return (
      logId === this.#logId &&
      next.some((offset, partition) => BigInt(offset) > (this.#opened[partition] ?? 0n))
    );
  }

  /**
   * Throws if the topic was recreated or has lost acknowledged messages. Await this before sending on a new connection,
   * because a gap must be detected before anything is appended after it.
   */
  async check(asked: () => Promise<TopicExtent>): Promise<void> {
    // Copy the offsets first. Other callers keep sending during the request, and the answer may not include their
    // messages.
    const before = [...this.#next];
    const { logId, partitions } = await asked();
    if ((logId ?? '') !== this.#logId)
      throw new PgquorumError('not_ready', `the topic ${this.#topic} was deleted and created again`);
    for (const [partition, next] of before.entries())
      this.#refuseLost(partition, partitions.get(partition)?.high ?? 0n, next);
  }

  /**
   * Records the offsets that Kafka gave to a batch. For a batch that was sent twice, Kafka returns the original
   * offsets.
   */
  record(partition: number, { offset, count }: { readonly offset: bigint; readonly count: number }): void {
    const end = offset + BigInt(count);
    this.#refuseLost(partition, end, this.#next[partition] ?? 0n);
    this.#next[partition] = end;
  }

  #refuseLost(partition: number, offset: bigint, next: bigint): void {
    if (offset < next)
      throw new PgquorumError(
        'not_ready',
        `the topic ${this.#topic} has lost messages at its end: partition ${partition} ends at offset ` +
          `${offset}, but Kafka had acknowledged all offsets before ${next}`,
      );
  }
}

const highs = (partitions: TopicExtent['partitions']): bigint[] =>
  Array.from({ length: partitions.size }, (_, partition) => partitions.get(partition)?.high ?? 0n);
