/** `copy` of the client: all existing rows and then the changes, with nothing missing in between. */
import { afterAll, beforeAll, expect, test } from '@jest/globals';
import { eventually } from '#testing/wait.ts';
import type { Change } from '../../../libs/client/index.ts';
import { Copy } from '../../harness/checkers/copies.ts';
import { startCluster, type Cluster } from '../../harness/cluster.ts';
import { GrpcClient } from '../../support/grpc-client.ts';
import { allOf } from '../import-export/line-client.ts';

let cluster: Cluster;

beforeAll(async () => {
  cluster = await startCluster({
    collections: { lagging: {}, whole: { shards: 4 }, parts: { shards: 4, replicationFactor: 2 }, again: {} },
  });
  await cluster.ready();
  // The first stream waits for open transactions.
  await eventually('a stream begins', () => cluster.client().position('whole'));
});
afterAll(() => cluster?.[Symbol.asyncDispose]());

async function copyOf(collection: string, copy = new Copy(), from?: string): Promise<Copy> {
  for await (const change of cluster.client().copy(collection, { from, until: 'now' })) copy.take(change);
  return copy;
}

test('a copy has the writes that the replica of the gateway has not applied yet', async () => {
  await cluster.query(0, `insert into lagging (id, metadata) values ('a', '{"price": 1}'), ('gone', '{}')`);
  await cluster.converged('lagging');
  await using first = await cluster.session(0);
  await using second = await cluster.session(1);
  for (const session of [first, second]) await session.query('begin; select from lagging for update');
  await cluster.query(
    2,
    `update lagging set metadata = '{"price": 2}' where id = 'a'; delete from lagging where id = 'gone'`,
  );
  const exported = await allOf(cluster.client().vectors.export('lagging'));
  expect(exported.map(({ id }) => id).toSorted()).toEqual(['a', 'gone']);
  expect((await copyOf('lagging')).rows).toEqual({ a: { id: 'a', embedding: null, metadata: { price: 2 } } });
});

test.each(['whole', 'parts'])('a copy of %s has each row and tombstone, over many pages', async (name) => {
  const ids = Array.from({ length: name === 'whole' ? 4500 : 200 }, (_, at) => `row ${at}`);
  const client = cluster.client();
  await allOf(
    client.vectors.import(
      name,
      ids.map((id) => ({ id, embedding: [1, 2, 3] })),
    ),
  );
  await client.vectors.delete(name, ids[0]!);
  const [clear, ...rest] = await allOf(client.copy(name, { until: 'now' }));
  const changes = rest as Change[];
  expect(clear).toMatchObject({ op: 'clear' });
  expect(changes.map(({ key }) => key).toSorted()).toEqual(ids.toSorted());
  expect(changes.filter(({ op }) => op === 'delete')).toMatchObject([{ key: ids[0], row: null }]);
});

test('the rows of an ordinary table have the same columns, values and order as their changes', async () => {
  await cluster.everywhere(`create table bill (customer int, number int, sum numeric, at timestamptz, scan bytea,
    primary key (customer, number))`);
  const client = cluster.client();
  const { job } = await client.collections.attach('bill', { table: 'public.bill' });
  expect(await cluster.finished(job.id)).toMatchObject({ state: 'done' });
  const from = await client.position('bill');
  await cluster.query(1, `insert into bill values (1, 2, 3.5, now(), 'abc')`);
  const [{ key, row, order }] = (await allOf(client.changes('bill', { from, until: 'now' }))) as [Change];
  expect(Object.keys(row!)).toHaveLength(5);
  expect(await allOf(client.copy('bill', { until: 'now' }))).toMatchObject([
    { op: 'clear' },
    { key, row, order },
  ]);
});

test('a copy begins again after a gap', async () => {
  await cluster.query(0, `insert into again (id) values ('old')`);
  const copy = await copyOf('again');
  const from = await cluster.client().position('again');
  await cluster.insist('DELETE', '/v1/collections/again');
  await cluster.insist('PUT', '/v1/collections/again', { dimension: 3 });
  await cluster.query(0, `insert into again (id) values ('new')`);
  expect(Object.keys((await copyOf('again', copy, from)).rows)).toEqual(['new']);
});

test('over gRPC, a stream from snapshot has clear, the existing rows, and only then a position', async () => {
  await cluster.query(0, `insert into again (id) values ('existing')`);
  using grpc = new GrpcClient(cluster.gateway.gateway.grpcPort);
  const request = { collection: 'again', from: 'snapshot', until: 'now' };
  const messages = (await grpc.stream('Replication', 'Changes', request).toArray()) as {
    position: string;
    change?: { key: string[] } | null;
  }[];
  const rows = messages.slice(
    1,
    messages.findIndex(({ position }) => position !== ''),
  );
  expect(messages[0]).toMatchObject({ clear: true });
  expect(rows.map(({ change }) => change!.key[0])).toContain('existing');
});
