/** Searches with a reranker, text search in several fields, and texts that are longer than the model reads. */
import { afterAll, afterEach, beforeAll, describe, expect, test } from '@jest/globals';
import { EmbeddingEndpoint, endpointKey } from '#testing/embedding-endpoint.ts';
import { eventually } from '#testing/wait.ts';
import type { ImportReport, PgquorumClient, SearchRequest } from '../../../libs/client/index.ts';
import { startCluster, type Cluster } from '../../harness/cluster.ts';
import { attachTable } from '../../merging/tables.ts';
import { GrpcClient } from '../../support/grpc-client.ts';

let cluster: Cluster;
let endpoint: EmbeddingEndpoint;
let client: PgquorumClient;
const all = { consistency: 'all' } as const;

/** The farther a row is from the origin, the longer is its text, and the better the reranker likes it. */
const line = Array.from({ length: 40 }, (_, at) => ({
  id: `r${at}`,
  embedding: [at, 0],
  metadata: { text: 'x'.repeat(at + 1), document: `d${at % 4}` },
}));
const nearOrigin = { embedding: [0, 0], rerank: { field: 'text', text: 'Which one?' } };
const idsOf = async (collection: string, request: SearchRequest): Promise<string> =>
  (await client.vectors.search(collection, request)).matches.map(({ id }) => id).join(' ');
const send = (body: object, query = '') =>
  cluster.gateway.send('POST', `/v1/collections/line/search${query}`, { body });
const rerank = (more: object) => ({ ...nearOrigin, rerank: { ...nearOrigin.rerank, ...more } });

beforeAll(async () => {
  endpoint = await EmbeddingEndpoint.start();
  cluster = await startCluster({ env: { ...endpoint.env({ maxTokens: 64 }), ...endpoint.rerankerEnv() } });
  client = cluster.client();
  await client.collections.put('line', { dimension: 2, metric: 'l2', replicationFactor: 1 });
  await client.vectors.upsert('line', line, all);
  await client.collections.put('docs', {
    embedder: { field: 'text' },
    textSearch: { fields: ['about.title', 'text'], language: 'english' },
  });
  const rows = [
    { id: 'title', metadata: { about: { title: 'Pears' }, text: 'They ripen late.' } },
    { id: 'body', metadata: { text: 'A pear is sweet when it is soft.' } },
    { id: 'neither', metadata: { about: { title: 'Plums' }, text: 'Blue.' } },
    { id: 'untold', embedding: [1, 2, 3, 4], metadata: { about: { title: 'Quinces' } } },
  ];
  await client.vectors.upsert('docs', rows, all);
});
afterEach(() => void (endpoint.beforeRerank = () => undefined));
afterAll(async () => {
  await cluster[Symbol.asyncDispose]();
  await endpoint[Symbol.asyncDispose]();
});

describe('a reranker', () => {
  test('sorts the best candidates of all shards, and pages follow its order', async () => {
    expect(await client.collections.rerankers()).toEqual([{ name: 'test', model: 'by-length' }]);
    expect(await idsOf('line', { ...nearOrigin, k: 3 })).toBe('r29 r28 r27');
    expect(await idsOf('line', { ...nearOrigin, k: 2, offset: 3 })).toBe('r26 r25');
    expect(await idsOf('line', { ...rerank({ candidates: 5 }), k: 2 })).toBe('r4 r3');
    expect(await idsOf('line', { ...rerank({ candidates: 1 }), k: 3 })).toBe('r2 r1 r0');
    expect(await idsOf('line', { ...nearOrigin, k: 1, filter: { document: 'd0' } })).toBe('r36');
    const groupBy = { field: 'document', size: 2 };
    expect(await idsOf('line', { ...nearOrigin, k: 2, groupBy })).toBe('r7 r3 r6 r2');
  });

  test('gives the score, and its texts are not part of the answer', async () => {
    const { body } = await send({ ...rerank({ candidates: 2, model: 'other' }), k: 1, include: [] });
    expect((body as { matches: unknown }).matches).toEqual([
      { id: 'r1', distance: 1, score: 0.02, vectorScore: 0.5 },
    ]);
    expect(endpoint.rerankCalls.at(-1)).toEqual({
      model: 'other',
      query: 'Which one?',
      documents: ['x', 'xx'],
    });
    using grpc = new GrpcClient(cluster.gateway.gateway.grpcPort);
    const request = { collection: 'line', ...nearOrigin, embedding: { values: [0, 0] }, k: 1 };
    expect(await grpc.call('Vectors', 'Search', request)).toMatchObject({
      matches: [{ id: 'r29', score: 0.3 }],
    });
  });

  test('gets the question of the search, and the texts of the embedder; a row without a text comes last', async () => {
    expect(await idsOf('docs', { text: 'quinces', rerank: {} })).toBe('body title neither untold');
    expect(endpoint.rerankCalls.at(-1)).toMatchObject({
      model: 'by-length',
      query: 'quinces',
      documents: { length: 3 },
    });
  });

  test('that fails makes its search fail, but not the others of a batch', async () => {
    endpoint.beforeRerank = () => ({ status: 500, body: { message: `${endpointKey} at ${endpoint.url}` } });
    const detail = 'the reranker test answers 500';
    expect(await send(nearOrigin)).toMatchObject({
      status: 503,
      body: { code: 'reranker_unavailable', detail },
    });
    const body = { searches: [nearOrigin, { embedding: [0, 0], k: 1 }] };
    expect(
      (await cluster.gateway.send('POST', '/v1/collections/line/search/batch', { body })).body,
    ).toMatchObject({
      results: [{ error: { code: 'reranker_unavailable' } }, { matches: [{ id: 'r0' }] }],
    });
    endpoint.beforeRerank = () => ({ status: 200, body: { results: [{ index: 0, relevance_score: 1 }] } });
    expect(await send(nearOrigin)).toMatchObject({ status: 409, body: { code: 'reranker_misfit' } });
    endpoint.beforeRerank = () => new Promise(() => undefined);
    await eventually('the search has had the time to ask the reranker', async () => {
      expect((await send(nearOrigin, '?timeoutMs=1000')).body).toMatchObject({
        detail: 'the reranker test needs more than 1000 ms',
      });
      return true;
    });
    expect(
      await (await fetch(`http://127.0.0.1:${cluster.gateway.gateway.httpPort}/metrics`)).text(),
    ).toMatch(/^pgquorum_reranker_call_seconds_count\{.*outcome="broken".*\} 2/m);
  });

  test.each([
    [{ ...nearOrigin, rerank: true }, 'rerank: must be an object'],
    [{ ...nearOrigin, rerank: { field: 'text' } }, 'needs the question'],
    [{ ...nearOrigin, rerank: { text: 'Which?' } }, 'rerank.field: must name the text'],
    [rerank({ field: '$columns.xmin' }), 'no attached column'],
    [rerank({ field: 'misspelled' }), 'no candidate has a text in misspelled'],
    [rerank({ endpoint: 'cohere' }), 'no endpoint "cohere"; PGQUORUM_RERANKERS has test'],
    [rerank({ url: 'http://elsewhere' }), 'rerank.url'],
    [{ ...nearOrigin, k: 1001 }, 'at most 1000 rows'],
  ])('refuses %j', async (body, detail) => {
    expect((await send(body)).body).toMatchObject({ detail: expect.stringContaining(detail) });
  });
});

describe('a text search in several fields', () => {
  test('finds a word in each of them, also if a row lacks the other, and uses its index', async () => {
    expect((await idsOf('docs', { text: 'pears', textWeight: 1 })).split(' ').toSorted()).toEqual([
      'body',
      'title',
    ]);
    expect(await idsOf('docs', { text: 'pears ripen', textWeight: 1, textMatch: 'all' })).toBe('title');
    const scans = `select sum(idx_scan)::int as scans from pg_stat_user_indexes
      where pg_get_indexdef(indexrelid) like '%to_tsvector%about%'`;
    await eventually('the index is used', async () => {
      await idsOf('docs', { text: 'pears', textWeight: 1 });
      return (await cluster.everywhere<{ scans: number }>(scans)).flat().some((row) => row.scans > 0);
    });
  });

  test('takes columns of an attached table, which the reranker then reads', async () => {
    await attachTable(cluster, 'papers', {
      columns: 'id text primary key, title text, body text, year int',
      conflicts: {},
    });
    await cluster.query(
      0,
      `insert into papers values ('a', 'Pears', null), ('b', 'Fruit', 'Pears and plums')`,
    );
    await cluster.converged('papers');
    const change = (...fields: string[]) => client.collections.change('papers', { textSearch: { fields } });
    await expect(change('$columns.title', '$columns.year')).rejects.toThrow('is not a text column');
    await expect(change('$columns.title', 'body')).rejects.toThrow('no column for metadata');
    await change('$columns.title', '$columns.body');
    expect(await idsOf('papers', { text: 'pears', rerank: {} })).toBe('b a');
    expect(endpoint.rerankCalls.at(-1)!.documents.toSorted()).toEqual(['Fruit\nPears and plums', 'Pears']);
  });

  test('is set and removed over gRPC, beside a single field', async () => {
    using grpc = new GrpcClient(cluster.gateway.gateway.grpcPort);
    await client.collections.put('changed', { dimension: 2 });
    for (const textSearch of [{ fields: ['a', 'b'] }, { field: 'a' }, {}]) {
      await grpc.call('Collections', 'Change', { name: 'changed', textSearch });
      const { definition } = await client.collections.get('changed');
      expect({ ...definition.textSearch, language: undefined }).toEqual(textSearch);
    }
  });
});

test('the answer to a write says that a text is longer than the model reads', async () => {
  await client.collections.put('long', { embedder: { field: 'text' } });
  const short = { id: 'short', metadata: { text: 'word '.repeat(60) } };
  const long = { id: 'long', metadata: { text: 'word '.repeat(70) } };
  const rows = [short, long, { ...long, id: 'embedded by the caller', embedding: [1, 2, 3, 4] }];
  const { results } = await client.vectors.upsert('long', rows);
  expect(results.map((result) => 'truncated' in result)).toEqual([false, true, false]);
  expect(await client.vectors.patch('long', 'short', { metadata: long.metadata })).toMatchObject({
    truncated: true,
  });
  let last: ImportReport | undefined;
  for await (const report of client.vectors.import('long', rows)) last = report;
  expect(last).toMatchObject({ written: 3, truncated: 1 });
  using grpc = new GrpcClient(cluster.gateway.gateway.grpcPort);
  const vectors = [{ id: 'long', metadataJson: JSON.stringify(long.metadata) }];
  expect(await grpc.call('Vectors', 'Upsert', { collection: 'long', vectors })).toMatchObject({
    results: [{ truncated: true }],
  });
});
