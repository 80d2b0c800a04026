/** An application in development: it begins with an empty schema, and drops that again. The tests run in order. */
import { mkdtempSync, rmSync } from 'node:fs';
import { tmpdir } from 'node:os';
import { join } from 'node:path';
import { afterAll, beforeAll, expect, test } from '@jest/globals';
import { testInstallation } from '#testing/template.pg.ts';
import { eventually, longWait } from '#testing/wait.ts';
import { runCli } from '../cli/run.ts';
import { startCluster, type Cluster } from '../harness/cluster.ts';
import { healthOf } from '../health/health-fixture.ts';
import { appUrl, asApp, prepareForMigrations, schemasConverged } from './application.ts';
import { checksOf } from './table-checks.ts';

let cluster: Cluster;
const backups = mkdtempSync(join(tmpdir(), 'pgquorum-reset-'));

beforeAll(async () => {
  const env = { PGQUORUM_PG_BIN: (await testInstallation(18)).folder, PGQUORUM_BACKUP_TARGET: backups };
  cluster = await startCluster({ originPrivileges: true, env });
});
afterAll(() => cluster[Symbol.asyncDispose]());
afterAll(() => rmSync(backups, { recursive: true, force: true }));

const { job, known, equal } = checksOf(() => cluster);
const create = (name: string, more = {}) =>
  cluster.call('PUT', `/v1/collections/${name}`, { dimension: 3, ...more });

test('an empty schema is attached, and its later tables are replicated or listed as local', async () => {
  const request = { schemas: ['public'] };
  expect((await cluster.client().collections.planSchemas(request)).refusals).toMatchObject([
    { wayOut: expect.stringContaining('init --role') },
  ]);
  for (const node of cluster.nodes) await prepareForMigrations(node);
  await job('/v1/attach', request);
  await asApp(cluster, 1, 'create schema if not exists public');
  await asApp(cluster, 0, 'create table log (line text)');
  await eventually('health lists the table', async () => {
    expect((await healthOf(cluster.gateway)).localTables).toMatchObject([{ table: 'public.log' }]);
    return true;
  });
  await asApp(
    cluster,
    0,
    `create table "Doc" (id int primary key, embedding vector(3)); insert into "Doc" values (1)`,
  );
  await schemasConverged(cluster);
});

test('the application reads and writes the collections of the API, also those from before the script', async () => {
  await create('docs');
  await asApp(cluster, 2, 'delete from docs returning id');
  await using byHand = await cluster.session(2, { application_name: 'pgquorum by hand' });
  await byHand.query('revoke all on docs from shop');
  for (const node of cluster.nodes) await prepareForMigrations(node);
  for (const at of cluster.places)
    await asApp(
      cluster,
      at,
      `insert into docs values ('${at}', '[1,${at},0]'), ('old ${at}', null);
      update docs set metadata = '{"a": 1}' where id = '${at}'; delete from docs where id = 'old ${at}'`,
    );
  await schemasConverged(cluster);
  expect(await asApp(cluster, 0, `select id from pgquorum.search('docs', '[1,2,0]', 1)`)).toEqual([
    { id: '2' },
  ]);
});

const cli = (...args: string[]) =>
  runCli([...args, '--url', `http://127.0.0.1:${cluster.gateway.gateway.httpPort}`]);
const put = (id: string) =>
  cluster.client().vectors.upsert('docs', [{ id, embedding: [1, 0, 0] }], { consistency: 'all' });
const reset = 'drop schema public cascade; create schema public';

test('the command line takes the name of a table for its collection', async () => {
  await known(
    (
      await cluster.query<{ name: string }>(
        0,
        `select name from pgquorum.collection where table_name = 'Doc'`,
      )
    )[0]!.name,
  );
  expect(await cli('backup', '--collection', 'Doc')).toMatchObject({
    code: 0,
    stdout: expect.stringMatching(/1 row.* of doc_/),
  });
});

test('the schema is dropped with all collections, and is replicated again with pgvector', async () => {
  await create('parts', { shards: 2, replicationFactor: 2 });
  await put('old');
  await asApp(
    cluster,
    0,
    `${reset}; grant usage on schema public to public; create extension if not exists vector;
    create table item (id int primary key, embedding vector(3)); insert into item values (1, '[1,2,3]')`,
  );
  expect((await cluster.gateway.send('PUT', '/v1/collections/docs', { body: { dimension: 3 } })).status).toBe(
    201,
  );
  await put('new');
  await schemasConverged(cluster);
  expect(await equal('item')).toEqual(['(1,"[1,2,3]")']);
  expect(await equal('docs')).toEqual(['(new,"[1,0,0]",{})']);
  const names = await cluster.everywhere('select name from pgquorum.collection order by 1');
  expect(names).toEqual(names.map(() => [{ name: 'docs' }, { name: 'item' }]));
  expect(await cli('restore', '--collection', 'Doc')).toMatchObject({ code: 0 });
  expect(await asApp(cluster, 2, 'select id from "Doc"')).toEqual([{ id: 1 }]);
});

test('one node drops the schema, the programs restart, and another node creates it', async () => {
  await asApp(cluster, 1, 'drop schema if exists "public" cascade');
  await eventually(
    'no node has it',
    async () =>
      (await cluster.everywhere(`select where to_regnamespace('public') is not null`)).flat().length === 0,
  );
  await cluster.replicator.stop();
  await cluster.replicator.start();
  await expect(cluster.asSuper(0, 'create schema public')).rejects.toThrow('as the migration role');
  await cluster.asSuper(0, 'create schema mine; alter schema mine rename to ours; drop schema ours');
  await asApp(cluster, 2, 'create schema public');
  await asApp(
    cluster,
    2,
    'create extension if not exists vector; create table item (id int primary key, v vector(2))',
  );
  await asApp(cluster, 2, 'create schema brief; drop schema brief /* public stays */');
  await expect(asApp(cluster, 2, 'alter schema public rename to old')).rejects.toMatchObject({
    code: 'PQ065',
  });
  await schemasConverged(cluster);
  await asApp(cluster, 0, `insert into item values (2, '[1,2]'::public.vector)`);
  expect(await equal('item')).toEqual(['(2,"[1,2]")']);
});

test('a node that drops the schema late does not drop a collection that was created afterwards', async () => {
  await using reader = await cluster.session(appUrl(cluster, 1));
  await reader.query('begin; table item');
  await asApp(cluster, 2, reset);
  await create('docs');
  await asApp(cluster, 0, `insert into docs (id) values ('kept')`);
  const waits = `select from pgquorum.reconciled where collection = 'docs' and problem ~ 'has not run schema change'`;
  await eventually('the node waits', async () => (await cluster.query(1, waits)).length === 1, longWait);
  await reader.query('commit');
  await schemasConverged(cluster);
  expect(await equal('docs')).toEqual(['(kept,,{})']);
  await cluster.healthy();
});
