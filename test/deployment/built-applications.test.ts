/**
 * The built gateway and replicator, which are one file each, must find the files that they read or load. Most other
 * tests run them from source.
 */
import { join } from 'node:path';
import grpc from '@grpc/grpc-js';
import { loadSync } from '@grpc/proto-loader';
import { expect, test } from '@jest/globals';
import { projectRoot } from '#core/platform/config/project-root.ts';
import { kafkaAvailable } from '#testing/kafka-jars.ts';
import { serviceLinks } from '#testing/service-links.ts';
import { eventually } from '#testing/wait.ts';
import { startCluster } from '../harness/cluster.ts';
import type { AppProcess } from '../harness/processes.ts';
import { GrpcClient } from '../support/grpc-client.ts';

const health = loadSync('health/v1/health.proto', {
  includeDirs: [join(projectRoot, 'node_modules/grpc-health-check/proto')],
  enums: String,
});
const reflection = loadSync('grpc/reflection/v1/reflection.proto', {
  includeDirs: [join(projectRoot, 'node_modules/@grpc/reflection/build/proto')],
});

test('files beside the one file are found', async () => {
  const log = (await kafkaAvailable()).kind === 'available' ? 'kafka' : 'wal';
  await using cluster = await startCluster({ count: 2, log, children: 'all', started: 'nodes' });
  await cluster.create('docs');
  for (const place of cluster.places)
    await cluster.query(place, `insert into docs values ('k${place}', '[1,2,3]')`);
  const env = {
    // Kubernetes sets variables for each Service. Both programs must start although these variables look like our
    // settings: the second Service sets PGQUORUM_METRICS_PORT.
    ...serviceLinks('pgquorum-gateway', '10.0.0.7', { port: 8080, name: 'http' }),
    ...serviceLinks('pgquorum-metrics', '10.0.0.8', { port: 9090 }),
    PGQUORUM_COMPRESSION: 'lz4',
  };
  await Promise.all([cluster.replicator, ...cluster.gateways].map((program) => program.start(env)));
  await askGateway(cluster.gateways[0]!.process);
  await eventually(
    'both nodes have both rows',
    async () => (await cluster.everywhere('select from docs')).flat().length === 4,
  );
});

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
