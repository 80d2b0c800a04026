/** A column is added by hand, node by node, while writes go on. The test decides when the change log runs. */
import { afterAll, beforeAll, expect, test } from '@jest/globals';
import { attachAll } from '../features/attach/attaching.ts';
import { startCluster, type Cluster } from '../harness/cluster.ts';

let cluster: Cluster;

beforeAll(async () => {
  cluster = await startCluster({ collections: ['docs'], started: 'nodes' });
});
afterAll(() => cluster[Symbol.asyncDispose]());

test('a merge with a row that lacks a column keeps the value in that column', async () => {
  await cluster.everywhere(
    'create table page (id int primary key, title text, views int not null default 0)',
  );
  await using _ = { [Symbol.asyncDispose]: () => cluster.edges.stop() };
  cluster.edges.startAll();
  await attachAll(cluster, 'page', {
    table: 'public.page',
    conflicts: { merge: 'columns', counters: ['views'] },
  });
  await cluster.query(0, 'insert into page values (1), (2), (3)');
  await cluster.edges.applied();
  await cluster.edges.stop();

  await cluster.query(0, `alter table page add lang text default 'none'`);
  await cluster.query(0, `update page set title = 'first', lang = 'en' where id = 1`);
  await cluster.query(0, 'update page set views = 1 where id = 2');
  await cluster.query(1, `update page set title = 'second', views = 2 where id < 3`);
  cluster.edges.start(1, 0);
  await cluster.edges.applied();
  const rows = () => cluster.query(0, 'select title, views, lang from page order by id');
  expect(await rows()).toMatchObject([
    { title: 'second', views: 2, lang: 'en' },
    { title: 'second', views: 3, lang: 'none' },
    { title: null },
  ]);

  // A merge without a conflict does not pause the collection.
  await cluster.query(0, `update page set lang = 'de' where id = 3`);
  await cluster.query(1, `update page set title = 'second' where id = 3`);
  await cluster.edges.caughtUp();
  expect((await rows())[2]).toEqual({ title: 'second', views: 0, lang: 'de' });
});

test('a patch uses a majority that can take its row', async () => {
  const gateway = await cluster.startGateway();
  const vectors = '/v1/collections/docs/vectors';
  const patch = (metadata: object, level = 'quorum') =>
    gateway.send('PATCH', `${vectors}/a?consistency=${level}&timeoutMs=30000`, { body: { metadata } });
  const body = { vectors: [{ id: 'a', embedding: [1, 2, 3] }] };
  await gateway.send('POST', `${vectors}?consistency=all`, { body });
  const { coordinator } = (await patch({ a: 1 }, 'all')).body as { coordinator: string };
  const [first, second] = cluster.places.filter((place) => `n${place + 1}` !== coordinator);
  const migrate = async (place: number): Promise<void> => {
    await cluster.query(place, 'alter table docs add lang text');
    await cluster.query(place, `update docs set lang = 'en'`);
  };

  // The lock makes the node with the column answer first.
  await migrate(first!);
  await using session = await cluster.session(second!);
  await session.query('begin; lock pgquorum.patch_reservation');
  const [answer] = await Promise.all([patch({ b: 1 }), session.query('select pg_sleep(0.3); commit')]);
  expect(answer).toMatchObject({ status: 200, body: { coordinator } });

  await migrate(second!);
  expect(await patch({ c: 1 })).toMatchObject({ status: 200 });
  expect(await cluster.query(second!, 'select metadata from docs')).toEqual([
    { metadata: { a: 1, b: 1, c: 1 } },
  ]);
});
