/**
 * Sends batches to the leaders of their partitions, so that each is stored only once. A batch that is sent again has
 * the same producer id and sequence number, so Kafka recognizes it. Throws if the topic has lost acknowledged messages,
 * or was recreated. Not for concurrent callers: the next batch of a partition may be sent only after the previous one
 * was acknowledged.
 *
 * The library's own producer is not used, because it creates its own batches and gives a message a new sequence number
 * on each attempt.
 */
import type { CompressionAlgorithmSpecification, Connection, Writer } from '@platformatic/kafka';
import type { produceV7 } from '@platformatic/kafka/apis';
import type { AcknowledgedOffsets } from './acknowledged.ts';
import {
  kafkaLibrary,
  TopicConnection,
  type KafkaAddress,
  type KafkaError,
  type KafkaLibrary,
} from './client.kafka.ts';
import { wallClockMs } from '../../platform/runtime.ts';
import type { BackwardBytes } from '../encoding/backward-bytes.ts';
import {
  stampBatch,
  writeBatchHeader,
  writeRecords,
  type Codec,
  type RecordContent,
} from '../encoding/record-batch.ts';
import { inspectTopic } from './topic.kafka.ts';

/** How long a leader waits for its replicas. */
const acknowledgeWithinMs = 25_000;
const transactionTimeoutMs = 60_000;
/** After the greatest sequence number, numbers start again at 0. */
const sequences = 2 ** 31;

/** Encoded messages for one partition. */
export interface PartitionBatch {
  readonly partition: number;
  readonly count: number;
  readonly bytes: Buffer;
  /** `state` is an error if the broker has refused this batch or has not answered for it. */
  state: 'waiting' | 'durable' | KafkaError;
}

export const isTooLarge = ({ state }: PartitionBatch): boolean =>
  state instanceof Error && ['MESSAGE_TOO_LARGE', 'RECORD_LIST_TOO_LARGE'].includes(state.apiId ?? '');

interface BatchContent extends Pick<PartitionBatch, 'partition' | 'count'> {
  readonly recordAt: (index: number) => RecordContent;
  readonly compression?: Codec | undefined;
}

/** Overwrites `into`. The batch is a view of that memory, and is valid until the memory is used again. */
export async function encodeBatch(
  into: BackwardBytes,
  { partition, count, recordAt, compression = 'none' }: BatchContent,
): Promise<PartitionBatch> {
  into.rewind();
  writeRecords(into, count, recordAt);
  if (compression !== 'none') {
    const algorithm: CompressionAlgorithmSpecification = (await kafkaLibrary()).compressionsAlgorithms[
      compression
    ];
    const records = await (algorithm.compress?.(into.view()) ?? algorithm.compressSync(into.view()));
    into.rewind();
    into.bytes(records);
  }
  writeBatchHeader(into, { count, recordBytes: into.length, timeMs: wallClockMs(), codec: compression });
  return { partition, count, bytes: into.view(), state: 'waiting' };
}

/** The producer id, by which Kafka recognizes batches that it already has. */
interface Identity {
  readonly producerId: bigint;
  readonly epoch: number;
  /** Maps each partition to the sequence number of its next message. */
  readonly next: Map<number, number>;
}

export class KafkaProducer {
  readonly #address: KafkaAddress;
  readonly #topic: string;
  readonly #acknowledged: AcknowledgedOffsets;
  #open: TopicConnection | null = null;
  #identity: Identity | null = null;
  /** The identity and sequence number with which a batch was sent before. */
  readonly #stamped = new WeakMap<
    PartitionBatch,
    { readonly identity: Identity; readonly sequence: number }
  >();

  constructor(address: KafkaAddress, topic: string, acknowledged: AcknowledgedOffsets) {
    this.#address = address;
    this.#topic = topic;
    this.#acknowledged = acknowledged;
  }

  /**
   * Resolves when all batches are durable. After a rejection, `state` shows which batches are durable. Kafka may have
   * stored the other batches too.
   */
  async send(batches: readonly PartitionBatch[]): Promise<void> {
    const kafka = await kafkaLibrary();
    const connection = await this.#connected();
    const identity = (this.#identity ??= await newIdentity(connection));
    for (const batch of batches) {
      batch.state = 'waiting';
      this.#stamp(batch, identity, kafka);
    }
    const byPartition = new Map(batches.map((batch) => [batch.partition, batch]));
    await connection.ask([...byPartition.keys()], (leader, led) =>
      this.#produce(
        leader,
        led.map((partition) => byPartition.get(partition)!),
        kafka,
      ),
    );
  }

  /**
   * Rejects running requests. The next `send` opens a new connection and asks for the leaders again. The producer id
   * stays, so Kafka still drops a batch that is sent twice.
   */
  disconnect(): void {
    this.#open?.destroy();
    this.#open = null;
  }

  /**
   * The next `send` gets a new producer id, and sequence numbers start at 0. Kafka then cannot detect a repeated batch,
   * and may store it twice.
   */
  forget(): void {
    this.disconnect();
    this.#identity = null;
  }

  async #connected(): Promise<TopicConnection> {
    if (this.#open !== null) return this.#open;
    const connection = (this.#open = new TopicConnection(this.#address, this.#topic));
    await this.#acknowledged.check(() => inspectTopic(connection, this.#acknowledged.partitions));
    return connection;
  }

  #stamp(batch: PartitionBatch, identity: Identity, { crc32c }: KafkaLibrary): void {
    if (this.#stamped.get(batch)?.identity === identity) return;
    const { producerId, epoch, next } = identity;
    const sequence = next.get(batch.partition) ?? 0;
    this.#stamped.set(batch, { identity, sequence });
    stampBatch(batch.bytes, { producerId, epoch, sequence }, crc32c);
  }

  async #produce(leader: Connection, batches: readonly PartitionBatch[], kafka: KafkaLibrary): Promise<void> {
    const { responses } = await produce(leader, this.#topic, batches, kafka);
    const answers = new Map(
      responses
        .flatMap(({ partitionResponses }) => partitionResponses)
        .map((response) => [response.index, response]),
    );
    for (const batch of batches) {
      const answer = answers.get(batch.partition);
      if (answer === undefined)
        batch.state = new Error(`Kafka sent no answer for partition ${batch.partition}`);
      else if (answer.errorCode !== 0) batch.state = new kafka.ProtocolError(answer.errorCode);
      else this.#acknowledge(batch, answer.baseOffset);
    }
    const refusal = batches.find(({ state }) => state instanceof Error)?.state;
    if (refusal !== undefined) throw refusal;
  }

  #acknowledge(batch: PartitionBatch, offset: bigint): void {
    this.#acknowledged.record(batch.partition, { offset, count: batch.count });
    batch.state = 'durable';
    const { identity, sequence } = this.#stamped.get(batch)!;
    identity.next.set(batch.partition, (sequence + batch.count) % sequences);
  }
}

/** Any broker can assign a producer id. */
async function newIdentity(connection: TopicConnection): Promise<Identity> {
  const [response] = await connection.ask([0], (leader, _, { initProducerIdV1 }) =>
    initProducerIdV1.api.async(leader, null, transactionTimeoutMs),
  );
  return { producerId: response!.producerId, epoch: response!.producerEpoch, next: new Map() };
}

/**
 * Sends a Produce request like the library does, but with batches that pgquorum has encoded itself. Version 7 is the
 * first version in which brokers accept zstd, and all brokers since 2.1 support it.
 */
function produce(
  leader: Connection,
  topic: string,
  batches: readonly PartitionBatch[],
  kafka: KafkaLibrary,
): Promise<produceV7.ProduceResponse> {
  const { createAPI, ProduceAcks, ResponseError, Writer } = kafka;
  const request = () =>
    Writer.create()
      .appendString(null, false) // no transactional id
      .appendInt16(ProduceAcks.ALL)
      .appendInt32(acknowledgeWithinMs)
      .appendArray(
        [topic],
        (writer) => writer.appendString(topic, false).appendArray([...batches], batch, false, false),
        false,
        false,
      );
  const { api: standard, parseResponse } = kafka.produceV7;
  const api = createAPI<[], produceV7.ProduceResponse>(
    standard.key,
    standard.version,
    request,
    parseResponse,
    false,
    false,
  );
  return api.async(leader).catch((error: unknown) => {
    // The library throws if any batch was refused. Return the response anyway, because other batches may be durable.
    if (error instanceof ResponseError && 'response' in error)
      return error.response as produceV7.ProduceResponse;
    throw error;
  });
}

const batch = (writer: Writer, { partition, bytes }: PartitionBatch) =>
  writer.appendInt32(partition).appendBytes(bytes, false);
