/**
 * The compacted topic of one collection: sends messages, and reads their headers back.
 *
 * Only one process should write the topic, but nothing fences a former one. So this class counts which offsets its own
 * messages must get. Any other offset means a foreign write, or a loss.
 */
import type { RecordsBatch } from '@platformatic/kafka';
import { BackwardBytes, SharedHeaders, type Codec, type TopicExtent } from '#core/changelog/index.ts';
import {
  AcknowledgedOffsets,
  encodeBatch,
  ensureTopic,
  fetchMessages,
  inspectTopic,
  isTooLarge,
  kafkaLibrary,
  KafkaProducer,
  TopicConnection,
  translate,
  type KafkaAddress,
  type KafkaObserver,
} from '#core/changelog/index.kafka.ts';
import { PgquorumError } from '#core/platform/errors/error.ts';
import { unlessAborted } from '#core/platform/runtime.ts';

export interface TopicOptions {
  readonly kafka: KafkaAddress;
  readonly topic: string;
  readonly partitions: number;
  /** See `DebeziumEncoder.keyShape`. */
  readonly keyShape: string;
  readonly replication: number | undefined;
  readonly compression: Codec;
  readonly observer: KafkaObserver;
}

/** A comparison reads only these headers of a message. */
export type MessageHeaders = {
  /** The text of the row's key. */
  readonly key: string;
  /** The version of the row as sortable text. Empty if the source had none. */
  readonly order: string;
  /** The hash of the row. Empty for a delete. */
  readonly hash: string;
};

export interface TopicMessage {
  readonly key: string;
  readonly value: string;
  readonly headers: MessageHeaders;
}

/** The topic cannot be continued. Only an operator can solve that. */
export class TopicMisfit extends PgquorumError {
  constructor(topic: string, why: string) {
    super('not_supported', `the topic ${topic} ${why}`);
  }
}

export class ForeignWrite extends PgquorumError {
  constructor(topic: string) {
    super('not_ready', `the topic ${topic} does not end with the last message of this publisher`);
  }
}

const fetchBytes = 4 * 1024 * 1024;
const anyEpoch = -1;

export class TableTopic implements Disposable {
  readonly name: string;
  readonly keyShape: string;
  readonly #options: TopicOptions;
  readonly #logId: string | null;
  /** The offset of the next message in each partition, if nobody else writes. */
  readonly #expected: bigint[];
  readonly #acknowledged: AcknowledgedOffsets;
  readonly #producer: KafkaProducer;
  readonly #connection: TopicConnection;
  /** The header `shape`. The number of partitions is part of it, because it decides where a key goes. */
  readonly #shape: string;
  readonly #shared: SharedHeaders;

  /** Creates the topic if it is missing. Throws `TopicMisfit` if its messages have keys of another shape. */
  static async open(options: TopicOptions, signal: AbortSignal): Promise<TableTopic> {
    const { kafka, topic, partitions, replication, observer } = options;
    const extent = await unlessAborted(
      ensureTopic(kafka, topic, { compacted: { partitions }, replication }, observer),
      signal,
    );
    if (extent.partitionCount < partitions)
      throw new TopicMisfit(topic, `has ${extent.partitionCount} partitions instead of ${partitions}`);
    const opened = new TableTopic(options, extent);
    for await (const headers of opened.readHeaders(signal)) if (headers.length > 0) break;
    return opened;
  }

  private constructor(options: TopicOptions, extent: TopicExtent) {
    const { kafka, topic, keyShape, partitions } = options;
    this.name = topic;
    this.keyShape = keyShape;
    this.#options = options;
    this.#logId = extent.logId;
    this.#acknowledged = new AcknowledgedOffsets(topic, extent);
    this.#expected = [...this.#acknowledged.next];
    this.#producer = new KafkaProducer(kafka, topic, this.#acknowledged);
    this.#connection = new TopicConnection(kafka, topic);
    this.#shape = `${keyShape} in ${partitions} partition${partitions === 1 ? '' : 's'}`;
    this.#shared = new SharedHeaders({ shape: this.#shape });
  }

  /**
   * Where the topic ended when it was opened, plus the messages that it has acknowledged since. If the topic is opened
   * again and has the same `end`, nothing unknown has happened to it.
   */
  get end(): string {
    return [this.#logId, ...this.#expected].join(' ');
  }

  /**
   * Resolves when the messages are durable, and returns those that are too large for the topic. After an error, the
   * topic must be opened again. Not for concurrent callers.
   */
  async send(messages: readonly TopicMessage[]): Promise<TopicMessage[]> {
    if (messages.length === 0) return [];
    const { topic, partitions } = this.#options;
    const { murmur2 } = await kafkaLibrary();
    // The rule of Kafka's own producer, so that the topic can be joined with others by its key.
    const groups = Map.groupBy(messages, ({ key }) =>
      partitions === 1 ? 0 : (murmur2(Buffer.from(key), false) & 0x7fffffff) % partitions,
    );
    const batches = await Promise.all(
      [...groups].map(([partition, group]) => this.#encode(partition, group)),
    );
    const failure: unknown = await this.#producer.send(batches).then(
      () => null,
      (cause: unknown) => cause,
    );
    for (const { partition, count, state } of batches)
      if (state === 'durable') this.#expected[partition]! += BigInt(count);
    if (batches.some((batch) => batch.state !== 'durable' && !isTooLarge(batch)))
      throw translate(failure, topic);
    if (this.#acknowledged.next.join() !== this.#expected.join()) throw new ForeignWrite(topic);
    const tooLarge: TopicMessage[] = [];
    for (const { partition } of batches.filter(isTooLarge)) {
      const group = groups.get(partition)!;
      const half = Math.ceil(group.length / 2);
      if (group.length === 1) tooLarge.push(...group);
      else tooLarge.push(...(await this.send(group.slice(0, half))), ...(await this.send(group.slice(half))));
    }
    return tooLarge;
  }

  /** A delete is followed by a null value in the same batch. With that, compaction removes the key altogether. */
  #encode(partition: number, messages: readonly TopicMessage[]): ReturnType<typeof encodeBatch> {
    const records = messages.flatMap((message) =>
      message.headers.hash === '' ? [message, { ...message, value: null }] : [message],
    );
    const bytes = records.reduce((sum, { key, value }) => sum + key.length + (value?.length ?? 0) + 512, 0);
    return encodeBatch(new BackwardBytes(bytes), {
      partition,
      count: records.length,
      compression: this.#options.compression,
      recordAt: (index) => {
        const { key, value, headers } = records[index]!;
        const writeValue = (into: BackwardBytes): void => into.text(value ?? '');
        return { key, headers, shared: this.#shared, isNull: value === null, writeValue };
      },
    });
  }

  /** Throws if the topic does not end where it should. Call it between two sends. */
  async checkEnd(): Promise<void> {
    const { topic, partitions } = this.#options;
    const extent = await inspectTopic(this.#connection, partitions).catch((cause: unknown) => {
      throw translate(cause, topic);
    });
    const highs = [...extent.partitions.values()].map(({ high }) => high);
    if ([extent.logId, ...highs].join(' ') !== this.end) throw new ForeignWrite(topic);
  }

  /** Returns the headers of all messages that the topic has now, in the order of each partition. */
  async *readHeaders(signal: AbortSignal): AsyncGenerator<MessageHeaders[], void> {
    const { kafka, topic, partitions } = this.#options;
    const connection = new TopicConnection(kafka, topic);
    const destroy = (): void => connection.destroy();
    signal.addEventListener('abort', destroy);
    try {
      for (const [partition, { low, high }] of (await inspectTopic(connection, partitions)).partitions)
        for (let offset = low; offset < high;) {
          signal.throwIfAborted();
          const asked = {
            topic,
            partition,
            offset,
            leaderEpoch: anyEpoch,
            waitMs: 500,
            bytesMax: fetchBytes,
          };
          const [fetched] = await connection.ask([partition], (leader, _, library) =>
            fetchMessages(leader, asked, library),
          );
          const last = fetched!.batches.at(-1);
          // Compaction leaves holes and empty batches, so only the batch says where to go on.
          if (last !== undefined) offset = last.firstOffset + BigInt(last.lastOffsetDelta) + 1n;
          yield fetched!.batches.flatMap(({ records }) => records.map((record) => this.#headersOf(record)));
        }
    } catch (cause) {
      throw translate(cause, topic);
    } finally {
      signal.removeEventListener('abort', destroy);
      destroy();
    }
  }

  #headersOf({ headers }: RecordsBatch['records'][number]): MessageHeaders {
    const { shape, key, order, hash } = Object.fromEntries(
      headers.map(([name, value]) => [String(name), value?.toString() ?? '']),
    );
    const { topic } = this.#options;
    if (shape === undefined || key === undefined || order === undefined || hash === undefined)
      throw new TopicMisfit(topic, 'has a message that pgquorum has not written');
    if (shape !== this.#shape)
      throw new TopicMisfit(topic, `has keys as ${shape}, but now needs ${this.#shape}`);
    return { key, order, hash };
  }

  /** Rejects running requests. */
  [Symbol.dispose](): void {
    this.#producer.disconnect();
    this.#connection.destroy();
  }
}
