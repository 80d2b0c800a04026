/** A test gets a clean warm cluster, whatever the test before it has done. */
import { expect, test } from '@jest/globals';
import { eventually } from '#testing/wait.ts';
import { warmCluster } from './warm.ts';

test('the next test gets the same cluster, without the collections, tables and sessions of the last', async () => {
  const first = await warmCluster();
  await first.create('docs');
  await first.query(1, `create table others (id int); insert into docs values ('k', '[1,2,3]')`);
  await first.query(
    0,
    `create schema app; create type mood as enum ('good'); create view one as select 1;
     create function two() returns int return 2`,
  );
  await (await first.session(2)).query('begin; lock docs');
  await expect(warmCluster()).rejects.toThrow('another test has not disposed');
  await first[Symbol.asyncDispose]();

  await using next = await warmCluster();
  expect(next.name).toBe(first.name);
  expect(await next.everywhere(`select from pg_tables where schemaname = 'public'`)).toEqual([[], [], []]);
  const left = `select where num_nonnulls(to_regnamespace('app'), to_regtype('mood'), to_regclass('one'),
    to_regproc('two')) > 0`;
  expect(await next.query(0, left)).toEqual([]);
});

test('a test that leaves it unhealthy fails, and the next test gets a new cluster', async () => {
  const first = await warmCluster({ withinMs: 0 });
  await first.query(2, `alter database ${first.name}_n3 set default_transaction_read_only = on`);
  await eventually('health notices it', async () =>
    (await first.client().cluster.health()).problems.some(({ code }) => code === 'node_read_only'),
  );
  await expect(first[Symbol.asyncDispose]()).rejects.toThrow('says that the cluster is healthy');

  await using next = await warmCluster();
  expect(next.name).not.toBe(first.name);
});
