/** Collections of which no node has all shards: how shards are placed, and how a gateway uses the nodes. */
import { setTimeout as sleep } from 'node:timers/promises';
import { afterAll, beforeAll, expect, test } from '@jest/globals';
import pg from 'pg';
import { goldenRangeShards, goldenSplitPoints } from '#core/model/placement/golden-split-points.testing.ts';
import { requestError } from '#core/postgres/request-error.ts';
import { shardOf } from '#core/model/placement/partitioning.ts';
import { changeEntry } from '#core/rebalancing/moves/change.ts';
import { adoptEntries } from '#core/tables/shard-map.pg.ts';
import { shardsOn } from '#core/rebalancing/moves/shards.pg.ts';
import { testDefinition } from '#testing/definition.ts';
import { listeningLogger } from '#testing/logger.ts';
import { eventually } from '#testing/wait.ts';
import { CollectionPass } from '#core/replication/verify/collection-pass.pg.ts';
import { emptyReport } from '#core/replication/verify/report.ts';
import { FaultProxy } from '#local-cluster/fault-proxy.ts';
import { failure, GrpcClient } from '../support/grpc-client.ts';
import { shardedCluster, createSharded, assignedTo, untilPlaced, type ShardedCluster } from './sharded.ts';
import { moveOnce } from './moving.ts';

let cluster: ShardedCluster;
beforeAll(async () => {
  cluster = await shardedCluster();
});
afterAll(async () => cluster?.[Symbol.asyncDispose]());

const vectors = (count: number, prefix = 'k') =>
  Array.from({ length: count }, (_, at) => ({
    id: `${prefix}${at}`,
    embedding: [at + 1, 1, 1],
    metadata: { at },
  }));

async function write(name: string, items: readonly object[]): Promise<{ id: string; coordinator: string }[]> {
  const { status, body } = await cluster.gateway.send(
    'POST',
    `/v1/collections/${name}/vectors?consistency=one`,
    {
      body: { vectors: items },
    },
  );
  expect({ status, body }).toMatchObject({ status: 200 });
  const { results } = body as { results: { id: string; coordinator: string; error?: unknown }[] };
  expect(results.filter((result) => result.error !== undefined)).toEqual([]);
  return results;
}

test('a key of a collection by range is in the shard of its range, for SQL clients and gateways alike', async () => {
  const { gateway, clients } = cluster;
  const body = {
    dimension: 3,
    partitioning: { type: 'range', splitPoints: goldenSplitPoints },
  };
  const made = await gateway.send('PUT', '/v1/collections/ranges', { body });
  expect(made).toMatchObject({ status: 201, body: { shards: goldenSplitPoints.length + 1 } });
  expect((await gateway.send('PUT', '/v1/collections/ranges', { body })).status).toBe(200);
  const bySql = goldenRangeShards.slice(0, 9);
  for (const [key] of bySql) await clients[1]!.query(`insert into ranges values ($1, '[1,2,3]')`, [key]);
  const byGateway = goldenRangeShards.slice(9);
  await write(
    'ranges',
    byGateway.map(([id]) => ({ id, embedding: [1, 2, 3] })),
  );
  await eventually('all keys are on the first node', async () => {
    const { rows } = await clients[0]!.query<{ id: string; shard: number }>(
      'select id, shard from pgquorum.version_ranges',
    );
    if (rows.length < goldenRangeShards.length) return false;
    expect(Object.fromEntries(rows.map(({ id, shard }) => [id, shard]))).toEqual(
      Object.fromEntries(goldenRangeShards),
    );
    return true;
  });
  const { rows } = await clients[0]!.query<{ shard: number }>(
    `select pgquorum.shard_of(k, c.shards, c.definition) as shard from pgquorum.collection c, unnest($1::text[])
      with ordinality u(k, n) where c.name = $2 order by n`,
    [goldenRangeShards.map(([key]) => key), 'ranges'],
  );
  expect(rows.map(({ shard }) => shard)).toEqual(goldenRangeShards.map(([, shard]) => shard));
  const of = await gateway.send('GET', `/v1/cluster/shards/ranges/of/${encodeURIComponent('😀')}`);
  expect(of).toMatchObject({ status: 200, body: { shard: 6 } });
  using client = new GrpcClient(gateway.gateway.grpcPort);
  expect(await client.call('Cluster', 'FindShard', { collection: 'ranges', key: '😀' })).toEqual(of.body);
});

test.each([
  [{ type: 'range' }, /splitPoints/],
  [{ type: 'range', splitPoints: ['b', 'a'] }, /splitPoints.1/],
  [{ type: 'hash', splitPoints: ['b'] }, /splitPoints/],
  [{ type: 'list' }, /partitioning.type/],
])('partitioning %j is refused', async (partitioning, message) => {
  const { status, body } = await cluster.gateway.send('PUT', '/v1/collections/refused', {
    body: { dimension: 3, partitioning },
  });
  expect(status).toBe(400);
  expect((body as { detail: string }).detail).toMatch(message);
});

test('each row is on the replicas of its shard and nowhere else, and is read and found there', async () => {
  const map = await createSharded(cluster, 'parts', { index: { type: 'hnsw', m: 8, efConstruction: 32 } });
  const items = vectors(60);
  const results = await write('parts', items);
  for (const { id, coordinator } of results)
    expect(coordinator).toBe(map[shardOf(id, testDefinition)]!.replicas[0]);
  await untilPlaced(cluster, 'parts');
  const { gateway } = cluster;
  expect((await assignedTo(cluster, 'parts')).size).toBe(60);
  const read = await gateway.send('POST', '/v1/collections/parts/vectors/get', {
    body: { ids: items.map(({ id }) => id) },
  });
  expect(
    (read.body as { items: { id: string; metadata: object }[] }).items.map(({ metadata }) => metadata),
  ).toEqual(items.map(({ metadata }) => metadata));
  const found = await gateway.send('POST', '/v1/collections/parts/search', {
    body: { embedding: [1, 1, 1], k: 60 },
  });
  expect(found.body).toMatchObject({ shardsSearched: 8, shardsTotal: 8, partial: false });
  const { matches, nodes } = found.body as { matches: { id: string }[]; nodes: string[] };
  expect(new Set(matches.map(({ id }) => id)).size).toBe(60);
  // Each node has the shards of two neighbors, so two nodes that are not neighbors have all shards.
  expect(nodes).toHaveLength(2);
  expect((await gateway.send('GET', '/v1/collections/parts')).body).toMatchObject({ rows: 60 });
  const shards = await gateway.send('GET', '/v1/cluster/shards/parts');
  const reported = (shards.body as { items: { rows: number }[] }).items;
  expect(reported.reduce((sum, { rows }) => sum + rows, 0)).toBe(60);
  const { rows } = reported[3]!;
  expect(reported[3]).toEqual({
    id: 3,
    primary: 'n4',
    replicas: ['n4', 'n1'],
    status: 'active',
    rows,
    bytes: expect.any(Number),
    // Each row was written once, just now.
    writesPerSecond: rows / 60,
    readsPerSecond: expect.any(Number),
  });
});

test('an exact search finds what one database with all rows finds, also of those that are equally near', async () => {
  await createSharded(cluster, 'exact', { index: { type: 'hnsw', m: 8, efConstruction: 32 } });
  // Only 27 different vectors for 300 rows.
  const items = vectors(300).map((item, at) => ({
    ...item,
    embedding: [1 + (at % 3), 1 + (Math.floor(at / 3) % 3), 1 + (Math.floor(at / 9) % 3)],
  }));
  await write('exact', items);
  await untilPlaced(cluster, 'exact');
  const [client] = cluster.clients;
  await client!.query(
    `create temporary table whole as select id collate "C" as id, embedding::text::public.vector as embedding
      from jsonb_to_recordset($1) r(id text, embedding jsonb)`,
    [JSON.stringify(items)],
  );
  for (const k of [1, 5, 50, 300]) {
    const { rows } = await client!.query<{ id: string }>(
      `select id from whole order by embedding <=> '[1,2,3]', id limit ${k}`,
    );
    const { body } = await cluster.gateway.send('POST', '/v1/collections/exact/search', {
      body: { embedding: [1, 2, 3], k, exact: true },
    });
    const { matches, nodes } = body as { matches: { id: string }[]; nodes: string[] };
    expect(matches.map(({ id }) => id)).toEqual(rows.map(({ id }) => id));
    expect(nodes.length).toBeGreaterThan(1);
  }
});

test('what a late node should have found is found by the other replicas of its shards', async () => {
  await createSharded(cluster, 'late');
  await write('late', vectors(40));
  await untilPlaced(cluster, 'late');
  const [user] = cluster.clients;
  await user!.query('begin; lock table late in access exclusive mode');
  try {
    for (let turn = 0; turn < 8; turn += 1) {
      const { body } = await cluster.gateway.send('POST', '/v1/collections/late/search', {
        body: { embedding: [1, 1, 1], k: 40 },
      });
      expect(body).toMatchObject({ shardsSearched: 8, partial: false });
      const { matches, nodes } = body as { matches: { id: string }[]; nodes: string[] };
      expect(new Set(matches.map(({ id }) => id)).size).toBe(40);
      expect(nodes).not.toContain('n1');
    }
  } finally {
    await user!.query('rollback');
  }
});

test('without both replicas of a shard a search is refused, or answered in part when it allows that', async () => {
  const map = await createSharded(cluster, 'partial');
  await write('partial', vectors(40));
  await untilPlaced(cluster, 'partial');
  const [first, second, ...others] = cluster.addresses();
  await using firstProxy = await FaultProxy.beforeUrl(first!.url);
  await using secondProxy = await FaultProxy.beforeUrl(second!.url);
  await using gateway = await cluster.startGateway({
    PGQUORUM_NODES: JSON.stringify([
      { ...first!, url: firstProxy.through(first!.url) },
      { ...second!, url: secondProxy.through(second!.url) },
      ...others,
    ]),
  });
  using client = new GrpcClient(gateway.gateway.grpcPort);
  const search = (overrides: object = {}) =>
    gateway.send('POST', '/v1/collections/partial/search', {
      body: { embedding: [1, 1, 1], k: 40, ...overrides },
    });
  const searchOverGrpc = (overrides: object = {}) =>
    client.call('Vectors', 'Search', {
      collection: 'partial',
      embedding: { values: [1, 1, 1] },
      k: 40,
      ...overrides,
    });
  // A gateway begins to serve when it has heard from some nodes. Those behind the proxies may answer later.
  await eventually('the gateway uses all nodes', async () => (await search()).status === 200);
  const whole = { shardsSearched: 8, shardsTotal: 8, partial: false };
  expect(await search({ allowPartial: true })).toMatchObject({ status: 200, body: whole });

  for (const proxy of [firstProxy, secondProxy]) {
    proxy.refuse = true;
    proxy.reset();
  }
  expect(await search()).toMatchObject({ status: 503, body: { code: 'replicas_unavailable' } });
  expect(await failure(searchOverGrpc())).toMatchObject({
    status: 'UNAVAILABLE',
    reason: 'replicas_unavailable',
  });
  const held = map.filter(({ replicas }) => !replicas.every((name) => ['n1', 'n2'].includes(name)));
  const part = { shardsSearched: held.length, shardsTotal: 8, partial: true };
  expect(held.length).toBe(6);
  const shards = new Set(held.map(({ shard }) => shard));
  const expected = vectors(40).flatMap(({ id }) => (shards.has(shardOf(id, testDefinition)) ? [id] : []));
  expect(await search({ allowPartial: true, consistency: 'all-shards' })).toMatchObject({ status: 503 });
  const found = await search({ allowPartial: true, consistency: 'one' });
  expect(found).toMatchObject({ status: 200, body: part });
  const foundOverGrpc = await searchOverGrpc({ allowPartial: true });
  expect(foundOverGrpc).toMatchObject(part);
  for (const { matches } of [found.body, foundOverGrpc] as { matches: { id: string }[] }[])
    expect(matches.map(({ id }) => id).toSorted()).toEqual(expected.toSorted());
});

test('what a node has of a shard that is not its own is neither read nor found', async () => {
  const map = await createSharded(cluster, 'leftovers');
  const [item] = vectors(1);
  await write('leftovers', [item!]);
  await untilPlaced(cluster, 'leftovers');
  const { replicas, shard } = map[shardOf(item!.id, testDefinition)]!;
  const elsewhere = cluster.nodes.findIndex(({ name }) => !replicas.includes(name));
  // A row that is left over from a shard that was moved away. Its version is older than that of the replicas.
  await cluster.clients[elsewhere]!.query(
    `begin; set local pgquorum.apply = 'on'; insert into leftovers values ('k0', '[9,9,1]');
     insert into pgquorum.version_leftovers
     values ('k0', 0, 1, 99, 1, '{"99": 1}', null, false, true, ${shard}, null, null); commit`,
  );
  for (let turn = 0; turn < 8; turn += 1) {
    const { body } = await cluster.gateway.send('POST', '/v1/collections/leftovers/search', {
      body: { embedding: [9, 9, 1], k: turn === 0 ? 1 : 10, include: ['embedding'] },
    });
    expect((body as { matches: object[] }).matches).toMatchObject([{ id: 'k0', embedding: [1, 1, 1] }]);
  }
});

test('a gateway whose map is old is refused by the node, takes the new map and goes on', async () => {
  const map = await createSharded(cluster, 'stale');
  await write('stale', [{ id: 'a', embedding: [1, 2, 3] }]);
  const entry = map[shardOf('a', testDefinition)]!;
  const at = cluster.nodes.findIndex(({ name }) => name === entry.replicas[0]);
  await changeEntry(shardsOn(cluster.numbered), { from: entry, to: entry });
  const refused = cluster.clients[at]!.query('select pgquorum.check_shards($1, $2, $3)', [
    'stale',
    [entry.shard],
    [entry.epoch],
  ]);
  await expect(refused).rejects.toMatchObject({ code: 'PQ020' });
  const [again] = await write('stale', [{ id: 'a', embedding: [3, 2, 1] }]);
  expect(again!.coordinator).toBe(entry.replicas[0]);
  // An entry that is older than the known one changes nothing.
  expect(await adoptEntries(cluster.clients[at]!, entry.replicas[0]!, [entry])).toEqual([]);
});

test('a collection refuses writes by SQL where the shard is not held', async () => {
  const map = await createSharded(cluster, 'strict');
  const { replicas } = map[shardOf('a', testDefinition)]!;
  for (const [place, node] of cluster.nodes.entries()) {
    const written = cluster.clients[place]!.query(
      `insert into strict values ('a', '[1,2,3]') on conflict (id) do update set embedding = excluded.embedding`,
    );
    if (replicas.includes(node.name)) await written;
    else {
      await expect(written).rejects.toMatchObject({
        code: 'PQ021',
        hint: expect.stringContaining(replicas.join(', ')) as unknown,
      });
      expect(await written.catch(requestError)).toMatchObject({ code: 'shard_elsewhere' });
    }
  }
  await untilPlaced(cluster, 'strict');
});

test('an entry is changed while there is always somebody who writes the shard', async () => {
  const map = await createSharded(cluster, 'busy');
  const from = map[0]!;
  const keys = vectors(1000).flatMap(({ id }) => (shardOf(id, testDefinition) === from.shard ? [id] : []));
  const { url } = cluster.nodes.find(({ name }) => name === from.replicas[0])!;
  let isOver = false;
  const writes = [0, 0];
  // Two writers whose transactions overlap, so that one of them is always open.
  const writer = async (at: number) => {
    const client = new pg.Client({ connectionString: url, application_name: 'a user' });
    await client.connect();
    await sleep(at * 250);
    while (!isOver) {
      await client.query('begin');
      await client.query(
        `insert into busy values ($1, '[1,2,3]') on conflict (id) do update set embedding = excluded.embedding`,
        [keys[at]],
      );
      await sleep(500);
      await client.query('commit');
      writes[at]! += 1;
    }
    await client.end();
  };
  const writing = Promise.all([writer(0), writer(1)]);
  await eventually('both write', () => writes.every((count) => count > 0));
  const { replicas, next } = from;
  const changed = await changeEntry(shardsOn(cluster.numbered), {
    from,
    to: { replicas, next },
  }).finally(() => (isOver = true));
  expect(changed.epoch).toBeGreaterThan(from.epoch);
  await writing;
});

test('of a shard that moves while it is compared nothing is told as a difference', async () => {
  const map = await createSharded(cluster, 'compared');
  await write('compared', vectors(60));
  await untilPlaced(cluster, 'compared');
  const report = emptyReport();
  await using pass = await CollectionPass.open(
    {
      cluster: cluster.name,
      collection: 'compared',
      deep: false,
      repair: { kind: 'none' },
      nodes: cluster.numbered,
      logger: listeningLogger().logger,
      signal: new AbortController().signal,
    },
    report,
  );
  const { shard, replicas } = map[0]!;
  const to = cluster.nodes.find(({ name }) => !replicas.includes(name))!.name;
  await moveOnce(cluster, { collection: 'compared', shard, from: replicas[0]!, to });
  await untilPlaced(cluster, 'compared');
  await pass.digest(map.map((entry) => entry.shard));
  for (const entry of map) await pass.shard(entry.shard);
  expect(report).toMatchObject({ differences: 0, keys: 60 });
  expect(report.inFlight).toBeGreaterThan(0);
});
