/**
 * Network faults on every replication connection between processes and nodes, while users write through SQL and a
 * gateway. Data arrives late, slowly, in part or not at all, and connections are reset. No acknowledged write may be
 * lost or duplicated. Edges must recover automatically, and lag and health must report the problem meanwhile. A
 * connection that stops answering must be noticed within a limited time, and the number of connections must not grow.
 */
import { expect, test } from '@jest/globals';
import { freshNodes } from '#testing/fresh-nodes.pg.ts';
import { eventually } from '#testing/wait.ts';
import { foundCluster } from '#core/membership/founding/found.pg.ts';
import { definition } from './failpoints/scene.ts';
import { startGateway, type TestGateway } from '../support/gateway-fixture.ts';
import { collection, lagReadyMaxMs, Network, silenceNoticedMs } from './network-faults/network.ts';
import { createCollection } from '#core/schema/create/change.pg.ts';
import { healthOf, isReplicating } from '../health/health-fixture.ts';

interface Lag {
  readonly edges: readonly { readonly state: string; readonly ms: number | null }[];
}

/** Whether everything that an observer of both nodes can read reports that the edges between them are stuck. */
async function allStand(onlooker: TestGateway): Promise<boolean> {
  const { edges } = (await onlooker.send('GET', '/v1/replication/lag')).body as Lag;
  return (
    edges.every(({ state, ms }) => state !== 'active' && (ms ?? 0) > lagReadyMaxMs) &&
    !isReplicating(await healthOf(onlooker))
  );
}

/**
 * Three connections stop answering: that of the first replicator to its own node, that of the second replicator to its
 * origin, and one of the gateway.
 */
async function fallSilent(network: Network, onlooker: TestGateway): Promise<void> {
  const holes = ['n1 to n1', 'n2 to n1', 'gateway to n1'];
  for (const name of holes) network.proxy(name).blackHole();
  const startedAt = performance.now();
  await eventually('lag and health tell of it', () => allStand(onlooker), { withinMs: silenceNoticedMs });
  for (const [place, edge] of ['edge n2 n1', 'edge n1 n2'].entries()) {
    await eventually(
      `the silence under ${edge} is noticed`,
      async () => (await network.waitingLoops(place)).includes(edge),
      { withinMs: silenceNoticedMs, everyMs: 100 },
    );
    const tookMs = performance.now() - startedAt;
    process.stderr.write(`${edge}: silence noticed within ${Math.round(tookMs / 1000)} s\n`);
  }
  for (const name of holes) network.proxy(name).heal();
}

test('link faults between replicators, gateway and nodes lose and double nothing', async () => {
  await using fresh = await freshNodes({ count: 2 });
  const { cluster } = fresh;
  await using network = new Network(fresh.nodes);
  const nodes = await foundCluster({ nodes: network.nodes, cluster, log: 'wal' });
  await createCollection({ nodes: network.nodes, name: collection, definition });
  for (const { name } of network.nodes)
    await network.start(name, {
      PGQUORUM_NODES: JSON.stringify(await network.through(name)),
      PGQUORUM_CLUSTER: cluster,
    });
  await using gateway = await startGateway({ nodes: await network.through('gateway'), cluster });
  await using onlooker = await startGateway({
    nodes: network.nodes,
    cluster,
    env: { PGQUORUM_LAG_READY_MAX_MS: String(lagReadyMaxMs) },
  });
  network.write(nodes, `http://127.0.0.1:${gateway.gateway.httpPort}`);
  await network.flows('healthy');
  network.count();
  await network.afflict();
  await network.flows('afflicted');
  await fallSilent(network, onlooker);
  await network.flows('silent');
  await eventually('the edges are active again', async () => {
    const { edges } = (await onlooker.send('GET', '/v1/replication/lag')).body as Lag;
    return edges.every(({ state }) => state === 'active');
  });
  await network.noneLeftOver();
  await network.converged();
  expect((await gateway.send('GET', '/healthz')).status).toBe(200);
});
