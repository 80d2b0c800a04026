/** The asynchronous vector index on attached tables, with the other features of search, and when it is changed. */
import { afterAll, beforeAll, expect, test } from '@jest/globals';
import { eventually } from '#testing/wait.ts';
import type { CollectionChange, SearchRequest } from '../../../libs/client/index.ts';
import { startCluster, type Cluster } from '../../harness/cluster.ts';
import {
  expectExact,
  indexedOn,
  indexOn,
  notFoundSql,
  randomVectorSql,
  type IndexOnNode,
} from './vector-index.ts';

const nodes = ['n1', 'n2'];
let cluster: Cluster;
beforeAll(async () => {
  cluster = await startCluster({ count: 2, major: [16, 18] });
});
afterAll(() => cluster?.[Symbol.asyncDispose]());

async function indexed(name: string) {
  await cluster.caughtUp();
  return Promise.all(cluster.places.map((place) => indexedOn(cluster, place, name)));
}

async function change(name: string, body: CollectionChange): Promise<void> {
  const { job } = await cluster.client().collections.change(name, body);
  expect(await cluster.finished(job!.id)).toMatchObject({ state: 'done' });
}

const idsOf = async (name: string, search: SearchRequest): Promise<string[]> =>
  (await cluster.client().vectors.search(name, search)).matches.map(({ id }) => id);

const vector = randomVectorSql(8, 'n');

test('a collection changes between the two kinds of index, and has one of them all the time', async () => {
  await cluster.client().collections.put('changed', { dimension: 8, index: { type: 'hnsw' } });
  await cluster.query(0, `insert into changed select n, ${vector} from generate_series(1, 600) n`);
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
  await changeWatched({ index: { type: 'async' } }, { onTable: false, beside: true });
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
  await cluster.query(0, `insert into paper select n % 9, n, ${vector} from generate_series(1, 2500) n`);
  await cluster.caughtUp();
  await change('paper', { index: { type: 'async' } });
  const [{ edition }] = (await indexed('paper')) as [IndexOnNode];
  const entries = await cluster.query(0, `select distinct key from pgquorum.index_log_${edition}`);
  expect(entries).toHaveLength(2500);

  const [{ shelf }] = (await cluster.query(0, 'select shelf from paper_0 limit 1')) as [{ shelf: number }];
  await cluster.query(0, `insert into paper_0 select ${shelf}, 'new', ${vector} from (values (1)) v(n)`);
  await cluster.caughtUp();
  const rows = `select pgquorum.key_text(shelf::text, name) as id, "vec$" as embedding
    from paper where name like 'new%'`;
  expect((await cluster.everywhere(notFoundSql('paper', rows))).flat()).toEqual([]);
  const id = `["${shelf}","new"]`;
  await expectExact(cluster.client(), 'paper', { id }, nodes);

  // While the column has another name, the triggers cannot index the new row. So the index must be rebuilt.
  await cluster.query(
    0,
    `alter table paper rename "vec$" to other;
     insert into paper select 1, 'newer', ${vector} from (values (1)) v(n);
     alter table paper rename other to "vec$"`,
  );
  await indexedOn(cluster, 0, 'paper', edition!);
  expect(await cluster.query(0, notFoundSql('paper', rows))).toEqual([]);

  await change('paper', { index: { type: 'none' } });
  const left = `select from pgquorum.index_edition where relation = 'paper'::regclass`;
  await eventually('the index is gone', async () => (await cluster.everywhere(left)).flat().length === 0);
});

test('rows that were written behind the triggers get into a new edition', async () => {
  await cluster.client().collections.put('loaded', { dimension: 8 });
  await cluster.query(0, `insert into loaded select n, ${vector} from generate_series(1, 600) n`);
  const { edition } = await indexedOn(cluster, 0, 'loaded');
  await cluster.query(
    0,
    `alter table loaded disable trigger pgquorum_insert;
     insert into loaded select 'hidden', ${vector} from (values (1)) v(n);
     alter table loaded enable always trigger pgquorum_insert`,
  );
  await indexedOn(cluster, 0, 'loaded', edition!);
  expect(await cluster.query(0, notFoundSql('loaded', `select * from loaded where id = 'hidden'`))).toEqual(
    [],
  );
});

test('writes go on when the column gets another dimension, and a damaged index is replaced', async () => {
  await cluster.client().collections.put('hurt', { dimension: 8 });
  await cluster.query(0, `insert into hurt select n, ${vector} from generate_series(1, 600) n`);
  const [{ edition }] = (await indexed('hurt')) as [IndexOnNode];
  await cluster.query(0, `drop table pgquorum.index_log_${edition} cascade`);
  await eventually('the failure is shown', async () => (await indexOn(cluster, 0, 'hurt')).problem);
  await cluster.query(0, `insert into hurt select 'new', ${vector} from (values (1)) v(n)`);
  await indexedOn(cluster, 0, 'hurt', edition!);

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
  const indexes = await indexed('wide');
  await cluster.replicator.stop();
  try {
    for (const [place, { edition }] of indexes.entries()) {
      const entries = () =>
        cluster.query(
          place,
          `select key from pgquorum.index_log_${edition} where number > 520 and code is not null order by 1`,
        );
      await cluster.query(place, `update wide set metadata = '{"page": 2}' where id like '1%'`);
      expect(await entries()).toEqual([]);
      await cluster.query(
        place,
        `update wide set embedding = (select embedding from wide where id = '2') where id = '1';
         update wide set embedding = case id when '3' then ${randomVectorSql(600, 'id')} else embedding end;
         update wide set id = 'renamed' where id = '4'`,
      );
      expect(await entries()).toEqual([{ key: '1' }, { key: '3' }, { key: 'renamed' }]);
    }
  } finally {
    await cluster.replicator.start();
  }
});

test('tenants, texts and groups are searched by codes', async () => {
  await cluster.client().collections.put('mixed', {
    dimension: 8,
    tenant: { field: 'org' },
    textSearch: { field: 'title' },
  });
  await cluster.query(
    0,
    `insert into mixed select org || '/' || n, ${vector},
         jsonb_build_object('org', org, 'title', 'word' || n % 50, 'shelf', n % 40)
       from generate_series(1, 4800) n, lateral (select case n % 8 when 0 then 'tiny' else 'huge' end as org) o`,
  );
  await indexed('mixed');
  const embedding = [0.1, 0.2, 0.3, 0.1, -0.2, 0.3, 0, 0.1];
  const cases: [string, object, string][] = [
    ['tiny', {}, 'all'],
    ['huge', {}, 'index'],
    ['huge', { text: 'word7' }, 'index'],
    ['huge', { groupBy: { field: 'shelf' }, k: 5 }, 'index'],
  ];
  for (const [tenant, more, way] of cases) {
    const api = cluster.client(0, { tenant });
    const explain = await expectExact(api, 'mixed', { embedding, ...more }, way === 'index' ? nodes : []);
    expect(explain).toContainEqual(expect.objectContaining({ way }));
  }
});
