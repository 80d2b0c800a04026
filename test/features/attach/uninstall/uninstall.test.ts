/** `pgquorum uninstall` on one cluster: first what it refuses, then what it leaves. */
import { afterAll, beforeAll, expect, test } from '@jest/globals';
import { openCluster } from '#core/membership/startup/open-cluster.pg.ts';
import { uninstall, type UninstallOptions } from '#features/attach/uninstall/uninstall.pg.ts';
import { archiveSlot } from '#core/model/names.ts';
import { eventually } from '#testing/wait.ts';
import { attachAll, rowsOf } from '../attaching.ts';
import { startCluster, type Cluster } from '../../../harness/cluster.ts';
import { blockWith, traces } from './pages.ts';

let cluster: Cluster;

const options = () => ({ nodes: cluster.numbered.map(({ address }) => address), cluster: cluster.name });
const run = (more: Partial<UninstallOptions> = {}) => uninstall({ ...options(), waitMs: 120_000, ...more });
const refused = (reason: string, text: string) => ({
  code: 'uninstall_refused',
  extra: { reason },
  detail: expect.stringContaining(text),
});

beforeAll(async () => {
  cluster = await startCluster({ count: 2, started: 'nodes' });
  await cluster.create('shop', {
    conflicts: { strategy: 'crdt', crdt: { views: 'g-counter' } },
  });
  await cluster.everywhere('create table orders (id integer primary key, note text)');
  cluster.edges.startAll();
  await attachAll(cluster, 'orders', { table: 'public.orders' });
  await cluster.edges.stop();
  await cluster.query(0, `insert into shop (id) values ('a')`);
  await cluster.query(0, `select pgquorum.counter_add('shop', 'a', 'views', 7)`);
  await cluster.query(0, `insert into orders values (1, 'loses')`);
  await cluster.query(1, `insert into orders values (1, 'wins')`);
});
afterAll(() => cluster[Symbol.asyncDispose]());

test('it refuses while changes have not arrived, and while a node is down', async () => {
  await expect(run({ waitMs: 0 })).rejects.toMatchObject(refused('behind', 'that a replicator runs'));
  const [first, second] = options().nodes;
  const nodes = [first!, { ...second!, url: 'postgres://nobody@127.0.0.1:1/none' }];
  await expect(run({ nodes })).rejects.toMatchObject(refused('unreachable', 'node n2'));
});

test('it refuses while a job has not ended, or a table is not replicated', async () => {
  await cluster.query(
    1,
    `insert into pgquorum.job (kind, arguments, progress) values ('attach', '{}', '{}')`,
  );
  await expect(run({ waitMs: 0 })).rejects.toMatchObject(refused('busy', 'wait for it, or cancel it'));
  await cluster.query(1, 'delete from pgquorum.job; alter table orders rename to old');
  await expect(run({ waitMs: 0 })).rejects.toMatchObject(refused('table_changed', 'rename it back'));
  await cluster.query(1, 'alter table old rename to orders');
});

test('it refuses if rows differ, or if it would drop objects of users', async () => {
  cluster.edges.startAll();
  await cluster.edges.applied();
  const behindItsBack = (note: string) =>
    cluster.query(1, `set local pgquorum.apply = 'on'; update orders set note = '${note}'`);
  await behindItsBack('differs');
  await expect(run()).rejects.toMatchObject(refused('rows', 'repair them'));
  await behindItsBack('wins');

  await cluster.query(
    1,
    `create view views as select pgquorum.crdt_get('shop', 'a'); create table pgquorum.mine ()`,
  );
  await expect(run({ force: true })).rejects.toMatchObject(
    refused('dependents', ': rule _RETURN on view views, table pgquorum.mine;'),
  );
  await cluster.query(1, 'drop view views; drop table pgquorum.mine');
});

test('it refuses if several nodes are written, and opens them again', async () => {
  const onStep = async (step: string) => {
    if (!step.startsWith('closing')) return;
    for (const place of [0, 1]) await cluster.query(place, `insert into orders values (${10 + place})`);
  };
  await expect(run({ onStep })).rejects.toMatchObject(refused('writes', 'write on n1 and n2'));
  for (const place of [0, 1]) await cluster.query(place, `delete from orders where id = ${10 + place}`);
});

test('a dry run changes nothing, and the real one leaves plain tables with all that users wrote', async () => {
  const slot = archiveSlot(cluster.name, cluster.numbered[0]!.number, 'ab');
  await cluster.query(0, `select pg_create_logical_replication_slot($1, 'pgoutput')`, [slot]);
  await cluster.everywhere('create table orders_losers ()');
  const before = await traces(cluster.nodes[0]!);
  const planned = await run({ dryRun: true });
  expect((await traces(cluster.nodes[0]!)).toSorted()).toEqual(before.toSorted());

  // A write commits after uninstall has compared the nodes. Replication resumes only when uninstall begins to wait for
  // it (the drain), which a new heartbeat shows.
  const heartbeat = async () =>
    JSON.stringify(await cluster.query(1, 'select at::text from pgquorum.heartbeat'));
  let resuming: Promise<void> | undefined;
  const onStep = async (step: string) => {
    if (step.startsWith('closing')) {
      await cluster.edges.stop();
      await cluster.query(1, 'insert into orders select generate_series(2, 2000)');
      const last = await heartbeat();
      resuming = eventually('a drain begins', async () => (await heartbeat()) !== last).then(() =>
        cluster.edges.startAll(),
      );
      resuming.catch(() => undefined); // it is awaited below
    }
    if (step === 'removing pgquorum from n2')
      await expect(cluster.query(1, 'insert into orders values (0)')).rejects.toMatchObject({
        code: 'PQ013',
      });
  };
  const report = await run({ onStep });
  expect(report).toEqual({ ...planned, written: ['n2'] });
  expect(report.databases[1]!.kept.map(({ table }) => table)).toEqual([
    '"public"."orders_losers2"',
    '"public"."shop_fields"',
  ]);
  for (const [place, server] of cluster.nodes.entries()) {
    expect(await traces(server)).toEqual([]);
    expect(await rowsOf(cluster, place, 'orders')).toHaveLength(2000);
    expect(await cluster.query(place, 'select id, note from orders_losers2')).toEqual([
      { id: 1, note: 'loses' },
    ]);
    expect(await cluster.query(place, 'select * from shop_fields')).toEqual([
      { id: 'a', crdt: { views: 7 } },
    ]);
    await cluster.query(place, `delete from orders; update shop set metadata = '{}'`);
  }
  await resuming;
});

test('a process that starts afterwards initializes no cluster, until the statement of the page allows it', async () => {
  await cluster.edges.stop();
  const open = () => openCluster({ ...options(), log: 'wal' });
  await expect(open()).rejects.toMatchObject({ code: 'uninstalled' });
  expect(await traces(cluster.nodes[0]!)).toEqual([]);
  for (const [place, { url }] of cluster.nodes.entries()) {
    const database = `database ${new URL(url).pathname.slice(1)}`;
    await cluster.query(place, blockWith('leaving', 'alter role').replace('database pgquorum', database));
  }
  expect((await open()).nodes).toHaveLength(2);
});

test('the dry run names the collections that lose their vector index', async () => {
  await using other = await startCluster({ count: 1, started: 'nodes' });
  await other.create('beside', { index: { type: 'async' } });
  await other.create('on_table', { index: { type: 'hnsw', m: 16, efConstruction: 64 } });
  const nodes = other.numbered.map(({ address }) => address);
  const { losingIndex } = await uninstall({ nodes, cluster: other.name, dryRun: true });
  expect(losingIndex).toEqual([{ collection: 'beside', isAttached: false }]);
});
