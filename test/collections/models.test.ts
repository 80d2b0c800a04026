/**
 * Embedding models: the model of an item, the model of the existing row, and what happens to other items in the same
 * batch.
 */
import { afterAll, beforeAll, expect, test } from '@jest/globals';
import { PgquorumClient, type SearchRequest } from '../../libs/client/index.ts';
import { freshGateway } from '../harness/cluster.ts';
import { allOf } from '../imports/line-client.ts';
import { failure, GrpcClient } from '../support/grpc-client.ts';
import { addRecord } from '../conflicts/conflict-records.ts';
import { type TestGateway } from '../support/gateway-fixture.ts';

let gateway: TestGateway;
const vectors = '/v1/collections/docs/vectors';

beforeAll(async () => {
  // With one node, a batch is not split. Batches are atomic per node, so here each batch is atomic as a whole.
  gateway = await freshGateway({ count: 1 });
  const made = await gateway.send('PUT', '/v1/collections/docs', {
    body: { dimension: 3, conflicts: { models: ['small', 'large', 'huge'] } },
  });
  expect(made.status).toBe(201);
});

afterAll(async () => {
  await gateway[Symbol.asyncDispose]();
});

interface Result {
  id: string;
  version?: { text: string };
  error?: { code: string; status: number; detail: string };
}

const upsert = async (items: Record<string, string | undefined>, extra: object = {}) => {
  const answer = await gateway.send('POST', vectors, {
    body: {
      vectors: Object.entries(items).map(([id, model]) => ({
        id,
        embedding: [1, 2, 3],
        ...(model === undefined ? {} : { model }),
        ...extra,
      })),
    },
  });
  return { status: answer.status, results: (answer.body as { results: Result[] }).results };
};
const read = async (id: string) =>
  (await gateway.send('GET', `${vectors}/${id}`)).body as {
    model?: string | null;
    metadata: unknown;
    version: { text: string };
  };
const codes = (results: Result[]) => results.map(({ error }) => error?.code ?? 'ok');

test('a version shows the model that its write named; one without a model counts as the first', async () => {
  expect((await upsert({ plain: undefined, s: 'small', l: 'large' })).status).toBe(200);
  expect((await read('plain')).model).toBeNull();
  expect((await read('s')).model).toBe('small');
  expect((await read('l')).model).toBe('large');
  const before = await read('l');
  expect(codes((await upsert({ l: undefined, s: undefined })).results)).toEqual(['model_required', 'ok']);
  expect(await read('l')).toEqual(before);
  expect((await read('s')).model).toBe('small');
  await upsert({ s: 'huge' });
  expect((await read('s')).model).toBe('huge');
  const many = await gateway.send('POST', `${vectors}/get`, { body: { ids: ['plain', 's'] } });
  expect(many.body).toMatchObject({ items: [{ model: null }, { model: 'huge' }] });
});

test('an item whose key has a later model fails alone', async () => {
  await upsert({ b1: 'large', b2: 'small', dead: 'huge' });
  await gateway.send('DELETE', `${vectors}/dead`);
  const before = await read('b1');
  const { status, results } = await upsert(
    { b3: 'small', b1: 'small', b2: 'large', b4: undefined, dead: 'large', b5: 'tiny', b0: 'huge' },
    { metadata: { second: true } },
  );
  expect(status).toBe(200);
  expect(codes(results)).toEqual([
    'ok',
    'model_outdated',
    'ok',
    'ok',
    'model_outdated',
    'model_unknown',
    'ok',
  ]);
  expect(results[1]!.error).toMatchObject({ status: 409, detail: expect.stringMatching(/"large".*"small"/) });
  expect(results[5]!.error).toMatchObject({ status: 400 });
  expect(await read('b1')).toEqual(before);
  for (const [id, model] of [
    ['b3', 'small'],
    ['b2', 'large'],
    ['b4', null],
    ['b0', 'huge'],
  ] as const)
    expect(await read(id)).toMatchObject({ model, metadata: { second: true } });
  expect((await gateway.send('GET', `${vectors}/dead`)).status).toBe(404);
  expect((await upsert({ b1: 'small' })).status).toBe(409);
});

test('the others of a batch are written together or not at all, whatever models they name', async () => {
  await upsert({ c1: 'large' });
  await gateway.sql(0, `alter table docs add constraint no_bad check (id <> 'bad')`);
  const { results } = await upsert({ c0: 'small', c1: 'small', bad: 'huge', c2: undefined });
  expect(codes(results)).toEqual([
    'constraint_violated',
    'constraint_violated',
    'constraint_violated',
    'constraint_violated',
  ]);
  for (const id of ['c0', 'c2']) expect((await gateway.send('GET', `${vectors}/${id}`)).status).toBe(404);
});

test('batches that name models in any order at the same time all end, and the latest model stays', async () => {
  const models = ['small', 'large', 'huge', undefined];
  const rounds = await Promise.all(
    Array.from({ length: 12 }, (_, round) =>
      upsert(
        Object.fromEntries(Array.from({ length: 8 }, (_one, at) => [`r${at}`, models[(round + at) % 4]])),
      ),
    ),
  );
  for (const { results } of rounds)
    for (const { error } of results)
      if (error !== undefined) expect(error.code).toMatch(/^model_(outdated|required)$/);
  for (let at = 0; at < 8; at++) expect((await read(`r${at}`)).model).toBe('huge');
});

test('a patch names the model of its embedding, and none may lower it', async () => {
  await upsert({ p: 'small' });
  const patch = (body: object) => gateway.send('PATCH', `${vectors}/p`, { body });
  expect(await patch({ metadata: {}, model: 'large' })).toMatchObject({ body: { code: 'invalid_request' } });
  expect((await patch({ embedding: [3, 2, 1], model: 'large' })).status).toBe(200);
  expect(await read('p')).toMatchObject({ model: 'large', metadata: {} });
  expect((await patch({ metadata: { n: 1 } })).status).toBe(200);
  const before = await read('p');
  expect(before.model).toBe('large');
  expect(await patch({ embedding: [1, 1, 1], model: 'small' })).toMatchObject({
    status: 409,
    body: { code: 'model_outdated' },
  });
  expect(await patch({ embedding: [1, 1, 1], model: 'tiny' })).toMatchObject({
    status: 400,
    body: { code: 'model_unknown' },
  });
  expect(await patch({ embedding: [1, 1, 1] })).toMatchObject({
    status: 400,
    body: { code: 'model_required' },
  });
  expect(await read('p')).toEqual(before);
  expect((await patch({ embedding: [1, 1, 1], model: 'huge' })).status).toBe(200);
  expect((await read('p')).model).toBe('huge');
});

async function lost(key: string, rank: number, counter: number): Promise<string> {
  const row = { id: key, embedding: '[7,8,9]', metadata: '{}' };
  const id = await addRecord(gateway, { key, row, counter, kind: 'model-guard' });
  await gateway.sql(0, 'update pgquorum.conflict set loser_rank = $2 where id = $1', [id, rank]);
  return id;
}

test('what is restored has the model of its embedding, and none comes back under a later one', async () => {
  await upsert({ later: 'small', purged: 'small', earlier: 'large', gone: 'large' });
  const restore = (id: string) => gateway.send('POST', `/v1/conflicts/${id}/restore`);
  expect((await restore(await lost('later', 2, 1))).status).toBe(200);
  expect(await read('later')).toMatchObject({ model: 'large', embedding: [7, 8, 9] });

  await gateway.send('DELETE', `${vectors}/purged`);
  await gateway.sql(0, `delete from pgquorum.version_docs where id = 'purged'`);
  expect((await restore(await lost('purged', 2, 2))).status).toBe(200);
  expect(await read('purged')).toMatchObject({ model: 'large', embedding: [7, 8, 9] });

  expect(await restore(await lost('earlier', 1, 3))).toMatchObject({
    status: 409,
    body: { code: 'model_outdated', detail: expect.stringMatching(/"small".*"large"/) },
  });
  expect(await read('earlier')).toMatchObject({ model: 'large', embedding: [1, 2, 3] });

  await gateway.send('DELETE', `${vectors}/gone`);
  const id = await lost('gone', 1, 4);
  const resolve = (body: object) => gateway.send('POST', `/v1/conflicts/${id}/resolve`, { body });
  expect(await resolve({ metadata: { back: 1 } })).toMatchObject({
    status: 409,
    body: { code: 'model_outdated' },
  });
  expect(await resolve({ embedding: [4, 5, 6] })).toMatchObject({ body: { code: 'model_required' } });
  expect((await resolve({ embedding: [4, 5, 6], model: 'large' })).status).toBe(200);
  expect(await read('gone')).toMatchObject({ model: 'large', embedding: [4, 5, 6] });
});

test('a repeat under an Idempotency-Key is told what was written, also once a later model is there', async () => {
  const send = () =>
    gateway.send('POST', vectors, {
      body: { vectors: [{ id: 'k', embedding: [1, 2, 3], model: 'small' }] },
      headers: { 'idempotency-key': 'once' },
    });
  const first = (await send()).body as { results: Result[] };
  await upsert({ k: 'large' });
  const again = (await send()).body as { results: Result[] };
  expect(again.results[0]!.version!.text).toBe(first.results[0]!.version!.text);
  expect((await read('k')).model).toBe('large');
});

const clientOf = () =>
  new PgquorumClient({ url: `http://127.0.0.1:${gateway.gateway.httpPort}`, retries: 0 });
const refusedWith = (code: string, call: Promise<unknown>) => expect(call).rejects.toMatchObject({ code });

test('a search names its model, and finds only the rows of that model', async () => {
  const { collections, vectors: rows } = clientOf();
  const embedding = [1, 0];
  await collections.put('mixed', { dimension: 2 });
  await rows.upsert('mixed', [{ id: 'before', embedding }]);
  await refusedWith('model_unknown', rows.search('mixed', { embedding: [1, 2, 3], model: 'new' }));
  await collections.change('mixed', { conflicts: { models: ['old', 'new'] } });
  await rows.upsert('mixed', [
    { id: 'unnamed', embedding },
    { id: 'old', embedding, model: 'old', metadata: { n: 1 } },
    { id: 'new', embedding: [0, 1], model: 'new', metadata: { n: 1 } },
  ]);
  const found = async (search: SearchRequest) =>
    (await rows.search('mixed', search)).matches.map(({ id }) => id).toSorted();
  expect(await found({ embedding, model: 'old' })).toEqual(['before', 'old', 'unnamed']);
  expect(await found({ embedding, model: 'old', filter: { n: 1 }, exact: true })).toEqual(['old']);
  expect(await found({ embedding, model: 'new', k: 1 })).toEqual(['new']);
  expect(await found({ id: 'new', model: 'new' })).toEqual(['new']);
  await refusedWith('model_required', found({ embedding }));
  await refusedWith('model_required', found({ id: 'new' }));
  await refusedWith('invalid_request', found({ id: 'before', model: 'new' }));
  await refusedWith('invalid_request', found({ embedding, model: 'new', filter: { $model: 'old' } }));
  expect((await rows.list('mixed', { filter: { $not: { $model: 'old' } } })).items).toMatchObject([
    { id: 'new' },
  ]);
  using grpc = new GrpcClient(gateway.gateway.grpcPort);
  const search = { collection: 'mixed', embedding: { values: embedding } };
  expect(await grpc.call('Vectors', 'Search', { ...search, model: 'new' })).toMatchObject({
    matches: [{ id: 'new' }],
  });
  expect(await failure(grpc.call('Vectors', 'Search', search))).toMatchObject({ reason: 'model_required' });
});

test.each([
  ['single', ['new']],
  ['later', ['old', 'new']],
])('no route gives a vector without a model the label of the %s model', async (name, models) => {
  const { collections, vectors: rows, transactions } = clientOf();
  await collections.put(name, { dimension: 2, conflicts: { models } });
  await rows.upsert(name, [{ id: 'a', embedding: [1, 0], model: 'new' }]);
  const item = { id: 'a', embedding: [0, 1] };
  await refusedWith('model_required', rows.upsert(name, [item]));
  await refusedWith('model_required', rows.patch(name, 'a', { embedding: [0, 1] }));
  await refusedWith(
    'model_required',
    transactions.run([
      { op: 'upsert', collection: name, vectors: [{ ...item, id: 'b', model: 'new' }] },
      { op: 'upsert', collection: name, vectors: [item] },
    ]),
  );
  const report = (await allOf(rows.import(name, [item, { ...item, id: 'c', model: 'new' }]))).at(-1);
  expect(report).toMatchObject({ written: 1, failed: 1 });
  for (const statement of [
    `update ${name} set embedding = '[0,1]'`,
    `insert into ${name} values ('a', '[0,1]') on conflict (id) do update set embedding = excluded.embedding`,
    `delete from ${name} where id = 'a'; insert into ${name} values ('a', '[0,1]')`,
  ])
    await refusedWith('PQ016', gateway.sql(0, statement));
  await gateway.sql(0, `update ${name} set metadata = '{"n": 1}', embedding = embedding`);
  expect(await rows.get(name, 'a')).toMatchObject({ embedding: [1, 0], model: 'new', metadata: { n: 1 } });
});

test('an attached table is checked too, and takes writes after its owner has renamed the column', async () => {
  const sql = (text: string) => gateway.sql(0, text);
  await sql('create table papers (n int primary key, v halfvec(2), title text)');
  await clientOf().collections.attach('papers', { table: 'public.papers', conflicts: { models: ['new'] } });
  await refusedWith('PQ016', sql(`insert into papers values (1, '[1,2]')`));
  await sql(`set local pgquorum.model = 'new'; insert into papers values (1, '[1,2]')`);
  await sql(`update papers set title = 'a'`);
  await refusedWith('PQ016', sql(`update papers set v = '[2,1]'`));
  await sql(`alter table papers rename v to w; update papers set title = 'b'`);
});
