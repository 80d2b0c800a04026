/**
 * A third node joins two nodes with collections while users write on them, with each change log. Its replicator is
 * killed while it copies. No gateway may read from the new node until it is complete. At the end all nodes have the
 * same data, the new node has its index, and writes on it reach the others.
 */
import { expect, test } from '@jest/globals';
import { changeLogs, type LogName } from '#testing/change-logs.ts';
import type { TestNode } from '#testing/servers.pg.ts';
import { query } from '#testing/query.pg.ts';
import { eventually, longWait } from '#testing/wait.ts';
import { definition, startUsers } from '../guarantees/failpoints/killing.ts';
import { startCluster, type Cluster } from '../harness/cluster.ts';
import type { TestGateway } from '../support/gateway-fixture.ts';

const collection = 'docs';
/** Nobody writes to this collection, and it is copied last. */
const calm = 'unwritten';
const indexed = { ...definition, index: { type: 'hnsw', m: 16, efConstruction: 64 } } as const;
const logs = await changeLogs(['wal']);

const joiningOf = async (server: TestNode): Promise<boolean> =>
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

async function joinThird(cluster: Cluster): Promise<void> {
  const { nodes } = cluster;
  const third = nodes[2]!;
  for (const replicator of cluster.replicators) await replicator.stop();
  cluster.places = [0, 1, 2];
  const replicator = cluster.program('replicator', { beside: 2 });
  cluster.replicators.push(replicator);
  // The copy is slow, so that it can be interrupted.
  await Promise.all(cluster.replicators.map((program) => program.start({}, { resyncKeysPerS: 20 })));
  await eventually('the third node is a node that joins', () => joiningOf(third));
  await eventually(
    'the copying is under way',
    async () => (await query(third, 'select from pgquorum.resync where copied > 0')).length > 0,
  );
  await replicator.kill();
  await using gateway = await cluster.startGateway();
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
  await replicator.start();
  await eventually('the third node has joined', async () => !(await joiningOf(third)), longWait);
}

async function checkJoined({ nodes }: Cluster): Promise<void> {
  const third = nodes[2]!;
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
  for (const server of nodes)
    await eventually(
      'a write on the third reaches all',
      async () => (await query(server, `select from ${collection} where id = 'from-the-third'`)).length === 1,
    );
}

async function join(log: LogName): Promise<void> {
  const collections = { [collection]: indexed, [calm]: indexed };
  await using cluster = await startCluster({
    count: 2,
    spare: 1,
    log,
    collections,
    replicators: 'each',
    children: 'replicators',
    gateways: 0,
  });
  for (const name of [collection, calm])
    await cluster.query(
      0,
      `insert into ${name} select 'key' || i, array_fill(i, array[8])::vector from generate_series(1, 150) i`,
    );
  await cluster.converged(calm);
  // Simulates the state after tombstones were purged: the purge horizon is above every live row of the collection.
  await cluster.everywhere(
    `insert into pgquorum.horizon (collection, shard, hlc, clock) select '${calm}', s, 1, '{"1": 1000}'
      from generate_series(0, 3) s`,
  );
  const users = startUsers(cluster, collection, { truncates: true });
  await joinThird(cluster);
  await users.audit();
  await checkJoined(cluster);
  for (const name of [collection, calm]) await cluster.converged(name);
  for (const replicator of cluster.replicators) await replicator.stop();
}

test.each(logs)(
  'a node joins through %s while the others are written, and its replicator is killed on the way',
  join,
);
