/** The sessions of the port while the writer moves or fails. Each node has its own region, with a gateway. */
import { afterAll, beforeAll, beforeEach, expect, test } from '@jest/globals';
import { eventually, longWait } from '#testing/wait.ts';
import { startCluster, type Cluster } from '../harness/cluster.ts';
import { stopLog } from '../harness/faults/database.ts';
import { createPortRole, portUrl, sqlPortEnv, writerPlace } from '../harness/sql-port.ts';
import { asApp, migrationRole, prepareForMigrations } from '../schemas/application.ts';
import { dismissLate, has, moveTo } from '../writer/writer.ts';
import { Wire } from './wire.ts';

let cluster: Cluster;

beforeAll(async () => {
  cluster = await startCluster({
    servers: true,
    originPrivileges: true,
    regions: true,
    gateways: 2,
    collections: ['docs'],
    env: { ...sqlPortEnv, PGQUORUM_FAILURE_TIMEOUT_MS: '10000' },
    tuning: { sqlCommitLateMs: 200, sqlLoginWaitMs: longWait.withinMs },
  });
  await createPortRole(cluster);
});
beforeEach(async () => {
  await cluster.ready();
  await moveTo(cluster, 0);
});
afterAll(() => cluster?.[Symbol.asyncDispose]());

const insert = (id: string): string => `insert into docs (id) values ('${id}')`;
const lastWordOf = async (wire: Wire): Promise<string | undefined> => (await wire.closed()).at(-1);

test('a move ends all sessions, also those whose transactions would hold it up', async () => {
  using idle = await Wire.open(portUrl(cluster, { gateway: 1 }));
  using open = await Wire.open(portUrl(cluster));
  using running = await Wire.open(portUrl(cluster));
  await using near = await cluster.session(portUrl(cluster, { route: 'nearest' }));
  await open.query(`begin; ${insert('open')}`).upTo('ready T');
  await running
    .query(`do $$ begin ${insert('running')}; raise notice 'begun'; perform pg_sleep(600); end $$`)
    .upTo('00000');
  await moveTo(cluster, 1);
  expect(await Promise.all([idle, open, running].map(lastWordOf))).toEqual(['57P01', '57P01', '08007']);
  expect(await writerPlace(cluster)).toBe(1);
  expect((await near.query(`select from docs where id in ('open', 'running')`)).rows).toEqual([]);
});

test('a login takes two round trips to the writer', async () => {
  using wire = Wire.begin(portUrl(cluster, { gateway: 1 }), { application_name: 'counted' });
  await wire.upTo('ready I');
  expect(cluster.regions.traffic({ application: /^counted$/ }).roundTrips).toBe(2);
});

test('clients that count in one row lose nothing in moves, and leave no conflict', async () => {
  await cluster.query(0, `insert into docs (id, metadata) values ('count', '{"n": 0}')`);
  const add = `update docs set metadata = jsonb_build_object('n', (metadata -> 'n')::int + 1) where id = 'count'
    returning metadata -> 'n' as n`;
  const seen: number[] = [];
  const stop = new AbortController();
  const count = async (gateway: number): Promise<void> => {
    while (!stop.signal.aborted)
      try {
        await using session = await cluster.session(portUrl(cluster, { gateway }));
        while (!stop.signal.aborted) seen.push((await session.query<{ n: number }>(add)).rows[0]!.n);
      } catch (cause) {
        if (!/terminat|no longer the writer|not queryable/.test(String(cause))) throw cause;
      }
  };
  const move = async (): Promise<void> => {
    for (const place of [1, 2, 0]) {
      await moveTo(cluster, place);
      const before = seen.length;
      await eventually('the clients go on', () => seen.length > before + 10);
    }
  };
  await Promise.all([count(0), count(1), move().finally(() => stop.abort())]);
  expect(new Set(seen).size).toBe(seen.length);
  await cluster.converged('docs');
  expect((await cluster.everywhere('select key from pgquorum.conflict')).flat()).toEqual([]);
});

test('a writer that crashes releases no held answer, and the next one has what was acknowledged', async () => {
  using wire = await Wire.open(portUrl(cluster, { gateway: 1 }));
  await (await cluster.session(2)).query('begin; lock pgquorum.progress in exclusive mode');
  await wire.query(`set synchronous_commit = off; ${insert('acknowledged')}`).upTo('ready I');
  await wire.query(`set pgquorum.consistency = 'all'; ${insert('held')}`).upTo('PQ070');
  await cluster.servers[0]!.kill9();
  await cluster.endUsers();
  expect(await wire.closed()).toEqual(['08007']);
  using next = await Wire.open(portUrl(cluster));
  expect(await next.query(`select from docs where id = 'acknowledged'`).upTo('ready I')).toContain('row');
  expect(await next.query(insert('after the crash')).upTo('ready I')).toContain('INSERT 0 1');
  await cluster.servers[0]!.start();
});

test('a writer that is cut off with its gateway loses its sessions, and new ones wait for the next', async () => {
  using locking = await Wire.open(portUrl(cluster));
  using writing = await Wire.open(portUrl(cluster));
  await locking.query('select pg_advisory_lock(7)').upTo('ready I');
  cluster.regions.cutOff('n1');
  writing.query(insert('late'));
  expect(await Promise.all([locking, writing].map(lastWordOf))).toEqual(['57P01', '08007']);
  expect(writing.seen).not.toContain('INSERT 0 1');
  await cluster.query(0, 'select pg_advisory_xact_lock(7)');

  using waiting = Wire.begin(portUrl(cluster));
  const next = await writerPlace(cluster, 1);
  expect(await has(cluster, next, 'late')).toBe(false);
  expect(waiting.seen).toEqual([]);

  cluster.regions.reconnect();
  for (const link of cluster.regions.linksOf('n1')) link.reset();
  await waiting.upTo('ready I');
  expect(await waiting.query(`select from pgquorum.node where name <> 'n1'`).upTo('ready I')).toContain(
    'row',
  );
  await eventually('the commit that was never acknowledged arrives', () => has(cluster, next, 'late'));
  await dismissLate(cluster);
});

test('commits go on if the writer fails after a migration that only one other node has', async () => {
  for (const [place, node] of cluster.nodes.entries()) {
    await prepareForMigrations(node);
    await cluster.asSuper(place, `create schema shop authorization ${migrationRole}`);
  }
  await cluster.insist('POST', '/v1/schema-changes', { schemas: ['shop'], node: 'n1' });
  await asApp(cluster, 0, 'create table shop.items (id int primary key)');
  await cluster.caughtUp();
  await stopLog(cluster.servers[0]!, cluster.servers[2]!);
  for (const sql of [
    'insert into shop.items values (1)',
    'alter table shop.items add price int default 5; insert into shop.items values (2, 6)',
    'create table shop.tags (id int primary key); insert into shop.tags values (1)',
  ])
    await asApp(cluster, 0, sql);
  await cluster.query(0, 'call pgquorum.await_replicas(timeout_ms => 120000)');
  await cluster.servers[0]!.kill9();
  using wire = await Wire.open(portUrl(cluster, { gateway: 1 }));
  expect(await wire.query('insert into shop.items values (3, 7)').upTo('ready I')).toContain('INSERT 0 1');
  const hasAll = async (place: number): Promise<boolean> => {
    const sql = 'select array(select price from shop.items order by id) as prices from shop.tags';
    expect(await asApp(cluster, place, sql)).toEqual([{ prices: [5, 6, 7] }]);
    return true;
  };
  await eventually('the third node has all rows', () => hasAll(2), longWait);
  // The log of the old writer now brings a row of the table as it was before.
  await cluster.servers[0]!.start();
  await cluster.caughtUp();
  await cluster.healthy(longWait);
  for (const place of cluster.places) await hasAll(place);
});

test('commits go on if another node fails after a migration that only the writer has', async () => {
  await asApp(cluster, 1, 'create table shop.bins (id int primary key)');
  await cluster.caughtUp();
  await stopLog(cluster.servers[1]!, cluster.servers[2]!);
  await asApp(cluster, 1, 'alter table shop.bins add size int; insert into shop.bins values (1, 1)');
  await cluster.query(1, 'call pgquorum.await_replicas(timeout_ms => 120000)');
  await cluster.servers[1]!.kill9();
  using wire = await Wire.open(portUrl(cluster));
  wire.query('insert into shop.bins values (2, 2)');
  await eventually(
    'the third node has both rows',
    async () => (await asApp(cluster, 2, 'select from shop.bins where size = id')).length === 2,
  );
  expect(await wire.upTo('ready I')).toContain('INSERT 0 1');
});
