import { describe, expect, test } from '@jest/globals';
import * as kafka from '@platformatic/kafka';
import * as fc from 'fast-check';
import { BackwardBytes } from '../encoding/backward-bytes.ts';
import { readBatches } from './fetch.kafka.ts';
import { messagesOf } from './reader.kafka.ts';
import {
  codecs,
  stampBatch,
  writeBatchHeader,
  writeRecords,
  type Codec,
  type Stamp,
} from '../encoding/record-batch.ts';

interface Message {
  readonly key: string;
  readonly value: Uint8Array;
  readonly headers: Readonly<Record<string, string>>;
}

const timeMs = 1_750_000_000_123;
const stamp: Stamp = { producerId: 7n, epoch: 3, sequence: 5 };

function encode(messages: readonly Message[], options: { codec?: Codec; stamp?: Stamp } = {}): Buffer {
  const { codec = 'none' } = options;
  const bytes = new BackwardBytes(64);
  writeRecords(bytes, messages.length, (index) => {
    const { key, value, headers } = messages[index]!;
    return { key, headers, writeValue: (into) => into.bytes(value) };
  });
  const compressed = Buffer.from(kafka.compressionsAlgorithms[codec].compressSync(bytes.view()));
  bytes.rewind();
  bytes.bytes(compressed);
  writeBatchHeader(bytes, { count: messages.length, recordBytes: bytes.length, timeMs, codec });
  const batch = Buffer.from(bytes.view());
  stampBatch(batch, options.stamp ?? stamp, kafka.crc32c);
  return batch;
}

const text = fc.oneof(fc.string({ maxLength: 80 }), fc.string({ unit: 'grapheme', maxLength: 20 }));
const messages = fc.array(
  fc.record({
    key: text,
    value: fc.oneof(fc.uint8Array({ maxLength: 50 }), fc.uint8Array({ minLength: 200, maxLength: 9000 })),
    headers: fc.dictionary(fc.string({ minLength: 1, maxLength: 20 }), text, {
      maxKeys: 4,
      noNullPrototype: true,
    }),
  }),
  { minLength: 1, maxLength: 8 },
);
const stamps = fc.record({
  producerId: fc.bigInt({ min: 0n, max: 2n ** 63n - 1n }),
  epoch: fc.nat({ max: 32_767 }),
  sequence: fc.nat({ max: 2 ** 31 - 1 }),
});
const hex = (bytes: Uint8Array | null): string | null =>
  bytes === null ? null : Buffer.from(bytes).toString('hex');

describe('a batch of records', () => {
  test('is what the library reads, whether it is compressed or not', async () => {
    await fc.assert(
      fc.property(messages, stamps, fc.constantFrom(...codecs), (sent, sentStamp, codec) => {
        const [found] = readBatches(encode(sent, { codec, stamp: sentStamp }), kafka);
        expect(found).toMatchObject({
          producerId: sentStamp.producerId,
          producerEpoch: sentStamp.epoch,
          firstSequence: sentStamp.sequence,
          lastOffsetDelta: sent.length - 1,
          firstTimestamp: BigInt(timeMs),
          maxTimestamp: BigInt(timeMs),
        });
        expect(
          found!.records.map(({ offsetDelta, timestampDelta, key, value, headers }) => ({
            at: offsetDelta,
            time: timestampDelta,
            key: String(key),
            value: hex(value),
            headers: headers.map((header) => header.map(String)),
          })),
        ).toEqual(
          sent.map(({ key, value, headers }, at) => ({
            at,
            time: 0n,
            key,
            value: hex(value),
            headers: Object.entries(headers),
          })),
        );
      }),
      { numRuns: 300 },
    );
  });

  test('can be stamped again', () => {
    const sent = [{ key: 'k', value: Buffer.from('v'), headers: {} }];
    const batch = encode(sent);
    stampBatch(batch, { producerId: 9n, epoch: 0, sequence: 0 }, kafka.crc32c);
    expect(batch).toEqual(encode(sent, { stamp: { producerId: 9n, epoch: 0, sequence: 0 } }));
  });

  test('is read back, several after each other, the last one cut off', async () => {
    await fc.assert(
      fc.property(
        fc.array(fc.tuple(messages, fc.constantFrom(...codecs)), { minLength: 1, maxLength: 3 }),
        fc.nat({ max: 200 }),
        (sent, cut) => {
          let first = 100n;
          const batches = sent.map(([group, codec]) => {
            const batch = encode(group, { codec });
            batch.writeBigInt64BE(first, 0);
            first += BigInt(group.length);
            return batch;
          });
          const whole = Buffer.concat(batches);
          const left = cut === 0 ? whole : whole.subarray(0, Math.max(whole.length - cut, 0));
          let end = 0;
          const expected = sent.filter((_, at) => (end += batches[at]!.length) <= left.length);
          const found = readBatches(left, kafka).flatMap(messagesOf);
          expect(found.map(({ offset, value }) => [offset, hex(value)])).toEqual(
            expected.flatMap(([group]) => group).map(({ value }, at) => [100n + BigInt(at), hex(value)]),
          );
        },
      ),
      { numRuns: 300 },
    );
  });

  test('tells the content type of a message, unless there is none or more than one', () => {
    const value = Buffer.from('v');
    const batch = encode([
      { key: 'a', value, headers: { other: '1', 'content-type': 'x' } },
      { key: 'b', value, headers: { other: '1' } },
      { key: 'c', value, headers: { 'content-type': 'yy', 'content-typed': '2' } },
    ]);
    const [found] = readBatches(batch, kafka);
    expect(messagesOf(found!).map(({ contentType }) => contentType)).toEqual(['x', undefined, 'yy']);
    const { records, firstOffset } = found!;
    const twice = records.map((record) => ({ ...record, headers: [...record.headers, ...record.headers] }));
    expect(messagesOf({ firstOffset, records: twice }).map(({ contentType }) => contentType)).toEqual([
      undefined,
      undefined,
      undefined,
    ]);
  });

  test('with any byte changed is not taken for what was sent', () => {
    const sent = [{ key: 'key', value: Buffer.from('a value'), headers: { wanted: 'x' } }];
    const batch = encode(sent);
    // Not tested: the first offset and the leader epoch, which the broker sets, and the length. A changed length cuts
    // the batch off or leads to a wrong checksum.
    for (let at = 17; at < batch.length; at += 1) {
      const damaged = Buffer.from(batch);
      damaged[at]! ^= 0x10;
      expect(() => readBatches(damaged, kafka)).toThrow(/damaged/);
    }
  });
});
