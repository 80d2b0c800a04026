/** Appends the changes of an origin to its topic. The caller is notified when all changes are durable. */
import { isDataChange, rowBytes, type Change, type LogBatch } from '../../model/changes/change.ts';
import type { NodeNumber } from '../../model/clocks/dot.ts';
import { PgquorumError } from '../../platform/errors/error.ts';
import { BackwardBytes } from '../encoding/backward-bytes.ts';
import type { ChangeCodec } from '../encoding/codec.ts';
import type { Codec } from '../encoding/record-batch.ts';
import type { ChangeLogAppender } from '../port.ts';
import type { Commit, TransactionPlace } from '../encoding/message.ts';
import { TransactionPlaces } from '../encoding/transaction-places.ts';
import { AcknowledgedOffsets } from './acknowledged.ts';
import {
  Retries,
  isUnknownTopic,
  rootCause,
  type KafkaError,
  type KafkaAddress,
  type KafkaObserver,
} from './client.kafka.ts';
import { logPartition } from './offset-position.ts';
import { encodeBatch, isTooLarge, KafkaProducer, type PartitionBatch } from './producer.kafka.ts';
import { messageBytesMax, type TopicSettings } from './topic-settings.ts';
import { ensureTopic, translate } from './topic.kafka.ts';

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

  /** Called when one message of this append is durable. */
  held(): void {
    this.left -= 1;
    if (this.left === 0) this.resolve();
  }
}

/**
 * Use only one appender per topic at a time. If an append is rejected, the appender cannot be used any more, because
 * later changes must not be in the log before earlier ones. Close it, and append the changes again with a new appender.
 */
export class KafkaLogAppender implements ChangeLogAppender {
  readonly #ended = new AbortController();
  readonly #outstanding = new Set<Append>();
  readonly #sender: Sender;
  readonly #acknowledged: AcknowledgedOffsets;
  readonly #places = new TransactionPlaces();
  #failure: PgquorumError | null = null;

  /** Creates the topic if it is missing. */
  static async open(options: KafkaAppenderOptions): Promise<KafkaLogAppender> {
    const found = await ensureTopic(options.kafka, options.topic, options.settings, options.observer);
    return new KafkaLogAppender(options, new AcknowledgedOffsets(options.topic, found));
  }

  private constructor(options: KafkaAppenderOptions, acknowledged: AcknowledgedOffsets) {
    this.#acknowledged = acknowledged;
    const { signal } = this.#ended;
    this.#sender = new Sender({ ...options, acknowledged, signal, fail: (error) => this.#fail(error) });
  }

  /**
   * Calls may overlap, and are appended in the order of the calls. All changes stay in memory until they are durable,
   * so the caller has to limit how much it appends at once.
   */
  append(batches: readonly LogBatch[]): Promise<void> {
    if (this.#failure !== null) return Promise.reject(this.#failure);
    const append = new Append();
    this.#outstanding.add(append);
    for (const batch of batches) {
      for (const placed of this.#places.place(batch, batch.changes)) {
        append.left += 1;
        this.#sender.add({ ...placed, waiting: append });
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

  /** Rejects appends that are not durable yet. */
  async close(): Promise<void> {
    this.#fail(new PgquorumError('shutting_down', 'the change log writer was closed'));
  }

  #fail(error: PgquorumError): void {
    this.#failure ??= error;
    this.#ended.abort();
    for (const append of this.#outstanding) append.reject(this.#failure);
    this.#sender.close();
  }
}

/**
 * The largest produce request. With half this size, the broker has a third more work for each row. Twice the size is
 * not faster.
 */
const requestBytesMax = 512 * 1024;
const requestMessagesMax = 500;
/** The largest buffer that is kept for the next request. Only a large row needs a larger one. */
const keptBytesMax = 1024 * 1024;

interface Item {
  readonly change: Change;
  readonly commit: Commit;
  readonly place: TransactionPlace;
  readonly waiting: { held(): void };
}

interface SenderOptions extends KafkaAppenderOptions {
  readonly acknowledged: AcknowledgedOffsets;
  readonly signal: AbortSignal;
  fail(error: PgquorumError): void;
}

/**
 * The queue of the messages, and the loop that sends them.
 *
 * Order: only one request runs at a time. The next one is sent when the messages before are durable, so a retry never
 * overtakes later messages. Throughput comes from large requests with all messages that queued up meanwhile. Messages
 * are encoded once, directly into the memory from which they are sent. The next request uses that memory again.
 */
class Sender {
  readonly #options: SenderOptions;
  readonly #retries: Retries;
  readonly #producer: KafkaProducer;
  #bytes = new BackwardBytes(requestBytesMax * 1.25);
  #queue: Item[] = [];
  /** How many items at the start of the queue were already taken. */
  #head = 0;
  #sending = false;

  constructor(options: SenderOptions) {
    this.#options = options;
    this.#retries = new Retries({ topic: options.topic, doing: 'appending' }, options.observer ?? {});
    this.#producer = new KafkaProducer(options.kafka, options.topic, options.acknowledged);
  }

  add(item: Item): void {
    this.#queue.push(item);
    if (this.#sending) return;
    this.#sending = true;
    // Start sending after the caller has added the rest of its changes.
    queueMicrotask(
      () =>
        void this.#drain().catch((error: unknown) =>
          this.#options.fail(translate(error, this.#options.topic)),
        ),
    );
  }

  close(): void {
    this.#queue = [];
    this.#head = 0;
    this.#producer.disconnect();
  }

  async #drain(): Promise<void> {
    const { signal } = this.#options;
    while (this.#head < this.#queue.length && !signal.aborted) {
      const items = this.#take();
      await this.#append(items);
      if (signal.aborted) return;
      for (const { waiting } of items) waiting.held();
    }
    this.#sending = false;
  }

  #take(): Item[] {
    let end = this.#head;
    let bytes = 0;
    while (end < this.#queue.length && end - this.#head < requestMessagesMax) {
      bytes += rowBytes(this.#queue[end]!.change);
      if (bytes > requestBytesMax && end > this.#head) break;
      end += 1;
    }
    const taken = this.#queue.slice(this.#head, end);
    this.#head = end;
    // Removes taken items from the queue only when they are at least half of it, so that not every request copies the
    // queue.
    if (this.#head * 2 >= this.#queue.length) {
      this.#queue = this.#queue.slice(this.#head);
      this.#head = 0;
    }
    return taken;
  }

  async #append(items: readonly Item[]): Promise<void> {
    if (this.#bytes.capacity > keptBytesMax) this.#bytes = new BackwardBytes(requestBytesMax * 1.25);
    const { codec, originName, compression } = this.#options;
    const recordAt = (index: number) => {
      const { change, commit, place } = items[index]!;
      return codec.record(change, commit, originName, place);
    };
    const content = { partition: logPartition, count: items.length, recordAt, compression };
    const batch = await encodeBatch(this.#bytes, content);
    if (batch.bytes.length > messageBytesMax || !(await this.#deliver(batch)))
      await this.#appendHalves(items);
  }

  /**
   * Sends the batch until it is durable, however long that takes. Returns false if it is too large. Throws if another
   * attempt cannot help.
   */
  async #deliver(batch: PartitionBatch): Promise<boolean> {
    const { signal } = this.#options;
    while (!signal.aborted) {
      const failure: unknown = await this.#producer.send([batch]).then(
        () => null,
        (error: unknown) => error,
      );
      if (failure === null) this.#retries.succeeded();
      if (isTooLarge(batch)) return false;
      if (batch.state === 'durable' || signal.aborted) break;
      if (failure instanceof PgquorumError) throw failure;
      await this.#prepareRetry(rootCause(failure), batch);
    }
    return true;
  }

  async #appendHalves(items: readonly Item[]): Promise<void> {
    if (this.#options.signal.aborted) return;
    if (items.length === 1) return this.#append([this.#gapOf(items[0]!)]);
    const half = Math.ceil(items.length / 2);
    await this.#append(items.slice(0, half));
    if (!this.#options.signal.aborted) await this.#append(items.slice(half));
  }

  /**
   * Replaces a change that is too large for the topic by a gap message. Nodes that read the gap copy the collection.
   */
  #gapOf(item: Item): Item {
    const { change } = item;
    // A request record is sent without its content instead. The gateway has already sent the whole record to as many
    // nodes as the consistency level needs. The truncated record gets another name, so that it does not keep a node
    // from storing the whole record later.
    if (change.kind === 'request' && change.record.content !== null) {
      const record = { ...change.record, name: `${change.record.name} cut`, content: null };
      return { ...item, change: { ...change, record } };
    }
    if (!isDataChange(change))
      throw new PgquorumError('not_supported', `the topic ${this.#options.topic} refuses all messages`);
    const reason =
      `a row of ${rowBytes(change)} bytes is larger than the topic ${this.#options.topic} accepts ` +
      '(max.message.bytes)';
    const place = { ...item.place, rowByRow: item.place.rowByRow ?? 'size' };
    return { ...item, place, change: { kind: 'gap', collection: change.collection, reason } };
  }

  async #prepareRetry(cause: KafkaError, batch: PartitionBatch): Promise<void> {
    const { kafka, topic, settings, signal } = this.#options;
    this.#producer.disconnect();
    await this.#retries.wait(cause, signal);
    if (signal.aborted) return;
    if (isSequence(batch.state)) this.#producer.forget();
    // Either some brokers do not know the topic yet, or it was deleted. A deleted topic is created again, and the
    // producer notices that the topic id has changed. If creating it fails, the next attempt reports the error.
    if (isUnknownTopic(cause)) await ensureTopic(kafka, topic, settings).catch(() => undefined);
  }
}

/** Whether the broker and the producer disagree about the last sequence number. Only a new producer id solves that. */
const isSequence = (state: PartitionBatch['state']): boolean =>
  [
    'OUT_OF_ORDER_SEQUENCE_NUMBER',
    'DUPLICATE_SEQUENCE_NUMBER',
    'UNKNOWN_PRODUCER_ID',
    'INVALID_PRODUCER_EPOCH',
    'INVALID_PRODUCER_ID_MAPPING',
  ].includes((state instanceof Error && state.apiId) || '');

export interface KafkaAppenderOptions {
  readonly kafka: KafkaAddress;
  readonly topic: string;
  readonly origin: NodeNumber;
  /** The name of the origin, which consumers see. */
  readonly originName: string;
  readonly settings: TopicSettings;
  readonly codec: ChangeCodec;
  readonly compression?: Codec | undefined;
  readonly observer?: KafkaObserver | undefined;
}
