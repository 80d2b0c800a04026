/**
 * Leased collections on real servers while clients write (holders/load.ts): planned hand-overs, and faults of the node
 * that writes. PGQUORUM_TEST_RUNS sets the number of hand-overs. In the long form there are 100 hand-overs,
 * every fault happens on every node, and a node is removed.
 */
import { setTimeout as sleep } from 'node:timers/promises';
import { afterAll, beforeAll, describe, expect, test } from '@jest/globals';
import { shardOf } from '#core/model/placement/partitioning.ts';
import { withConnection } from '#core/postgres/connect.pg.ts';
import type { FaultProxy } from '#local-cluster/fault-proxy.ts';
import { query } from '#testing/query.pg.ts';
import type { TestNode, TestServer } from '#testing/servers.pg.ts';
import { askedRuns, isLong } from '#testing/variables.ts';
import { eventually, longWait } from '#testing/wait.ts';
import { convergedServers } from '../harness/checkers/states.ts';
import type { Cluster, ClusterOptions } from '../harness/cluster.ts';
import { stopLog } from '../harness/faults/database.ts';
import { ownLinks, partition } from '../harness/faults/network.ts';
import * as processes from '../harness/faults/processes.ts';
import type { Fault } from '../harness/run.ts';
import { type TestGateway } from '../support/gateway-fixture.ts';
import { createCollection, isWhole, startLeaseCluster } from './holders/cluster.ts';
import { Load, losersOn } from './holders/load.ts';
import { Registers } from './holders/registers.ts';
import { nowMs, Times } from './holders/times.ts';
import { Writers } from './holders/writers.ts';
import { check, hasGo } from './linearizability/check.ts';

const handOvers = askedRuns ?? (isLong ? 100 : 3);
/** More than 32, because a lease session treats commands with more steps differently (`fewSteps`). */
const shards = isLong ? 64 : 40;
/** The number of shards in the tests of single rows or of one shard. */
const few = 8;
/** The default of PGQUORUM_FAILURE_TIMEOUT_MS. */
const writerTtlMs = 5000;
/** With a replication factor, each shard has its own lease, which returns to the desired writer by itself. */
const ownLeases = { replicationFactor: 3 };
const times = new Times();
let cluster: Cluster;
let writers: Writers;
/** The links from each gateway to each node. A gateway is in no region, so it reaches both sides of a partition. */
const gatewayLinks: FaultProxy[][] = [];

function withCluster(options: ClusterOptions): void {
  beforeAll(async () => {
    cluster = await startLeaseCluster({ ...options, gateways: 0 });
    const { nodes, links } = await ownLinks(cluster, { hidesClose: true });
    gatewayLinks[0] = links;
    cluster.gateways.push(cluster.program('gateway', { env: { PGQUORUM_NODES: JSON.stringify(nodes) } }));
    await cluster.gateways[0]!.start();
    await isWhole(cluster);
    writers = new Writers(cluster);
  });
  afterAll(async () => {
    await writers[Symbol.asyncDispose]();
    await cluster[Symbol.asyncDispose]();
  });
}
afterAll(() => times.print('Leased collections'));

async function create(name: string, writer: TestNode, more: object = {}): Promise<void> {
  await isWhole(cluster);
  await createCollection(cluster, name, { shards, writes: 'leased', ...more });
  await writers.handTo(name, writer.name);
}

async function drop(name: string): Promise<void> {
  expect(await cluster.gateway.send('DELETE', `/v1/collections/${name}`)).toMatchObject({ status: 204 });
}

const upsert = (name: string, ids: readonly string[], count: number, how = 'quorum&timeoutMs=60000') =>
  cluster.gateway.send('POST', `/v1/collections/${name}/vectors?consistency=${how}`, {
    body: { vectors: ids.map((id) => ({ id, embedding: [1, 2], metadata: { count } })) },
  });
const upsertBySql = (node: TestNode, name: string, id: string, count: number) =>
  query(
    node,
    `insert into ${name} (id, metadata) values ($1, $2) on conflict (id) do update set metadata = excluded.metadata`,
    [id, { count }],
  );
const countsOn = async (node: TestNode, name: string): Promise<Record<string, number>> =>
  Object.fromEntries(
    (
      await query<{ id: string; count: number }>(node, `select id, metadata -> 'count' as count from ${name}`)
    ).map(({ id, count }) => [id, count]),
  );

/** Polls the nodes until together they write all shards. `look` returns the shards that a node may write. */
async function takenOver(
  nodes: readonly TestNode[],
  look: (node: TestNode) => Promise<number[]>,
  count = shards,
) {
  // This does not use `eventually`, because the first error of `look` must fail the test.
  let open: number[][] = [];
  for (const untilMs = nowMs() + longWait.withinMs; nowMs() < untilMs; await sleep(isLong ? 30 : 60)) {
    open = await Promise.all(nodes.map(look));
    if (new Set(open.flat()).size === count) return;
  }
  throw new Error(`the other nodes have opened only these of ${count} shards: ${JSON.stringify(open)}`);
}

const openSql = `select o.shard from pgquorum.shard_writer o join pgquorum.lease l using (resource, epoch)
  where o.collection = $1`;
const openOn = async (node: TestNode, name: string): Promise<number[]> =>
  (await query<{ shard: number }>(node, openSql, [name])).map(({ shard }) => shard);

const placeOf = (node: TestNode): number => cluster.nodes.indexOf(node);
const replicatorOf = (node: TestNode) => cluster.replicators[placeOf(node)]!;
const faults: [string, Fault<'server' | 'replicator'>][] = [
  ['its server is killed', processes.serverKilled],
  ['its server is frozen', processes.serverFrozen],
  ['it is cut off from the other nodes', ({ server }) => partition(cluster.regions.linksOf(server.name))],
  ['its server is shut down', processes.serverStopped],
  ['its replicator is killed', processes.replicatorKilled],
  ['its replicator is frozen', processes.replicatorFrozen],
];

async function secondGateway(): Promise<TestGateway> {
  const { nodes, links } = await ownLinks(cluster, { hidesClose: true });
  gatewayLinks[1] = links;
  return cluster.startGateway({ PGQUORUM_NODES: JSON.stringify(nodes) });
}

/**
 * The links to cut for a partition. One side is `node` with the first gateway, and the other side is the other nodes
 * with the second gateway.
 */
const around = (node: TestNode): FaultProxy[] => [
  ...cluster.regions.linksOf(node.name),
  ...gatewayLinks[0]!.toSpliced(placeOf(node), 1),
  gatewayLinks[1]![placeOf(node)]!,
];

describe('on three nodes', () => {
  withCluster({ regions: true });

  test.each([
    ['the writer', {}],
    ['shards', ownLeases],
  ])(`${handOvers} hand-overs of %s fail no request and make no conflict`, async (_, more) => {
    await create('handed', cluster.servers[0]!, more);
    await using load = new Load(cluster, 'handed');
    await load.goesOn();
    for (let round = 1; round <= handOvers; round += 1) {
      const to = cluster.servers[round % cluster.servers.length]!;
      const beganMs = nowMs();
      await writers.handTo('handed', to.name);
      times.add('a hand-over, from the request until all shards are open', nowMs() - beganMs);
      expect(await load.checkOpen(to)).toHaveLength(shards);
      times.add('a hand-over, the slowest request', await load.goesOn());
    }
    await load.stop();
    expect(load.failures).toEqual([]);
    await convergedServers(cluster.servers, 'handed');
    await load.checkFinal(cluster.servers[0]!);
    for (const node of cluster.servers) expect(await losersOn(node, 'handed')).toEqual([]);
    await drop('handed');
  });

  // A node that fails repeatedly needs longer to return each time. So the short form fails each node only once.
  const cases = (isLong ? [0, 1, 2] : [0]).flatMap((turn) =>
    (isLong ? faults : faults.slice(0, 3)).map(([how, fail], at) => ({
      how,
      fail,
      place: (at + turn) % 3,
      follows: (at + turn) % 2 === 0,
      name: `failed_${at}_${turn}`,
    })),
  );
  test.each(cases)('when $how, others take over from node $place, and give back', async (fault) => {
    const { how, fail, place, name, follows } = fault;
    const old = cluster.servers[place]!;
    await create(name, old, follows ? {} : ownLeases);
    await using load = new Load(cluster, name);
    await load.goesOn();
    const beganMs = nowMs();
    const mend = await fail({ server: old, replicator: replicatorOf(old) });
    try {
      const others = cluster.servers.filter((node) => node !== old);
      await takenOver(others, (node) => load.checkOpen(node));
      times.add(`takeover when ${how}`, nowMs() - beganMs);
      if (isLong) expect(nowMs() - beganMs).toBeLessThan(2 * writerTtlMs);
      expect(await upsert(name, ['meanwhile'], 1)).toMatchObject({ status: 200 });
      times.add(`first write when ${how}`, nowMs() - beganMs);
    } finally {
      await mend();
    }
    const mendedMs = nowMs();
    if (follows) await writers.handTo(name, old.name);
    await writers.areOn(name, old.name);
    times.add(`return after ${how}`, nowMs() - mendedMs);
    await load.goesOn();
    expect(await load.checkOpen(old)).toHaveLength(shards);
    await load.stop();
    const codeOf = (body: unknown): unknown => (body as { code?: string }).code;
    expect(load.failures.filter(({ body }) => codeOf(body) !== 'write_outcome_unknown')).toEqual([]);
    await convergedServers(cluster.servers, name);
    await load.checkFinal(old);
    await drop(name);
  });

  test('a new writer opens with what only the third node had, and what nobody had comes back later', async () => {
    const [old, behind, third] = cluster.servers as [TestServer, TestServer, TestServer];
    await create('merged', old, ownLeases);
    const ids = Array.from({ length: 3 * shards }, (_, at) => `k${at}`);
    const toBehind = gatewayLinks[0]![placeOf(behind)]!;
    try {
      await stopLog(old, behind);
      toBehind.refuse = true;
      toBehind.reset();
      expect(await upsert('merged', ids, 1)).toMatchObject({ status: 200 });
      await stopLog(old, third);
      for (const id of ['alone', 'contested']) await upsertBySql(old, 'merged', id, 2);
      expect(await countsOn(behind, 'merged')).toEqual({});
    } finally {
      await old.kill9();
    }
    try {
      await takenOver([behind, third], async (node) => {
        const sql = `select array(${openSql}) as open, array(select id from merged) as ids`;
        const [found] = await query<{ open: number[]; ids: string[] }>(node, sql, ['merged']);
        const needed = ids.filter((id) => found!.open.includes(shardOf(id, { shards })));
        expect(needed.filter((id) => !found!.ids.includes(id))).toEqual([]);
        // On a busy machine the third node may take all shards first. It then hands some of them over.
        return node === third && found!.open.length === shards ? [] : found!.open;
      });
      toBehind.heal();
      await eventually(
        'a new writer writes',
        async () => (await upsert('merged', ['contested'], 3)).status === 200,
      );
    } finally {
      toBehind.heal();
      await old.start();
    }
    await writers.areOn('merged', old.name);
    await convergedServers(cluster.servers, 'merged');
    expect(await countsOn(old, 'merged')).toMatchObject({ alone: 2, contested: 3 });
    expect(await losersOn(old, 'merged')).toContainEqual({ key: 'contested', count: 2 });
    await drop('merged');
  });

  test('late writes of an old writer lose to the new writer, although their clock is later', async () => {
    const [old, ...others] = cluster.servers as [TestServer, TestServer, TestServer];
    await create('late', old, { shards: few });
    // Without its replicator, the old writer does not learn that its leases have ended.
    await replicatorOf(old).kill();
    try {
      await takenOver(others, (node) => openOn(node, 'late'), few);
      // For a moment the gateway may still write on the old writer. At QUORUM such a write is not acknowledged.
      await eventually(
        'the gateway knows the new writers',
        async () => (await upsert('late', ['probe'], 1)).status === 200,
      );
      // The old writer does not get the row `unseen`, because at ONE only the change log would deliver it. It gets the
      // row `seen`, because at ALL the gateway delivers it.
      expect(await upsert('late', ['unseen'], 1, 'one&timeoutMs=60000')).toMatchObject({ status: 200 });
      expect(await upsert('late', ['seen'], 1, 'all&timeoutMs=60000')).toMatchObject({ status: 200 });
      await upsertBySql(old, 'late', 'unseen', 2);
      // A write that has seen the new writer's row could not lose a conflict to that row. So it must be refused.
      await expect(upsertBySql(old, 'late', 'seen', 2)).rejects.toMatchObject({ code: 'PQ022' });
    } finally {
      await replicatorOf(old).start();
    }
    await writers.handTo('late', old.name);
    await convergedServers(cluster.servers, 'late');
    expect(await countsOn(old, 'late')).toEqual({ probe: 1, seen: 1, unseen: 1 });
    const losers = (await losersOn(old, 'late')).filter(({ key }) => key !== 'probe');
    expect(losers).toEqual([{ key: 'unseen', count: 2 }]);
    await drop('late');
  });

  test('a repeated request is not told that its write was done if that has lost against the new writer', async () => {
    const [old, ...others] = cluster.servers as [TestServer, TestServer, TestServer];
    await create('repeated', old, {
      shards: few,
      conflicts: { strategy: 'crdt', crdt: { views: 'g-counter' } },
    });
    await using second = await secondGateway();
    const vectors = '/v1/collections/repeated/vectors';
    const contested = ['compared', 'buried', 'patched', 'upserted', 'deleted', 'counted', 'both'];
    const ids = [...contested, 'alone', 'replaced'];
    const { body } = await upsert('repeated', [...ids, 'ahead'], 1, 'all&timeoutMs=60000');
    const { results } = body as { results: { id: string; version: { text: string } }[] };
    const versions = new Map(results.map(({ id, version }) => [id, version.text]));
    const patch = (gateway: TestGateway, id: string, ifMatch: string, level = 'quorum') =>
      gateway.send('PATCH', `${vectors}/${id}?consistency=${level}`, {
        body: { metadata: { count: 3 } },
        headers: { 'if-match': ifMatch, 'idempotency-key': `${id} ${ifMatch}` },
      });
    const send = (id: string, level: string) => {
      const how = `?consistency=${level}&timeoutMs=60000`;
      const isCompared = ['compared', 'buried', 'both', 'alone', 'replaced'].includes(id);
      const headers = { 'idempotency-key': id, ...(isCompared ? { 'if-match': versions.get(id)! } : {}) };
      const metadata = { count: 2 };
      const crdt = { views: { increment: 1 } };
      if (id === 'deleted') return cluster.gateway.send('DELETE', `${vectors}/${id}${how}`, { headers });
      if (id === 'upserted')
        return cluster.gateway.send('POST', vectors + how, {
          body: { vectors: [{ id, embedding: [1, 2], metadata }] },
          headers,
        });
      const changes = ['counted', 'both'].includes(id) ? { metadata, crdt } : { metadata };
      return cluster.gateway.send('PATCH', `${vectors}/${id}${how}`, { body: changes, headers });
    };
    const versionOf = (answer: { body: unknown }) =>
      (answer.body as { version: { text: string } }).version.text;

    // Without its replicator, the old writer does not learn that its leases have ended.
    await replicatorOf(old).kill();
    const heal = partition(around(old));
    try {
      await takenOver(others, (node) => openOn(node, 'repeated'), few);
      for (const id of ids) expect(await send(id, 'one')).toMatchObject({ status: 200 });
      for (const id of contested)
        await eventually(
          'the new writer writes',
          async () => (await patch(second, id, versions.get(id)!)).status === 200,
        );
      // The patches of `ahead` on the old writer take effect when the partition ends. So a retry of the second patch
      // through the other gateway must report an unknown outcome, and not a refusal.
      const ahead = versionOf(await patch(cluster.gateway, 'ahead', versions.get('ahead')!, 'one'));
      expect(await patch(cluster.gateway, 'ahead', ahead, 'one')).toMatchObject({ status: 200 });
      expect(await patch(second, 'ahead', ahead)).toMatchObject({ body: { code: 'write_outcome_unknown' } });
    } finally {
      heal();
      await replicatorOf(old).start();
    }
    await writers.handTo('repeated', old.name);
    await isWhole(cluster);
    await convergedServers(cluster.servers, 'repeated');
    // These upserts supersede both the winner and the loser of a conflict. Deleting the conflict records of `buried`
    // then simulates their expiry.
    expect(await upsert('repeated', ['buried', 'replaced'], 4, 'all&timeoutMs=60000')).toMatchObject({
      status: 200,
    });
    await convergedServers(cluster.servers, 'repeated');
    for (const node of cluster.servers)
      await query(node, `delete from pgquorum.conflict where key = 'buried'`);
    const repeatAll = async () => {
      const answers = await Promise.all(ids.map((id) => send(id, 'quorum')));
      const refused = ids.filter((_, at) => answers[at]!.status !== 200);
      expect(refused).toEqual(['compared', 'buried', 'both']);
      for (const id of refused) expect(answers[ids.indexOf(id)]).toMatchObject({ status: 412 });
    };
    await repeatAll();
    const counts = { compared: 3, buried: 4, both: 3, counted: 2, alone: 2, replaced: 4, ahead: 3 };
    expect(await countsOn(old, 'repeated')).toEqual({ ...counts, patched: 2, upserted: 2 });
    expect(await query(old, `select pgquorum.crdt_get('repeated', 'counted') as crdt`)).toEqual([
      { crdt: { views: 1 } },
    ]);
    // The retries above executed some requests a second time. Further retries must not execute them a third time.
    expect(await upsert('repeated', ['patched', 'upserted', 'deleted'], 5)).toMatchObject({ status: 200 });
    await repeatAll();
    expect(await countsOn(old, 'repeated')).toEqual({ ...counts, patched: 5, upserted: 5, deleted: 5 });
    await drop('repeated');
  });

  const linearizable = 'compare-and-set with repeats and partitions is linearizable';
  if (hasGo)
    test(linearizable, async () => {
      await create('compared', cluster.servers[1]!, { shards: 4, conflicts: { strategy: 'lww' } });
      await using second = await secondGateway();
      await using registers = new Registers('compared', [cluster.gateway, second]);
      expect(await upsert('compared', registers.ids, 0)).toMatchObject({ status: 200 });
      await registers.start();
      for (let round = 1; round <= (isLong ? 12 : 1); round += 1) {
        const old = cluster.servers[round % cluster.servers.length]!;
        await writers.handTo('compared', old.name);
        await registers.goOn();
        // The lock makes sure that the writer is cut off just before it commits.
        const heal = await withConnection(old, { application: 'a test' }, async (client) => {
          await registers.pause();
          await client.query('begin; select from compared for update');
          registers.resume([cluster.gateway]);
          const waiting = `select from pg_locks where locktype = 'transactionid' and not granted`;
          await eventually(
            'writes wait',
            async () => (await client.query(waiting)).rows.length >= registers.ids.length,
          );
          return partition(around(old));
        });
        try {
          registers.resume([second]);
          await registers.goOn([second]);
        } finally {
          heal();
        }
        await isWhole(cluster);
        await registers.goOn();
      }
      const histories = await registers.stop();
      expect(registers.repeated).toBeGreaterThan(0);
      // The last two histories test the checker. It must reject two successful writes that expect the same version, and
      // a refused write that expects the current version.
      const won = { client: 0, write: 1, found: 0, call: 1, return: 4 };
      const refused = { client: 1, write: null, found: null, missed: 1, call: 5, return: 6 };
      expect(await check([...histories, [won, { ...won, client: 1, write: 2 }], [won, refused]])).toEqual([
        ...histories.map(() => 'Ok'),
        'Illegal',
        'Illegal',
      ]);
      await drop('compared');
    });
  else test.skip(`${linearizable}: Go is not available`, () => {});

  test('without a majority nobody takes over, and the gateway says so', async () => {
    const [alone, ...failed] = cluster.servers as [TestServer, TestServer, TestServer];
    await create('stuck', failed[0], { shards: few });
    expect(await upsert('stuck', ['before'], 1, 'all&timeoutMs=60000')).toMatchObject({ status: 200 });
    await Promise.all(failed.map((node) => node.kill9()));
    try {
      expect(await upsert('stuck', ['refused'], 1, 'one&timeoutMs=3000')).toMatchObject({
        status: 503,
        body: { code: 'writer_elsewhere' },
      });
      await expect(upsertBySql(alone, 'stuck', 'refused', 1)).rejects.toMatchObject({ code: 'PQ022' });
    } finally {
      await Promise.all(failed.map((node) => node.start()));
    }
    await isWhole(cluster);
    expect(await upsert('stuck', ['after'], 1)).toMatchObject({ status: 200 });
    await convergedServers(cluster.servers, 'stuck');
    expect(await countsOn(alone, 'stuck')).toEqual({ before: 1, after: 1 });
  });
});

describe('with each shard on three of four nodes', () => {
  withCluster({ count: 4, replicators: 'one' });

  async function replicas(): Promise<string[][]> {
    const { body } = await cluster.gateway.send('GET', '/v1/cluster/shards/parts');
    return (body as { items: { replicas: string[] }[] }).items.map((shard) => shard.replicas);
  }

  async function runJob(method: string, path: string, body?: object): Promise<void> {
    const begun = await cluster.gateway.send(method, path, { body });
    expect(begun).toMatchObject({ status: 202 });
    const { id } = (begun.body as { job: { id: string } }).job;
    expect(await cluster.finished(id, longWait)).toMatchObject({ state: 'done' });
  }

  test(`${isLong ? 'a shard moves and its writer is removed' : 'a shard moves'} without a failed request`, async () => {
    const leaving = cluster.servers[3]!;
    await create('parts', leaving, { shards: few, replicationFactor: 3 });
    await using load = new Load(cluster, 'parts');
    await load.goesOn();
    const shard = (await writers.of('parts')).indexOf(leaving.name);
    const before = (await replicas())[shard]!;
    const to = cluster.servers.find(({ name }) => !before.includes(name))!.name;
    await runJob('POST', `/v1/cluster/shards/parts/${shard}/move`, { from: leaving.name, to });
    await eventually('the shard has another writer', async () => (await writers.of('parts'))[shard] !== 'n4');
    times.add('a move, the slowest request', await load.goesOn());
    if (isLong) {
      expect(await writers.of('parts')).toContain(leaving.name);
      await runJob('DELETE', `/v1/replication/replicas/${leaving.name}`);
      await eventually('others write its shards', async () => !(await writers.of('parts')).includes('n4'));
      times.add('a removal, the slowest request', await load.goesOn());
    }
    await load.stop();
    expect(load.failures).toEqual([]);
    const placed = await replicas();
    for (const node of isLong ? cluster.servers.filter((server) => server !== leaving) : cluster.servers) {
      const isHeld = (id: string) => placed[shardOf(id, { shards: few })]!.includes(node.name);
      await eventually(`${node.name} has the last rows`, () =>
        load.checkFinal(node, isHeld).then(() => true),
      );
      expect(await losersOn(node, 'parts')).toEqual([]);
    }
  });
});
