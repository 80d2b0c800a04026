/** `pgquorum rehearse` on a database that has tables of an application, and a collection. */
import { chmodSync, mkdtempDisposableSync, readdirSync } from 'node:fs';
import { tmpdir } from 'node:os';
import { join } from 'node:path';
import { expect, test } from '@jest/globals';
import { query } from '#testing/query.pg.ts';
import { testInstallation } from '#testing/template.pg.ts';
import { objectsOf } from '../features/attach/schema-dump.ts';
import { startCluster } from '../harness/cluster.ts';
import { runCli } from './run.ts';

test('it names all obstacles at once, runs the migration on the copy, and leaves nothing behind', async () => {
  await using cluster = await startCluster({
    count: 1,
    replicators: 'none',
    gateways: 0,
    collections: { docs: {} },
  });
  const { superUrl } = cluster.nodes[0]!;
  const role = `app_${cluster.name}`;
  await query(
    { url: superUrl },
    `create role ${role} login password 'secret'; grant create on schema public to ${role}; set role ${role};
    create table customer (id serial primary key, email text unique); insert into customer (email) values ('a');
    create table bill (id int primary key, customer int references customer, total int, year int not null,
      updated_at date, balance real);
    create table scan (id int primary key, body oid); create table place (at interval primary key);
    create unlogged table cache (id int primary key); reset role;
    grant select on docs to ${role}; create schema other; create table other.secret (id serial);
    alter role ${role} set default_transaction_read_only = on`,
  );
  const before = await objectsOf(superUrl);
  const from = Object.assign(new URL(superUrl), { username: role, password: 'secret' }).href;
  const psql = `${(await testInstallation(18)).folder}/psql`;
  const migration = ['alter table customer drop email', `select 'customers: ' || count(*) from customer`];
  using folder = mkdtempDisposableSync(join(tmpdir(), 'pgquorum-rehearse-'));
  chmodSync(folder.path, 0o755);
  const { code, stdout, stderr } = await runCli(
    [
      'rehearse',
      '--from',
      from,
      '--rows',
      '--yes',
      '--',
      psql,
      '-XAtv',
      'ON_ERROR_STOP=1',
      ...migration.map((statement) => `-c${statement}`),
    ],
    { env: { PGQUORUM_PG_BIN: (await testInstallation(18)).folder, TMPDIR: folder.path } },
  );
  expect({ code, stderr }).toEqual({ code: 1, stderr: expect.not.stringMatching(/warning|pgquorum: /) });
  for (const line of [
    /^customers: 1$/m,
    /"body" of "public"."scan" has type oid, which names large objects/,
    /key column "at" has type interval/,
    /public.cache +unlogged/,
    /public.bill +bill_customer_fkey: one node can delete a row of customer/,
    /public.bill +concurrent increments .* make total not null, and run .* change bill --counters total\n/,
    /public.bill +of two concurrent updates, .* change bill --merge-columns on/,
    /public.bill +concurrent increments of balance .* cannot be a counter: a sum of floating-point/,
    /public.customer +the numbers of id have gaps/,
  ])
    expect(stdout).toMatch(line);
  // The migration has dropped the unique column.
  expect(stdout).not.toMatch(/customer_email_key|This has failed/);
  expect(await objectsOf(superUrl)).toBe(before);
  expect(readdirSync(folder.path).filter((name) => name.startsWith('pgquorum'))).toEqual([]);
});
