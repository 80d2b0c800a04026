/** A restored node counts before it knows that it was restored. The other node has increments that it has lost. */
import { afterAll, beforeAll, expect, test } from '@jest/globals';
import { OriginCatalog, readStates } from '#core/changelog/index.pg.ts';
import { finishRenumbering, startRenumbering } from '#core/membership/identity/renumber.pg.ts';
import { ApplySession, applyTransaction } from '#core/replication/index.pg.ts';
import { attachAll } from '../features/attach/attaching.ts';
import { startCluster, type Cluster } from '../harness/cluster.ts';
import { copyFolder } from './copies.ts';

let cluster: Cluster;
/** How the deliveries to the unconfirmed node have ended, by key. */
const deliveries: Record<string, string> = {};
const repairs: string[] = [];
const keys = ['lost', 'written', 'both', 'neither'];

/** Sends the state of a key to the other node, as a gateway or a repair does. */
async function deliver(
  from: number,
  collection: string,
  key: string,
  kind: 'delivery' | 'copy' = 'delivery',
): Promise<void> {
  await using client = await cluster.session(from);
  const catalog = new OriginCatalog(client);
  await catalog.reload();
  const states = await readStates(client, catalog.find(collection)!, [[key]], { requests: 'latest' });
  const node = cluster.numbered[1 - from]!.address;
  const session = await ApplySession.open({ node, application: 'test', originName: null });
  await using _ = { [Symbol.asyncDispose]: () => session.close() };
  await applyTransaction(session, {
    kind,
    mayLackData: false,
    changes: [...states.values()],
    ifDropped: 'refuse',
    lockTimeoutMs: 30_000,
    sendStatements: () => Promise.resolve(),
  });
}

const outcomeOf = (delivery: Promise<void>): Promise<string> =>
  delivery.then(
    () => 'merged',
    (cause: { code: string }) => cause.code,
  );

const count = (amount: number, ids: string) =>
  cluster.query(
    0,
    `update tally set n = n + ${amount} where id ~ '${ids}';
    select pgquorum.crdt_change('docs', 'k', '{"hits": {"increment": ${amount}}, "stock": {"decrement": ${amount}},
      "tags": {"add": ${amount}}, "last": {"set": ${amount}}}', r) from unnest(array[null, gen_random_uuid()]) r`,
  );

beforeAll(async () => {
  const crdt = { hits: 'g-counter', stock: 'pn-counter', tags: 'or-set', last: 'lww-register' } as const;
  const collections = { docs: { conflicts: { strategy: 'crdt', crdt } } } as const;
  cluster = await startCluster({ count: 2, servers: true, started: 'nodes', collections });
  await cluster.everywhere('create table tally (id text primary key, n int not null default 0)');
  cluster.edges.startAll();
  await attachAll(cluster, 'tally', { table: 'public.tally', conflicts: { counters: ['n'] } });
  await cluster.query(0, 'insert into tally select unnest($1::text[])', [[...keys, 'early']]);
  await cluster.query(0, `insert into docs values ('k', '[1,2,3]')`);
  await count(1, '.');
  await cluster.edges.applied();
  await cluster.edges.stop();

  const server = cluster.servers[0]!;
  const backup = `${server.dataDir}-backup`;
  // The backup has unconfirmed increments, which the lost history confirms and continues.
  await server.stop();
  await server.start();
  await cluster.query(
    0,
    `insert into tally values ('new', 5); update tally set n = n + 20 where id ~ 'new|early'`,
  );
  await server.stop();
  await copyFolder(server.dataDir, backup);
  await server.start();
  await cluster.query(0, `update tally set n = n + 3 where id = 'early'`);
  await cluster.query(0, 'update pgquorum.node set started = pg_postmaster_start_time()');
  await cluster.query(0, 'select pgquorum.advance_dot(1000), pgquorum.fill_number_cache()');
  await count(10, 'lost|both|early');
  for (const key of ['lost', 'both', 'early', 'new']) await deliver(0, 'tally', key);
  await cluster.query(0, `insert into docs values ('twice', '[1,1,1]')`);
  for (const key of ['k', 'twice']) await deliver(0, 'docs', key);
  await server.stop();
  await copyFolder(backup, server.dataDir);
  await server.start();

  await count(100, 'written|both|early');
  await cluster.query(0, `select pgquorum.crdt_change('docs', 'k', '{"tags": {"remove": 1}}')`);
  await cluster.query(1, 'update tally set n = n + 1000');
  for (const key of keys) deliveries[key] = await outcomeOf(deliver(1, 'tally', key));
  repairs.push(await outcomeOf(deliver(1, 'docs', 'twice', 'copy')));
  repairs.push(await outcomeOf(deliver(1, 'tally', 'written', 'copy')));
  await cluster.query(0, `insert into docs values ('twice', '[2,2,2]')`);

  const { name, number, spare, address } = cluster.numbered[0]!;
  const client = await cluster.session(0);
  const own = { name, number, spare, zone: address.zone };
  await startRenumbering(client, own, { number: spare!, former: [], reason: 'it was restored' });
  await cluster.query(
    0,
    `select pgquorum.fill_number_cache(); update docs set embedding = '[3,3,3]' where id = 'twice';
    select pgquorum.counter_add('docs', 'twice', 'hits', 7)`,
  );
  await finishRenumbering(client, new AbortController().signal, () => Promise.resolve());
});
afterAll(() => cluster[Symbol.asyncDispose]());

test('counters are exact although a gateway has sent rows to the restored node', async () => {
  for (const key of keys) await deliver(0, 'tally', key);
  expect(
    await cluster.query(1, 'select json_object_agg(id, n) as sums from tally where id = any($1)', [keys]),
  ).toEqual([{ sums: { lost: 1011, written: 1101, both: 1111, neither: 1001 } }]);
  const refused = 'node_unreachable';
  expect(deliveries).toEqual({ lost: refused, written: refused, both: refused, neither: 'merged' });
});

test('increments count once if the backup was made before the node was confirmed', async () => {
  for (const key of ['early', 'new']) await deliver(0, 'tally', key);
  const sql = `select n from tally where id in ('early', 'new') order by id`;
  expect(await cluster.query(1, sql)).toEqual([{ n: 1134 }, { n: 1025 }]);
});

test('CRDT fields keep the operations of both histories', async () => {
  await deliver(0, 'docs', 'k');
  await deliver(1, 'docs', 'k');
  const rows = [{ fields: { hits: 222, stock: -222, tags: [10, 100], last: 100 } }];
  expect(await cluster.everywhere(`select pgquorum.crdt_get('docs', 'k') as fields`)).toEqual([rows, rows]);
});

test('a repair waits for the confirmation, whichever side has a counter that may be used twice', () => {
  expect(repairs).toEqual(['node_unreachable', 'node_unreachable']);
});

test('a row that is written before and during the renumbering keeps no counter of the old number', async () => {
  await deliver(0, 'docs', 'twice');
  const sql = `select pgquorum.crdt_get('docs', id) -> 'hits' as hits, clock ? $1 as "hasOldNumber"
    from pgquorum.version_docs where id = 'twice'`;
  expect(await cluster.query(1, sql, [cluster.numbered[0]!.number])).toEqual([
    { hits: 7, hasOldNumber: false },
  ]);
});
