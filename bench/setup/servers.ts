/**
 * Starts nodes for benchmarks. They are test servers, but with fsync and more memory, and without background work that
 * would affect the results.
 */
import pg from 'pg';
import { ownTable, type CollectionDefinition } from '#core/tables/definition.ts';
import { createTableStatements } from '#core/tables/install.ts';
import { wantedIndexes } from '#core/ddl/indexes/wanted.ts';
import { connect } from '#core/postgres/connect.pg.ts';
import { startServers, type Servers, type TestServer } from '#testing/servers.pg.ts';
import type { ClusterNode } from '#core/postgres/cluster-node.ts';
import { initCluster } from '#core/membership/startup/initialize.pg.ts';
import type { LogKind } from '#core/model/names.ts';
import { dimension } from './rows.ts';
import { createCollection, dropCollection } from '#core/ddl/create/change.pg.ts';

const settings = {
  shared_buffers: '512MB',
  max_wal_size: '16GB',
  min_wal_size: '2GB',
  max_slot_wal_keep_size: '-1',
  checkpoint_timeout: '1h',
  // Every round starts with VACUUM and CHECKPOINT instead.
  autovacuum: 'off',
  log_lock_waits: 'off',
};

/**
 * Starts servers with the same privileges as an embedded cluster: the role may mark what it applies, and disable users'
 * triggers while it does.
 */
export function startBenchServers(
  count: number,
  more: Readonly<Record<string, string>> = {},
): Promise<Servers> {
  return startServers({ count, settings: { ...settings, ...more }, fsync: true, originPrivileges: true });
}

export const clusterName = 'bench';

export interface Pair extends AsyncDisposable {
  readonly servers: Servers;
  /** The origin and the peer. */
  readonly cluster: readonly ClusterNode[];
  /** The server to which rows are written. */
  readonly origin: TestServer;
  /** The server to which they are replicated. */
  readonly peer: TestServer;
  readonly atOrigin: pg.Client;
  readonly atPeer: pg.Client;
}

/** Starts two nodes and creates a cluster with this change log. */
export async function startPair(log: LogKind): Promise<Pair> {
  const servers = await startBenchServers(2);
  const clients: pg.Client[] = [];
  const dispose = async () => {
    await Promise.all(clients.map((client) => client.end()));
    await servers[Symbol.asyncDispose]();
  };
  try {
    const cluster = await initCluster({ nodes: addresses(servers.nodes), cluster: clusterName, log });
    const [origin, peer] = servers.nodes as [TestServer, TestServer];
    for (const node of [origin, peer]) clients.push(await connect(node, { application: 'bench' }));
    const [atOrigin, atPeer] = clients as [pg.Client, pg.Client];
    return { servers, cluster, origin, peer, atOrigin, atPeer, [Symbol.asyncDispose]: dispose };
  } catch (cause) {
    await dispose();
    throw cause;
  }
}

export const addresses = (nodes: readonly TestServer[]) =>
  nodes.map(({ name, zone, url }) => ({ name, zone, url, weight: 1 }));

export const definition = (
  index: CollectionDefinition['index'],
  ofDimension = dimension,
): CollectionDefinition => ({
  dimension: ofDimension,
  metric: 'cosine',
  vectorType: 'vector',
  shards: 64,
  writes: 'any',
  conflicts: { strategy: 'lww' },
  index,
  // As in a collection that the gateway creates.
  ...(index.type === 'async' || index.type === 'hnsw' ? { metadataIndex: true } : {}),
});
export const noIndex: CollectionDefinition['index'] = { type: 'none' };
export const hnsw: CollectionDefinition['index'] = { type: 'hnsw', m: 16, efConstruction: 64 };
/** The default. Only a replicator builds it, or else indexer.ts. */
export const asyncIndex: CollectionDefinition['index'] = { type: 'async' };

/** For benchmarks that compare vector indexes: what a request for a collection says. All have the metadata index. */
export const indexRequests = {
  async: {},
  hnsw: { index: hnsw },
  none: { index: noIndex, metadataIndex: true },
} as const;

export async function makeCollection(
  nodes: readonly TestServer[],
  name: string,
  index: CollectionDefinition['index'],
  ofDimension = dimension,
): Promise<void> {
  await createCollection({ nodes: addresses(nodes), name, definition: definition(index, ofDimension) });
}

export async function removeCollection(nodes: readonly TestServer[], name: string): Promise<void> {
  await dropCollection({ nodes: addresses(nodes), name });
}

/**
 * Creates the same table without versions, as for users who replicate natively or not at all. They cannot have the
 * index `async`, so the table gets `hnsw` in its place.
 */
export async function makePlainTable(
  client: pg.Client,
  name: string,
  index: CollectionDefinition['index'],
  ofDimension = dimension,
): Promise<void> {
  const onTable = index.type === 'async' ? hnsw : index;
  const collection = { table: ownTable(name, { shards: 1 }), definition: definition(onTable, ofDimension) };
  const indexes = wantedIndexes(collection).map(({ statement }) => statement);
  for (const statement of [...createTableStatements(collection.table, collection.definition), ...indexes])
    await client.query(statement);
}

/**
 * Finishes background work of earlier steps, so that it does not affect the next measurement. After a large load,
 * `skipsToast` saves writing all vectors again.
 */
export async function settle(nodes: readonly TestServer[], { skipsToast = false } = {}): Promise<void> {
  for (const node of nodes) {
    const client = new pg.Client({ connectionString: node.superUrl });
    await client.connect();
    try {
      await client.query(`vacuum (analyze, process_toast ${!skipsToast})`);
      await client.query('checkpoint');
    } finally {
      await client.end();
    }
  }
}
