/** How many rows Postgres reads for the search of one tenant among 1,000. The benchmark measures the time. */
import { afterAll, beforeAll, expect, test } from '@jest/globals';
import { smallTenantRows } from '#features/search/queries/tenant-sql.ts';
import { withConnection } from '#core/postgres/connect.pg.ts';
import { eventually } from '#testing/wait.ts';
import { PgquorumClient, type SearchRequest } from '../../../libs/client/index.ts';
import { startCluster, type Cluster } from '../../harness/cluster.ts';

const usualRows = 20;
const largeRows = 3 * smallTenantRows;
const k = 10;
let cluster: Cluster;

/** Runs a statement on a new connection. Closing that connection flushes its statistics. */
const sql = <Row extends object>(text: string): Promise<Row[]> =>
  withConnection(
    cluster.nodes[0]!,
    { application: 'a test' },
    async (client) => (await client.query<Row>(text)).rows,
  );

async function asTenant<T>(
  tenant: string | undefined,
  work: (client: PgquorumClient) => Promise<T>,
): Promise<T> {
  await using gateway = await cluster.startGateway();
  return await work(new PgquorumClient({ url: `http://127.0.0.1:${gateway.gateway.httpPort}`, tenant }));
}

/** Reads the scan statistics. First waits until all other sessions have ended, because they flush their counts then. */
async function counts(): Promise<{ rows: number; ownScans: number }> {
  const others = `select from pg_stat_activity where datname = current_database() and pid <> pg_backend_pid()
    and backend_type = 'client backend'`;
  await eventually('all sessions have ended', async () => (await sql(others)).length === 0);
  const [found] = await sql<{
    rows: number;
    ownScans: number;
  }>(`select (seq_tup_read + idx_tup_fetch)::int as rows,
    pg_stat_get_numscans(coalesce(to_regclass('public.docs_large'), 0))::int as "ownScans"
    from pg_stat_user_tables where relname = 'docs'`);
  return found!;
}

/** Runs ten searches through a new gateway, which has nothing cached. */
async function searched(tenant: string, more: Pick<SearchRequest, 'filter' | 'exact'> = {}) {
  const vectors = Array.from({ length: 10 }, (_, at) => [at / 10, 0.5, 0.5]);
  const before = await counts();
  const answers = await asTenant(tenant, async (client) => {
    const all = [];
    for (const embedding of vectors)
      all.push(await client.vectors.search('docs', { embedding, k, explain: true, ...more }));
    return all;
  });
  const after = await counts();
  const nearest = await sql<{
    at: number;
    id: string;
  }>(`select v.at::int - 1 as at, split_part(d.id, '/', 2) as id
    from jsonb_array_elements_text('${JSON.stringify(vectors)}') with ordinality v(vector, at), lateral (
      select id from public.docs where metadata @> '${JSON.stringify({ org: tenant, ...more.filter })}'
      order by (embedding operator(public.<->) v.vector::public.vector) + 0 limit ${k}) d`);
  const found = nearest.filter(({ at, id }) => answers[at]!.matches.some((match) => match.id === id)).length;
  return {
    rowsRead: (after.rows - before.rows) / vectors.length,
    ownScans: after.ownScans - before.ownScans,
    recall: found / k / vectors.length,
    ways: new Set(answers.map(({ explain }) => explain![0]!.way)),
  };
}

beforeAll(async () => {
  cluster = await startCluster({ count: 1, started: 'nodes' });
  const definition = {
    dimension: 3,
    metric: 'l2',
    index: { type: 'hnsw' },
    tenant: { field: 'org' },
    metadataIndex: true,
  } as const;
  await asTenant(undefined, (client) => client.collections.put('docs', definition));
  const [index] = await sql<{ text: string }>(
    `select pg_get_indexdef('public.docs_embedding'::regclass) as text`,
  );
  await sql(`set search_path = public; drop index docs_embedding;
    alter table docs set (autovacuum_enabled = off); select setseed(0.5);
    insert into docs select org || '/' || n, array[random(), random(), random()]::vector,
      jsonb_build_object('org', org, 'even', n % 2 = 0)
    from (select 't' || t, n from generate_series(1, 999) t, generate_series(1, ${usualRows}) n
      union all select 'large', n from generate_series(1, ${largeRows}) n) r(org, n) order by random();
    ${index!.text.replace("ef_construction='64'", "ef_construction='32'")}`);
  await sql('vacuum analyze public.docs');
});

afterAll(async () => cluster?.[Symbol.asyncDispose]());

test.each([[{}], [{ filter: { even: true } }], [{ exact: true }]])(
  'a small tenant finds all of its nearest rows, and reads at most twice as many rows as it has: %j',
  async (more) => {
    const { rowsRead, ...rest } = await searched('t500', more);
    expect(rest).toMatchObject({ recall: 1, ways: new Set(['all']) });
    expect(rowsRead).toBeGreaterThanOrEqual(usualRows);
    expect(rowsRead).toBeLessThanOrEqual(2 * usualRows);
  },
);

test('a tenant without rows reads none', async () => {
  expect(await searched('t')).toMatchObject({ rowsRead: 0, recall: 0 });
});

test('a large tenant uses the vector index of the collection, unless the search is exact', async () => {
  const { rowsRead, recall, ways } = await searched('large');
  expect(ways).toEqual(new Set(['index']));
  expect(recall).toBeGreaterThanOrEqual(0.99);
  expect(rowsRead).toBeLessThan(largeRows / 4);
  expect(await searched('large', { exact: true })).toMatchObject({ recall: 1, ways: new Set(['all']) });
});

test('a large tenant uses an index of its own, if it has one', async () => {
  await sql(`create index docs_large on public.docs using hnsw (embedding public.vector_l2_ops)
    where id >= 'large/' and id < 'large0'`);
  const plain = await searched('large');
  expect(plain).toMatchObject({ ownScans: 10, ways: new Set(['nearest']) });
  expect(plain.rowsRead).toBeLessThanOrEqual(2 * k);
  const filtered = await searched('large', { filter: { even: true } });
  expect(filtered).toMatchObject({ ownScans: 10, ways: new Set(['index']) });
  expect(Math.min(plain.recall, filtered.recall)).toBeGreaterThanOrEqual(0.99);
});

test('the index of a tenant may have a quantization of its own', async () => {
  await sql(`drop index public.docs_large; create index docs_large on public.docs
    using hnsw ((embedding::public.halfvec(3)) public.halfvec_l2_ops) where id >= 'large/' and id < 'large0'`);
  for (const found of [await searched('large'), await searched('large', { filter: { even: true } })]) {
    expect(found.ownScans).toBe(10);
    expect(found.recall).toBeGreaterThanOrEqual(0.99);
  }
});
