/**
 * Compares filtered searches with an exact calculation in the test. The recall must be high, however many rows pass the
 * filter, and whether or not these rows are close to the vector. Tests new rows, and the same table after all rows were
 * rewritten and vacuumed. `npm run test:long` does this with 100,000 rows.
 */
import { afterAll, beforeAll, expect, test } from '@jest/globals';
import { withConnection } from '#core/postgres/connect.pg.ts';
import { checkIndex, vectorIndexes } from '#features/search/queries/index-check.pg.ts';
import { isLong } from '#testing/variables.ts';
import { eventually, longWait } from '#testing/wait.ts';
import { freshGateway, startCluster } from '../../harness/cluster.ts';
import type { TestGateway } from '../../support/gateway-fixture.ts';
import type { Health } from '#core/health/problems/problem.ts';
import { followAdvice } from '../../health/health-fixture.ts';

const dimension = 24;
const rowsMax = isLong ? 100_000 : 3000;
/** With many rows, each step takes minutes. */
const withinMs = 3_600_000;
const groups = 20;

interface Row {
  readonly embedding: readonly number[];
  readonly metadata: {
    readonly group: number;
    readonly half: number;
    readonly n: number;
    readonly tenth: number;
    readonly odd: boolean;
  };
}

let gateway: TestGateway;
let rows: Row[] = [];

/** Uses a fixed seed, so that a failure can be reproduced. */
function randomNumbers(seed: number): () => number {
  let state = seed;
  return () => {
    state = (Math.imul(state, 1664525) + 1013904223) >>> 0;
    return state / 2 ** 32;
  };
}
const random = randomNumbers(7);
const normal = (): number => Math.sqrt(-2 * Math.log(1 - random())) * Math.cos(2 * Math.PI * random());
const centres = Array.from({ length: groups }, () => Array.from({ length: dimension }, normal));
const near = (group: number): number[] => centres[group]!.map((value) => value + 0.4 * normal());

const makeRows = (): Row[] =>
  Array.from({ length: rowsMax }, (_, n) => {
    const group = Math.floor(random() * groups);
    return {
      embedding: near(group),
      metadata: { group, half: Math.floor(group / (groups / 2)), n, tenth: n % 10, odd: n % 2 === 1 },
    };
  });

async function write(): Promise<void> {
  rows = makeRows();
  const values = JSON.stringify(rows.map(({ embedding, metadata }) => [JSON.stringify(embedding), metadata]));
  await Promise.all(
    [0, 1].map((node) =>
      gateway.sql(
        node,
        `insert into docs (id, embedding, metadata)
         select (r.at - 1)::text, (r.value ->> 0)::public.vector, r.value -> 1
         from jsonb_array_elements($1::jsonb) with ordinality r(value, at)
         on conflict (id) do update set embedding = excluded.embedding, metadata = excluded.metadata`,
        [values],
      ),
    ),
  );
}

beforeAll(async () => {
  gateway = await freshGateway({ count: 2 });
  const { status } = await gateway.send('PUT', '/v1/collections/docs', {
    body: { dimension, index: { type: 'hnsw' } },
  });
  expect(status).toBe(201);
  await write();
}, withinMs);

afterAll(async () => {
  await gateway[Symbol.asyncDispose]();
});

interface Case {
  readonly name: string;
  /** Returns the filter for a search vector from this group. */
  readonly filter: (group: number) => object | undefined;
  readonly passes: (metadata: Row['metadata'], group: number) => boolean;
}

const cases: readonly Case[] = [
  { name: 'every second row', filter: () => ({ odd: true }), passes: ({ odd }) => odd },
  {
    name: 'the half that is far away',
    filter: (group) => ({ half: group < groups / 2 ? 1 : 0 }),
    passes: ({ half }, group) => half === (group < groups / 2 ? 1 : 0),
  },
  { name: 'every tenth row', filter: () => ({ tenth: 3 }), passes: ({ tenth }) => tenth === 3 },
  {
    name: 'another group',
    filter: (group) => ({ group: (group + 7) % groups }),
    passes: (metadata, group) => metadata.group === (group + 7) % groups,
  },
  {
    name: 'the same group',
    filter: (group) => ({ group }),
    passes: (metadata, group) => metadata.group === group,
  },
  {
    name: 'one in a hundred, by a range',
    filter: () => ({ n: { $lt: rowsMax / 100 } }),
    passes: ({ n }) => n < rowsMax / 100,
  },
  {
    name: 'one in a hundred, all in another group',
    filter: (group) => ({ group: (group + 7) % groups, tenth: { $in: [0, 5] } }),
    passes: (metadata, group) => metadata.group === (group + 7) % groups && metadata.tenth % 5 === 0,
  },
  {
    name: 'one in a thousand',
    filter: () => ({ n: { $lt: rowsMax / 1000 } }),
    passes: ({ n }) => n < rowsMax / 1000,
  },
  {
    name: 'one in a thousand, all in the same group',
    filter: (group) => ({ group, n: { $lt: rowsMax / 50 } }),
    passes: (metadata, group) => metadata.group === group && metadata.n < rowsMax / 50,
  },
  { name: 'ten rows', filter: () => ({ n: { $gte: rowsMax - 10 } }), passes: ({ n }) => n >= rowsMax - 10 },
  { name: 'no row', filter: () => ({ n: -1 }), passes: () => false },
];

const lengthOf = (vector: readonly number[]): number => Math.hypot(...vector);

function exact(
  vector: readonly number[],
  passes: (metadata: Row['metadata']) => boolean,
  k: number,
): string[] {
  const length = lengthOf(vector);
  return rows
    .flatMap(({ embedding, metadata }, at) => {
      if (!passes(metadata)) return [];
      const product = embedding.reduce((sum, value, place) => sum + value * vector[place]!, 0);
      return [{ id: String(at), distance: 1 - product / length / lengthOf(embedding) }];
    })
    .toSorted((a, b) => a.distance - b.distance)
    .slice(0, k)
    .map(({ id }) => id);
}

const fewSearches = isLong ? 40 : 10;
/** With few searches, one that misses its group lowers the recall a lot. So a low recall is measured with this many. */
const manySearches = 200;
const promises = [
  { k: 10, least: 0.95 },
  { k: 100, least: 0.9 },
] as const;

/** Repeats a search until each node has answered it. Returns the ids that each has found. */
async function searchEachNode(body: object): Promise<Map<string, string[]>> {
  const found = new Map<string, string[]>();
  while (found.size < gateway.nodes.length) {
    const answer = await gateway.send('POST', '/v1/collections/docs/search', {
      body: { ...body, include: [], explain: true },
    });
    expect(answer.status).toBe(200);
    const { matches, explain } = answer.body as { matches: { id: string }[]; explain: { node: string }[] };
    found.set(
      explain[0]!.node,
      matches.map(({ id }) => id),
    );
  }
  return found;
}

/** The recall for each node and `k`. Also checks that no search returns too few rows. */
async function recalls({ name, filter, passes }: Case, searches: number) {
  const sums = promises.flatMap((promise) =>
    gateway.nodes.map((node) => ({ name, node: node.name, ...promise, found: 0, wanted: 0 })),
  );
  for (let at = 0; at < searches; at += 1) {
    const group = (at * 7) % groups;
    const embedding = near(group);
    const truth = exact(embedding, (metadata) => passes(metadata, group), 100);
    for (const { k } of promises) {
      const nearest = new Set(truth.slice(0, k));
      for (const [node, ids] of await searchEachNode({ embedding, k, filter: filter(group) })) {
        expect(ids).toHaveLength(nearest.size);
        expect(ids.every((id) => passes(rows[Number(id)]!.metadata, group))).toBe(true);
        const sum = sums.find((candidate) => candidate.node === node && candidate.k === k)!;
        sum.found += ids.filter((id) => nearest.has(id)).length;
        sum.wanted += nearest.size;
      }
    }
  }
  return sums.map(({ found, wanted, ...sum }) => ({ ...sum, recall: wanted === 0 ? 1 : found / wanted }));
}

async function expectRecall(of: readonly Case[]): Promise<void> {
  const all = [];
  for (const testCase of of) {
    const few = await recalls(testCase, fewSearches);
    const found = few.every(({ least, recall }) => recall >= least)
      ? few
      : await recalls(testCase, manySearches);
    const reported = found.map(({ node, k, recall }) => `${node} k=${k} ${recall.toFixed(3)}`);
    if (isLong) process.stderr.write(`recall, ${testCase.name}: ${reported.join(', ')}\n`);
    all.push(...found);
  }
  expect(all.filter(({ least, recall }) => recall < least)).toEqual([]);
}

test(
  'a search with a filter finds the nearest rows that pass it, few or many, near or far',
  () => expectRecall(cases),
  withinMs,
);

test('without a filter nearly all are found too, with as many candidates as nobody asked for', async () => {
  await expectRecall([{ name: 'all rows', filter: () => undefined, passes: () => true }]);
});

test(
  'a filtered search finds the rows on each node after all were rewritten, vacuumed and checked',
  async () => {
    await write();
    await Promise.all(
      gateway.nodes.map((node) =>
        withConnection(node, { application: 'a test' }, async (client) => {
          await client.query('vacuum analyze docs');
          // Replicators normally run this check. If it rebuilds an index, searches do not use that index meanwhile.
          for (const index of await vectorIndexes(client)) await checkIndex(client, index);
        }),
      ),
    );
    await expectRecall(cases);
  },
  withinMs,
);

const centresSql = `select n, array(select random_normal() from generate_series(1, 16) d where n = n) as centre
  from generate_series(0, 19) n`;
const vectorSql = `(select array_agg(c.x + 0.1 * random_normal()) from unnest(g.centre) c(x))::public.vector`;
const forNow = { ...longWait, everyMs: 200 };

/**
 * The vectors are in groups that are far from each other. When all rows are replaced and vacuum removes the old ones,
 * the graph of the index breaks into separate parts. A check takes a sample, so it may overlook a single group that is
 * cut off. It cannot overlook 15 of 20.
 */
const breakIndex = (few: TestGateway): Promise<unknown> =>
  eventually(
    'the index is broken',
    async () => {
      await few.sql(
        0,
        `with g as materialized (${centresSql})
         insert into groups (id, embedding) select i::text, ${vectorSql} from generate_series(1, 2000) i
         join g on g.n = i % 20
         on conflict (id) do update set embedding = excluded.embedding`,
      );
      await few.sql(0, 'vacuum groups');
      return (await reachedByGroup(few)).filter((reached) => reached < 1500).length >= 15;
    },
    forNow,
  );

/** Searches close to a row of each group for all 2,000 rows, and returns the numbers that were found. */
const reachedByGroup = ({ nodes }: TestGateway): Promise<number[]> =>
  withConnection(nodes[0]!, { application: 'a test' }, async (client) => {
    // With these settings, only the index can return rows in order.
    await client.query(
      'set enable_sort = off; set hnsw.iterative_scan = relaxed_order; set hnsw.scan_mem_multiplier = 12',
    );
    const { rows } = await client.query<{ reached: number }>(
      `select f.reached::int from (select embedding from groups where id::int <= 20) n,
         lateral (select count(*) as reached from (select from groups order by embedding <=> n.embedding
         limit 2000) r) f`,
    );
    return rows.map(({ reached }) => reached);
  });

test('an index that misses rows is rebuilt, gives way to other work meanwhile, and leaves nothing behind', async () => {
  const tuning = { indexCheckIntervalMs: 300 };
  await using cluster = await startCluster({ count: 2, tuning, started: 'gateways' });
  const few = cluster.gateway;
  expect(
    (await few.send('PUT', '/v1/collections/groups', { body: { dimension: 16, index: { type: 'hnsw' } } }))
      .status,
  ).toBe(201);
  await breakIndex(few);
  const all = { embedding: Array.from({ length: 16 }, () => 1), k: 2000, include: [] };
  // No replicator runs yet, so n2 has no rows. The lock keeps n2 from answering if n1 is slow.
  const { body } = await withConnection(few.nodes[1]!, { application: 'a test' }, async (client) => {
    await client.query('begin; lock table groups');
    return few.send('POST', '/v1/collections/groups/search', { body: all });
  });
  expect((body as { matches: unknown[] }).matches).toHaveLength(2000);

  // This open transaction blocks the rebuild of the index, which waits for older snapshots.
  const old = await cluster.session(0);
  await old.query('begin isolation level repeatable read; select 1');
  await cluster.replicator.start();
  const rebuilding = () =>
    few.sql<{ pid: number }>(
      0,
      `select p.pid from pg_stat_progress_create_index p where p.relid = 'groups'::regclass
          and p.phase like 'waiting for old%'`,
    );
  const health = async (): Promise<readonly string[]> =>
    ((await few.send('GET', '/v1/cluster/health')).body as Health).problems.map(({ what }) => what);
  await eventually('it is rebuilt', async () => (await rebuilding()).length === 1, forNow);
  expect(await health()).toContainEqual(
    expect.stringMatching(/^collection groups: on node n1 searches reach \d+ of 2000 rows through the index/),
  );
  await few.sql(0, 'alter table groups add column note text');
  const { pid } = await eventually('it is tried again', async () => (await rebuilding())[0], forNow);
  await few.sql(0, 'select pg_terminate_backend($1)', [pid]);
  await followAdvice(few, { code: 'index_broken', node: 'n1', cause: 'lock' }, ({ says }) =>
    few.sql(0, says(/select pg_terminate_backend\(\d+\)/)),
  );
  const events = () => few.sql<{ body: object }>(0, `select body from pgquorum.event where type = 'index'`);
  await eventually('it was rebuilt', async () => (await events()).length === 1, forNow);
  expect((await events())[0]!.body).toMatchObject({
    happened: 'rebuilt',
    collection: 'groups',
    whole: true,
  });
  expect(Math.min(...(await reachedByGroup(few)))).toBeGreaterThan(1950);
  expect(
    await few.sql(
      0,
      `select indexrelid::regclass from pg_index where indrelid = 'groups'::regclass and not indisvalid`,
    ),
  ).toEqual([]);
  await eventually(
    'health no longer names it',
    async () => !(await health()).some((problem) => problem.startsWith('collection groups')),
  );
});
