/** A client far away from the gateway. A large message must take only a few round trips, not one for every 64 KiB. */
import { expect, test } from '@jest/globals';
import { FaultProxy } from '#local-cluster/fault-proxy.ts';
import { freshGateway } from '../harness/cluster.ts';
import { GrpcClient } from '../support/grpc-client.ts';

const dimension = 768;
const oneWayMs = 40;
const tripMs = 2 * oneWayMs;

test('a batch of 1.5 MB over gRPC takes a few trips', async () => {
  await using gateway = await freshGateway({ count: 1 });
  await gateway.send('PUT', '/v1/collections/docs', { body: { dimension, index: { type: 'none' } } });
  await using proxy = await FaultProxy.before({ host: '127.0.0.1', port: gateway.gateway.grpcPort });
  using client = new GrpcClient(proxy.port);
  const upsert = (count: number) =>
    client.call('Vectors', 'Upsert', {
      collection: 'docs',
      vectors: Array.from({ length: count }, (_, at) => ({
        id: `k${at}`,
        embedding: {
          f32le: Buffer.from(Float32Array.from({ length: dimension }, () => Math.random()).buffer),
        },
      })),
    });
  /** Returns the fastest of several attempts, because other load on the machine can only make them slower. */
  const timed = async (count: number): Promise<number> => {
    const took: number[] = [];
    for (let tries = 0; tries < 4; tries += 1) {
      const began = performance.now();
      await upsert(count);
      took.push(performance.now() - began);
    }
    return Math.min(...took);
  };
  await upsert(500);
  const near = await timed(500);
  proxy.toServer.delayMs = proxy.toClient.delayMs = oneWayMs;
  await upsert(1);
  const far = await timed(500);
  // With flow control windows of 64 KiB, the message would take 24 round trips.
  expect((far - near) / tripMs).toBeLessThan(12);
});
