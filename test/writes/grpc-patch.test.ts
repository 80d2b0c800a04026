/** Patches and CRDT fields over gRPC. */
import grpc from '@grpc/grpc-js';
import { afterAll, beforeAll, expect, test } from '@jest/globals';
import { freshGateway } from '../harness/cluster.ts';
import { type TestGateway } from '../support/gateway-fixture.ts';
import { GrpcClient } from '../support/grpc-client.ts';

let gateway: TestGateway;
let client: GrpcClient;

beforeAll(async () => {
  gateway = await freshGateway({ count: 1 });
  client = new GrpcClient(gateway.gateway.grpcPort);
  const conflicts = {
    strategy: 'crdt',
    crdt: { views: 'g-counter', stock: 'pn-counter', title: 'lww-register', tags: 'or-set' },
  };
  const made = await gateway.send('PUT', '/v1/collections/docs', { body: { dimension: 3, conflicts } });
  expect(made.status).toBe(201);
});

afterAll(async () => {
  client[Symbol.dispose]();
  await gateway[Symbol.asyncDispose]();
});

const f32le = (...numbers: number[]) => Buffer.from(new Float32Array(numbers).buffer);
const upsert = (...vectors: object[]) => client.call('Vectors', 'Upsert', { collection: 'docs', vectors });
const patch = (id: string, body: object) =>
  client.call('Vectors', 'Patch', { collection: 'docs', id, ...body });
const read = async (id: string) =>
  ((await client.call('Vectors', 'Get', { collection: 'docs', ids: [id] })) as { results: object[] })
    .results[0]!;

/** Returns the status of a failed call, and whether its details have this code. */
const failure = async (call: Promise<unknown>, code: string) => {
  const error = await call.then(
    () => {
      throw new Error('the call succeeded');
    },
    (cause: unknown) => cause as grpc.ServiceError,
  );
  const details = error.metadata.get('grpc-status-details-bin')[0] as Buffer;
  expect([code, details.includes(code), error.details]).toEqual([code, true, error.details]);
  return { status: grpc.status[error.code], message: error.details };
};

interface Written {
  readonly results: [
    { version: { text: string; counter: string }; operation: object | null; coordinator: string },
  ];
}

test('a patch changes row and fields, and reads and searches show them', async () => {
  const before = (await upsert({
    id: 'a',
    embedding: { values: [1, 2, 3] },
    metadataJson: '{"n":1,"gone":2}',
  })) as unknown as Written;
  const counted = (await patch('a', { crdt: { views: { increment: '2' } } })) as unknown as Written;
  expect(counted).toMatchObject({
    results: [
      { id: 'a', coordinator: 'n1', acks: ['n1'], operation: { origin: 'n1', counter: expect.any(String) } },
    ],
    consistency: 'quorum',
  });
  expect(counted.results[0].version.text).toBe(before.results[0].version.text);
  const done = (await patch('a', {
    metadataJson: '{"gone":null,"big":12345678901234567891}',
    embedding: { f32le: f32le(3, 2, 1) },
    crdt: {
      views: { increment: '1' },
      stock: { decrement: '9007199254740991' },
      title: { setJson: '{"de":"Titel"}' },
      tags: { addJson: '"x"' },
    },
    ifMatch: before.results[0].version.text,
  })) as unknown as Written;
  expect(done.results[0].version.text).not.toBe(before.results[0].version.text);
  const crdtJson = expect.stringContaining('"stock":-9007199254740991') as unknown;
  const stored = (await read('a')) as { crdtJson: string };
  expect(stored).toMatchObject({
    embedding: { f32le: f32le(3, 2, 1) },
    metadataJson: '{"n": 1, "big": 12345678901234567891}',
    crdtJson,
  });
  expect(JSON.parse(stored.crdtJson)).toEqual({
    views: 3,
    stock: -9_007_199_254_740_991,
    title: { de: 'Titel' },
    tags: ['x'],
  });
  expect(
    await client.call('Vectors', 'Search', {
      collection: 'docs',
      id: 'a',
      include: ['crdt'],
      filterJson: '{"crdt.tags":{"$contains":"x"}}',
    }),
  ).toMatchObject({ matches: [{ id: 'a', crdtJson }] });
  await patch('a', { clearEmbedding: true, crdt: { tags: { removeJson: '"x"' } } });
  const cleared = (await read('a')) as { embedding: unknown; crdtJson: string };
  expect(cleared.embedding).toBeNull();
  expect(JSON.parse(cleared.crdtJson)).toMatchObject({ tags: [] });
});

test('a repeat is known again whatever the order of its fields is', async () => {
  await upsert({ id: 'ordered', embedding: { values: [1, 2, 3] } });
  const fields = [
    ['views', { increment: '5' }],
    ['stock', { increment: '7' }],
  ];
  for (const orderedFields of [fields, fields.toReversed()])
    await patch('ordered', {
      crdt: Object.fromEntries(orderedFields),
      options: { idempotencyKey: 'ordered' },
    });
  const { crdtJson } = (await read('ordered')) as { crdtJson: string };
  expect(JSON.parse(crdtJson)).toMatchObject({ views: 5, stock: 7 });
});

test('a repeat under an idempotency key counts once', async () => {
  await upsert({ id: 'k' });
  const send = () => patch('k', { crdt: { views: { increment: '5' } }, options: { idempotencyKey: 'once' } });
  expect(await send()).toEqual(await send());
  expect(JSON.parse(((await read('k')) as { crdtJson: string }).crdtJson)).toMatchObject({ views: 5 });
  await failure(
    patch('k', { crdt: { views: { increment: '6' } }, options: { idempotencyKey: 'once' } }),
    'idempotency_key_reused',
  );
});

test('bad patches have the codes that HTTP has, and change nothing', async () => {
  const { results } = (await upsert({
    id: 'bad',
    metadataJson: '{"n":1}',
  })) as unknown as Written;
  const before = await read('bad');
  const row = { metadataJson: '{"n":2}' };
  const cases: [body: object, status: string, code: string][] = [
    [{}, 'INVALID_ARGUMENT', 'invalid_request'],
    [{ crdt: { likes: { increment: '1' } }, ...row }, 'INVALID_ARGUMENT', 'crdt_unknown_field'],
    [{ crdt: { views: { decrement: '1' } }, ...row }, 'INVALID_ARGUMENT', 'crdt_wrong_operation'],
    [{ crdt: { views: {} }, ...row }, 'INVALID_ARGUMENT', 'crdt_wrong_operation'],
    [{ crdt: { views: { increment: '0' } }, ...row }, 'INVALID_ARGUMENT', 'crdt_bad_value'],
    [
      { crdt: { views: { increment: '18446744073709551615' } }, ...row },
      'INVALID_ARGUMENT',
      'crdt_bad_value',
    ],
    [{ crdt: { tags: { addJson: '' } }, ...row }, 'INVALID_ARGUMENT', 'crdt_bad_value'],
    [{ crdt: { tags: { addJson: '{' } }, ...row }, 'INVALID_ARGUMENT', 'invalid_request'],
    [{ embedding: { values: [1] }, ...row }, 'INVALID_ARGUMENT', 'dimension_mismatch'],
    [
      { embedding: { values: [1, 2, 3] }, clearEmbedding: true, ...row },
      'INVALID_ARGUMENT',
      'invalid_request',
    ],
    [{ ifMatch: 'soon', ...row }, 'INVALID_ARGUMENT', 'invalid_request'],
    [{ options: { consistency: 'most' }, ...row }, 'INVALID_ARGUMENT', 'invalid_request'],
  ];
  for (const [body, status, code] of cases)
    expect(await failure(patch('bad', body), code)).toMatchObject({ status });
  const stale = await failure(patch('bad', { ifMatch: '1.999999', ...row }), 'version_mismatch');
  expect(stale.status).toBe('ABORTED');
  expect(stale.message).toContain(results[0].version.text);
  expect(await failure(patch('none', row), 'vector_not_found')).toMatchObject({ status: 'NOT_FOUND' });
  expect(await read('bad')).toEqual(before);
});
