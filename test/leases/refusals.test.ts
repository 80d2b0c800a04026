/** Clusters in which leases cannot work, and the errors that they return. */
import { expect, test } from '@jest/globals';
import { addWitness } from '#core/membership/witness/witness.pg.ts';
import { isPgquorumError } from '#core/platform/errors/error.ts';
import { freshNodes } from '#testing/fresh-nodes.pg.ts';
import { eventually } from '#testing/wait.ts';
import { FaultProxy } from '#local-cluster/fault-proxy.ts';
import { startCluster } from '../harness/cluster.ts';
import { followAdvice } from '../health/health-fixture.ts';
import { granted, leaseCluster, storeOf } from './stores.ts';
import { pgbouncerPath, startPgBouncer } from '#testing/pgbouncer.ts';
import { PoolingProxy } from '../membership/preflight/pooling-proxy.ts';

const refusal = (code: string, detail: RegExp) => ({ code, detail: expect.stringMatching(detail) });
const leased = { body: { dimension: 2, shards: 4, writes: 'leased' } };

const poolers: Record<string, (url: string) => Promise<{ readonly url: string } & AsyncDisposable>> = {
  'a pooler': (url) => PoolingProxy.start(url),
  'a pooler that refuses settings': (url) => PoolingProxy.start(url, { refusesOptions: true }),
  ...(pgbouncerPath === undefined ? {} : { PgBouncer: (url: string) => startPgBouncer(url, 'transaction') }),
};

test.each(Object.keys(poolers))('%s in transaction mode is refused', async (kind) => {
  await using cluster = await leaseCluster(1);
  const [node] = cluster.nodes;
  await using pooler = await poolers[kind]!(node!.url);
  const store = storeOf(cluster, 'a', { nodes: [{ ...node!, url: pooler.url }] });
  // On a busy machine, detecting the pooler may take longer than a request waits for a node. So this retries.
  const outcome = await eventually('the node has answered', async () => {
    const answer: unknown = await store.tryAcquire('job').catch((cause: unknown) => cause);
    return !(isPgquorumError(answer) && answer.code === 'replicas_unavailable') && answer;
  });
  expect(outcome).toMatchObject(
    refusal('lease_unsupported', /pooler in transaction mode.*node n1.*address of the server itself/),
  );
  await granted(storeOf(cluster, 'a').tryAcquire('job'));
});

test('two nodes are refused until they have a witness, and then one of them is enough', async () => {
  await using third = await freshNodes({ count: 1, bare: true });
  await using cluster = await leaseCluster(2);
  const twoNodes = refusal('lease_unsupported', /two nodes and no witness.*add a witness/);
  await expect(storeOf(cluster, 'a').tryAcquire('job')).rejects.toMatchObject(twoNodes);
  expect(await cluster.gateway.send('PUT', '/v1/collections/docs', leased)).toMatchObject({
    status: 409,
    body: twoNodes,
  });

  const nodes = cluster.addresses();
  await addWitness({ ...third.nodes[0]!, name: 'w', weight: 1 }, { cluster: cluster.name, nodes });
  expect(await cluster.gateway.send('PUT', '/v1/collections/docs', leased)).toMatchObject({ status: 201 });
  await using proxy = await FaultProxy.beforeUrl(nodes[1]!.url);
  proxy.refuse = true;
  const store = storeOf(cluster, 'a', {
    nodes: [nodes[0]!, { ...nodes[1]!, url: proxy.through(nodes[1]!.url) }],
  });
  await eventually('the witness takes part', () => granted(store.tryAcquire('job')));
});

test('too few nodes, and a TTL that is too short for the way to them, are refused with their figures', async () => {
  await using cluster = await leaseCluster();

  await using proxy = await FaultProxy.beforeUrl(cluster.nodes[0]!.url);
  const nodes = cluster.nodes.map((node, at) =>
    at === 0 ? node : { ...node, url: proxy.through(node.url) },
  );
  proxy.refuse = true;
  await expect(storeOf(cluster, 'a', { nodes }).tryAcquire('job')).rejects.toMatchObject(
    refusal(
      'replicas_unavailable',
      /need a majority of the nodes, but only 1 of 3 take part \(node n2: .*; node n3: /,
    ),
  );
  proxy.refuse = false;
  proxy.toServer.delayMs = 150;
  await expect(storeOf(cluster, 'a', { nodes, ttlMs: 1000 }).tryAcquire('job')).rejects.toMatchObject(
    refusal('lease_ttl_too_short', /needs \d{3,} ms to answer.*TTL of 1000 ms.*at least \d{4,} ms/),
  );
  await granted(storeOf(cluster, 'a', { nodes }).tryAcquire('job'));
});

test('without replicators, a store and health say what is missing', async () => {
  await using cluster = await startCluster({ started: 'gateways' });
  const { gateway } = cluster;
  const store = storeOf(cluster, 'a', { ttlMs: 10_000 });
  await expect(store.tryAcquire('job')).rejects.toMatchObject(refusal('replicas_unavailable', /replicator/));
  expect(await gateway.send('PUT', '/v1/collections/docs', leased)).toMatchObject({ status: 201 });
  const body = { vectors: [{ id: 'a', embedding: [1, 2] }] };
  expect(await gateway.send('POST', '/v1/collections/docs/vectors?timeoutMs=3000', { body })).toMatchObject({
    status: 503,
    body: refusal('writer_elsewhere', /no node holds its lease/),
  });
  await followAdvice(gateway, { code: 'shards_without_writer', collection: 'docs' }, ({ what, says }) => {
    expect(what).toBe('4 of the 4 shards of docs take no writes: 0, 1, 2, 3');
    says(/bring back a majority of the nodes with their replicators/);
    return cluster.replicator.start();
  });
  await eventually(
    'the write succeeds',
    async () => (await gateway.send('POST', '/v1/collections/docs/vectors', { body })).status === 200,
  );
});
