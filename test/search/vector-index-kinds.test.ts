/** The asynchronous vector index with real embeddings, with all types, on attached tables, and when it is changed. */
import { afterAll, beforeAll, expect, test } from '@jest/globals';
import { realEmbeddings } from '#testing/real-embeddings.ts';
import { eventually } from '#testing/wait.ts';
import type { CollectionChange, CollectionRequest, SearchRequest } from '../../libs/client/index.ts';
import { startCluster, type Cluster } from '../harness/cluster.ts';
import { indexOn, linkedOn, notFoundSql, randomVectorSql, type IndexOnNode } from './vector-index.ts';

const real = await realEmbeddings();
if (real.kind === 'unavailable') process.stderr.write(`skipped: real embeddings (${real.reason})\n`);

let cluster: Cluster;
beforeAll(async () => {
  cluster = await startCluster({ count: 2, major: [16, 18] });
});
afterAll(() => cluster?.[Symbol.asyncDispose]());

async function linked(name: string) {
  await cluster.caughtUp();
  return Promise.all(cluster.places.map((place) => linkedOn(cluster, place, name)));
}

async function change(name: string, body: CollectionChange): Promise<void> {
  const { job } = await cluster.client().collections.change(name, body);
  expect(await cluster.finished(job!.id)).toMatchObject({ state: 'done' });
}

const idsOf = async (name: string, search: SearchRequest): Promise<string[]> =>
  (await cluster.client().vectors.search(name, search)).matches.map(({ id }) => id);

const shareOf = (found: readonly string[], best: readonly string[]): number =>
  best.filter((id) => found.includes(id)).length / best.length;

(real.kind === 'available' ? test : test.skip)(
  'recall stays at 0.97 on each node after all rows were rewritten three times, and after half were deleted',
  async () => {
    // A build copies 2,000 rows at a time, and must need a second batch.
    const rows = 3000;
    const questionsTotal = 60;
    const halves = real.kind === 'available' ? await real.rows(rows + questionsTotal + 1) : [];
    const questions = halves
      .slice(rows + 1)
      .map(({ embedding }, at) => [...embedding, ...halves[rows + at]!.embedding]);
    // Forces binary quantization. With so few rows the nodes might choose half precision, which is the easy case.
    await cluster.client().collections.put('real', { dimension: 768, quantization: 'binary' });
    await cluster.query(0, 'create table half (n int primary key, embedding vector)');
    await cluster.query(
      0,
      'insert into half select n - 1, e::vector from unnest($1::text[]) with ordinality u(e, n)',
      [halves.slice(0, rows).map(({ embedding }) => JSON.stringify(embedding))],
    );
    const write = (round: number) =>
      cluster.query(
        0,
        `insert into real select a.n, a.embedding || b.embedding, jsonb_build_object('n', a.n % 2)
         from half a join half b on b.n = (7 * a.n + 1013 * ${round}) % ${rows}
         on conflict (id) do update set embedding = excluded.embedding`,
      );
    const expectRecall = async (): Promise<void> => {
      await cluster.caughtUp();
      const sums = { n1: 0, n2: 0, gateway: 0 };
      for (const embedding of questions) {
        const best = await idsOf('real', { embedding, exact: true });
        const sql = `select id from pgquorum.search('real', $1)`;
        const found = await cluster.everywhere<{ id: string }>(sql, [JSON.stringify(embedding)]);
        sums.n1 += shareOf(
          found[0]!.map(({ id }) => id),
          best,
        );
        sums.n2 += shareOf(
          found[1]!.map(({ id }) => id),
          best,
        );
        sums.gateway += shareOf(await idsOf('real', { embedding }), best);
      }
      expect(Object.entries(sums).filter(([, sum]) => sum / questionsTotal < 0.97)).toEqual([]);
    };
    await write(1);
    await linked('real');
    await expectRecall();
    {
      // No index build can finish while these snapshots are open. So the graphs keep their outdated entries.
      await using stack = new AsyncDisposableStack();
      for (const place of cluster.places)
        await stack
          .use(await cluster.session(place))
          .query('begin isolation level repeatable read; select 1');
      for (const round of [2, 3, 4]) await write(round);
      await expectRecall();
    }
    await linked('real');
    await expectRecall();
    await cluster.query(0, `delete from real where metadata ->> 'n' = '0'`);
    await expectRecall();
    await linked('real');
    await cluster.everywhere('vacuum');
    await expectRecall();
    await cluster.client().collections.drop('real');
  },
);

const dense = (scale: string): string =>
  `(select array_agg(${scale} * (random() - 0.5 + 0 * i)) from generate_series(1, 8) i where n > 0)::vector`;
const kinds: readonly [
  string,
  Omit<CollectionRequest, 'dimension'> & { dimension: number },
  string,
  string,
][] = [
  ['values beyond half precision', { dimension: 8, metric: 'l2' }, dense('1e9'), 'none'],
  ['values below half precision', { dimension: 8, metric: 'cosine' }, dense('1e-10'), 'halfvec'],
  [
    'some values beyond half precision',
    { dimension: 8, metric: 'l1', quantization: 'halfvec' },
    dense('case n % 4 when 3 then 1e9 else 1 end'),
    'halfvec',
  ],
  [
    'vectors whose signs tell their neighbours',
    { dimension: 128 },
    `(select array_agg(sign(hashtext(n / 13 || ' ' || i)) + random() / 2) from generate_series(1, 128) i)::vector`,
    'binary',
  ],
  [
    'vectors whose signs tell nothing',
    { dimension: 128 },
    `(select array_agg(random()) from generate_series(1, 128) where n > 0)::vector`,
    'halfvec',
  ],
  ['inner products', { dimension: 8, metric: 'inner-product' }, dense('1'), 'halfvec'],
  ['half vectors', { dimension: 8, vectorType: 'halfvec' }, dense('1'), 'none'],
  [
    'bits',
    { dimension: 60, vectorType: 'bit', metric: 'jaccard' },
    `hashtextextended(n::text, 0)::bit(60)`,
    'none',
  ],
  ['more dimensions than an index takes', { dimension: 4100 }, randomVectorSql(4100, 'n'), 'binary'],
  [
    'sparse vectors with more elements than an index takes',
    { dimension: 1200, vectorType: 'sparsevec' },
    `(select array_agg(case when n % 4 = 3 or i < 9 then random() - 0.5 else 0 end)
      from generate_series(1, 1200) i)::vector`,
    'none',
  ],
];

test.each(kinds)('%s are indexed and found', async (_, definition, vector, quantization) => {
  const name = `kind_${kinds.findIndex((kind) => kind[1] === definition)}`;
  await cluster.client().collections.put(name, definition);
  await cluster.query(0, `insert into ${name} select n, ${vector} from generate_series(1, 520) n`);
  expect(await linked(name)).toMatchObject([{ quantization }, { quantization }]);
  await cluster.query(0, `insert into ${name} select 'new', ${vector} from (values (7)) v(n)`);
  await cluster.caughtUp();
  for (const id of ['7', 'new']) {
    const [best] = await idsOf(name, { id, exact: true });
    const found = await cluster.client().vectors.search(name, { id, explain: true });
    expect(found).toMatchObject({ matches: { 0: { id: best } }, explain: [{ way: 'nearest' }] });
    const sql = `select id from pgquorum.search('${name}', (select embedding from ${name} where id = $1), 1)`;
    expect((await cluster.everywhere(sql, [id])).flat()).toEqual([{ id: best }, { id: best }]);
  }
  await cluster.client().collections.drop(name);
});

test('a collection changes between the two kinds of index, and has one of them all the time', async () => {
  await cluster.client().collections.put('changed', { dimension: 8, index: { type: 'hnsw' } });
  await cluster.query(0, `insert into changed select n, ${dense('1')} from generate_series(1, 600) n`);
  await cluster.caughtUp();
  const sql = `select to_regclass('changed_embedding') is not null as "onTable",
    exists (select from pgquorum.serving_edition('changed') where state = 'ready') as beside`;
  const indexes = async () => (await cluster.everywhere<{ onTable: boolean; beside: boolean }>(sql)).flat();
  const changeWatched = async (body: CollectionChange, wanted: object): Promise<void> => {
    const changing = change('changed', body);
    await eventually('the change is complete', async () => {
      const now = await indexes();
      seen.push(...now);
      expect(now).toEqual([wanted, wanted]);
      return true;
    });
    await changing;
    expect(await idsOf('changed', { id: '7', k: 1 })).toEqual(['7']);
  };
  const seen: object[] = [];
  await changeWatched({ index: { type: 'async', m: 8 } }, { onTable: false, beside: true });
  await change('changed', { quantization: 'binary' });
  expect(await indexOn(cluster, 1, 'changed')).toMatchObject({ quantization: 'binary' });
  await changeWatched({ index: { type: 'hnsw' } }, { onTable: true, beside: false });
  expect(seen).not.toContainEqual({ onTable: false, beside: false });
});

test('an attached table with partitions and two key columns asks for it, and its owner may change it', async () => {
  await cluster.everywhere(
    `create table paper (shelf int, name text, "vec$" vector(8), primary key (shelf, name)) partition by hash (shelf);
     create table paper_0 partition of paper for values with (modulus 2, remainder 0);
     create table paper_1 partition of paper for values with (modulus 2, remainder 1)`,
  );
  const { job } = await cluster.client().collections.attach('paper', { table: 'public.paper' });
  expect(await cluster.finished(job.id)).toMatchObject({ state: 'done' });
  await cluster.query(0, `insert into paper select n % 9, n, ${dense('1')} from generate_series(1, 2500) n`);
  await cluster.caughtUp();
  await change('paper', { index: { type: 'async' } });
  const [{ edition }] = (await linked('paper')) as [IndexOnNode];
  const entries = await cluster.query(0, `select distinct key0, key1 from pgquorum.index_graph_${edition}`);
  expect(entries).toHaveLength(2500);

  const [{ shelf }] = (await cluster.query(0, 'select shelf from paper_0 limit 1')) as [{ shelf: number }];
  await cluster.query(0, `insert into paper_0 select ${shelf}, 'new', ${dense('1')} from (values (1)) v(n)`);
  await cluster.caughtUp();
  const rows = `select pgquorum.key_text(shelf::text, name) as id, "vec$" as embedding
    from paper where name like 'new%'`;
  expect((await cluster.everywhere(notFoundSql('paper', rows))).flat()).toEqual([]);
  const id = `["${shelf}","new"]`;
  expect(await cluster.client().vectors.search('paper', { id, k: 1, explain: true })).toMatchObject({
    matches: [{ id }],
    explain: [{ way: 'nearest', quantization: 'halfvec' }],
  });

  // While the column has another name, the triggers cannot index the new row. So the index must be rebuilt.
  await cluster.query(
    0,
    `alter table paper rename "vec$" to other;
     insert into paper select 1, 'newer', ${dense('1')} from (values (1)) v(n);
     alter table paper rename other to "vec$"`,
  );
  await linkedOn(cluster, 0, 'paper', edition!);
  expect(await cluster.query(0, notFoundSql('paper', rows))).toEqual([]);

  await change('paper', { index: { type: 'none' } });
  const left = `select from pgquorum.index_edition where relation = 'paper'::regclass`;
  await eventually('the index is gone', async () => (await cluster.everywhere(left)).flat().length === 0);
});

test('rows that were written behind the triggers get into a new edition', async () => {
  await cluster.client().collections.put('loaded', { dimension: 8 });
  await cluster.query(0, `insert into loaded select n, ${dense('1')} from generate_series(1, 600) n`);
  const { edition } = await linkedOn(cluster, 0, 'loaded');
  await cluster.query(
    0,
    `alter table loaded disable trigger pgquorum_insert;
     insert into loaded select 'hidden', ${dense('1')} from (values (1)) v(n);
     alter table loaded enable always trigger pgquorum_insert`,
  );
  await linkedOn(cluster, 0, 'loaded', edition!);
  expect(await cluster.query(0, notFoundSql('loaded', `select * from loaded where id = 'hidden'`))).toEqual(
    [],
  );
});

test('far rows in the tail do not stand in for nearer ones in the graph that pass a filter', async () => {
  await cluster.client().collections.put('far', { dimension: 8, metric: 'l2', metadataIndex: false });
  const insert = (prefix: string, count: number, distance: number, passes: boolean) =>
    cluster.query(
      0,
      `insert into far select '${prefix}' || n, ${dense('1')} + array_fill(${distance}, '{8}')::vector,
       '{"passes": ${passes}}' from generate_series(1, ${count}) n`,
    );
  await insert('near', 1500, 0, false);
  await insert('middle', 1500, 2, true);
  await linked('far');
  await cluster.replicator.stop();
  try {
    await insert('tail', 50, 10, true);
    const search = { embedding: Array.from({ length: 8 }, () => 0), filter: { passes: true } };
    await cluster.query(
      1,
      `insert into far select 'there' || n, array_fill(10 + n, '{8}'), '{"passes": true}'
       from generate_series(1, 50) n`,
    );
    expect(await idsOf('far', search)).toEqual(await idsOf('far', { ...search, exact: true }));
  } finally {
    await cluster.replicator.start();
  }
});

test('writes go on when the column gets another dimension, and a damaged index is replaced', async () => {
  await cluster.client().collections.put('hurt', { dimension: 8 });
  await cluster.query(0, `insert into hurt select n, ${dense('1')} from generate_series(1, 600) n`);
  const [{ edition }] = (await linked('hurt')) as [IndexOnNode];
  await cluster.query(0, `alter table pgquorum.index_graph_${edition} add check (false) not valid`);
  await cluster.query(0, `insert into hurt select 'new', ${dense('1')} from (values (1)) v(n)`);
  await eventually('the failure is shown', async () => (await indexOn(cluster, 0, 'hurt')).problem);
  await linkedOn(cluster, 0, 'hurt', edition!);

  await cluster.caughtUp();
  await cluster.everywhere('alter table hurt alter embedding type vector(3) using null');
  await eventually('the change is shown', async () => {
    const problem = 'the table has no column embedding of type vector(8) any more';
    expect(await indexOn(cluster, 0, 'hurt')).toMatchObject({ edition: null, problem });
    return true;
  });
  await cluster.query(0, `insert into hurt values ('short', '[1,2,3]')`);
});

test('an update of large vectors gets entries, also if it only copies them, and a patch gets none', async () => {
  await cluster.client().collections.put('wide', { dimension: 600 });
  await cluster.query(
    0,
    `insert into wide select n, ${randomVectorSql(600, 'n')} from generate_series(1, 520) n`,
  );
  const indexes = await linked('wide');
  await cluster.replicator.stop();
  try {
    for (const [place, { edition }] of indexes.entries()) {
      const entries = () =>
        cluster.query(place, `select key0 from pgquorum.index_tail_${edition} order by 1`);
      await cluster.query(place, `update wide set metadata = '{"page": 2}' where id like '1%'`);
      expect(await entries()).toEqual([]);
      await cluster.query(
        place,
        `update wide set embedding = (select embedding from wide where id = '2') where id = '1';
         update wide set embedding = case id when '3' then ${randomVectorSql(600, 'id')} else embedding end;
         update wide set id = 'renamed' where id = '4'`,
      );
      expect(await entries()).toEqual([{ key0: '1' }, { key0: '3' }, { key0: 'renamed' }]);
    }
  } finally {
    await cluster.replicator.start();
  }
});

test('many equal vectors hide no other row, and each of them is found', async () => {
  await cluster.client().collections.put('equal', { dimension: 128, quantization: 'halfvec' });
  const insert = (from: number, to: number) =>
    cluster.query(
      0,
      `insert into equal select n, case when n % 5 < 3 then array_fill(1, '{128}')::vector
         else ${randomVectorSql(128, 'n')} end, jsonb_build_object('n', n) from generate_series(${from}, ${to}) n`,
    );
  // The first rows enter the graph when it is built. The later ones are added to the existing graph.
  await insert(1, 3000);
  await linked('equal');
  await insert(3001, 3400);
  await linked('equal');
  const others = notFoundSql('equal', `select * from equal where id::int % 10 = 3`);
  expect((await cluster.everywhere(others)).flat()).toEqual([]);

  // The entries of these deleted rows stay in the graph, and represent the later rows with the same vector.
  await cluster.query(0, `delete from equal where id::int % 5 < 3 and id::int < 100`);
  for (const [place, { edition }] of (await linked('equal')).entries()) {
    const copies = `select distinct key0 from pgquorum.index_nearest_${edition}(array_fill(1, '{128}')::vector, 2100)
      join equal on id = key0 where id::int % 5 < 3`;
    expect(await cluster.query(place, copies)).toHaveLength((3 * (3400 - 100)) / 5 + 1);
  }
});

test('tenants, texts and groups are searched through the graph', async () => {
  await cluster.client().collections.put('mixed', {
    dimension: 8,
    tenant: { field: 'org' },
    textSearch: { field: 'title' },
  });
  await cluster.query(
    0,
    `insert into mixed select org || '/' || n, ${dense('1')},
         jsonb_build_object('org', org, 'title', 'word' || n % 50, 'shelf', n % 40)
       from generate_series(1, 4800) n, lateral (select case n % 8 when 0 then 'tiny' else 'huge' end as org) o`,
  );
  await linked('mixed');
  const embedding = [0.1, 0.2, 0.3, 0.1, -0.2, 0.3, 0, 0.1];
  const cases: [string, object, string][] = [
    ['tiny', {}, 'all'],
    ['huge', {}, 'index'],
    ['huge', { text: 'word7' }, 'index'],
    ['huge', { groupBy: { field: 'shelf' }, k: 5 }, 'index'],
  ];
  for (const [tenant, more, way] of cases) {
    const { vectors } = cluster.client(0, { tenant });
    const search = { embedding, ...more };
    const { explain, ...found } = await vectors.search('mixed', { ...search, explain: true });
    expect(explain).toContainEqual(
      expect.objectContaining({ way, ...(way === 'index' && { quantization: 'halfvec' }) }),
    );
    expect(found.matches.length).toBeGreaterThanOrEqual(5);
    expect(found.matches).toEqual((await vectors.search('mixed', { ...search, exact: true })).matches);
  }
});
