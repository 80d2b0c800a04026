/**
 * Moves shards from node to node through the API. For moves under load and interrupted moves, see
 * test/shards/moves.slow.test.ts.
 */
import { afterAll, beforeAll, expect, test } from '@jest/globals';
import { createLogger } from '#core/platform/observability/logger.ts';
import type { ShardEntry } from '#core/model/shards/entry.ts';
import type { JobView } from '#core/jobs/job.ts';
import { Limiters } from '#core/platform/bandwidth/limiter.ts';
import { Mover, type MoverOptions } from '#core/shards/moves/mover.pg.ts';
import { eventually } from '#testing/wait.ts';
import { GrpcClient } from '../support/grpc-client.ts';
import { shardedCluster, createSharded, holdersOf, untilPlaced, type ShardedCluster } from './sharded.ts';

let cluster: ShardedCluster;
beforeAll(async () => {
  cluster = await shardedCluster();
});
afterAll(async () => cluster?.[Symbol.asyncDispose]());

const elsewhere = (entry: ShardEntry): string =>
  cluster.nodes.find(({ name }) => !entry.replicas.includes(name))!.name;

test('a write by SQL where the shard is not held reaches the replicas, and then is theirs alone', async () => {
  await createSharded(cluster, 'guests');
  for (const [place, client] of cluster.clients.entries())
    for (let at = 0; at < 10; at += 1)
      await client.query(`insert into guests values ($1, '[1,2,3]')`, [`n${place}-${at}`]);
  await cluster.clients[0]!.query(`delete from guests where id = 'n0-0'`);
  await untilPlaced(cluster, 'guests');
  const places = await holdersOf(cluster, 'guests');
  expect([...places.values()].filter(({ rows }) => rows.length === 2).length).toBeGreaterThanOrEqual(39);
});

test('a gateway makes such collections and moves their shards, and refuses what makes no sense', async () => {
  const { gateway, clients } = cluster;
  const body = {
    dimension: 3,
    shards: 2,
    nonHostWrites: 'accept',
    replicationFactor: 2,
  };
  expect(await gateway.send('PUT', '/v1/collections/asked', { body })).toMatchObject({
    status: 201,
    body: { definition: { replicationFactor: 2 } },
  });
  expect((await gateway.send('PUT', '/v1/collections/asked', { body })).status).toBe(200);
  await clients[0]!.query(`insert into asked values ('a', '[1,2,3]'), ('b', '[1,2,3]')`);
  const [entry] = await cluster.map('asked');
  expect(entry!.replicas).toHaveLength(2);
  const args = { from: entry!.replicas[0]!, to: elsewhere(entry!) };
  const move = (path: string, given: object) =>
    gateway.send('POST', `/v1/cluster/shards/${path}/move`, { body: given });
  const asked = await move('asked/0', args);
  expect(asked.status).toBe(202);
  const finished = async (id: string) =>
    eventually(
      'the job has ended',
      async () => {
        const job = (await gateway.send('GET', `/v1/jobs/${id}`)).body as { state: string };
        return ['done', 'failed'].includes(job.state) ? job : null;
      },
      { everyMs: 100 },
    );
  expect(await finished((asked.body as { job: { id: string } }).job.id)).toMatchObject({
    state: 'done',
    result: { collection: 'asked', shard: 0, ...args },
  });
  await untilPlaced(cluster, 'asked');
  const shards = (await gateway.send('GET', '/v1/cluster/shards/asked')).body as {
    items: { rows: number; writesPerSecond: number }[];
  };
  expect(shards).toMatchObject({
    items: [{ replicas: [args.to, entry!.replicas[1]], status: 'active' }, { status: 'active' }],
  });
  expect(shards.items.reduce((sum, { rows }) => sum + rows, 0)).toBe(2);
  using client = new GrpcClient(gateway.gateway.grpcPort);
  const again = await client.call('Cluster', 'MoveShard', { collection: 'asked', shard: 0, ...args });
  expect(again).toMatchObject({ kind: 'move-shard', home: expect.stringMatching(/^n\d$/) });
  expect(await finished(again['id'] as string)).toMatchObject({
    state: 'done',
    arguments: { collection: 'asked', shard: 0, ...args },
  });
  const wrong = await move('asked/0', { from: args.to, to: entry!.replicas[1] });
  expect(await finished((wrong.body as { job: { id: string } }).job.id)).toMatchObject({
    state: 'failed',
    error: { code: 'invalid_request' },
  });
  expect(await move('asked/2', args)).toMatchObject({ status: 400, body: { code: 'invalid_request' } });
  expect(await move('asked/0', { ...args, to: 'n9' })).toMatchObject({
    status: 404,
    body: { code: 'node_not_found' },
  });
  await gateway.send('PUT', '/v1/collections/whole', { body: { dimension: 3 } });
  expect(await move('whole/0', args)).toMatchObject({ status: 400, body: { code: 'invalid_request' } });
  expect(
    await gateway.send('PATCH', '/v1/collections/asked', {
      body: { conflicts: { strategy: 'crdt', crdt: { seen: 'g-counter' } } },
    }),
  ).toMatchObject({ status: 400, body: { code: 'not_supported' } });
});

test('a move waits for a more urgent task, and takes the lease away from a less urgent one', async () => {
  const { gateway } = cluster;
  const [entry] = await createSharded(cluster, 'ranked', { shards: 1 });
  const move = { collection: 'ranked', shard: 0, from: 'n1', to: 'n3' };
  const moverFor = (task: MoverOptions['task']) =>
    new Mover({
      cluster: cluster.name,
      nodes: cluster.numbered,
      logger: createLogger({ app: 'test', level: 'silent' }),
      signal: new AbortController().signal,
      task,
      owner: 'test',
      placement: { placement: 'rendezvous' },
      keysPerSecond: 0,
      limiters: new Limiters({ bytesPerSecond: null, totalBytesPerSecond: null }, () => performance.now()),
    });
  const start = async (from: string, to: string) => {
    const { body } = await gateway.send('POST', '/v1/cluster/shards/ranked/0/move', { body: { from, to } });
    const { id } = (body as { job: JobView }).job;
    return (holds: (job: JobView) => boolean) =>
      eventually('the job is that far', async () => {
        const job = (await gateway.send('GET', `/v1/jobs/${id}`)).body as JobView;
        return holds(job) || ['done', 'failed'].includes(job.state) ? job : null;
      });
  };

  await using urgent = moverFor('leaving-node');
  await urgent.acquire();
  const waiting = await start('n1', 'n3');
  expect(await waiting(({ error }) => error?.detail.includes('leaving-node test') === true)).toMatchObject({
    error: { code: 'not_ready' },
  });
  expect(await cluster.map('ranked')).toEqual([entry]);
  await urgent.release();
  expect(await waiting(() => false)).toMatchObject({ state: 'done' });

  await using rebalance = moverFor('rebalance');
  await rebalance.acquire();
  expect(await (await start('n3', 'n1'))(() => false)).toMatchObject({ state: 'done' });
  const moved = await cluster.map('ranked');
  await expect(rebalance.run({ kind: 'move', move })).rejects.toMatchObject({ extra: { waits: true } });
  expect(await cluster.map('ranked')).toEqual(moved);
});
