/** When decisions are finished and forgotten, and how lost parts are redone. crashes.test.ts kills processes. */
import { afterAll, beforeAll, expect, test } from '@jest/globals';
import { shardOf } from '#core/model/placement/partitioning.ts';
import { testDefinition } from '#testing/definition.ts';
import { query } from '#testing/query.pg.ts';
import { eventually } from '#testing/wait.ts';
import { shardedCluster, createSharded, type ShardedCluster } from '../../shards/sharded.ts';

let cluster: ShardedCluster;

beforeAll(async () => {
  cluster = await shardedCluster({ count: 2, env: { PGQUORUM_HEARTBEAT_INTERVAL_MS: '200' } });
  for (const name of ['parts', 'more', 'dropped'])
    await createSharded(cluster, name, { replicationFactor: 1 });
  await createSharded(cluster, 'pairs');
});
afterAll(async () => {
  await cluster?.[Symbol.asyncDispose]();
});

const sql = (place: number, text: string, values: unknown[] = []) =>
  query({ url: cluster.nodes[place]!.superUrl }, text, values);

let keys = 0;
function keyOn(place: number): string {
  while (shardOf(`k${++keys}`, testDefinition) % 2 !== place);
  return `k${keys}`;
}

/** Commits the rows, and one more on each of two nodes to force a two-phase commit. Returns the transaction's uuid. */
const commit = (rows: readonly (readonly [collection: string, id: string])[]): Promise<string> =>
  eventually('the transaction commits', async () => {
    const operations = [...rows, ['parts', keyOn(0)], ['parts', keyOn(1)]].map(([collection, id]) => ({
      op: 'upsert',
      collection,
      vectors: [{ id, embedding: [1, 2, 3], metadata: { name: id } }],
    }));
    // At QUORUM, the commit would wait for the replica that a test holds back.
    const { status, body } = await cluster.gateway.send('POST', '/v1/transactions/run?consistency=one', {
      body: { operations },
    });
    return status === 200 && (body as { id: string }).id.split('.')[0]!;
  });

const decision = 'select from pgquorum.transaction_decision where id = $1';
const isFinished = async (id: string) => (await sql(0, `${decision} and is_finished`, [id])).length === 1;

/** Backdates the finished decision, and waits until it is deleted. */
const untilForgotten = (id: string) =>
  eventually('the decision is forgotten', async () => {
    const age = `update pgquorum.transaction_decision set finished_index = case when is_finished then 0 end
      where id = $1 returning 1`;
    return [...(await sql(0, age, [id])), ...(await sql(1, age, [id]))].length === 0;
  });

/** Removes the rows and the transaction's marker from n2, as if n2 had never committed them. */
const lose = (id: string, rows: readonly (readonly [string, string])[], then = '') =>
  sql(
    1,
    `begin; set local session_replication_role = replica; set local pgquorum.apply = on;
     ${rows.map(([table, key]) => `delete from ${table} where id = '${key}';`).join('')}
     ${rows.map(([table, key]) => `delete from pgquorum.version_${table} where id = '${key}';`).join('')}
     delete from pgquorum.transaction_marker where id = '${id}'; ${then}; commit`,
  );

const untilFinished = (id: string) => eventually('the transaction is finished', () => isFinished(id));

test('a transaction is finished only when the replicas have its rows', async () => {
  const key = keyOn(0);
  const user = cluster.clients[1]!;
  await user.query(`begin; insert into pairs (id, embedding) values ('${key}', '[0,0,1]')`);
  await using laterUser = await cluster.session(1);
  let id: string;
  try {
    id = await commit([['pairs', key]]);
    // Moves the decision into the future. Otherwise the replicator would stop waiting for the replica after a minute.
    const young = `update pgquorum.transaction_decision set stored_at = now() + interval '1 hour' where id = $1
      returning 1`;
    for (const place of [0, 1])
      await eventually('the node has the decision', async () => (await sql(place, young, [id])).length === 1);
    // When a later transaction is finished, the replicator must have checked the first one too.
    await untilFinished(await commit([]));
    expect(await isFinished(id)).toBe(false);
    // A later change that stays parked must not hold up the transaction.
    const later = keyOn(0);
    await laterUser.query(`begin; insert into pairs (id) values ('${later}')`);
    await sql(0, 'insert into pairs (id) values ($1)', [later]);
    const parked = 'select from pgquorum.parked where key = $1';
    await eventually('it is parked', async () => (await sql(1, parked, [later])).length === 1);
  } finally {
    await user.query('rollback');
  }
  await untilFinished(id);
});

test('a lost part is redone in one transaction before it is forgotten, without a dropped collection', async () => {
  const key = keyOn(1);
  const rows = ['parts', 'more', 'dropped'].map((table) => [table, key] as const);
  const id = await commit(rows);
  await lose(id, rows);
  expect((await cluster.gateway.send('DELETE', '/v1/collections/dropped')).status).toBeLessThan(300);
  await untilForgotten(id);
  const written = await sql(
    1,
    `select xmin::text from parts where id = $1 union all select xmin::text from more where id = $1
     union all select xmin::text from pgquorum.transaction_marker where id = $2 and is_committed`,
    [key, id],
  );
  expect(written).toHaveLength(3);
  expect(new Set(written.map((row) => JSON.stringify(row))).size).toBe(1);
});

test('rows of a lost part that a constraint refuses are parked, and written when it allows them', async () => {
  const key = keyOn(1);
  const other = keyOn(1);
  const id = await commit([['more', key]]);
  await sql(1, `create unique index one_name on more ((metadata ->> 'name'))`);
  await lose(id, [['more', key]], `insert into more values ('${other}', '[1,2,3]', '{"name": "${key}"}')`);
  await untilForgotten(id);
  await sql(1, 'drop index one_name');
  const arrived = `select from more where id = $1 union all select from pgquorum.dead_letter where key = $1`;
  await eventually('the row is written', async () => (await sql(1, arrived, [key])).length === 1);
});

test('a lost part is redone with the rows that its triggers have written', async () => {
  const key = keyOn(1);
  const other = keyOn(1);
  await sql(
    1,
    `create function copy_row() returns trigger language plpgsql as $$ begin
       insert into public.more values (new.id); insert into public.parts values ('${other}'); return null; end $$;
     create constraint trigger copy_row after insert on parts initially deferred
       for each row when (new.id = '${key}') execute function copy_row()`,
  );
  const id = await commit([['parts', key]]);
  await lose(
    id,
    [
      ['parts', key],
      ['parts', other],
      ['more', key],
    ],
    'drop function copy_row cascade',
  );
  await untilForgotten(id);
  const written = 'select from parts where id in ($1, $2) union all select from more where id = $1';
  expect(await sql(1, written, [key, other])).toHaveLength(3);
});
