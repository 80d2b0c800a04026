/** Which JWTs are accepted, and what their owners may do, over both HTTP and gRPC. */
import { generateKeyPairSync, type KeyObject } from 'node:crypto';
import { mkdtempSync, rmSync, writeFileSync } from 'node:fs';
import { createServer, type Server } from 'node:http';
import type { AddressInfo } from 'node:net';
import { tmpdir } from 'node:os';
import { join } from 'node:path';
import { afterAll, afterEach, beforeAll, describe, expect, test } from '@jest/globals';
import { exportJWK, SignJWT, UnsecuredJWT } from 'jose';
import { loadSettings } from '#testing/settings.ts';
import type { Tuning } from '#core/platform/config/tuning.ts';
import { PgquorumError } from '#core/platform/errors/error.ts';
import { eventually } from '#testing/wait.ts';
import { Guard } from '#host/gateway/access/guard.ts';
import { freshGateway } from '../harness/cluster.ts';
import { followAdvice } from '../health/health-fixture.ts';
import { type TestGateway } from '../support/gateway-fixture.ts';
import { GrpcClient } from '../support/grpc-client.ts';
import { operationCatalog } from '#testing/operations.ts';

const secret = 'a-secret-of-at-least-32-characters';
const hs256 = new TextEncoder().encode(secret);
const rsa = generateKeyPairSync('rsa', { modulusLength: 2048 });
const ec = generateKeyPairSync('ec', { namedCurve: 'P-256' });
const nextEc = generateKeyPairSync('ec', { namedCurve: 'P-256' });
const folder = mkdtempSync(join(tmpdir(), 'pgquorum-jwt-'));

interface JwtParts {
  readonly alg?: string;
  readonly key?: Uint8Array | KeyObject;
  readonly kid?: string;
  readonly claims?: Record<string, unknown>;
}

const nowS = (): number => Math.floor(Date.now() / 1000);
const good = (): Record<string, unknown> => ({
  sub: 'alice',
  aud: 'pgquorum',
  exp: nowS() + 60,
  pgquorum: 'vectors:read@docs',
});

/** Creates a JWT. Claims that are undefined are left out. */
const jwt = ({ alg = 'HS256', key = hs256, kid, claims = {} }: JwtParts = {}): Promise<string> =>
  new SignJWT({ ...good(), ...claims })
    .setProtectedHeader({ alg, ...(kid === undefined ? {} : { kid }) })
    .sign(key);

const guardOf = (env: Record<string, string>, tuning: Partial<Tuning> = {}): Guard =>
  new Guard(
    { ...loadSettings(env), ...tuning },
    { findConflict: () => Promise.reject(new Error('not asked')) },
  );

/** Returns the principal, or the code and detail of the error. */
const identify = (guard: Guard, bearer: string): Promise<string> =>
  guard.identify({ authorization: `Bearer ${bearer}`, apiKey: undefined, tenant: undefined }).then(
    ({ principal }) => principal,
    (error: unknown) => (error instanceof PgquorumError ? `${error.code}: ${error.detail}` : String(error)),
  );

const pemFile = (name: string, key: KeyObject): string => {
  const file = join(folder, name);
  writeFileSync(file, key.export({ type: key.type === 'public' ? 'spki' : 'pkcs8', format: 'pem' }));
  return file;
};

afterAll(() => rmSync(folder, { recursive: true }));

describe('a secret', () => {
  const guard = guardOf({ PGQUORUM_JWT_SECRET: secret, PGQUORUM_API_KEYS: 'the-key' });

  test('takes JWTs that were signed with it, beside keys', async () => {
    expect(await identify(guard, await jwt())).toBe('jwt:alice');
    expect(await identify(guard, 'the-key')).toMatch(/^key:/);
  });

  const wrong: [what: string, jwt: () => Promise<string> | string, detail: RegExp][] = [
    ['of another secret', () => jwt({ key: new TextEncoder().encode(`${secret}!`) }), /cannot be verified/],
    ['that has expired', () => jwt({ claims: { exp: nowS() - 31 } }), /has expired/],
    ['that is not valid yet', () => jwt({ claims: { nbf: nowS() + 60 } }), /claim nbf/],
    ['that never ends', () => jwt({ claims: { exp: undefined } }), /claim exp .*missing/],
    ['of nobody', () => jwt({ claims: { sub: undefined } }), /claim sub .*missing/],
    ['of somebody without a name', () => jwt({ claims: { sub: '' } }), /claim sub/],
    ['whose subject is null', () => jwt({ claims: { sub: null } }), /claim sub/],
    ['whose subject is an object', () => jwt({ claims: { sub: {} } }), /claim sub/],
    ['of another algorithm', () => jwt({ alg: 'HS512', key: new Uint8Array(64) }), /algorithm/],
    ['with a public key', () => jwt({ alg: 'RS256', key: rsa.privateKey }), /algorithm/],
    ['that nobody signed', () => new UnsecuredJWT(good()).encode(), /algorithm/],
    [
      'with a claim that can not be read',
      () => jwt({ claims: { pgquorum: 'vectors:reed' } }),
      /claim pgquorum/,
    ],
    ['that is none', () => 'a.b.c', /cannot be verified/],
  ];
  test.each(wrong)('refuses a JWT %s', async (_what, make, detail) => {
    const jwt = await make();
    const answer = await identify(guard, jwt);
    expect(answer).toMatch(/^unauthenticated: /);
    expect(answer).toMatch(detail);
    expect(answer).not.toContain(jwt);
  });

  test('refuses a JWT whose claims were changed', async () => {
    const [head, , signature] = (await jwt()).split('.');
    const claims = Buffer.from(JSON.stringify({ ...good(), pgquorum: '*' })).toString('base64url');
    expect(await identify(guard, `${head}.${claims}.${signature}`)).toMatch(/^unauthenticated/);
  });

  test('takes JWTs of its issuer and audience only, where they are said', async () => {
    const strict = guardOf({
      PGQUORUM_JWT_SECRET: secret,
      PGQUORUM_JWT_ISSUER: 'https://issuer.example',
      PGQUORUM_JWT_AUDIENCE: 'pgquorum',
    });
    const of = (claims: Record<string, unknown>) =>
      jwt({ claims: { iss: 'https://issuer.example', ...claims } });
    expect(await identify(strict, await of({}))).toBe('jwt:alice');
    expect(await identify(strict, await of({ aud: ['other', 'pgquorum'] }))).toBe('jwt:alice');
    expect(await identify(strict, await of({ iss: 'https://other.example' }))).toMatch(/claim iss/);
    expect(await identify(strict, await of({ iss: undefined }))).toMatch(/claim iss/);
    expect(await identify(strict, await of({ aud: 'other' }))).toMatch(/claim aud/);
    expect(await identify(strict, await of({ aud: undefined }))).toMatch(/claim aud/);
  });

  test('binds each JWT to the tenant in the claim that the settings name', async () => {
    const binding = guardOf({ PGQUORUM_JWT_SECRET: secret, PGQUORUM_JWT_TENANT_CLAIM: 'org_id' });
    for (const org_id of ['acme', 42]) {
      const authorization = `Bearer ${await jwt({ claims: { org_id } })}`;
      const { rights } = await binding.identify({ authorization, apiKey: undefined, tenant: undefined });
      expect([rights.tenant, rights.has('vectors:read', 'docs')]).toEqual([String(org_id), true]);
    }
    for (const claims of [{}, { org_id: null }, { org_id: '' }, { org_id: 'a', pgquorum: '*;tenant=b' }])
      expect(await identify(binding, await jwt({ claims }))).toMatch(/^unauthenticated: the claim org_id/);
  });

  test('is asked for health as well, where nobody needs any', async () => {
    const ready = operationCatalog.ofRoute('GET', '/readyz');
    const principal = async (headers: Record<string, string>) =>
      (await guard.identifyHttp(headers, ready)).principal;
    expect(await principal({})).toBe('anonymous');
    expect(await principal({ authorization: 'Bearer wrong' })).toBe('anonymous');
    expect(await principal({ authorization: `Bearer ${await jwt()}` })).toBe('jwt:alice');
    const { rights } = await guard.identifyHttp({}, ready);
    expect(rights.has('topology:read')).toBe(false);
  });

  test('is long, and public keys need an audience', () => {
    expect(() => loadSettings({ PGQUORUM_JWT_SECRET: 'hunter2' })).toThrow(/PGQUORUM_JWT_SECRET/);
    expect(() => guardOf({ PGQUORUM_JWT_JWKS_URL: 'https://issuer.example/keys' })).toThrow(/AUDIENCE/);
    for (const url of ['http://issuer.example/keys', 'https://u:p@issuer.example/keys', 'keys'])
      expect(() => loadSettings({ PGQUORUM_JWT_JWKS_URL: url })).toThrow(/PGQUORUM_JWT_JWKS_URL/);
  });
});

describe('a file with a public key', () => {
  test.each([
    ['RS256', rsa, ec],
    ['ES256', ec, rsa],
  ])('takes JWTs of %s, and of nothing else', async (alg, pair, other) => {
    const file = pemFile(`${alg}.pem`, pair.publicKey);
    const guard = guardOf({ PGQUORUM_JWT_PUBLIC_KEY_FILE: file, PGQUORUM_JWT_AUDIENCE: 'pgquorum' });
    expect(await identify(guard, await jwt({ alg, key: pair.privateKey }))).toBe('jwt:alice');
    const otherAlg = alg === 'RS256' ? 'ES256' : 'RS256';
    expect(await identify(guard, await jwt({ alg: otherAlg, key: other.privateKey }))).toMatch(/algorithm/);
    // An attacker signs with the public key as the secret, because everyone knows it.
    const pem = new TextEncoder().encode(pair.publicKey.export({ type: 'spki', format: 'pem' }) as string);
    expect(await identify(guard, await jwt({ key: pem }))).toMatch(/^unauthenticated.*algorithm/);
  });

  test('that is none, or too weak a one, is a mistake of the settings', () => {
    const weak = generateKeyPairSync('rsa', { modulusLength: 1024 });
    for (const file of [join(folder, 'none.pem'), pemFile('weak.pem', weak.publicKey)])
      expect(() =>
        guardOf({ PGQUORUM_JWT_PUBLIC_KEY_FILE: file, PGQUORUM_JWT_AUDIENCE: 'pgquorum' }),
      ).toThrow(/PGQUORUM_JWT_PUBLIC_KEY_FILE/);
  });
});

describe('a key set', () => {
  let server: Server;
  let asked = 0;
  let isDown = false;
  let url: string;
  let keys: readonly [kid: string, key: KeyObject][] = [
    ['r', rsa.publicKey],
    ['e', ec.publicKey],
  ];
  let guard: Guard;

  beforeAll(async () => {
    server = createServer((_request, response) => {
      asked += 1;
      if (isDown) return void response.writeHead(500).end();
      void Promise.all(keys.map(async ([kid, key]) => ({ ...(await exportJWK(key)), kid }))).then((set) =>
        response.setHeader('content-type', 'application/json').end(JSON.stringify({ keys: set })),
      );
    });
    await new Promise<void>((resolve) => server.listen(0, '127.0.0.1', resolve));
    url = `http://127.0.0.1:${(server.address() as AddressInfo).port}/keys`;
    guard = guardAt(url);
  });
  afterEach(() => void (isDown = false));
  afterAll(() => void server.close());

  const envOf = (address: string) => ({ PGQUORUM_JWT_JWKS_URL: address, PGQUORUM_JWT_AUDIENCE: 'pgquorum' });
  const guardAt = (address: string): Guard => guardOf(envOf(address));
  const signed = (kid: string) =>
    jwt({ alg: 'ES256', key: ec.privateKey, kid, claims: { pgquorum: '*', exp: nowS() + 600 } });
  const eager = { keySetFreshMs: 0, keySetPauseMs: 0 };

  test('is fetched once, and takes JWTs of its keys', async () => {
    for (let turn = 0; turn < 3; turn++) {
      expect(await identify(guard, await jwt({ alg: 'RS256', key: rsa.privateKey, kid: 'r' }))).toBe(
        'jwt:alice',
      );
      expect(await identify(guard, await jwt({ alg: 'ES256', key: ec.privateKey, kid: 'e' }))).toBe(
        'jwt:alice',
      );
    }
    expect(asked).toBe(1);
  });

  test('refuses keys that it does not have, without asking anew for each', async () => {
    keys = [...keys, ['n', nextEc.publicKey]];
    for (let turn = 0; turn < 3; turn++)
      expect(await identify(guard, await jwt({ alg: 'ES256', key: nextEc.privateKey, kid: 'n' }))).toMatch(
        /^unauthenticated/,
      );
    expect(asked).toBe(1);
    expect(await identify(guard, await jwt({ kid: 'r' }))).toMatch(/^unauthenticated.*algorithm/);
  });

  test('serves with the last good keys during an outage, and health says so', async () => {
    await using gateway = await freshGateway({ count: 1, env: envOf(url), tuning: eager });
    const headers = { authorization: `Bearer ${await signed('e')}` };
    const alice = { send: (method: string, path: string) => gateway.send(method, path, { headers }) };
    expect((await alice.send('GET', '/v1/collections')).status).toBe(200);
    isDown = true;
    const { what } = await followAdvice(alice, { code: 'jwks_unavailable' }, () => (isDown = false));
    expect(what).toMatch(/old keys, for 3\d\d more minutes/);
  });

  test('gives up keys that are too old, or that the provider has withdrawn', async () => {
    const brief = guardOf(envOf(url), { ...eager, keySetKeptMs: 1000 });
    keys = [...keys, ['withdrawn', ec.publicKey]];
    const token = await signed('withdrawn');
    expect(await identify(brief, token)).toBe('jwt:alice');
    isDown = true;
    await eventually('the keys expire', async () =>
      (await identify(brief, token)).startsWith('identity_unavailable'),
    );
    isDown = false;
    expect(await identify(brief, token)).toBe('jwt:alice');
    keys = keys.filter(([kid]) => kid !== 'withdrawn');
    expect(await identify(brief, token)).toMatch(/^unauthenticated/);
  });

  test('is not fetched for each forged JWT during an outage', async () => {
    const cut = guardAt(url);
    const before = asked;
    isDown = true;
    for (const kid of 'abcdefgh')
      expect(await identify(cut, await signed(kid))).toMatch(/^identity_unavailable/);
    expect(asked - before).toBe(1);
  });

  test('that can not be had refuses JWTs for now, and no keys', async () => {
    const none = createServer((_request, response) => void response.writeHead(500).end('secret page'));
    await new Promise<void>((resolve) => none.listen(0, '127.0.0.1', resolve));
    const cut = guardAt(`http://127.0.0.1:${(none.address() as AddressInfo).port}/keys`);
    const given = await jwt({ alg: 'RS256', key: rsa.privateKey, kid: 'r' });
    expect(await identify(cut, given)).toMatch(/^identity_unavailable: (?!.*secret page)/);
    none.close();
    expect(await identify(cut, given)).toMatch(/^identity_unavailable: /);
  });
});

describe('a gateway with a secret', () => {
  let gateway: TestGateway;
  beforeAll(async () => {
    gateway = await freshGateway({
      count: 1,
      // With JWTs configured, the gateway may listen on all addresses.
      env: {
        PGQUORUM_JWT_SECRET: secret,
        PGQUORUM_HOST: '0.0.0.0',
        PGQUORUM_JWT_CLAIM: 'https://x.example/may',
      },
    });
  });
  afterAll(async () => gateway[Symbol.asyncDispose]());

  const bearing = (may: unknown, exp = nowS() + 60) =>
    jwt({ claims: { 'https://x.example/may': may, exp, pgquorum: '*' } });
  const get = async (path: string, bearer: string) => {
    const answer = await gateway.send('GET', path, { headers: { authorization: `Bearer ${bearer}` } });
    return (answer.body as { code?: string }).code ?? answer.status;
  };

  test('does what the claim allows, over HTTP and gRPC', async () => {
    const admin = await bearing(['collections:admin@docs', 'cluster:read']);
    const made = await gateway.send('PUT', '/v1/collections/docs', {
      body: { dimension: 1 },
      headers: { authorization: `Bearer ${admin}` },
    });
    expect(made.status).toBe(201);
    expect(gateway.log.join('')).toMatch(/"audit":true,"principal":"jwt:alice","action":"collections.put"/);
    expect(await get('/v1/cluster/health', admin)).toBe(200);
    expect(await get('/v1/cluster/nodes', admin)).toBe('permission_denied');
    const none = await bearing(undefined);
    expect(await get('/v1/collections/docs', none)).toBe('permission_denied');
    expect(await get('/v1/collections/docs', 'no.such.JWT')).toBe('unauthenticated');
    for (const [bearer, code] of [
      [admin, null],
      [none, 7],
      ['no.such.JWT', 16],
    ] as const) {
      using client = new GrpcClient(gateway.gateway.grpcPort, bearer);
      const called = client.call('Collections', 'Get', { name: 'docs' }).then(
        () => null,
        (error: { code: number }) => error.code,
      );
      expect(await called).toBe(code);
    }
    expect(gateway.log.join('')).not.toContain(admin.split('.')[2]);
  });

  test('ends a stream when the JWT of its caller does', async () => {
    // The JWT has already expired. It is still accepted for the rest of the 30 seconds of tolerance.
    const bearer = await bearing(['cluster:read', 'topology:read'], nowS() - 28);
    const response = await fetch(`http://127.0.0.1:${gateway.gateway.httpPort}/v1/events`, {
      headers: { authorization: `Bearer ${bearer}` },
    });
    using client = new GrpcClient(gateway.gateway.grpcPort, bearer);
    const ended = new Promise((resolve) =>
      client.stream('Replication', 'Events', {}).on('error', resolve).resume(),
    );
    expect(response.status).toBe(200);
    await response.text();
    expect(await ended).toMatchObject({ code: 16 });
    expect(await get('/v1/collections', bearer)).toBe('unauthenticated');
  });
});
