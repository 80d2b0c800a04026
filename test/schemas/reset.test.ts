/** An application in development: it begins with an empty schema, and drops that again. The tests run in order. */
import { afterAll, beforeAll, expect, test } from '@jest/globals';
import { testInstallation } from '#testing/template.pg.ts';
import { eventually } from '#testing/wait.ts';
import { startCluster, type Cluster } from '../harness/cluster.ts';
import { healthOf } from '../health/health-fixture.ts';
import { asApp, prepareForMigrations, schemasConverged } from './application.ts';
import { checksOf } from './table-checks.ts';

let cluster: Cluster;

beforeAll(async () => {
  const env = { PGQUORUM_PG_BIN: (await testInstallation(18)).folder };
  cluster = await startCluster({ originPrivileges: true, env });
});
afterAll(() => cluster[Symbol.asyncDispose]());

const { job } = checksOf(() => cluster);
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
  await using byHand = await cluster.session(2, { application_name: 'pgquorum by hand' });
  await byHand.query('revoke all on docs from shop');
  await prepareForMigrations(cluster.nodes[2]!);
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
