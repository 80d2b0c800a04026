/** Documents: the gateway makes the passages of a source equal to those of a text, and embeds only what is new. */
import { setTimeout as delay } from 'node:timers/promises';
import { afterAll, beforeAll, beforeEach, expect, test } from '@jest/globals';
import { passageIds } from '#features/embedding/documents/passage-id.ts';
import { EmbeddingEndpoint, vectorOf } from '#testing/embedding-endpoint.ts';
import { eventually } from '#testing/wait.ts';
import type { DocumentOptions, PgquorumClient } from '../../../libs/client/index.ts';
import { startCluster, type Cluster } from '../../harness/cluster.ts';
import { allOf } from '../import-export/line-client.ts';
import { GrpcClient } from '../../support/grpc-client.ts';

let endpoint: EmbeddingEndpoint;
let cluster: Cluster;
let client: PgquorumClient;

const all = { consistency: 'all', timeoutMs: 240_000 } as const;
const cheap = { index: { type: 'none' }, shards: 4 } as const;

beforeAll(async () => {
  endpoint = await EmbeddingEndpoint.start();
  cluster = await startCluster({ gateways: 2, env: endpoint.env({ maxTokens: 100 }) });
  client = cluster.client(0, { deadlineMs: 240_000 });
  await cluster.ready();
  await client.collections.put('docs', { ...cheap, embedder: { field: 'text' }, replicationFactor: 2 });
  await client.collections.put('words', { ...cheap, dimension: 2, textSearch: { field: 'body.text' } });
});
beforeEach(() => {
  endpoint.before = () => undefined;
  endpoint.calls.length = 0;
});
afterAll(async () => {
  await cluster?.[Symbol.asyncDispose]();
  await endpoint[Symbol.asyncDispose]();
});

/** A text with one passage for each name. */
const sections = (...names: readonly string[]): string =>
  names.map((name) => `# ${name}\n\nAbout ${name}.\n`).join('\n');
const passageOf = (name: string): string => `${name}\n\nAbout ${name}.`;
const numbered = (count: number): string[] => Array.from({ length: count }, (_, n) => `part${n}`);

const put = (source: string, text: string, options: DocumentOptions = all, collection = 'docs') =>
  client.documents.put(collection, { source, text }, options);

async function rowsOf(source: string, collection = 'docs') {
  const include = ['metadata', 'embedding', 'version'] as const;
  const rows = await allOf(client.vectors.all(collection, { filter: { source }, include, limit: 1000 }));
  return rows
    .map((row) => ({ ...row, metadata: row.metadata as { text: string; position: number } }))
    .toSorted((a, b) => a.metadata.position - b.metadata.position);
}

async function expectPassages(source: string, names: readonly string[], collection = 'docs'): Promise<void> {
  expect((await rowsOf(source, collection)).map(({ metadata, embedding }) => [metadata, embedding])).toEqual(
    names.map((name, position) => [
      expect.objectContaining({ text: passageOf(name), position, line: 3 + 4 * position }),
      vectorOf(passageOf(name), 'first-4'),
    ]),
  );
}

test('a passage knows its source, its headings and its place, and a search with the token finds it', async () => {
  const text = '# Backups\n\nEach night.\0\ud800\n\n## Restores\n\nOn [request](restore.md).\n';
  const source = 'manual/backup.md';
  const answer = await client.documents.put('docs', { source, text, metadata: { lang: 'en', source: 'no' } });
  expect(answer).toMatchObject({ source, passages: 2, written: 2, embedded: 2, removed: 0, done: true });
  expect(answer.consistency).toBe('quorum');
  const passage = 'Backups > Restores\n\nOn request.';
  const search = { text: passage, k: 2, token: answer.token!, include: ['metadata'] } as const;
  const shared = { source, title: 'Backups', lang: 'en' };
  expect((await client.vectors.search('docs', search)).matches.map(({ metadata }) => metadata)).toEqual([
    { ...shared, headings: ['Backups', 'Restores'], position: 1, line: 7, text: passage },
    { ...shared, headings: ['Backups'], position: 0, line: 3, text: 'Backups\n\nEach night.\ufffd' },
  ]);
});

test('a second put embeds only what is new, writes nothing that is unchanged, and removes what is gone', async () => {
  await put('changing', sections('a', 'b', 'b', 'c'));
  const before = await rowsOf('changing');
  endpoint.calls.length = 0;
  const same = await put('changing', sections('a', 'b', 'b', 'c'));
  expect(same).toMatchObject({ passages: 4, written: 0, embedded: 0, removed: 0, token: null });
  expect(await rowsOf('changing')).toEqual(before);

  const moved = await put('changing', sections('new', 'a', 'b', 'b'));
  expect(moved).toMatchObject({ passages: 4, written: 4, embedded: 1, removed: 1 });
  expect(endpoint.texts).toEqual([passageOf('new')]);
  await expectPassages('changing', ['new', 'a', 'b', 'b']);

  expect(await put('changing', ' \n---\n')).toMatchObject({ passages: 0, removed: 4 });
  await expectPassages('changing', []);
});

test('no other row is changed or listed, even with the same source and a similar id', async () => {
  const metadata = { source: 'own', position: 0, text: passageOf('a') };
  const ids = ['own', 'own#0', `own#${'0'.repeat(20)}`];
  await client.vectors.upsert(
    'docs',
    ids.map((id) => ({ id, metadata })),
    all,
  );
  const before = await rowsOf('own');
  // The second source begins like the ids of the first.
  const longer = passageIds('own')('any');
  await put(longer, sections('a'));
  await put('own', sections('a', 'b'));
  expect(await allOf(client.documents.all('docs', { prefix: 'own' }))).toContainEqual({
    source: longer,
    passages: 1,
  });
  expect(await client.documents.delete('docs', { source: 'own', ...all })).toMatchObject({ removed: 2 });
  expect(await rowsOf('own')).toEqual(before);
  expect(await client.documents.list('docs', { prefix: 'own' })).toEqual({
    items: [{ source: longer, passages: 1 }],
  });
});

test('a list has each source once, in pages', async () => {
  const items = ['list/a', 'list/a b', 'list/b/c', 'list/😀'].map((source, at) => ({
    source,
    passages: at + 1,
  }));
  for (const { source, passages } of items) await put(source, sections(...numbered(passages)));
  await put('lists', sections('a'));
  const between = (await rowsOf('list/b/c')).map(({ id }) => ({ id: `${id}-note`, embedding: null }));
  await client.vectors.upsert('docs', between, all);
  const query = { prefix: 'list/', limit: 1 };
  expect((await client.documents.list('docs', query)).items).toHaveLength(1);
  const listed = await allOf(client.documents.all('docs', query));
  expect(listed.toSorted((a, b) => a.passages - b.passages)).toEqual(items);
  await expect(client.documents.list('docs', { cursor: 'AA' })).rejects.toMatchObject({
    code: 'invalid_request',
  });
});

test('if the model refuses a passage, the document stays as it was', async () => {
  await put('failing', sections('old'));
  const names = numbered(120);
  endpoint.before = ({ input }) => (input.includes(passageOf('part40')) ? { status: 400 } : undefined);
  await expect(put('failing', sections(...names))).rejects.toMatchObject({ code: 'text_refused' });
  await expectPassages('failing', ['old']);
});

test('a put repairs a mix of two versions, and embeds only the passages that are missing', async () => {
  await put('mixed', sections('a', 'b', 'c'));
  const idOf = passageIds('mixed');
  await client.vectors.delete('docs', idOf(passageOf('b')), all);
  const metadata = { source: 'mixed', position: 1, text: passageOf('other') };
  await client.vectors.upsert('docs', [{ id: idOf(metadata.text), metadata }], all);
  expect(await put('mixed', sections('a', 'b', 'c'))).toMatchObject({ written: 1, embedded: 1, removed: 1 });
  await expectPassages('mixed', ['a', 'b', 'c']);
});

test('with a slow model, the client sends the request again, and no text is embedded twice', async () => {
  const names = numbered(70);
  const timeoutMs = 24_000;
  endpoint.before = ({ input }) => (input.includes(passageOf('part0')) ? delay(timeoutMs / 3) : undefined);
  const done: boolean[] = [];
  const options = { ...all, timeoutMs };
  const answer = await put('slow', sections(...names), {
    ...options,
    onProgress: (sum) => done.push(sum.done),
  });
  expect(done[0]).toBe(false);
  expect(answer).toMatchObject({ passages: 70, written: 70, embedded: 70, done: true });
  expect(endpoint.texts).toHaveLength(70);
  await expectPassages('slow', names);
});

test('the token of many batches works, and passages fit into a model with a low limit', async () => {
  const text = 'Many words stand in this one sentence. '.repeat(1200);
  const { passages, token } = await client.documents.put('docs', {
    source: 'long',
    text,
    passageTokens: 1000,
  });
  expect(passages).toBeGreaterThan(100);
  expect(Math.max(...endpoint.texts.map((passage) => passage.split(' ').length))).toBeLessThan(100);
  expect(await client.vectors.count('docs', { filter: { source: 'long' }, token: token! })).toEqual({
    count: passages,
  });
});

/** Holds the first call of the model that has this passage, until `release` is called. */
function holdAt(name: string) {
  const reached = Promise.withResolvers<void>();
  const released = Promise.withResolvers<void>();
  endpoint.before = ({ input }) => {
    if (!input.includes(passageOf(name))) return undefined;
    endpoint.before = () => undefined;
    reached.resolve();
    return released.promise;
  };
  return { reached: reached.promise, release: released.resolve, [Symbol.dispose]: released.resolve };
}

/** Runs the second write while the first one is half way: until it has ended, or waits in line for a lease. */
async function overlap(first: () => Promise<unknown>, second: () => Promise<unknown>): Promise<void> {
  using held = holdAt('part15');
  const firstWrite = first();
  await held.reached;
  let hasEnded = false;
  const secondWrite = second().finally(() => (hasEnded = true));
  await eventually('the second write has ended, or waits', async () => {
    const { items } = await client.leases.list({ prefix: 'pgquorum:document:' });
    return hasEnded || items.some(({ waiting }) => waiting.length > 0);
  });
  held.release();
  await Promise.all([firstWrite, secondWrite]);
}

test.each([0, 1])(
  'of two puts at once, the later gives all passages its metadata (gateway %i)',
  async (at) => {
    const source = `labelled${at}`;
    const names = numbered(16);
    const label = (through: PgquorumClient, acl: string) => () =>
      through.documents.put('docs', { source, text: sections(...names), metadata: { acl } }, all);
    await overlap(label(client, 'public'), label(cluster.client(at), 'secret'));
    expect((await rowsOf(source)).map(({ metadata }) => metadata)).toMatchObject(
      names.map(() => ({ acl: 'secret' })),
    );
    await expectPassages(source, names);
  },
);

test('of two puts at once, the later leaves its text', async () => {
  await put('raced', sections('a', 'b'));
  const later = { source: 'raced', text: sections('part1', 'b', 'y') };
  await overlap(
    () => put('raced', sections('a', ...numbered(16))),
    () => cluster.client(1).documents.put('docs', later, all),
  );
  await expectPassages('raced', ['part1', 'b', 'y']);
});

test('a delete during a put removes the whole document', async () => {
  await put('deleted', sections('a'));
  await overlap(
    () => put('deleted', sections('a', ...numbered(16))),
    () => cluster.client(1).documents.delete('docs', { source: 'deleted', ...all }),
  );
  await expectPassages('deleted', []);
});

test('a put waits only for its own document, and only for half of its time', async () => {
  using held = holdAt('slow');
  const slow = put('busy', sections('slow'));
  await held.reached;
  await put('idle', sections('a'));
  await client.documents.delete('words', { source: 'busy', ...all });
  await expect(put('busy', sections('b'), { timeoutMs: 4000, retries: 0 })).rejects.toMatchObject({
    code: 'document_busy',
  });
  held.release();
  await slow;
  await expectPassages('busy', ['slow']);
});

test('documents are never written at one', async () => {
  const definition = { ...cheap, embedder: { field: 'text' }, consistency: 'one' } as const;
  await client.collections.put('quick', definition);
  expect(await put('a', sections('a'), {}, 'quick')).toMatchObject({ consistency: 'quorum' });
  const refusal = { code: 'not_supported', detail: expect.stringContaining('quorum or all') };
  for (const options of [{ consistency: 'one' }, { onTimeout: 'degrade' }] as const) {
    await expect(put('a', sections('b'), options, 'quick')).rejects.toMatchObject(refusal);
    await expect(client.documents.delete('quick', { source: 'a', ...options })).rejects.toMatchObject(
      refusal,
    );
  }
  expect(await put('a', sections('a'), all, 'quick')).toMatchObject({ written: 0, removed: 0 });
});

test('a put whose caller loses its lease while the model works changes nothing', async () => {
  await put('guarded', sections('a'));
  const lease = await client.leases.acquire('importer', { ttlMs: 600_000 });
  const options = { ...all, lease: { resource: lease.resource, epoch: lease.epoch } };
  await put('guarded', sections('b'), options);
  using held = holdAt('c');
  const late = put('guarded', sections('c'), options).catch((cause: unknown) => cause);
  await held.reached;
  await lease.release();
  held.release();
  expect(await late).toMatchObject({ code: 'fenced' });
  await expectPassages('guarded', ['b']);
});

test('a collection with only text search takes the pages of a text, also by gRPC', async () => {
  using grpc = new GrpcClient(cluster.gateway.gateway.grpcPort);
  const call = (name: string, request: object) =>
    grpc.call('Vectors', name, { collection: 'words', ...request }, 240_000);
  const body = { source: 'a.pdf', text: '# one\f\fthree', format: 'text', title: 'A', consistency: 'all' };
  expect(await call('PutDocument', { ...body, metadataJson: '{"body":{"n":1}}' })).toMatchObject({
    passages: '2',
  });
  const { matches } = await client.vectors.search('words', { text: 'three', include: ['metadata'] });
  expect(matches.map(({ metadata }) => metadata)).toEqual([
    {
      source: 'a.pdf',
      title: 'A',
      headings: [],
      position: 1,
      line: 1,
      page: 3,
      body: { n: 1, text: 'three' },
    },
  ]);
  expect(await call('ListDocuments', {})).toMatchObject({ items: [{ source: 'a.pdf', passages: '2' }] });
  expect(await call('DeleteDocument', { source: 'a.pdf' })).toMatchObject({ removed: '2' });
});

test('what cannot work is refused, and a lost lease changes nothing', async () => {
  await client.collections.put('plain', { ...cheap, dimension: 2 });
  await expect(put('a', 'text', all, 'plain')).rejects.toThrow('give it an embedder or textSearch');
  for (const source of ['', 'a\0', 'ü'.repeat(200)])
    await expect(put(source, 'text')).rejects.toMatchObject({ code: 'invalid_request' });
  await expect(
    client.documents.put('docs', { source: 'a', text: 'text', metadata: { a: 'x'.repeat(20_000) } }),
  ).rejects.toMatchObject({ code: 'invalid_metadata' });
  await put('fenced', sections('a'));
  const lease = { resource: 'nobody', epoch: '1' };
  for (const write of [
    () => put('fenced', sections('b'), { lease }),
    () => client.documents.delete('docs', { source: 'fenced', lease }),
  ])
    await expect(write()).rejects.toMatchObject({ code: 'fenced' });
  await expectPassages('fenced', ['a']);
});

test('a leased collection takes documents', async () => {
  await client.collections.put('leased', { ...cheap, embedder: { field: 'text' }, writes: 'leased' });
  await put('a', sections('a', 'b'), all, 'leased');
  expect(await put('a', sections('b', 'c'), all, 'leased')).toMatchObject({ embedded: 1, removed: 1 });
  await expectPassages('a', ['b', 'c'], 'leased');
});
