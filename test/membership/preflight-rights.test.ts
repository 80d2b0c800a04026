/** Preflight must find the role's rights by trying them. The catalog may not show the rights that a provider gives. */
import { expect, test } from '@jest/globals';
import type { Finding } from '#core/membership/preflight/facts.ts';
import { preflight } from '#core/membership/preflight/preflight.pg.ts';
import { initCluster } from '#core/membership/startup/initialize.pg.ts';
import { readFunction } from '#core/conflicts/records/resolver-function.pg.ts';
import { withClient, withDatabase } from '#local-cluster/database.pg.ts';
import { freshNodes } from '#testing/fresh-nodes.pg.ts';
import { startServers } from '#testing/servers.pg.ts';
import { startGateway } from '../support/gateway-fixture.ts';

const run = (url: string, sql: string) => withClient(url, (client) => client.query(sql));
const addressOf = (url: string) => ({ name: 'n1', zone: 'z', weight: 1, url });
const look = (url: string, cluster: string) =>
  preflight({
    nodes: [addressOf(url)],
    cluster,
    log: 'wal',
    clockDriftMaxMs: 10_000,
    connectionsPerNode: 16,
    openTransactionsMax: 24,
  });

/**
 * On stock Postgres, the catalog shows every right. To imitate a provider, these views and functions shadow those of
 * the catalog, and report no rights. The server itself does not use them. So, as on RDS, `rolreplication` is false
 * although replication works.
 */
const denyingCatalog = (database: string): string => `
  create view public.pg_roles as
    select oid, rolname, rolconnlimit, false as rolsuper, false as rolreplication from pg_catalog.pg_roles;
  grant select on public.pg_roles to public;
  ${['database', 'schema', 'table', 'function']
    .map((kind) => `has_${kind}_privilege`)
    .concat('pg_has_role')
    .flatMap((name) =>
      ['oid', 'text'].map(
        (type) => `create function public.${name}(${type}, text) returns boolean return false;`,
      ),
    )
    .join('\n')}
  alter role pgquorum in database ${database} set search_path = public, pg_catalog`;

test('a role has the rights that it can use, whatever the catalog says, and trying them leaves nothing', async () => {
  await using fresh = await freshNodes({ count: 1, bare: true, originPrivileges: true });
  const { cluster, nodes } = fresh;
  const { url, superUrl } = nodes[0]!;
  const checks = async () => (await look(url, cluster)).findings.map(({ check }) => check);
  const usual = await checks();
  await run(superUrl, denyingCatalog(`${cluster}_n1`));
  const mine = await run(url, 'select rolreplication from pg_roles where rolname = current_user');
  expect(mine.rows).toEqual([{ rolreplication: false }]);
  const objects = async () =>
    (
      await run(
        superUrl,
        `select array(select relname::text from pg_class union all select nspname from pg_namespace
           union all select roname from pg_replication_origin union all select slot_name from pg_replication_slots
           order by 1) as names`,
      )
    ).rows;
  const before = await objects();
  expect(await checks()).toEqual(usual);
  expect(await objects()).toEqual(before);

  await using gateway = await startGateway({ nodes, cluster });
  const body = { dimension: 3 };
  expect((await gateway.send('PUT', '/v1/collections/docs', { body })).status).toBe(201);
  expect(await checks()).toEqual(usual);
  const health = await gateway.send('GET', '/v1/cluster/health');
  expect(health.body).toMatchObject({
    totalNodes: 1,
    problems: expect.not.arrayContaining([expect.objectContaining({ code: 'node_unfit' })]),
  });

  // The function fails if it is called, so the check must not call it.
  await run(
    superUrl,
    `create function public.pick(jsonb, jsonb, jsonb) returns jsonb immutable language plpgsql
       as 'begin raise insufficient_privilege; end'`,
  );
  const resolver = () =>
    withClient(url, (client) => readFunction(client, { schema: 'public', name: 'pick' }));
  expect(await resolver()).toEqual({ text: expect.stringContaining('pick') });
  await run(superUrl, 'revoke execute on function public.pick from public');
  expect(await resolver()).toEqual({ missing: expect.stringContaining('may not execute') });
});

test('in the database of an application, the grants that doctor names are enough to attach its table', async () => {
  await using servers = await startServers({ count: 1, fsync: true });
  const [node] = servers.nodes;
  await run(node!.superUrl, `create role app login password 'secret'; alter role pgquorum noreplication`);
  await run(node!.superUrl, 'create database shop owner app');
  const url = withDatabase(node!.url, 'shop');
  const superuser = withDatabase(node!.superUrl, 'shop');
  const owner = Object.assign(new URL(url), { username: 'app', password: 'secret' }).href;
  await run(superuser, 'create extension vector');
  await run(
    owner,
    `revoke all on database shop from public; create table orders (id integer primary key);
     create table papers (id text primary key, embedding vector(3))`,
  );
  const findings = async (): Promise<Finding[]> =>
    (await look(url, 'shop')).findings.filter(
      ({ check }) => !['disk', 'session_replication_role', 'replication_origins'].includes(check),
    );
  /** Runs the statements that the findings name for this role, and returns them. */
  const follow = async (as: 'owner' | 'superuser'): Promise<string[]> => {
    const statements = (await findings()).flatMap(({ fix }) => (fix?.as === as ? fix.statements : []));
    for (const statement of statements) await run({ owner, superuser }[as], statement);
    return statements;
  };
  expect(await follow('owner')).toEqual(['grant connect on database "shop" to "pgquorum"']);
  expect(await follow('owner')).toEqual([
    'grant create on database "shop" to "pgquorum"',
    'grant usage, create on schema public to "pgquorum"',
    'grant temporary on database "shop" to "pgquorum"',
  ]);

  await expect(initCluster({ nodes: [addressOf(url)], cluster: 'shop', log: 'wal' })).rejects.toMatchObject({
    code: 'preflight_failed',
    detail: expect.stringContaining('alter role <role> replication'),
  });
  // If a provider has the role rds_replication, nobody may set the REPLICATION attribute. The fix is a grant then.
  await run(superuser, 'create role rds_replication');
  expect((await findings()).find(({ check }) => check === 'replication_role')?.fix?.statements).toEqual([
    'grant rds_replication to "pgquorum"',
  ]);
  await run(superuser, 'drop role rds_replication');

  // The owner of a table is found without waiting for a lock on it.
  await withClient(owner, async (client) => {
    await client.query('begin; lock table papers');
    expect(await follow('superuser')).toEqual([
      'alter role "pgquorum" replication',
      'grant "app" to "pgquorum"',
    ]);
    expect(await findings()).toEqual([]);
  });
  expect((await look(url, 'shop')).ok).toBe(true);
  await using gateway = await startGateway({ nodes: [addressOf(url)], cluster: 'shop' });
  const body = { table: 'public.papers' };
  expect(await gateway.send('POST', '/v1/collections/papers/attach', { body })).toMatchObject({
    status: 202,
  });
  expect(await findings()).toEqual([]);
});
