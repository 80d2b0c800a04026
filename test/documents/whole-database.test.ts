/**
 * Types the commands of the guide for a whole database, and then lets the application write on all nodes, and through
 * the SQL port.
 */
import { readFileSync, writeFileSync } from 'node:fs';
import { join } from 'node:path';
import { expect, test } from '@jest/globals';
import { withClient, withDatabase } from '#local-cluster/database.pg.ts';
import { startServers, type TestServer } from '#testing/servers.pg.ts';
import { testInstallation } from '#testing/template.pg.ts';
import { eventually, longWait } from '#testing/wait.ts';
import { pythonClientsProblem, runClients } from '../features/attach/foreign-clients/python-clients.ts';
import { objectsOf } from '../features/attach/schema-dump.ts';
import { psql } from '../cli/administrator.ts';
import { readerOf } from './transcript.ts';

const problem = await pythonClientsProblem();
if (problem !== undefined) process.stderr.write(`skipped: the guide for a whole database (${problem})\n`);

const appUrl = ({ port }: Pick<TestServer, 'port'>): string =>
  `postgres://app:app-secret@127.0.0.1:${port}/shop`;

/** The rows of all tables except `django_session`, as the application reads them. */
const rowsOn = (server: TestServer) =>
  withClient(appUrl(server), async (client) => {
    const tables = await client.query<{ name: string }>(
      `select tablename as name from pg_tables where schemaname = 'public'
        and tablename <> 'django_session' order by 1`,
    );
    const parts = tables.rows.map(({ name }) => `select '${name}' || t::text as line from ${name} t`);
    return (await client.query(`select line collate "C" from (${parts.join(' union all ')}) a order by 1`))
      .rows;
  });

(problem === undefined ? test : test.skip)(
  'Django and two empty servers become three active nodes',
  async () => {
    const settings = { wal_level: 'replica', max_slot_wal_keep_size: '-1' };
    await using started = await startServers({
      major: [16, 18, 18],
      fsync: true,
      settings,
      originPrivileges: false,
    });
    const servers = started.nodes;
    const [berlin, ...empty] = servers as [TestServer, TestServer, TestServer];
    // The test servers have a role `pgquorum`, which the servers of a new user do not have.
    for (const server of servers) await psql(server, 'alter role pgquorum rename to earlier');
    await psql(
      berlin,
      `create role app login password 'app-secret'; create database shop owner app;
    \\connect shop
    create extension vector;`,
    );
    await runClients(['django_site', 'make', appUrl(berlin)]);
    const hosts = servers.map(({ port }, at) => [`@db${at + 1}/`, `@127.0.0.1:${port}/`] as const);
    // The pg_dump of this machine may be older than the servers.
    const programs = { PGQUORUM_PG_BIN: (await testInstallation(18)).folder };
    await using reader = await readerOf(
      'docs/guides/attaching.md#a-whole-database',
      Object.fromEntries(hosts),
      programs,
    );
    for (const [at, { superUrl }] of servers.entries())
      writeFileSync(join(reader.folder, `db${at + 1}.url`), superUrl);
    await reader.follow('pgquorum init');
    for (const access of servers.map(({ dataDir }) => join(dataDir, 'pg_hba.conf')))
      writeFileSync(access, `host all app 127.0.0.1/32 scram-sha-256\n${readFileSync(access, 'utf8')}`);
    await Promise.all(servers.map((server) => server.restart()));
    for (const server of empty) await psql(server, `alter role app password 'app-secret'`);
    const port = Number(
      / SQL postgres:\/\/app@127.0.0.1:(\d+)\/shop/.exec(await reader.follow('pgquorum up'))![1],
    );
    await reader.follow();
    const asOwner = `create schema if not exists public; alter database shop reset work_mem`;
    for (const server of empty) await withClient(appUrl(server), (client) => client.query(asOwner));

    const worked = await Promise.all(
      servers.map((server) => runClients(['django_site', 'work', appUrl(server), server.name])),
    );
    expect(worked.flat()).toEqual(servers.map(() => ({ signedIn: true, knowsFirst: true })));
    await eventually(
      'all nodes have the same rows',
      async () => {
        const [first, ...others] = await Promise.all(servers.map(rowsOn));
        expect(others).toEqual([first, first]);
        return true;
      },
      { ...longWait, everyMs: 1000 },
    );
    const counts = `select (select count(*) from auth_user)::int as users,
    (select count(*) from catalog_detail42)::int as details, (select count(*) from django_session)::int as sessions`;
    for (const server of servers) {
      const { rows } = await withClient(appUrl(server), (client) => client.query(counts));
      expect(rows).toEqual([{ users: 4, details: 4, sessions: 1 }]);
    }
    expect(await runClients(['django_site', 'work', appUrl({ port }), 'port'])).toEqual(worked[0]);
    const [first, ...others] = await Promise.all(
      servers.map(({ superUrl }) => objectsOf(withDatabase(superUrl, 'shop'))),
    );
    expect(first).toContain('CREATE INDEX document_near');
    expect(others).toEqual([first, first]);
  },
);
