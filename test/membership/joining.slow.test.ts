/**
 * A third node joins two nodes with collections while users write on them, with each change log. Its replicator is
 * killed while it copies. No gateway may read from the new node until it is complete. At the end all nodes have the
 * same data, the new node has its index, and writes on it reach the others.
 */
import { describe, expect, test } from '@jest/globals';
import { join } from 'node:path';
import { setTimeout as sleep } from 'node:timers/promises';
import { sharedKafka } from '#testing/broker.kafka.ts';
import { changeLogs, type LogName } from '#testing/change-logs.ts';
import { withServers, type Servers, type TestServer } from '#testing/servers.pg.ts';
import { query } from '#testing/query.pg.ts';
import { eventually } from '#testing/wait.ts';
import { initCluster } from '#core/membership/startup/initialize.pg.ts';
import type { NodeAddress } from '#core/platform/config/settings.ts';
import { Prng } from '../simulation/prng.ts';
import { convergedServers, readFinal } from '../harness/checkers/states.ts';
import { Ledger } from '../harness/checkers/ledger.ts';
import { AppProcess } from '../harness/processes.ts';
import { RandomWriter } from '../harness/workloads/writer.ts';
import { startGateway, type TestGateway } from '../support/gateway-fixture.ts';
import { createCollection } from '#core/schema/create/change.pg.ts';

const collection = 'docs';
/** Nobody writes to this collection, and it is copied last. */
const calm = 'unwritten';
const definition = {
  dimension: 8,
  metric: 'cosine',
  vectorType: 'vector',
  shards: 4,
  writes: 'any',
  conflicts: { strategy: 'lww' },
  index: { type: 'hnsw', m: 16, efConstruction: 64 },
} as const;
const logs = await changeLogs(['wal']);

interface Scene {
  readonly servers: Servers;
  readonly cluster: string;
  readonly nodes: readonly NodeAddress[];
  readonly brokers: readonly string[] | null;
}

const settings = ({ cluster, brokers }: Scene, listed: readonly NodeAddress[]) => ({
  PGQUORUM_NODES: JSON.stringify(listed),
  PGQUORUM_CLUSTER: cluster,
  ...(brokers === null ? {} : { PGQUORUM_KAFKA_BROKERS: brokers.join(',') }),
});

function replicatorsOf(scene: Scene, listed: readonly NodeAddress[]): AppProcess[] {
  return listed.map(
    ({ name }) =>
      new AppProcess(
        'replicator',
        // The copy is slow, so that it can be interrupted.
        {
          ...settings(scene, listed),
          PGQUORUM_REPLICATOR_NODES: name,
          PGQUORUM_RESYNC_KEYS_PER_S: '200',
        },
        join(scene.servers.folder, `replicator-${name}.log`),
      ),
  );
}

const joiningOf = async (server: TestServer): Promise<boolean> =>
  (
    await query<{ joining: boolean }>(
      server,
      'select joining_since is not null as joining from pgquorum.node',
    )
  )[0]!.joining;

/** Sends requests to a gateway that knows all three nodes. It must answer from the two complete nodes. */
async function askOthers(gateway: TestGateway): Promise<void> {
  const answers = await Promise.all(
    Array.from({ length: 6 }, () => gateway.send('GET', `/v1/collections/${calm}/vectors/key1`)),
  );
  expect(answers.map(({ status }) => status)).toEqual([200, 200, 200, 200, 200, 200]);
  for (let times = 0; times < 3; times += 1) {
    const found = await gateway.send('POST', `/v1/collections/${calm}/search`, {
      body: { embedding: [0, 0, 0, 0, 0, 0, 0, 1], k: 50 },
    });
    expect((found.body as { matches: unknown[] }).matches).toHaveLength(50);
  }
}

async function killWhileCopying(third: TestServer, replicator: AppProcess): Promise<void> {
  await eventually(
    'the copying is under way',
    async () => (await query(third, 'select from pgquorum.resync where copied > 0')).length > 0,
    { everyMs: 5 },
  );
  await replicator.kill('SIGKILL');
}

async function joinThird(scene: Scene, replicators: AppProcess[]): Promise<void> {
  const third = scene.servers.nodes[2]!;
  for (const replicator of replicators.splice(0)) await replicator.kill('SIGTERM');
  replicators.push(...replicatorsOf(scene, scene.nodes));
  for (const replicator of replicators) replicator.start();
  await eventually('the third node is a node that joins', async () => joiningOf(third).catch(() => false));
  await killWhileCopying(third, replicators[2]!);
  const { cluster, nodes, brokers } = scene;
  await using gateway = await startGateway({
    nodes: nodes.map(({ name, url, zone }) => ({ name, url, zone })),
    cluster,
    ...(brokers === null ? {} : { env: { PGQUORUM_KAFKA_BROKERS: brokers.join(',') } }),
  });
  expect((await gateway.send('GET', '/v1/cluster/nodes')).body).toMatchObject({
    items: [
      { id: nodes[0]!.name },
      { id: nodes[1]!.name },
      { id: nodes[2]!.name, status: expect.stringMatching(/joining|suspect/) },
    ],
  });
  // The third node has only some of the rows, and no replicator that copies the others.
  await askOthers(gateway);
  expect(await joiningOf(third)).toBe(true);
  replicators[2]!.start();
  await eventually('the third node has joined', async () => !(await joiningOf(third)));
}

async function checkJoined({ servers }: Scene): Promise<void> {
  const third = servers.nodes[2]!;
  expect(
    await query(
      third,
      `select i.indisvalid from pg_index i where i.indexrelid = 'public.docs_embedding'::regclass`,
    ),
  ).toEqual([{ indisvalid: true }]);
  expect(
    await query(
      third,
      `select body ->> 'status' as status from pgquorum.event where type = 'replica-status'
        and body ->> 'was' = 'joining'`,
    ),
  ).toEqual([{ status: 'active' }]);
  await query(
    third,
    `insert into ${collection} (id, embedding) values ('from-the-third', '[1,0,0,0,0,0,0,0]')`,
  );
  for (const server of servers.nodes)
    await eventually(
      'a write on the third reaches all',
      async () => (await query(server, `select from ${collection} where id = 'from-the-third'`)).length === 1,
    );
}

async function run(log: LogName, servers: Servers): Promise<void> {
  const cluster = `join-${Math.random().toString(36).slice(2, 8)}`;
  const nodes = servers.nodes.map(({ name, url, zone }) => ({ name, url, zone, weight: 1 }));
  const brokers = log === 'kafka' ? (await sharedKafka()).brokers : null;
  const scene: Scene = { servers, cluster, nodes, brokers };
  const two = nodes.slice(0, 2);
  const found = await initCluster({ nodes: two, cluster, log });
  for (const name of [collection, calm]) await createCollection({ nodes: two, name, definition });
  for (const name of [collection, calm])
    await query(
      servers.nodes[0]!,
      `insert into ${name} select 'key' || i, array_fill(i, array[8])::vector from generate_series(1, 150) i`,
    );
  const replicators = replicatorsOf(scene, two);
  const ledger = new Ledger();
  const prng = new Prng(Math.floor(Math.random() * 2 ** 31));
  const writer = new RandomWriter({
    servers: servers.nodes.slice(0, 2),
    ledger,
    random: () => prng.next() / 2 ** 32,
    collection,
    keys: 150,
    dimension: 8,
    gateway: null,
    numbers: new Map(found.map(({ name, number }) => [name, number])),
  });
  let writing = true;
  const work = async (): Promise<void> => {
    for (; writing; await sleep(15)) await writer.one();
  };
  try {
    for (const replicator of replicators) replicator.start();
    await eventually('the second node has the rows', async () => {
      const rows = await query(servers.nodes[1]!, `select from ${calm}`);
      return rows.length === 150;
    });
    // Simulates the state after tombstones were purged: the purge horizon is above every live row of the collection.
    for (const server of servers.nodes.slice(0, 2))
      await query(
        server,
        `insert into pgquorum.horizon (collection, shard, hlc, clock) select '${calm}', s, 1, '{"1": 1000}'
          from generate_series(0, 3) s`,
      );
    const writes = Promise.all([work(), work()]);
    try {
      await joinThird(scene, replicators);
    } finally {
      writing = false;
      await writes;
    }
    for (const name of [collection, calm]) await convergedServers(servers.nodes, name);
    for (const server of servers.nodes)
      expect(ledger.audit(await readFinal(server, collection)).slice(0, 10)).toEqual([]);
    expect(writer.counts.acknowledged).toBeGreaterThan(20);
    await checkJoined(scene);
    await convergedServers(servers.nodes, collection);
    for (const replicator of replicators) expect(await replicator.kill('SIGTERM')).toBe(0);
  } finally {
    writing = false;
    await writer.close();
    await Promise.all(replicators.map((replicator) => replicator.kill('SIGKILL')));
  }
}

describe.each(logs)('through %s', (log) => {
  test('a node joins while the others are written, and its replicator is killed on the way', async () => {
    await withServers({ count: 3 }, (servers) => run(log, servers));
  });
});
