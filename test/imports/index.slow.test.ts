/** Large imports: the vector index is removed meanwhile, and built again afterwards on every node. */
import { afterAll, beforeAll, expect, test } from '@jest/globals';
import type { JobView } from '#core/jobs/job.ts';
import { withConnection } from '#core/postgres/connect.pg.ts';
import { eventually } from '#testing/wait.ts';
import { createIndexed, endlessImport, indexNames, lines } from './large-imports.ts';
import { importLines } from './line-client.ts';
import { shardedCluster, type ShardedCluster } from '../shards/sharded.ts';

let cluster: ShardedCluster;
beforeAll(async () => {
  cluster = await shardedCluster({ count: 2 });
  await createIndexed(cluster, 'docs', { quantization: 'halfvec' });
});
afterAll(async () => cluster?.[Symbol.asyncDispose]());

const indexes = (table: string): Promise<string[]> => indexNames(cluster, table);
const noNodeHasIndex = (table: string) =>
  eventually('no node has the index', async () => (await indexes(table)).join('') === '');
const jobIs = (id: string, state: JobView['state']) =>
  eventually(
    `the job is ${state}`,
    async () => ((await cluster.gateway.send('GET', `/v1/jobs/${id}`)).body as JobView).state === state,
  );

const explained = async (): Promise<unknown> => {
  const body = { embedding: [1, 0, 1], k: 3, explain: true };
  const answer = await cluster.gateway.send('POST', '/v1/collections/docs/search', { body });
  const { matches, explain } = answer.body as {
    matches: { id: string }[];
    explain: { way: string; quantization?: string }[];
  };
  return { nearest: matches[0]?.id, ways: explain.map(({ way, quantization }) => quantization ?? way) };
};

test('an import that is cut off gets its index afterwards; until then searches compare all rows', async () => {
  await using running = await endlessImport(cluster, 'docs');
  await noNodeHasIndex('docs');
  // What is known of the table is kept for a moment.
  await eventually('a search says that it compares all rows', async () => {
    const found = await explained();
    return JSON.stringify(found) === JSON.stringify({ nearest: 'a0', ways: ['all'] });
  });
  const health = await cluster.gateway.send('GET', '/v1/cluster/health');
  expect(health.body).toMatchObject({ status: 'healthy' });
  await running.cutOff();
  await jobIs(running.job, 'done');
  // On a slow machine the import may have counted as ended once, and then it has a second job.
  await eventually(
    'the index is back',
    async () => (await indexes('docs')).join() === 'docs_embedding,docs_embedding',
  );
  const [first, second] = await Promise.all(
    cluster.clients.map((client) => client.query('select from docs')),
  );
  expect(first!.rowCount).toBe(second!.rowCount);
  await eventually('a search says that it uses the index', async () => {
    const found = await explained();
    return JSON.stringify(found) === JSON.stringify({ nearest: 'a0', ways: ['halfvec'] });
  });
});

test('if the job is cancelled, the import is slowed down until the index is back, and then goes on', async () => {
  await createIndexed(cluster, 'more');
  await using running = await endlessImport(cluster, 'more');
  const { job, reports } = running;
  await noNodeHasIndex('more');
  // The build on n1 takes as long as this session holds its lock.
  await withConnection({ url: cluster.nodes[0]!.superUrl }, { application: 'a test' }, async (admin) => {
    await admin.query(`select pg_advisory_lock(1);
      create function hold_build() returns event_trigger language plpgsql
        as 'begin perform pg_advisory_xact_lock(1); end';
      create event trigger hold_build on ddl_command_start when tag in ('CREATE INDEX') execute function hold_build()`);
    expect((await cluster.gateway.send('DELETE', `/v1/jobs/${job}`)).status).toBeLessThan(300);
    await eventually('the import says that it is slowed down, and writes nothing for three reports', () => {
      const slowed = reports.slice(-3).filter(({ hint }) => hint?.includes('slowed down'));
      return slowed.length === 3 && slowed[0]!.written === slowed[2]!.written;
    });
  });
  await jobIs(job, 'cancelled');
  expect(await indexes('more')).toEqual(['more_embedding', 'more_embedding']);
  const before = reports.at(-1)!.written;
  await eventually('the import goes on', () => {
    const { hint, written } = reports.at(-1)!;
    return hint === undefined && written > before;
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
  expect(await indexes('docs')).toEqual(['docs_embedding', 'docs_embedding']);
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
  expect(await indexes('papers')).toEqual(['papers_hnsw', 'papers_hnsw']);
});
