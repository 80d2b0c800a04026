/** Attach and detach through a gateway. A replicator runs the job. */
import pg from 'pg';
import { afterAll, beforeAll, expect, test } from '@jest/globals';
import { eventually } from '#testing/wait.ts';
import type { Cluster } from '../../harness/cluster.ts';
import { warmCluster } from '../../harness/warm.ts';
import type { TestGateway } from '../../support/gateway-fixture.ts';
import { GrpcClient } from '../../support/grpc-client.ts';
import { textPlan } from '../../capture/text-plan.ts';

let cluster: Cluster;
let gateway: TestGateway;

beforeAll(async () => {
  cluster = await warmCluster();
  ({ gateway } = cluster);
  await gateway.sql(
    0,
    `create table public.items (id uuid primary key, title text, embedding halfvec(3), metadata jsonb)`,
  );
  await gateway.sql(
    0,
    `insert into items select md5(i::text)::uuid, 'item ' || i, '[1,2,3]', '{}' from generate_series(1, 200) i`,
  );
});

afterAll(() => cluster[Symbol.asyncDispose]());

const jobDone = (id: string) =>
  eventually('the job is done', async () => {
    const { body } = await gateway.send('GET', `/v1/jobs/${id}`);
    const { state, error } = body as { state: string; error?: unknown };
    if (state === 'failed') throw new Error(JSON.stringify(error));
    return state === 'done';
  });

const count = async (node: number): Promise<number> =>
  (await gateway.sql<{ n: number }>(node, 'select count(*)::int as n from items'))[0]!.n;

test('a table is attached by a job that says done when its rows are on all nodes; detach gives it back', async () => {
  const answer = await gateway.send('POST', '/v1/collections/items/attach', {
    body: { table: 'public.items' },
  });
  expect(answer).toMatchObject({
    status: 202,
    body: { job: { state: 'waiting', progress: { unit: 'rows' } }, created: ['n2', 'n3'], warnings: [] },
  });
  const { job } = answer.body as { job: { id: string } };
  expect(answer.headers.get('location')).toBe(`/v1/jobs/${job.id}`);
  await jobDone(job.id);
  expect(await Promise.all([0, 1, 2].map(count))).toEqual([200, 200, 200]);
  expect((await gateway.send('GET', '/v1/collections/items')).body).toMatchObject({
    rows: 200,
    definition: {
      vectorType: 'halfvec',
      dimension: 3,
      attached: { embedding: 'embedding', metadata: 'metadata', updatedAt: null },
    },
  });
  // A repeated request completes an unfinished attach. Here nothing is left to do.
  const again = await gateway.send('POST', '/v1/collections/items/attach', {
    body: { table: 'public.items' },
  });
  expect(again).toMatchObject({ status: 202, body: { created: [] } });
  await jobDone((again.body as { job: { id: string } }).job.id);
  expect(await gateway.send('DELETE', '/v1/collections/items')).toMatchObject({
    status: 409,
    body: { code: 'collection_attached' },
  });
  expect(
    await gateway.send('PATCH', '/v1/collections/items', {
      body: { conflicts: { strategy: 'crdt', crdt: { n: 'g-counter' } } },
    }),
  ).toMatchObject({ status: 400, body: { code: 'not_supported' } });
  expect(await gateway.send('POST', '/v1/collections/items/detach')).toMatchObject({ status: 204 });
  expect(await count(1)).toBe(200);
  await gateway.sql(1, `delete from items where title = 'item 7'`);
  expect(await Promise.all([0, 1, 2].map(count))).toEqual([200, 199, 200]);
  expect(await gateway.send('POST', '/v1/collections/items/detach')).toMatchObject({
    status: 404,
    body: { code: 'collection_not_found' },
  });
});

test('a refused attach lists every reason, and an invalid request names its field', async () => {
  await gateway.sql(1, 'create unlogged table public.bad (id integer, email text unique)');
  expect(
    await gateway.send('POST', '/v1/collections/bad/attach', { body: { table: 'public.bad' } }),
  ).toMatchObject({
    status: 409,
    body: {
      code: 'attach_refused',
      refusals: [
        {
          node: 'n2',
          reason: expect.stringMatching(/unlogged/),
          wayOut: expect.stringMatching(/set logged/),
        },
        { node: 'n2', reason: expect.stringMatching(/no primary key/) },
        { node: 'n2', reason: expect.stringMatching(/besides its primary key/) },
      ],
    },
  });
  const bad: [object, string][] = [
    [{}, 'invalid_request'],
    [{ table: 'items' }, 'invalid_request'],
    [{ table: 'public.items', odd: 1 }, 'unknown_field'],
    [{ table: 'public.items', embedding: 'title' }, 'invalid_request'],
    [{ table: 'public.items', metric: 'hamming' }, 'invalid_request'],
    [{ table: 'public.items', conflicts: { strategy: 'custom', resolver: 'sql:a.b' } }, 'not_supported'],
  ];
  for (const [body, code] of bad)
    expect((await gateway.send('POST', '/v1/collections/bad/attach', { body })).body).toMatchObject({ code });
  await gateway.send('PUT', '/v1/collections/own', { body: { dimension: 3 } });
  expect(await gateway.send('POST', '/v1/collections/own/detach')).toMatchObject({
    status: 409,
    body: { code: 'not_attached' },
  });
});

test('a table that records migrations is attached with a warning, and no table is attached in parts', async () => {
  await gateway.sql(0, 'create table alembic_version (version_num varchar(32) primary key)');
  const body = { table: 'public.alembic_version', dryRun: true };
  const path = '/v1/collections/versions/attach';
  expect((await gateway.send('POST', path, { body })).body).toMatchObject({
    warnings: [expect.stringMatching(/records migrations, and should not be attached/)],
  });
  // Attach refuses a replication factor, because every node must have all rows after a detach.
  expect((await gateway.send('POST', path, { body: { ...body, replicationFactor: 2 } })).status).toBe(400);
});

test('gRPC has the same verbs', async () => {
  using client = new GrpcClient(gateway.gateway.grpcPort);
  await gateway.sql(2, 'create table public.by_grpc (id integer primary key, v vector(2), at timestamptz)');
  const answer = (await client.call('Collections', 'Attach', {
    name: 'by_grpc',
    table: 'public.by_grpc',
    updatedAtColumn: 'at',
    allow: { sequences: true },
  })) as { job: { id: string } };
  expect(answer).toMatchObject({ created: ['n1', 'n2'], job: { kind: 'attach' } });
  await jobDone(answer.job.id);
  expect(await client.call('Collections', 'Get', { name: 'by_grpc' })).toMatchObject({
    definition: { dimension: 2, attached: { embedding: 'v', metadata: '', updatedAt: 'at' } },
  });
  const settling = (await client.call('Replication', 'ResolveConflicts', { collection: 'by_grpc' })) as {
    id: string;
  };
  await jobDone(settling.id);
  await gateway.sql(1, 'alter table by_grpc add only_here text');
  const detach = { name: 'by_grpc', losers: 'public.by_grpc_losers', waitMs: 120_000 };
  await expect(client.call('Collections', 'Detach', detach)).rejects.toThrow(/columns of by_grpc differ/);
  await client.call('Collections', 'Detach', { ...detach, force: true });
  expect((await gateway.send('GET', '/v1/collections/by_grpc')).status).toBe(404);
});

test('an upsert changes what it names of a row that is there, whatever else a new one would need', async () => {
  await gateway.sql(
    0,
    `create table public.papers (id bigint primary key, title text not null, abstract jsonb, embedding vector(2))`,
  );
  await gateway.sql(0, `insert into papers values (1, 'first', '{"text": "long"}')`);
  const answer = await gateway.send('POST', '/v1/collections/papers/attach', {
    body: { table: 'public.papers' },
  });
  await jobDone((answer.body as { job: { id: string } }).job.id);
  const upsert = (vector: object) =>
    gateway.send('POST', '/v1/collections/papers/vectors?consistency=all', { body: { vectors: [vector] } });
  expect((await upsert({ id: '1', embedding: [1, 2] })).status).toBe(200);
  const read = () => gateway.sql(1, 'select id::int, title, abstract, embedding::text from papers');
  const row = { id: 1, title: 'first', embedding: '[1,2]' };
  expect(await read()).toEqual([{ ...row, abstract: { text: 'long' } }]);
  expect((await upsert({ id: '1', embedding: [1, 2], metadata: { short: true } })).status).toBe(200);
  expect(await read()).toEqual([{ ...row, abstract: { short: true } }]);
  expect(await upsert({ id: '2', embedding: [1, 2] })).toMatchObject({
    status: 409,
    body: { code: 'constraint_violated' },
  });
});

test('texts of an attached table are searched in a column or in metadata, with or without an index', async () => {
  await gateway.sql(
    0,
    `create table public.articles (id bigint primary key, "Body" text, pages integer, doc jsonb, embedding vector(2))`,
  );
  await gateway.sql(
    0,
    `insert into articles values (1, 'a hat', 1, '{"title": "Running shoes"}', '[0,1]'),
      (2, 'two running shoes', 1, '{"title": "A hat"}', '[1,0]'),
       (3, null, 1, null, '[1,1]'), (4, 'shoes to run in', 1, '{"title": 7}', null)`,
  );
  const path = '/v1/collections/articles';
  const attached = await gateway.send('POST', `${path}/attach`, {
    body: { table: 'public.articles', metric: 'l2' },
  });
  await jobDone((attached.body as { job: { id: string } }).job.id);
  const search = (text: string) =>
    gateway.send('POST', `${path}/search`, { body: { embedding: [0, 1], text, k: 2, explain: true } });
  const found = async (text: string) =>
    ((await search(text)).body as { matches: { id: string }[] }).matches.map(({ id }) => id);
  const change = (textSearch: object | null) => gateway.send('PATCH', path, { body: { textSearch } });
  expect(await search('shoe')).toMatchObject({ status: 400, body: { code: 'not_supported' } });

  const inColumn = { column: 'Body', language: 'english' };
  expect(await change(inColumn)).toMatchObject({
    status: 200,
    body: { definition: { textSearch: inColumn } },
  });
  expect(await found('run shoe')).toEqual(['2', '1']);
  const plan = () => textPlan(gateway, 'articles', { embedding: [0, 1], text: 'shoe' });
  expect(await plan()).not.toContain('articles_words');
  // Create the index that the documentation recommends.
  await gateway.sql(
    0,
    `create index articles_words on articles using gin (to_tsvector('pg_catalog.english'::regconfig, "Body"))`,
  );
  expect(await plan()).toContain('Bitmap Index Scan on articles_words');
  const inMetadata = { field: 'title', language: 'simple' };
  expect(await change({ field: 'title' })).toMatchObject({
    body: { definition: { textSearch: inMetadata } },
  });
  expect(await found('hat')).toEqual(['2', '1']);
  expect(await found('hats')).toEqual(['1', '3']);
  await gateway.sql(
    0,
    `create index articles_titles on articles
      using gin (to_tsvector('pg_catalog.simple'::regconfig, doc #>> array['title']))`,
  );
  expect(await plan()).toContain('Bitmap Index Scan on articles_titles');

  for (const [textSearch, detail] of [
    [{ column: 'body' }, /column "body"/],
    [{ column: 'pages' }, /pages/],
    [{ column: 'Body', language: 'klingon' }, /klingon/],
  ] as const)
    expect(await change(textSearch)).toMatchObject({
      status: 400,
      body: { code: 'invalid_request', detail: expect.stringMatching(detail) },
    });
  expect(await found('hat')).toEqual(['2', '1']);

  // Any SQL client may rename a column.
  expect(await change(inColumn)).toMatchObject({ status: 200 });
  for (const node of [0, 1, 2]) await gateway.sql(node, 'alter table articles rename "Body" to body');
  expect(await search('hat')).toMatchObject({
    status: 409,
    body: { code: 'table_changed', detail: expect.stringMatching(/"?Body"? does not exist/) },
  });
  expect(await change(null)).toMatchObject({ status: 200 });
  expect(await search('hat')).toMatchObject({ status: 400, body: { code: 'not_supported' } });
});

test('filters compare the key and the columns of an attached table, each in its type', async () => {
  await gateway.sql(
    0,
    `create table public.goods (id integer primary key, embedding vector(2), "Name" text, stock smallint, price numeric,
       weight real, sold boolean, since timestamptz, day date, maker uuid, tags text[], about json);
     insert into goods select i, array[i, 1]::real[]::vector, 'good ' || i, nullif(i, 3), i + 0.5, i / 10.0, i % 2 = 0,
       '2026-01-01T00:00:00Z'::timestamptz + i * interval '1 hour', '2026-01-01'::date + i, md5(i::text)::uuid,
       array['all', 't' || i], json_build_object('n', i) from generate_series(1, 1000) i;
     create index on goods using hnsw (embedding vector_l2_ops); create index on goods (price)`,
  );
  const path = '/v1/collections/goods';
  const attached = await gateway.send('POST', `${path}/attach`, { body: { table: 'public.goods' } });
  await jobDone((attached.body as { job: { id: string } }).job.id);
  const search = async (filter: object) =>
    (
      await gateway.send('POST', `${path}/search`, {
        body: { embedding: [0, 1], k: 3, filter, explain: true },
      })
    ).body;
  const cases: [object, number[]][] = [
    [{ $id: { $in: [2, '4', 'x', 2 ** 40] } }, [2, 4]],
    [{ $id: { $gt: 8, $lt: '11' } }, [9, 10]],
    [{ '$columns.Name': { $gte: 'good 998' } }, [998, 999]],
    [{ '$columns.stock': { $in: [1, 2.5, 1e30, null] } }, [1, 3]],
    [{ '$columns.stock': { $nin: [1, 2] } }, [3, 4, 5]],
    [{ '$columns.stock': { $exists: false } }, [3]],
    [{ '$columns.price': { $gt: 7.5, $lte: 9.5 } }, [8, 9]],
    [{ '$columns.weight': 0.1 }, [1]],
    [{ '$columns.sold': true }, [2, 4, 6]],
    [{ '$columns.since': { $gt: '2026-01-01', $lt: '2026-01-01T04:00:00+01:00' } }, [1, 2]],
    [{ '$columns.day': { $in: ['2026-01-03'] } }, [2]],
    [{ '$columns.maker': 'C4CA4238-a0b9-2382-0dcc-509a6f75849b' }, [1]],
    [{ '$columns.tags': { $eq: 'all', $ne: 't2' } }, [1, 3, 4]],
    [{ $or: [{ '$columns.about.n': 5 }, { $id: 7 }] }, [5, 7]],
  ];
  for (const [filter, ids] of cases)
    expect([filter, await search(filter)]).toMatchObject([
      filter,
      { matches: ids.map((id) => ({ id: `${id}` })) },
    ]);
  expect(await search({ '$columns.sold': true })).toMatchObject({ explain: [{ way: 'index' }] });
  const counted = await gateway.send('POST', `${path}/vectors/count`, {
    body: { filter: { '$columns.price': { $lt: 100 } } },
  });
  expect(counted.body).toEqual({ count: 99 });
  const refusals: [object, RegExp][] = [
    [{ '$columns.cost': 1 }, /has no column "cost"/],
    [{ '$columns.price': '1' }, /must be a number/],
    [{ '$columns.weight': 1e300 }, /fits the type real/],
    [{ '$columns.day': '2026-02-30' }, /must be a date/],
    [{ price: 1 }, /no metadata column; filter by/],
  ];
  for (const [filter, detail] of refusals)
    expect(await search(filter)).toMatchObject({ status: 400, detail: expect.stringMatching(detail) });
});

test('a row that somebody inserts at the same time gets what an upsert names, and keeps the rest', async () => {
  await gateway.sql(0, `create table public.meeting (id text primary key, doc jsonb, embedding vector(2))`);
  const answer = await gateway.send('POST', '/v1/collections/meeting/attach', {
    body: { table: 'public.meeting' },
  });
  await jobDone((answer.body as { job: { id: string } }).job.id);
  const write = (id: string) =>
    gateway.send('POST', '/v1/collections/meeting/vectors', {
      body: { vectors: [{ id, embedding: [1, 2] }] },
    });
  const { results } = (await write('a')).body as { results: { coordinator: string }[] };
  const place = gateway.nodes.findIndex(({ name }) => name === results[0]!.coordinator);
  const user = new pg.Client(gateway.nodes[place]!.url);
  await user.connect();
  try {
    await user.query('delete from meeting');
    await user.query(`begin; insert into meeting values ('a', '{"kept": true}')`);
    const writing = write('a');
    await eventually('the upsert waits for the row', async () => {
      const waiting = await gateway.sql(
        place,
        `select from pg_stat_activity where datname = current_database() and wait_event_type = 'Lock'
          and query like '%meeting%'`,
      );
      return waiting.length > 0;
    });
    await user.query('commit');
    expect((await writing).status).toBe(200);
    const { rows } = await user.query('select doc, embedding::text from meeting');
    expect(rows).toEqual([{ doc: { kept: true }, embedding: '[1,2]' }]);
  } finally {
    await user.end();
  }
});

/** A patch must change only the columns in the definition, and only once for each request key. */
async function patchRow(path: string, [table, where]: readonly [string, string]): Promise<void> {
  const row = async (node: number) =>
    (await gateway.sql(node, `select to_jsonb(t) as row from "${table}" t where ${where}`))[0]![
      'row'
    ] as object;
  const before = await row(0);
  const patch = (body: object, headers: Record<string, string> = {}) =>
    gateway.send('PATCH', `${path}?consistency=all`, { body, headers });
  const merge = () => patch({ metadata: { new: null, more: [1] } }, { 'idempotency-key': 'merged' });
  const merged = await merge();
  expect(merged).toMatchObject({ status: 200, body: { consistency: 'all' } });
  const { version } = merged.body as { version: { text: string } };
  expect(await merge()).toMatchObject({ status: 200, body: { version } });
  const ifMatch = { 'if-match': `"${version.text}"` };
  expect(await patch({ embedding: [8, 1] }, ifMatch)).toMatchObject({ status: 200 });
  expect(await patch({ embedding: [9, 1] }, ifMatch)).toMatchObject({
    status: 412,
    body: { code: 'version_mismatch' },
  });
  for (const node of [0, 1, 2])
    expect(await row(node)).toEqual({ ...before, doc: { more: [1] }, 'Body Vec': '[8,1]' });
}

test('routes address rows of an attached table by the text of any key, and say what is not supported', async () => {
  await gateway.sql(
    0,
    `create table public."Odd One" ("select" bigint, day date, "Body Vec" vector(2),
      distance text not null default 'far', doc jsonb, embedding text, primary key (day, "select"))`,
  );
  await gateway.sql(
    0,
    `insert into "Odd One" select i, '2026-01-31', array[i, 1]::real[]::vector, 'd', jsonb_build_object('n', i)
      from generate_series(1, 20) i`,
  );
  const answer = await gateway.send('POST', '/v1/collections/odd/attach', {
    body: { table: 'public."Odd One"', metric: 'l2' },
  });
  await jobDone((answer.body as { job: { id: string } }).job.id);
  const id = (day: string, n: number): string => JSON.stringify([day, String(n)]);
  const path = (key: string): string => `/v1/collections/odd/vectors/${encodeURIComponent(key)}`;
  expect(await gateway.send('GET', path(id('2026-01-31', 7)))).toMatchObject({
    status: 200,
    body: { id: id('2026-01-31', 7), embedding: [7, 1], metadata: { n: 7 } },
  });
  const added = id('2026-02-01', -3);
  const written = await gateway.send('POST', '/v1/collections/odd/vectors', {
    headers: { 'idempotency-key': 'once' },
    body: {
      vectors: [
        { id: added, embedding: [7, 1], metadata: { new: true } },
        { id: id('2026-01-31', 2), embedding: [0, 0], metadata: {} },
        { id: '["2026-1-1","2"]', embedding: [0, 0] },
      ],
    },
  });
  expect(written).toMatchObject({
    status: 200,
    body: {
      results: [
        { id: added, version: { counter: expect.anything() } },
        {},
        { error: { code: 'invalid_key' } },
      ],
    },
  });
  for (const node of [0, 1, 2])
    await eventually(`node ${node} follows`, async () => {
      const rows = await gateway.sql(node, `select from "Odd One" where "select" = -3`);
      return rows.length === 1;
    });
  expect(
    await gateway.send('POST', '/v1/collections/odd/search', {
      body: {
        id: id('2026-01-31', 8),
        k: 3,
        include: ['metadata', 'version', 'embedding'],
        filter: { $or: [{ n: { $lt: 9 } }, { new: true }] },
      },
    }),
  ).toMatchObject({
    status: 200,
    body: {
      matches: [
        { id: id('2026-01-31', 8), distance: 0, embedding: [8, 1], metadata: { n: 8 } },
        { distance: 1, version: { counter: expect.anything() } },
        { distance: 1 },
      ],
    },
  });
  const byIds = { $or: [{ $id: { $in: [added, 'no key'] } }, { $id: id('2026-01-31', 8) }] };
  const counted = await gateway.send('POST', '/v1/collections/odd/vectors/count', {
    body: { filter: byIds },
  });
  expect(counted.body).toEqual({ count: 2 });
  const got = await gateway.send('POST', '/v1/collections/odd/vectors/get', {
    body: { ids: [added, id('2020-01-01', 1)] },
  });
  expect(got.body).toMatchObject({
    items: [{ id: added, metadata: { new: true } }, { error: { code: 'vector_not_found' } }],
  });
  expect(await gateway.send('DELETE', path(id('2026-01-31', 2)))).toMatchObject({ status: 200 });
  for (const node of [0, 1, 2])
    await eventually(`node ${node} follows`, async () => {
      const rows = await gateway.sql<{ n: string }>(
        node,
        `select "select" as n from "Odd One" where "select" in (-3, 2)`,
      );
      return rows.length === 1 && rows[0]!.n === '-3';
    });
  const refused: [string, string, object | undefined, string][] = [
    ['GET', path('7'), undefined, 'invalid_key'],
    ['GET', path('["2026-02-30","1"]'), undefined, 'invalid_key'],
    ['GET', path('["2026-01-31", "7"]'), undefined, 'invalid_key'],
    ['GET', path('["2026-01-31","9223372036854775808"]'), undefined, 'invalid_key'],
    ['GET', `${path(added)}?include=siblings`, undefined, 'not_supported'],
    ['PATCH', path('7'), { metadata: {} }, 'invalid_key'],
    ['PATCH', path(added), { crdt: { n: { increment: 1 } } }, 'crdt_unknown_field'],
  ];
  for (const [method, to, body, code] of refused)
    expect((await gateway.send(method, to, body === undefined ? {} : { body })).body).toMatchObject({ code });

  await patchRow(path(added), ['Odd One', '"select" = -3']);

  await gateway.sql(
    0,
    'create table public.plain (id smallint primary key, word text not null, many vector)',
  );
  await gateway.sql(0, `insert into plain values (5, 'five', '[1,2,3]')`);
  const plain = await gateway.send('POST', '/v1/collections/plain/attach', {
    body: { table: 'public.plain' },
  });
  await jobDone((plain.body as { job: { id: string } }).job.id);
  expect((await gateway.send('GET', '/v1/collections/plain/vectors/5')).body).toMatchObject({
    id: '5',
    embedding: [1, 2, 3],
    metadata: null,
  });
  expect(
    await gateway.send('PATCH', '/v1/collections/plain/vectors/5', { body: { metadata: {} } }),
  ).toMatchObject({ status: 400, body: { code: 'invalid_metadata' } });
  expect(
    await gateway.send('PATCH', '/v1/collections/plain/vectors/5', { body: { embedding: [1] } }),
  ).toMatchObject({ status: 400, body: { code: 'not_supported' } });
  for (const [verb, body] of [
    ['search', { embedding: [1, 2, 3] }],
    ['vectors', { vectors: [{ id: '6', embedding: null }] }],
  ] as const)
    expect((await gateway.send('POST', `/v1/collections/plain/${verb}`, { body })).body).toMatchObject({
      code: 'not_supported',
      detail: expect.stringMatching(/no fixed dimension/),
    });
});
