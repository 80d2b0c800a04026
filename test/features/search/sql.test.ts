/** pgquorum.search: its filter, the indexes that it uses, and the rights of its caller. */
import { afterAll, beforeAll, expect, test } from '@jest/globals';
import type pg from 'pg';
import { eventually } from '#testing/wait.ts';
import { startCluster, type Cluster } from '../../harness/cluster.ts';
import { buildIndex, insertSql, searchCodesSql } from './vector-index.ts';

const near = '[0.1,0.2,0.3,0.1,-0.2,0.3,0,0.1]';
const byCodes = (k?: number): string => searchCodesSql('docs', `'${near}'`, k);
/** Codes are faster only for long vectors. */
const wide = {
  dimension: 520,
  near: JSON.stringify(Array.from({ length: 520 }, (_, at) => Math.sin(at) / 3)),
};
let cluster: Cluster;
let role: string;
let edition: number;
let wideEdition: number;

beforeAll(async () => {
  const docs = { dimension: 8, metric: 'l2' } as const;
  cluster = await startCluster({
    count: 1,
    started: 'nodes',
    collections: {
      docs,
      wide: { ...docs, dimension: wide.dimension },
      plain: { ...docs, index: { type: 'none' } },
      angles: { dimension: 2, metric: 'cosine' },
    },
  });
  role = `reader_${cluster.name}`;
  await cluster.asSuper(0, `create role ${role}`);
  await cluster.query(
    0,
    `select setseed(0); ${insertSql('docs', 'k', 2000)}; insert into plain table docs;
     alter table docs enable row level security; create policy low on docs using (metadata -> 'n' <= '1500')`,
  );
  await cluster.query(
    0,
    `${insertSql('wide', 'k', 1000, wide.dimension)};
     alter table wide enable row level security; create policy low on wide using (metadata -> 'n' <= '800')`,
  );
  edition = await buildIndex(cluster, 'docs');
  wideEdition = await buildIndex(cluster, 'wide');
});
afterAll(async () => {
  await using ending = cluster;
  await ending.asSuper(0, `drop owned by ${role}; drop role ${role}`);
});

/** Begins a transaction of a role that has no rights but those that `grant` gives it. */
async function reader(grant = `grant select on docs to ${role}`) {
  const user = await cluster.session(cluster.nodes[0]!.superUrl);
  await user.query(`begin; ${grant}; set role ${role}; set pgquorum.near = '${near}'`);
  return user;
}

/** Compares a search with plain SQL. Returns whether the search has read the table or index `read`. */
async function expectExact(
  user: pg.Client,
  table: string,
  filter: string | null,
  read: string,
): Promise<boolean> {
  const scansSql = `select pg_stat_get_xact_numscans(to_regclass('${read}'))::int as scans`;
  const scans = async () => (await user.query<{ scans: number }>(scansSql)).rows[0]!.scans;
  const before = await scans();
  const vector = table === 'wide' ? wide.near : near;
  const found = await user.query('select * from pgquorum.search($1, $2, 3, $3, 0.9999)', [
    table,
    vector,
    filter,
  ]);
  const exact = await user.query(
    `select id, (embedding <-> $1) + 0 as distance from ${table} where ${filter?.trim() || true} order by 2 limit 3`,
    [vector],
  );
  expect(found.rows).toEqual(exact.rows);
  return (await scans()) > before;
}

test.each([
  [null, true],
  ['', true],
  [' ', true],
  [`metadata -> 'n' > '200'`, true],
  ['vector_norm(embedding) > 6.4', true],
  [`metadata -> 'n' > '700'`, false],
  [`id like 'k1_'`, false],
  ['false', false],
])('with the filter %j, it finds the nearest rows that the caller may see', async (filter, readsCodes) => {
  await using user = await reader(`grant select on wide to ${role}`);
  expect(await expectExact(user, 'wide', filter, `pgquorum.index_log_${wideEdition}`)).toBe(readsCodes);
  await user.query('reset role');
  expect(await expectExact(user, 'wide', filter, `pgquorum.index_log_${wideEdition}`)).toBe(readsCodes);
});

test.each([null, `metadata -> 'n' > '1990'`])(
  'with short vectors and the filter %j, it reads the table once, like a plain order by',
  async (filter) => {
    await using user = await cluster.session(0);
    await user.query('begin');
    const scansSql = `select pg_stat_get_xact_numscans('docs'::regclass)::int as scans`;
    const before = (await user.query<{ scans: number }>(scansSql)).rows[0]!.scans;
    await user.query(`select from pgquorum.search('docs', '${near}', filter => $1)`, [filter]);
    expect((await user.query(scansSql)).rows).toEqual([{ scans: before + 1 }]);
  },
);

test('it reads the codes of short vectors only if enable_seqscan is off', async () => {
  await using user = await reader();
  expect(await expectExact(user, 'docs', null, `pgquorum.index_log_${edition}`)).toBe(false);
  await user.query('set enable_seqscan = off');
  expect(await expectExact(user, 'docs', null, `pgquorum.index_log_${edition}`)).toBe(true);
});

test('it compares rows with parallel workers, like a plain order by', async () => {
  await using user = await cluster.session(cluster.nodes[0]!.superUrl);
  const plans: string[] = [];
  user.on('notice', ({ detail }) => plans.push(detail ?? ''));
  await user.query(`set parallel_setup_cost = 0; set parallel_tuple_cost = 0; set min_parallel_table_scan_size = 0;
    set max_parallel_workers_per_gather = 2; set client_min_messages = log; set debug_print_plan = on`);
  await user.query(`select from pgquorum.search('docs', '${near}', filter => $1)`, [
    `metadata -> 'n' > '200'`,
  ]);
  expect(plans.filter((plan) => plan.includes('{GATHER'))).toHaveLength(1);
});

test.each([
  ['hnsw (embedding vector_l2_ops) with (m = 8, ef_construction = 16)', true],
  ['hnsw ((embedding::halfvec(8)) halfvec_l2_ops) with (m = 8, ef_construction = 16)', true],
  ['ivfflat ((binary_quantize(embedding)::bit(8)) bit_hamming_ops) with (lists = 4)', true],
  ['ivfflat (embedding vector_l2_ops) with (lists = 10)', true],
  ['ivfflat (embedding vector_ip_ops) with (lists = 10)', false],
])(
  'it finds the nearest rows with the index %s, and leaves the settings as they were',
  async (index, suits) => {
    await using user = await cluster.session(0);
    await user.query(`begin; create index own on plain using ${index}`);
    for (const filter of [null, `metadata -> 'n' > '200'`])
      expect(await expectExact(user, 'plain', filter, 'own')).toBe(suits);
    expect((await user.query('show hnsw.ef_search')).rows).toEqual([{ 'hnsw.ef_search': '40' }]);
  },
);

test.each([
  [`'angles', '[0,0]'`, 'must not be a zero vector'],
  [`'docs', '[1,2]'`, 'dimensions'],
  [`'docs', '${near}', 0`, 'k must be from 1 to 10000'],
  [`'docs', '${near}', recall => 0.1`, 'recall must be from 0.5 to 1'],
  [`'docs', '${near}', filter => '{"n": 1}'`, 'not JSON'],
])('it refuses the arguments %s', async (list, message) => {
  await expect(cluster.query(0, `select pgquorum.search(${list})`)).rejects.toThrow(message);
});

test('a role without the right to read the vectors learns nothing, not even from which query fails', async () => {
  const view = `pgquorum.index_nearest_${edition}`;
  for (const from of [
    `pgquorum.search('docs', '${near}')`,
    byCodes(),
    view,
    `${view} where key = 'no such key'`,
  ]) {
    await using user = await reader(`grant select (id) on docs to ${role}`);
    await expect(user.query(`select from ${from}`)).rejects.toThrow('permission denied for table docs');
  }
});

test('the view of the codes has no key that a policy hides', async () => {
  await using user = await reader();
  const visible = await user.query('select id from docs order by id collate "C"');
  expect(visible.rows).toHaveLength(1500);
  for (const from of [
    `pgquorum.index_nearest_${edition}`,
    `pgquorum.search('docs', '${near}', 5000)`,
    byCodes(5000),
  ])
    expect((await user.query(`select id from ${from} e (id) order by id collate "C"`)).rows).toEqual(
      visible.rows,
    );
});

test('a caller cannot print the plans that look up hidden keys', async () => {
  await using user = await reader();
  const plans: string[] = [];
  user.on('notice', ({ where }) => plans.push(where ?? ''));
  await user.query('set debug_print_plan = on; set client_min_messages = log');
  await user.query(`select from pgquorum.index_nearest_${edition} limit 1`);
  expect(plans).not.toEqual([]);
  expect(plans.filter((where) => where.includes('sees_row'))).toEqual([]);
});

test('the view has no estimate for the hidden vector that a key had before', async () => {
  await using user = await reader(
    `grant select on docs to ${role}; update docs set embedding = '${near}', metadata = '{"n": 1}' where id = 'k2000'`,
  );
  const { rows } = await user.query(
    `select estimate from pgquorum.index_nearest_${edition} where key = 'k2000'`,
  );
  expect(rows).toEqual([{ estimate: 0 }]);
});

test('a search goes on if its edition is dropped meanwhile', async () => {
  await using indexer = await cluster.session(0);
  await indexer.query(`begin; drop view pgquorum.index_nearest_${edition}`);
  const found = cluster.query(0, `select from ${byCodes()}`);
  const waitsSql = `select from pg_stat_activity where datname = current_database() and wait_event = 'relation'`;
  await eventually('the search waits', async () => (await cluster.query(0, waitsSql)).length > 0);
  await indexer.query('commit');
  expect(await found).toHaveLength(10);
});
