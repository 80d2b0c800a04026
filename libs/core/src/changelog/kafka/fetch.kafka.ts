/**
 * Fetches messages of a change log with the request encoder of @platformatic/kafka. This file parses the answer itself
 * in order to verify the checksums, which the library does not do. A bit error on a disk or in memory must not change a
 * row.
 */
import type { Connection, Reader, RecordsBatch } from '@platformatic/kafka';
import type { KafkaLibrary } from './client.kafka.ts';
import { logPartition } from './offset-position.ts';

export interface FetchOptions {
  readonly topic: string;
  /** Default: that of a change log. */
  readonly partition?: number;
  readonly offset: bigint;
  /** The leader epoch that was last read. The broker refuses the request if the epoch has changed since. */
  readonly leaderEpoch: number;
  /** How long the broker waits if there is nothing new. */
  readonly waitMs: number;
  readonly bytesMax: number;
}

export interface Fetched {
  /** Size of the data as received, before decompression. */
  readonly bytes: number;
  readonly batches: readonly RecordsBatch[];
}

/** No fetch session: each request names its partition. */
const noSession = { id: 0, epoch: -1 } as const;

/**
 * Uses version 10 of the request. It is the first version in which brokers return zstd batches, and all brokers since
 * 2.1 support it.
 */
export function fetchMessages(
  leader: Connection,
  { topic, partition = logPartition, offset, leaderEpoch, waitMs, bytesMax }: FetchOptions,
  kafka: KafkaLibrary,
): Promise<Fetched> {
  const { createAPI, FetchIsolationLevels, fetchV10 } = kafka;
  const asked = {
    partition,
    currentLeaderEpoch: leaderEpoch,
    fetchOffset: offset,
    lastFetchedEpoch: -1,
    partitionMaxBytes: bytesMax,
  };
  const { key, version } = fetchV10.api;
  const api = createAPI<Parameters<typeof fetchV10.createRequest>, Fetched>(
    key,
    version,
    fetchV10.createRequest,
    (_correlation, _key, _version, answer) => readAnswer(answer, kafka),
    false,
    false,
  );
  const { READ_UNCOMMITTED } = FetchIsolationLevels;
  const topics = [{ topicId: topic, partitions: [asked] }];
  return api.async(
    leader,
    waitMs,
    1,
    bytesMax,
    READ_UNCOMMITTED,
    noSession.id,
    noSession.epoch,
    topics,
    [],
    '',
  );
}

function readAnswer(answer: Reader, kafka: KafkaLibrary): Fetched {
  const check = (code: number): void => {
    if (code !== 0) throw new kafka.ProtocolError(code);
  };
  answer.skip(4); // throttle time
  check(answer.readInt16());
  answer.skip(4); // session id
  const partitions = answer.readArray(
    (topic) => {
      topic.readString(false);
      return topic.readArray(
        (partitionReader) => {
          partitionReader.skip(4); // partition
          check(partitionReader.readInt16());
          partitionReader.skip(24); // high watermark, last stable offset and log start offset
          partitionReader.readNullableArray((aborted) => aborted.skip(16), false, false);
          const bytes = partitionReader.readBytes(false);
          return { bytes: bytes.length, batches: readBatches(bytes, kafka) };
        },
        false,
        false,
      );
    },
    false,
    false,
  );
  // A broker that throttles this client answers without the partition.
  return partitions.flat()[0] ?? { bytes: 0, batches: [] };
}

/** Offsets of fields in a batch, and the number of bytes that its length field does not count. */
const at = { length: 8, crc: 17, attributes: 21, records: 61 } as const;
const uncounted = 12;

/**
 * Returns the complete batches in `bytes`, and ignores an incomplete batch at the end. Throws if a batch is damaged.
 */
export function readBatches(
  bytes: Buffer,
  { crc32c, Reader, readRecordsBatch }: Pick<KafkaLibrary, 'crc32c' | 'Reader' | 'readRecordsBatch'>,
): RecordsBatch[] {
  const batches: RecordsBatch[] = [];
  for (let start = 0; start + at.records <= bytes.length;) {
    const end = start + uncounted + bytes.readInt32BE(start + at.length);
    if (end > bytes.length) break;
    const batch = bytes.subarray(start, end);
    if (batch.length < at.records || crc32c(batch.subarray(at.attributes)) !== batch.readUInt32BE(at.crc))
      throw new Error('a batch of messages is damaged: its checksum is wrong');
    batches.push(readRecordsBatch(Reader.from(batch)));
    start = end;
  }
  return batches;
}
