/** The columns that a move to another model adds and drops, while users write, and nodes fail or join. */
import { setTimeout as sleep } from 'node:timers/promises';
import { afterAll, beforeAll, expect, test } from '@jest/globals';
import { EmbeddingEndpoint, vectorOf } from '#testing/embedding-endpoint.ts';
import { eventually, longWait } from '#testing/wait.ts';
import type { PgquorumClient } from '../../../libs/client/index.ts';
import { startCluster, type Cluster } from '../../harness/cluster.ts';
import { baseBackup, copyFolder, identityOf } from '../../identity/copies.ts';
import { embedded } from './rows.ts';

let endpoint: EmbeddingEndpoint;
let cluster: Cluster;
let client: PgquorumClient;

beforeAll(async () => {
  endpoint = await EmbeddingEndpoint.start();
  cluster = await startCluster({ servers: true, spare: 1, env: endpoint.env() });
  client = cluster.client(0, { deadlineMs: 120_000, retries: 20 });
  await cluster.ready();
});
afterAll(async () => {
  await cluster?.[Symbol.asyncDispose]();
  await endpoint[Symbol.asyncDispose]();
});

/** Starts a move that cannot switch, because the row `textless` would lose its vector. */
async function beginMove(name: string, definition: object = {}): Promise<string> {
  await client.collections.put(name, { embedder: { field: 'text' }, ...definition });
  const rows = [
    { id: 'textless', embedding: [1, 2, 3, 4] },
    { id: 'first', metadata: { text: 'first' } },
  ];
  await client.vectors.upsert(name, rows, { consistency: 'all' });
  const { job } = await client.collections.reembed(name, { model: 'second-6' });
  await eventually('the job waits', async () =>
    (await cluster.job(job.id)).error?.detail.includes('textless'),
  );
  return job.id;
}

const expectColumns = (name: string, columns: string): Promise<unknown> =>
  eventually(`all nodes have the columns ${columns}, and no change waits`, async () => {
    const states = await cluster.everywhere(
      `select string_agg(attname, ' ' order by attname) as columns, exists (select from pgquorum.parked
        union all select from pgquorum.pause union all select from pgquorum.dead_letter) as waits
       from pg_attribute where attrelid = $1::regclass and attnum > 0 and not attisdropped`,
      [name],
    );
    expect(states).toEqual(cluster.places.map(() => [{ columns, waits: false }]));
    return true;
  });

test('a move is cancelled while a node is down, whose unsent writes still have the column', async () => {
  const id = await beginMove('docs');
  const { home } = await cluster.job(id);
  const down = cluster.members.findIndex(({ name }) => name !== home);
  await cluster.replicator.stop();
  await cluster.query(
    down,
    `insert into docs (id, metadata, embedding_2) values ('unsent', '{"text": "unsent"}', '[1,2,3,4,5,6]');
     update docs set metadata = '{"text": "changed"}' where id = 'first'`,
  );
  await cluster.servers[down]!.kill9();
  await cluster.replicator.start();
  await client.jobs.cancel(id);
  expect(await cluster.finished(id, longWait)).toMatchObject({ state: 'cancelled' });
  await client.vectors.upsert('docs', [{ id: 'meanwhile', metadata: { text: 'meanwhile' } }]);
  await cluster.servers[down]!.start();
  await cluster.caughtUp();
  await expectColumns('docs', 'embedding id metadata');
  await embedded(cluster, 'docs');
  const texts = await cluster.everywhere(
    `select array_agg(metadata ->> 'text' order by id) as texts from docs`,
  );
  expect(texts).toEqual(cluster.places.map(() => [{ texts: ['changed', 'meanwhile', null, 'unsent'] }]));
});

test('a view on the old column fails the last step, and the next move drops that column', async () => {
  await client.collections.put('viewed', { embedder: { field: 'text' } });
  await cluster.query(1, 'create view old_vectors as select embedding from viewed');
  const moveTo = async (model: string) =>
    cluster.finished((await client.collections.reembed('viewed', { model })).job.id, longWait);
  expect(await moveTo('second-6')).toMatchObject({ state: 'failed', error: { code: 'ddl_failed' } });
  await expectColumns('viewed', 'embedding embedding_2 id metadata');
  await cluster.query(1, 'drop view old_vectors');
  expect(await moveTo('third-2')).toMatchObject({ state: 'done' });
  await expectColumns('viewed', 'embedding_3 id metadata');
});

test('the same request finishes a move whose last step has failed', async () => {
  await client.collections.put('resumed', { embedder: { field: 'text' } });
  await cluster.query(1, 'create view in_the_way as select embedding from resumed');
  const move = async () =>
    cluster.finished((await client.collections.reembed('resumed', { model: 'second-6' })).job.id, longWait);
  expect(await move()).toMatchObject({ state: 'failed' });
  await cluster.query(1, 'drop view in_the_way');
  expect(await move()).toMatchObject({ state: 'done' });
  await expectColumns('resumed', 'embedding_2 id metadata');
  expect((await client.collections.get('resumed')).definition).not.toHaveProperty('spareColumn');
});

test('no node adds or drops the column while a long reader keeps the table locked on one', async () => {
  await client.collections.put('dumped', { embedder: { field: 'text' } });
  await client.vectors.upsert('dumped', [{ id: 'textless', embedding: [1, 2, 3, 4] }], {
    consistency: 'all',
  });
  await using reader = await cluster.session(1);
  await reader.query('begin; select from dumped');
  const { job } = await client.collections.reembed('dumped', { model: 'second-6' });
  const whyWaiting = async () => (await cluster.job(job.id)).error?.detail;
  expect(await eventually('the job waits', whyWaiting)).toContain('locked on node n2');
  await expectColumns('dumped', 'embedding id metadata');
  await reader.query('commit');
  await eventually('the job cannot switch', async () => (await whyWaiting())?.includes('textless'));
  await reader.query('begin; select from dumped');
  await client.jobs.cancel(job.id);
  await eventually('the job waits again', async () => (await whyWaiting())?.includes('locked on node n2'));
  await expectColumns('dumped', 'embedding embedding_2 id metadata');
  await reader.query('commit');
  expect(await cluster.finished(job.id, longWait)).toMatchObject({ state: 'cancelled' });
  await expectColumns('dumped', 'embedding id metadata');
});

test('a move does not drop the column that an abandoned move has left in an attached table', async () => {
  await cluster.everywhere('create table owned (id int primary key, body text, embedding vector(4))');
  await client.jobs.wait(await client.collections.attach('owned', { table: 'public.owned' }));
  await cluster.query(0, `insert into owned values (1, null, '[1,2,3,4]')`);
  const abandoned = await client.collections.reembed('owned', { column: 'body', into: 'better' });
  await expectColumns('owned', 'better body embedding id');
  await client.collections.change('owned', { embedder: null });
  expect(await cluster.finished(abandoned.job.id, longWait)).toMatchObject({ state: 'failed' });
  await cluster.query(0, `update owned set better = '[4,3,2,1]'`);
  const move = async () => {
    const { job } = await client.collections.reembed('owned', { column: 'body', allowMissing: true });
    return cluster.finished(job.id, longWait);
  };
  const refused = await move();
  expect(await cluster.query(0, 'select better from owned')).toEqual([{ better: '[4,3,2,1]' }]);
  expect(refused).toMatchObject({ state: 'failed', error: { detail: expect.stringContaining('better') } });
  await cluster.caughtUp();
  await cluster.everywhere('alter table owned rename better to mine');
  expect(await move()).toMatchObject({ state: 'done' });
  await expectColumns('owned', 'body embedding embedding_2 id mine');
  await client.collections.detach('owned');
});

test('a text that is changed on a node restored from before the embedder gets its own embedding', async () => {
  const server = cluster.servers[2]!;
  const backup = `${server.dataDir}-backup`;
  const { spare } = await identityOf(server);
  await client.collections.put('early', { dimension: 4 });
  const row = { id: 'k', embedding: vectorOf('old', 'first-4'), metadata: { text: 'old' } };
  await client.vectors.upsert('early', [row], { consistency: 'all' });
  await baseBackup(server, backup, []);
  await client.collections.change('early', { embedder: { field: 'text' } });
  await cluster.query(2, `insert into early (id) values ('lost here')`);
  await cluster.caughtUp();
  await cluster.replicator.stop();
  await server.stop();
  await copyFolder(backup, server.dataDir);
  await server.start();
  await cluster.query(2, `update early set metadata = '{"text": "new"}'`);
  await cluster.replicator.start();
  await eventually(
    'it has its spare number',
    async () => (await identityOf(server)).number === spare,
    longWait,
  );
  await cluster.ready();
  await embedded(cluster, 'early');
  expect(await client.vectors.get('early', 'k')).toMatchObject({ embedding: vectorOf('new', 'first-4') });
});

test('a node that joins during the move of a sharded collection gets its columns, also one added by hand', async () => {
  const id = await beginMove('parts', { replicationFactor: 2, shards: 4 });
  await cluster.everywhere('alter table parts add note text');
  const { job } = await client.replication.resize({ add: [cluster.address(3)] });
  expect(await cluster.finished(job.id, longWait)).toMatchObject({ state: 'done' });
  cluster.places = [0, 1, 2, 3];
  await expectColumns('parts', 'embedding embedding_2 id metadata note');
  const written: string[] = [];
  let isOver = false;
  const moved = cluster.finished(id, longWait).finally(() => (isOver = true));
  for (let key = 'textless'; !isOver; key = `k${written.length}`) {
    const { results } = await client.vectors.upsert('parts', [{ id: key, metadata: { text: key } }], {
      consistency: 'one',
    });
    expect(results).toMatchObject([{ version: {} }]);
    written.push(key);
    await sleep(100);
  }
  expect(await moved).toMatchObject({ state: 'done' });
  await embedded(cluster, 'parts', { column: 'embedding_2', model: 'second-6' });
  await expectColumns('parts', 'embedding_2 id metadata note');
  expect(await client.vectors.getAll('parts', written)).toMatchObject(
    written.map((text) => ({ metadata: { text } })),
  );
});
