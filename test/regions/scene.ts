/**
 * Three regions as users run them. Each has a node, its replicator, a gateway with the zone of that node, and a client.
 * All of them run in the process of the test, and reach the other regions through `Regions`.
 *
 *     await using scene = await startScene({ collections: { docs: { dimension: 3 } } });
 *     const [first] = scene.places;
 *     const upsert = (turn: number) => first.client.vectors.upsert('docs', [{ id: `k${turn}`, embedding: [1, 2, 3] }]);
 *     expect(await scene.roundTrips(upsert, { atMost: 1.25 })).toBeLessThanOrEqual(1.25);
 */
import type { CollectionDefinition } from '#core/collections/definition.ts';
import { Regions } from '#embedded/regions.ts';
import { foundOn, listeningLogger, type LogLine, type TestCluster } from '#testing/cluster.pg.ts';
import { freshNodes, type FreshNodesOptions } from '#testing/fresh-nodes.pg.ts';
import type { TestNode } from '#testing/servers.pg.ts';
import { eventually } from '#testing/wait.ts';
import { startReplicator } from '../../apps/replicator/src/embedded.ts';
import { PgquorumClient } from '../../libs/client/client.ts';
import { PgquorumError } from '../../libs/client/error.ts';
import { untilHealthy } from '../health/health-fixture.ts';
import { settingsFor, startGateway, type TestGateway } from '../support/gateway-fixture.ts';

/** The round trips between the regions at scale 1. */
export const distances = [
  { between: ['n1', 'n2'], ms: 70 },
  { between: ['n2', 'n3'], ms: 90 },
  { between: ['n1', 'n3'], ms: 150 },
] as const;

/** For a scene with a fourth node. */
const toFourth = [
  { between: ['n1', 'n4'], ms: 110 },
  { between: ['n2', 'n4'], ms: 130 },
  { between: ['n3', 'n4'], ms: 80 },
] as const;

/** The unit of `roundTrips`: from the first region to its nearest neighbour. */
export const nearestMs = 70;

export interface SceneOptions extends Omit<FreshNodesOptions, 'count'> {
  /** The scene creates these collections. Each value overrides fields of `testDefinition`. */
  readonly collections?: Readonly<Record<string, Partial<CollectionDefinition>>>;
  /** Settings of all gateways and replicators. As in other tests, the default level is ONE. */
  readonly env?: Readonly<Record<string, string>>;
  /** Three or four nodes that the test has started, instead of new databases on the shared server. */
  readonly nodes?: readonly TestNode[];
  /** Default: true. Without replicators, only gateways bring writes to other nodes. */
  readonly replicators?: boolean;
  /** The scale from the start. Default: 0. Processes never take a node for far that has once been near. */
  readonly scale?: number;
}

/** A region runs a node, its replicator, a gateway and a client. It is named after its node. */
export interface Place {
  readonly name: string;
  readonly gateway: TestGateway;
  readonly client: PgquorumClient;
  readonly replicatorLog: readonly LogLine[];
}

export interface RoundTripOptions {
  /** Sampling ends with the first sample that is not above this. */
  readonly atMost: number;
  /** The scale of the first samples. Default: 3. */
  readonly scale?: number;
}

export interface Scene extends AsyncDisposable {
  /** Its methods reach all nodes directly. */
  readonly cluster: TestCluster;
  readonly regions: Regions<TestNode>;
  readonly places: readonly [Place, Place, Place];
  /** Multiplies `distances`. */
  scale(factor: number): void;
  /**
   * Returns the least time that `call` took, in units of `nearestMs` at the scale of that sample. A busy machine and
   * new connections only make a sample longer, so the result is never too low. If samples stay above `atMost`, the
   * links grow, until processor time does not matter. Afterwards they are as before.
   */
  roundTrips(call: (turn: number) => Promise<unknown>, options: RoundTripOptions): Promise<number>;
}

/** Returns when the cluster is healthy. */
export async function startScene(options: SceneOptions = {}): Promise<Scene> {
  await using stack = new AsyncDisposableStack();
  const { nodes, cluster: name } =
    options.nodes === undefined
      ? stack.use(await freshNodes({ ...options, count: 3 }))
      : { nodes: options.nodes, cluster: 'regions' };
  const cluster = stack.use(await foundOn(nodes, { cluster: name, collections: [] }));
  for (const [collection, definition] of Object.entries(options.collections ?? {}))
    await cluster.create(collection, definition);
  const regions = stack.use(await Regions.of(nodes));
  let present = 0;
  const scale = (factor: number): void => {
    present = factor;
    for (const { between, ms } of [...distances, ...(regions.has('n4') ? toFourth : [])])
      regions.shape({ roundTripMs: ms * factor }, between);
  };
  scale(options.scale ?? 0);
  const places: Place[] = [];
  for (const node of nodes) places.push(await startPlace(node, { ...options, name, regions, stack }));
  if (options.replicators !== false) await untilHealthy(places[0]!.gateway);

  const owned = stack.move();
  return {
    cluster,
    regions,
    places: [places[0]!, places[1]!, places[2]!],
    scale,
    roundTrips: async (call, limits) => {
      const before = present;
      const least = await leastRoundTrips(call, limits, scale).finally(() => scale(before));
      for (const { gateway } of places) await untilAllUp(gateway);
      return least;
    },
    [Symbol.asyncDispose]: async () => {
      regions.reconnect();
      scale(0);
      await owned.disposeAsync();
    },
  };
}

interface PlaceOptions extends SceneOptions {
  readonly name: string;
  readonly regions: Regions<TestNode>;
  readonly stack: AsyncDisposableStack;
}

async function startPlace(node: TestNode, options: PlaceOptions): Promise<Place> {
  const { name: cluster, regions, stack, env } = options;
  const nodes = regions.seenFrom(node.name);
  const { logger, lines } = listeningLogger();
  if (options.replicators !== false) {
    const settings = settingsFor(nodes, cluster, { ...env, PGQUORUM_REPLICATOR_NODES: node.name });
    const replicator = await startReplicator(settings, logger);
    stack.defer(() => replicator.close());
  }
  const gateway = stack.use(
    await startGateway({ nodes, cluster, env: { ...env, PGQUORUM_ZONE: node.zone } }),
  );
  const client = new PgquorumClient({ url: `http://127.0.0.1:${gateway.gateway.httpPort}` });
  return { name: node.name, gateway, client, replicatorLog: lines };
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
  call: (turn: number) => Promise<unknown>,
  { atMost, scale: first = 3 }: RoundTripOptions,
  scale: (factor: number) => void,
): Promise<number> {
  let [least, turn] = [Infinity, 0];
  let failure: unknown;
  for (const [growth, samples] of samplesByGrowth) {
    scale(first * growth);
    for (let left = samples; left > 0 && least > atMost; left--) {
      const began = performance.now();
      try {
        await call(turn++);
        least = Math.min(least, (performance.now() - began) / (nearestMs * first * growth));
      } catch (cause) {
        // When a link grows, its node may count as down until the timeouts have followed.
        if (!(cause instanceof PgquorumError && cause.status > 500)) throw cause;
        failure = cause;
      }
    }
  }
  if (least === Infinity) throw failure;
  return least;
}
