/**
 * Measures writes of batches with 768 dimensions through the gateway, over HTTP and gRPC. The baseline is the same
 * statement, sent directly to the node by the driver with binary values. There is one client and one node with `fsync`.
 * Requests are created before the time is measured.
 *
 * The same requests are also sent to a minimal server, which only decodes them and sends the statement. This shows the
 * best possible result on this machine.
 *
 *     npx node dist/bench/gateway-batches.bench.js [http bareHttp grpc bareGrpc numbers]
 */
import { join } from 'node:path';
import grpc from '@grpc/grpc-js';
import { loadSync } from '@grpc/proto-loader';
import { projectRoot } from '#core/platform/config/project-root.ts';
import { connect } from '#core/postgres/connect.pg.ts';
import { initCluster } from '#core/membership/startup/initialize.pg.ts';
import { BareServer } from './setup/bare-server.ts';
import { chosen, finish, median, rate, rounds, say, show, size, title, whole } from './setup/figures.ts';
import { GatewayProcess } from './setup/gateway.ts';
import { startIndexers } from './setup/indexer.ts';
import { addresses, clusterName, startBenchServers } from './setup/servers.ts';
import { RowSource, dimension, rowId, upsertMany, type Batch } from './setup/rows.ts';
import { byIndex, index } from './setup/vector-index.ts';

const batch = 500;
const blocks = size('BLOCKS', byIndex(2, 12));
const ways = ['http', 'bareHttp', 'grpc', 'bareGrpc', 'numbers'] as const;
type Way = (typeof ways)[number] | 'direct';
const goals: Partial<Record<Way, number>> = { http: 0.6, grpc: 0.8 };

const names: Readonly<Record<Way, string>> = {
  direct: '',
  http: 'HTTP, base64',
  bareHttp: 'HTTP, base64, a bare server',
  grpc: 'gRPC',
  bareGrpc: 'gRPC, a bare server',
  numbers: 'HTTP, numbers',
};

const idsOf = (prefix: string): string[] => Array.from({ length: batch }, (_, at) => rowId(prefix, at));
const floats = (): Float32Array => Float32Array.from({ length: dimension }, () => Math.random() - 0.5);

const bodyOf = (ids: readonly string[], way: Way): string =>
  JSON.stringify({
    vectors: ids.map((id) => {
      const vector = floats();
      const embedding =
        way === 'numbers'
          ? [...vector].map((float) => Number(float.toPrecision(8)))
          : { base64: Buffer.from(vector.buffer).toString('base64') };
      return { id, embedding, metadata: { source: id } };
    }),
  });

const messageOf = (ids: readonly string[]): object => ({
  collection: 'docs',
  options: { consistency: 'one' },
  vectors: ids.map((id) => ({
    id,
    embedding: { f32le: Buffer.from(floats().buffer) },
    metadataJson: JSON.stringify({ source: id }),
  })),
});

title(`batches of ${batch} rows of ${dimension} dimensions, one client`);
await using servers = await startBenchServers(1);
await initCluster({ nodes: addresses(servers.nodes), cluster: clusterName, log: 'wal' });
await using gateway = await GatewayProcess.start(servers, { PGQUORUM_LOG_LEVEL: 'silent' });
await using _indexers = startIndexers(servers.nodes);
await using bare = await BareServer.start(servers);
const made = await gateway.send('PUT', '/v1/collections/docs', JSON.stringify({ dimension, index }));
if (made !== 201) throw new Error(`the collection was not made: ${made}`);
const client = await connect(servers.nodes[0]!, { application: 'bench' });
const source = await RowSource.of(client);

const { 'pgquorum.v1.Vectors': service } = loadSync('pgquorum/v1/vectors.proto', {
  includeDirs: [join(projectRoot, 'libs/core/proto')],
  longs: String,
  enums: String,
}) as unknown as Record<string, grpc.ServiceDefinition>;
type Stub = grpc.Client & { upsert(sent: object, done: (error: Error | null) => void): void };
const Client = grpc.makeGenericClientConstructor(service!, 'Vectors');
const stubAt = (port: number): Stub =>
  new Client(`127.0.0.1:${port}`, grpc.credentials.createInsecure(), {
    'grpc.max_receive_message_length': -1,
  }) as unknown as Stub;
const stubs = { grpc: stubAt(gateway.grpcPort), bareGrpc: stubAt(bare.grpcPort) };
const call = (stub: Stub, message: object): Promise<void> =>
  new Promise((resolve, reject) => {
    stub.upsert(message, (error) => (error === null ? resolve() : reject(error)));
  });

function prepare(way: Way, prefix: string): () => Promise<unknown> {
  const ids = idsOf(prefix);
  if (way === 'direct') {
    const values: Batch = source.batch(ids);
    return () => upsertMany(client, 'docs', values);
  }
  if (way === 'grpc' || way === 'bareGrpc') {
    const message = messageOf(ids);
    return () => call(stubs[way], message);
  }
  const body = bodyOf(ids, way);
  if (way === 'bareHttp') return () => bare.writeBatch(body);
  return async () => {
    const status = await gateway.send('POST', '/v1/collections/docs/vectors?consistency=one', body);
    if (status !== 200) throw new Error(`the gateway answered ${status}`);
  };
}

const measured: readonly Way[] = ['direct', ...chosen(ways)];
const found = new Map<Way, number[]>(measured.map((way) => [way, []]));
for (let round = 0; round <= rounds; round += 1)
  for (let block = 0; block < blocks; block += 1)
    for (const way of block % 2 === 0 ? measured : measured.toReversed()) {
      const send = prepare(way, `${way}-${round}-${block}`);
      const began = performance.now();
      await send();
      // The first round is only a warm-up.
      if (round > 0) found.get(way)!.push(rate(batch, performance.now() - began));
    }
await client.end();
for (const stub of Object.values(stubs)) stub.close();

const base = median(found.get('direct')!);
say(`  the statement itself: ${whole(base)} rows/s`);
for (const way of measured.slice(1)) {
  const ratio = median(found.get(way)!) / base;
  const goal = goals[way];
  show({
    name: names[way],
    value: `${whole(median(found.get(way)!))} rows/s`,
    ratio,
    against: 'the statement itself',
    ...(goal === undefined ? {} : { goal: { text: `at least ${goal}`, met: ratio >= goal } }),
  });
}
finish();
