/** Certificates and keys of a gateway change while it runs. */
import { generateKeyPairSync, type KeyObject } from 'node:crypto';
import { once } from 'node:events';
import { mkdtempSync, readFileSync, rmSync } from 'node:fs';
import { request } from 'node:https';
import { tmpdir } from 'node:os';
import { join } from 'node:path';
import { json } from 'node:stream/consumers';
import { connect } from 'node:tls';
import grpc from '@grpc/grpc-js';
import { afterAll, beforeAll, expect, test } from '@jest/globals';
import { SignJWT } from 'jose';
import { Reloaded } from '#core/platform/secrets/secrets.ts';
import { EmbeddingEndpoint } from '#testing/embedding-endpoint.ts';
import { eventually } from '#testing/wait.ts';
import { runCli } from '../cli/run.ts';
import { startCluster, type Cluster } from '../harness/cluster.ts';
import { followAdvice, untilProblem } from '../health/health-fixture.ts';
import type { Answer, TestGateway } from '../support/gateway-fixture.ts';
import { GrpcClient } from '../support/grpc-client.ts';
import { Authority } from './authority.ts';
import { SecretFolder } from './secret-folder.ts';

const folder = mkdtempSync(join(tmpdir(), 'pgquorum-reload-'));
const pem = (name: string): string => readFileSync(join(folder, name), 'utf8');

let cluster: Cluster;
beforeAll(async () => {
  cluster = await startCluster({ count: 1, started: 'nodes' });
});
afterAll(async () => {
  await cluster[Symbol.asyncDispose]();
  rmSync(folder, { recursive: true });
});

const statusFor = async (gateway: TestGateway, key: string): Promise<number> =>
  (await gateway.send('GET', '/v1/collections', { headers: { authorization: `Bearer ${key}` } })).status;

const untilStatus = (gateway: TestGateway, key: string, status: number) =>
  eventually(`the status is ${status}`, async () => (await statusFor(gateway, key)) === status);

test('contents that are seen only once are not taken', () => {
  let text = 'old';
  const value = Reloaded.of(() => text, String);
  const seen = ['n', 'new', 'new'].map((next) => {
    text = next;
    value.check();
    return value.current;
  });
  expect(seen).toEqual(['old', 'old', 'new']);
});

test('HTTP, gRPC and the SQL port take a new certificate and authority, but no broken pair', async () => {
  const authority = new Authority(folder, 'ca');
  for (const name of ['first', 'second']) authority.issue(name);
  new Authority(folder, 'old-clients').issue('old');
  new Authority(folder, 'new-clients').issue('new');
  const files = new SecretFolder(folder, {
    cert: pem('first.crt'),
    key: pem('first.key'),
    ca: pem('old-clients.crt'),
  });
  await using gateway = await cluster.startGateway({
    PGQUORUM_SQL_ROLES: 'app',
    PGQUORUM_SQL_PORT: '0',
    PGQUORUM_TLS_CERT_FILE: join(files.path, 'cert'),
    PGQUORUM_TLS_KEY_FILE: join(files.path, 'key'),
    PGQUORUM_TLS_CLIENT_CA_FILE: join(files.path, 'ca'),
  });
  const { httpPort, grpcPort, sqlPort } = gateway.gateway;
  const { stderr } = await runCli(['nodes', '--url', `https://127.0.0.1:${httpPort}`]);
  expect(stderr).toContain('Set NODE_EXTRA_CA_CERTS');
  const as = (name: string) => ({
    host: '127.0.0.1',
    ca: pem('ca.crt'),
    cert: pem(`${name}.crt`),
    key: pem(`${name}.key`),
  });
  const shownTo = (client: string): Promise<unknown[]> =>
    Promise.all(
      [httpPort, grpcPort, sqlPort].map(async (port) => {
        const socket = connect({ ...as(client), port });
        await once(socket, 'secureConnect');
        const name = socket.getPeerCertificate().subject.CN;
        socket.destroy();
        return name;
      }),
    );
  const over = (client: string) => ({
    send: (method: string, path: string) =>
      new Promise<Answer>((resolve, reject) =>
        request({ ...as(client), port: httpPort, method, path, agent: false }, (answer) =>
          resolve(
            json(answer).then((body) => ({ status: answer.statusCode!, headers: new Headers(), body })),
          ),
        )
          .on('error', reject)
          .end(),
      ),
  });
  const admits = async (client: string): Promise<boolean[]> => {
    const { ca, key, cert } = as(client);
    const credentials = grpc.credentials.createSsl(Buffer.from(ca), Buffer.from(key), Buffer.from(cert));
    using caller = new GrpcClient(grpcPort, null, credentials);
    const [called] = await Promise.allSettled([caller.call('Collections', 'List', {})]);
    return [
      (await over(client).send('GET', '/v1/collections')).status === 200,
      called.status === 'fulfilled',
    ];
  };
  expect([await admits('old'), await admits('new')].flat()).toEqual([true, true, false, false]);

  files.update({ cert: pem('second.crt') + pem('ca.crt').slice(0, 200), key: pem('second.key') });
  const why = 'PGQUORUM_TLS_CERT_FILE: contains an incomplete or broken certificate';
  await untilProblem(over('old'), { code: 'secret_not_reloaded', why });
  files.update({ cert: pem('second.crt'), key: pem('first.key') });
  const mismatch =
    'PGQUORUM_TLS_CERT_FILE and PGQUORUM_TLS_KEY_FILE: must be a certificate and its private key';
  const old = over('old');
  await followAdvice(old, { code: 'secret_not_reloaded', why: mismatch }, async () => {
    expect(await shownTo('old')).toEqual(['first', 'first', 'first']);
    files.update({ key: pem('second.key') });
  });
  expect(await shownTo('old')).toEqual(['second', 'second', 'second']);

  files.update({ ca: pem('new-clients.crt') });
  await eventually('the new authority counts', async () => (await admits('new')).every(Boolean));
  expect(await admits('old')).toEqual([false, false]);
});

test('API keys and the keys for JWTs are replaced, and the streams of a revoked key end', async () => {
  const [oldPair, newPair] = [1, 2].map(() => generateKeyPairSync('ec', { namedCurve: 'P-256' }));
  const [oldPublic, newPublic] = [oldPair, newPair].map((pair) =>
    String(pair!.publicKey.export({ type: 'spki', format: 'pem' })),
  );
  const oldSecret = 'o'.repeat(32);
  const newSecret = 'n'.repeat(32);
  const sign = (alg: string, key: KeyObject | Buffer): Promise<string> =>
    new SignJWT({ sub: 'a', aud: 'us', pgquorum: 'vectors:read' })
      .setProtectedHeader({ alg })
      .setExpirationTime('1h')
      .sign(key);
  const olds = ['old', await sign('HS256', Buffer.from(oldSecret)), await sign('ES256', oldPair!.privateKey)];
  const news = ['new', await sign('HS256', Buffer.from(newSecret)), await sign('ES256', newPair!.privateKey)];
  const files = new SecretFolder(folder, {
    PGQUORUM_API_KEYS: 'old\n',
    PGQUORUM_JWT_SECRET: oldSecret,
    public: oldPublic!,
  });
  await using gateway = await cluster.startGateway({
    PGQUORUM_SECRETS_DIR: files.path,
    PGQUORUM_JWT_AUDIENCE: 'us',
    PGQUORUM_JWT_PUBLIC_KEY_FILE: join(files.path, 'public'),
  });
  for (const key of news) expect(await statusFor(gateway, key)).toBe(401);
  const stream = await fetch(`http://127.0.0.1:${gateway.gateway.httpPort}/v1/events`, {
    headers: { 'x-api-key': 'old' },
  });
  expect(stream.status).toBe(200);
  let hasEnded = false;
  void stream.text().then(() => (hasEnded = true));

  files.update({
    PGQUORUM_API_KEYS: 'old\nnew\n',
    PGQUORUM_JWT_SECRET: `${oldSecret}\n${newSecret}\n`,
    public: `${oldPublic}${newPublic}`,
  });
  for (const key of news) await untilStatus(gateway, key, 200);
  for (const key of olds) expect(await statusFor(gateway, key)).toBe(200);
  expect(hasEnded).toBe(false);

  files.update({ PGQUORUM_API_KEYS: 'new', PGQUORUM_JWT_SECRET: newSecret, public: newPublic! });
  for (const key of olds) await untilStatus(gateway, key, 401);
  for (const key of news) expect(await statusFor(gateway, key)).toBe(200);
  await eventually('the stream ends', () => hasEnded);
});

test('an embedder gets its new key, and a gateway whose last key is removed admits nobody', async () => {
  await using endpoint = await EmbeddingEndpoint.start();
  const files = new SecretFolder(folder, { ...endpoint.env({ key: 'expired' }), PGQUORUM_API_KEYS: 'only' });
  await using gateway = await cluster.startGateway({ PGQUORUM_SECRETS_DIR: files.path });
  const create = () =>
    gateway.send('PUT', '/v1/collections/texts', {
      headers: { 'x-api-key': 'only' },
      body: { embedder: { field: 'text' } },
    });
  expect((await create()).body).toMatchObject({ code: expect.stringMatching(/^embedder_/) });
  files.update(endpoint.env());
  await eventually('the endpoint accepts the key', async () => (await create()).status < 300);

  rmSync(join(files.path, 'PGQUORUM_API_KEYS'));
  await untilStatus(gateway, 'only', 401);
  expect((await gateway.send('GET', '/v1/collections')).status).toBe(401);
});
