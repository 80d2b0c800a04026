/** The first ten minutes of four users. Each test types the commands of one page, and expects what the page shows. */
import { readFileSync } from 'node:fs';
import { join } from 'node:path';
import { expect, test } from '@jest/globals';
import { parquetWriteFile } from 'hyparquet-writer';
import { withClient, withDatabase } from '#local-cluster/database.pg.ts';
import { startServers, type TestServer } from '#testing/servers.pg.ts';
import { psql, runScripts } from '../cli/administrator.ts';
import { readerOf } from './transcript.ts';

test('an ML engineer imports a Parquet file, searches it, cleans it up and exports it', async () => {
  await using reader = await readerOf('docs/start/ten-minutes-embeddings.md');
  const topics = ['Graph search', 'Protein folding', 'Speech models', 'Consensus'];
  const column = <T>(name: string, of: (row: number) => T) => ({
    name,
    data: Array.from({ length: 2000 }, (_, row) => of(row)),
  });
  const embeddingOf = (row: number): number[] =>
    Array.from({ length: 16 }, (_, at) => Math.sin((1 + (row % 4)) * (at + 1)) + Math.sin(row * at) / 10);
  parquetWriteFile({
    filename: join(reader.folder, 'papers.parquet'),
    columnData: [
      column('id', (row) => `p${row}`),
      column('title', (row) => `${topics[row % 4]}, part ${row}`),
      column('year', (row) => 2015 + (row % 10)),
      column('embedding', embeddingOf),
    ],
  });
  await reader.follow();
  const lines = readFileSync(join(reader.folder, 'recent.ndjson'), 'utf8').trimEnd().split('\n');
  expect(lines).toHaveLength(400);
  expect(JSON.parse(lines[0]!)).toMatchObject({ metadata: { recent: true }, embedding: { length: 16 } });
});

/**
 * The SQL for the shop database of one site. Both sites began as copies of one database. Then each got its own rows,
 * and Tokyo changed twenty prices. The role `pgquorum` is renamed, because the servers of a new user do not have it.
 */
const shop = (own: number): string => `
  alter role pgquorum rename to earlier;
  create role app login password 'app-secret'; create database shop owner app;
  \\connect shop
  create extension vector; set role app;
  create table products (sku text primary key, name text not null, price numeric not null,
    embedding vector(3), updated_at timestamptz not null default '2026-01-01');
  insert into products select 'sku-' || n, 'Product ' || n, 10, array[n, 1, 0] from generate_series(1, 1000) n;
  insert into products select 'sku-' || n, 'Product ' || n, 10, array[n, 0, 1]
    from generate_series(${own}, ${own + 49}) n;`;
const newPrices = `update products set price = 12, updated_at = '2026-02-01' where embedding <-> '[0,1,0]' <= 20;`;

test('a DBA joins two databases that are in use, and loses no row of either', async () => {
  const settings = { wal_level: 'replica', max_slot_wal_keep_size: '-1' };
  await using servers = await startServers({
    major: [16, 18],
    fsync: true,
    settings,
    originPrivileges: false,
  });
  const [berlin, tokyo] = servers.nodes as [TestServer, TestServer];
  await psql(berlin, shop(2000));
  await psql(tokyo, shop(3000) + newPrices);
  await using reader = await readerOf('docs/start/ten-minutes-two-databases.md', {
    '@db1/': `@127.0.0.1:${berlin.port}/`,
    '@db2/': `@127.0.0.1:${tokyo.port}/`,
  });
  // The page leaves two things to the reader: running the scripts, and restarting the servers.
  await runScripts(await reader.follow('pgquorum init'), reader.folder, servers.nodes);
  await Promise.all([berlin.restart(), tokyo.restart()]);
  await reader.follow();
  const sums = 'select count(*)::int as rows, sum(price)::int as price from products';
  for (const { superUrl } of servers.nodes) {
    const { rows } = await withClient(withDatabase(superUrl, 'shop'), (client) => client.query(sums));
    expect(rows).toEqual([{ rows: 1101, price: 1100 * 10 + 20 * 2 + 25 }]);
  }
});

test('an application on the SQL port gets a missing key, and keeps its rows in a failover', async () => {
  await using reader = await readerOf('docs/guides/before-the-port.md');
  expect(await reader.follow()).toContain('pgquorum stopped');
});

test('an operator at night finds and mends a dead node, a refused change and a wrong delete', async () => {
  await using reader = await readerOf('docs/start/ten-minutes-on-call.md');
  expect(await reader.follow()).toContain('pgquorum stopped');
});
