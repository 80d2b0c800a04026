/**
 * Four nodes, with a gateway and a replicator in the test's process. Each shard of a collection is on two of the nodes.
 */
import pg from 'pg';
import type { CollectionDefinition } from '#core/collections/definition.ts';
import { isPgquorumError } from '#core/platform/errors/error.ts';
import { createLogger } from '#core/platform/observability/logger.ts';
import { type ShardMap } from '#core/model/shards/entry.ts';
import { readMap } from '#core/collections/shard-map.pg.ts';
import { testDefinition } from '#testing/cluster.pg.ts';
import { freshNodes, type FreshNodesOptions } from '#testing/fresh-nodes.pg.ts';
import { eventually } from '#testing/wait.ts';
import type { ClusterNode } from '#core/postgres/cluster-node.ts';
import { foundCluster } from '#core/membership/founding/found.pg.ts';
import { startReplicator } from '../../apps/replicator/src/embedded.ts';
import { settingsFor, startGateway, type TestGateway } from '../support/gateway-fixture.ts';
import { createCollection } from '#core/schema/create/change.pg.ts';

export interface ShardedCluster extends AsyncDisposable {
  readonly gateway: TestGateway;
  readonly cluster: string;
  readonly nodes: readonly ClusterNode[];
  readonly clients: readonly pg.Client[];
  /** The addresses of the databases for a superuser. */
  readonly superUrls: readonly string[];
  create(name: string, definition?: Partial<CollectionDefinition>): Promise<ShardMap>;
  /** The shard map of the first node. */
  map(name: string): Promise<ShardMap>;
  /** Maps each key to the names of the nodes that have its row, and of those that have its version. */
  places(name: string): Promise<Map<string, { rows: string[]; versions: string[] }>>;
  /** Waits until the row and version of every key are on exactly the replicas of its shard. */
  settled(name: string): Promise<void>;
}

export async function shardedCluster(
  options: FreshNodesOptions & { readonly env?: Record<string, string> } = {},
): Promise<ShardedCluster> {
  const fresh = await freshNodes({ count: 4, ...options });
  const settings = settingsFor(fresh.nodes, fresh.cluster, options.env);
  const nodes = await foundCluster({ nodes: settings.nodes!, cluster: fresh.cluster, log: 'wal' });
  const replicator = await startReplicator(
    settings,
    createLogger({ app: 'test', level: 'warn', write: () => undefined }),
  );
  const gateway = await startGateway({
    nodes: fresh.nodes,
    cluster: fresh.cluster,
    ...(options.env ? { env: options.env } : {}),
  });
  const clients = await Promise.all(
    fresh.nodes.map(async ({ url }) => {
      const client = new pg.Client({ connectionString: url, application_name: 'a user' });
      await client.connect();
      return client;
    }),
  );
  const sharded: ShardedCluster = {
    gateway,
    cluster: fresh.cluster,
    nodes,
    clients,
    superUrls: fresh.nodes.map(({ superUrl }) => superUrl),
    create: async (name, definition) => {
      const whole = { ...testDefinition, replicationFactor: 2, ...definition };
      const names = nodes.map((node) => node.name);
      const replicas = Array.from({ length: whole.shards }, (_, shard) =>
        names.map((_, at) => names[(shard + at) % names.length]!).slice(0, whole.replicationFactor),
      );
      const addresses = nodes.map((node) => node.address);
      // On a busy machine, connecting may take longer than the timeout for changes to collections. The request can be
      // repeated.
      await eventually(
        `collection ${name} is made`,
        () =>
          createCollection({ nodes: addresses, name, definition: whole, replicas }).then(
            () => true,
            (cause: unknown) => {
              if (isPgquorumError(cause) && cause.code === 'replicas_unavailable') return false;
              throw cause;
            },
          ),
        { everyMs: 500 },
      );
      return readMap(clients[0]!, name);
    },
    map: (name) => readMap(clients[0]!, name),
    places: (name) => placesOf(sharded, name),
    settled: async (name) => {
      let wrong: string[] = [];
      await eventually(
        'each key is on the replicas of its shard',
        async () => {
          wrong = await misplaced(sharded, name);
          return wrong.length === 0;
        },
        { everyMs: 100 },
      ).catch((cause: unknown) => {
        throw new Error(`${(cause as Error).message}: ${wrong.slice(0, 5).join('; ')}`, { cause });
      });
    },
    [Symbol.asyncDispose]: async () => {
      await Promise.all(clients.map((client) => client.end().catch(() => undefined))); // a test may have closed it
      await gateway[Symbol.asyncDispose]();
      await replicator.close();
      await fresh[Symbol.asyncDispose]();
    },
  };
  return sharded;
}

async function placesOf(
  { nodes, clients }: ShardedCluster,
  name: string,
): Promise<Map<string, { rows: string[]; versions: string[] }>> {
  const places = new Map<string, { rows: string[]; versions: string[] }>();
  const at = (key: string) => {
    let place = places.get(key);
    if (place === undefined) places.set(key, (place = { rows: [], versions: [] }));
    return place;
  };
  for (const [place, node] of nodes.entries()) {
    const rows = await clients[place]!.query<{ id: string }>(`select id from ${name}`);
    for (const { id } of rows.rows) at(id).rows.push(node.name);
    const versions = await clients[place]!.query<{ id: string; deleted: boolean }>(
      `select id, deleted from pgquorum.version_${name}`,
    );
    for (const { id } of versions.rows) at(id).versions.push(node.name);
  }
  return places;
}

async function misplaced(cluster: ShardedCluster, name: string): Promise<string[]> {
  const map = await cluster.map(name);
  const shards = new Map<string, number>();
  for (const client of cluster.clients)
    for (const { id, shard } of (
      await client.query<{ id: string; shard: number }>(`select id, shard from pgquorum.version_${name}`)
    ).rows)
      shards.set(id, shard);
  const wrong: string[] = [];
  for (const [key, { rows, versions }] of await cluster.places(name)) {
    const expected = [...(map[shards.get(key)!]?.replicas ?? [])].toSorted().join();
    const dead = rows.length === 0;
    if (versions.toSorted().join() !== expected || (!dead && rows.toSorted().join() !== expected))
      wrong.push(
        `${key} of shard ${shards.get(key)} (${expected}) has rows on ${rows.join()} and versions on ` +
          `${versions.join()}`,
      );
  }
  return wrong;
}
