/**
 * Reads all partitions of an origin's topic. No Kafka consumer group is used: the consumer (the caller of `read`)
 * stores the offsets. Fetches ahead up to a limit in bytes, and decodes messages when the consumer asks for them. It
 * returns a transaction when its end has arrived (transactions.ts). Reconnects automatically, for as long as it takes.
 *
 * No gap stays unnoticed. `position_lost` is thrown if offsets have expired, if the topic was recreated, or if a
 * partition that was never read has lost its first messages. This is checked on each new connection, after each error,
 * and every 30 seconds. If a partition gets another leader, the broker refuses fetches with the old leader epoch, which
 * causes a new check. Messages that compaction removed leave gaps between offsets, which are detected too.
 *
 * A partition may lose its last messages, because a broker acknowledges them before they are on disk. Then the
 * partition is read again from its new end, because the writer sends the lost messages again (sent.pg.ts).
 */
import { once } from 'node:events';
import type { LogBatch, Position } from '../../model/changes/change.ts';
import type { NodeNumber } from '../../model/clocks/dot.ts';
import { applyBackpressure } from '../../platform/bandwidth/backpressure.ts';
import type { Limiter } from '../../platform/bandwidth/limiter.ts';
import { PgquorumError } from '../../platform/errors/error.ts';
import { monotonicMs } from '../../platform/runtime.ts';
import { header, type ChangeCodec } from '../encoding/codec.ts';
import type { DecodedChange } from '../encoding/message.ts';
import type { ChangeLogReader, HeldPositions, Positions } from '../port.ts';
import {
  Retries,
  kafkaLibrary,
  rootCause,
  TopicConnection,
  type KafkaAddress,
  type KafkaObserver,
} from './client.kafka.ts';
import { FetchQueue } from './fetch-queue.ts';
import { fetchMessages, type FetchedPartition } from './fetch.kafka.ts';
import { beforeAll, epochOf, offsetOf, offsetPosition } from './offset-position.ts';
import { epochEnds, inspectTopic, TopicStatus } from './topic.kafka.ts';
import { PartitionTransactions, type Message } from './transactions.ts';

export interface KafkaLogReaderOptions {
  readonly kafka: KafkaAddress;
  readonly topic: string;
  readonly origin: NodeNumber;
  readonly codec: ChangeCodec;
  /**
   * The generation of the topic to which the positions belong, as the getter `generation` returned it when the
   * positions were stored. If the generation is unknown, a recreated topic that has grown beyond the positions cannot
   * be distinguished from the old one.
   */
  readonly generation?: string | null | undefined;
  /** How many bytes may be fetched ahead of the consumer. Default: 8 MiB. A single message may exceed the limit. */
  readonly bytesAheadMax?: number | undefined;
  /**
   * How many bytes of a transaction are buffered until its end. A larger transaction is delivered in parts, and is not
   * applied atomically. Default: 8 MiB.
   */
  readonly wholeBytesMax?: number | undefined;
  readonly observer?: KafkaObserver | undefined;
  /** Limits the reading speed. Counts the fetched bytes in their compressed form. */
  readonly limiter?: Limiter | undefined;
}

const bytesAheadMaxDefault = 8 * 1024 * 1024;
const wholeBytesMaxDefault = 8 * 1024 * 1024;
/** How long the broker waits if there is nothing new. Aborting the read interrupts this wait. */
const fetchWaitMs = 500;
const partitionBytesMax = 1024 * 1024;
const checkEveryMs = 30_000;

/** The next message to read in a partition. */
interface Place {
  readonly offset: bigint;
  /** Epoch of the leader that wrote the previous message. -1 if there is none. */
  readonly epoch: number;
  /** Epoch of the current leader. */
  readonly leaderEpoch: number;
}

interface Chunk {
  readonly partition: number;
  readonly epoch: number;
  readonly messages: readonly FetchedMessage[];
}

const placeAfter = (position: Position): Place => ({
  offset: offsetOf(position) + 1n,
  epoch: epochOf(position),
  leaderEpoch: -1,
});

export class KafkaLogReader implements ChangeLogReader {
  readonly origin: NodeNumber;
  readonly #options: KafkaLogReaderOptions;
  readonly #status: TopicStatus;
  #generation: string | null;
  #current: { readonly stop: AbortController; readonly queue: FetchQueue<Chunk> } | null = null;

  constructor(options: KafkaLogReaderOptions) {
    this.#options = options;
    this.origin = options.origin;
    this.#generation = options.generation ?? null;
    this.#status = new TopicStatus(options.kafka, options.topic);
  }

  /**
   * The generation of the topic, to be stored with the positions. Null before the first batch or `position_lost`, and
   * always null with brokers older than Kafka 2.8.
   */
  get generation(): string | null {
    return this.#generation;
  }

  /** Bytes that were fetched and not yet taken by the consumer. */
  get bytesAhead(): number {
    return this.#current?.queue.bytes ?? 0;
  }

  /** If `until` is set, the read ends after the messages up to those positions. The topic must have these messages. */
  async *read({
    from,
    until,
    signal,
  }: {
    from: Positions;
    until?: Positions;
    signal: AbortSignal;
  }): AsyncGenerator<LogBatch, void, void> {
    if (this.#current !== null)
      throw new PgquorumError(
        'invariant_broken',
        'a change log reader cannot run two reads at the same time',
      );
    const stop = new AbortController();
    const queue = new FetchQueue<Chunk>((this.#options.bytesAheadMax ?? bytesAheadMaxDefault) / 2);
    this.#current = { stop, queue };
    stop.signal.addEventListener('abort', () => queue.end());
    const abort = (): void => stop.abort();
    signal.addEventListener('abort', abort);
    if (signal.aborted) abort();
    const fetching = this.#fetchAll(from, queue, stop.signal);
    try {
      yield* this.#consume(queue, until === undefined ? null : offsetsLeft(from, until));
    } finally {
      signal.removeEventListener('abort', abort);
      abort();
      await fetching;
      this.#current = null;
    }
  }

  async *#consume(
    queue: FetchQueue<Chunk>,
    left: Map<number, bigint> | null,
  ): AsyncGenerator<LogBatch, void, void> {
    const partitions = new Map<number, PartitionTransactions>();
    while (left?.size !== 0) {
      const chunk = await queue.take();
      if (chunk === null) return;
      const { partition, epoch, messages } = chunk.value;
      let transactions = partitions.get(partition);
      if (transactions === undefined)
        partitions.set(partition, (transactions = this.#transactions(partition)));
      yield* transactions.take(decoded(messages, { stream: partition, epoch, codec: this.#options.codec }));
      if (messages.at(-1)!.offset >= (left?.get(partition) ?? 0n)) left?.delete(partition);
      chunk.release();
    }
  }

  #transactions(stream: number): PartitionTransactions {
    const { topic, observer, wholeBytesMax: bytesMax = wholeBytesMaxDefault } = this.#options;
    return new PartitionTransactions({
      stream,
      bytesMax,
      onDropped: ({ commitLsn }, changes) => observer?.brokenOff?.({ topic, commitLsn, changes }),
    });
  }

  /** Never rejects. Errors that a retry cannot solve reach the consumer through the queue. */
  async #fetchAll(from: Positions, queue: FetchQueue<Chunk>, signal: AbortSignal): Promise<void> {
    const { topic, observer = {} } = this.#options;
    const next = new Map([...from].map(([partition, position]) => [partition, placeAfter(position)]));
    const retries = new Retries({ topic, doing: 'reading' }, observer);
    const stopped = signal.aborted ? Promise.resolve() : once(signal, 'abort');
    while (!signal.aborted) {
      try {
        // An attempt to connect cannot be cancelled, so do not wait for it after an abort.
        await Promise.race([this.#connected(next, queue, { signal, retries }), stopped]);
      } catch (error) {
        if (error instanceof PgquorumError) return queue.fail(error);
        if (!signal.aborted) await retries.wait(rootCause(error), signal);
      }
    }
  }

  /** Fetches over one connection until it fails or the signal aborts. */
  async #connected(
    next: Map<number, Place>,
    queue: FetchQueue<Chunk>,
    { signal, retries }: { signal: AbortSignal; retries: Retries },
  ): Promise<void> {
    const connection = new TopicConnection(this.#options.kafka, this.#options.topic);
    const destroy = (): void => connection.destroy();
    signal.addEventListener('abort', destroy);
    try {
      while (!signal.aborted) {
        await this.#check(connection, next);
        retries.succeeded();
        await this.#fetchFromLeaders(connection, next, queue, signal);
      }
    } finally {
      signal.removeEventListener('abort', destroy);
      destroy();
    }
  }

  /** Checks that the topic still has the messages to read next. */
  async #check(connection: TopicConnection, next: Map<number, Place>): Promise<void> {
    const { topic } = this.#options;
    const { generation, partitions } = await inspectTopic(connection);
    const before = this.#generation;
    if (before !== null && generation !== null && before !== generation)
      throw new PgquorumError('position_lost', `the topic ${topic} was deleted and created again`);
    for (const partition of next.keys()) {
      if (!partitions.has(partition))
        throw new PgquorumError('position_lost', `the topic ${topic} no longer has partition ${partition}`);
    }
    for (const [partition, { low, leaderEpoch }] of partitions) {
      const { offset, epoch } = next.get(partition) ?? placeAfter(beforeAll);
      if (offset < low)
        throw new PgquorumError(
          'position_lost',
          `offset ${offset} of partition ${partition} of the topic ${topic} has expired: the first available ` +
            `offset is ${low}`,
        );
      next.set(partition, { offset, epoch, leaderEpoch });
    }
    await this.#goBack(connection, next, before !== null && generation !== null);
    this.#generation = generation ?? before;
  }

  /**
   * If a partition no longer has the last message that was read, it has lost its end, and is read again from its new
   * end. Reading again is allowed only if the topic is known not to have been recreated (`isSame`).
   */
  async #goBack(connection: TopicConnection, next: Map<number, Place>, isSame: boolean): Promise<void> {
    const { topic, observer } = this.#options;
    const read = [...next].filter(([, { epoch }]) => epoch >= 0);
    if (read.length === 0) return;
    const ends = await epochEnds(
      connection,
      new Map(read.map(([partition, { epoch }]) => [partition, epoch])),
    );
    for (const [partition, place] of read) {
      const end = ends.get(partition)!;
      if (end >= place.offset) continue;
      if (!isSame || end < 0n)
        throw new PgquorumError(
          'position_lost',
          `partition ${partition} of the topic ${topic} ends before offset ${place.offset}: the topic has lost ` +
            'messages at its end, or was created again',
        );
      observer?.wentBack?.({ topic, partition, from: place.offset, to: end });
      next.set(partition, { ...place, offset: end });
    }
  }

  /**
   * Fetches until the next check is due. Each broker that leads partitions has its own loop, and the first error ends
   * them all.
   */
  async #fetchFromLeaders(
    connection: TopicConnection,
    next: Map<number, Place>,
    queue: FetchQueue<Chunk>,
    signal: AbortSignal,
  ): Promise<void> {
    const { IS_CONTROL } = await kafkaLibrary();
    const { limiter, topic } = this.#options;
    const failed = new AbortController();
    const either = AbortSignal.any([signal, failed.signal]);
    const until = monotonicMs() + checkEveryMs;
    const bytesAhead = (this.#options.bytesAheadMax ?? bytesAheadMaxDefault) / 2;
    const reading = connection.ask([...next.keys()], async (leader, partitions, kafka) => {
      try {
        const bytes = Math.ceil((bytesAhead * partitions.length) / next.size);
        for (let round = 0; !either.aborted && monotonicMs() < until; round += 1) {
          await queue.waitForCapacity();
          if (either.aborted) return;
          // Rotate the partitions, because the broker serves the first ones first if not everything fits.
          const first = round % partitions.length;
          const order = [...partitions.slice(first), ...partitions.slice(0, first)];
          const bytesMax = Math.ceil(Math.min(bytes, limiter?.askBytesMax ?? bytes));
          const asked = {
            topic,
            partitions: order.map((partition) => ({ partition, ...next.get(partition)! })),
            waitMs: fetchWaitMs,
            bytesMax,
            partitionBytesMax: Math.min(partitionBytesMax, bytesMax),
          };
          for (const found of await fetchMessages(leader, asked, kafka)) {
            limiter?.spend(found.bytes);
            accept(found, next, queue, IS_CONTROL);
          }
          // Ignore the error of an abort: the loop condition then ends the loop.
          if (limiter !== undefined) await applyBackpressure(limiter, either).catch(() => undefined);
        }
      } catch (error) {
        failed.abort();
        throw error;
      }
    });
    await reading.catch((error: unknown) => {
      if (!signal.aborted) throw error;
    });
  }

  /**
   * Whether a transaction ends between the two positions. If none does, readers stay at `from` until the feed
   * (feed.pg.ts) sends the rest of the transaction. If the origin is lost, the rest never comes.
   */
  async hasTransaction(between: {
    from: Positions;
    until: Positions;
    signal: AbortSignal;
  }): Promise<boolean> {
    for await (const { position } of this.read(between)) if (position !== null) return true;
    between.signal.throwIfAborted();
    return false;
  }

  /** Does nothing, because the consumer stores offsets itself, in the transaction that applies the changes. */
  confirm(_stream: number, _position: Position): void {}

  async positions(): Promise<HeldPositions> {
    return this.#status.positions();
  }

  async close(): Promise<void> {
    this.#current?.stop.abort();
    this.#status.close();
  }
}

/** The last offset to read in each partition that has messages between the two positions. */
const offsetsLeft = (from: Positions, until: Positions): Map<number, bigint> =>
  new Map(
    [...until]
      .filter(([partition, end]) => offsetOf(end) > offsetOf(from.get(partition) ?? beforeAll))
      .map(([partition, end]) => [partition, offsetOf(end)]),
  );

function accept(
  { partition, batches }: FetchedPartition,
  next: Map<number, Place>,
  queue: FetchQueue<Chunk>,
  controlFlag: number,
): void {
  for (const batch of batches) {
    const { firstOffset, partitionLeaderEpoch: epoch } = batch;
    const place = next.get(partition)!;
    const from = place.offset;
    const lastOffset = firstOffset + BigInt(batch.lastOffsetDelta);
    if (lastOffset < from) continue;
    // A control batch, which Kafka writes for its own transactions.
    const isControl = (batch.attributes & controlFlag) !== 0;
    // Kafka sends complete batches, so the first one may start before the requested offset.
    const messages = isControl ? [] : messagesOf(batch).filter(({ offset }) => offset >= from);
    // Offsets have no gaps unless compaction removed messages.
    if (firstOffset > from || (!isControl && BigInt(messages.length) !== lastOffset - from + 1n))
      throw new PgquorumError(
        'position_lost',
        `messages after offset ${from - 1n} of partition ${partition} are missing, and later messages exist: ` +
          'the topic was compacted',
      );
    next.set(partition, { ...place, offset: lastOffset + 1n, epoch });
    if (messages.length > 0)
      queue.put(
        { partition, epoch, messages },
        messages.reduce((sum, { value }) => sum + (value?.length ?? 0), 0),
      );
  }
}

/** A message as it was fetched from a partition, before it is decoded. */
export interface FetchedMessage {
  readonly offset: bigint;
  readonly value: Buffer | null;
  readonly contentType: string | undefined;
  readonly afterGap: string | undefined;
}

const contentTypeHeader = Buffer.from(header.contentType, 'utf8');
const afterGapHeader = Buffer.from(header.afterGap, 'utf8');

/** The part of a record batch that is used here. */
interface BatchOfMessages {
  readonly firstOffset: bigint;
  readonly records: readonly {
    readonly offsetDelta: number;
    readonly value: Buffer | null;
    readonly headers: readonly (readonly [name: Buffer | null, value: Buffer | null])[];
  }[];
}

export const messagesOf = ({ firstOffset, records }: BatchOfMessages): FetchedMessage[] =>
  records.map(({ offsetDelta, value, headers }) => ({
    offset: firstOffset + BigInt(offsetDelta),
    value,
    contentType: headerValue(headers, contentTypeHeader),
    afterGap: headerValue(headers, afterGapHeader),
  }));

/** Returns the value of a header. A header that occurs twice is ignored. */
function headerValue(
  headers: BatchOfMessages['records'][number]['headers'],
  wanted: Buffer,
): string | undefined {
  const found = headers.filter(([name]) => name?.length === wanted.length && wanted.equals(name));
  return found.length === 1 ? found[0]![1]?.toString('utf8') : undefined;
}

/** Decodes fetched messages into changes. `epoch` is the epoch of the leader that wrote the messages. */
export function* decoded(
  messages: readonly FetchedMessage[],
  { stream, epoch, codec }: { stream: number; epoch: number; codec: ChangeCodec },
): Generator<Message, void, void> {
  for (const message of messages)
    yield Object.assign(decode(message, stream, codec), {
      position: offsetPosition(message.offset, epoch),
      bytes: message.value!.length,
      afterGap: message.afterGap,
    });
}

function decode(
  { offset, value, contentType }: FetchedMessage,
  stream: number,
  codec: ChangeCodec,
): DecodedChange {
  try {
    if (value === null) throw new PgquorumError('invariant_broken', 'a change log message has no value');
    return codec.decode(value, contentType);
  } catch (error) {
    if (!(error instanceof PgquorumError)) throw error;
    throw new PgquorumError(error.code, `partition ${stream}, offset ${offset}: ${error.detail}`, {
      cause: error,
    });
  }
}
