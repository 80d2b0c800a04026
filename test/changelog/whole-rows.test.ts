/**
 * The WAL leaves out long values that an update did not change. Consumers of Kafka and of the change stream still get
 * whole rows, while nodes get exactly what the transaction wrote.
 */
import { afterAll, beforeAll, expect, test } from '@jest/globals';
import { changeJson } from '#features/change-streams/formats/change-json.ts';
import { changeCodec, changeType, PROTOBUF } from '#core/changelog/encoding/codec.ts';
import type { LogBatch, WriteChange } from '#core/model/changes/change.ts';
import { Regions } from '#local-cluster/regions.ts';
import { startCluster, type Cluster } from '../harness/cluster.ts';
import { SlotReading, type ReadingOptions } from '../harness/slot-reading.ts';

const dimension = 768;
/** SQL for a vector that is stored out of line. Its first element is `first`. */
const wide = (first: number): string =>
  `(select array_agg(${first} + sin(n)) from generate_series(0, ${dimension - 1}) n)::vector`;

let cluster: Cluster;
let from: bigint | undefined;

beforeAll(async () => {
  cluster = await startCluster({ count: 2, started: 'nodes' });
  await cluster.create('docs', { dimension });
  await cluster.create('hits', { dimension, conflicts: { strategy: 'crdt', crdt: { n: 'g-counter' } } });
});

afterAll(() => cluster[Symbol.asyncDispose]());

const insert = (id: string, table = 'docs') =>
  `insert into ${table} (id, embedding) values ('${id}', ${wide(1)})`;
const tag = (id: string, value: number) =>
  `update docs set metadata = '{"tag": ${value}}' where id = '${id}'`;

/** Commits all transactions before it reads the first one, like a feed that lags behind. */
async function readLate(transactions: readonly string[], options: ReadingOptions = {}): Promise<LogBatch[]> {
  for (const text of transactions) await cluster.query(0, text);
  await using reading = await SlotReading.start(cluster, {
    ...options,
    ...(from === undefined ? {} : { from }),
  });
  const written = () => reading.batches.filter(({ changes }) => changes.some(({ kind }) => kind === 'write'));
  await reading.until(
    'all are read',
    () => written().filter(({ position }) => position !== null).length >= transactions.length,
  );
  from = reading.position;
  return written();
}

/** The first change of a batch, as nodes and other consumers get it from a topic. */
function received(batch: LogBatch) {
  const { value } = changeCodec().encode(batch.changes[0]!, batch, 'n1');
  const change = changeCodec().decode(value, PROTOBUF).change as WriteChange;
  const json = JSON.parse(changeJson(change, { commit: batch, origin: 'n1', nameOf: String }));
  const message = changeType().toObject(changeType().decode(value), { defaults: true });
  return { change, json, message, rowByRow: batch.rowByRow };
}

test('an update that left the vector alone has it, and keeps its base', async () => {
  const [inserted, updated] = (await readLate([insert('calm'), tag('calm', 1)])).map(received);
  expect(updated!.json.row).toEqual({ ...inserted!.json.row, metadata: { tag: 1 } });
  expect(updated!.json.laterColumns).toBeUndefined();
  expect(updated!.change).toMatchObject({
    base: { dot: inserted!.change.version.dot },
    row: expect.anything(),
  });
  expect(updated!.rowByRow).toBeUndefined();
});

test('if the row has changed again, consumers get a whole row and nodes get only what the update wrote', async () => {
  const later = `update docs set embedding = ${wide(7)}, metadata = '{"tag": 2}' where id = 'hot'`;
  const [inserted, updated, again] = (await readLate([insert('hot'), tag('hot', 1), later])).map(received);
  const { change, json, message, rowByRow } = updated!;
  expect(rowByRow).toBeUndefined();
  expect(change.version.dot).not.toEqual(again!.change.version.dot);
  expect(json).toMatchObject({
    row: { ...again!.json.row, metadata: { tag: 1 } },
    laterColumns: ['embedding'],
  });
  expect(json.row.embedding[0]).toBe(7);
  expect(message).toMatchObject({ laterColumns: ['embedding'], delta: null });
  expect(message['row'].columns[1].value.vector.dimension).toBe(dimension);
  expect(change).toMatchObject({ row: null, base: { dot: inserted!.change.version.dot } });
  expect(change.delta!.values.map((value) => value === undefined)).toEqual([false, true, false]);
});

test('if the row is gone, its later state comes, and the transaction says so', async () => {
  const transactions = [insert('gone'), tag('gone', 1), `delete from docs where id = 'gone'`];
  expect(
    (await readLate(transactions)).map(received).map(({ json, rowByRow }) => [json.op, rowByRow]),
  ).toEqual([
    ['upsert', undefined],
    ['delete', 'fetched'],
    ['delete', undefined],
  ]);
});

test('each operation on CRDT fields keeps its own state, and has a whole row for consumers', async () => {
  const add = `select pgquorum.counter_add('hits', 'page', 'n', 1)`;
  const [, first, second] = (await readLate([insert('page', 'hits'), add, add])).map(received);
  expect([first!.rowByRow, second!.rowByRow]).toEqual([undefined, undefined]);
  expect(first!.json.crdt).not.toEqual(second!.json.crdt);
  expect(first!.json).toMatchObject({ row: second!.json.row, laterColumns: ['embedding', 'metadata'] });
  expect(first!.change).toMatchObject({ row: null, base: { seen: expect.anything() } });
  expect(second!.json.row.embedding).toHaveLength(dimension);
});

test('a transaction that is too large only with its whole rows comes in parts, and says so', async () => {
  const rows = `insert into docs (id, embedding) select 'many' || i, ${wide(1)} from generate_series(1, 100) i`;
  await readLate([rows]);
  const update = `update docs set metadata = '{"tag": 1}' where id like 'many%'`;
  const batches = await readLate([update], { transactionBytesMax: 128 * 1024 });
  expect(batches.flatMap(({ changes }) => changes)).toHaveLength(100);
  expect(batches.at(-1)!.rowByRow).toBe('size');
  for (const { bytes } of batches) expect(bytes).toBeLessThan(256 * 1024);
  expect(batches.length).toBeGreaterThan(1);
});

test('a reader that is far away reads the rows of many transactions in one round trip', async () => {
  await using regions = await Regions.of(cluster.numbered.map(({ address }) => address));
  regions.shape({ roundTripMs: 20 });
  const node = regions.seenFrom(cluster.numbered[1]!.name)[0]!;
  const updates = Array.from({ length: 150 }, (_, at) => tag('far', at));
  const batches = await readLate([insert('far'), ...updates], { node });
  expect(batches.slice(1).map((batch) => received(batch).json.row.metadata.tag)).toEqual(
    updates.map((_, at) => at),
  );
  const { roundTrips } = regions.traffic({ application: /re-read/ });
  expect(roundTrips).toBeGreaterThan(0);
  expect(roundTrips).toBeLessThan(updates.length);
});
