/**
 * Searches by each metric, with filters and limits. The test writes the rows on all nodes with SQL, because there is no
 * replication.
 */
import { afterAll, beforeAll, expect, test } from '@jest/globals';
import { freshGateway } from '../../harness/cluster.ts';
import type { TestGateway } from '../../support/gateway-fixture.ts';
import { GrpcClient } from '../../support/grpc-client.ts';
import { textPlan } from '../../capture/text-plan.ts';

let gateway: TestGateway;

beforeAll(async () => {
  gateway = await freshGateway({ count: 2 });
  for (const metric of ['cosine', 'l2', 'inner-product', 'l1']) {
    const name = metric.replace('-', '_');
    expect(
      (await gateway.send('PUT', `/v1/collections/${name}`, { body: { dimension: 2, metric } })).status,
    ).toBe(201);
    for (const node of [0, 1])
      await gateway.sql(
        node,
        `insert into ${name} (id, embedding)
          values ('x', '[1,0]'), ('y', '[0,2]'), ('xy', '[3,3]'), ('far', '[-5,-5]'), ('none', null)`,
      );
  }
  await gateway.send('PUT', '/v1/collections/many', {
    body: { dimension: 2, vectorType: 'halfvec', index: { type: 'hnsw', m: 8, efConstruction: 32 } },
  });
  await gateway.send('PUT', '/v1/collections/plain', {
    body: { dimension: 2, metric: 'l2', index: { type: 'none' } },
  });
  await gateway.send('PUT', '/v1/collections/unindexed', {
    body: { dimension: 2, index: { type: 'none' } },
  });
  for (const node of [0, 1]) {
    await gateway.sql(
      node,
      `insert into unindexed select i::text, array[cos(i / 500.0), sin(i / 500.0)]::real[]::public.vector,
        jsonb_build_object('even', i % 2 = 0) from generate_series(0, 1499) i`,
    );
    await gateway.sql(
      node,
      `insert into many (id, embedding, metadata)
        select i::text, array[cos(i / 1000.0), sin(i / 1000.0)]::real[]::public.halfvec,
        jsonb_build_object('n', i, 'even', i % 2 = 0) from generate_series(0, 1499) i`,
    );
    await gateway.sql(
      node,
      `insert into plain (id, embedding, metadata) select value ->> 0, $2::public.vector, value -> 1
        from jsonb_array_elements($1::jsonb)`,
      [JSON.stringify(Object.entries(metadata)), '[1,1]'],
    );
  }
});

afterAll(async () => {
  await gateway[Symbol.asyncDispose]();
});

const metadata = {
  a: { n: 5, t: 'apple', tags: ['red', 'sweet'], deep: { er: true }, none: null },
  b: { n: 6.5, t: 'Banana', tags: ['yellow'], deep: { er: false } },
  c: { n: '7', t: 'cherry', tags: 'red' },
  d: { n: 12345678901234567890n.toString(), other: { n: 1 }, list: [{ sku: 1, qty: 2 }, { sku: 3 }, {}] },
  e: { must: [{ key: 'n' }], limits: { gte: 5 } },
};

interface Found {
  matches: {
    id: string;
    distance: number;
    score: number;
    metadata?: unknown;
    embedding?: number[];
    version?: { text: string };
  }[];
}

const search = async (collection: string, body: object) => {
  const answer = await gateway.send('POST', `/v1/collections/${collection}/search`, { body });
  return { status: answer.status, body: answer.body as Found & Record<string, unknown> };
};

test.each([
  ['cosine', ['x', 'xy', 'y', 'far'], 0, 1],
  ['l2', ['x', 'y', 'xy', 'far'], 0, 1],
  ['inner_product', ['xy', 'x', 'y', 'far'], -3, 3],
  ['l1', ['x', 'y', 'xy', 'far'], 0, 1],
])(
  '%s finds the nearest first, and nothing that has no embedding',
  async (collection, order, distance, score) => {
    const { status, body } = await search(collection, { embedding: [1, 0] });
    expect(status).toBe(200);
    expect(body.matches.map((match) => match.id)).toEqual(order);
    expect(body.matches[0]!.distance).toBeCloseTo(distance);
    expect(body.matches[0]!.score).toBeCloseTo(score);
    const scores = body.matches.map((match) => match.score);
    expect(scores).toEqual(scores.toSorted((a, b) => b - a));
    expect(body).toMatchObject({ shardsSearched: 64, shardsTotal: 64, partial: false });
  },
);

test('a search near a stored vector, with what is asked for', async () => {
  const { body } = await search('l2', { id: 'y', k: 2, include: ['embedding', 'version'] });
  expect(body.matches).toMatchObject([
    { id: 'y', distance: 0, embedding: [0, 2], version: { text: expect.stringMatching(/^[12]\.\d+$/) } },
    { id: 'x', embedding: [1, 0] },
  ]);
  expect(body.matches[0]).not.toHaveProperty('metadata');
});

test('maxDistance ends the list', async () => {
  expect(
    (await search('l2', { embedding: [1, 0], maxDistance: 2.5 })).body.matches.map((match) => match.id),
  ).toEqual(['x', 'y']);
});

test('k beyond ef_search finds them all, also through a filter that few rows pass', async () => {
  expect((await search('many', { embedding: [1, 0], k: 1200 })).body.matches).toHaveLength(1200);
  const even = (await search('many', { embedding: [1, 0], k: 500, filter: { even: true } })).body.matches;
  expect(even).toHaveLength(500);
  expect(even.every((match) => (match.metadata as { even: boolean }).even)).toBe(true);
  const last = (
    await search('many', { embedding: [1, 0], k: 3, efSearch: 10, filter: { n: { $gte: 1497 } } })
  ).body.matches;
  expect(last.map((match) => match.id).toSorted()).toEqual(['1497', '1498', '1499']);
});

test.each<[string, object, string[]]>([
  ['equality of a number', { n: 5 }, ['a']],
  ['equality of a text', { t: 'apple' }, ['a']],
  ['null equals a missing field', { t: null }, ['d', 'e']],
  ['null and nothing else', { none: { $eq: null, $exists: true } }, ['a']],
  ['equality of an array', { tags: ['red', 'sweet'] }, ['a']],
  ['equality of an object', { deep: { er: false } }, ['b']],
  ['a text equals an array that has it', { tags: 'red' }, ['a', 'c']],
  ['$ne leaves out an array that has the value', { tags: { $ne: 'red' } }, ['b', 'd', 'e']],
  ['$nin', { tags: { $nin: ['sweet', 'yellow'] } }, ['c', 'd', 'e']],
  ['each bound may hold for another element', { 'list.sku': { $gt: 2, $lt: 2 } }, ['d']],
  ['a path through an array of objects', { 'list.sku': 3 }, ['d']],
  ['the id', { $id: { $in: ['a', 'e', 7] } }, ['a', 'e']],
  ['a range of ids', { $id: { $gte: 'b', $lt: 'd' } }, ['b', 'c']],
  ['a field with the name of a clause', { must: { $eq: [{ key: 'n' }] } }, ['e']],
  ['a value with the name of an operator', { limits: { $eq: { gte: 5 } } }, ['e']],
  ['a path', { 'deep.er': true }, ['a']],
  ['$eq', { n: { $eq: 6.5 } }, ['b']],
  ['$ne matches where the field is missing', { n: { $ne: 5 } }, ['b', 'c', 'd', 'e']],
  ['$gt of numbers leaves texts out', { n: { $gt: 5 } }, ['b']],
  ['a range', { n: { $gte: 5, $lt: 6.5 } }, ['a']],
  ['$lte', { n: { $lte: 6.5 } }, ['a', 'b']],
  ['texts by code point', { t: { $gt: 'Z' } }, ['a', 'c']],
  ['$in', { n: { $in: [5, '7', null] } }, ['a', 'c', 'e']],
  ['$in of nothing', { n: { $in: [] } }, []],
  ['$exists', { none: { $exists: true } }, ['a']],
  ['not $exists', { n: { $exists: false } }, ['e']],
  ['$in of many values', { n: { $in: [...Array.from({ length: 300 }, (_, at) => at + 100), 6.5] } }, ['b']],
  ['$contains', { tags: { $contains: 'red' } }, ['a']],
  ['$contains of a whole element', { list: { $contains: { sku: 3 } } }, ['d']],
  ['$contains of a part of an element', { list: { $contains: { sku: 1 } } }, []],
  ['$contains of an empty object', { list: { $contains: {} } }, ['d']],
  ['a position in an array', { 'tags.0': 'red' }, ['a']],
  ['$in at a position in an array', { 'tags.1': { $in: ['sweet', 'sour'] } }, ['a']],
  ['$contains below a position in an array', { 'list.0.sku': { $in: [1] } }, ['d']],
  ['$and', { $and: [{ t: 'apple' }, { n: 5 }] }, ['a']],
  ['$or', { $or: [{ t: 'apple' }, { n: '7' }] }, ['a', 'c']],
  ['$not', { $not: { n: { $gt: 5 } } }, ['a', 'c', 'd', 'e']],
  ['several fields', { t: 'Banana', n: { $gt: 6 } }, ['b']],
  ['quotes and SQL in names and values', { "x'; drop table plain; --": "'); drop table plain; --" }, []],
  ['an empty filter', {}, ['a', 'b', 'c', 'd', 'e']],
])('filter: %s', async (_name, filter, ids) => {
  const { status, body } = await search('plain', { embedding: [1, 1], filter, k: 100 });
  expect([status, body.matches?.map((match) => match.id).toSorted()]).toEqual([200, ids]);
});

test('an integer counts as its text wherever an id is taken, also beyond 2^53', async () => {
  await gateway.send('PUT', '/v1/collections/numbered', { body: { dimension: 2, replicationFactor: 1 } });
  const send = async (path: string, body: string, type = 'application/json') => {
    const answer = await gateway.send('POST', `/v1/${path}`, {
      raw: body,
      headers: { 'content-type': type },
    });
    return typeof answer.body === 'string'
      ? (JSON.parse(answer.body.trim().split('\n').at(-1)!) as unknown)
      : answer.body;
  };
  const at = 'collections/numbered';
  const ids = ['7', '9007199254740993', '100000000000000000000000'];
  const each = ids.map((id) => ({ id }));
  const item = (id: string): string => `{"id": ${id}, "embedding": [1, 1]}`;
  expect(
    await send(`${at}/vectors`, `{"vectors": [${[...ids, '8', '"8"'].map(item).join()}]}`),
  ).toMatchObject({
    results: [...each, ...[0, 1].map(() => ({ id: '8', error: { code: 'invalid_request' } }))],
  });
  expect(await send(`${at}/import`, item('-9'), 'application/x-ndjson')).toMatchObject({ written: 1 });
  expect(await send(`${at}/vectors/get`, `{"ids": [-9, ${ids.join()}]}`)).toMatchObject({
    items: [{ id: '-9' }, ...each].map((row) => ({ ...row, embedding: [1, 1] })),
  });
  expect(await send(`${at}/search`, `{"id": 7, "filter": {"$id": ${ids[1]}}}`)).toMatchObject({
    matches: [each[1]],
  });
  const operations = [`"op": "check", "id": ${ids[1]}, "exists": true`, '"op": "get", "ids": [7]'];
  const list = operations.map((operation) => `{"collection": "numbered", ${operation}}`).join();
  expect(await send('transactions/run', `{"operations": [${list}]}`)).toMatchObject({
    results: [{ count: 1 }, { vectors: [{ id: '7' }] }],
  });
  expect(await send(`${at}/vectors/delete`, `{"ids": [${ids.join()}]}`)).toMatchObject({ results: each });
  expect(await send(`${at}/vectors/count`, '{}')).toEqual({ count: 1 });
});

test('a collection with an HNSW index gets an index on its metadata, unless it declines', async () => {
  await gateway.send('PUT', '/v1/collections/declined', { body: { dimension: 2, metadataIndex: false } });
  const indexed = await gateway.sql(
    1,
    `select tablename from pg_indexes where tablename in ('many', 'plain', 'declined') and indexdef ~ 'USING gin'`,
  );
  expect(indexed).toEqual([{ tablename: 'many' }]);
});

test('for a tenant, $id means its plain ids, and no filter reaches further', async () => {
  const path = '/v1/collections/shared';
  await gateway.send('PUT', path, { body: { dimension: 2, replicationFactor: 1, tenant: { field: 'org' } } });
  const vectors = ['a/1', 'a/2', 'a/3', 'b/1', 'b/4'].map((id) => ({ id, embedding: [1, 1] }));
  await gateway.send('POST', `${path}/vectors`, { body: { vectors } });
  const found = async (filter: object) => {
    const { body } = await gateway.send('POST', `${path}/search`, {
      headers: { 'pgquorum-tenant': 'a' },
      body: { embedding: [1, 1], filter },
    });
    return (body as Found).matches?.map(({ id }) => id) ?? body;
  };
  expect(await found({ $id: { $in: [1, 4, 'a/2', 'b/1'] } })).toEqual(['1']);
  expect(await found({ $id: { $gt: '1' } })).toEqual(['2', '3']);
  expect(await found({ $or: [{ org: 'b' }, { $id: 2 }] })).toEqual(['2']);
  expect(await found({ $or: [{ $tenant: 'b' }] })).toMatchObject({ code: 'unknown_field' });
});

test('`vector` is answered with the name that was meant', async () => {
  const item = { id: 'a', vector: [1, 1] };
  const path = '/v1/collections/plain';
  const lines = { raw: JSON.stringify(item), headers: { 'content-type': 'application/x-ndjson' } };
  const answers = [
    await gateway.send('POST', `${path}/vectors`, { body: { vectors: [item] } }),
    await gateway.send('PATCH', `${path}/vectors/a`, { body: { vector: [1, 1] } }),
    await search('plain', { vector: [1, 1] }),
    await gateway.send('POST', `${path}/search/batch`, { body: { searches: [{ vector: [1, 1] }] } }),
    await gateway.send('POST', `${path}/import`, lines),
  ];
  for (const answer of answers)
    expect(JSON.stringify(answer)).toContain(
      'vector is not a field of this request; did you mean embedding?',
    );
});

const batch = async (collection: string, searches: readonly unknown[]) => {
  const path = `/v1/collections/${collection}/search/batch`;
  const { status, body } = await gateway.send('POST', path, { body: { searches } });
  return { status, results: (body as { results: (Found & { error?: { code: string } })[] }).results };
};

test('several searches at once find what each finds by itself, and one that fails has its own error', async () => {
  const searches: object[] = Array.from({ length: 30 }, (_, at) => ({
    ...(at % 2 === 0 ? { embedding: [30 - at, at] } : { id: String(at * 40) }),
    k: 1 + at,
    include: at % 3 === 0 ? ['embedding'] : ['metadata'],
    ...(at % 5 === 0 ? { filter: { even: true } } : {}),
  }));
  const failing: Record<number, [object, string]> = {
    3: [{ id: 'nobody' }, 'vector_not_found'],
    8: [{ embedding: [1, 2, 3] }, 'dimension_mismatch'],
    20: [{ embedding: [1, 2], filter: { n: { $near: 1 } } }, 'unknown_field'],
    21: [{ embedding: [1, 2], filter: { n: { $gt: [] } } }, 'invalid_request'],
  };
  for (const [at, [search]] of Object.entries(failing)) searches[Number(at)] = search;
  const { status, results } = await batch('unindexed', searches);
  expect([status, results.length]).toEqual([200, searches.length]);
  for (const [at, result] of results.entries()) {
    const single = await search('unindexed', searches[at]!);
    if (failing[at] === undefined) expect(result.matches).toEqual(single.body.matches);
    else expect([result.error?.code, single.body['code']]).toEqual([failing[at][1], failing[at][1]]);
  }
  expect(await batch('many', [])).toEqual({ status: 200, results: [] });
});

test('several searches over gRPC', async () => {
  using client = new GrpcClient(gateway.gateway.grpcPort);
  const { results } = await client.call('Vectors', 'SearchBatch', {
    collection: 'plain',
    searches: [
      { id: 'a', k: 1, filterJson: '{"n": 5}' },
      { id: 'nobody' },
      { embedding: { values: [1, 1] } },
    ],
  });
  expect(results).toMatchObject([
    { found: { matches: [{ id: 'a', metadataJson: expect.stringContaining('apple') }], shardsTotal: 64 } },
    { error: { code: 'vector_not_found' } },
    { found: { matches: { length: 5 } } },
  ]);
});

test('explain says how each node found its matches', async () => {
  const explain = async (collection: string, body: object) =>
    (await search(collection, { embedding: [1, 0], explain: true, ...body })).body['explain'];
  const ms = expect.any(Number);
  const node = expect.stringMatching(/^n[12]$/);
  expect(await explain('many', {})).toEqual([{ node, way: 'nearest', rowsMatching: null, ms }]);
  expect(await explain('many', { exact: true })).toEqual([{ node, way: 'all', rowsMatching: null, ms }]);
  expect(await explain('many', { filter: { even: true } })).toEqual([
    { node, way: 'index', rowsMatching: 750, ms },
  ]);
  expect(await explain('many', { filter: { n: 7 } })).toEqual([{ node, way: 'all', rowsMatching: 1, ms }]);
  expect((await search('many', { embedding: [1, 0] })).body).not.toHaveProperty('explain');
});

test('new values of a selective filter need no sample, and a value that many rows have still finds them', async () => {
  await gateway.send('PUT', '/v1/collections/skewed', {
    body: { dimension: 2, metric: 'l2', index: { type: 'hnsw' } },
  });
  for (const node of [0, 1])
    await gateway.sql(
      node,
      `insert into skewed select i, array[i, 0], jsonb_build_object('doc', least(i, 100))
        from generate_series(1, 1000) i`,
    );
  const find = async (doc: number) => {
    const { body } = await search('skewed', { embedding: [100, 0], k: 2, filter: { doc }, explain: true });
    const [{ way, rowsMatching }] = body['explain'] as [{ way: string; rowsMatching: number | null }];
    return { ids: body.matches.map(({ id }) => id), way, rowsMatching };
  };
  // Each node samples the table at its first search, and again after some seconds. The other searches need no sample.
  const selective = [];
  for (let doc = 1; doc <= 20; doc += 1) selective.push(await find(doc));
  expect(selective).toMatchObject(selective.map((_, at) => ({ ids: [String(at + 1)], way: 'all' })));
  expect(selective.map(({ rowsMatching }) => rowsMatching)).toContain(null);
  expect(await find(100)).toEqual({ ids: ['100', '101'], way: 'index', rowsMatching: 901 });
  expect(await find(0)).toEqual({ ids: [], way: 'all', rowsMatching: 0 });
});

test('a search with a text finds what is near, what has the words, and first what is both', async () => {
  const textSearch = { field: 'about.title', language: 'english' };
  const make = (of: object) =>
    gateway.send('PUT', '/v1/collections/shoes', { body: { dimension: 2, metric: 'l2', textSearch: of } });
  expect(await make({ ...textSearch, language: 'klingon' })).toMatchObject({
    status: 400,
    body: { code: 'invalid_request', detail: expect.stringMatching(/klingon/) },
  });
  const made = await make(textSearch);
  expect(made).toMatchObject({ status: 201, body: { definition: { textSearch } } });
  const titles = {
    near: 'Sandals',
    both: 'A pair of running shoes',
    words: 'Shoes for runners: run, run, run!',
    far: 'A hat',
  };
  const at = { near: '[0,0]', both: '[0,1]', words: '[50,50]', far: '[9,9]' };
  const rows = Object.entries(titles).map(([id, title]) => ({
    id,
    embedding: at[id as keyof typeof at],
    metadata: { about: { title }, new: id !== 'words' },
  }));
  for (const node of [0, 1])
    await gateway.sql(
      node,
      `insert into shoes (id, embedding, metadata) select r.id, r.embedding::public.vector, r.metadata
        from jsonb_to_recordset($1) r(id text, embedding text, metadata jsonb)`,
      [JSON.stringify(rows)],
    );
  const body = { embedding: [0, 0], text: 'run shoe', explain: true };
  const { body: found } = await search('shoes', body);
  expect(found.matches.map(({ id }) => id)).toEqual(['both', 'words', 'near', 'far']);
  expect(found.matches[0]).toMatchObject({ distance: 1, score: 0.75 });
  // With so few rows, the search compares all of them and uses no vector index.
  expect(found['explain']).toMatchObject([{ way: 'all' }, { way: 'text' }]);
  const { matches: byText } = (await search('shoes', { text: 'run shoe' })).body;
  expect(byText).toMatchObject([
    { id: 'words', distance: null },
    { id: 'both', distance: null },
  ]);
  expect(byText[0]!.score).toBeGreaterThan(byText[1]!.score);
  const filtered = await search('shoes', { ...body, k: 2, filter: { new: true } });
  expect(filtered.body.matches.map(({ id }) => id)).toEqual(['both', 'near']);
  using client = new GrpcClient(gateway.gateway.grpcPort);
  const overGrpc = await client.call('Vectors', 'Search', {
    collection: 'shoes',
    embedding: { values: [0, 0] },
    text: '"running shoes" -hat',
    textMatch: 'all',
    explain: true,
  });
  expect(overGrpc).toMatchObject({
    matches: [{ id: 'both' }, { id: 'near' }, { id: 'far' }, { id: 'words' }],
    explain: [{ way: 'all' }, { way: 'text' }],
  });
  // The statement of the search uses the index.
  expect(await textPlan(gateway, 'shoes', body)).toContain('Bitmap Index Scan on shoes_text_idx');
  expect(await search('many', { embedding: [1, 0], text: 'x' })).toMatchObject({
    status: 400,
    body: { code: 'not_supported' },
  });
});
