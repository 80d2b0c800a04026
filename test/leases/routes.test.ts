/** Leases, fenced writes and writers through HTTP and gRPC, on three nodes. */
import type { ServiceError } from '@grpc/grpc-js';
import { afterAll, beforeAll, describe, expect, test } from '@jest/globals';
import type { LeaseInfo } from '#core/topology/lease-names.ts';
import { PostgresLeaseNetwork } from '#core/leases/network.pg.ts';
import { RenewedLeases } from '#core/leases/renewals.ts';
import { digestOf } from '#core/platform/access/api-key.ts';
import { withConnection } from '#core/postgres/connect.pg.ts';
import { eventually } from '#testing/wait.ts';
import type { Cluster } from '../harness/cluster.ts';
import { type TestGateway } from '../support/gateway-fixture.ts';
import { errorInfoOf, failure, GrpcClient } from '../support/grpc-client.ts';
import { granted, leaseCluster, storeOf } from './stores.ts';
import { allOf } from '../features/import-export/line-client.ts';

let cluster: Cluster;
let gateway: TestGateway;
const plain = { dimension: 2, shards: 2 };

beforeAll(async () => {
  cluster = await leaseCluster();
  ({ gateway } = cluster);
  await gateway.send('PUT', '/v1/collections/docs', { body: plain });
});
afterAll(async () => {
  await cluster[Symbol.asyncDispose]();
});

const long = 600_000;
const pathOf = (resource: string): string => `/v1/leases/${encodeURIComponent(resource)}`;
const urlOf = ({ gateway: { httpPort } }: TestGateway, path: string): string =>
  `http://127.0.0.1:${httpPort}${path}`;

const ask = (resource: string, body: object, via = gateway) =>
  via.send('POST', pathOf(resource), { body: { ttlMs: long, ...body } });
async function acquire(resource: string, body: object = {}, via = gateway): Promise<LeaseInfo> {
  const answer = await ask(resource, { holder: 'a', ...body }, via);
  expect(answer).toMatchObject({ status: 200 });
  return answer.body as LeaseInfo;
}
const renew = ({ resource, epoch }: LeaseInfo, via = gateway) =>
  via.send('PUT', pathOf(resource), { body: { epoch } });
const release = ({ resource, epoch }: LeaseInfo) =>
  gateway.send('DELETE', `${pathOf(resource)}?epoch=${epoch}`);
const stateOf = async (resource: string, query = '') =>
  (await gateway.send('GET', pathOf(resource) + query)).body as LeaseInfo;
const isFree = (resource: string) =>
  eventually(`${resource} is free`, async () => (await stateOf(resource)).holder === null);
const waitInLine = (resource: string, holders: readonly string[]) =>
  eventually(
    'the line is as expected',
    async () => (await stateOf(resource)).waiting.join() === holders.join(),
  );
const named = ({ resource, epoch }: LeaseInfo) => ({ lease: `${resource};${epoch}` });
const refused = (status: number, code: string, more: object = {}) => ({ status, body: { code, ...more } });

/** Returns a released lease and the next lease of the same resource, after every node has learned of the next one. */
async function oldAndNew(resource: string): Promise<[LeaseInfo, LeaseInfo]> {
  const old = await acquire(resource);
  await release(old);
  const next = await acquire(resource, { holder: 'b' });
  for (const place of [0, 1, 2])
    await eventually('the node knows the holder', () =>
      gateway.sql(place, 'select pgquorum.fence($1, $2)', [resource, next.epoch]),
    );
  return [old, next];
}
const rowsLike = async (pattern: string) =>
  (
    await Promise.all(
      [0, 1, 2].map((place) => gateway.sql(place, 'select id from docs where id like $1', [pattern])),
    )
  ).flat();

describe('a lease over HTTP', () => {
  test('is acquired, refused to another holder, renewed and released', async () => {
    const resource = 'a/b:'.padEnd(200, '/x');
    const lease = await acquire(resource);
    expect(lease).toMatchObject({ resource, holder: 'a', ttlMs: long });
    const { epoch } = lease;
    expect(await ask(resource, { holder: 'b' })).toMatchObject(
      refused(409, 'lease_held', { holder: 'a', epoch }),
    );
    expect(await ask(resource, { holder: 'b', waitMs: 50 })).toMatchObject(refused(409, 'lease_held'));
    const body = { epoch: Number(epoch) };
    expect(await gateway.send('PUT', pathOf(resource), { body })).toMatchObject({
      status: 200,
      body: { epoch },
    });
    expect(await gateway.send('DELETE', pathOf(resource))).toMatchObject(refused(400, 'invalid_request'));
    expect(await gateway.send('DELETE', pathOf(resource), { body })).toMatchObject({ status: 204 });
    expect(await renew(lease)).toMatchObject(refused(410, 'lease_lost'));
    const next = await acquire(resource, { holder: 'b' });
    expect(Number(next.epoch)).toBeGreaterThan(Number(epoch));
    expect(await release(lease)).toMatchObject(refused(410, 'lease_lost', { holder: 'b' }));
    const { body: metrics } = await gateway.send('GET', '/metrics');
    expect(metrics).toMatch(/^pgquorum_lease_calls_total\{call="acquire",outcome="lease_held".*\} 2$/m);
    expect(metrics).toMatch(/^pgquorum_client_leases\{.*\} [1-9]/m);
  });

  test('is found again by a repeat of its request, at any gateway', async () => {
    await using other = await cluster.startGateway();
    const send = (key: string, via: TestGateway) =>
      via.send('POST', pathOf('repeated'), {
        body: { holder: 'a', ttlMs: long },
        headers: { 'idempotency-key': key },
      });
    const { body } = await send('one', gateway);
    expect(await send('one', other)).toMatchObject({ status: 200, body });
    expect(await send('two', other)).toMatchObject(refused(409, 'lease_held'));
  });

  test('ends when its renewals stop, and a caller can wait for that', async () => {
    const beganMs = performance.now();
    const lease = await acquire('expires', { ttlMs: 4000 });
    expect(await stateOf('expires', `?wait=${lease.epoch}&timeoutMs=250000`)).toMatchObject({ holder: null });
    expect(performance.now() - beganMs).toBeGreaterThan(4000);
    expect(await renew(lease)).toMatchObject(refused(410, 'lease_lost'));
  });

  test('is kept by renewals at another gateway, beyond the timer and the end of the first one', async () => {
    const first = await cluster.startGateway();
    // The first gateway must stop between two renewals, also on a slow machine.
    const lease = await acquire('adopted', { ttlMs: 8000 }, first);
    const grantedMs = performance.now();
    while (performance.now() < grantedMs + 9000) {
      expect(await renew(lease)).toMatchObject({ status: 200, body: { epoch: lease.epoch } });
      expect(await stateOf('adopted', `?wait=${lease.epoch}&timeoutMs=500`)).toMatchObject({
        epoch: lease.epoch,
      });
    }
    const left = await acquire('not-adopted', {}, first);
    expect(await renew(lease)).toMatchObject({ status: 200 });
    await first[Symbol.asyncDispose]();
    await isFree(left.resource);
    expect(await renew(lease)).toMatchObject({ status: 200 });
  });

  test('is handed only to a holder that waits, ahead of the others', async () => {
    const { epoch } = await acquire('handed');
    const transfer = (to: string) =>
      gateway.send('POST', `${pathOf('handed')}/transfer`, { body: { epoch, to } });
    expect(await transfer('c')).toMatchObject(refused(404, 'lease_holder_unknown'));
    const b = acquire('handed', { holder: 'b', waitMs: long });
    await waitInLine('handed', ['b']);
    const c = acquire('handed', { holder: 'c', waitMs: long });
    await waitInLine('handed', ['b', 'c']);
    const answer = await transfer('c');
    expect(answer).toMatchObject({
      status: 200,
      body: { holder: 'c', epoch: (await c).epoch, waiting: ['b'] },
    });
    expect(await transfer('b')).toMatchObject(refused(410, 'lease_lost'));
    await release(await c);
    await b;
  });

  test('has a line that delays neither requests nor a stop, and that callers leave by disconnecting', async () => {
    const other = await cluster.startGateway({ PGQUORUM_REQUESTS_MAX: '1' });
    const { epoch } = await acquire('line');
    const gone = new AbortController();
    const leaving = fetch(urlOf(other, pathOf('line')), {
      method: 'POST',
      headers: { 'content-type': 'application/json' },
      body: JSON.stringify({ holder: 'b', ttlMs: long, waitMs: long }),
      signal: gone.signal,
    });
    await waitInLine('line', ['b']);
    const staying = ask('line', { holder: 'c', waitMs: long }, other);
    await waitInLine('line', ['b', 'c']);
    expect(await other.send('GET', '/v1/collections')).toMatchObject({ status: 200 });
    gone.abort();
    await expect(leaving).rejects.toMatchObject({ name: 'AbortError' });
    await waitInLine('line', ['c']);
    await other[Symbol.asyncDispose]();
    expect(await staying).toMatchObject(refused(503, 'shutting_down'));
    await waitInLine('line', []);
    expect(await stateOf('line')).toMatchObject({ epoch });
  });

  test('needs its capabilities, and the audit log has all calls but renewals', async () => {
    const grants = { reader: 'leases:read', holder: 'leases:write', writer: 'vectors:write' };
    const keys = Object.entries(grants).map(
      ([name, rights]) => `${name}=sha256:${digestOf(name).toString('hex')}:${rights}`,
    );
    await using other = await cluster.startGateway({ PGQUORUM_API_KEYS: keys.join() });
    const as = (name: string, method: string, path: string, body?: object) =>
      other.send(method, path, { body, headers: { 'x-api-key': name } });
    const denied = refused(403, 'permission_denied');
    const body = { holder: 'a', ttlMs: long };
    expect(await as('reader', 'POST', pathOf('guarded'), body)).toMatchObject(denied);
    const { epoch } = (await as('holder', 'POST', pathOf('guarded'), body)).body as LeaseInfo;
    expect(await as('holder', 'PUT', pathOf('guarded'), { epoch })).toMatchObject({ status: 200 });
    expect(await as('reader', 'GET', pathOf('guarded'))).toMatchObject({ body: { epoch } });
    expect(await as('writer', 'GET', '/v1/leases')).toMatchObject(denied);
    expect(await as('reader', 'GET', '/v1/leases?prefix=pgquorum:')).toMatchObject(denied);
    expect(await as('reader', 'GET', pathOf('pgquorum:a'))).toMatchObject(denied);
    const lines = other.log.map((line) => JSON.parse(line) as { audit?: true });
    expect(lines.filter(({ audit }) => audit)).toMatchObject([
      { action: 'leases.acquire', outcome: 'permission_denied' },
      { action: 'leases.acquire', outcome: 'begun' },
      { action: 'leases.acquire', outcome: 'ok', target: { resource: 'guarded', holder: 'a' } },
    ]);
  });
});

describe.each(['one', 'quorum', 'all'])('writes at %s', (level) => {
  const query = `?consistency=${level}&timeoutMs=120000`;
  const vectors = '/v1/collections/docs/vectors';
  const upsert = (id: string, headers: Record<string, string> = {}) =>
    gateway.send('POST', vectors + query, { body: { vectors: [{ id, embedding: [1, 2] }] }, headers });
  async function importLines(id: string, lease: LeaseInfo): Promise<unknown> {
    const answer = await fetch(urlOf(gateway, `/v1/collections/docs/import${query}`), {
      method: 'POST',
      headers: { 'content-type': 'application/x-ndjson', ...named(lease) },
      body: [1, 2, 3].map((at) => `${JSON.stringify({ id: `${id}${at}`, embedding: [1, 2] })}\n`).join(''),
    });
    return JSON.parse((await answer.text()).trim().split('\n').at(-1)!);
  }

  test('need the newest epoch, and write nothing without it', async () => {
    const [old, next] = await oldAndNew(`writes-${level}`);
    const id = `${level}-kept`;
    const vectorPath = `${vectors}/${id}${query}`;
    const patch = (lease: LeaseInfo) =>
      gateway.send('PATCH', vectorPath, { body: { metadata: { [lease.epoch]: 1 } }, headers: named(lease) });
    const remove = (lease: LeaseInfo) => gateway.send('DELETE', vectorPath, { headers: named(lease) });
    expect(await upsert(id, named(next))).toMatchObject({ status: 200 });
    for (const wrong of [old, { ...next, epoch: '999999999' }, { ...next, resource: 'nobody' }]) {
      for (const answer of [
        await upsert(`${level}-no`, named(wrong)),
        await patch(wrong),
        await remove(wrong),
      ])
        expect(answer).toMatchObject(refused(409, 'fenced'));
      expect(await importLines(`${level}-no`, wrong)).toMatchObject({
        done: false,
        written: 0,
        failed: 0,
        error: { code: 'fenced' },
      });
    }
    expect(await upsert(`${level}-no`, { lease: 'no epoch' })).toMatchObject(refused(400, 'invalid_request'));
    expect(await rowsLike(`${level}-no%`)).toEqual([]);
    expect(await patch(next)).toMatchObject({ status: 200 });
    const { body } = await gateway.send('GET', `${vectors}/${id}?consistency=all`);
    expect((body as { metadata: object }).metadata).toEqual({ [next.epoch]: 1 });
    expect(await remove(next)).toMatchObject({ status: 200 });
    expect(await importLines(`${level}-yes`, next)).toMatchObject({ done: true, written: 3 });
  });

  test('that are fenced do not fail the writes with which they share a transaction', async () => {
    const [old, next] = await oldAndNew(`shared-${level}`);
    const kinds = [named(old), named(next), {}, named({ ...next, epoch: '999999999' })];
    const statuses = [409, 200, 200, 409];
    const places = Array.from({ length: 48 }, (_, at) => at);
    // On a slow machine, a write may find no free connection in time. It has done nothing then, and is sent again.
    const answers = await Promise.all(
      places.map((at) =>
        eventually('the write gets a connection', async () => {
          const answer = await upsert(`${level}-${statuses[at % 4]}-${at}`, kinds[at % 4]);
          return (answer.body as { code?: string }).code !== 'overloaded' && answer;
        }),
      ),
    );
    expect(answers).toMatchObject(places.map((at) => ({ status: statuses[at % 4] })));
    expect(await rowsLike(`${level}-409-%`)).toEqual([]);
  });
});

test('a caller holds only its share of the leases that a gateway can hold', async () => {
  const addresses = cluster.addresses();
  const leases = new RenewedLeases(new PostgresLeaseNetwork(cluster.name, addresses), 4);
  const take = (resource: string, principal: string) =>
    leases.acquire(resource, { holder: 'a', ttlMs: long, waitMs: 0, caller: { principal, tenant: null } });
  try {
    await take('share-1', 'key:acme');
    const second = await take('share-2', 'key:acme');
    await expect(take('share-3', 'key:acme')).rejects.toMatchObject({ code: 'overloaded' });
    expect(await take('share-3', 'key:beta')).toMatchObject({ kind: 'granted' });
    await leases.release('share-2', (second as { lease: LeaseInfo }).lease.epoch);
    await eventually('the place is free again', () => take('share-4', 'key:acme'));
  } finally {
    await leases.close();
  }
});

test('an import stops at the first block after its lease has ended', async () => {
  const lease = await acquire('importer');
  using grpc = new GrpcClient(gateway.gateway.grpcPort);
  const call = grpc.exchange('Vectors', 'Import');
  const reports = allOf(call as AsyncIterable<object>);
  const vectorsOf = (name: string) => Array.from({ length: 3000 }, (_, at) => ({ id: `${name}${at}` }));
  call.write({ collection: 'docs', options: { lease, consistency: 'quorum' }, vectors: vectorsOf('early') });
  const ended = failure(reports);
  await eventually('a block is written', async () => (await rowsLike('early%')).length > 0);
  await release(lease);
  await oldAndNew('importer');
  call.end({ vectors: vectorsOf('late') });
  expect(await ended).toMatchObject({ reason: 'fenced' });
  expect(await rowsLike('late%')).toEqual([]);
});

test.each(['restore', 'resolve'])(
  'the %s of one conflict is fenced, and that of many refuses a lease',
  async (verb) => {
    const [old, next] = await oldAndNew(verb);
    await withConnection(cluster.nodes[0]!, { application: 'test' }, async (client) => {
      await client.query('begin');
      await client.query(`insert into docs (id, metadata) values ($1, '{"a": 1}')`, [verb]);
      await gateway.sql(1, `insert into docs (id, metadata) values ($1, '{"a": 2}')`, [verb]);
      await client.query('commit');
    });
    const { id } = await eventually('every node has the conflict', async () => {
      const sql = 'select id from pgquorum.conflict where key = $1';
      const found = await Promise.all(
        [0, 1, 2].map((place) => gateway.sql<{ id: string }>(place, sql, [verb])),
      );
      return found.every((rows) => rows.length > 0) && found[0]![0];
    });
    const settle = (lease: LeaseInfo, level: string) =>
      gateway.send('POST', `/v1/conflicts/${id}/${verb}?consistency=${level}`, {
        body: {},
        headers: named(lease),
      });
    for (const level of ['one', 'quorum'])
      expect(await settle(old, level)).toMatchObject(refused(409, 'fenced'));
    using grpc = new GrpcClient(gateway.gateway.grpcPort);
    const method = verb === 'restore' ? 'RestoreConflict' : 'ResolveConflict';
    expect(await failure(grpc.call('Replication', method, { id, lease: old }))).toMatchObject({
      reason: 'fenced',
    });
    const many = { body: { collection: 'docs' }, headers: named(next) };
    expect(await gateway.send('POST', `/v1/conflicts/${verb}`, many)).toMatchObject({
      body: { code: 'not_supported' },
    });
    expect(await gateway.send('GET', `/v1/conflicts/${id}`)).toMatchObject({ body: { state: 'open' } });
    expect(await settle(next, 'quorum')).toMatchObject({ status: 200 });
  },
);

describe('a leased collection', () => {
  const writersOf = async (name: string) =>
    (
      (await gateway.send('GET', `/v1/cluster/writers/${name}`)).body as {
        items: { writer: string; open: boolean }[];
      }
    ).items;
  const transfer = (body: object) => gateway.send('POST', '/v1/cluster/writers/leased/transfer', { body });

  beforeAll(async () => {
    await gateway.send('PUT', '/v1/collections/leased', {
      body: { ...plain, replicationFactor: 3, writes: 'leased' },
    });
  });

  test('has its writers when the request answers, unless that takes seconds', async () => {
    const beganMs = performance.now();
    await gateway.send('PUT', '/v1/collections/at_once', { body: { ...plain, writes: 'leased' } });
    const isSlow = performance.now() - beganMs > 5000;
    expect(isSlow || (await writersOf('at_once')).every(({ open }) => open)).toBe(true);
  });

  test('gets the writer that an operator names, also after the time of the request is over', async () => {
    const open = (writer: string) => ({ writer, open: true, desired: writer });
    expect(await transfer({ to: 'n2', timeoutMs: long })).toMatchObject({
      body: { items: [open('n2'), open('n2')] },
    });
    await withConnection(cluster.nodes[2]!, { application: 'test' }, async (client) => {
      await client.query('begin; lock table pgquorum.shard_writer in share mode');
      const late = await transfer({ to: 'n3', shards: [1], timeoutMs: 0 });
      expect(late).toMatchObject(
        refused(504, 'timeout', { detail: expect.stringContaining('it stays the desired writer') }),
      );
      await client.query('commit');
    });
    await eventually('n3 writes the shard', async () => {
      expect(await writersOf('leased')).toMatchObject([open('n2'), open('n3')]);
      return true;
    });
    expect(await transfer({ to: null })).toMatchObject({
      body: { items: [{ desired: null }, { desired: null }] },
    });
    expect(await transfer({ to: 'nobody' })).toMatchObject(refused(404, 'node_not_found'));
    expect(await gateway.send('GET', '/v1/cluster/writers/docs')).toMatchObject(
      refused(400, 'invalid_request'),
    );
  });

  test('has leases that a list shows only on request', async () => {
    const store = storeOf(cluster, 'lister');
    for (const resource of ['pa', 'pb', 'px', 'py']) await granted(store.acquire(resource));
    const list = async (query: string) =>
      (await gateway.send('GET', `/v1/leases?${query}`)).body as { items: LeaseInfo[]; nextCursor?: string };
    await eventually(
      'the shards have leases',
      async () => (await list('prefix=pgquorum:shard:leased:')).items.length === 2,
    );
    const pages: string[][] = [];
    for (let cursor: string | undefined = 'p'; cursor !== undefined;) {
      const { items, nextCursor } = await list(`prefix=p&limit=1&cursor=${cursor}`);
      pages.push(items.map(({ resource }) => resource));
      cursor = nextCursor;
    }
    expect(pages).toEqual([['pa'], ['pb'], ['px'], ['py']]);
    expect(await ask('pgquorum:mine', { holder: 'a' })).toMatchObject(refused(400, 'invalid_request'));
  });
});

describe('gRPC', () => {
  test('has the same operations on leases, and fences writes', async () => {
    using grpc = new GrpcClient(gateway.gateway.grpcPort);
    const call = (name: string, request: object) =>
      grpc.call('Leases', name, { resource: 'g/1', ...request }, 250_000);
    const lease = await call('Acquire', { holder: 'a', ttlMs: long });
    const { epoch } = lease;
    const held = await call('Acquire', { holder: 'b' }).catch((error: ServiceError) => errorInfoOf(error));
    expect(held).toMatchObject({ reason: 'lease_held', metadata: { holder: 'a', epoch } });
    expect(await call('Renew', { epoch })).toEqual(lease);
    expect(await call('Get', { wait: epoch, timeoutMs: 10 })).toEqual(lease);
    expect(await call('List', { prefix: 'g/' })).toEqual({ items: [lease], nextCursor: '' });
    const request = { collection: 'docs', options: { lease, consistency: 'quorum' } };
    const upsert = () => grpc.call('Vectors', 'Upsert', { ...request, vectors: [{ id: 'g' }] });
    await upsert();
    const waiting = call('Acquire', { holder: 'b', ttlMs: long, waitMs: long });
    await waitInLine('g/1', ['b']);
    const next = await call('Transfer', { epoch, to: 'b' });
    expect(await waiting).toEqual(next);
    expect(await failure(call('Renew', { epoch }))).toMatchObject({
      status: 'FAILED_PRECONDITION',
      reason: 'lease_lost',
    });
    for (const write of [
      upsert,
      () => grpc.call('Vectors', 'Patch', { ...request, id: 'g', metadataJson: '{"a":1}' }),
      () => grpc.call('Vectors', 'Delete', { ...request, ids: ['g'] }),
    ])
      expect(await failure(write())).toMatchObject({ reason: 'fenced' });
    await call('Release', { epoch: next['epoch'] });
    expect(await call('Get', {})).toMatchObject({ resource: 'g/1', holder: '', epoch: '0' });
  });

  test('makes collections leased, and transfers their writers', async () => {
    using grpc = new GrpcClient(gateway.gateway.grpcPort);
    const call = (service: string, name: string, request: object) =>
      grpc.call(service, name, request, 250_000);
    const put = await call('Collections', 'Put', {
      name: 'by_grpc',
      definition: { ...plain, replicationFactor: 3, writes: 'leased' },
    });
    expect(put).toMatchObject({ collection: { definition: { writes: 'leased' } } });
    for (const writes of ['any', 'leased'])
      expect(await call('Collections', 'Change', { name: 'by_grpc', writes })).toMatchObject({
        definition: { writes },
      });
    const collection = 'by_grpc';
    const moved = await call('Cluster', 'TransferWriters', { collection, to: 'n3', timeoutMs: 200_000 });
    expect(moved).toMatchObject({ items: [0, 1].map((shard) => ({ shard, writer: 'n3', open: true })) });
    expect(await call('Cluster', 'ListWriters', { collection })).toEqual(moved);
    await call('Cluster', 'MoveWriter', { to: 'n2', timeoutMs: 200_000 });
    await call('Cluster', 'SetWriterOrder', { order: ['n3'] });
    expect(await call('Cluster', 'GetWriter', {})).toMatchObject({ node: 'n2', open: true, order: ['n3'] });
  });
});
