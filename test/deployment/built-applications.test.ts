/**
 * The built gateway and replicator, which are one file each, must find the files that they read or load. Most other
 * tests run them from source.
 */
import { writeFileSync } from 'node:fs';
import { join } from 'node:path';
import grpc from '@grpc/grpc-js';
import { loadSync } from '@grpc/proto-loader';
import pg from 'pg';
import { expect, test } from '@jest/globals';
import { projectRoot } from '#core/platform/config/project-root.ts';
import { sharedKafka } from '#testing/broker.kafka.ts';
import { testDefinition } from '#testing/definition.ts';
import { kafkaAvailable } from '#testing/kafka-jars.ts';
import { serviceLinks } from '#testing/service-links.ts';
import { withServers } from '#testing/servers.pg.ts';
import { eventually } from '#testing/wait.ts';
import { initCluster } from '#core/membership/startup/initialize.pg.ts';
import { AppProcess } from '../harness/processes.ts';
import { GrpcClient } from '../support/grpc-client.ts';
import { createCollection } from '#core/schema/create/change.pg.ts';

const health = loadSync('health/v1/health.proto', {
  includeDirs: [join(projectRoot, 'node_modules/grpc-health-check/proto')],
  enums: String,
});
const reflection = loadSync('grpc/reflection/v1/reflection.proto', {
  includeDirs: [join(projectRoot, 'node_modules/@grpc/reflection/build/proto')],
});

const resolver = `export function resolve(ours, theirs) {
  return { row: { metadata: { tags: [ours, theirs].map(({ row }) => row.metadata.tag).sort() } } };
}`;

test('files beside the one file are found', async () => {
  await withServers({ count: 2 }, async (servers) => {
    writeFileSync(join(servers.folder, 'both.mjs'), resolver);
    const log = (await kafkaAvailable()).kind === 'available' ? 'kafka' : 'wal';
    const cluster = `built-${process.pid}`;
    const nodes = servers.nodes.map(({ name, url, zone }) => ({ name, url, zone, weight: 1 }));
    await initCluster({ nodes, cluster, log });
    await createCollection({
      nodes,
      name: 'docs',
      definition: { ...testDefinition, conflicts: { strategy: 'custom', resolver: 'module:both.mjs' } },
    });
    for (const [place, { url }] of nodes.entries())
      await query(url, `insert into docs values ('k', '[1,2,3]', '{"tag": ${place}}')`);
    const env = {
      // Kubernetes sets variables for each Service. Both programs must start although these variables look like our
      // settings: the second Service sets PGQUORUM_METRICS_PORT.
      ...serviceLinks('pgquorum-gateway', '10.0.0.7', { port: 8080, name: 'http' }),
      ...serviceLinks('pgquorum-metrics', '10.0.0.8', { port: 9090 }),
      PGQUORUM_NODES: JSON.stringify(nodes),
      PGQUORUM_CLUSTER: cluster,
      PGQUORUM_RESOLVERS_DIR: servers.folder,
      PGQUORUM_HTTP_PORT: '0',
      PGQUORUM_GRPC_PORT: '0',
      PGQUORUM_COMPRESSION: 'lz4',
      ...(log === 'kafka' ? { PGQUORUM_KAFKA_BROKERS: (await sharedKafka()).brokers.join(',') } : {}),
    };
    const started = (['replicator', 'gateway'] as const).map(
      (app) => new AppProcess(app, env, join(servers.folder, `${app}.log`)),
    );
    try {
      for (const app of started) app.start();
      await askGateway(started[1]!);
      for (const { url } of nodes)
        await eventually(
          'the module has decided',
          async () => (await query(url, `select from docs where metadata -> 'tags' = '[0, 1]'`)).length > 0,
          { everyMs: 200 },
        );
    } finally {
      for (const app of started) await app.kill('SIGTERM');
    }
  });
});

async function query(url: string, text: string): Promise<unknown[]> {
  const client = new pg.Client({ connectionString: url });
  await client.connect();
  try {
    return (await client.query<Record<string, unknown>>(text)).rows;
  } finally {
    await client.end();
  }
}

/** Tests the web page, gRPC with the .proto files, the gRPC health check and reflection. */
async function askGateway(gateway: AppProcess): Promise<void> {
  const { http, grpcPort: port } = await gateway.listening();
  const page = await fetch(`${http}/`);
  expect({ status: page.status, type: page.headers.get('content-type') }).toEqual({
    status: 200,
    type: expect.stringContaining('text/html'),
  });
  using client = new GrpcClient(port);
  await eventually('it is ready', async () => (await fetch(`${http}/readyz`)).status === 200);
  expect(await client.call('Cluster', 'ListNodes', {})).toMatchObject({
    items: [{ id: 'n1' }, { id: 'n2' }],
  });
  const bare = new grpc.Client(`127.0.0.1:${port}`, grpc.credentials.createInsecure());
  try {
    expect(await ask(bare, health, 'grpc.health.v1.Health', 'Check', {})).toMatchObject({
      status: 'SERVING',
    });
    const listed = await ask(
      bare,
      reflection,
      'grpc.reflection.v1.ServerReflection',
      'ServerReflectionInfo',
      {
        listServices: '*',
      },
    );
    expect(JSON.stringify(listed)).toContain('pgquorum.v1.Vectors');
  } finally {
    bare.close();
  }
}

/** Returns the first response of a method, whether it has one response or a stream. */
function ask(
  client: grpc.Client,
  definition: ReturnType<typeof loadSync>,
  service: string,
  name: string,
  request: object,
): Promise<unknown> {
  const method = (definition as unknown as Record<string, grpc.ServiceDefinition>)[service]![name]!;
  const { path, requestSerialize, responseDeserialize } = method;
  const call = client.makeBidiStreamRequest(path, requestSerialize, responseDeserialize);
  return new Promise((resolve, reject) => {
    call.once('data', resolve).once('error', reject);
    call.write(request);
    call.end();
  });
}
