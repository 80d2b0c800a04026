/**
 * Reads the change log in an origin's topic. No Kafka consumer group is used: the consumer (the caller of `read`)
 * stores the offsets. Fetches ahead up to a limit in bytes, and decodes messages when the consumer asks for them. It
 * returns a transaction when its end has arrived (transactions.ts). Reconnects automatically, for as long as it takes.
 *
 * No gap stays unnoticed. `position_lost` is thrown if offsets have expired, if the topic was recreated, or if a topic
 * that was never read has lost its first messages. This is checked on each new connection, after each error, and every
 * 30 seconds. If the topic gets another leader, the broker refuses fetches with the old leader epoch, which causes a
 * new check. Messages that compaction removed leave gaps between offsets, which are detected too.
 *
 * A topic may lose its last messages, because a broker acknowledges them before they are on disk. Then the topic is
 * read again from its new end, because the appender sends the lost messages again (sent.pg.ts).
 */
import type { LogBatch, Position } from '../../model/changes/change.ts';
import type { NodeNumber } from '../../model/clocks/dot.ts';
import { applyBackpressure } from '../../platform/bandwidth/backpressure.ts';
import type { Limiter } from '../../platform/bandwidth/limiter.ts';
import { PgquorumError } from '../../platform/errors/error.ts';
import { monotonicMs, unlessAborted } from '../../platform/runtime.ts';
import { header, type ChangeCodec } from '../encoding/codec.ts';
import type { DecodedChange } from '../encoding/message.ts';
import type { ChangeLogReader, HeldPositions } from '../port.ts';
import {
  Retries,
  kafkaLibrary,
  rootCause,
  TopicConnection,
  type KafkaAddress,
  type KafkaObserver,
} from './client.kafka.ts';
import { FetchQueue } from './fetch-queue.ts';
import { fetchMessages, type Fetched } from './fetch.kafka.ts';
import { epochOf, logPartition, offsetOf, offsetPosition } from './offset-position.ts';
import { epochEnd, inspectTopic, TopicStatus } from './topic.kafka.ts';
import { TopicTransactions, type Message } from './transactions.ts';

export interface KafkaLogReaderOptions {
  readonly kafka: KafkaAddress;
  readonly topic: string;
  readonly origin: NodeNumber;
  readonly codec: ChangeCodec;
  /**
   * The id of the topic to which the positions belong, as the getter `logId` returned it when the positions were
   * stored. If the id is unknown, a recreated topic that has grown beyond the positions cannot be distinguished from
   * the old one.
   */
  readonly logId?: string | null | undefined;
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
const fetchBytesMax = 1024 * 1024;
const checkEveryMs = 30_000;

/** The next message to fetch. It advances with each fetch, and outlives the connections of one read. */
interface Cursor {
  offset: bigint;
  /** Epoch of the leader that wrote the previous message. -1 if there is none. */
  epoch: number;
  /** Epoch of the current leader. */
  leaderEpoch: number;
}

interface Chunk {
  readonly epoch: number;
  readonly messages: readonly FetchedMessage[];
}

const cursorAfter = (position: Position): Cursor => ({
  offset: offsetOf(position) + 1n,
  epoch: epochOf(position),
  leaderEpoch: -1,
});

export class KafkaLogReader implements ChangeLogReader {
  readonly origin: NodeNumber;
  readonly #options: KafkaLogReaderOptions;
  readonly #status: TopicStatus;
  #logId: string | null;
  #partitionCount = 1;
  #current: { readonly stop: AbortController; readonly queue: FetchQueue<Chunk> } | null = null;

  constructor(options: KafkaLogReaderOptions) {
    this.#options = options;
    this.origin = options.origin;
    this.#logId = options.logId ?? null;
    this.#status = new TopicStatus(options.kafka, options.topic);
  }

  /**
   * The id of the topic, to be stored with the positions. Null before the first batch or `position_lost`, and always
   * null with brokers older than Kafka 2.8.
   */
  get logId(): string | null {
    return this.#logId;
  }

  /** Bytes that were fetched and not yet taken by the consumer. */
  get bytesAhead(): number {
    return this.#current?.queue.bytes ?? 0;
  }

  /** If `until` is set, the read ends after the messages up to that position. The topic must have these messages. */
  async *read({
    from,
    until,
    signal,
  }: {
    from: Position;
    until?: Position;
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
      yield* this.#consume(queue, from, until);
    } finally {
      signal.removeEventListener('abort', abort);
      abort();
      await fetching;
      this.#current = null;
    }
  }

  async *#consume(
    queue: FetchQueue<Chunk>,
    from: Position,
    until: Position | undefined,
  ): AsyncGenerator<LogBatch, void, void> {
    const { topic, codec, observer, wholeBytesMax: bytesMax = wholeBytesMaxDefault } = this.#options;
    const transactions = new TopicTransactions({
      bytesMax,
      onDropped: ({ commitLsn }, changes) => observer?.brokenOff?.({ topic, commitLsn, changes }),
    });
    const lastOffset = until === undefined ? Infinity : offsetOf(until);
    let offset = offsetOf(from);
    while (offset < lastOffset) {
      const chunk = await queue.take();
      if (chunk === null) return;
      const { epoch, messages } = chunk.value;
      yield* transactions.take(decoded(messages, { epoch, codec }));
      offset = messages.at(-1)!.offset;
      chunk.release();
    }
  }

  /** Never rejects. Errors that a retry cannot solve reach the consumer through the queue. */
  async #fetchAll(from: Position, queue: FetchQueue<Chunk>, signal: AbortSignal): Promise<void> {
    const { topic, observer = {} } = this.#options;
    const next = cursorAfter(from);
    const retries = new Retries({ topic, doing: 'reading' }, observer);
    while (!signal.aborted) {
      try {
        // An attempt to connect cannot be cancelled, so do not wait for it after an abort.
        await unlessAborted(this.#connected(next, queue, { signal, retries }), signal);
      } catch (error) {
        if (error instanceof PgquorumError) return queue.fail(error);
        if (!signal.aborted) await retries.wait(rootCause(error), signal);
      }
    }
  }

  /** Fetches over one connection until it fails or the signal aborts. */
  async #connected(
    next: Cursor,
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
        await this.#fetchFromLeader(connection, next, queue, signal);
      }
    } finally {
      signal.removeEventListener('abort', destroy);
      destroy();
    }
  }

  /** Checks that the topic still has the messages to read next. */
  async #check(connection: TopicConnection, next: Cursor): Promise<void> {
    const { topic, observer } = this.#options;
    const { logId, partitions, partitionCount } = await inspectTopic(connection);
    const before = this.#logId;
    if (before !== null && logId !== null && before !== logId)
      throw new PgquorumError('position_lost', `the topic ${topic} was deleted and created again`);
    if (partitionCount > this.#partitionCount)
      observer?.unusedPartitions?.({ topic, partitions: partitionCount });
    this.#partitionCount = partitionCount;
    const { low, leaderEpoch } = partitions.get(logPartition)!;
    if (next.offset < low)
      throw new PgquorumError(
        'position_lost',
        `offset ${next.offset} of the topic ${topic} has expired: the first available offset is ${low}`,
      );
    next.leaderEpoch = leaderEpoch;
    await this.#goBack(connection, next, before !== null && logId !== null);
    this.#logId = logId ?? before;
  }

  /**
   * If the topic no longer has the last message that was read, it has lost its end, and is read again from its new end.
   * Reading again is allowed only if the topic is known not to have been recreated (`isSame`).
   */
  async #goBack(connection: TopicConnection, next: Cursor, isSame: boolean): Promise<void> {
    const { topic, observer } = this.#options;
    if (next.epoch < 0) return;
    const end = await epochEnd(connection, next.epoch);
    if (end >= next.offset) return;
    if (!isSame || end < 0n)
      throw new PgquorumError(
        'position_lost',
        `the topic ${topic} ends before offset ${next.offset}: it has lost messages at its end, or was created again`,
      );
    observer?.wentBack?.({ topic, from: next.offset, to: end });
    next.offset = end;
  }

  /** Fetches until the next check is due. */
  async #fetchFromLeader(
    connection: TopicConnection,
    next: Cursor,
    queue: FetchQueue<Chunk>,
    signal: AbortSignal,
  ): Promise<void> {
    const { IS_CONTROL } = await kafkaLibrary();
    const { limiter, topic } = this.#options;
    const until = monotonicMs() + checkEveryMs;
    const bytesAhead = (this.#options.bytesAheadMax ?? bytesAheadMaxDefault) / 2;
    const reading = connection.ask([logPartition], async (leader, _, kafka) => {
      while (!signal.aborted && monotonicMs() < until) {
        await queue.waitForCapacity();
        if (signal.aborted) return;
        const bytesMax = Math.ceil(Math.min(fetchBytesMax, bytesAhead, limiter?.askBytesMax ?? Infinity));
        const fetched = await fetchMessages(leader, { ...next, topic, waitMs: fetchWaitMs, bytesMax }, kafka);
        limiter?.spend(fetched.bytes);
        accept(fetched, next, queue, IS_CONTROL);
        // Ignore the error of an abort: the loop condition then ends the loop.
        if (limiter !== undefined) await applyBackpressure(limiter, signal).catch(() => undefined);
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
  async hasTransaction(between: { from: Position; until: Position; signal: AbortSignal }): Promise<boolean> {
    for await (const { position } of this.read(between)) if (position !== null) return true;
    between.signal.throwIfAborted();
    return false;
  }

  /** Does nothing, because the consumer stores offsets itself, in the transaction that applies the changes. */
  confirm(_position: Position): void {}

  async positions(): Promise<HeldPositions> {
    return this.#status.positions();
  }

  async close(): Promise<void> {
    this.#current?.stop.abort();
    this.#status.close();
  }
}

function accept({ batches }: Fetched, next: Cursor, queue: FetchQueue<Chunk>, controlFlag: number): void {
  for (const batch of batches) {
    const { firstOffset, partitionLeaderEpoch: epoch } = batch;
    const from = next.offset;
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
        `messages after offset ${from - 1n} are missing, and later messages exist: the topic was compacted`,
      );
    next.offset = lastOffset + 1n;
    next.epoch = epoch;
    if (messages.length > 0)
      queue.put(
        { epoch, messages },
        messages.reduce((sum, { value }) => sum + (value?.length ?? 0), 0),
      );
  }
}

/** A message as it was fetched, before it is decoded. */
export interface FetchedMessage {
  readonly offset: bigint;
  readonly value: Buffer | null;
  readonly contentType: string | undefined;
  readonly afterGap: string | undefined;
  readonly writerEpoch: string | undefined;
}

const contentTypeHeader = Buffer.from(header.contentType, 'utf8');
const afterGapHeader = Buffer.from(header.afterGap, 'utf8');
const writerEpochHeader = Buffer.from(header.writerEpoch, 'utf8');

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
    writerEpoch: headerValue(headers, writerEpochHeader),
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
  { epoch, codec }: { epoch: number; codec: ChangeCodec },
): Generator<Message, void, void> {
  for (const message of messages)
    yield Object.assign(decode(message, codec), {
      position: offsetPosition(message.offset, epoch),
      bytes: message.value!.length,
      afterGap: message.afterGap,
      writerEpoch: message.writerEpoch,
    });
}

function decode({ offset, value, contentType }: FetchedMessage, codec: ChangeCodec): DecodedChange {
  try {
    if (value === null) throw new PgquorumError('invariant_broken', 'a change log message has no value');
    return codec.decode(value, contentType);
  } catch (error) {
    if (!(error instanceof PgquorumError)) throw error;
    throw new PgquorumError(error.code, `offset ${offset}: ${error.detail}`, {
      cause: error,
    });
  }
}
