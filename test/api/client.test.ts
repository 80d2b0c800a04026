/**
 * Tests the client with a gateway, through a proxy that loses responses, cuts streams and returns errors of a busy
 * server.
 */
import { afterAll, afterEach, beforeAll, describe, expect, test } from '@jest/globals';
import { decodeToken } from '#core/quorum/replica/token.ts';
import { PgquorumClient, type Change, type WrittenItem } from '../../libs/client/index.ts';
import { freshGateway } from '../harness/cluster.ts';
import { FaultyProxy } from './client/faulty-proxy.ts';
import type { TestGateway } from '../support/gateway-fixture.ts';
import { allOf } from '../features/import-export/line-client.ts';
import { operationOf } from '#testing/openapi-exchange.ts';
import { allOperations } from '#testing/operations.ts';

let gateway: TestGateway;
let proxy: FaultyProxy;
let client: PgquorumClient;

beforeAll(async () => {
  gateway = await freshGateway({ count: 2 });
  proxy = await FaultyProxy.open(`http://127.0.0.1:${gateway.gateway.httpPort}`);
  client = new PgquorumClient({ url: proxy.url });
  await client.collections.put('docs', { dimension: 2 });
});
afterEach(() => {
  proxy.faults = [];
  proxy.seen.length = 0;
});
afterAll(async () => {
  await proxy[Symbol.asyncDispose]();
  await gateway[Symbol.asyncDispose]();
});

const busy = (status: number, headers?: Record<string, string>) =>
  ({ kind: 'answer', status, headers }) as const;

test('writes whose answers are lost are repeated under one key, and written once', async () => {
  const counters: number[] = [];
  for (const write of [
    async () => (await client.vectors.upsert('docs', [{ id: 'lost', embedding: [1, 0] }])).results[0],
    () => client.vectors.patch('docs', 'lost', { metadata: { a: 1 } }),
    () => client.vectors.delete('docs', 'lost'),
  ]) {
    proxy.seen.length = 0;
    proxy.faults = [{ kind: 'lost' }];
    counters.push(Number(((await write()) as WrittenItem).version.counter));
    const keys = proxy.seen.map(({ headers }) => headers['idempotency-key']);
    expect(keys).toHaveLength(2);
    expect(keys[0]).toMatch(/^[0-9a-f]{32}$/);
    expect(new Set(keys).size).toBe(1);
    expect(proxy.seen.map(({ headers }) => headers['idempotency-retry'])).toEqual(['false', 'true']);
  }
  // Each write on a node gets the next counter. So consecutive counters show that no retry has written a second time.
  expect(counters).toEqual([counters[0], counters[0]! + 1, counters[0]! + 2]);
});

test('reads and searches carry the token of a write', async () => {
  const { token } = await client.vectors.upsert('docs', [{ id: 'told', embedding: [1, 0] }]);
  proxy.seen.length = 0;
  const options = { token: token! };
  expect(await client.vectors.get('docs', 'told', options)).toMatchObject({ id: 'told' });
  expect(await client.vectors.getAll('docs', ['told'], options)).toMatchObject([{ id: 'told' }]);
  expect(proxy.seen.map(({ path }) => new URL(path, proxy.url).searchParams.get('token'))).toEqual([
    token,
    token,
  ]);
  const { matches } = await client.vectors.search('docs', { embedding: [1, 0], k: 100, ...options });
  expect(matches.map(({ id }) => id)).toContain('told');
});

test('an id that would lead out of its path is refused, and goes by the calls that have it in their body', async () => {
  for (const id of ['.', '..']) {
    await client.vectors.upsert('docs', [{ id, embedding: [1, 0] }]);
    await expect(client.vectors.get('docs', id)).rejects.toMatchObject({ code: 'invalid_request' });
    await expect(client.vectors.delete('docs', id)).rejects.toMatchObject({ code: 'invalid_request' });
    expect(await client.vectors.getAll('docs', [id])).toMatchObject([{ id, embedding: [1, 0] }]);
    expect((await client.vectors.deleteAll('docs', [id])).results).toMatchObject([{ id }]);
  }
  expect((await client.collections.get('docs')).name).toBe('docs');
});

test('a bigint is sent with all its digits, by upsert, import and filter', async () => {
  const big = -(2n ** 62n) - 1n;
  await client.vectors.upsert('docs', [{ id: 'big 1', embedding: [1, 0], metadata: { big } }]);
  const items = [{ id: 'big 2', embedding: [1, 0], metadata: { big } }];
  const { token } = (await allOf(client.vectors.import('docs', items))).at(-1)!;
  expect(await allOf(client.vectors.exportLines('docs', { filter: { big }, token: token! }))).toEqual([
    expect.stringContaining('-4611686018427387905'),
    expect.stringContaining('-4611686018427387905'),
  ]);
  expect(await client.vectors.deleteWhere('docs', { filter: { big } }, { consistency: 'all' })).toMatchObject(
    { count: 2 },
  );
});

test('an integer is taken for its text', async () => {
  await client.vectors.upsert('docs', [{ id: 41, embedding: [1, 2] }], { consistency: 'all' });
  expect(await client.vectors.get('docs', 41, { consistency: 'all' })).toMatchObject({ id: '41' });
  // Beyond `one`, a locking read needs replicators.
  expect(await client.transaction((tx) => tx.getForUpdate('docs', 41), { consistency: 'one' })).toMatchObject(
    { id: '41' },
  );
  expect(await client.vectors.deleteAll('docs', [41n], { consistency: 'all' })).toMatchObject({
    results: [{ id: '41' }],
  });
});

test('a body that is no JSON and a missing address are not blamed on the connection', async () => {
  const metadata: Record<string, unknown> = {};
  metadata['self'] = metadata;
  await expect(client.vectors.patch('docs', 'a', { metadata })).rejects.toMatchObject({
    code: 'invalid_request',
  });
  for (const url of [undefined, 'localhost:8080'])
    expect(() => new PgquorumClient({ url: url! })).toThrow('url must be the address of a gateway');
});

test('an unknown operator is answered with those that exist', async () => {
  await expect(client.vectors.count('docs', { filter: { a: { $like: [1] } } })).rejects.toMatchObject({
    code: 'unknown_field',
    detail: expect.stringMatching(/^filter\.a\.\$like is no operator.* \$in, .*\$not/),
  });
});

describe('what is repeated, and what is not:', () => {
  test.each([429, 502, 503, 504])('a read after %d', async (status) => {
    proxy.faults = [busy(status), busy(status)];
    expect((await client.collections.get('docs')).name).toBe('docs');
    expect(proxy.seen).toHaveLength(3);
  });

  test('Retry-After is waited for', async () => {
    proxy.faults = [busy(503, { 'retry-after': '1' })];
    const startedAt = performance.now();
    await client.cluster.health();
    expect(performance.now() - startedAt).toBeGreaterThan(990);
  });

  test('no more often than it may be, and in no more time than there is', async () => {
    proxy.faults = [busy(503), busy(503), busy(503)];
    await expect(client.cluster.health({ retries: 1 })).rejects.toMatchObject({ status: 503 });
    expect(proxy.seen).toHaveLength(2);
    proxy.faults = [busy(503, { 'retry-after': '30' })];
    await expect(client.cluster.health({ deadlineMs: 300 })).rejects.toMatchObject({
      code: 'deadline_exceeded',
    });
  });

  test('what the gateway has told last is not lost when the time is over while it is asked again', async () => {
    const body = { code: 'consistency_not_met', detail: '1 of 2', receipt: { acks: ['n1'] } };
    proxy.faults = [{ ...busy(504), body }, { kind: 'silence' }];
    await expect(
      client.vectors.upsert('docs', [{ id: 'slow', embedding: [1, 0] }], { deadlineMs: 700 }),
    ).rejects.toMatchObject({ code: 'deadline_exceeded', cause: { code: body.code, body } });
    expect(proxy.seen).toHaveLength(2);
  });

  test('a job is begun once, unless the gateway was too busy to begin it', async () => {
    proxy.faults = [{ kind: 'lost' }];
    await expect(client.replication.preflight()).rejects.toMatchObject({ code: 'connection_failed' });
    expect(proxy.seen).toHaveLength(1);
    proxy.faults = [busy(503)];
    await expect(client.replication.preflight()).rejects.toMatchObject({ status: 503 });
    proxy.faults = [busy(429)];
    expect((await client.replication.preflight()).job.state).toBe('waiting');
  });

  test('a mistake is not repeated', async () => {
    await expect(client.collections.get('nobody')).rejects.toMatchObject({
      code: 'collection_not_found',
      status: 404,
      requestId: expect.any(String),
    });
    expect(proxy.seen).toHaveLength(1);
  });
});

test('a stream of changes that breaks goes on behind the last one that it gave', async () => {
  const from = await client.position('docs');
  const ids = Array.from({ length: 20 }, (_, at) => `s${at}`);
  for (const id of ids) await client.vectors.upsert('docs', [{ id, embedding: [1, 1] }]);
  proxy.seen.length = 0;
  proxy.faults = [{ kind: 'cut', afterBytes: 3000 }, busy(503)];
  const reported: Change[] = [];
  for await (const change of client.changes('docs', { from })) {
    reported.push(change);
    if (new Set(reported.map(({ key }) => key)).size === ids.length) break;
  }
  expect(new Set(reported.map(({ key }) => key))).toEqual(new Set(ids));
  expect(reported.every(({ op, row }) => op === 'upsert' && row !== null)).toBe(true);
  expect(proxy.seen.map(({ headers }) => headers['last-event-id'] !== undefined)).toEqual([
    false,
    true,
    true,
  ]);
});

test('an import without answers writes each row once, and an interrupted export returns each row once', async () => {
  await client.collections.put('many', { dimension: 2 });
  proxy.seen.length = 0;
  const items = async function* () {
    for (let at = 0; at < 9000; at += 1) yield { id: `k${at}`, embedding: new Float32Array([at, 0.1]) };
  };
  proxy.faults = [{ kind: 'lost' }, busy(503), { kind: 'cut', afterBytes: 10 }];
  const reports = await allOf(client.vectors.import('many', items(), { consistency: 'one' }));
  expect(reports.map(({ line }) => line)).toEqual([4000, 8000, 9000, 9000]);
  const { token, ...last } = reports.at(-1)!;
  expect(last).toMatchObject({ written: 9000, failed: 0, done: true });
  expect(proxy.seen).toHaveLength(7);
  // The token covers all parts of the import, not only the last one.
  expect(decodeToken(token).positions).toHaveLength(2);

  proxy.faults = [{ kind: 'cut', afterBytes: 200_000 }, busy(503), { kind: 'cut', afterBytes: 100_000 }];
  const rows = await allOf(client.vectors.export('many', { include: ['version'] }));
  expect(rows).toHaveLength(9000);
  expect(new Map(rows.map(({ id, embedding }) => [id, embedding])).get('k77')).toEqual([77, 0.1]);
  // Each write of a node gets the next counter, and a statement draws one more than it needs. So the counters show that
  // no part was written twice.
  const counters = rows.map(({ version }) => version!.text.split('.') as [string, string]);
  const nodes = Object.values(Object.groupBy(counters, ([node]) => node)).map((of) =>
    of!.map(([, counter]) => Number(counter)),
  );
  for (const of of nodes) expect(Math.max(...of) - Math.min(...of)).toBeLessThan(of.length + 100);
});

test('an import says which items are wrong, and one that can not go on throws', async () => {
  const wrong = [
    { id: 'a', embedding: [1, 2] },
    { id: 'b', embedding: [1] },
  ];
  const [report] = await allOf(client.vectors.import('docs', wrong, { idempotencyKey: 'wrong' }));
  expect(report).toMatchObject({
    written: 1,
    failed: 1,
    errors: [{ line: 2, id: 'b', error: { code: 'dimension_mismatch' } }],
  });
  const other = client.vectors.import('docs', wrong.slice(0, 1), { idempotencyKey: 'wrong' });
  await expect(other.next()).rejects.toMatchObject({ code: 'idempotency_key_reused', status: 409 });
});

test('a signal ends a stream, and a position that is none is reported', async () => {
  const events = client.events({ signal: AbortSignal.timeout(100) });
  expect(await events.next()).toEqual({ done: true, value: undefined });
  await expect(client.changes('docs', { from: 'elsewhere' }).next()).rejects.toMatchObject({
    code: 'invalid_request',
  });
});

test('waiting for a job that somebody cancels ends with an error that says so', async () => {
  const started = await client.replication.preflight();
  const seen: string[] = [];
  const waiting = client.jobs.wait(started, { onProgress: ({ state }) => seen.push(state) });
  await client.jobs.cancel(started.job.id);
  await expect(waiting).rejects.toMatchObject({ code: 'job_cancelled' });
  expect(seen.at(-1)).toBe('cancelled');
  const late = await client.replication.preflight();
  await expect(client.jobs.wait(late, { deadlineMs: 300 })).rejects.toMatchObject({
    code: 'deadline_exceeded',
  });
});

test('a cluster on other databases has no embedded nodes to stop, to start, or to make a conflict on', async () => {
  expect(await client.embedded.nodes()).toEqual([]);
  expect(await client.embedded.links()).toEqual([]);
  for (const call of [
    () => client.embedded.stop('n1'),
    () => client.embedded.start('n1'),
    () => client.embedded.changeLinks({ cut: true }),
    () => client.embedded.catchUp(),
    () => client.embedded.makeConflict({ collection: 'docs', id: 'told', first: {}, second: {} }),
  ])
    await expect(call()).rejects.toMatchObject({ code: 'not_embedded', status: 409 });
});

test('there is a method for every route', async () => {
  const ignored = () => undefined; // the responses do not matter here
  const id = '00000000-0000-4000-8000-000000000000';
  const calls: (() => Promise<unknown>)[] = [
    () => client.collections.list(),
    () => client.collections.sizes(),
    () => client.collections.get('docs'),
    () => client.collections.put('docs', { dimension: 2 }),
    () => client.collections.change('docs', { conflicts: {} }),
    () => client.collections.attach('nobody', { table: 'public.nobody' }),
    () => client.collections.previewAttach('nobody', { table: 'public.nobody' }),
    () => client.collections.planSchemas({ schemas: ['nobody'] }),
    () => client.collections.attachSchemas({ schemas: ['nobody'] }),
    () => client.collections.declareLocal({ tables: ['public.nobody'] }),
    () => client.collections.detach('nobody', { losers: 'public.losers' }),
    () => client.collections.drop('nobody'),
    () => client.aliases.list(),
    () => client.aliases.put('other', { collection: 'nobody' }),
    () => client.aliases.change({ changes: [{ alias: 'other', collection: null }] }),
    () => client.aliases.delete('other', { from: 'docs' }),
    () => client.vectors.upsert('docs', [{ id: 'a b/c', embedding: new Float32Array([1, 2]) }]),
    () => client.vectors.get('docs', 'a b/c', { include: 'siblings' }),
    () => client.vectors.getAll('docs', ['a b/c']),
    () => client.vectors.patch('docs', 'a b/c', { metadata: {} }),
    () => client.vectors.search('docs', { id: 'a b/c' }),
    () => client.vectors.searchAll('docs', [{ id: 'a b/c' }]),
    () => client.vectors.delete('docs', 'a b/c'),
    () => client.vectors.deleteAll('docs', ['a b/c']),
    () => client.vectors.list('docs', { limit: 1 }),
    () => client.vectors.count('docs'),
    () => client.vectors.facets('docs', { fields: ['a'] }),
    () => client.documents.put('docs', { source: 'a', text: 'b' }, { consistency: 'one' }),
    () => client.documents.list('docs', { prefix: 'a' }),
    () => client.documents.delete('docs', { source: 'a', consistency: 'one' }),
    () => client.collections.embedders(),
    () => client.collections.rerankers(),
    () => client.collections.reembed('docs', { model: 'm' }),
    () => client.vectors.patchWhere('docs', { filter: { no: 1 }, metadata: {} }),
    () => client.vectors.import('docs', [{ id: 'a', embedding: [1, 2] }]).next(),
    () => client.vectors.export('docs').next(),
    () => client.transactions.begin({ timeoutMs: 1 }),
    () => client.transactions.execute(id, { op: 'get', collection: 'docs', ids: ['a'] }),
    () => client.transactions.commit(id),
    () => client.transactions.rollback(id),
    () => client.transactions.list(),
    () => client.transactions.resolve(id),
    () => client.transactions.run([{ op: 'get', collection: 'docs', ids: ['a'] }]),
    () => client.conflicts.list({ noise: false, limit: 1 }),
    () => client.conflicts.count(),
    () => client.conflicts.get(id),
    () => client.conflicts.restore(id),
    () => client.conflicts.resolve(id, { metadata: {} }),
    () => client.conflicts.restoreMany({ collection: 'docs', origin: 'n1' }),
    () => client.conflicts.resolveMany({ collection: 'docs' }),
    () => client.clashes.list(),
    () => client.clashes.get('0123456789abcdef'),
    () => client.clashes.resolve('0123456789abcdef', { keep: '1' }),
    () => client.deadLetters.list(),
    () => client.deadLetters.get('n1.1'),
    () => client.deadLetters.replay('n1.1'),
    () => client.deadLetters.discard('n1.1'),
    () => client.replication.lag(),
    () => client.replication.replicas(),
    () => client.replication.addReplica({ name: 'n1', url: 'postgres://nowhere' }),
    () => client.replication.removeReplica('nobody', { lost: true }),
    () => client.replication.resize({ remove: ['nobody'] }),
    () => client.replication.syncReplica('nobody'),
    () => client.replication.schemaChanges(),
    () => client.replication.replicateSchemaChanges({ schemas: ['public'] }),
    () => client.replication.stopSchemaChanges(),
    () => client.replication.throttle(),
    () => client.replication.setThrottle({ bytesPerSecond: null }),
    () => client.replication.verify({ repair: 'none' }),
    () => client.replication.preflight(),
    () => client.cluster.health(),
    () => client.cluster.nodes(),
    () => client.cluster.leader(),
    () => client.cluster.transferLeader({ to: 'nobody' }),
    () => client.cluster.topology({ since: 0, timeoutMs: 0 }),
    () => client.cluster.history({ limit: 1 }),
    () => client.cluster.resumeVoters(),
    () => client.cluster.versions(),
    () => client.cluster.raiseVersion(),
    () => client.cluster.moveToKafka(),
    () => client.cluster.waitForStable({ timeoutMs: 0 }),
    () => client.cluster.addLearner({ name: 'nobody' }),
    () => client.cluster.removeLearner('nobody'),
    () => client.cluster.addWitness({ name: 'n1', url: 'postgres://nowhere' }),
    () => client.cluster.removeWitness('nobody'),
    () => client.cluster.shards('docs'),
    () => client.vectors.replicas('docs', 'a b/c'),
    () => client.cluster.shardOf('docs', 'a b/c'),
    () => client.cluster.moveShard('docs', 0, { from: 'n1', to: 'n2' }),
    () => client.cluster.planRebalance({ by: 'bytes' }),
    () => client.cluster.rebalance(),
    () => client.cluster.rebalanceMode(),
    () => client.cluster.setRebalanceMode(null),
    () => client.cluster.hotShards(),
    () => client.cluster.overview(),
    () => client.cluster.traffic({ rangeMs: 60_000 }),
    () => client.cluster.writer(),
    () => client.cluster.moveWriter({ to: 'nobody' }),
    () => client.cluster.setWriterOrder({ order: ['nobody'] }),
    () => client.cluster.setWriterFailover({ failover: 'move' }),
    () => client.cluster.lateTransactions(),
    () => client.cluster.lateTransaction('1.1'),
    () => client.cluster.dismissLateTransactions({ through: '1.1' }),
    () => client.cluster.writers('docs'),
    () => client.cluster.transferWriters('docs', { to: null }),
    () => client.leases.list({ prefix: 'a/' }),
    () => client.leases.get('a/b'),
    () => client.leases.tryAcquire('a/b'),
    () => client.leases.renew('a/b', '1'),
    () => client.leases.release('a/b', '1'),
    () => client.leases.transfer('a/b', '1', 'nobody'),
    () => client.backups.create({ collections: ['docs'] }),
    () => client.backups.list(),
    () => client.backups.verify('20260101T000000000Z-000000'),
    () => client.backups.restore({ dryRun: true }),
    () => client.backups.schedule(),
    () => client.backups.setSchedule({ everyMs: 86_400_000, keep: { count: 7 } }),
    () => client.backups.deleteSchedule(),
    () => client.tableTopics.list(),
    () => client.tableTopics.set('nobody', {}),
    () => client.tableTopics.delete('nobody'),
    () => client.embedded.nodes(),
    () => client.embedded.links(),
    () => client.embedded.stop('n1'),
    () => client.embedded.start('n1'),
    () => client.embedded.changeLinks({ cut: true }),
    () => client.embedded.catchUp(),
    () => client.embedded.makeConflict({ collection: 'docs', id: 'a', first: {}, second: {} }),
    () => client.jobs.list(),
    () => client.jobs.get(id),
    () => client.jobs.cancel(id),
    () => client.events({ signal: AbortSignal.timeout(50) }).next(),
    () => client.position('docs'),
    () => client.ready(),
    () => client.alive(),
    () => client.access.get(),
    () => client.metrics(),
    () => client.document(),
  ];
  const refused: unknown[] = [];
  for (const call of calls)
    await call().then(ignored, (error: { code: string; status: number }) => refused.push(error.code));
  expect(refused).not.toContain('unknown_field');
  expect(refused).not.toContain('route_not_found');
  const called = proxy.seen.map(({ method, path }) => operationOf(method, path.split('?')[0]!)?.operationId);
  const routes = allOperations.filter((route) => route.client !== null).map((route) => route.id);
  expect(new Set(called)).toEqual(new Set(routes));
});
