/**
 * Writes Kafka's record batches (message format version 2) backwards into the memory from which they are sent. The
 * encoder of @platformatic/kafka is not used: it builds each message from about a dozen small buffers, which makes each
 * row two to three times as expensive. Pure. https://kafka.apache.org/documentation/#recordbatch
 */
import { BackwardBytes } from './backward-bytes.ts';

/** The content of a record. Keys and headers are text. */
export interface RecordContent {
  readonly key: string;
  readonly headers: Readonly<Record<string, string>>;
  /** More headers, written after `headers`. */
  readonly shared?: SharedHeaders | undefined;
  /** Set if the value is null, which deletes the key from a compacted topic. `writeValue` then writes nothing. */
  readonly isNull?: boolean;
  writeValue(into: BackwardBytes): void;
}

/** Headers that many records share, encoded once. */
export class SharedHeaders {
  readonly values: Readonly<Record<string, string>>;
  readonly count: number;
  readonly bytes: Buffer;

  constructor(values: Readonly<Record<string, string>>, scratch = new BackwardBytes(256)) {
    this.values = values;
    scratch.rewind();
    this.count = writeHeaders(values, scratch);
    this.bytes = Buffer.from(scratch.view());
  }
}

/** Returns the number of headers. */
function writeHeaders(values: Readonly<Record<string, string>>, into: BackwardBytes): number {
  const names = Object.keys(values);
  for (let header = names.length - 1; header >= 0; header -= 1) {
    writeText(into, values[names[header]!]!);
    writeText(into, names[header]!);
  }
  return names.length;
}

/** The producer id and sequence number of a batch. With them, Kafka recognizes and drops a batch that is sent twice. */
export interface Stamp {
  readonly producerId: bigint;
  readonly epoch: number;
  readonly sequence: number;
}

/** The compression codecs. The array index of a codec is its number in Kafka's format. */
export const codecs = ['none', 'gzip', 'snappy', 'lz4', 'zstd'] as const;
export type Codec = (typeof codecs)[number];
const magic = 2;
/** The length -1, in the zigzag encoding. */
const nullLength = 1;

/** Offsets of fields in a batch. */
const at = { crc: 17, attributes: 21, producerId: 43, epoch: 51, sequence: 53, records: 61 } as const;
/** Bytes that the length of a batch does not count: its first offset and the length itself. */
const uncounted = 12;

/** Writes `count` records. `content` is called in reverse order, because the buffer is written backwards. */
export function writeRecords(
  into: BackwardBytes,
  count: number,
  content: (index: number) => RecordContent,
): void {
  for (let index = count - 1; index >= 0; index -= 1) writeRecord(into, index, content(index));
}

function writeRecord(into: BackwardBytes, offsetDelta: number, content: RecordContent): void {
  const before = into.length;
  const { shared } = content;
  if (shared !== undefined) into.bytes(shared.bytes);
  into.zigzag(writeHeaders(content.headers, into) + (shared?.count ?? 0));
  const beforeValue = into.length;
  content.writeValue(into);
  if (content.isNull === true) into.uint8(nullLength);
  else into.zigzag(into.length - beforeValue);
  writeText(into, content.key);
  into.zigzag(offsetDelta);
  into.zigzag(0); // milliseconds after the time of the batch
  into.uint8(0); // attributes, unused
  into.zigzag(into.length - before);
}

function writeText(into: BackwardBytes, text: string): void {
  const before = into.length;
  into.text(text);
  into.zigzag(into.length - before);
}

/**
 * Writes the header of a batch in front of its records, which are the last `recordBytes` bytes. The batch is valid only
 * after `stampBatch`.
 */
export function writeBatchHeader(
  into: BackwardBytes,
  batch: {
    readonly count: number;
    readonly recordBytes: number;
    readonly timeMs: number;
    readonly codec: Codec;
  },
): void {
  into.int32(batch.count);
  into.int32(-1); // sequence
  into.int16(-1); // producer epoch
  into.int64(-1n); // producer id
  into.int64(BigInt(batch.timeMs)); // time of the newest record
  into.int64(BigInt(batch.timeMs)); // time of the first record
  into.int32(batch.count - 1);
  into.int16(codecs.indexOf(batch.codec));
  into.int32(0); // checksum
  into.uint8(magic);
  into.int32(-1); // leader epoch, set by the broker
  into.int32(batch.recordBytes + at.records - uncounted);
  into.int64(0n); // first offset, set by the broker
}

/**
 * Sets the producer id, sequence number and checksum, so that the batch can be sent. May be called again with another
 * stamp.
 */
export function stampBatch(
  batch: Buffer,
  { producerId, epoch, sequence }: Stamp,
  crc32c: (bytes: Buffer) => number,
): void {
  batch.writeBigInt64BE(producerId, at.producerId);
  batch.writeInt16BE(epoch, at.epoch);
  batch.writeInt32BE(sequence, at.sequence);
  batch.writeUInt32BE(crc32c(batch.subarray(at.attributes)), at.crc);
}
