/**
 * Three regions as users run them. Each has a node, its replicator, a gateway with the zone of that node, and a client.
 * All of them run in the process of the test, and reach the other regions through `cluster.regions`.
 *
 *     await using cluster = await startRegions({ collections: { docs: {} } });
 *     const upsert = (turn: number) => cluster.client().vectors.upsert('docs', [{ id: `k${turn}`, embedding }]);
 *     expect(await roundTrips(cluster, upsert, { atMost: 1.25 })).toBeLessThanOrEqual(1.25);
 */
import { eventually } from '#testing/wait.ts';
import type { PgquorumClient } from '../../libs/client/client.ts';
import { PgquorumError } from '../../libs/client/error.ts';
import { startCluster, type Cluster, type ClusterOptions } from '../harness/cluster.ts';
import { untilHealthy } from '../health/health-fixture.ts';
import type { TestGateway } from '../support/gateway-fixture.ts';

/** The round-trip times between the regions at scale 1. */
export const distances = [
  { between: ['n1', 'n2'], ms: 70 },
  { between: ['n2', 'n3'], ms: 90 },
  { between: ['n1', 'n3'], ms: 150 },
] as const;

/** For a cluster with a fourth node. */
const toFourth = [
  { between: ['n1', 'n4'], ms: 110 },
  { between: ['n2', 'n4'], ms: 130 },
  { between: ['n3', 'n4'], ms: 80 },
] as const;

/** The unit of `roundTrips`: the round-trip time from the first region to its nearest neighbour. */
export const nearestMs = 70;

/** A region runs a node, its replicator, a gateway and a client. It is named after its node. */
export interface Site {
  readonly name: string;
  readonly gateway: TestGateway;
  readonly client: PgquorumClient;
}

export interface RoundTripOptions {
  /** Sampling stops as soon as a sample takes at most this many round trips. */
  readonly atMost: number;
  /** The scale of the first samples. Default: 3. */
  readonly scale?: number;
}

export type RegionalCluster = Cluster & { readonly sites: readonly [Site, Site, Site] };

const scales = new WeakMap<Cluster, number>();

/** Sets the latency of each link to its value in `distances` times `factor`. */
export function scale(cluster: Cluster, factor: number): void {
  scales.set(cluster, factor);
  // A cluster of two regions has one distance.
  if (!cluster.regions.has('n1')) return cluster.regions.shape({ roundTripMs: nearestMs * factor });
  for (const { between, ms } of [...distances, ...(cluster.regions.has('n4') ? toFourth : [])])
    cluster.regions.shape({ roundTripMs: ms * factor }, between);
}

/**
 * Starts the cluster, and waits until it is healthy. A process that has once measured a node as near keeps treating it
 * as near. So a test that needs far nodes must set `firstScale`.
 */
export async function startRegions(options: ClusterOptions = {}, firstScale = 0): Promise<RegionalCluster> {
  await using stack = new AsyncDisposableStack();
  const gateways = options.count ?? 3;
  const cluster = stack.use(await startCluster({ ...options, regions: true, gateways, started: false }));
  scale(cluster, firstScale);
  await cluster.start();
  if (options.replicators !== 'none') await untilHealthy(cluster.gateway);
  stack.move();
  const site = (at: number): Site => ({
    name: cluster.nodes[at]!.name,
    gateway: cluster.gateways[at]!.gateway,
    client: cluster.client(at),
  });
  return Object.assign(cluster, { sites: [site(0), site(1), site(2)] as const });
}

/**
 * Returns the shortest time that `call` took, in units of `nearestMs` at the scale of that sample. A busy machine and
 * new connections only make a sample longer, so the result is never too low. If samples stay above `atMost`, the
 * latencies are raised, so that processor time matters less. Afterwards the latencies are restored.
 */
export async function roundTrips(
  cluster: Cluster,
  call: (turn: number) => Promise<unknown>,
  options: RoundTripOptions,
): Promise<number> {
  const before = scales.get(cluster)!;
  const least = await leastRoundTrips(cluster, call, options).finally(() => scale(cluster, before));
  for (const { gateway } of cluster.gateways) await untilAllUp(gateway);
  return least;
}

const untilAllUp = (gateway: TestGateway): Promise<unknown> =>
  eventually('the gateway reaches all nodes', async () => {
    const { body } = await gateway.send('GET', '/v1/cluster/nodes');
    return (body as { items: { breaker: string }[] }).items.every(({ breaker }) => breaker === 'closed');
  });

/** How many samples are taken at each multiple of the first scale. */
const samplesByGrowth = [
  [1, 6],
  [2, 12],
  [3, 24],
] as const;

async function leastRoundTrips(
  cluster: Cluster,
  call: (turn: number) => Promise<unknown>,
  { atMost, scale: first = 3 }: RoundTripOptions,
): Promise<number> {
  let least = Infinity;
  let turn = 0;
  let failure: unknown;
  for (const [growth, samples] of samplesByGrowth) {
    scale(cluster, first * growth);
    for (let left = samples; left > 0 && least > atMost; left--) {
      const began = performance.now();
      try {
        await call(turn++);
        least = Math.min(least, (performance.now() - began) / (nearestMs * first * growth));
      } catch (cause) {
        // When the latency of a link rises, its node may count as down until the timeouts have adapted.
        if (!(cause instanceof PgquorumError && cause.status > 500)) throw cause;
        failure = cause;
      }
    }
  }
  if (least === Infinity) throw failure;
  return least;
}
