/**
 * While a new replica of a shard receives its data, the other replicas must answer requests. Rows that were not copied
 * yet must not be treated as lost.
 */
import { afterAll, afterEach, beforeAll, expect, test } from '@jest/globals';
import { readCollection } from '#core/tables/catalog.pg.ts';
import { readCommittedCounter, raiseHorizon } from '#core/replication/purging/horizon.pg.ts';
import { changeEntry } from '#core/rebalancing/moves/change.ts';
import type { MovePhase } from '#core/rebalancing/moves/move.ts';
import { newestEntry, shardsOn } from '#core/rebalancing/moves/shards.pg.ts';
import { eventually, longWait } from '#testing/wait.ts';
import type { Clock } from '#core/model/clocks/clock.ts';
import type { ShardNumber } from '#core/model/versioning/version.ts';
import {
  createSharded,
  dropCollections,
  shardedCluster,
  untilPlaced,
  type ShardedCluster,
} from './sharded.ts';
import { moveOnce, moveShard, movingOptions } from './moving.ts';
import { readMap } from '#core/tables/shard-map.pg.ts';

let cluster: ShardedCluster;
beforeAll(async () => {
  cluster = await shardedCluster({ tuning: { resyncKeysPerS: 50 }, env: { PGQUORUM_ZONE: 'z3' } });
});
afterEach(() => dropCollections(cluster));
afterAll(async () => cluster?.[Symbol.asyncDispose]());

const first = (collection: string) => ({ collection, shard: 0 as ShardNumber });
/** The entry of the first shard on n1. Polling this costs less than asking all nodes. */
const knownEntry = async (name: string) => (await readMap(cluster.clients[0]!, name))[0]!;
const fill = async (name: string, rows: number): Promise<void> => {
  await cluster.clients[1]!.query(
    `insert into ${name} select 'k' || i, '[1,2,3]' from generate_series(1, ${rows}) i`,
  );
  await untilPlaced(cluster, name);
};
const isJoining = async (at: number, { collection, shard }: ReturnType<typeof first>): Promise<boolean> =>
  (
    await cluster.clients[at]!.query(
      `select from pgquorum.shard_role where collection = $1 and shard = $2 and role = 'joining'`,
      [collection, shard],
    )
  ).rows.length > 0;

const written = { results: [{ version: {} }] };
const write = async (name: string) =>
  (
    await cluster.gateway.send('POST', `/v1/collections/${name}/vectors?consistency=one`, {
      body: { vectors: [{ id: 'new', embedding: [1, 2, 3] }] },
    })
  ).body;

test('a repeated request is acknowledged by the replicas, even if the gateway had an old shard map', async () => {
  await createSharded(cluster, 'repeated', { shards: 1 });
  const { gateway, numbered: nodes } = cluster;
  const send = () =>
    gateway.send('POST', '/v1/collections/repeated/vectors?consistency=quorum', {
      body: { vectors: [{ id: 'a', embedding: [1, 2, 3] }] },
      headers: { 'idempotency-key': 'once' },
    });
  const acknowledged = {
    status: 200,
    body: { results: [{ acks: expect.arrayContaining(['n1', 'n2']) as unknown as string[] }] },
  };
  expect(await send()).toMatchObject(acknowledged);
  const place = first('repeated');
  const from = await newestEntry(nodes, place);
  await send();
  const to = { replicas: from.replicas, next: null };
  await changeEntry(shardsOn(nodes), { from, to });
  expect(await send()).toMatchObject(acknowledged);
});

test('a row that is not copied yet is read at quorum in a cluster that has purged tombstones before', async () => {
  const { clients, numbered: nodes, gateway } = cluster;
  await createSharded(cluster, 'purged', { shards: 1 });
  await fill('purged', 1000);
  // Raises the purge horizon. Purging does that on every node, after all nodes have merged these writes and the grace
  // period is over, even if there is no tombstone.
  const { signal } = new AbortController();
  const clock: Clock = Object.fromEntries(
    await Promise.all(
      clients.map(async (client, at) => [
        String(nodes[at]!.number),
        await readCommittedCounter(client, signal),
      ]),
    ),
  );
  for (const client of clients) {
    const { table } = (await readCollection(client, 'purged'))!;
    await raiseHorizon(client, { table, shard: 0 as ShardNumber }, clock);
  }
  let phase: MovePhase | null = null;
  const stop = new AbortController();
  const moving = moveShard({
    ...movingOptions(
      cluster,
      { ...first('purged'), from: 'n1', to: 'n3' },
      { signal: stop.signal, keysPerSecond: 5 },
    ),
    onPhase: async (now) => void (phase = now),
  });
  moving.catch(() => undefined);
  try {
    await eventually(
      'some is copied',
      async () => phase === 'copying' && (await clients[2]!.query('select from purged')).rows.length > 0,
    );
    expect(await cluster.query(2, `select from purged where id = 'k999'`)).toEqual([]);
    // On a very slow machine a node may not answer in time. That proves nothing about the row.
    const read = await eventually('the replicas answer', async () => {
      const { status } = await gateway.send('GET', '/v1/collections/purged/vectors/k999?consistency=quorum');
      return status === 503 || status === 504 ? null : [phase, status];
    });
    expect(read).toEqual(['copying', 200]);
    const records = await clients[2]!.query(
      `select key, kind, state from pgquorum.conflict where collection = 'purged'`,
    );
    expect(records.rows).toEqual([]);
  } finally {
    stop.abort();
    await moving.catch(() => undefined);
  }
});

test('a replica that the map names and that has nothing stops nobody, and the shard gets another one', async () => {
  await createSharded(cluster, 'docs', { shards: 1 });
  await fill('docs', 200);
  const { gateway, clients, numbered: nodes } = cluster;
  const place = first('docs');
  const now = await newestEntry(nodes, place);
  expect(now.replicas).toEqual(['n1', 'n2']);
  // As if n3 had copied the shard and was then restored from a backup.
  const entry = await changeEntry(shardsOn(nodes), { from: now, to: { replicas: ['n3', 'n2'], next: null } });
  const isKnown = async () => (await readMap(clients[2]!, 'docs'))[0]!.epoch >= entry.epoch;
  await eventually('n3 has the entry', isKnown, { everyMs: 20 });
  const read = async (id: string) => (await gateway.send('GET', `/v1/collections/docs/vectors/${id}`)).status;
  const body = { embedding: [1, 2, 3], k: 1 };
  const search = () => gateway.send('POST', '/v1/collections/docs/search', { body });
  expect([await read('k1'), await read('none'), (await search()).status]).toEqual([200, 404, 200]);
  expect(await write('docs')).toMatchObject(written);
  const replicas = async () => (await knownEntry('docs')).replicas.length;
  const atFormer = async () =>
    (await clients[0]!.query<{ rows: number }>('select count(*)::int as rows from docs')).rows[0]!.rows;
  await eventually(
    'it has two replicas again',
    async () => {
      const rows = await atFormer();
      const isWhole = (await replicas()) === 2;
      // Until the shard has two replicas again, the former replica has the only second copy and must keep its rows.
      if (!isWhole) expect(rows).toBeGreaterThanOrEqual(200);
      return isWhole;
    },
    longWait,
  );
  await untilPlaced(cluster, 'docs');
});

test('a move whose target refuses a row fails, and leaves the map as it was', async () => {
  await createSharded(cluster, 'refused', { shards: 1 });
  await fill('refused', 20);
  const { gateway, clients, numbered: nodes } = cluster;
  const { replicas } = await newestEntry(nodes, first('refused'));
  const to = nodes.findIndex(({ name }) => !replicas.includes(name));
  await clients[to]!.query('create unique index alone on refused ((embedding::text))');
  const asked = await gateway.send('POST', '/v1/cluster/shards/refused/0/move', {
    body: { from: replicas[0], to: nodes[to]!.name },
  });
  const { job } = asked.body as { job: { id: string } };
  expect(await cluster.finished(job.id)).toMatchObject({ state: 'failed' });
  expect(await newestEntry(nodes, first('refused'))).toMatchObject({ replicas, next: null });
});

test('a replica that is no member any more makes room for one that is', async () => {
  await createSharded(cluster, 'orphaned', { shards: 1 });
  await fill('orphaned', 20);
  const { numbered: nodes } = cluster;
  const place = first('orphaned');
  const from = await newestEntry(nodes, place);
  const to = { replicas: [from.replicas[0]!, 'n9'], next: null };
  await changeEntry(shardsOn(nodes), { from, to });
  await eventually('another one has its place', async () => {
    const { replicas, next } = await knownEntry('orphaned');
    return next === null && replicas.length === 2 && !replicas.includes('n9');
  });
  await untilPlaced(cluster, 'orphaned');
});

test('a shard of which one replica is being filled can be moved from the other one', async () => {
  await createSharded(cluster, 'moved', { shards: 1 });
  await fill('moved', 50);
  const { numbered: nodes } = cluster;
  const from = await newestEntry(nodes, first('moved'));
  const to = { replicas: ['n3', 'n2'], next: null };
  await changeEntry(shardsOn(nodes), {
    from,
    to,
  });
  const move = { ...first('moved'), from: 'n2', to: 'n4' };
  // Like the job, start again if someone else is changing the map.
  await eventually('the shard is moved', () => moveOnce(cluster, move).then(() => true), {
    ...longWait,
    everyMs: 1000,
  });
});

test('if the role must keep foreign keys, a referenced row stays, but delays no other row and no move', async () => {
  await createSharded(cluster, 'named', { shards: 1 });
  await fill('named', 20);
  const rows = async () =>
    (await cluster.clients[0]!.query<{ id: string }>('select id from named')).rows.map(({ id }) => id);
  expect(await rows()).toHaveLength(20);
  await cluster.clients[0]!.query(
    `create table links (doc text references named (id)); insert into links values ('k7')`,
  );
  await moveOnce(cluster, { ...first('named'), from: 'n1', to: 'n3' });
  expect(await rows()).toEqual(['k7']);
  await cluster.query(0, 'drop table links');
});

test('a requested move interrupts the copy of a missing replica, which then continues', async () => {
  const { numbered: nodes, gateway } = cluster;
  await createSharded(cluster, 'interrupted', { shards: 1 });
  await fill('interrupted', 1500);
  await createSharded(cluster, 'urgent', { shards: 1 });
  const from = await newestEntry(nodes, first('interrupted'));
  await changeEntry(shardsOn(nodes), { from, to: { replicas: ['n1'], next: null } });
  await eventually('the copy has begun', async () => (await knownEntry('interrupted')).next);
  const begun = await newestEntry(nodes, from);
  const asked = await gateway.send('POST', '/v1/cluster/shards/urgent/0/move', {
    body: { from: 'n1', to: 'n3' },
  });
  expect(asked.status).toBe(202);
  await eventually('the move is switched', async () => (await knownEntry('urgent')).replicas[0] === 'n3');
  expect(await newestEntry(nodes, from)).toEqual(begun);
  await eventually(
    'the shard has two replicas',
    async () => (await knownEntry('interrupted')).replicas.length === 2,
    longWait,
  );
  // `copied` has the epoch at which the move began, so the move was not rolled back in between.
  expect((await newestEntry(nodes, from)).copied).toEqual({ node: begun.next![1], epoch: begun.epoch });
  await untilPlaced(cluster, 'interrupted');
});

test('dropping a collection during its repair does not delay the next repair', async () => {
  const loseReplica = async (name: string, rows: number): Promise<void> => {
    await createSharded(cluster, name, { shards: 1 });
    await fill(name, rows);
    const from = await newestEntry(cluster.numbered, first(name));
    await changeEntry(shardsOn(cluster.numbered), { from, to: { replicas: ['n1'], next: null } });
  };
  await loseReplica('dropped', 3000);
  const next = await eventually('the move is planned', async () => (await knownEntry('dropped')).next);
  const target = cluster.nodes.findIndex(({ name }) => name === next[1]);
  await eventually('the copy has begun', () => isJoining(target, first('dropped')));
  await dropCollections(cluster);
  await loseReplica('kept', 1);
  // After an error that will not go away, the next repair begins a minute later.
  await eventually(
    'the next repair has begun',
    async () => {
      const entry = await knownEntry('kept');
      return entry.next !== null || entry.replicas.length === 2;
    },
    { withinMs: 40_000 },
  );
});

test('a replica that missed a change of the map learns of it even while it copies another shard', async () => {
  const { numbered: nodes } = cluster;
  await createSharded(cluster, 'big', { shards: 1 });
  await fill('big', 3000);
  const big = await newestEntry(nodes, first('big'));
  const less = { replicas: big.replicas.slice(0, 1), next: null };
  await changeEntry(shardsOn(nodes), { from: big, to: less });
  const busy = await eventually('another node is being filled with it', async () => {
    const joining = await Promise.all(nodes.map((_, at) => isJoining(at, big)));
    return nodes.find((_, at) => joining[at]) ?? null;
  });
  // The node cannot be reached for a moment while the map entry of one of its shards is changed.
  await createSharded(cluster, 'small', { shards: 4 });
  const at = nodes.indexOf(busy);
  const place = { collection: 'small', shard: at as ShardNumber };
  const from = await newestEntry(nodes, place);
  expect(from.replicas).toContain(busy.name);
  const cut = nodes.map((node) =>
    node === busy
      ? { ...node, address: { ...node.address, url: 'postgres://nobody@127.0.0.1:1/none' } }
      : node,
  );
  const to = { replicas: from.replicas, next: null };

  const { epoch } = await changeEntry(shardsOn(cut), { from, to });
  await eventually(
    'it has the new entry',
    async () => (await readMap(cluster.clients[at]!, 'small'))[at]!.epoch === epoch,
  );
  expect(await isJoining(at, big)).toBe(true);
});
