/**
 * The indexes in the definition of a collection. A job builds them on every node, and searches use them. The tests also
 * measure their recall.
 */
import { afterAll, beforeAll, expect, test } from '@jest/globals';
import { readCollection } from '#core/tables/catalog.pg.ts';
import { rangeIndexName } from '#core/tables/range-index.ts';
import type { JobView } from '#core/jobs/job.ts';
import { parseSearch } from '#features/search/queries/request.ts';
import type { FilterIndexes } from '#core/rows/filters/filter-sql.ts';
import { searchStatement } from '#features/search/queries/statement.ts';
import { tableStatement } from '#core/rows/filters/sample.ts';
import type { SearchPlan } from '#features/search/queries/plan.ts';
import { eventually } from '#testing/wait.ts';
import { Prng } from '../simulation/prng.ts';
import { GrpcClient } from '../support/grpc-client.ts';
import { shardedCluster, type ShardedCluster } from '../shards/sharded.ts';

const rowsTotal = 5000;
const dimension = 32;
const k = 10;
const prng = new Prng(20_260);
const between = (from: number, to: number): number => from + (to - from) * (prng.below(2 ** 30) / 2 ** 30);
const centres = Array.from({ length: 40 }, () => Array.from({ length: dimension }, () => between(-1, 1)));
/** Returns a new vector near one of the centers. */
const vector = (): number[] => centres[prng.below(centres.length)]!.map((at) => at + between(-0.4, 0.4));

let cluster: ShardedCluster;
beforeAll(async () => {
  cluster = await shardedCluster({ count: 2 });
  const body = { dimension, index: { type: 'none' }, metadataIndex: true };
  expect(await cluster.gateway.send('PUT', '/v1/collections/docs', { body })).toMatchObject({
    status: 201,
    body: { definition: { index: { type: 'none' }, metadataIndex: true } },
  });
  const rows = Array.from({ length: rowsTotal }, (_, at) => ({
    id: `k${at}`,
    embedding: JSON.stringify(vector()),
    metadata: { n: at, group: at % 500, tags: [`t${at % 400}`, 'all'] },
  }));
  // Each node writes half of the rows.
  for (const [place, client] of cluster.clients.entries())
    await client.query(
      `insert into docs select id, embedding::public.vector, metadata
        from jsonb_to_recordset($1) r(id text, embedding text, metadata jsonb)`,
      [JSON.stringify(rows.filter((_, at) => at % 2 === place))],
    );
  await eventually('both nodes have all rows', async () =>
    (await everywhere('select count(*)::int as n from docs')).every(([row]) => row!['n'] === rowsTotal),
  );
  await everywhere('vacuum analyze docs');
});
afterAll(async () => cluster?.[Symbol.asyncDispose]());

const everywhere = (text: string): Promise<Record<string, unknown>[][]> =>
  Promise.all(
    cluster.clients.map(async (client) => (await client.query<Record<string, unknown>>(text)).rows),
  );

/** The definitions of the valid indexes on each node, without the primary key and those for ranges. */
const indexes = async (): Promise<string[][]> =>
  (
    await everywhere(
      `select regexp_replace(pg_get_indexdef(indexrelid), '^.* USING ', '') as method from pg_index
       where indrelid = 'docs'::regclass and indisvalid and not indisprimary and indnatts = 1 order by 1`,
    )
  ).map((rows) => rows.map(({ method }) => method as string));

const metadataIndex = 'gin (metadata jsonb_path_ops) WITH (fastupdate=off)';

async function change(body: object): Promise<JobView> {
  const { status, body: answer } = await cluster.gateway.send('PATCH', '/v1/collections/docs', { body });
  expect([status, answer]).toMatchObject([202, { name: 'docs', job: { state: 'waiting' } }]);
  return built((answer as { job: { id: string } }).job.id);
}

const built = (id: string): Promise<JobView> =>
  eventually('the indexes are built', async () => {
    const job = (await cluster.gateway.send('GET', `/v1/jobs/${id}`)).body as JobView;
    if (['failed', 'cancelled'].includes(job.state)) throw new Error(JSON.stringify(job));
    return job.state === 'done' ? job : null;
  });

const queries = Array.from({ length: 100 }, vector);

interface Found {
  readonly nodes: readonly [string];
  readonly matches: readonly { readonly id: string }[];
}

async function search(options: object): Promise<Found[]> {
  const searches = queries.map((embedding) => ({ embedding, k, include: [], ...options }));
  const { status, body } = await cluster.gateway.send('POST', '/v1/collections/docs/search/batch', {
    body: { searches },
  });
  expect(status).toBe(200);
  const { results } = body as { results: (Found & { error?: unknown })[] };
  expect(results.filter(({ error }) => error !== undefined)).toEqual([]);
  return results;
}

const idsOf = ({ matches }: Found): string[] => matches.map(({ id }) => id);

/** The exact answers. All tests that measure recall have the same rows. */
let exact: Found[] | undefined;

/** The recall of each node over all queries. */
async function recalls(options: object): Promise<number[]> {
  exact ??= await search({ exact: true });
  const truth = exact.map((found) => new Set(idsOf(found)));
  const found = new Map(cluster.nodes.map(({ name }) => [name, new Map<number, number>()]));
  await eventually('each node has answered each query', async () => {
    for (const [at, result] of (await search(options)).entries())
      found.get(result.nodes[0])!.set(at, idsOf(result).filter((id) => truth[at]!.has(id)).length);
    return [...found.values()].every((answered) => answered.size === queries.length);
  });
  return [...found.values()].map(
    (answered) => [...answered.values()].reduce((sum, hits) => sum + hits, 0) / (k * queries.length),
  );
}

test("a user's own ivfflat index serves searches, and changes of the definition leave it alone", async () => {
  expect(await indexes()).toEqual([[metadataIndex], [metadataIndex]]);
  expect(await recalls({})).toEqual([1, 1]);
  const own = `ivfflat (embedding vector_cosine_ops) WITH (lists='50')`;
  await everywhere(`create index docs_ivfflat on docs using ${own}`);
  const files = () => everywhere(`select pg_relation_filenode('docs_ivfflat')`);
  const filesBefore = await files();
  await change({ index: { type: 'hnsw', m: 2, efConstruction: 4 } });
  await change({ index: { type: 'none' } });
  expect(await indexes()).toEqual([
    [metadataIndex, own],
    [metadataIndex, own],
  ]);
  expect(await files()).toEqual(filesBefore);
  expect(await planOf({}, { kind: 'nearest' })).toContain('docs_ivfflat');
  const [withOneProbe] = await recalls({ probes: 1 });
  const [usual] = await recalls({});
  expect(withOneProbe).toBeLessThan(usual!);
  expect(usual).toBeGreaterThan(0.9);
  expect(await recalls({ probes: 50 })).toEqual([1, 1]);
  await everywhere('drop index docs_ivfflat');
});

test('with an hnsw index every node finds nearly all, and as much as the others', async () => {
  await change({ index: { type: 'hnsw', m: 12, efConstruction: 48 } });
  expect(await indexes()).toEqual(
    [0, 1].map(() => [
      metadataIndex,
      `hnsw (embedding vector_cosine_ops) WITH (m='12', ef_construction='48')`,
    ]),
  );
  const [first, second] = await recalls({ efSearch: 100 });
  expect(Math.min(first!, second!)).toBeGreaterThan(0.95);
  // Compared as a number of rows, because 1 - 0.99 is greater than 0.01 in floating point.
  const looked = k * queries.length;
  expect(Math.round(Math.abs(first! - second!) * looked)).toBeLessThanOrEqual(0.01 * looked);
});

/** A vector that is far from all other rows. */
const apart = Array.from({ length: dimension }, (_, at) => (at % 2 === 0 ? 1 : -1));

test('rows that were deleted and are still in an index keep nobody from those behind them', async () => {
  await cluster.clients[0]!.query(
    `insert into docs select 'gone' || i, array(select a.x + i * a.n / 1e5 from unnest($1::float8[])
      with ordinality a(x, n))::real[]::vector from generate_series(1, 100) i`,
    [apart],
  );
  const count = `select count(*)::int as n from docs where id like 'gone%'`;
  const all = async (rows: number): Promise<boolean> =>
    (await everywhere(count)).every(([row]) => row!['n'] === rows);
  await eventually('both have them', () => all(100));
  await everywhere('vacuum analyze docs');
  await cluster.clients[0]!.query(`delete from docs where id like 'gone%'`);
  await eventually('both have deleted them', () => all(0));
  const { body } = await cluster.gateway.send('POST', '/v1/collections/docs/search', {
    body: { embedding: apart, k },
  });
  expect((body as Found).matches).toHaveLength(k);
});

/** Returns the query plan of a search on a node, with the settings that the search uses. */
async function planOf(body: object, way: SearchPlan): Promise<string> {
  const client = cluster.clients[0]!;
  const collection = (await readCollection(client, 'docs'))!;
  const request = parseSearch({ embedding: apart, k, ...body }, collection.definition);
  const search = { request, near: JSON.stringify(apart) };
  const { text, values, settings } = searchStatement(collection, search, { shards: null, way });
  await client.query('begin');
  for (const setting of settings)
    if ('value' in setting)
      await client.query('select set_config($1, $2, true)', [setting.name, String(setting.value)]);
  const { rows } = await client.query<{ 'QUERY PLAN': string }>(`explain (analyze) ${text}`, [...values]);
  await client.query('rollback');
  return rows.map((row) => row['QUERY PLAN']).join('\n');
}

test('a search for what is nearer than anything ends as soon as one without a limit', async () => {
  const plan = await planOf({ maxDistance: 0.0001 }, { kind: 'nearest' });
  expect(plan).toContain('Index Scan using docs_embedding');
  expect(
    Number(/Index Scan using docs_embedding.*rows=(\d+)[^(]*loops=1\)/.exec(plan)![1]),
  ).toBeLessThanOrEqual(k);
  expect(plan).not.toMatch(/Index Scan using docs_embedding[^]*?Rows Removed by Filter: \d{3}/);
});

test('a search with a filter reads the vector index also where Postgres would rather sort the table', async () => {
  const way: SearchPlan = { kind: 'index', read: 4000, wanted: 4000 };
  expect(await planOf({ filter: { group: { $gt: 250 } } }, way)).toContain('Index Scan using docs_embedding');
});

const rangeIndexes = async (): Promise<unknown[][]> =>
  (
    await everywhere(
      `select indexrelid::int as oid from pg_index where indrelid = 'docs'::regclass and indisvalid and indnatts = 2
       order by 1`,
    )
  ).map((rows) => rows.map(({ oid }) => oid));

test('each range field gets an index, which is kept while the definition names the field', async () => {
  await change({ rangeFields: ['n'] });
  const first = await rangeIndexes();
  const job = await change({ rangeFields: ['n', "it's.deep", 'group'] });
  expect(job.result).toMatchObject({ parts: ['ranges'] });
  const any = expect.any(Number);
  expect(await rangeIndexes()).toEqual(first.map(([oid]) => [oid, any, any]));
  await change({ rangeFields: ['n', "it's.deep"] });
  expect(await rangeIndexes()).toEqual(first.map(([oid]) => [oid, any]));
});

test('no value is too large for the index of a range field', async () => {
  const digits = Array.from({ length: 50_000 }, () => prng.below(10)).join('');
  const client = cluster.clients[0]!;
  await client.query('begin');
  for (const value of [
    `"${digits}"`,
    `1${digits}`,
    `-1${digits}`,
    `0.${digits.slice(0, 16_000)}`,
    `["${digits}"]`,
  ])
    await client.query(`update docs set metadata = $1 where id = 'k0'`, [`{"n": ${value}}`]);
  await client.query('rollback');
});

const longList = { $in: [7, 8, ...Array.from({ length: 100 }, (_, at) => -at)] };
const gin = 'docs_metadata_idx';
const range = rangeIndexName({ table: 'docs' }, 'n');

test.each<[string, object, number, string[]]>([
  ['equality', { group: 7 }, 10, [gin]],
  ['one of a list', { group: { $in: [7, 8] } }, 20, [gin]],
  ['one of a long list', { group: longList }, 30, [gin]],
  ['an element of an array', { tags: 't9' }, 13, [gin]],
  ['$contains', { tags: { $contains: 't9' } }, 13, [gin]],
  ['ids', { $id: { $in: ['k1', 'k2'] } }, 2, ['docs_pkey']],
  ['a range', { n: { $gte: 2000, $lt: 2020 } }, 20, [range]],
  ['an open range', { n: { $gt: 4989 } }, 10, [range]],
  [
    '$or',
    { $or: [{ group: 7, tags: { $ne: 'x' } }, { n: { $lt: 5 } }, { $id: 'k9' }] },
    16,
    [gin, range, 'docs_pkey'],
  ],
  ['$or with a long list', { $or: [{ group: longList }, { n: { $gt: 4989 } }] }, 40, [gin, range]],
])('indexes serve %s, and find the same as a scan', async (_name, filter, count, used) => {
  const client = cluster.clients[0]!;
  const collection = (await readCollection(client, 'docs'))!;
  const request = parseSearch({ embedding: queries[0], k: 100, filter }, collection.definition);
  const search = { request, near: JSON.stringify(queries[0]) };
  const [table] = (await client.query<{ indexes: FilterIndexes }>(tableStatement(collection))).rows;
  const compareAll = (indexes?: FilterIndexes) =>
    searchStatement(collection, search, { shards: null, way: { kind: 'all', indexes } });
  const { text, values, settings } = compareAll(table!.indexes);
  await client.query('begin');
  for (const setting of settings)
    if ('value' in setting)
      await client.query('select set_config($1, $2, true)', [setting.name, setting.value]);
  const explained = await client.query<{ 'QUERY PLAN': string }>(`explain analyze ${text}`, [...values]);
  const served = await client.query<{ id: string }>(text, [...values]);
  await client.query('rollback');
  const plan = explained.rows.map((row) => row['QUERY PLAN']).join('\n');
  for (const index of used) expect(plan).toContain(index);
  expect(plan).not.toMatch(/Seq Scan| on docs.*rows=\d{3}[^(]*loops|Rows Removed by .*: \d{3}/);
  const scan = compareAll();
  const unserved = await client.query<{ id: string }>(scan.text, [...scan.values]);
  expect(served.rows).toHaveLength(count);
  expect(served.rows).toEqual(unserved.rows);
});

const waitsForTable = (): Promise<unknown> =>
  eventually('the job waits for the table', async () => {
    const { items } = (await cluster.gateway.send('GET', '/v1/jobs?kind=index&limit=1')).body as {
      items: JobView[];
    };
    return items[0]!.error?.code === 'replicas_unavailable';
  });

test('a node whose table is in use gets its index when it is free again, and builds it once', async () => {
  const [, user] = cluster.clients;
  const oidOf = async (name: string): Promise<unknown> =>
    (
      await cluster.gateway.sql(
        1,
        'select i.indexrelid as oid from pg_index i where i.indexrelid = to_regclass($1) and i.indisvalid',
        [name],
      )
    )[0]?.['oid'];
  await user!.query('begin; select from docs limit 1');
  const changing = change({ index: { type: 'hnsw', m: 4, efConstruction: 8 } });
  const next = await eventually('the index is built beside the old one', () => oidOf('docs_next_index'));
  await waitsForTable();
  expect(await oidOf('docs_embedding')).not.toBe(next);
  await user!.query('rollback');
  await changing;
  expect(await oidOf('docs_embedding')).toBe(next);
});

test('a job that waited for the table does not take an index that another job has built meanwhile', async () => {
  const [, user] = cluster.clients;
  await user!.query('begin; select from docs limit 1');
  const changing = change({ index: { type: 'hnsw', m: 5, efConstruction: 10 } });
  await waitsForTable();
  await user!.query('drop index docs_next_index; create index docs_next_index on docs (metadata); commit');
  await changing;
  const wanted = [metadataIndex, `hnsw (embedding vector_cosine_ops) WITH (m='5', ef_construction='10')`];
  expect(await indexes()).toEqual([wanted, wanted]);
});

test('a job shows how much of an index is built', async () => {
  // The text index reads its column through a cast, which waits at one row.
  await everywhere(
    `create type held as (n integer);
     create function held_text(value held) returns text immutable language plpgsql
       as 'begin if value.n = 4000 then perform pg_advisory_xact_lock_shared(1); end if; return value.n; end';
     create cast (held as text) with function held_text as implicit;
     alter table docs add words held generated always as (row((metadata ->> 'n')::integer)::held) stored`,
  );
  await cluster.clients[1]!.query('select pg_advisory_lock(1)');
  const body = { textSearch: { column: 'words' } };
  const answer = await cluster.gateway.send('PATCH', '/v1/collections/docs', { body });
  const { id } = (answer.body as { job: JobView }).job;
  await eventually('the first node is done, and the second one in part', async () => {
    const { progress } = (await cluster.gateway.send('GET', `/v1/jobs/${id}`)).body as JobView;
    return progress.done > 1 && progress.done < 2;
  });
  await cluster.clients[1]!.query('select pg_advisory_unlock(1)');
  expect((await built(id)).progress).toEqual({ done: 2, total: 2, unit: 'indexes' });
  await change({ textSearch: null });
  await everywhere('drop type held cascade');
});

test('indexes that the definition does not ask for any more are gone', async () => {
  using client = new GrpcClient(cluster.gateway.gateway.grpcPort);
  const asked = { name: 'docs', metadataIndex: false, rangeFields: { fields: [] }, index: { type: 'none' } };
  await built(((await client.call('Collections', 'Change', asked))['job'] as { id: string }).id);
  expect([await indexes(), await rangeIndexes()].flat(2)).toEqual([]);
  const { body } = await cluster.gateway.send('GET', '/v1/collections/docs');
  expect(body).toMatchObject({ definition: { index: { type: 'none' } } });
  expect(body).not.toHaveProperty('definition.metadataIndex');
});
