/** SQL on a node that holds only some shards of a collection. */
import { afterAll, beforeAll, expect, test } from '@jest/globals';
import type pg from 'pg';
import { shardOf } from '#core/model/placement/partitioning.ts';
import { startCluster, type Cluster } from '../harness/cluster.ts';

let cluster: Cluster;
let user: pg.Client;
/** Returns a key of the shard. The first node holds the shards 0 and 2 of `docs`, and all shards of `whole`. */
const keyOf = (shard: number, skip = 0): string =>
  Array.from({ length: 99 }, (_, at) => `k${at}`).filter((key) => shardOf(key, { shards: 3 }) === shard)[
    skip
  ]!;

beforeAll(async () => {
  const collections = {
    docs: { shards: 3, replicationFactor: 2 },
    whole: { shards: 3, replicationFactor: 3 },
  };
  cluster = await startCluster({ collections, started: 'gateways' });
  const vectors = [0, 1, 2].map((shard) => ({
    id: keyOf(shard),
    embedding: [1, 2, 3],
    metadata: { user: 1 },
  }));
  for (const name of Object.keys(collections))
    await cluster.insist('POST', `/v1/collections/${name}/vectors?consistency=all`, { vectors });
  user = await cluster.session(0);
  await user.query(`set pgquorum.scope = ''`); // undoes the setting of the test harness
});
afterAll(async () => cluster?.[Symbol.asyncDispose]());

const partial = (table: string): string[] => [
  `delete from ${table} where metadata ->> 'user' = '1'`,
  `delete from ${table} where id = '${keyOf(1)}'`,
  `update ${table} set metadata = '{}'`,
  `merge into ${table} using (select 1) s on true when matched then delete`,
  `merge into ${table} using (select 1) s on true when matched then update set metadata = '{}'
    when not matched then insert values ('new', '[1,2,3]')`,
  `with i as (insert into ${table} values ('${keyOf(0, 1)}', '[1,2,3]')) update ${table} set metadata = '{}'`,
  `truncate ${table}`,
  `select from pgquorum.search('${table}', '[1,2,3]', 10)`,
];

test.each(partial('docs'))('is refused if it would miss the rows of other nodes: %s', async (sql) => {
  await expect(user.query(sql)).rejects.toMatchObject({
    code: 'PQ023',
    detail: 'This node holds 2 of its 3 shards.',
    hint: expect.stringContaining('set pgquorum.scope = node'),
  });
});

test('runs if the session means this node, or if the node holds all shards', async () => {
  for (const [scope, table, rows] of [
    ['node', 'docs', 2],
    ['', 'whole', 3],
  ] as const)
    for (const [at, sql] of partial(table).entries()) {
      await user.query(`begin; set local pgquorum.scope = '${scope}'`);
      const { rowCount } = await user.query(sql);
      await user.query('rollback');
      if (at === 0) expect(rowCount).toBe(rows);
    }
});

test('inserts and upserts rows of its own shards, and refuses those of others', async () => {
  const upsert = `insert into docs values ($1, '[3,2,1]')
    on conflict (id) do update set embedding = excluded.embedding`;
  await user.query('begin');
  for (const key of [keyOf(0), keyOf(2, 1)]) await user.query(upsert, [key]);
  await user.query(`create procedure pg_temp.put(text) language plpgsql as $$
    begin ${upsert.replace('on conflict', 'ON  CONFLICT')}; end $$`);
  await user.query('call pg_temp.put($1)', [keyOf(0)]);
  await expect(user.query(`update docs set metadata = '{}'`)).rejects.toMatchObject({ code: 'PQ023' });
  await user.query('rollback');
  await expect(user.query(upsert, [keyOf(1)])).rejects.toMatchObject({ code: 'PQ021' });
});
