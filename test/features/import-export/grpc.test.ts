/** Import and export over gRPC with real nodes. The client has only the .proto files. */
import { createHash } from 'node:crypto';
import { once } from 'node:events';
import type grpc from '@grpc/grpc-js';
import { afterAll, beforeAll, expect, test } from '@jest/globals';
import { eventually } from '#testing/wait.ts';
import { freshGateway } from '../../harness/cluster.ts';
import { type TestGateway } from '../../support/gateway-fixture.ts';
import { failure, GrpcClient } from '../../support/grpc-client.ts';

const hashed = (name: string, grants: string): string =>
  `${name}=sha256:${createHash('sha256').update(`${name}-key`).digest('hex')}:${grants}`;

let gateway: TestGateway;
let client: GrpcClient;
let collections = 0;
beforeAll(async () => {
  const keys = [
    hashed('root', '*'),
    hashed('reader', 'vectors:read'),
    hashed('writer', 'vectors:write@mine'),
  ];
  gateway = await freshGateway({ count: 2, env: { PGQUORUM_API_KEYS: keys.join(',') } });
  client = new GrpcClient(gateway.gateway.grpcPort, 'root-key');
});
afterAll(async () => {
  client?.[Symbol.dispose]();
  await gateway?.[Symbol.asyncDispose]();
});

async function fresh(definition: object = {}, name = `lines${(collections += 1)}`): Promise<string> {
  const body = { dimension: 2, ...definition };
  await client.call('Collections', 'Put', { name, definition: body });
  return name;
}

interface Vector {
  readonly id: string;
  readonly embedding?: object | null;
  readonly metadataJson?: string;
  readonly crdtJson?: string;
}
interface Report {
  readonly line: string;
  readonly written: string;
  readonly failed: string;
  readonly done: boolean;
  readonly errors: readonly { line: string; id: string; error: { code: string } }[];
  readonly token: string;
}
interface Exported {
  readonly vector: Vector;
  readonly version: { text: string; origin: string } | null;
}

async function allOf<T>(stream: AsyncIterable<unknown>): Promise<T[]> {
  const all: T[] = [];
  for await (const message of stream) all.push(message as T);
  return all;
}

/** Sends the vectors in messages of 300. */
async function importAll(
  collection: string,
  vectors: readonly object[],
  more: object = {},
): Promise<Report[]> {
  const call = client.exchange('Vectors', 'Import');
  const reports = allOf<Report>(call);
  reports.catch(() => undefined); // the caller that awaits the reports gets the error
  call.write({ collection, ...more });
  for (let at = 0; at < vectors.length; at += 300)
    if (!call.write({ vectors: vectors.slice(at, at + 300) })) await once(call, 'drain');
  call.end();
  return reports;
}

const exportAll = async (collection: string, more: object = {}): Promise<Exported[]> =>
  (await allOf<{ vectors: Exported[] }>(client.stream('Vectors', 'Export', { collection, ...more }))).flatMap(
    ({ vectors }) => vectors,
  );

test('values of CRDT fields are imported as they were exported', async () => {
  const definition = { conflicts: { strategy: 'crdt', crdt: { views: 'g-counter', tags: 'or-set' } } };
  const first = await fresh(definition);
  const second = await fresh(definition);
  const crdtJson = '{"tags":["red"],"views":7}';
  const onAll = { options: { consistency: 'all' } };
  await importAll(first, [{ id: 'a', crdtJson }, { id: 'b' }], onAll);
  const exported = await exportAll(first, { include: ['crdt'] });
  await importAll(
    second,
    exported.map(({ vector }) => vector),
    onAll,
  );
  const found = (await exportAll(second, { include: ['crdt'] })).map(({ vector }) => vector);
  expect(Object.fromEntries(found.map(({ id, crdtJson: values }) => [id, JSON.parse(values!)]))).toEqual({
    a: { tags: ['red'], views: 7 },
    b: { tags: [], views: 0 },
  });
  expect(
    await failure(client.call('Vectors', 'Upsert', { collection: second, vectors: [{ id: 'a', crdtJson }] })),
  ).toMatchObject({ reason: 'not_supported' });
});

const f32le = (...numbers: number[]): Buffer => Buffer.from(new Float32Array(numbers).buffer);
const numbered = (count: number): Vector[] =>
  Array.from({ length: count }, (_, at) => ({ id: `k${at}`, embedding: { f32le: f32le(at, -at) } }));

test('what an import was given an export gives, and another import takes as it is', async () => {
  const first = await fresh();
  const second = await fresh();
  const vectors = Array.from({ length: 5000 }, (_, at) => ({
    id: `id ${at}\n"`,
    ...(at % 100 === 0
      ? {}
      : { embedding: at % 2 === 0 ? { values: [at, 0.5] } : { f32le: f32le(at, 0.5) } }),
    metadataJson: `{"at": ${at},\n"text": "a\\nb"}`,
  }));
  // No replicator runs in this test, and on a busy machine a node may count as down for a moment. Below ALL, a row
  // could then reach only one node, and be missing in an export from the other.
  const onAll = { options: { consistency: 'all' } };
  const reports = await importAll(first, vectors, onAll);
  expect(reports.at(-1)).toMatchObject({ line: '5000', written: '5000', failed: '0', done: true });
  expect(reports.slice(0, -1).every(({ done }) => !done)).toBe(true);
  const exported = await exportAll(first);
  expect(
    (
      await importAll(
        second,
        exported.map(({ vector }) => vector),
        onAll,
      )
    ).at(-1)!.written,
  ).toBe('5000');
  const found = new Map((await exportAll(second)).map(({ vector }) => [vector.id, vector]));
  expect(found.size).toBe(5000);
  const wrong = vectors.filter(({ id }, at) => {
    const { embedding, metadataJson } = found.get(id)! as { embedding: { f32le: Buffer } | null } & Vector;
    const isSame = at % 100 === 0 ? embedding === null : embedding!.f32le.equals(f32le(at, 0.5));
    return !isSame || metadataJson !== `{"at": ${at}, "text": "a\\nb"}`;
  });
  expect(wrong).toEqual([]);
});

test.each([
  ['halfvec', { f32le: f32le(1, 0.5, -2) }],
  ['sparsevec', { sparse: { dimension: 3, indices: [0, 2], values: [0.5, 3] } }],
  ['bit', { bits: '101' }],
])('embeddings of the type %s go in and out', async (vectorType, embedding) => {
  const name = await fresh({ dimension: 3, vectorType });
  await importAll(name, [{ id: 'a', embedding }]);
  expect(await exportAll(name)).toMatchObject([{ vector: { id: 'a', embedding } }]);
});

test('what is wrong with a vector is told with its place and a code, and the others are written', async () => {
  const name = await fresh();
  const vectors: readonly (readonly [object, string | null])[] = [
    [{ id: 'a' }, null],
    [{}, 'invalid_key'],
    [{ id: 'b', embedding: { values: [1] } }, 'dimension_mismatch'],
    [{ id: 'c', metadataJson: '{' }, 'invalid_request'],
    [{ id: 'd', embedding: { values: [1, 2], bits: '1' } }, 'invalid_request'],
    [{ id: 'e', crdtJson: '{"views": 1}' }, 'crdt_unknown_field'],
    [{ id: 'f', metadataJson: `"${'long'.repeat(2_200_000)}"` }, 'request_too_large'],
    [{ id: 'g' }, null],
  ];
  const reports = await importAll(
    name,
    vectors.map(([vector]) => vector),
  );
  expect(reports.at(-1)).toMatchObject({ line: '8', written: '2', failed: '6', done: true });
  expect(
    reports.flatMap(({ errors }) => errors.map((lineError) => [lineError.line, lineError.error.code])),
  ).toEqual(vectors.flatMap(([, code], at) => (code === null ? [] : [[`${at + 1}`, code]])));
  expect((await exportAll(name)).map(({ vector }) => vector.id).toSorted()).toEqual(['a', 'g']);
});

test('an interrupted import or export continues after the last report, and repeats nothing', async () => {
  const name = await fresh();
  const options = { idempotencyKey: 'the import', consistency: 'all' };
  const call = client.exchange('Vectors', 'Import');
  call.write({ collection: name, options, vectors: numbered(1200) });
  const [report] = (await once(call, 'data')) as [Report];
  call.on('error', () => undefined); // the call was cancelled
  call.cancel();
  expect(report).toMatchObject({ done: false, token: '' });
  expect(Number(report.line)).toBeLessThanOrEqual(1000);
  const versions = async () =>
    new Map(
      (await exportAll(name, { include: ['version'] })).map((row) => [row.vector.id, row.version!.text]),
    );
  const before = await versions();
  expect(before.size).toBeGreaterThanOrEqual(Number(report.line));
  const [last] = (await importAll(name, numbered(1500), { options, from: report.line })).slice(-1);
  expect(last).toMatchObject({ line: '1500', done: true, token: expect.stringMatching(/./) });
  const after = await versions();
  expect(after.size).toBe(1500);
  for (const [id, version] of before) expect([id, after.get(id)]).toEqual([id, version]);

  const all = (await exportAll(name)).map(({ vector }) => vector.id);
  expect((await exportAll(name, { after: all[699] })).map(({ vector }) => vector.id)).toEqual(all.slice(700));
});

test('one that can not go on says how far it came, and fails', async () => {
  const name = await fresh();
  const call = client.exchange('Vectors', 'Import');
  const reports: Report[] = [];
  call.on('data', (report: Report) => reports.push(report));
  call.write({ collection: name, from: 10, vectors: numbered(7) });
  call.end();
  expect(await failure(once(call, 'end'))).toMatchObject({ reason: 'invalid_request' });
  expect(reports).toMatchObject([{ line: '7', written: '0', done: false }]);
  expect(await failure(importAll('nowhere', numbered(1)))).toMatchObject({ reason: 'collection_not_found' });
  expect(await failure(importAll(name, [], { options: { consistency: 'most' } }))).toMatchObject({
    status: 'INVALID_ARGUMENT',
  });
  expect(await failure(exportAll(name, { include: ['everything'] }))).toMatchObject({
    status: 'INVALID_ARGUMENT',
  });
});

test('capabilities and limits are those of HTTP, and who may not hear of nodes does not', async () => {
  const mine = await fresh({}, 'mine');
  await importAll(mine, numbered(1));
  const outcome = async (key: string | null, collection: string, verb: 'Import' | 'Export') => {
    using other = new GrpcClient(gateway.gateway.grpcPort, key);
    if (verb === 'Export')
      return await allOf<object>(other.stream('Vectors', 'Export', { collection, include: ['version'] }));
    const call = other.exchange('Vectors', 'Import');
    call.end({ collection, vectors: [{ id: 'x' }, { id: 'y', embedding: { values: [1] } }] });
    return await allOf<object>(call);
  };
  for (const [key, collection, verb, reason] of [
    [null, mine, 'Import', 'unauthenticated'],
    [null, mine, 'Export', 'unauthenticated'],
    ['reader-key', mine, 'Import', 'permission_denied'],
    ['writer-key', mine, 'Export', 'permission_denied'],
    ['writer-key', 'lines1', 'Import', 'permission_denied'],
  ] as const)
    expect(await failure(outcome(key, collection, verb))).toMatchObject({ reason });
  expect(await outcome('writer-key', mine, 'Import')).toMatchObject([{ written: '1', failed: '1' }]);
  const [{ vectors }] = (await outcome('reader-key', mine, 'Export')) as [{ vectors: Exported[] }];
  expect(vectors[0]!.version).toMatchObject({ text: expect.stringMatching(/^\d+\.\d+$/), origin: '' });
});

test('a deadline ends an import; what was sent before it is written', async () => {
  const name = await fresh();
  const call = client.exchange('Vectors', 'Import', { deadline: Date.now() + 1500 });
  call.write({ collection: name, vectors: numbered(500) });
  await expect(allOf(call)).rejects.toMatchObject({ code: 4 });
  expect(await exportAll(name)).toHaveLength(500);
});

test('at most sixteen streams of a kind are open, and a stream whose client has left does not count', async () => {
  const name = await fresh({ dimension: 2000 });
  const embedding = { f32le: Buffer.alloc(8000) };
  const rows = Array.from({ length: 2000 }, (_, at) => ({ id: `k${at}`, embedding }));
  expect((await importAll(name, rows)).at(-1)).toMatchObject({ written: '2000' });
  const open = {
    Export: (): grpc.ClientReadableStream<object> => client.stream('Vectors', 'Export', { collection: name }),
    Import: () => {
      const call = client.exchange('Vectors', 'Import');
      call.write({ collection: name });
      return call;
    },
  };
  for (const begin of [open.Export, open.Import]) {
    const calls = Array.from({ length: 16 }, begin);
    for (const call of calls) call.on('error', () => undefined); // the call was cancelled
    const refused = async (): Promise<boolean> => {
      const call = begin();
      const first = once(call, 'data').then(
        () => null,
        (error: grpc.ServiceError) => error,
      );
      const error = await first;
      call.on('error', () => undefined); // the call was cancelled
      call.cancel();
      if (error !== null)
        expect(await failure(Promise.reject(error))).toMatchObject({ reason: 'overloaded' });
      return error !== null;
    };
    await eventually('all are open', refused);
    for (const call of calls) call.cancel();
    await eventually('their places are free', async () => !(await refused()));
  }
});
