/** How the speed limit of edges is set and stored. throttled-edges.test.ts tests that edges keep it. */
import { expect, test } from '@jest/globals';
import { freshGateway } from '../harness/cluster.ts';
import { type TestGateway } from '../support/gateway-fixture.ts';
import { GrpcClient } from '../support/grpc-client.ts';

const path = '/v1/replication/throttle';
const put = (gateway: TestGateway, body: unknown, headers: Record<string, string> = {}) =>
  gateway.send('PUT', path, { body, headers });
test('limits are set by compare-and-set, kept on all nodes, and brought to a node that lacks them', async () => {
  await using gateway = await freshGateway({
    count: 2,
    env: { PGQUORUM_BANDWIDTH_BYTES_PER_S: '5000000' },
  });
  const get = async () => (await gateway.send('GET', path)).body;
  expect(await get()).toEqual({ bytesPerSecond: 5_000_000, totalBytesPerSecond: null, revision: '0' });
  const first = await put(gateway, { bytesPerSecond: 1_000_000 }, { 'if-match': '0' });
  expect(first).toMatchObject({
    status: 200,
    body: { bytesPerSecond: 1_000_000, totalBytesPerSecond: null, revision: '1' },
  });
  expect(await put(gateway, { bytesPerSecond: 2_000_000 }, { 'if-match': '0' })).toMatchObject({
    status: 412,
    body: { code: 'version_mismatch' },
  });
  const racing = await Promise.all(
    [1, 2, 3, 4].map((n) => put(gateway, { totalBytesPerSecond: n * 1_000_000 }, { 'if-match': '"1"' })),
  );
  expect(racing.map(({ status }) => status).toSorted((a, b) => a - b)).toEqual([200, 412, 412, 412]);
  expect(await get()).toEqual(racing.find(({ status }) => status === 200)!.body);
  const rows = (node: number) =>
    gateway.sql(node, 'select name, value, revision from pgquorum.topology_setting');
  const { revision: _, ...value } = (await get()) as { revision: string };
  for (const node of [0, 1]) expect(await rows(node)).toEqual([{ name: 'throttle', value, revision: 2 }]);
  using client = new GrpcClient(gateway.gateway.grpcPort);
  expect(await client.call('Replication', 'GetThrottle', {})).toMatchObject({
    bytesPerSecond: '1000000',
    revision: '2',
  });
  expect(
    await client.call('Replication', 'SetThrottle', {
      bytesPerSecond: 0,
      totalBytesPerSecond: 7000,
      ifMatch: '2',
    }),
  ).toEqual({ bytesPerSecond: '0', totalBytesPerSecond: '7000', revision: '3' });
  expect(await get()).toEqual({ bytesPerSecond: null, totalBytesPerSecond: 7000, revision: '3' });
  for (const [body, code] of [
    [{}, 'invalid_request'],
    [{ bytesPerSecond: 0 }, 'invalid_request'],
    [{ bytesPerSecond: 'fast' }, 'invalid_request'],
    [{ bytesPerSecond: 1.5e6, colour: 'red' }, 'unknown_field'],
    [[], 'invalid_request'],
  ] as const)
    expect(await put(gateway, body)).toMatchObject({ status: 400, body: { code } });
});
