/** Rows by filter, within one request. No replicator runs, so differences that a test makes between nodes remain. */
import { afterAll, beforeAll, describe, expect, test } from '@jest/globals';
import { windowKeys } from '#core/rows/page.pg.ts';
import { metadataBytesMax } from '#core/quorum/replica/writes.ts';
import { encodeToken } from '#core/quorum/replica/token.ts';
import { dotOf, type VersionColumns } from '#core/model/versioning/version-view.ts';
import { parseLossless } from '#core/platform/requests/lossless-json.ts';
import { eventually } from '#testing/wait.ts';
import {
  PgquorumClient,
  type CollectionRequest,
  type FacetsRequest,
  type ListRequest,
} from '../../libs/client/index.ts';
import { startCluster, type Cluster } from '../harness/cluster.ts';
import { allOf } from '../features/import-export/line-client.ts';
import { type TestGateway } from '../support/gateway-fixture.ts';
import { failure, GrpcClient } from '../support/grpc-client.ts';

// The name of the collection `notes` makes n1 its primary.

let cluster: Cluster;
let gateway: TestGateway;
let client: PgquorumClient;

const range = (count: number): number[] => Array.from({ length: count }, (_, at) => at);
const keyOf = (n: number): string => `k${String(n).padStart(3, '0')}`;
const create = (name: string, more: Partial<CollectionRequest> = {}) =>
  client.collections.put(name, { dimension: 2, shards: 8, ...more });
const put = (
  name: string,
  rows: Record<string, Record<string, unknown>>,
  consistency: 'one' | 'all' = 'all',
) =>
  client.vectors.upsert(
    name,
    Object.entries(rows).map(([id, metadata]) => ({ id, embedding: [1, 2], metadata })),
    { consistency },
  );
const numbered = (count: number) =>
  Object.fromEntries(range(count).map((n) => [keyOf(n), { n, odd: n % 2 === 1 }]));
const idsOf = async (name: string, request: ListRequest = {}) =>
  (await allOf(client.vectors.all(name, request))).map(({ id }) => id);
const post = (path: string, body: unknown, headers?: Record<string, string>) =>
  gateway.send('POST', `/v1/collections/${path}`, { body, headers });

/** The metadata of a row on each node. Null where there is no row. */
const held = (id: string) =>
  Promise.all(
    range(3).map(
      async (place) =>
        (await cluster.query(place, 'select metadata from notes where id = $1', [id]))[0]?.['metadata'] ??
        null,
    ),
  );
async function primaryOf(id: string, collection = 'notes'): Promise<number> {
  const { primary } = await client.cluster.shardOf(collection, id);
  return cluster.numbered.findIndex(({ name }) => name === primary);
}

beforeAll(async () => {
  cluster = await startCluster({ count: 3, started: 'nodes' });
  gateway = await cluster.startGateway();
  client = new PgquorumClient({ url: `http://127.0.0.1:${gateway.gateway.httpPort}` });
  await create('notes', { conflicts: { strategy: 'crdt', crdt: { views: 'g-counter' } } });
  await create('parts', { replicationFactor: 2, metadataIndex: true });
  await put('parts', numbered(60));
});
afterAll(async () => {
  await gateway?.[Symbol.asyncDispose]();
  await cluster?.[Symbol.asyncDispose]();
});

describe('answers that fit a page', () => {
  const books = {
    a: { title: 'A', tags: ['x', 'y', 'x'], year: 2020, author: { name: 'Ann', born: 1970 } },
    b: { title: 'B', tags: ['y'], year: 2020, author: { name: 'Bob' } },
    c: { title: 'C', tags: 'y', year: 2021, author: null },
  };
  beforeAll(async () => {
    await create('books', { replicationFactor: 1 });
    await put('books', books);
  });

  test('a search and a list return only the fields that are named', async () => {
    const fields = ['title', 'author.name', 'missing'];
    const expected = [
      { title: 'A', author: { name: 'Ann' } },
      { title: 'B', author: { name: 'Bob' } },
      { title: 'C' },
    ];
    const { matches } = await client.vectors.search('books', { embedding: [1, 2], fields });
    expect(matches.map(({ metadata }) => metadata)).toEqual(expected);
    const { items } = await client.vectors.list('books', { fields });
    expect(items.map(({ metadata }) => metadata)).toEqual(expected);
    for (const wrong of ['', 'a..b', '$id', '$columns.title'])
      expect((await post('books/vectors/list', { fields: [wrong] })).status).toBe(400);
  });

  test('facets count each row once, whichever nodes hold it, and each value of an array', async () => {
    const facets = async (name: string, request: FacetsRequest) =>
      (await client.vectors.facets(name, request)).facets.map(
        ({ values, hasMore }) =>
          values.map(({ value, count }) => `${JSON.stringify(value)}: ${count}`).join(', ') +
          (hasMore ? ' …' : ''),
      );
    expect(await facets('books', { fields: ['tags', 'author.name', 'missing'] })).toEqual([
      '"y": 3, "x": 1',
      '"Ann": 1, "Bob": 1',
      '',
    ]);
    expect(await facets('books', { fields: ['year'], limit: 1 })).toEqual(['2020: 2 …']);
    expect(await facets('parts', { fields: ['odd'], filter: { n: { $lt: 45 } } })).toEqual([
      'false: 23, true: 22',
    ]);
  });
});

describe('in a collection that is held in parts,', () => {
  test.each([
    [undefined, (n: number) => n >= 0],
    [{ odd: true }, (n: number) => n % 2 === 1],
    [{ n: { $in: [3, 44, 99] } }, (n: number) => n === 3 || n === 44],
    [{ $or: [{ n: { $lt: 2 } }, { n: { $gte: 50 } }] }, (n: number) => n < 2 || n >= 50],
    [{ n: -1 }, (n: number) => n < 0],
  ])(
    'list, count and export have each row that passes %j once, the list in key order',
    async (filter, passes) => {
      const expected = range(60).filter(passes).map(keyOf);
      expect(await idsOf('parts', { filter, limit: 25 })).toEqual(expected);
      expect(await client.vectors.count('parts', { filter })).toEqual({ count: expected.length });
      const exported = await allOf(client.vectors.export('parts', { filter }));
      expect(exported.map(({ id }) => id).toSorted()).toEqual(expected);
    },
  );

  test('a page has what it is asked for, and the last one has no cursor even if it is full', async () => {
    const filter = { n: { $lt: 2 } };
    expect((await post('parts/vectors/list', { filter, limit: 2 })).body).toEqual({
      items: [0, 1].map((n) => ({ id: keyOf(n), metadata: { n, odd: n === 1 } })),
    });
    expect(
      (await post('parts/vectors/list', { filter, limit: 1, include: ['embedding', 'version'] })).body,
    ).toEqual({
      items: [
        { id: 'k000', embedding: [1, 2], version: expect.objectContaining({ text: expect.any(String) }) },
      ],
      nextCursor: expect.any(String),
    });
  });

  test('a cursor goes on behind its row, whatever is written meanwhile, and fits no other collection', async () => {
    await put('parts', { m1: { m: 1 }, m3: { m: 1 }, m5: { m: 1 } });
    const filter = { m: 1 };
    const { nextCursor: cursor } = await client.vectors.list('parts', { filter, limit: 2 });
    await client.vectors.deleteAll('parts', ['m1', 'm3'], { consistency: 'all' });
    await put('parts', { m2: { m: 1 }, m4: { m: 1 } });
    expect(await idsOf('parts', { filter, cursor })).toEqual(['m4', 'm5']);
    for (const [name, wrong] of [
      ['notes', cursor],
      ['parts', 'x'],
    ])
      await expect(client.vectors.list(name!, { cursor: wrong })).rejects.toMatchObject({
        code: 'invalid_request',
      });
  });

  test('a delete and a patch reach every replica, and say how many rows they changed', async () => {
    await put('parts', Object.fromEntries(range(20).map((n) => [`x${n}`, { x: n, gone: 1 }])));
    const written = async () =>
      Number(
        /^pgquorum_writes_total\{collection="parts",outcome="ok".* (\d+)$/m.exec(await client.metrics())![1],
      );
    const before = await written();
    const options = { consistency: 'all' } as const;
    const patch = { filter: { x: { $gte: 15 } }, metadata: { late: true, gone: null } };
    expect(await client.vectors.patchWhere('parts', patch, options)).toMatchObject({
      count: 5,
      consistency: 'all',
    });
    const deleted = await post('parts/vectors/delete?consistency=all', { filter: { gone: 1 } });
    expect(deleted).toMatchObject({ status: 200, body: { count: 15, token: expect.any(String) } });
    const rows = await Promise.all(
      range(3).map((place) =>
        cluster.query(place, `select metadata - 'x' as m from parts where id like 'x%'`),
      ),
    );
    expect(rows.flat()).toEqual(range(10).map(() => ({ m: { late: true } })));
    expect(await written()).toBe(before + 20);
  });
});

test('a sparse filter finds its rows across many windows of keys', async () => {
  await create('wide', { shards: 1 });
  const last = 2 * windowKeys;
  // Skips the triggers to save time. The rows then have no version, but a list still shows them.
  await cluster.asSuper(
    await primaryOf('any', 'wide'),
    `set session_replication_role = replica; insert into wide
      select lpad(n::text, 5, '0'), null, jsonb_build_object('n', n) from generate_series(1, ${last + 1}) n`,
  );
  // The first window of keys ends with a matching row, and the second window has no match.
  const wanted = [1, windowKeys, last + 1];
  const request = { filter: { n: { $in: wanted } }, limit: 3, include: [] };
  expect(await client.vectors.list('wide', request, { timeoutMs: 300_000, deadlineMs: 300_000 })).toEqual({
    items: wanted.map((n) => ({ id: String(n).padStart(5, '0') })),
  });
});

test('keys of an attached table come in the order of their types, and are deleted and patched', async () => {
  await cluster.everywhere('create table lines (a int, b date, meta jsonb, primary key (a, b))');
  expect((await post('lines/attach', { table: 'public.lines', metadata: 'meta' })).status).toBe(202);
  const keys = [-1, 2, 10, 100].flatMap((a) => ['2025-12-31', '2026-01-01'].map((b) => [String(a), b]));
  const ids = keys.map((key) => JSON.stringify(key));
  for (const [a, b] of keys)
    await cluster.query(0, `insert into lines values ($1::int, $2, jsonb_build_object('a', $1::int))`, [
      a,
      b,
    ]);
  await client.vectors.getAll('lines', ids, { consistency: 'all' });
  expect(await idsOf('lines', { limit: 3 })).toEqual(ids);
  const options = { consistency: 'all' } as const;
  expect(
    await client.vectors.patchWhere('lines', { filter: { a: 2 }, metadata: { a: 10 } }, options),
  ).toMatchObject({ count: 2 });
  expect(await client.vectors.deleteWhere('lines', { filter: { a: 10 } }, options)).toMatchObject({
    count: 4,
  });
  expect(await idsOf('lines')).toEqual([...ids.slice(0, 2), ...ids.slice(6)]);
});

test('an empty filter changes nothing, however it is written, unless the caller says all', async () => {
  await create('few', { shards: 1 });
  await put('few', numbered(3));
  const empty = [
    undefined,
    null,
    {},
    { $and: [] },
    { $and: [{}] },
    { $or: [{ n: 1 }, {}] },
    { $not: { $not: {} } },
    { $not: { n: { $in: [] } } },
  ];
  for (const filter of empty)
    for (const [verb, more] of [
      ['delete', {}],
      ['delete', { all: false }],
      ['patch', { metadata: { a: 1 } }],
    ] as const)
      expect([filter, (await post(`few/vectors/${verb}`, { filter, ...more })).status]).toEqual([
        filter,
        400,
      ]);
  for (const [verb, body] of [
    ['delete', { all: 'yes' }],
    ['delete', { ids: ['k000'], all: true }],
    ['patch', { all: true }],
  ] as const)
    expect([body, (await post(`few/vectors/${verb}`, body)).status]).toEqual([body, 400]);
  expect(await client.vectors.count('few', { filter: { a: { $exists: false } } })).toEqual({ count: 3 });
  expect(await client.vectors.deleteWhere('few', { filter: { n: 0 }, all: true })).toMatchObject({
    count: 1,
  });
  expect(await client.vectors.patchWhere('few', { all: true, metadata: { a: 1 } })).toMatchObject({
    count: 2,
  });
  expect(await client.vectors.deleteWhere('few', { all: true })).toMatchObject({ count: 2 });
});

test('a filter does not lose a condition on its way, which would make it match more rows', async () => {
  await create('wide', { shards: 1 });
  await put('wide', numbered(4));
  const refused = { code: 'invalid_request' };
  for (const n of [undefined, { $gt: undefined, $lt: 9 }, { $ne: NaN }, { $ne: new Set([1]) }]) {
    const filter = { odd: true, n };
    await expect(client.vectors.deleteWhere('wide', { filter })).rejects.toMatchObject(refused);
    await expect(client.vectors.patchWhere('wide', { filter, metadata: {} })).rejects.toMatchObject(refused);
  }
  const twice = '{"n": {"$gt": 2}, "n": {"$lt": 9}}';
  for (const [verb, body] of [
    ['delete', `{"filter": ${twice}}`],
    ['delete', '{"filter": {"n": 1}, "filter": {"odd": true}}'],
    ['patch', `{"filter": ${twice}, "metadata": {"odd": null}}`],
  ]) {
    const answer = await fetch(
      `http://127.0.0.1:${gateway.gateway.httpPort}/v1/collections/wide/vectors/${verb}`,
      {
        method: 'POST',
        headers: { 'content-type': 'application/json' },
        body,
      },
    );
    expect(await answer.json()).toMatchObject({ ...refused, detail: expect.stringContaining('twice') });
  }
  using grpc = new GrpcClient(gateway.gateway.grpcPort);
  for (const [name, more] of [
    ['Delete', {}],
    ['PatchWhere', { metadataJson: '{"odd": null}' }],
  ] as const)
    expect(
      await failure(grpc.call('Vectors', name, { collection: 'wide', filterJson: twice, ...more })),
    ).toMatchObject({
      reason: 'invalid_request',
    });
  expect(await client.vectors.count('wide', { filter: { odd: { $exists: true } } })).toEqual({ count: 4 });
});

test('a patch is refused if it would remove a field for NaN, or if it is a long number', async () => {
  await create('patched', { shards: 1 });
  await put('patched', { a: { n: 1 } });
  const long = parseLossless('12345678901234567890123') as Record<string, unknown>;
  for (const metadata of [{ n: NaN }, long])
    await expect(client.vectors.patchWhere('patched', { all: true, metadata })).rejects.toMatchObject({
      code: 'invalid_request',
    });
  await expect(client.vectors.patch('patched', 'a', { metadata: { n: NaN } })).rejects.toMatchObject({
    code: 'invalid_request',
  });
  expect((await client.vectors.list('patched')).items).toEqual([{ id: 'a', metadata: { n: 1 } }]);
});

test('a patch with a filter that is nested thousands of levels deep is refused', async () => {
  const answer = await fetch(
    `http://127.0.0.1:${gateway.gateway.httpPort}/v1/collections/parts/vectors/patch`,
    {
      method: 'POST',
      headers: { 'content-type': 'application/json' },
      body: `{"metadata": {}, "filter": {"n": ${'['.repeat(20_000)}${']'.repeat(20_000)}}}`,
    },
  );
  expect(await answer.json()).toMatchObject({ status: 400, code: 'invalid_request' });
});

test.each([
  ['many empty filters', { $and: range(257).map(() => ({})) }],
  ['a long name, which $in would copy for each value', { ['a'.repeat(1025)]: { $in: [1, 2] } }],
])('a filter with %s is refused before it becomes a huge statement', async (_, filter) => {
  expect((await post('parts/vectors/count', { filter })).body).toMatchObject({ code: 'invalid_request' });
});

test('a row that stops matching while the write waits for it is left alone', async () => {
  for (const verb of ['delete', 'patch']) {
    await put('notes', { raced: { race: 1 } });
    const place = await primaryOf('raced');
    const user = await cluster.session(place);
    await user.query(`begin; update notes set metadata = '{"race": 2}' where id = 'raced'`);
    const body = { filter: { race: 1 }, ...(verb === 'patch' && { metadata: { hit: true } }) };
    const changing = post(`notes/vectors/${verb}?consistency=one&timeoutMs=300000`, body);
    try {
      await eventually('the write waits for the row', async () => {
        const waiting = `select from pg_stat_activity where datname = current_database()
          and wait_event = 'transactionid'`;
        return (await cluster.query(place, waiting)).length > 0;
      });
    } finally {
      await user.query('commit');
    }
    expect((await changing).body).toMatchObject({ count: 0 });
    expect((await held('raced'))[place]).toEqual({ race: 2 });
  }
});

describe('if the primary lacks a write that the other two nodes have,', () => {
  /** Writes a row on all nodes except n1. Checks that n1 is the primary, which is asked for keys first. */
  async function lagging(
    id: string,
    before: Record<string, unknown> | null,
    metadata: object,
  ): Promise<string> {
    expect(await primaryOf(id)).toBe(0);
    if (before !== null) await put('notes', { [id]: before });
    for (const place of [1, 2])
      await cluster.query(
        place,
        'insert into notes values ($1, null, $2) on conflict (id) do update set metadata = excluded.metadata',
        [id, metadata],
      );
    return id;
  }
  const options = { consistency: 'quorum' } as const;

  test('a delete finds the row', async () => {
    const id = await lagging('new', null, { lag: 1 });
    expect(await client.vectors.deleteWhere('notes', { filter: { lag: 1 } }, options)).toMatchObject({
      count: 1,
    });
    await expect(client.vectors.get('notes', id, options)).rejects.toMatchObject({
      code: 'vector_not_found',
    });
  });

  test('a delete leaves a row that only matches on the primary', async () => {
    const id = await lagging('old', { lag: 2 }, { lag: 3 });
    expect(await client.vectors.deleteWhere('notes', { filter: { lag: 2 } }, options)).toMatchObject({
      count: 0,
    });
    expect(await client.vectors.get('notes', id, options)).toMatchObject({ metadata: { lag: 3 } });
  });

  test('a patch does not undo that write', async () => {
    const id = await lagging('both', { lag: 4 }, { lag: 4, later: true });
    await client.vectors.patchWhere('notes', { filter: { lag: 4 }, metadata: { hit: true } }, options);
    expect((await client.vectors.get('notes', id, options)).metadata).toEqual({
      lag: 4,
      later: true,
      hit: true,
    });
  });
});

test('a delete that only its coordinator has is brought to the level by the next one', async () => {
  await put('notes', { half: { half: 1 } });
  await cluster.query(await primaryOf('half'), `delete from notes where id = 'half'`);
  await client.vectors.deleteWhere('notes', { filter: { half: 1 } }, { consistency: 'all' });
  expect(await held('half')).toEqual([null, null, null]);
});

test('a repeat with the same idempotency key gets the first answer, and leaves rows that came since', async () => {
  await put('notes', { once1: { once: 1 }, once2: { once: 1 } });
  const repeat = (filter: object) =>
    post('notes/vectors/delete?consistency=quorum', { filter }, { 'idempotency-key': 'once' });
  expect((await repeat({ once: 1 })).body).toMatchObject({ count: 2 });
  await put('notes', { once2: { once: 1 }, once3: { once: 1 } });
  expect((await repeat({ once: 1 })).body).toMatchObject({ count: 2 });
  expect(await idsOf('notes', { filter: { once: 1 } })).toEqual(['once2', 'once3']);
  expect((await repeat({ once: 2 })).body).toMatchObject({ code: 'idempotency_key_reused' });
});

test('filters see CRDT fields and long numbers, and a patch keeps the fields', async () => {
  await put('notes', { seen: {}, unseen: {} });
  await client.vectors.patch('notes', 'seen', { crdt: { views: { increment: 3 } } }, { consistency: 'all' });
  const raw = '{"filter": {"crdt.views": {"$gt": 2}}, "metadata": {"big": 9007199254740993}}';
  expect((await gateway.send('POST', '/v1/collections/notes/vectors/patch', { raw })).body).toMatchObject({
    count: 1,
  });
  const list = async (big: string) =>
    (
      await gateway.send('POST', '/v1/collections/notes/vectors/list', {
        raw: `{"filter": {"big": ${big}}, "include": ["crdt"]}`,
      })
    ).body;
  expect(await list('9007199254740993')).toEqual({ items: [{ id: 'seen', crdt: { views: 3 } }] });
  expect(await list('9007199254740992')).toEqual({ items: [] });
});

test('a patch that would make a row too large changes nothing', async () => {
  await put('notes', { large: { large: 1, a: 'a'.repeat(metadataBytesMax / 2) } });
  const patch = { filter: { large: 1 }, metadata: { b: 'b'.repeat(metadataBytesMax / 2) } };
  await expect(client.vectors.patchWhere('notes', patch)).rejects.toMatchObject({ code: 'invalid_metadata' });
  expect(await client.vectors.count('notes', { filter: { b: { $exists: true } } })).toEqual({ count: 0 });
});

test('a list with a token reads a replica that has the write, and waits if there is none', async () => {
  const place = ((await primaryOf('told')) + 1) % 3;
  await cluster.query(place, `insert into notes values ('told', null, '{"told": 1}')`);
  const [version] = await cluster.query<VersionColumns>(
    place,
    `select origin, counter from pgquorum.version_notes where id = 'told'`,
  );
  const tokenOf = (id: string) =>
    encodeToken({ collection: 'notes', writes: [{ id, dot: dotOf(version!) }], positions: [] });
  const filter = { told: 1 };
  expect(await idsOf('notes', { filter })).toEqual([]);
  expect(await idsOf('notes', { filter, token: tokenOf('told') })).toEqual(['told']);
  expect((await post('notes/vectors/count?timeoutMs=200', { token: tokenOf('never') })).status).toBe(504);
});

test('gRPC has the same operations, and the audit log shows those that write by filter', async () => {
  using grpc = new GrpcClient(gateway.gateway.grpcPort);
  await put('notes', { g1: { g: 1 }, g2: { g: 1 }, g3: { g: 1 } });
  const chosen = { collection: 'notes', filterJson: '{"g": 1}' };
  const call = (name: string, more: object = {}) => grpc.call('Vectors', name, { ...chosen, ...more });
  const logged = gateway.log.length;
  expect(await call('List', { limit: 2, include: ['metadata', 'embedding'] })).toMatchObject({
    items: ['g1', 'g2'].map((id) => ({
      id,
      metadataJson: '{"g":1}',
      embedding: { f32le: Buffer.from(Float32Array.of(1, 2).buffer) },
    })),
    nextCursor: expect.stringMatching(/./),
  });
  expect(Number((await call('Count'))['count'])).toBe(3);
  const exported = await allOf(grpc.stream('Vectors', 'Export', chosen));
  expect(exported.flatMap(({ vectors }) => vectors as object[])).toHaveLength(3);
  await call('Delete', { filterJson: '', ids: ['g3'] });
  expect(await failure(call('PatchWhere'))).toMatchObject({ reason: 'invalid_request' });
  expect(Number((await call('PatchWhere', { metadataJson: '{"h": 1}' }))['count'])).toBe(2);
  expect(await failure(call('Delete', { filterJson: '{}' }))).toMatchObject({ reason: 'invalid_request' });
  expect(await call('Delete')).toMatchObject({ count: '2' });
  const audited = () =>
    gateway.log
      .slice(logged)
      .flatMap((line) =>
        line.includes('"outcome":"begun","transport":"grpc"')
          ? ((JSON.parse(line) as { action?: string }).action ?? [])
          : [],
      );
  await eventually('the last call is logged', () => audited().length >= 5);
  expect(audited()).toEqual([
    'vectors.export',
    ...['patch', 'patch', 'delete', 'delete'].map((verb) => `vectors.${verb}-where`),
  ]);
});
