/** The same operations as over HTTP, with a plain gRPC client that has only the .proto files. */
import { spawnSync } from 'node:child_process';
import { join } from 'node:path';
import grpc from '@grpc/grpc-js';
import { loadSync } from '@grpc/proto-loader';
import { afterAll, beforeAll, describe, expect, test } from '@jest/globals';
import { eventually } from '#testing/wait.ts';
import { protoFileOf, protoPackage } from '#api/catalog.ts';
import { services } from '#testing/operations.ts';
import { projectRoot } from '#core/platform/config/project-root.ts';
import { run } from '#local-cluster/process.ts';
import { skipped } from '#testing/variables.ts';
import { freshGateway } from '../harness/cluster.ts';
import type { TestGateway } from '../support/gateway-fixture.ts';
import { failure } from '../support/grpc-client.ts';

const definition = loadSync(
  ['vectors', 'collections', 'replication', 'cluster'].map((name) => `pgquorum/v1/${name}.proto`),
  { includeDirs: [join(projectRoot, 'libs/core/proto')], longs: String, defaults: true },
);
const health = loadSync('health/v1/health.proto', {
  includeDirs: [join(projectRoot, 'node_modules/grpc-health-check/proto')],
  enums: String,
});
const reflection = loadSync('grpc/reflection/v1/reflection.proto', {
  includeDirs: [join(projectRoot, 'node_modules/@grpc/reflection/build/proto')],
  keepCase: false,
});

type Answer = Record<string, unknown>;

let gateway: TestGateway;
const clients: grpc.Client[] = [];

beforeAll(async () => {
  gateway = await freshGateway({ env: { PGQUORUM_API_KEYS: 'the-key' } });
});

afterAll(async () => {
  for (const client of clients) client.close();
  await gateway[Symbol.asyncDispose]();
});

const address = () => `127.0.0.1:${gateway.gateway.grpcPort}`;

interface CallOptions {
  readonly key?: string | null;
  readonly deadlineMs?: number;
  readonly cancelAfterMs?: number;
}

function call(path: string, request: object, options: CallOptions = {}): Promise<Answer> {
  const [service, name] = path.split('/') as [string, string];
  const method = ({ ...definition, ...health } as Record<string, grpc.ServiceDefinition>)[service]![name]!;
  const client = new grpc.Client(address(), grpc.credentials.createInsecure());
  clients.push(client);
  const metadata = new grpc.Metadata();
  if (options.key !== null) metadata.set('authorization', `Bearer ${options.key ?? 'the-key'}`);
  return new Promise((resolve, reject) => {
    const sent = client.makeUnaryRequest(
      method.path,
      method.requestSerialize,
      method.responseDeserialize,
      request,
      metadata,
      { deadline: Date.now() + (options.deadlineMs ?? 20_000) },
      (error, response) => (error === null ? resolve(response as Answer) : reject(error as Error)),
    );
    if (options.cancelAfterMs !== undefined) setTimeout(() => sent.cancel(), options.cancelAfterMs);
  });
}

const f32le = (...numbers: number[]) => Buffer.from(new Float32Array(numbers).buffer);

test('a collection and its vectors are made, read, found and deleted', async () => {
  const put = () =>
    call('pgquorum.v1.Collections/Put', { name: 'docs', definition: { dimension: 3, metric: 'l2' } });
  expect(await put()).toMatchObject({
    created: true,
    collection: { name: 'docs', definition: { dimension: 3, metric: 'l2', vectorType: 'vector' } },
  });
  expect(await put()).toMatchObject({ created: false });
  expect(await call('pgquorum.v1.Collections/List', {})).toMatchObject({ items: [{ name: 'docs' }] });
  const written = await call('pgquorum.v1.Vectors/Upsert', {
    collection: 'docs',
    vectors: [
      { id: 'a', embedding: { f32le: f32le(1, 2, 3) }, metadataJson: '{"n": 12345678901234567891}' },
      { id: 'b', embedding: { values: [4, 5, 6] } },
      { id: 'c' },
      { id: 'd', embedding: { values: [1] } },
    ],
  });
  expect(written).toMatchObject({
    consistency: 'quorum',
    results: [
      {
        id: 'a',
        version: { hlc: expect.stringMatching(/^\d{15,}$/), clock: { counters: expect.any(Object) } },
        acks: { 0: expect.any(String), 1: expect.any(String) },
      },
      { id: 'b' },
      { id: 'c' },
      { id: 'd', error: { code: 'dimension_mismatch' } },
    ],
  });
  const read = await call('pgquorum.v1.Vectors/Get', { collection: 'docs', ids: ['a', 'c', 'nothing'] });
  expect(read).toMatchObject({
    results: [
      { id: 'a', embedding: { f32le: f32le(1, 2, 3) }, metadataJson: '{"n": 12345678901234567891}' },
      { id: 'c' },
      { error: { code: 'vector_not_found' } },
    ],
  });
  expect(
    (await gateway.send('GET', '/v1/collections/docs/vectors/b', { headers: { 'x-api-key': 'the-key' } }))
      .body,
  ).toMatchObject({ embedding: [4, 5, 6] });
  for (const node of [0, 1, 2])
    await gateway.sql(
      node,
      `insert into docs (id, embedding, metadata) values ('here', '[1,2,3]', '{"k": 1}') on conflict (id) do nothing`,
    );
  expect(
    await call('pgquorum.v1.Vectors/Search', {
      collection: 'docs',
      embedding: { values: [1, 2, 3] },
      k: 1,
      filterJson: '{"k": {"$gte": 1}}',
      include: ['embedding', 'metadata', 'version'],
    }),
  ).toMatchObject({
    matches: [
      {
        id: 'here',
        distance: 0,
        score: 1,
        embedding: { f32le: f32le(1, 2, 3) },
        metadataJson: '{"k": 1}',
        version: { counter: expect.any(String) },
      },
    ],
    shardsTotal: 64,
  });
  expect(
    await call('pgquorum.v1.Vectors/Delete', { collection: 'docs', ids: ['a', 'nothing'] }),
  ).toMatchObject({ results: [{ id: 'a' }, { error: { code: 'vector_not_found' } }] });
});

test('a collection has a level of its own, which can be changed', async () => {
  const levelled = (consistency?: string) =>
    call('pgquorum.v1.Collections/Put', { name: 'levelled', definition: { dimension: 3, consistency } });
  expect(await levelled('all')).toMatchObject({
    created: true,
    collection: { definition: { consistency: 'all' } },
  });
  expect(await levelled('all')).toMatchObject({ created: false });
  expect(await failure(levelled())).toMatchObject({ reason: 'collection_exists' });
  const change = (consistency: string) =>
    call('pgquorum.v1.Collections/Change', { name: 'levelled', consistency });
  expect(await change('quorum')).toMatchObject({ definition: { consistency: 'quorum' } });
  expect(await call('pgquorum.v1.Collections/Get', { name: 'levelled' })).toMatchObject({
    definition: { consistency: 'quorum' },
  });
  expect(await failure(change('most'))).toMatchObject({ reason: 'invalid_request' });
});

test('errors carry their code', async () => {
  expect(
    await failure(call('pgquorum.v1.Vectors/Upsert', { collection: 'nothing', vectors: [{ id: 'a' }] })),
  ).toEqual({ status: 'NOT_FOUND', reason: 'collection_not_found', domain: 'pgquorum', receipts: [] });
  expect(
    await failure(
      call('pgquorum.v1.Vectors/Upsert', {
        collection: 'docs',
        vectors: [{ id: 'a', embedding: { f32le: f32le(1, NaN, 3) } }],
      }),
    ),
  ).toMatchObject({ status: 'INVALID_ARGUMENT', reason: 'invalid_vector' });
  expect(
    await failure(
      call('pgquorum.v1.Vectors/Upsert', { collection: 'docs', vectors: [{ id: 'a', metadataJson: '{' }] }),
    ),
  ).toMatchObject({ reason: 'invalid_request' });
  expect(
    await failure(call('pgquorum.v1.Vectors/Upsert', { collection: 'docs', vectors: [{}] })),
  ).toMatchObject({ reason: 'invalid_key' });
  expect(
    await failure(
      call('pgquorum.v1.Vectors/Upsert', {
        collection: 'docs',
        vectors: [{ id: 'a' }],
        options: { consistency: 'most' },
      }),
    ),
  ).toMatchObject({ status: 'INVALID_ARGUMENT', reason: 'invalid_request' });
  expect(
    await failure(call('pgquorum.v1.Collections/Put', { name: 'docs', definition: { dimension: 4 } })),
  ).toMatchObject({ status: 'ALREADY_EXISTS', reason: 'collection_exists' });
  expect(await failure(call('pgquorum.v1.Replication/GetConflict', { id: 'x' }))).toMatchObject({
    status: 'NOT_FOUND',
    reason: 'conflict_not_found',
  });
});

test('an idempotency key counts here too', async () => {
  const write = (value: number) =>
    call('pgquorum.v1.Vectors/Upsert', {
      collection: 'docs',
      vectors: [{ id: 'keyed', embedding: { values: [value, 1, 1] } }],
      // At `quorum`, another node may confirm the repeat, and the answers would differ in that.
      options: { idempotencyKey: 'k', consistency: 'one' },
    });
  expect(await write(1)).toEqual(await write(1));
  expect(await failure(write(2))).toMatchObject({
    status: 'ALREADY_EXISTS',
    reason: 'idempotency_key_reused',
  });
});

test('every service needs the key, health does not', async () => {
  for (const path of [
    'pgquorum.v1.Vectors/Get',
    'pgquorum.v1.Collections/List',
    'pgquorum.v1.Cluster/ListNodes',
    'pgquorum.v1.Replication/Lag',
  ]) {
    expect(await failure(call(path, {}, { key: null }))).toMatchObject({
      status: 'UNAUTHENTICATED',
      reason: 'unauthenticated',
    });
    expect(await failure(call(path, {}, { key: 'wrong' }))).toMatchObject({ status: 'UNAUTHENTICATED' });
  }
  expect(await call('grpc.health.v1.Health/Check', {}, { key: null })).toMatchObject({ status: 'SERVING' });
  expect(
    await call('grpc.health.v1.Health/Check', { service: 'pgquorum.v1.Vectors' }, { key: null }),
  ).toMatchObject({ status: 'SERVING' });
});

test('a deadline and a cancellation end a write that waits', async () => {
  const { results } = (await call('pgquorum.v1.Vectors/Upsert', {
    collection: 'docs',
    vectors: [{ id: 'locked' }],
  })) as { results: { coordinator: string }[] };
  const node = gateway.nodes.findIndex((candidate) => candidate.name === results[0]!.coordinator);
  const { default: pg } = await import('pg');
  const holder = new pg.Client(gateway.nodes[node]!.url);
  await holder.connect();
  try {
    await holder.query(`begin; select from docs where id = 'locked' for update`);
    const write = (options: CallOptions) =>
      call(
        'pgquorum.v1.Vectors/Upsert',
        { collection: 'docs', vectors: [{ id: 'locked', embedding: { values: [9, 9, 9] } }] },
        options,
      );
    await expect(write({ deadlineMs: 300 })).rejects.toMatchObject({ code: grpc.status.DEADLINE_EXCEEDED });
    await expect(write({ cancelAfterMs: 200 })).rejects.toMatchObject({ code: grpc.status.CANCELLED });
    const waiting = () =>
      gateway.sql(
        node,
        `select application_name, wait_event, (now() - query_start)::text as age, query from pg_stat_activity
          where datname = current_database() and wait_event_type = 'Lock'`,
      );
    const deadline = Date.now() + 5000;
    while ((await waiting()).length > 0 && Date.now() < deadline)
      await new Promise((resolve) => setTimeout(resolve, 20));
    expect(await waiting()).toEqual([]);
  } finally {
    await holder.end();
  }
  expect(await call('pgquorum.v1.Vectors/Get', { collection: 'docs', ids: ['locked'] })).toMatchObject({
    results: [{ id: 'locked', embedding: null }],
  });
});

test('a call that is cancelled while it runs gives back its slot', async () => {
  const { default: pg } = await import('pg');
  const blockers = gateway.nodes.map(({ url }) => new pg.Client(url));
  try {
    for (const blocker of blockers) await (await blocker.connect()).query('begin; lock table docs');
    const counting = call('pgquorum.v1.Vectors/Count', { collection: 'docs' }, { cancelAfterMs: 500 });
    await expect(counting).rejects.toMatchObject({ code: grpc.status.CANCELLED });
  } finally {
    await Promise.all(blockers.map((blocker) => blocker.end()));
  }
  await eventually('only the request for the metrics runs', async () => {
    const metrics = await fetch(`http://127.0.0.1:${gateway.gateway.httpPort}/metrics`, {
      headers: { 'x-api-key': 'the-key' },
    });
    expect(await metrics.text()).toMatch(/^pgquorum_requests\{state="running".*\} 1$/m);
    return true;
  });
});

test('nodes, health, lag, replicas and conflicts are reported', async () => {
  expect(await call('pgquorum.v1.Cluster/ListNodes', {})).toMatchObject({
    items: [{ id: 'n1', number: 1, zone: 'z1' }, { id: 'n2' }, { id: 'n3' }],
  });
  expect(await call('pgquorum.v1.Cluster/GetHealth', {})).toMatchObject({ totalNodes: 3 });
  expect(((await call('pgquorum.v1.Replication/Lag', {})) as { edges: object[] }).edges).toHaveLength(6);
  expect(
    ((await call('pgquorum.v1.Replication/ListReplicas', {})) as { items: object[] }).items,
  ).toHaveLength(3);
  expect(await call('pgquorum.v1.Replication/ListConflicts', {})).toMatchObject({
    items: [],
    nextCursor: '',
  });
});

function listServices(key: string | null): Promise<string[]> {
  const service = (reflection as unknown as Record<string, grpc.ServiceDefinition>)[
    'grpc.reflection.v1.ServerReflection'
  ]!;
  const method = service['ServerReflectionInfo']!;
  const client = new grpc.Client(address(), grpc.credentials.createInsecure());
  clients.push(client);
  const metadata = new grpc.Metadata();
  if (key !== null) metadata.set('x-api-key', key);
  const stream = client.makeBidiStreamRequest(
    method.path,
    method.requestSerialize,
    method.responseDeserialize,
    metadata,
  );
  return new Promise((resolve, reject) => {
    stream.on('data', (answer: { listServicesResponse: { service: { name: string }[] } }) => {
      resolve(answer.listServicesResponse.service.map((listedService) => listedService.name));
      stream.end();
    });
    stream.on('error', reject);
    stream.write({ listServices: '*' });
  });
}

test('reflection names the services to those who have a key', async () => {
  expect(await listServices('the-key')).toEqual(
    expect.arrayContaining([
      'pgquorum.v1.Vectors',
      'pgquorum.v1.Collections',
      'pgquorum.v1.Replication',
      'pgquorum.v1.Cluster',
    ]),
  );
  expect(await failure(listServices(null))).toMatchObject({
    status: 'UNAUTHENTICATED',
    reason: 'unauthenticated',
  });
});

/** Whether grpcurl can be used. If not, the tests below are skipped, and scripts/test.mjs reports that. */
const available = !skipped.has('grpcurl') && spawnSync('grpcurl', ['-version']).status === 0;

(available ? describe : describe.skip)('grpcurl, by reflection alone,', () => {
  const names = ['grpc.health.v1.Health', ...services.map((name) => `${protoPackage}.${name}`)].toSorted();
  const attempt = (options: readonly string[], ...words: string[]) =>
    run('grpcurl', ['-plaintext', '-H', 'x-api-key: the-key', ...options, address(), ...words]);

  async function grpcurl(options: readonly string[], ...words: string[]): Promise<string> {
    const { code, stdout, stderr } = await attempt(options, ...words);
    expect({ code, stderr }).toEqual({ code: 0, stderr: '' });
    return stdout.trim();
  }

  const send = async (method: string, request: object): Promise<unknown> =>
    JSON.parse(await grpcurl(['-d', JSON.stringify(request)], method));

  test('lists every service', async () => {
    expect((await grpcurl([], 'list')).split('\n')).toEqual(names);
  });

  test('describes services and messages as the .proto files do', async () => {
    const files = [
      ...['libs/core/proto', 'node_modules/grpc-health-check/proto'].flatMap((folder) => [
        '-import-path',
        join(projectRoot, folder),
      ]),
      ...['health/v1/health.proto', ...services.map(protoFileOf)].flatMap((file) => ['-proto', file]),
    ];
    // These messages have maps, optional fields, a oneof and comments.
    const messages = ['PatchRequest', 'SearchRequest', 'Embedding'].map((name) => `${protoPackage}.${name}`);
    for (const symbol of [...names, ...messages])
      expect(await grpcurl([], 'describe', symbol)).toBe(await grpcurl(files, 'describe', symbol));
  });

  /** The call that is expected to fail. A valid call of the Leases service would need replicators. */
  const refused = 'pgquorum.v1.Leases/Get';

  test('calls every service', async () => {
    const collection = 'reflected';
    await send('pgquorum.v1.Collections/Put', { name: collection, definition: { dimension: 2 } });
    const vectors = [{ id: 'a', embedding: { values: [1, 0] }, metadata_json: '{"n":1}' }];
    const operations = [{ op: 'upsert', collection, vectors }];
    const calls: [string, object, object][] = [
      ['grpc.health.v1.Health/Check', {}, { status: 'SERVING' }],
      ['pgquorum.v1.Collections/Get', { name: collection }, { name: collection }],
      // Beyond `one`, a commit waits for replicators.
      [
        'pgquorum.v1.Transactions/Run',
        { operations, consistency: 'one' },
        { tokens: { [collection]: expect.any(String) } },
      ],
      ['pgquorum.v1.Vectors/Get', { collection, ids: ['a'] }, { results: [{ id: 'a' }] }],
      ['pgquorum.v1.Replication/ListReplicas', {}, { items: expect.any(Array) }],
      ['pgquorum.v1.Cluster/ListNodes', {}, { items: expect.any(Array) }],
      ['pgquorum.v1.Backups/GetBackupSchedule', {}, {}],
    ];
    const called = [refused, ...calls.map(([method]) => method)];
    expect(called.map((method) => method.split('/')[0]!).toSorted()).toEqual(names);
    for (const [method, request, answer] of calls) expect(await send(method, request)).toMatchObject(answer);
  });

  test('shows the code of an error', async () => {
    const { stderr } = await attempt(['-d', '{"resource": ""}'], refused);
    expect(stderr).toContain('"reason": "invalid_request"');
  });
});
