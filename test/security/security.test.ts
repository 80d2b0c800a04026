/** Who may call a gateway, and from which origins. */
import { request } from 'node:http';
import { connect } from 'node:http2';
import { status } from '@grpc/grpc-js';
import { expect, test } from '@jest/globals';
import { createLogger } from '#core/platform/observability/logger.ts';
import { createGateway } from '../../apps/gateway/src/gateway.ts';
import { freshGateway } from '../harness/cluster.ts';
import { settingsFor } from '../support/gateway-fixture.ts';

const guarded: [method: string, path: string][] = [
  ['GET', '/v1/collections'],
  ['PUT', '/v1/collections/x'],
  ['POST', '/v1/collections/x/vectors'],
  ['POST', '/v1/collections/x/search'],
  ['GET', '/v1/conflicts'],
  ['POST', '/v1/conflicts/00000000-0000-0000-0000-000000000000/restore'],
  ['GET', '/v1/cluster/nodes'],
  ['GET', '/v1/replication/lag'],
  ['GET', '/v1/overview'],
  ['GET', '/metrics'],
  ['GET', '/nothing'],
];

test('with keys everything but health and the empty page needs one', async () => {
  await using gateway = await freshGateway({
    count: 1,
    env: { PGQUORUM_API_KEYS: 'first-key,second-key', PGQUORUM_HOST: '0.0.0.0' },
  });
  for (const [method, path] of guarded) {
    for (const headers of [
      {},
      { authorization: 'Bearer wrong' },
      { 'x-api-key': 'first-ke' },
      { authorization: 'Basic first-key' },
    ]) {
      const answer = await gateway.send(method, path, { headers: headers as Record<string, string> });
      expect([path, answer.status, (answer.body as { code: string }).code]).toEqual([
        path,
        401,
        'unauthenticated',
      ]);
      expect(answer.headers.get('www-authenticate')).toBe('Bearer');
    }
  }
  for (const path of ['/healthz', '/']) expect((await gateway.send('GET', path)).status).toBe(200);
  expect([200, 503]).toContain((await gateway.send('GET', '/readyz')).status);
  expect(
    (await gateway.send('GET', '/v1/collections', { headers: { authorization: 'Bearer second-key' } }))
      .status,
  ).toBe(200);
  expect(
    (await gateway.send('GET', '/v1/collections', { headers: { 'x-api-key': 'first-key' } })).status,
  ).toBe(200);
  expect(gateway.log.join('')).not.toMatch(/first-key|second-key/);
});

/** Returns the status of a call that starts to send a message of 8 MB and never ends it. */
function statusOfUnfinished(port: number, path: string): Promise<string> {
  const session = connect(`http://127.0.0.1:${port}`);
  const stream = session.request({
    ':method': 'POST',
    ':path': path,
    'content-type': 'application/grpc',
    te: 'trailers',
  });
  const head = Buffer.alloc(5);
  head.writeUInt32BE(8 << 20, 1);
  stream.write(Buffer.concat([head, Buffer.alloc(1 << 16)]));
  return new Promise<string>((resolve, reject) => {
    stream.on('response', (headers) => resolve(String(headers['grpc-status']))).on('error', reject);
  }).finally(() => session.destroy());
}

test('gRPC asks for the key before it reads a message, and reads no large one without a key', async () => {
  await using gateway = await freshGateway({ count: 1, env: { PGQUORUM_API_KEYS: 'first-key' } });
  const { grpcPort } = gateway.gateway;
  expect(await statusOfUnfinished(grpcPort, '/pgquorum.v1.Vectors/Upsert')).toBe(
    String(status.UNAUTHENTICATED),
  );
  expect(await statusOfUnfinished(grpcPort, '/pgquorum.v1.Vectors/Import')).toBe(
    String(status.UNAUTHENTICATED),
  );
  const reflection = '/grpc.reflection.v1.ServerReflection/ServerReflectionInfo';
  expect(await statusOfUnfinished(grpcPort, reflection)).toBe(String(status.UNAUTHENTICATED));
  expect(await statusOfUnfinished(grpcPort, '/grpc.health.v1.Health/Check')).toBe(
    String(status.RESOURCE_EXHAUSTED),
  );
});

test('two users with one idempotency key do not meet', async () => {
  await using gateway = await freshGateway({ count: 1, env: { PGQUORUM_API_KEYS: 'alice,bob' } });
  const as = (user: string) => ({ authorization: `Bearer ${user}`, 'idempotency-key': 'same' });
  await gateway.send('PUT', '/v1/collections/docs', { body: { dimension: 1 }, headers: as('alice') });
  const write = (user: string, value: number) =>
    gateway.send('POST', '/v1/collections/docs/vectors', {
      body: { vectors: [{ id: 'a', embedding: [value] }] },
      headers: as(user),
    });
  expect((await write('alice', 1)).status).toBe(200);
  expect((await write('bob', 2)).status).toBe(200);
  expect((await write('alice', 3)).status).toBe(409);
});

test('without keys only loopback is bound', async () => {
  const nodes = [{ name: 'n1', zone: 'z', url: 'postgres://nobody@127.0.0.1:1/none' }];
  const logger = createLogger({ app: 'test', level: 'silent' });
  for (const host of ['0.0.0.0', '::', '10.1.2.3', 'example.org', '127.0.0.1.example.org']) {
    await expect(
      createGateway(settingsFor(nodes, 'x', { PGQUORUM_HOST: host }), logger),
    ).rejects.toMatchObject({
      code: 'settings_invalid',
      detail: expect.stringContaining('PGQUORUM_API_KEYS'),
    });
  }
});

function statusOf(port: number, headers: Record<string, string>, path = '/v1/collections'): Promise<number> {
  return new Promise((resolve, reject) => {
    const sent = request({ host: '127.0.0.1', port, path, headers }, (answer) => {
      answer.resume();
      resolve(answer.statusCode ?? 0);
    });
    sent.on('error', reject).end();
  });
}

test("without keys a foreign page can not call through the user's browser", async () => {
  await using gateway = await freshGateway({ count: 1 });
  const port = gateway.gateway.httpPort;
  expect(await statusOf(port, { host: `localhost:${port}` })).toBe(200);
  expect(await statusOf(port, { host: `127.0.0.1:${port}`, origin: `http://127.0.0.1:${port}` })).toBe(200);
  expect(await statusOf(port, { host: 'rebound.example.org' })).toBe(403);
  expect(await statusOf(port, { host: `127.0.0.1:${port}`, origin: 'https://example.org' })).toBe(403);
  expect(await statusOf(port, { host: `127.0.0.1:${port}`, origin: 'null' })).toBe(403);
  // Browsers send no origin for images, frames and new windows.
  const changes = '/v1/collections/docs/changes';
  for (const site of ['cross-site', 'same-site'])
    expect(await statusOf(port, { host: `localhost:${port}`, 'sec-fetch-site': site }, changes)).toBe(403);
  expect(await statusOf(port, { host: `localhost:${port}`, 'sec-fetch-site': 'cross-site' }, '/')).toBe(200);
  expect(await statusOf(port, { host: `localhost:${port}`, 'sec-fetch-site': 'same-origin' })).toBe(200);
});

test('what the database says about rows or its address never reaches a caller', async () => {
  await using gateway = await freshGateway({ count: 1 });
  await gateway.send('PUT', '/v1/collections/docs', { body: { dimension: 1 } });
  await gateway.sql(0, 'alter table docs add column needed int not null');
  const answer = await gateway.send('POST', '/v1/collections/docs/vectors', {
    body: { vectors: [{ id: 'a', embedding: [1], metadata: { card: '4711' } }] },
  });
  expect(answer).toMatchObject({ status: 409, body: { code: 'constraint_violated' } });
  expect(JSON.stringify(answer.body) + gateway.log.join('')).not.toMatch(/4711|postgres:\/\//);
});
