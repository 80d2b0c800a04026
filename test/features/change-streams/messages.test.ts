/** How `pgquorum/kafka` decodes single messages, and what it remembers between them. This needs no broker. */
import { expect, test } from '@jest/globals';
import { KafkaParser } from '@nestjs/microservices';
import { BackwardBytes } from '#core/changelog/encoding/backward-bytes.ts';
import type { Change } from '#core/model/changes/change.ts';
import type { NodeNumber } from '#core/model/clocks/dot.ts';
import { changeCodec } from '#core/changelog/encoding/codec.ts';
import {
  ChangeDeserializer,
  MemoryVersions,
  MessageError,
  topicsOf,
  type Upsert,
} from '#features/change-streams/consumer/index.ts';
import { writeOf } from '../../kafka/origin.ts';

function sent(change: Change, node = 'eu') {
  const commit = { origin: 1 as NodeNumber, commitTimeMs: Date.UTC(2026, 0, 1), commitLsn: 255n };
  const record = changeCodec().record(change, commit, node, { index: 2, last: true });
  const bytes = new BackwardBytes(1024);
  record.writeValue(bytes);
  const headers = { ...record.headers, ...record.shared?.values };
  return {
    topic: `pgquorum.c.${node}`,
    partition: 0,
    offset: '7',
    key: record.key,
    value: bytes.view(),
    headers,
  };
}

type Sent = ReturnType<typeof sent>;
const received = (message: object, keepBinary = true) =>
  new ChangeDeserializer().deserialize(new KafkaParser({ keepBinary }).parse<Sent>(message)).data;

/** A hybrid logical clock value of 2026. It is too large for a double to hold exactly. */
const hlc = 115_816_896_921_600_001n;
const upsert = writeOf({ key: 'a', title: 'één', hlc });

test('a change has every digit of its version', () => {
  const first = received(sent(upsert)) as Upsert;
  expect(first).toMatchObject({
    id: sent(upsert).headers['id'],
    op: 'upsert',
    collection: 'docs',
    key: 'a',
    shard: 1,
    origin: 'eu',
    committedAt: '2026-01-01T00:00:00.000Z',
    lsn: '0/FF',
    transaction: { index: 2, last: true },
    version: { text: '1.1', epoch: '0', hlc: String(hlc), originNumber: 1, counter: '1' },
    row: { id: 'a', embedding: [1, 0.5, 0], metadata: { title: 'één' } },
  });
  const deletion = received(sent(writeOf({ key: 'a', hlc: hlc + 1n }))) as Upsert;
  expect(deletion).toMatchObject({ op: 'delete', key: 'a', row: null });
  expect(deletion.order > first.order).toBe(true);
});

test('a whole number keeps its digits', () => {
  const table = { collection: 'docs', columns: [{ name: 'n', type: 'int8', isKey: false }] };
  const row = { table, values: [Buffer.from('0020000000000001', 'hex')] };
  expect(received(sent({ ...upsert, row }))).toMatchObject({ row: { n: 2n ** 53n + 1n } });
});

test('a damaged message is refused, and the error says where it is', () => {
  const whole = sent(upsert);
  expect(() => received(whole, false)).toThrow(/pgquorum.c.eu, partition 0, offset 7 .*keepBinary: true/);
  const damaged = [
    { ...whole, value: null },
    { ...whole, value: whole.value.subarray(0, -1) },
    { ...whole, value: Buffer.from(whole.value.toString('latin1')).subarray(1) },
    { ...whole, value: sent(writeOf({ key: 'b', title: 'b', hlc })).value },
    { ...whole, headers: {} },
    { ...whole, headers: { ...whole.headers, op: 'delete' } },
    { ...whole, headers: { ...whole.headers, 'content-type': 'application/avro' } },
  ];
  for (const message of damaged) expect(() => received(message)).toThrow(MessageError);
});

test('heartbeats and unknown operations are skipped, and gaps are not', () => {
  const beat = sent({ kind: 'heartbeat' });
  expect(received(beat)).toEqual({ op: 'skip' });
  expect(received({ ...beat, headers: { op: 'truncate' } })).toEqual({ op: 'skip' });
  const gap = { collection: 'docs', reason: 'why' };

  expect(received(sent({ kind: 'gap', ...gap }))).toMatchObject({
    op: 'gap',
    origin: 'eu',
    ...gap,
  });
});

test('the key of a row is the same on all nodes, and differs between collections', () => {
  const { key } = sent(upsert);
  expect(sent(writeOf({ key: 'a', hlc }), 'us').key).toBe(key);
  expect(sent(writeOf({ collection: 'notes', key: 'a', title: 'a', hlc })).key).not.toBe(key);
});

test('the topics of a cluster are not those of another cluster, or those of tables', () => {
  const topics = ['a.eu', 'a.us', 'ab.eu', 'a-b.eu', 'a.table.docs'];
  const matching = (pattern: RegExp): string[] => topics.filter((topic) => pattern.test(`pgquorum.${topic}`));
  expect(matching(topicsOf('a'))).toEqual(['a.eu', 'a.us']);
  expect(matching(topicsOf('a-b'))).toEqual(['a-b.eu']);
});

test('the memory keeps the rows that changed last, and never more than twice as many', () => {
  const versions = new MemoryVersions(10);
  const keys = Array.from({ length: 100 }, (_, at) => String(at));
  for (const [at, key] of keys.entries()) {
    versions.set('docs', key, '1');
    const held = keys.filter((candidate) => versions.get('docs', candidate) === '1');
    expect(held.length).toBeLessThanOrEqual(20);
    expect(held).toEqual(expect.arrayContaining(keys.slice(Math.max(0, at - 9), at + 1)));
  }
  expect(versions.get('notes', '99')).toBeUndefined();
});
