/** Starts the baselines for writes at QUORUM: Postgres's own synchronous replication, and Weaviate. */
import { connect } from '#core/postgres/connect.pg.ts';
import { HttpSender } from './http-sender.ts';
import { replicateNatively } from './native.ts';
import { RowSource, upsertMany, upsertOne, vectorText } from './rows.ts';
import { settle, startBenchServers } from './servers.ts';
import { byIndex, index } from './vector-index.ts';

export interface Rival extends AsyncDisposable {
  upsert(client: number, id: string, vector: Buffer): Promise<unknown>;
}

/**
 * Postgres's own logical replication to one peer, with `synchronous_commit = remote_apply`. It has servers of its own,
 * because the setting that names the peer holds for a whole server.
 */
export async function startNative({ rows, clients }: { rows: number; clients: number }): Promise<Rival> {
  await using stack = new AsyncDisposableStack();
  const servers = stack.use(await startBenchServers(2));
  const origin = servers.nodes[0]!;
  const peer = servers.nodes[1]!;
  const open = async (server: typeof origin) =>
    stack.adopt(await connect(server, { application: 'bench writer' }), (client) => client.end());
  const atOrigin = await open(origin);
  const atPeer = await open(peer);
  const native = await replicateNatively({ origin, peer, atOrigin, atPeer }, 'plain', index);
  await native.enable();
  for (const batch of (await RowSource.of(atOrigin)).batches('row', rows, 500))
    await upsertMany(atOrigin, 'plain', batch);
  await native.synchronize();
  await settle(servers.nodes);
  const writers = await Promise.all(Array.from({ length: clients }, () => open(origin)));
  for (const writer of writers) await writer.query('set synchronous_commit = remote_apply');
  const owned = stack.move();
  return {
    upsert: (client, id, vector) => upsertOne(writers[client]!, 'plain', id, vector),
    [Symbol.asyncDispose]: () => owned.disposeAsync(),
  };
}

const weaviateClass = 'PgquorumWrites';

/**
 * A running Weaviate cluster of three, at QUORUM, with the same vector index as ours. Its class begins empty, which is
 * to its advantage.
 */
export async function startWeaviate(urls: readonly string[]): Promise<Rival> {
  const senders = urls.map((url) => new HttpSender(Number(new URL(url).port)));
  const ask = async (client: number, method: string, path: string, body?: string): Promise<void> => {
    const { status, text } = await senders[client % senders.length]!.ask(method, path, body);
    if (status !== 200 || text.includes('"errors"')) throw new Error(`Weaviate: ${text.slice(0, 500)}`);
  };
  await ask(0, 'DELETE', `/v1/schema/${weaviateClass}`);
  const indexed = byIndex<object>(
    { vectorIndexType: 'hnsw', vectorIndexConfig: { maxConnections: 16, efConstruction: 64 } },
    { vectorIndexType: 'flat' },
  );
  const definition = { vectorizer: 'none', ...indexed, replicationConfig: { factor: 3 } };
  await ask(0, 'POST', '/v1/schema', JSON.stringify({ class: weaviateClass, ...definition }));
  const texts = new WeakMap<Buffer, string>();
  return {
    // A batch is its only call that inserts or replaces.
    upsert: (client, id, vector) => {
      if (!texts.has(vector)) texts.set(vector, vectorText(vector));
      const uuid = `00000000-0000-4000-8000-${id.replaceAll(/\D/g, '').padStart(12, '0')}`;
      const body = `{"objects":[{"class":"${weaviateClass}","id":"${uuid}","vector":${texts.get(vector)}}]}`;
      return ask(client, 'POST', '/v1/batch/objects?consistency_level=QUORUM', body);
    },
    [Symbol.asyncDispose]: async () => {
      await ask(0, 'DELETE', `/v1/schema/${weaviateClass}`);
      for (const sender of senders) sender.close();
    },
  };
}
