/** Large imports: the vector index is removed meanwhile, and built again afterwards on every node. */
import { afterAll, beforeAll, expect, test } from '@jest/globals';
import type { JobView } from '#core/jobs/job.ts';
import { withConnection } from '#core/postgres/connect.pg.ts';
import { eventually } from '#testing/wait.process.ts';
import { importLines, linesOf, openImport, type Report } from './line-client.ts';
import { shardedCluster, type ShardedCluster } from './shards/cluster.ts';

let cluster: ShardedCluster;
beforeAll(async () => {
  cluster = await shardedCluster({ count: 2 });
  const body = { dimension: 3, index: { type: 'hnsw' } };
  expect((await cluster.gateway.send('PUT', '/v1/collections/docs', { body })).status).toBe(201);
});
afterAll(async () => cluster?.[Symbol.asyncDispose]());

/** The vectors point in all directions, so that the index finds the nearest. Only `a0` is [1, 0, 1]. */
const lines = (prefix: string, count: number): string =>
  Array.from({ length: count }, (_, at) => {
    const id = `${prefix}${at}`;
    const embedding = id === 'a0' ? [1, 0, 1] : Array.from({ length: 3 }, () => Math.random() - 0.5);
    return `${JSON.stringify({ id, embedding })}\n`;
  }).join('');

async function* unending(signal: AbortSignal): AsyncGenerator<string> {
  yield lines('a', 2000);
  // Without more rows the import would count as slow, and get its index.
  for (let part = 0; !signal.aborted; part += 1) {
    yield lines(`b${part} `, 100);
    await new Promise((resolve) => setTimeout(resolve, 200));
  }
}

/** The valid vector indexes of each node, and its number of rows. */
const indexes = (table: string): Promise<{ names: string[]; rows: number }[]> =>
  Promise.all(
    cluster.clients.map(async (client) => {
      const { rows } = await client.query<{ names: string[]; rows: number }>(
        `select array(select c.relname::text from pg_index i join pg_class c on c.oid = i.indexrelid
             join pg_am a on a.oid = c.relam
           where i.indrelid = '${table}'::regclass and i.indisvalid and a.amname = 'hnsw') as names,
           (select count(*)::int from ${table}) as rows`,
      );
      return rows[0]!;
    }),
  );

const explained = async (): Promise<unknown> => {
  const body = { embedding: [1, 0, 1], k: 3, explain: true };
  const answer = await cluster.gateway.send('POST', '/v1/collections/docs/search', { body });
  const { matches, explain } = answer.body as { matches: { id: string }[]; explain: { way: string }[] };
  return { nearest: matches[0]?.id, ways: explain.map(({ way }) => way) };
};

test('an import that is cut off gets its index afterwards; until then searches compare all rows', async () => {
  const stop = new AbortController();
  const answer = await openImport(cluster.gateway, 'docs', unending(stop.signal), { signal: stop.signal });
  // Leaving a loop over the reports would close the connection.
  const reports = linesOf<Report & { indexJob?: string }>(answer);
  const id = await eventually('a report names the job', async () => (await reports.next()).value?.indexJob);
  const job = async () => (await cluster.gateway.send('GET', `/v1/jobs/${id}`)).body as JobView;
  await eventually('no node has the index', async () =>
    (await indexes('docs')).every(({ names }) => names.length === 0),
  );
  // What is known of the table is kept for a moment.
  await eventually('a search says that it compares all rows', async () => {
    const found = await explained();
    return JSON.stringify(found) === JSON.stringify({ nearest: 'a0', ways: ['all'] });
  });
  const health = await cluster.gateway.send('GET', '/v1/cluster/health');
  expect(health.body).toMatchObject({ status: 'healthy' });
  stop.abort();
  await eventually('the job is done', async () => (await job()).state === 'done', { withinMs: 60_000 });
  const [first, second] = await indexes('docs');
  expect(first).toEqual({ names: ['docs_embedding'], rows: second!.rows });
  expect(second!.names).toEqual(['docs_embedding']);
  await eventually('a search says that it uses the index', async () => {
    const found = await explained();
    return JSON.stringify(found) === JSON.stringify({ nearest: 'a0', ways: ['nearest'] });
  });
});

test('if the job is cancelled, the index comes back although the import goes on', async () => {
  const body = { dimension: 3, index: { type: 'hnsw' } };
  expect((await cluster.gateway.send('PUT', '/v1/collections/more', { body })).status).toBe(201);
  const stop = new AbortController();
  const answer = await openImport(cluster.gateway, 'more', unending(stop.signal), { signal: stop.signal });
  const reports = linesOf<Report & { indexJob?: string }>(answer);
  const id = await eventually('a report names the job', async () => (await reports.next()).value?.indexJob);
  const names = async () => (await indexes('more')).map((one) => one.names.join());
  await eventually('no node has the index', async () => (await names()).join('') === '');
  expect((await cluster.gateway.send('DELETE', `/v1/jobs/${id}`)).status).toBeLessThan(300);
  await eventually(
    'the job has ended',
    async () => ((await cluster.gateway.send('GET', `/v1/jobs/${id}`)).body as JobView).state === 'cancelled',
    { withinMs: 60_000 },
  );
  expect(await names()).toEqual(['more_embedding', 'more_embedding']);
  stop.abort();
});

test('a node with a long transaction keeps its index, and does not hold up the index of the other', async () => {
  const body = { dimension: 3, index: { type: 'hnsw' } };
  expect((await cluster.gateway.send('PUT', '/v1/collections/dumped', { body })).status).toBe(201);
  const names = async () => (await indexes('dumped')).map((one) => one.names.join()).join();
  await withConnection(cluster.gateway.nodes[1]!, { application: 'a dump' }, async (reader) => {
    await reader.query('begin; select from dumped');
    const stop = new AbortController();
    await openImport(cluster.gateway, 'dumped', unending(stop.signal), { signal: stop.signal });
    await eventually('only n1 lacks the index', async () => (await names()) === ',dumped_embedding');
    stop.abort();
    await eventually('both have it', async () => (await names()) === 'dumped_embedding,dumped_embedding');
  });
});

test('lines that were refused do not make an import large', async () => {
  const reports = await importLines(
    cluster.gateway,
    'docs',
    `${'{"id": ""}\n'.repeat(20_000)}${lines('d', 1)}`,
  );
  expect(reports.at(-1)).toMatchObject({ written: 1, done: true });
  expect(reports.some((report) => 'indexJob' in report)).toBe(false);
});

test('an import that is small for its collection leaves the index', async () => {
  const reports = await importLines(cluster.gateway, 'docs', lines('c', 1100));
  expect(reports.at(-1)).toMatchObject({ written: 1100, done: true });
  expect(reports.some((report) => 'indexJob' in report)).toBe(false);
  expect((await indexes('docs')).map(({ names }) => names)).toEqual([['docs_embedding'], ['docs_embedding']]);
});

test('the index of an attached table stays, and the owner is told that it slows the import', async () => {
  for (const client of cluster.clients) {
    await client.query('create table papers (id text primary key, embedding vector(3))');
    await client.query('create index papers_hnsw on papers using hnsw (embedding vector_cosine_ops)');
  }
  await cluster.clients[0]!.query(`insert into papers values ('old', '[1, 2, 3]')`);
  const body = { table: 'public.papers' };
  const answer = await cluster.gateway.send('POST', '/v1/collections/papers/attach', { body });
  expect([answer.status, answer.body]).toMatchObject([
    202,
    { warnings: [expect.stringMatching(/^n2 has no rows yet, but "papers_hnsw": .* if you drop that now/)] },
  ]);
  const reports = await importLines(cluster.gateway, 'papers', lines('a', 2000));
  expect(reports.at(-1)).toMatchObject({
    written: 2000,
    hint: 'without papers_hnsw this import is faster: drop it before, and create it again afterwards',
  });
  expect((await indexes('papers')).map(({ names }) => names)).toEqual([['papers_hnsw'], ['papers_hnsw']]);
});
