/** The control plane on real servers, with one replicator process for each node, while nodes and leaders fail. */
import { afterAll, beforeAll, expect, test } from '@jest/globals';
import { freshNodes } from '#testing/fresh-nodes.pg.ts';
import { startCluster, type Cluster } from '../harness/cluster.ts';
import type { Program } from '../harness/program.ts';
import { untilHealthy } from '../health/health-fixture.ts';
import { type TestGateway } from '../support/gateway-fixture.ts';
import { eventually, longWait } from '#testing/wait.ts';
import { withConnection } from '#core/postgres/connect.pg.ts';
import { readMemberStatus } from '#core/topology/control/tables.pg.ts';
import { query } from '#testing/query.pg.ts';

const places = [0, 1, 2];
let cluster: Cluster;
let replicators: readonly Program[];
let gateway: TestGateway;

beforeAll(async () => {
  cluster = await startCluster({
    servers: true,
    replicators: 'each',
    children: 'replicators',
    // With this low threshold, a node that was down catches up from a Raft snapshot.
    replicatorEnv: { PGQUORUM_SNAPSHOT_THRESHOLD: '2' },
  });
  ({ gateway, replicators } = cluster);
});

afterAll(() => cluster?.[Symbol.asyncDispose]());

/** Waits until these nodes agree on a leader among them, and returns the index of the leader. */
const leaderOf = (among: readonly number[]): Promise<number> =>
  eventually(
    'they have a leader',
    async () => {
      const views = await Promise.all(
        among.map((place) =>
          withConnection(cluster.servers[place]!, { application: 'a test' }, readMemberStatus),
        ),
      );
      return among.find((place) => views.every((view) => view!.isRunning && view!.leader === place + 1));
    },
    { everyMs: 250 },
  );

const path = (name: string): string => `/v1/collections/${name}`;
const put = (name: string, dimension = 3) =>
  gateway.send('PUT', path(name), { body: { dimension, shards: 4 } });
const write = (name: string, id: string, level = 'one') =>
  gateway.send('POST', `${path(name)}/vectors?consistency=${level}`, {
    body: { vectors: [{ id, embedding: [1, 2, 3] }] },
  });
const idsOn = async (place: number, table: string): Promise<string[]> =>
  (await gateway.sql<{ id: string }>(place, `select id from ${table} order by id`)).map(({ id }) => id);
const settles = (table: string, ids: readonly string[]) =>
  eventually(`${table} has ${ids.join()} on all nodes`, async () => {
    expect(await Promise.all(places.map((place) => idsOn(place, table)))).toEqual(places.map(() => ids));
    return true;
  });
const histories = () =>
  eventually('all nodes have the same history', async () => {
    const all = await Promise.all(
      places.map((place) =>
        gateway.sql<{ what: string }>(place, 'select * from pgquorum.topology_history order by index'),
      ),
    );
    expect(all).toEqual(places.map(() => all[0]));
    return all[0]!.map(({ what }) => what);
  });

test('collections come, change and go while a node is down, and its late changes enter no new one', async () => {
  for (const name of ['reborn', 'gone', 'changed']) expect(await put(name)).toMatchObject({ status: 201 });
  await leaderOf(places);
  // Stop the replicators of n1 and n2, so that the next rows are not replicated before n3 goes down.
  for (const replicator of replicators.slice(0, 2)) await replicator.stop();
  for (const name of ['reborn', 'gone', 'changed'])
    await gateway.sql(2, `insert into ${name} (id) values ('late')`);
  await cluster.servers[2]!.kill9();
  await Promise.all(replicators.slice(0, 2).map((replicator) => replicator.start()));
  await leaderOf([0, 1]);

  for (const name of ['reborn', 'gone'])
    expect(await gateway.send('DELETE', path(name))).toMatchObject({ status: 204 });
  for (const name of ['reborn', 'fresh']) {
    expect(await put(name)).toMatchObject({ status: 201 });
    expect(await write(name, 'new', 'quorum')).toMatchObject({ status: 200 });
  }
  const body = { conflicts: { strategy: 'vector-clock' } };
  expect(await gateway.send('PATCH', path('changed'), { body })).toMatchObject({ status: 200 });

  // The server of n3 comes back without its replicator, so it does not learn of the decisions. The gateway must not
  // write into the old table on n3, because such a write would be lost.
  await replicators[2]!.kill();
  await cluster.servers[2]!.start();
  await eventually('the gateway reaches n3', async () => {
    const { items } = (await gateway.send('GET', '/v1/cluster/nodes')).body as {
      items: { breaker: string }[];
    };
    return items.every(({ breaker }) => breaker === 'closed');
  });
  const keys = Array.from({ length: 20 }, (_, at) => `p${at + 10}`);
  for (const id of keys) expect(await write('reborn', id)).toMatchObject({ status: 200 });
  expect(await idsOn(2, 'reborn')).toEqual(['late']);

  await replicators[2]!.start();
  await settles('reborn', ['new', ...keys]);
  await settles('fresh', ['new']);
  await settles('changed', ['late']);
  // Each collection catches up by itself, in any order.
  await eventually(
    'n3 has reconciled everything',
    async () => (await gateway.sql(2, 'select from pgquorum.topology where reconciled = index')).length === 1,
  );
  await expect(idsOn(2, 'gone')).rejects.toMatchObject({ code: '42P01' });
  expect(
    await gateway.sql(
      2,
      `select definition -> 'conflicts' as conflicts from pgquorum.collection where name = 'changed'`,
    ),
  ).toMatchObject([body]);
  await untilHealthy(gateway);
  expect(await histories()).toEqual(
    expect.arrayContaining(['create collection fresh', 'drop or detach collection gone']),
  );
  await eventually('the log of n3 has caught up', async () => {
    const [last] = await gateway.sql<{ index: string }>(0, 'select index from pgquorum.topology');
    return (
      (await gateway.sql(2, 'select from pgquorum.raft where snapshot_index + 2 >= $1', [last!.index]))
        .length === 1
    );
  });
  expect(await write('reborn', 'all', 'all')).toMatchObject({ status: 200 });
  // Each later restart and the new node would have work with these collections.
  for (const name of ['reborn', 'fresh', 'changed']) await cluster.client().collections.drop(name);
});

test('a locked table delays its own drop on its own node, and nothing else', async () => {
  expect(await put('held')).toMatchObject({ status: 201 });
  await withConnection(cluster.servers[1]!, { application: 'a user' }, async (user) => {
    await user.query('begin; select from held');
    expect(await gateway.send('DELETE', path('held'))).toMatchObject({ status: 204 });
    expect(await gateway.send('GET', `${path('held')}/vectors/k`)).toMatchObject({
      body: { code: 'collection_not_found' },
    });
    expect(await put('beside')).toMatchObject({ status: 201 });
    expect(await write('beside', 'k', 'all')).toMatchObject({ status: 200 });
    await eventually(
      'n2 says why it waits',
      async () =>
        (
          await gateway.sql(
            1,
            `select from pgquorum.reconciled where collection = 'held' and problem like '%lock%'`,
          )
        ).length === 1,
    );
  });
  await eventually(
    'n2 has dropped it',
    async () => (await gateway.sql(1, `select where to_regclass('held') is null`)).length === 1,
  );
  await untilHealthy(gateway);
});

type Step = (place: number) => Promise<unknown> | void;

test.each<[string, Step, Step]>([
  [
    'its process is killed',
    (place: number) => replicators[place]!.kill(),
    (place: number) => replicators[place]!.start(),
  ],
  [
    'its process is frozen',
    (place: number) => replicators[place]!.signal('SIGSTOP'),
    (place: number) => replicators[place]!.signal('SIGCONT'),
  ],
  [
    'its server is killed',
    (place: number) => cluster.servers[place]!.kill9(),
    (place: number) => cluster.servers[place]!.start(),
  ],
  [
    'its server is frozen',
    (place: number) => cluster.servers[place]!.signal('SIGSTOP'),
    (place: number) => cluster.servers[place]!.signal('SIGCONT'),
  ],
])('when the leader fails because %s, writes go on and the others decide', async (how, fail, mend) => {
  const name = how.replaceAll(' ', '_');
  const old = await leaderOf(places);
  const others = places.filter((place) => place !== old);
  await fail(old);
  try {
    // There is no leader now.
    await gateway.sql(others[0]!, `insert into beside (id) values ($1)`, [name]);
    expect(await write('beside', 'k', 'quorum')).toMatchObject({ status: 200 });
    await leaderOf(others);
    expect(await put(name)).toMatchObject({ status: 201 });
    expect(await write(name, 'k', 'quorum')).toMatchObject({ status: 200 });
  } finally {
    await mend(old);
  }
  await settles(name, ['k']);
  await leaderOf(places);
  expect(await histories()).toContain(`create collection ${name}`);
  await untilHealthy(gateway);
});

test('with most voters down, writes at ONE go on and nothing is decided, until they are back', async () => {
  expect(await put('alone')).toMatchObject({ status: 201 });
  for (const place of [0, 1]) await cluster.servers[place]!.kill9();
  expect(await write('alone', 'a')).toMatchObject({ status: 200 });
  await gateway.sql(2, `insert into alone (id) values ('b')`);
  expect(await put('refused')).toMatchObject({
    status: 503,
    body: { code: 'replicas_unavailable', detail: expect.stringContaining('only 1 of 3 voters') },
  });
  await expect(idsOn(2, 'refused')).rejects.toMatchObject({ code: '42P01' });
  for (const place of [0, 1]) await cluster.servers[place]!.start();
  await leaderOf(places);
  expect(await put('refused')).toMatchObject({ status: 201 });
  await settles('alone', ['a', 'b']);
});

test('edges between two nodes go on while a third one is added, and the new node gets a vote', async () => {
  await untilHealthy(gateway);
  const readers = () =>
    gateway.sql(
      0,
      `select s.active_pid from pg_replication_slots s where s.slot_name ~ '_1_[23]$' order by s.slot_name`,
    );
  const before = await readers();
  expect(before).toEqual([{ active_pid: expect.any(Number) }, { active_pid: expect.any(Number) }]);
  // This database has the password of n1. So its replicator can log in to the other nodes too.
  const fresh = cluster.outlasting(await freshNodes({ count: 1 }));
  const added = { name: 'n4', url: fresh.nodes[0]!.url, zone: 'z4' };
  expect(await gateway.send('POST', '/v1/replication/replicas', { body: added })).toMatchObject({
    status: 202,
  });
  await eventually(
    'it is registered',
    async () => (await query(added, 'select from pgquorum.source')).length === 3,
  );
  const env = {
    PGQUORUM_NODES: JSON.stringify([added]),
    PGQUORUM_REPLICATOR_NODES: 'n4',
  };
  await cluster.program('replicator', { env }).start();
  await eventually(
    'it votes',
    async () =>
      (await gateway.sql(0, `select from pgquorum.topology_node where votes and state = 'active'`)).length ===
      4,
    longWait,
  );
  await query(added, `insert into alone (id) values ('c')`);
  await settles('alone', ['a', 'b', 'c']);
  expect(await readers()).toEqual(before);
});
