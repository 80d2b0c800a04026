/**
 * Rows on a node that does not hold their shard. They must reach the replicas, and are then deleted on this node. No
 * other node or reader may lose anything.
 */
import { afterAll, beforeAll, expect, test } from '@jest/globals';
import { switchShard } from '#core/rebalancing/moves/move.ts';
import { eventually } from '#testing/wait.ts';
import { listen } from '../changelog/change-listener.ts';
import { shardedCluster, createSharded, untilPlaced, type ShardedCluster } from './sharded.ts';
import { moveOnce, movingOptions } from './moving.ts';

let cluster: ShardedCluster;
beforeAll(async () => {
  cluster = await shardedCluster({ originPrivileges: true });
});
afterAll(async () => cluster?.[Symbol.asyncDispose]());

const given = (collection: string) => ({ collection, shard: 0, from: 'n1', to: 'n3' });
const count = async (at: number, table: string): Promise<number> =>
  (await cluster.clients[at]!.query(`select from ${table}`)).rows.length;

test("cleaning is no deletion of a user: users' triggers are not fired", async () => {
  const { clients, gateway } = cluster;
  await createSharded(cluster, 'parents', { shards: 1 });
  const body = { dimension: 3, shards: 1 };
  expect((await gateway.send('PUT', '/v1/collections/notes', { body })).status).toBe(201);
  for (const client of clients)
    await client.query(
      `create function drop_notes() returns trigger language plpgsql as $$ begin delete from notes
        where id = old.id; return null; end $$;
       create trigger drop_notes after delete on parents for each row execute function drop_notes()`,
    );
  await clients[0]!.query(
    `insert into parents values ('k', '[1,2,3]'); insert into notes values ('k', '[1,2,3]')`,
  );
  const notes = () => Promise.all(clients.map((_, at) => count(at, 'notes')));
  await eventually('all have the note', async () => (await notes()).join() === '1,1,1,1');
  await untilPlaced(cluster, 'parents');
  await moveOnce(cluster, given('parents'));
  await untilPlaced(cluster, 'parents');
  expect(await notes()).toEqual([1, 1, 1, 1]);
});

test('a row that a foreign key names keeps neither its shard nor any other from being cleaned away', async () => {
  const { clients } = cluster;
  for (const name of ['named', 'other']) {
    await createSharded(cluster, name, { shards: 1 });
    await clients[0]!.query(`insert into ${name} values ('k', '[1,2,3]')`);
  }
  await clients[0]!.query(
    `create table links (doc text references named (id)); insert into links values ('k')`,
  );
  for (const name of ['named', 'other']) {
    await untilPlaced(cluster, name);
    await switchShard(movingOptions(cluster, given(name)));
  }
  for (const name of ['named', 'other'])
    await eventually(`${name} is cleaned`, async () => (await count(0, name)) === 0);
});

test('a deep verification finds rows that were written with triggers off, and sends them to the replicas', async () => {
  const { clients, gateway } = cluster;
  await createSharded(cluster, 'hidden', { shards: 1 });
  const keys = 1000; // exactly one page
  await clients[2]!.query(
    `begin; set local pgquorum.apply = 'on';
      insert into hidden select 'k' || i, '[1,2,3]' from generate_series(1, ${keys}) i; commit`,
  );
  const asked = await gateway.send('POST', '/v1/verify', {
    body: { collection: 'hidden', deep: true, repair: 'merge' },
  });
  const { id } = (asked.body as { job: { id: string } }).job;
  expect(await cluster.finished(id)).toMatchObject({ state: 'done' });
  expect([await count(0, 'hidden'), await count(1, 'hidden')]).toEqual([keys, keys]);
  await untilPlaced(cluster, 'hidden');
});

test('who follows the changes is told of an update whose row has moved away since, with its shard', async () => {
  const { clients, gateway } = cluster;
  const base = `http://127.0.0.1:${gateway.gateway.httpPort}`;
  await createSharded(cluster, 'docs', { shards: 1, dimension: 1000 });
  const vector = `[${Array.from({ length: 1000 }, (_, at) => Math.sin(at)).join(',')}]`;
  const listener = await listen(base);
  await clients[0]!.query(`insert into docs values ('k', $1, '{"at": 1}')`, [vector]);
  await eventually('the insert is reported', () => listener.keys.includes('k'));
  const { last } = listener;
  await listener.close();
  // This update leaves the embedding unchanged, so its WAL record does not contain the embedding.
  await clients[0]!.query(`update docs set metadata = '{"at": 2}' where id = 'k'`);
  await untilPlaced(cluster, 'docs');
  await moveOnce(cluster, given('docs'));
  await untilPlaced(cluster, 'docs');
  await clients[1]!.query(`insert into docs values ('later', $1, '{}')`, [vector]);
  await using again = await listen(base, { from: last });
  await eventually('what came later is reported', () => again.keys.includes('later'));
  // The update is in the log of another node, so it may arrive after that.
  await eventually('the update is reported', () => again.keys.includes('k'));
  expect(again.changes.filter(({ key }) => key === 'k').map(({ row }) => row?.['metadata'])).toContainEqual({
    at: 2,
  });
});
