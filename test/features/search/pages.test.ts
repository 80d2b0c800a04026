/**
 * Searches with questions as text, and with weights, offsets and groups. The shards are spread, so that two nodes must
 * answer.
 */
import { afterAll, beforeAll, describe, expect, test } from '@jest/globals';
import { PgquorumClient, type Match, type SearchRequest } from '../../../libs/client/index.ts';
import { freshGateway } from '../../harness/cluster.ts';
import { type TestGateway } from '../../support/gateway-fixture.ts';
import { GrpcClient } from '../../support/grpc-client.ts';

let gateway: TestGateway;
let client: PgquorumClient;

const notes = [
  { id: 'rare', embedding: [9, 9], metadata: { text: 'urlparse splits an address into six parts' } },
  { id: 'near', embedding: [0, 0], metadata: { text: 'Nothing of the kind' } },
  { id: 'plain', embedding: null, metadata: { text: "Zebras have stripes, says O'Neil in C:\\zoo" } },
  ...Array.from({ length: 40 }, (_, at) => ({
    id: `common${at}`,
    embedding: [1, 1 + at / 100],
    metadata: { text: 'Read a file, and write the file' },
  })),
];

/** Chunks per document. The nearest document has the most chunks, so the best rows all belong to it. */
const sizes = [300, 150, 2, 70, 1, 5];
const chunks = sizes.flatMap((size, document) =>
  Array.from({ length: size }, (_, at) => ({
    id: `${document}.${at}`,
    // The last chunk of the third document is far behind all others.
    embedding: [document === 2 && at === 1 ? 9000 : document * 1000 + at, 0],
    metadata: {
      of: { document },
      text: `chunk ${'filler '.repeat(document)}of ${document}`,
      tags: [`t${document}`, 'all'],
      topics: [[], { no: 'group' }, [null, 'some']][document] ?? ['other'],
    },
  })),
);
const loose = Array.from({ length: 100 }, (_, at) => ({
  id: `loose${at}`,
  embedding: [-at - 1, 0],
  metadata: {},
}));

beforeAll(async () => {
  gateway = await freshGateway({ count: 2 });
  client = new PgquorumClient({ url: `http://127.0.0.1:${gateway.gateway.httpPort}`, deadlineMs: 120_000 });
  const textSearch = { field: 'text', language: 'english' };
  const plane = { dimension: 2, metric: 'l2', textSearch } as const;
  await client.collections.put('notes', plane);
  await client.vectors.upsert('notes', notes, { consistency: 'all' });
  await client.collections.put('chunks', { ...plane, replicationFactor: 1 });
  await client.vectors.upsert('chunks', [...chunks, ...loose]);
});

afterAll(async () => {
  await gateway[Symbol.asyncDispose]();
});

const search = async (collection: string, request: SearchRequest): Promise<readonly Match[]> =>
  (await client.vectors.search(collection, request)).matches;
const ids = async (collection: string, request: SearchRequest): Promise<string[]> =>
  (await search(collection, request)).map(({ id }) => id);

describe('a text', () => {
  const text = 'how do I read a file with urlparse?';

  test('needs any word, and a rare word counts more than several common ones', async () => {
    const found = await ids('notes', { text, k: 100 });
    expect([found[0], found.length]).toEqual(['rare', 41]);
    expect(await ids('notes', { text, textMatch: 'all' })).toEqual([]);
    expect(await ids('notes', { text, exact: true, k: 100 })).toEqual(found);
  });

  test('has a weight beside the vector', async () => {
    const first = async (textWeight: number) =>
      (await ids('notes', { text, embedding: [0, 0], textWeight }))[0];
    expect([await first(0), await first(0.5), await first(1)]).toEqual(['near', 'common0', 'rare']);
    expect(await first(0.99)).toBe('rare');
  });

  test.each([0, 0.5, 1])(
    'with the weight %d, a match also has the score of its vector',
    async (textWeight) => {
      const alone = await search('notes', { embedding: [0, 0], k: 100 });
      const scores = new Map(alone.map(({ id, score }) => [id, score]));
      const found = await search('notes', { text, embedding: [0, 0], textWeight });
      expect(found).toHaveLength(10);
      expect(found.map(({ vectorScore }) => vectorScore)).toEqual(found.map(({ id }) => scores.get(id)));
    },
  );

  test('finds a row without a vector, unless a distance is demanded', async () => {
    const request: SearchRequest = { text: 'zebra', embedding: [0, 0], k: 2, include: ['embedding'] };
    expect(await search('notes', request)).toEqual([
      { id: 'near', distance: 0, score: 0.5, vectorScore: 1, embedding: [0, 0] },
      { id: 'plain', distance: null, score: 0.5 },
    ]);
    expect(await ids('notes', { ...request, maxDistance: 100 })).toEqual(['near', 'common0']);
  });

  test.each([
    ["o'neil & | ! ( :* \\", ['plain']],
    ['-zebra', ['plain']],
    ['the of and', []],
    ['?!', []],
    [`${Array.from({ length: 900 }, (_, at) => `w${at}`).join(' ')} zebras`, ['plain']],
  ])('is never taken for operators (%#)', async (words, expected) => {
    expect(await ids('notes', { text: words })).toEqual(expected);
  });

  test.each(['-', '- ', '-|'])('may have a long line of "%s", which excludes nothing', async (dash) => {
    expect(await ids('notes', { text: `stripes ${dash.repeat(41)}zebra`, textMatch: 'all' })).toEqual([
      'plain',
    ]);
    expect(await ids('notes', { text: 'stripes -zebra', textMatch: 'all' })).toEqual([]);
  });

  test('scores tell nothing about rows that do not pass the filter', async () => {
    const request = { text, filter: { text: notes[0]!.metadata.text } };
    const before = await search('notes', request);
    await client.vectors.upsert('notes', [{ id: 'more', embedding: null, metadata: { text: 'urlparse' } }], {
      consistency: 'all',
    });
    expect(await search('notes', request)).toEqual(before);
    await client.vectors.delete('notes', 'more', { consistency: 'all' });
  });

  test('finds rows with all words or a rare one, behind very many rows with common words', async () => {
    await client.collections.put('large', {
      dimension: 2,
      textSearch: { field: 'text' },
    });
    for (const node of [0, 1])
      await gateway.sql(
        node,
        `insert into large (id, metadata) select lpad(i::text, 5, '0'), jsonb_build_object('text',
          case i when 21001 then 'red green' when 21002 then 'red purple' else (array['red', 'green'])[1 + i % 2] end)
          from generate_series(1, 21002) i`,
      );
    expect(await ids('large', { text: 'red green', k: 1 })).toEqual(['21001']);
    expect(await ids('large', { text: 'red green purple', k: 1 })).toEqual(['21002']);
    expect(await ids('large', { text: 'red green purple', k: 2, exact: true })).toEqual(['21002', '21001']);
  });
});

test.each<SearchRequest>([
  { embedding: [0, 0] },
  { text: 'chunk filler' },
  { embedding: [0, 0], text: 'filler' },
])('the pages of %j follow each other', async (request) => {
  const pages = await Promise.all([0, 10, 20].map((offset) => ids('chunks', { ...request, offset })));
  expect(pages.flat()).toEqual(await ids('chunks', { ...request, k: 30 }));
  expect(new Set(pages.flat()).size).toBe(30);
  expect(await ids('chunks', { ...request, offset: 5000 })).toEqual([]);
});

describe('groups', () => {
  const groupBy = { field: 'of.document', size: 2 };
  const near = { embedding: [0, 0], groupBy };

  test('are the best chunks of the best documents, however many chunks come between', async () => {
    const answer = await client.vectors.search('chunks', { ...near, k: 3, include: [] });
    expect(answer.nodes).toHaveLength(2);
    expect(answer.matches.map(({ id, group }) => [group, id])).toEqual([
      [0, '0.0'],
      [0, '0.1'],
      [1, '1.0'],
      [1, '1.1'],
      [2, '2.0'],
      [2, '2.1'],
    ]);
    expect(await ids('chunks', { ...near, offset: 3 })).toEqual(['3.0', '3.1', '4.0', '5.0', '5.1']);
  });

  test('keep to the filter and the distance', async () => {
    const filter = { 'of.document': { $gte: 1 } };
    expect(await ids('chunks', { ...near, filter, maxDistance: 3000 })).toEqual(['1.0', '1.1', '2.0', '3.0']);
  });

  test('of a search with a text are ordered by their scores', async () => {
    const found = await search('chunks', { ...near, text: 'chunk', k: 6 });
    const groups = [...Map.groupBy(found, ({ group }) => group).values()];
    expect(groups.map((rows) => rows.length).toSorted((a, b) => a - b)).toEqual([1, 2, 2, 2, 2, 2]);
    const best = groups.map(([first]) => first!.score);
    expect(best).toEqual(best.toSorted((a, b) => b - a));
    expect(found[0]!.group).toBe(0);
  });

  test('of an array are its elements', async () => {
    const found = await search('chunks', { embedding: [0, 0], groupBy: { field: 'tags' }, k: 2 });
    expect(found.map(({ id, group }) => [group, id])).toEqual([
      ['t0', '0.0'],
      ['all', '0.0'],
    ]);
  });

  test('are found behind many rows that share a group, or that have none', async () => {
    const by = (field: string, k: number) => ids('chunks', { embedding: [0, 0], groupBy: { field }, k });
    expect(await by('tags', 4)).toEqual(['0.0', '0.0', '1.0', '2.0']);
    expect(await by('topics', 4)).toEqual(['2.0', '3.0']);
  });

  test('work with the largest filter', async () => {
    const filter = { $or: Array.from({ length: 256 }, (_, at) => ({ 'of.document': at })) };
    expect(await ids('chunks', { ...near, k: 2, filter })).toEqual(['0.0', '0.1', '1.0', '1.1']);
  });

  test('do not repeat a row until the answer is huge', async () => {
    const metadata = { tags: Array.from({ length: 1000 }, (_, at) => at), padding: 'x'.repeat(100_000) };
    await client.vectors.upsert('notes', [{ id: 'wide', embedding: [5, 5], metadata }], {
      consistency: 'all',
    });
    const request = { embedding: [0, 0], groupBy: { field: 'tags' }, k: 1000 };
    const [huge, small] = await client.vectors.searchAll('notes', [request, { ...request, include: [] }]);
    expect(Object.keys(huge!)).toEqual(['error']);
    expect(huge).toMatchObject({ error: { code: 'invalid_request' } });
    expect(small).toMatchObject({ matches: { length: 1000 } });
    await client.vectors.delete('notes', 'wide', { consistency: 'all' });
  });

  test('are found in a batch beside other searches, and over gRPC', async () => {
    const results = await client.vectors.searchAll('chunks', [
      { ...near, k: 1, offset: 2 },
      { embedding: [0, 0], groupBy: { field: '$nothing' } },
      { embedding: [0, 0], k: 1 },
    ]);
    expect(results).toMatchObject([
      { matches: [{ id: '2.0' }, { id: '2.1' }] },
      { error: { code: 'unknown_field' } },
      { matches: [{ id: '0.0' }] },
    ]);
    using grpc = new GrpcClient(gateway.gateway.grpcPort);
    const request = { collection: 'chunks', embedding: { values: [0, 0] }, groupBy, k: 1, offset: 4 };
    expect(await grpc.call('Vectors', 'Search', request)).toMatchObject({
      matches: [{ id: '4.0', groupJson: '4' }],
    });
    const byText = { collection: 'notes', embedding: { values: [0, 0] }, text: 'zebra', textWeight: 1 };
    expect(await grpc.call('Vectors', 'Search', byText)).toMatchObject({
      matches: [{ id: 'plain', distance: NaN }],
    });
    expect(await grpc.call('Vectors', 'Search', { ...byText, textWeight: 0, k: 1 })).toMatchObject({
      matches: [{ id: 'near', vectorScore: 1 }],
    });
  });
});

test('an attached table without vectors is searched by its text, and grouped by a column', async () => {
  for (const node of [0, 1])
    await gateway.sql(
      node,
      `create table public.pages (book int, weight int, day date, body text, primary key (book, weight));
      insert into pages select 1 + i / 100, i, date '2026-01-01' + i / 100, 'whale' from generate_series(0, 101) i`,
    );
  await client.collections.attach('pages', { table: 'public.pages' });
  await client.collections.change('pages', { textSearch: { column: 'body' } });
  const groupsBy = async (field: string) =>
    (await search('pages', { text: 'whale', groupBy: { field } })).map(({ id, group }) => [group, id]);
  expect(await groupsBy('$columns.book')).toEqual([
    [1, '["1","0"]'],
    [2, '["2","100"]'],
  ]);
  expect((await groupsBy('$columns.day')).map(([day]) => day)).toEqual(['2026-01-01', '2026-01-02']);
  await expect(search('pages', { embedding: [1] })).rejects.toThrow('send only text');
});

test.each([
  [{ groupBy: 'module' }, 'groupBy: must be an object, such as {"field":"module","size":3}'],
  [{ groupBy: { size: 2 } }, 'groupBy.field: must be the name of a field'],
  [{ groupBy: { field: 'a', size: 2000 } }, '(offset + k) * groupBy.size: must be at most 10000, not 20000'],
  [{ offset: 9995 }, 'offset + k: must be at most 10000, not 10005'],
  [{ offset: -1 }, 'offset'],
  [{ text: 'a', textWeight: 2 }, 'textWeight: must be a number from 0'],
  [{ textWeight: 0.5 }, 'textWeight: needs text'],
  [{ textMatch: 'all' }, 'textMatch: needs text'],
])('%j is refused', async (more, detail) => {
  const body = { embedding: [0, 0], ...more };
  expect(await gateway.send('POST', '/v1/collections/notes/search', { body })).toMatchObject({
    status: 400,
    body: { code: 'invalid_request', detail: expect.stringContaining(detail) },
  });
});
