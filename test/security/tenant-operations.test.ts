/**
 * The boundary between tenants. The same calls go to a collection with tenants, as the tenant acme, and to a collection
 * that has only acme's rows. The answers must be the same, and the rows of the other tenants must not change.
 */
import { afterAll, beforeAll, describe, expect, test } from '@jest/globals';
import { SignJWT } from 'jose';
import { allOperations } from '#testing/operations.ts';
import type { Operation } from '#api/operation.ts';
import { batchRows } from '#core/rows/changer.pg.ts';
import { windowKeys } from '#core/rows/page.pg.ts';
import { digestOf } from '#core/platform/access/api-key.ts';
import { readCollection } from '#core/tables/catalog.pg.ts';
import { tenantStatement } from '#features/search/queries/tenant-sql.ts';
import { eventually } from '#testing/wait.ts';
import { PgquorumClient, type PgquorumError, type StartedJob } from '../../libs/client/index.ts';
import { listen } from '../changelog/change-listener.ts';
import { jsonOfCli } from '../cli/run.ts';
import { allOf } from '../features/import-export/line-client.ts';
import { shardedCluster, type ShardedCluster } from '../shards/sharded.ts';
import { failure, GrpcClient } from '../support/grpc-client.ts';
import type { routes } from '../../libs/client/calls.ts';

const secret = 'a secret that is long enough for HS256';
/** Tenants whose keys sort right before and after the keys of acme. */
const neighbours = ['acm', 'acme.x', 'acme0', 'Acme'];
const grantsOf = {
  root: '*',
  acme: '*;tenant=acme',
  acm: '*;tenant=acm',
  reader: 'vectors:read@docs;tenant=acme',
};
const all = { consistency: 'all', timeoutMs: 120_000 } as const;

let cluster: ShardedCluster;
let url: string;
let root: PgquorumClient;
let acme: PgquorumClient;
let acm: PgquorumClient;

const clientOf = (apiKey: string, tenant?: string) =>
  new PgquorumClient({ url, apiKey, tenant, deadlineMs: 240_000 });
const grpcOf = (key: string) => new GrpcClient(cluster.gateway.gateway.grpcPort, key);
const sql = async (text: string, node = 0) =>
  (await cluster.clients[node]!.query<Record<string, unknown>>(text)).rows;
const codeOf = (call: Promise<unknown>): Promise<string> =>
  call.then(
    () => 'ok',
    (error: PgquorumError) => error.code,
  );
const row = (id: string, n: number, more: object = {}) => ({
  id,
  embedding: [n, 1],
  metadata: { n, ...more },
});
const create = (name: string, more: object = {}) =>
  root.collections.put(name, {
    dimension: 2,
    metric: 'l2',
    shards: 4,
    consistency: 'all',
    tenant: { field: 'org' },
    ...more,
  });

beforeAll(async () => {
  const keys = Object.entries(grantsOf).map(
    ([name, grants]) => `${name}=sha256:${digestOf(name).toString('hex')}:${grants}`,
  );
  cluster = await shardedCluster({
    count: 3,
    env: {
      PGQUORUM_API_KEYS: keys.join(','),
      PGQUORUM_JWT_SECRET: secret,
      PGQUORUM_CONSISTENCY_LEVEL: 'all',
    },
  });
  url = `http://127.0.0.1:${cluster.gateway.gateway.httpPort}`;
  root = clientOf('root');
  acme = clientOf('acme');
  acm = clientOf('acm');
  const textSearch = { field: 'text' };
  await create('docs', { replicationFactor: 2, textSearch });
  await create('alone', { textSearch, tenant: undefined });
  await create('shared', { conflicts: { strategy: 'crdt', crdt: { views: 'g-counter' } } });
  await sql(
    `create table papers (org varchar(20), id text, embedding vector(2), metadata jsonb, primary key (org, id))`,
  );
  await root.jobs.wait(
    await root.collections.attach('papers', {
      table: 'public.papers',
      metric: 'l2',
      shards: 4,
      tenant: { column: 'org' },
    }),
  );
  await root.collections.change('papers', { textSearch });
  const ids = ['a', 'b', 'c', 'd', 'e', 'theirs', 'acme/a'];
  for (const name of ['docs', 'papers'])
    for (const tenant of neighbours)
      await clientOf('root', tenant).vectors.upsert(
        name,
        ids.map((id, n) => row(id, n, { text: 'red secret' })),
        all,
      );
});

afterAll(async () => cluster?.[Symbol.asyncDispose]());

/** Fields of a response that may differ between two collections with the same rows. */
const incidental =
  /^(version|token|node|nodes|acks|coordinator|requestId|org|shard|nextCursor|rate|secondsLeft)$/;

function comparable(value: unknown): unknown {
  if (Array.isArray(value)) return value.map(comparable);
  if (typeof value === 'string') return value.replaceAll(/ of (docs|papers|alone)/g, '');
  if (typeof value !== 'object' || value === null) return value;
  return Object.fromEntries(
    Object.entries(value).flatMap(([name, inner]) => {
      if (incidental.test(name)) return [];
      return [[name, comparable(name === 'metadataJson' && inner ? JSON.parse(inner as string) : inner)]];
    }),
  );
}

const outcome = (call: Promise<unknown>): Promise<unknown> =>
  call.catch(({ code, message }: PgquorumError) => ({ code, message: message.replace(/ \(request .*/, '') }));

type Step = (client: PgquorumClient, name: string) => Promise<unknown>;

/** The steps run in this order. */
const steps: Partial<Record<keyof typeof routes, Step>> = {
  upsertVectors: ({ vectors }, name) =>
    vectors.upsert(name, [
      ...['a', 'b', 'c', 'd', 'acme/a', '../acm/a', '","a'].map((id, n) => row(id, n, { text: 'red' })),
      { id: 'acme/wrong', embedding: [1] },
    ]),
  importVectors: async ({ vectors }, name) =>
    (await allOf(vectors.import(name, [row('e', 7), row('f', 8), { id: 'g', embedding: [1] }]))).at(-1),
  getVector: ({ vectors }, name) =>
    Promise.all(['a', 'acme/a', 'theirs', 'acm/a'].map((id) => outcome(vectors.get(name, id)))),
  getVectors: ({ vectors }, name) => vectors.getAll(name, ['b', 'theirs', '../acm/a', '","a', ''], all),
  patchVector: ({ vectors }, name) =>
    Promise.all(['a', 'theirs'].map((id) => outcome(vectors.patch(name, id, { metadata: { seen: true } })))),
  listVectors: ({ vectors }, name) =>
    Promise.all(
      [undefined, { $or: [{ text: 'red secret' }, { n: 1 }] }, { $not: { n: 1 } }].map(async (filter) =>
        sorted(await allOf(vectors.all(name, { filter, limit: 2 }))),
      ),
    ),
  countVectors: ({ vectors }, name) =>
    Promise.all(
      [{}, { n: 1 }, { $tenant: 'acm' }, { $or: [{ $tenant: 'acm' }] }].map((filter) =>
        outcome(vectors.count(name, { filter })),
      ),
    ),
  countFacets: ({ vectors }, name) =>
    Promise.all(
      [
        { fields: ['text', 'n'] },
        { fields: ['n'], filter: { $tenant: 'acm' } },
        { fields: ['$id'] },
        { fields: ['$tenant'] },
      ].map((request) => outcome(vectors.facets(name, request))),
    ),
  getCollection: async ({ collections }, name) => (await collections.get(name)).rows,
  exportVectors: async ({ vectors }, name) => {
    const rows = await allOf(vectors.export(name));
    expect(await allOf(vectors.export(name, { after: rows[2]!.id }))).toEqual(rows.slice(3));
    return [sorted(rows), await allOf(vectors.export(name, { filter: { n: 2 } }))];
  },
  search: ({ vectors }, name) =>
    Promise.all(
      [
        { embedding: [5.1, 1], k: 100 },
        { embedding: [5.1, 1], k: 3, exact: true },
        { embedding: [5.1, 1], filter: { n: { $lt: 3 } } },
        { id: 'a', k: 2 },
        { id: 'theirs' },
        { embedding: [5.1, 1], filter: { $id: { $in: ['a', 'acme/a', 'theirs', 'acm/a'] } } },
        { embedding: [5.1, 1], filter: { $or: [{ $id: { $gt: 'd' } }, { $id: { $lte: 'a' } }] } },
        { embedding: [5.1, 1], k: 2, offset: 1, groupBy: { field: 'text', size: 2 } },
        { text: 'red secret' },
        { text: 'secret' },
        { text: 'red', embedding: [0, 1] },
        { embedding: [0, 1], filter: { $tenant: 'acm' } },
      ].map((search) => outcome(vectors.search(name, search).then(({ matches }) => matches))),
    ),
  searchBatch: async ({ vectors }, name) =>
    (await vectors.searchAll(name, [{ id: 'a', k: 2 }, { id: 'theirs' }])).map((result) =>
      'matches' in result ? result.matches : result,
    ),
  runTransaction: async ({ transactions }, collection) => [
    (
      await transactions.run([
        { op: 'check', collection, id: 'theirs', exists: false },
        { op: 'check', collection, id: 'a', filter: { seen: true } },
        { op: 'upsert', collection, vectors: [row('t', 9)] },
        { op: 'patch', collection, id: 'b', metadata: { seen: true } },
        { op: 'get', collection, ids: ['t', 'theirs'] },
        { op: 'delete', collection, ids: ['t', 'theirs'] },
      ])
    ).results,
    await outcome(transactions.run([{ op: 'check', collection, id: 'theirs', exists: true }])),
  ],
  executeInTransaction: (client, name) =>
    client.transaction(async (transaction) => [
      await transaction.getForUpdate(name, ['c', 'theirs']),
      await transaction.deleteWhere(name, { filter: { n: 2 } }),
    ]),
  patchVectors: ({ vectors }, name) => vectors.patchWhere(name, { all: true, metadata: { patched: 1 } }),
  deleteVector: ({ vectors }, name) =>
    Promise.all(['a', 'theirs'].map((id) => outcome(vectors.delete(name, id)))),
  deleteVectors: async ({ vectors }, name) => [
    await vectors.deleteAll(name, ['b', 'theirs', 'acm/a']),
    await outcome(vectors.deleteWhere(name, { filter: {} })),
    await vectors.deleteWhere(name, { filter: { n: 3 } }),
    await vectors.deleteWhere(name, { all: true }),
  ],
};

const sorted = <T extends { id: string }>(rows: readonly T[]): T[] =>
  rows.toSorted((a, b) => (a.id < b.id ? -1 : 1));

async function overGrpc(key: string, collection: string, tenant?: string): Promise<unknown[]> {
  using grpc = tenant === undefined ? grpcOf(key) : grpcOf(key).with('pgquorum-tenant', tenant);
  const call = (name: string, request: object) =>
    grpc.call('Vectors', name, { collection, ...request }, 120_000);
  const item = (id: string, n: number) => ({ id, embedding: { values: [n, 1] } });
  const importing = grpc.exchange('Vectors', 'Import').end({ collection, vectors: [item('c', 3)] });
  const answers = [
    (await allOf(importing)).at(-1),
    await call('Upsert', { vectors: [item('a', 1), item('b', 2)] }),
    await call('Patch', { id: 'a', metadataJson: '{"n":1}' }),
    await call('PatchWhere', { filterJson: '{"n":1}', metadataJson: '{"m":1}' }),
    await call('Get', { ids: ['a', 'theirs'] }),
    await call('List', {}),
    await call('Count', {}),
    (await call('Search', { embedding: { values: [0, 1] } }))['matches'],
    await call('SearchBatch', { searches: [{ id: 'theirs' }] }),
    await allOf(grpc.stream('Vectors', 'Export', { collection, filterJson: '{"n":1}' })),
    (
      await grpc.call('Transactions', 'Run', {
        operations: [{ op: 'get', collection, ids: ['b', 'theirs'] }],
      })
    )['results'],
    await call('Delete', { ids: ['a', 'theirs'] }),
    await call('Delete', { all: true }),
  ];
  return answers.map(comparable);
}

describe('a tenant gets the answers of a collection of its own, and changes no other rows,', () => {
  const expected = new Map<string, unknown>();
  const others = async (name: string) => {
    const rows = await allOf(root.vectors.all(name, { include: ['metadata', 'embedding', 'version'] }));
    return rows.filter(({ id }) => !/^(acme\/|\["acme",)/.test(id));
  };

  beforeAll(async () => {
    for (const [id, step] of Object.entries(steps)) expected.set(id, comparable(await step(root, 'alone')));
    expected.set('grpc', await overGrpc('root', 'alone'));
  });

  test.each([
    ['with a bound key', 'docs', 'acme', undefined],
    ['with the header, in an attached table', 'papers', 'root', 'acme'],
  ])('%s', async (_, name, key, tenant) => {
    const before = await others(name);
    expect(before).toHaveLength(28);
    for (const [id, step] of Object.entries(steps))
      expect({ [id]: comparable(await step(clientOf(key, tenant), name)) }).toEqual({
        [id]: expected.get(id),
      });
    expect(await overGrpc(key, name, tenant)).toEqual(expected.get('grpc'));
    expect(await others(name)).toEqual(before);
  });
});

describe('the catalog', () => {
  /** Operations that are not in `steps`. The tests below cover them, and test/api/mcp.test.ts covers the last two. */
  const further = `listCollections listCollectionSizes beginTransaction commitTransaction rollbackTransaction
    listConflicts countConflicts restoreConflicts resolveConflicts getConflict restoreConflict resolveConflict
    putDocument listDocuments deleteDocument
    streamChanges getJob getDocument callMcp listenToMcp`.split(/\s+/);
  const nowhere = '00000000-0000-4000-8000-000000000000';

  async function overHttp({ method, path }: Operation, collection: string): Promise<unknown> {
    const filled = path.replace(/\{(collection|name)\}/, collection).replaceAll(/\{\w+\}/g, nowhere);
    const body = method === 'get' ? undefined : '{"ids":["a"],"vectors":[]}';
    const headers = { 'x-api-key': 'acme', 'content-type': 'application/json' };
    return (await fetch(url + filled, { method: method.toUpperCase(), headers, body })).json();
  }

  test('has no operation for tenants without a test here', () => {
    const served = allOperations.filter(({ tenants }) => tenants === true).map(({ id }) => id);
    expect(served.toSorted()).toEqual([...Object.keys(steps), ...further].toSorted());
  });

  test('refuses a tenant every other operation, whatever its grants are', async () => {
    using grpc = grpcOf('acme');
    const { operations, tenant } = await acme.access.get();
    expect(tenant).toBe('acme');
    for (const operation of allOperations.filter(({ tenants, needs }) => !tenants && needs !== 'no key')) {
      const { id, rpc, ownMessages } = operation;
      const detail = `tenant acme: ${id} is not an operation for tenants`;
      expect(operations).not.toContain(id);
      // These routes exist only in the gateway of a local cluster.
      if (operation.path.startsWith('/v1/embedded/')) continue;
      expect(await overHttp(operation, 'docs')).toMatchObject({ code: 'permission_denied', detail });
      if (rpc === undefined) continue;
      const [service, name] = rpc.split('/') as [string, string];
      const call = ownMessages?.response.startsWith('stream ')
        ? allOf(grpc.stream(service, name, {}))
        : grpc.call(service, name, {});
      await expect(call).rejects.toMatchObject({ details: expect.stringContaining(detail) });
    }
  });

  test('refuses a tenant every collection without tenants', async () => {
    await root.vectors.upsert('alone', [row('acme/a', 1)]);
    for (const step of Object.values(steps))
      expect(JSON.stringify(await outcome(step(acme, 'alone')))).toContain('collection alone has no tenants');
    expect(await codeOf(acme.position('alone'))).toBe('permission_denied');
    expect(await codeOf(acme.conflicts.list({ collection: 'alone' }))).toBe('permission_denied');
  });
});

test('a tenant sees only collections with tenants, without their sizes and split points', async () => {
  await create('ranges', { shards: 2, partitioning: { type: 'range', splitPoints: ['globex/'] } });
  const listed = await acme.collections.list();
  const sized = await acme.collections.sizes();
  expect(listed.map(({ name }) => name)).toEqual(['docs', 'papers', 'ranges', 'shared']);
  expect(sized.map(({ name, size }) => [name, size])).toEqual(listed.map(({ name }) => [name, undefined]));
  expect(JSON.stringify([listed, sized, await acme.collections.get('ranges')])).not.toContain('globex');
  expect(await acme.collections.get('docs')).toMatchObject({ rows: 0, bytes: 0 });
  expect((await clientOf('reader').collections.list()).map(({ name }) => name)).toEqual(['docs']);
  expect(await codeOf(clientOf('reader').vectors.upsert('docs', [row('a', 1)]))).toBe('permission_denied');
});

test('two tenants have their own documents of one source, and only a tenant has documents', async () => {
  const source = 'acm/a.md';
  await acm.documents.put('docs', { source, text: '# a\n\nsecret\n\n# b\n\nsecret' });
  await acm.documents.put('docs', { source: 'theirs', text: 'secret' });
  expect(await acme.documents.put('docs', { source, text: 'mine' })).toMatchObject({
    written: 1,
    removed: 0,
  });
  await acme.documents.put('docs', { source: 'b', text: 'mine' });
  expect(await allOf(acme.documents.all('docs', { limit: 1 }))).toEqual([
    { source, passages: 1 },
    { source: 'b', passages: 1 },
  ]);
  expect(await codeOf(root.documents.put('docs', { source, text: '' }))).toBe('invalid_request');
  expect(await codeOf(acme.documents.list('alone'))).toBe('permission_denied');
  expect(await codeOf(acme.documents.list('papers'))).toBe('not_supported');
  expect(await codeOf(clientOf('reader').documents.delete('docs', { source }))).toBe('permission_denied');
  const removed = [];
  for (const { documents } of [acme, acm])
    for (const name of [source, 'theirs', 'b'])
      removed.push((await documents.delete('docs', { source: name })).removed);
  expect(removed).toEqual([1, 0, 1, 2, 1, 0]);
});

test('a caller acts as the tenant of its key or JWT, and no header changes that', async () => {
  const jwtOf = (pgquorum: unknown) =>
    new SignJWT({ pgquorum })
      .setProtectedHeader({ alg: 'HS256' })
      .setSubject('ann')
      .setExpirationTime('1h')
      .sign(Buffer.from(secret));
  const count = (key: string, tenant?: string) =>
    clientOf(key, tenant)
      .vectors.count('docs')
      .then(
        ({ count: rows }) => rows,
        ({ code }: PgquorumError) => code,
      );
  const jwt = await jwtOf({ capabilities: ['vectors:read'], tenant: 'acm' });
  expect([await count(jwt), await count(jwt, 'acm'), await count(jwt, 'acme')]).toEqual([
    7,
    7,
    'permission_denied',
  ]);
  expect([await count('acme', 'acm'), await count('root')]).toEqual(['permission_denied', 28]);
  for (const wrong of ['', 'acm/a', 'acm, acme', 'a'.repeat(129)])
    expect(await count('root', wrong)).toBe('invalid_request');
  using twice = grpcOf('root').with('pgquorum-tenant', 'acm').with('pgquorum-tenant', 'acme');
  expect(await failure(twice.call('Vectors', 'Count', { collection: 'docs' }))).toMatchObject({
    reason: 'invalid_request',
  });
  const env = { PGQUORUM_URL: url, PGQUORUM_API_KEY: 'root' };
  expect(await jsonOfCli(['rows', 'count', 'docs', '--tenant', 'acm'], { env })).toEqual({ count: 7 });
});

test('the metadata always names the tenant of the id, whoever writes', async () => {
  await acme.vectors.upsert('shared', [{ id: 'm', embedding: [1, 1] }]);
  await root.vectors.upsert('shared', [row('acm/m', 2)]);
  expect(await sql(`select id, metadata from shared order by id`)).toEqual([
    { id: 'acm/m', metadata: { org: 'acm', n: 2 } },
    { id: 'acme/m', metadata: { org: 'acme' } },
  ]);
  for (const org of ['acm', null, ['acme']]) {
    const metadata = { org };
    const refused = [
      acme.vectors.upsert('shared', [row('m', 1, metadata)]),
      acme.vectors.patch('shared', 'm', { metadata }),
      acme.vectors.patchWhere('shared', { all: true, metadata }),
      root.vectors.patch('shared', 'acme/m', { metadata }),
      root.vectors.patchWhere('shared', { all: true, metadata }),
      acme.transactions.run([{ op: 'patch', collection: 'shared', id: 'm', metadata }]),
    ];
    expect(new Set(await Promise.all(refused.map(codeOf)))).toEqual(new Set(['invalid_metadata']));
  }
  expect(await codeOf(root.vectors.upsert('shared', [row('m', 1, { org: 'acme' })]))).toBe('invalid_key');
  expect(await codeOf(acme.vectors.upsert('shared', [row('m'.repeat(510), 1)]))).toBe('invalid_key');
  for (const node of cluster.nodes.keys())
    for (const change of [
      `metadata = '{}'`,
      `metadata = '{"org":"acm"}'`,
      `id = 'acm/z'`,
      `id = 'acme'`,
      `id = 'acme/'`,
    ])
      await expect(sql(`update shared set ${change} where id = 'acme/m'`, node)).rejects.toMatchObject({
        code: '23514',
      });
});

test('counters, idempotency keys and transactions of one caller are apart for each tenant', async () => {
  const first = clientOf('root', 'acme');
  const second = clientOf('root', 'acm');
  for (const [client, increment] of [
    [first, 1],
    [second, 5],
    [first, 1],
  ] as const)
    await client.vectors.patch('shared', 'm', { crdt: { views: { increment } } }, { idempotencyKey: 'same' });
  const views = async ({ vectors }: PgquorumClient) => (await vectors.get('shared', 'm')).crdt;
  expect([await views(first), await views(second)]).toEqual([{ views: 1 }, { views: 5 }]);
  const operations = [{ op: 'upsert', collection: 'shared', vectors: [row('once', 1)] }] as const;
  for (const client of [first, second]) await client.transactions.run(operations, { idempotencyKey: 'same' });
  expect(await sql(`select from shared where id like '%/once'`)).toHaveLength(2);

  const { id } = await first.transactions.begin();
  for (const { transactions } of [second, root]) {
    expect(await codeOf(transactions.execute(id, operations[0]))).toBe('transaction_not_found');
    expect(await codeOf(transactions.commit(id))).toBe('transaction_not_found');
    expect(await codeOf(transactions.rollback(id))).toBe('transaction_not_found');
  }
  // A refused operation rolls back the transaction, for a tenant as for any other caller.
  await cluster.gateway.send('POST', `/v1/transactions/${id}/execute`, {
    raw: '{',
    headers: { 'x-api-key': 'root', 'pgquorum-tenant': 'acme' },
  });
  expect(await codeOf(first.transactions.commit(id))).toBe('transaction_aborted');
});

test('tokens, cursors and leases tell nothing about other tenants', async () => {
  const token = (await acm.vectors.upsert('shared', [row('t', 1)])).token!;
  const reads = ({ vectors }: PgquorumClient) => [
    vectors.getAll('shared', ['t'], { token }),
    vectors.count('shared', { token }),
    vectors.search('shared', { embedding: [1, 1], token }),
    allOf(vectors.export('shared', { token })),
  ];
  expect(await Promise.all(reads(acm).map(codeOf))).toEqual(Array(4).fill('ok'));
  expect(await Promise.all(reads(acme).map(codeOf))).toEqual(Array(4).fill('invalid_token'));
  const { nextCursor: cursor } = await acm.vectors.list('shared', { limit: 1 });
  expect(await codeOf(acme.vectors.list('shared', { cursor }))).toBe('invalid_request');

  const lease = { resource: 'job', epoch: '1' };
  expect(await codeOf(acme.vectors.upsert('shared', [row('t', 1)], { lease }))).toBe('permission_denied');
  using grpc = grpcOf('acme');
  for (const call of [
    () => grpc.call('Vectors', 'Delete', { collection: 'shared', ids: ['t'], options: { lease } }),
    () =>
      grpc.call('Transactions', 'Run', {
        operations: [{ op: 'get', collection: 'shared', ids: ['t'] }],
        lease,
      }),
  ])
    expect(await failure(call())).toMatchObject({ reason: 'permission_denied' });
});

test('a list ends with the rows of its tenant, and a job changes and shows only those', async () => {
  await create('many', { shards: 1, replicationFactor: 1, index: { type: 'none' } });
  const [{ replicas }] = (await cluster.map('many')) as unknown as [{ replicas: string[] }];
  const node = cluster.nodes.findIndex(({ name }) => name === replicas[0]);
  const insert = (org: string, count: number) =>
    sql(
      `insert into many (id, metadata) select '${org}/' || n, '{"org":"${org}"}' from generate_series(1, ${count}) n`,
      node,
    );
  await insert('acm', batchRows + 1);
  await insert('acme', windowKeys);
  const page = await acm.vectors.list('many', { filter: { none: 1 } });
  expect(page).toEqual({ items: [] });
  const started = (await acm.vectors.deleteWhere('many', { all: true })) as StartedJob;
  expect(await acm.jobs.wait(started)).toMatchObject({ result: { count: batchRows + 1 } });
  expect(await codeOf(acme.jobs.get(started.job.id))).toBe('job_not_found');
  expect(await sql('select from many', node)).toHaveLength(windowKeys);
  await root.collections.drop('many');
});

describe('when nodes write concurrently,', () => {
  /** Runs a statement on each of two nodes, so that neither write has seen the other. */
  async function concurrently(...statements: [string, string]): Promise<void> {
    for (const [node, statement] of statements.entries()) await sql(`begin; ${statement}`, node);
    for (const node of statements.keys()) await sql('commit', node);
  }
  const insert = (org: string, id: string, n: number) =>
    `insert into racing (id, metadata) values ('${org}/${id}', '{"org": "${org}", "n": ${n}}');`;
  const collection = 'racing';
  let from: string;

  beforeAll(async () => {
    await create(collection);
    from = await acme.position(collection);
    await concurrently(insert('acme', 'same', 1), insert('acm', 'same', 2));
    const both = (n: number) =>
      ['acm', 'acme'].flatMap((org) => ['x', 'y'].map((id) => insert(org, id, n))).join('');
    await concurrently(both(1), both(2));
    await eventually('all nodes have the conflicts', async () => {
      const counts = [...cluster.nodes.keys()].map((node) => sql('select from pgquorum.conflict', node));
      return (await Promise.all(counts)).every(({ length }) => length === 4);
    });
  });

  test('equal ids of two tenants stay two rows', async () => {
    const metadata = async ({ vectors }: PgquorumClient) =>
      (await vectors.get(collection, 'same', all)).metadata;
    expect([await metadata(acme), await metadata(acm)]).toEqual([
      { org: 'acme', n: 1 },
      { org: 'acm', n: 2 },
    ]);
  });

  test('a tenant sees and decides only its own conflicts', async () => {
    const { items } = await acme.conflicts.list({ collection });
    expect(items.map(({ key }) => key).toSorted()).toEqual(['x', 'y']);
    expect(await acme.conflicts.count({ collection, key: 'x' })).toMatchObject({ total: 1 });
    expect(await codeOf(acme.conflicts.list())).toBe('invalid_request');
    const { id, key } = items[0]!;
    expect(await acme.conflicts.get(id)).toMatchObject({
      key,
      loser: { row: { id: key } },
      current: { row: { id: key } },
    });
    for (const call of [acm.conflicts.get(id), acm.conflicts.restore(id), acm.conflicts.resolve(id)].map(
      outcome,
    ))
      expect(await call).toEqual({
        code: 'conflict_not_found',
        message: expect.stringContaining(`conflict ${id}`),
      });
    expect(await codeOf(acme.conflicts.resolve(id, { metadata: { org: 'acm' } }))).toBe('invalid_metadata');
    expect(await acme.conflicts.restore(id)).toMatchObject({ key });
    expect(await acme.conflicts.resolve(id, { metadata: { n: 3 } })).toMatchObject({ key });
    expect((await acme.vectors.get(collection, key)).metadata).toEqual({ org: 'acme', n: 3 });
    expect(await acme.jobs.wait(await acme.conflicts.restoreMany({ collection }))).toMatchObject({
      result: { decided: 1 },
    });
    expect(await acme.jobs.wait(await acme.conflicts.resolveMany({ collection }))).toMatchObject({
      result: { decided: 0 },
    });
    expect(await acm.conflicts.count({ collection, state: 'open' })).toMatchObject({ total: 2 });
  });

  test('a tenant follows only its own writes, deletes and conflicts', async () => {
    await sql(`delete from racing where id like '%/same'`);
    await sql(`delete from racing where id like '%/same'`, 1);
    await using listener = await listen(url, { collection, from, key: 'acme' });
    const has = (op: string) => listener.changes.some((change) => change.op === op);
    // The changes of the nodes arrive in any order.
    await eventually('each kind and each row has arrived', () => {
      expect(new Set(listener.changes.map(({ key }) => key))).toEqual(new Set(['same', 'x', 'y']));
      expect(listener.changes).toContainEqual(
        expect.objectContaining({
          key: 'same',
          row: { id: 'same', embedding: null, metadata: { org: 'acme', n: 1 } },
        }),
      );
      return ['upsert', 'delete', 'conflict'].every(has);
    });
    expect(JSON.stringify(listener.changes)).not.toMatch(/acm\b|acme\//);

    using grpc = grpcOf('acme');
    const kinds = new Set<unknown>();
    const stream = grpc.stream('Replication', 'Changes', { collection, from }).on('error', () => undefined);
    for await (const { change } of stream as AsyncIterable<{ change?: { operation: unknown } | null }>) {
      if (change == null) continue;
      const text = JSON.stringify(change, (_, value: { type?: string; data: number[] } | null) =>
        value?.type === 'Buffer' ? Buffer.from(value.data).toString() : value,
      );
      expect(text).not.toMatch(/acm\b|acme\//);
      if (kinds.add(change.operation).size === 3) break;
    }
    stream.cancel();

    const copied = await allOf(acme.copy(collection, { until: 'now' }));
    expect(copied).toContainEqual(expect.objectContaining({ op: 'delete', key: 'same' }));
    expect(JSON.stringify(copied)).not.toMatch(/acm\b|acme\//);
  });
});

test('a tenant gets no changes of an earlier collection with the same name, whose ids meant no tenant', async () => {
  await create('again', { tenant: undefined });
  // While a stream is open, the gateway keeps recent changes, as a Kafka topic does. A position from before the stream
  // was opened may expire.
  await using listener = await listen(url, { collection: 'again', key: 'root' });
  const from = await root.position('again');
  await root.vectors.upsert('again', [row('acme/old', 1)]);
  await listener.until(1);
  await root.collections.drop('again');
  await create('again');
  await acme.vectors.upsert('again', [row('new', 1)]);
  // The drop is a gap, which ends the stream. The changes of other nodes may come before it.
  const keys: string[] = [];
  const read = async (): Promise<void> => {
    for await (const { key } of acme.changes('again', { from, until: 'now' })) keys.push(key);
  };
  expect(await codeOf(read())).toBe('position_expired');
  expect(keys).not.toContain('old');
});

test.each([
  ['docs', `id >= 'acme/' and id < 'acme0'`],
  ['papers', `org = 'acme'`],
])('the index that the guide makes for one tenant of %s is recognized', async (name, condition) => {
  const statement = `create index ${name}_acme on ${name} using hnsw (embedding vector_l2_ops) where ${condition}`;
  await Promise.all(cluster.clients.map((session) => session.query(statement)));
  const client = cluster.clients[2]!;
  const collection = (await readCollection(client, name))!;
  for (const tenant of ['acme', ...neighbours])
    expect((await client.query(tenantStatement(collection, tenant))).rows).toEqual([
      { isLarge: false, quantization: tenant === 'acme' ? 'none' : null },
    ]);
});

test('a table is attached with tenants only if its key begins with the tenant', async () => {
  await sql(`create table orders (shop int, day date, n int, other int, primary key (shop, day, n));
    create table events (at date, n int, primary key (at, n))`);
  const attach = (table: string, column: string) =>
    root.collections.attach(table, { table: `public.${table}`, shards: 1, tenant: { column } });
  await expect(attach('orders', 'other')).rejects.toThrow(
    'must be the first of several columns of the primary key',
  );
  await expect(attach('events', 'at')).rejects.toThrow('must be of the type');
  await root.jobs.wait(await attach('orders', 'shop'));
  await sql(`insert into orders values (7, '2026-01-01', 1), (70, '2026-01-01', 1)`);
  const id = '["2026-01-01","1"]';
  expect(await clientOf('root', '7').vectors.get('orders', id, all)).toMatchObject({ id });
  for (const tenant of ['07', 'acme'])
    expect(await codeOf(clientOf('root', tenant).vectors.deleteWhere('orders', { all: true }))).toBe(
      'permission_denied',
    );
  expect(await clientOf('root', '7').vectors.deleteWhere('orders', { all: true })).toMatchObject({
    count: 1,
  });
});
