/** Import and export over HTTP with real nodes. The client knows only the two routes. */
import { connect } from 'node:net';
import { setTimeout as sleep } from 'node:timers/promises';
import { gzipSync } from 'node:zlib';
import { afterAll, beforeAll, expect, test } from '@jest/globals';
import { dotOf } from '#core/model/versioning/version-view.ts';
import { encodeToken } from '#core/quorum/replica/token.ts';
import { isLong } from '#testing/variables.ts';
import { eventually } from '#testing/wait.ts';
import { freshGateway } from '../../harness/cluster.ts';
import type { TestGateway } from '../../support/gateway-fixture.ts';
import { exportText, importLines, linesOf, openExport, openImport, type Report } from './line-client.ts';

let gateway: TestGateway;
let collections = 0;
beforeAll(async () => {
  gateway = await freshGateway({ count: 2 });
});
afterAll(async () => {
  await gateway[Symbol.asyncDispose]();
});

async function fresh(definition: object = {}): Promise<string> {
  const name = `lines${(collections += 1)}`;
  const body = { dimension: 2, ...definition };
  expect((await gateway.send('PUT', `/v1/collections/${name}`, { body })).status).toBe(201);
  return name;
}

const line = (id: string, more: object = {}): string =>
  `${JSON.stringify({ id, embedding: [1, 2], ...more })}\n`;
const numbered = (count: number, more: object = {}): string[] =>
  Array.from({ length: count }, (_, at) => line(`k${at}`, more));

interface Row {
  readonly id: string;
  readonly metadata: Record<string, unknown>;
  readonly version?: { readonly text: string };
}
async function rowsOf(collection: string, query = ''): Promise<Row[]> {
  const lines = (await exportText(gateway, collection, { query })).trimEnd().split('\n');
  const rows = lines.map((text) => JSON.parse(text) as Row);
  expect(rows.pop()).toEqual({ export: { complete: true, rows: rows.length } });
  return rows;
}
const versionsOf = async (collection: string): Promise<Map<string, string>> =>
  new Map((await rowsOf(collection, '?include=version')).map(({ id, version }) => [id, version!.text]));

test('many rows are the same after an import, an export and another import, packed and not', async () => {
  const first = await fresh({ dimension: 4 });
  const second = await fresh({ dimension: 4 });
  const count = isLong ? 20_000 : 5000;
  const rows = Array.from({ length: count }, (_, at) => ({
    id: `id ${at} é"`,
    embedding: at % 100 === 0 ? null : [at / 7, -at, 1e-7 * at, 0.1].map(Math.fround),
    metadata: { at, nested: { text: 'line\nbreak \u2028', list: [1, 2.5, null, true] } },
  }));
  const body = rows.map((row) => JSON.stringify(row)).join('\n');
  const packed = { headers: { 'content-encoding': 'gzip' } };
  // No replicator runs in this test, and on a busy machine a node may count as down for a moment. Below ALL, a row
  // could then reach only one node, and be missing in an export from the other.
  const reports = await importLines(gateway, first, gzipSync(body), { ...packed, query: '?consistency=all' });
  expect(reports.at(-1)).toMatchObject({ line: count, written: count, failed: 0, done: true });
  expect(reports.slice(0, -1).every(({ done }) => !done)).toBe(true);

  const answer = await openExport(gateway, first, { headers: { 'accept-encoding': 'gzip' } });
  expect(answer.headers.get('content-encoding')).toBe('gzip');
  const plain = await openExport(gateway, first, { headers: { 'accept-encoding': 'gzip;q=0' } });
  expect(plain.headers.get('content-encoding')).toBeNull();
  const text = await answer.text();
  expect(await plain.text()).toBe(text);
  const again = await importLines(gateway, second, text, { query: '?consistency=all' });
  expect(again.at(-1)).toMatchObject({ line: count + 1, written: count, failed: 0, done: true });

  const found = (await rowsOf(second)) as unknown as typeof rows;
  const byId = new Map(found.map((row) => [row.id, row]));
  expect(byId.size).toBe(rows.length);
  const floats = (embedding: number[] | null) => embedding && [...Float32Array.from(embedding)];
  const different = rows.filter(({ id, ...row }) => {
    const { embedding, metadata } = byId.get(id)!;
    return (
      JSON.stringify([floats(embedding), sorted(metadata)]) !==
      JSON.stringify([row.embedding, sorted(row.metadata)])
    );
  });
  expect(different).toEqual([]);
  expect(await exportText(gateway, second, { query: '?embedding=base64' })).toContain(
    '"embedding":{"base64":"',
  );
});

/** Sorts the keys, because jsonb has its own order. */
const sorted = (value: unknown): unknown =>
  typeof value !== 'object' || value === null || Array.isArray(value)
    ? value
    : Object.entries(value)
        .toSorted(([a], [b]) => (a < b ? -1 : 1))
        .map(([key, inner]) => [key, sorted(inner)]);

test('an export with a token has what the token names, whichever replica has it', async () => {
  const collection = await fresh();
  await importLines(gateway, collection, numbered(20).join(''));
  // Each node gets a write through SQL that the other one does not receive.
  const writes = [];
  for (const node of [0, 1]) {
    await gateway.sql(node, `insert into ${collection} values ($1, '[1,2]')`, [`only ${node}`]);
    const [version] = await gateway.sql<{ origin: number; counter: string }>(
      node,
      `select origin, counter::text as counter from pgquorum.version_${collection} where id = $1`,
      [`only ${node}`],
    );
    writes.push({ id: `only ${node}`, dot: dotOf(version!) });
  }
  const token = encodeToken({ collection, writes, positions: [] });
  const ids = (await rowsOf(collection, `?token=${token}`)).map(({ id }) => id);
  expect(ids).toEqual(expect.arrayContaining(['only 0', 'only 1']));
  const other = await openExport(gateway, await fresh(), { query: `?token=${token}` });
  expect(await other.json()).toMatchObject({ code: 'invalid_token' });
});

test.each([
  ['halfvec', [1, 0.5, -2]],
  ['sparsevec', { dimension: 3, indices: [0, 2], values: [0.5, 3] }],
  ['bit', '101'],
])('embeddings of the type %s go out and in again', async (vectorType, embedding) => {
  const from = await fresh({ dimension: 3, vectorType });
  const to = await fresh({ dimension: 3, vectorType });
  await importLines(gateway, from, `${JSON.stringify({ id: 'a', embedding })}`);
  for (const query of ['', '?embedding=base64']) {
    const text = await exportText(gateway, from, { query });
    expect((await importLines(gateway, to, text)).at(-1)).toMatchObject({ written: 1, failed: 0 });
    expect(await rowsOf(to)).toEqual([{ id: 'a', embedding, metadata: {} }]);
  }
});

test('what is wrong with a line is told with its number and a code, and the others are written', async () => {
  const collection = await fresh();
  const lines: readonly (readonly [string, string | null])[] = [
    [line('a').trim(), null],
    ['{"id": "b", "embedding": [1, 2]', 'invalid_request'],
    ['', null],
    [line('c', { ttl: 5 }).trim(), 'unknown_field'],
    [line('d', { embedding: [1] }).trim(), 'dimension_mismatch'],
    [line('e', { model: 'none' }).trim(), 'unknown_field'],
    ['7', 'invalid_request'],
    [`{"id": "${'long'.repeat(2_200_000)}"}`, 'request_too_large'],
    ['{"export": {"complete": false, "rows": 3, "error": {"code": "overloaded"}}}', 'invalid_request'],
    [line('f', { crdt: { views: 1 } }).trim(), 'crdt_unknown_field'],
    [line('g').trim(), null],
  ];
  const reports = await importLines(gateway, collection, lines.map(([text]) => text).join('\r\n'));
  expect(reports.at(-1)).toMatchObject({ line: 11, written: 2, failed: 8, done: true });
  const reported = reports.flatMap(({ errors = [] }) => errors);
  expect(reported.map((failure) => [failure.line, failure.error.code])).toEqual(
    lines.flatMap(([, code], at) => (code === null ? [] : [[at + 1, code]])),
  );
  expect(reported[2]).toMatchObject({ id: 'd' });
  expect((await rowsOf(collection)).map(({ id }) => id).toSorted()).toEqual(['a', 'g']);
  const many = await importLines(gateway, collection, 'no\n'.repeat(1200));
  expect(many.flatMap(({ errors = [] }) => errors)).toHaveLength(100);
  expect(many.at(-1)).toMatchObject({ failed: 1200, done: true });
});

test('a row that the table refuses keeps none of its neighbours out', async () => {
  const collection = await fresh();
  for (const node of [0, 1])
    await gateway.sql(node, `alter table ${collection} add check (id not in ('k7', 'k8', 'k444'))`);
  const reports = await importLines(gateway, collection, numbered(1000).join(''));
  expect(reports.at(-1)).toMatchObject({ line: 1000, written: 997, failed: 3, done: true });
  expect(
    reports.flatMap(({ errors = [] }) => errors).map(({ line, id, error }) => [line, id, error.code]),
  ).toEqual([8, 9, 445].map((line) => [line, `k${line - 1}`, 'constraint_violated']));
});

test('values of CRDT fields come back as they were, also over others, and a repeat counts nothing twice', async () => {
  const crdt = { views: 'g-counter', stock: 'pn-counter', title: 'lww-register', tags: 'or-set' };
  const definition = { conflicts: { strategy: 'crdt', crdt } };
  const first = await fresh(definition);
  const second = await fresh(definition);
  const fields = [
    { views: 7, stock: -3, title: { de: 'Apfel' }, tags: [true, 5, 'red'] },
    { views: 0, stock: 0, title: null, tags: [] },
    { views: 9007199254740991, stock: 12, title: 'x', tags: Array.from({ length: 300 }, (_, at) => at) },
  ];
  const body = fields.map((crdt, at) => line(`k${at}`, { crdt })).join('');
  const options = { query: '?consistency=all', headers: { 'idempotency-key': 'fields' } };
  for (const time of [1, 2]) {
    const reports = await importLines(gateway, first, body, options);
    expect([time, reports.at(-1)]).toEqual([
      time,
      expect.objectContaining({ written: 3, failed: 0, done: true }),
    ]);
  }
  const valuesOf = async (collection: string): Promise<unknown[]> =>
    ((await rowsOf(collection, '?include=crdt')) as unknown as { id: string; crdt: unknown }[])
      .toSorted((a, b) => (a.id < b.id ? -1 : 1))
      .map(({ crdt: values }) => values);
  expect(await valuesOf(first)).toEqual(fields);

  const plain = { query: '?consistency=all' };
  await importLines(gateway, second, line('k0', { crdt: { stock: 40, tags: ['blue', 'red'] } }), plain);
  const exported = await exportText(gateway, first, { query: '?include=crdt,version' });
  for (const time of [1, 2]) {
    const reports = await importLines(gateway, second, exported, plain);
    expect([time, reports.at(-1)]).toEqual([
      time,
      expect.objectContaining({ written: 3, failed: 0, done: true }),
    ]);
    expect(await valuesOf(second)).toEqual(fields);
  }
  // The fields must be on each node, not only on the one that was exported.
  for (const node of [0, 1])
    expect(await gateway.sql(node, `select pgquorum.crdt_get('${second}', 'k0') as crdt`)).toEqual([
      { crdt: fields[0] },
    ]);

  const wrong = [
    [{ views: -6 }, 'crdt_bad_value'],
    [{ views: 1.5 }, 'crdt_bad_value'],
    [{ stock: '1' }, 'crdt_bad_value'],
    [{ tags: [[1]] }, 'crdt_bad_value'],
    [{ tags: 'red' }, 'crdt_bad_value'],
    [{ none: 1 }, 'crdt_unknown_field'],
    [[], 'crdt_bad_value'],
  ] as const;
  const mixed = wrong.map(([crdt]) => line('k0', { crdt })).join('') + line('k0', { crdt: { views: 6 } });
  const reports = await importLines(gateway, second, mixed, plain);
  expect(reports.at(-1)).toMatchObject({ written: 1, failed: wrong.length });
  expect(reports.flatMap(({ errors = [] }) => errors).map(({ error }) => error.code)).toEqual(
    wrong.map(([, code]) => code),
  );
  expect(await valuesOf(second)).toEqual(fields);
});

test('of an id that comes more than once the last line stands', async () => {
  const collection = await fresh();
  const body = Array.from({ length: 2600 }, (_, at) => line(`k${at % 701}`, { metadata: { at } }));
  body.push(line('k0', { metadata: { at: 'a' } }), line('k0', { metadata: { at: 'b' } }));
  expect((await importLines(gateway, collection, body.join(''))).at(-1)).toMatchObject({ written: 2602 });
  const rows = await rowsOf(collection);
  expect(rows).toHaveLength(701);
  for (const { id, metadata } of rows) {
    const at = Number(id.slice(1));
    expect(metadata).toEqual({ at: at === 0 ? 'b' : at + 701 * Math.floor((2599 - at) / 701) });
  }
});

test('an import whose connection broke stops, and continues after the last reported line without repeats', async () => {
  const collection = await fresh();
  const lines = numbered(4000);
  const headers = { 'idempotency-key': 'the import' };
  const gone = new AbortController();
  const half = async function* () {
    yield lines.slice(0, 2100).join('');
    await new Promise((resolve) => gone.signal.addEventListener('abort', resolve));
  };
  const answer = await openImport(gateway, collection, half(), { headers, signal: gone.signal });
  let reported: Report | undefined;
  for await (const report of linesOf<Report>(answer)) {
    reported = report;
    if (report.line === 2000) break;
  }
  expect(reported).toMatchObject({ line: 2000, written: 2000, done: false });
  gone.abort();
  const before = await versionsOf(collection);
  expect(before.size).toBe(2000);
  const rest = await importLines(gateway, collection, lines.join(''), { headers, query: '?from=2000' });
  expect(rest.at(-1)).toMatchObject({ line: 4000, written: 2000, done: true });
  const after = await versionsOf(collection);
  expect(after.size).toBe(4000);
  for (const [id, version] of before) expect(after.get(id)).toBe(version);
  // Repeating the whole import, or a part that starts in the middle of a block, must not write anything again.
  for (const query of ['', '?from=1234'])
    expect((await importLines(gateway, collection, lines.join(''), { headers, query })).at(-1)?.done).toBe(
      true,
    );
  expect(await versionsOf(collection)).toEqual(after);

  const other = await importLines(gateway, collection, numbered(4000, { metadata: { other: 1 } }).join(''), {
    headers,
  });
  expect(other.at(-1)).toMatchObject({
    line: 0,
    done: false,
    error: { code: 'idempotency_key_reused', status: 409 },
  });
  const short = await importLines(gateway, collection, lines.slice(0, 10).join(''), { query: '?from=11' });
  expect(short.at(-1)).toMatchObject({ done: false, error: { code: 'invalid_request' } });
});

test('an import that ends before its body leaves the connection to later requests', async () => {
  const collection = await fresh();
  const lines = numbered(20_000);
  await importLines(gateway, collection, lines[1]!, { headers: { 'idempotency-key': 'early' } });
  const socket = connect(gateway.gateway.httpPort, '127.0.0.1');
  let answers = '';
  socket.on('data', (part) => (answers += String(part)));
  try {
    const body = lines.join('');
    socket.write(
      `POST /v1/collections/${collection}/import HTTP/1.1\r\nhost: 127.0.0.1\r\nidempotency-key: early\r\n` +
        `content-type: application/x-ndjson\r\ncontent-length: ${body.length + 1}\r\n\r\n${body}`,
    );
    await eventually('the import is refused', () => /idempotency_key_reused.*\r\n0\r\n/s.test(answers));
    socket.write('\n');
    // The gateway closes the connection if a request body is still open two seconds after the response.
    await sleep(2500);
    expect(socket.readyState).toBe('open');
  } finally {
    socket.destroy();
  }
});

test('an export that broke off goes on behind the last id that came', async () => {
  const collection = await fresh();
  await importLines(gateway, collection, numbered(3000, { metadata: { filler: 'x'.repeat(2000) } }).join(''));
  const gone = new AbortController();
  const answer = await openExport(gateway, collection, { signal: gone.signal });
  const ids: string[] = [];
  for await (const { id } of linesOf<Row>(answer)) {
    ids.push(id);
    if (ids.length === 1111) break;
  }
  gone.abort();
  const rest = await rowsOf(collection, `?after=${ids.at(-1)}`);
  expect(rest).toHaveLength(3000 - 1111);
  expect(new Set([...ids, ...rest.map(({ id }) => id)]).size).toBe(3000);
  // The export can continue after a row that was deleted meanwhile.
  await gateway.send('DELETE', `/v1/collections/${collection}/vectors/${ids[1110]}`);
  expect(await rowsOf(collection, `?after=${ids.at(-1)}`)).toEqual(rest);
});

test('shards that are on some of the nodes come once, each from one that holds it', async () => {
  const collection = await fresh({ replicationFactor: 1, shards: 8 });
  await importLines(gateway, collection, numbered(500).join(''));
  const counts = await Promise.all(
    [0, 1].map(async (node) => (await gateway.sql(node, `select from ${collection}`)).length),
  );
  expect(Math.min(...counts)).toBeGreaterThan(0);
  // Inserts rows on nodes that do not hold their shard. The export must ignore such rows, which are left over
  // from a shard that was moved away. The node is a replica of all shards only within the transaction.
  for (const node of [0, 1])
    await gateway.sql(
      node,
      `create temporary table roles on commit drop as
         select * from pgquorum.shard_role where collection = '${collection}';
       update pgquorum.shard_role set role = 'replica' where collection = '${collection}';
       insert into ${collection} select 'k' || i, '[9,9]' from generate_series(0, 499) i on conflict do nothing;
       update pgquorum.shard_role r set role = o.role from roles o
         where (r.collection, r.shard) = (o.collection, o.shard)`,
    );
  const rows = await rowsOf(collection);
  expect(new Set(rows.map(({ id }) => id)).size).toBe(500);
  expect(rows).toEqual(expect.not.arrayContaining([expect.objectContaining({ embedding: [9, 9] })]));
});

test('rows that no version knows of are missed, and that is reported', async () => {
  await gateway.sql(
    0,
    'create table public.items (a int, b text collate "C", v vector(2), primary key (a, b))',
  );
  await gateway.sql(0, `insert into items values (1, 'before', '[1,2]')`);
  const attached = await gateway.send('POST', '/v1/collections/items/attach', {
    body: { table: 'public.items' },
  });
  expect(attached.status).toBe(202);
  const item = { id: '[“2”,"x"]'.replaceAll(/[“”]/g, '"'), embedding: [3, 4] };
  const reports = await importLines(
    gateway,
    'items',
    `${JSON.stringify(item)}\n{"id":"7","embedding":[1,2]}`,
  );
  expect(reports.at(-1)).toMatchObject({
    written: 1,
    failed: 1,
    errors: [{ error: { code: 'invalid_key' } }],
  });
  const text = await exportText(gateway, 'items');
  const [row, end] = text
    .trimEnd()
    .split('\n')
    .map((jsonLine) => JSON.parse(jsonLine) as unknown);
  expect(row).toEqual(item);
  expect(end).toMatchObject({ export: { complete: false, rows: 1, error: { code: 'version_missing' } } });
});

test('requests that can not begin are answered as others are', async () => {
  const collection = await fresh();
  const statusOf = async (answer: Promise<Response>) => {
    const { code } = (await (await answer).json()) as { code: string };
    return [(await answer).status, code];
  };
  const send = (query: string, headers = {}, name = collection) =>
    statusOf(openImport(gateway, name, line('a'), { query, headers }));
  expect(await send('', {}, 'nobody')).toEqual([404, 'collection_not_found']);
  expect(await send('?consistency=some')).toEqual([400, 'invalid_request']);
  expect(await send('?madeUp=1')).toEqual([400, 'unknown_field']);
  expect(await send('?from=-1')).toEqual([400, 'invalid_request']);
  expect(await send('', { 'content-type': 'application/json' })).toEqual([415, 'unsupported_media_type']);
  expect(await send('', { 'content-encoding': 'br' })).toEqual([415, 'unsupported_media_type']);
  expect(await statusOf(openExport(gateway, collection, { query: '?embedding=none' }))).toEqual([
    400,
    'invalid_request',
  ]);
  expect(await statusOf(openExport(gateway, 'nobody'))).toEqual([404, 'collection_not_found']);
  const elsewhere = await gateway.send('POST', `/v1/collections/${collection}/vectors`, {
    raw: line('a'),
    headers: { 'content-type': 'application/x-ndjson' },
  });
  expect(elsewhere).toMatchObject({ status: 415, body: { code: 'unsupported_media_type' } });
  const broken = await importLines(gateway, collection, gzipSync(line('a')).subarray(0, 15), {
    headers: { 'content-encoding': 'gzip' },
  });
  expect(broken.at(-1)).toMatchObject({ done: false, error: { code: 'invalid_request' } });
  await eventually('nothing of it was written', async () => (await rowsOf(collection)).length === 0);
});
