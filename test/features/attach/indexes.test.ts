/**
 * If attach creates a table, it builds the vector indexes after the rows were copied. Inserting rows one after the
 * other into an existing index takes many times longer.
 */
import { expect, test } from '@jest/globals';
import { readCollection } from '#core/tables/catalog.pg.ts';
import { detachCollection } from '#features/attach/table/detach.pg.ts';
import { detachStatements } from '#core/tables/install.ts';
import { buildDeferredIndexes } from '#core/ddl/indexes/deferred.pg.ts';
import { eventually } from '#testing/wait.ts';
import { startCluster, type Cluster } from '../../harness/cluster.ts';
import { attach, attachAll, runAttachJob, startAttachJob } from './attaching.ts';

const rows = 300;
const request = { table: 'public.papers', allow: { uniqueConstraints: true } };

/**
 * Creates the table on the second node only. So attach cannot copy the definition from the first node, as it normally
 * does.
 */
async function existing(cluster: Cluster, name: string): Promise<void> {
  await cluster.query(
    1,
    `create table ${name} (id integer primary key, title text, v vector(3), half halfvec(3))`,
  );
  for (const index of [
    `create unique index ${name}_title on ${name} (title)`,
    `create index ${name}_hnsw on ${name} using hnsw (v vector_l2_ops) with (m = 8) where id > 0`,
    `create index ${name}_ivf on ${name} using ivfflat (half halfvec_l2_ops) with (lists = 2)`,
    `create index "${name} HNSW" on ${name} using hnsw (v vector_l2_ops) with (m = 9)`,
  ])
    await cluster.query(1, index);
  await cluster.query(
    1,
    `insert into ${name} select i, 'title ' || i, array[i, 1, 2]::vector, array[i, 1, 2]::halfvec
      from generate_series(1, ${rows}) i`,
  );
}

const indexesOf = async (cluster: Cluster, place: number, name: string): Promise<string[]> =>
  (
    await cluster.query<{ line: string }>(
      place,
      `select pg_get_indexdef(indexrelid) || case when indisvalid then '' else ' (invalid)' end as line
        from pg_index where indrelid = $1::regclass order by 1`,
      [name],
    )
  ).map(({ line }) => line);

test('attach warns of a node that has a vector index and no rows yet, and leaves the index', async () => {
  await using cluster = await startCluster({ count: 2, started: 'nodes' });
  for (const place of [0, 1])
    await cluster.query(
      place,
      `create table papers (id text primary key, embedding vector(3));
       create index papers_hnsw on papers using hnsw (embedding vector_cosine_ops)`,
    );
  await cluster.query(0, `insert into papers values ('old', '[1, 2, 3]')`);
  const { warnings } = await attach(cluster, 'papers', { table: 'public.papers' });
  expect(warnings).toEqual([
    expect.stringMatching(/^n2 has no rows yet, but "papers_hnsw": .* if you drop that now/),
  ]);
  expect((await indexesOf(cluster, 1, 'papers')).join()).toContain('papers_hnsw');
});

test('a table that attach creates has its vector indexes when the job is done, even if the job is killed', async () => {
  await using cluster = await startCluster({ count: 2, started: 'nodes' });
  cluster.edges.startAll();
  await existing(cluster, 'papers');
  const { definition, created } = await attach(cluster, 'papers', request);
  expect(created).toEqual(['n1']);
  expect(definition).toMatchObject({ metric: 'l2', index: { type: 'hnsw', m: 8 } });
  const wanted = await indexesOf(cluster, 1, 'papers');
  const bare = wanted.filter((line) => line.includes(' USING btree '));
  expect(bare).toHaveLength(2);
  expect(await indexesOf(cluster, 0, 'papers')).toEqual(bare);

  // `create index concurrently` waits for this transaction.
  const user = await cluster.session(0);
  await user.query(`begin; insert into papers (id) values (-1)`);
  const id = await startAttachJob(cluster, 'papers');
  const stop = new AbortController();
  const running = runAttachJob(cluster, id, { stop: stop.signal });
  const begun = await eventually('the first index is begun', async () => {
    const [found] = await cluster.query<{ rows: number }>(
      0,
      `select (select count(*)::int from papers) as rows from pg_index where indrelid = 'papers'::regclass
        and not indisvalid`,
    );
    return found ?? null;
  });
  expect(begun).toEqual({ rows });
  stop.abort();
  expect(await running).toMatchObject({ state: 'waiting' });
  await eventually('the server has noticed', async () => {
    const building = `select from pg_stat_activity where datname = current_database()
      and pid <> pg_backend_pid() and query ilike 'create index concurrently%'`;
    return (await cluster.query(0, building)).length === 0;
  });
  await user.query('rollback');
  expect((await indexesOf(cluster, 0, 'papers')).filter((line) => line.endsWith(' (invalid)'))).toHaveLength(
    1,
  );
  expect(await attach(cluster, 'papers', request)).toMatchObject({
    attached: false,
    definition,
  });
  expect(await runAttachJob(cluster, id)).toMatchObject({ state: 'done' });
  expect(await indexesOf(cluster, 0, 'papers')).toEqual(wanted);
  expect(await cluster.query(0, 'select from pgquorum.deferred_index')).toEqual([]);
});

test('a table that was detached has its indexes again after attach, and keeps those of its owner', async () => {
  await using cluster = await startCluster({ count: 3, started: 'nodes' });
  cluster.edges.startAll();
  await existing(cluster, 'papers');
  await cluster.query(
    2,
    'create table papers (id integer primary key, title text, v vector(3), half halfvec(3))',
  );
  await attach(cluster, 'papers', request);
  await cluster.query(1, `insert into papers (id) values (0)`);
  await cluster.edges.caughtUp();
  const nodes = cluster.numbered.map((node) => node.address);
  // `force` is needed, because no attach job has sent the rows to the other nodes.
  await detachCollection({ nodes, name: 'papers', force: true });
  expect(await indexesOf(cluster, 0, 'papers')).toHaveLength(2);
  await attachAll(cluster, 'papers', { ...request, merge: 'all' });
  expect(await indexesOf(cluster, 0, 'papers')).toEqual(await indexesOf(cluster, 1, 'papers'));
  expect(await indexesOf(cluster, 2, 'papers')).toHaveLength(1);
});

test('an attach that was cut off between two nodes is finished with all indexes', async () => {
  await using cluster = await startCluster({ count: 3, started: 'nodes' });
  await existing(cluster, 'papers');
  await attach(cluster, 'papers', request);
  // Simulates that the attach did not commit on the third node.
  const third = await cluster.session(2);
  const { table } = (await readCollection(third, 'papers'))!;
  for (const statement of [...detachStatements(table), 'drop table papers']) await third.query(statement);
  expect(await attach(cluster, 'papers', request)).toMatchObject({ attached: true, created: ['n3'] });
  const later = (place: number) =>
    cluster.query(place, 'select name, definition from pgquorum.deferred_index order by name');
  expect(await later(2)).toHaveLength(3);
  expect(await later(2)).toEqual(await later(0));
});

test('an index whose column somebody has dropped meanwhile keeps the others from nothing', async () => {
  await using cluster = await startCluster({ count: 1, started: 'nodes' });
  await cluster.query(0, 'create table sheets (id integer primary key, v vector(3))');
  for (const [name, column] of [
    ['first', 'gone'],
    ['second', 'v'],
  ])
    await cluster.query(
      0,
      `insert into pgquorum.deferred_index (relation, name, definition)
        values ('sheets'::regclass, $1,
        format('CREATE INDEX %I ON public.sheets USING hnsw (%I public.vector_l2_ops)', $1::text, $2::text))`,
      [name, column],
    );
  await buildDeferredIndexes(await cluster.session(0), { schema: 'public', name: 'sheets' });
  expect(await indexesOf(cluster, 0, 'sheets')).toEqual([
    expect.stringContaining('second'),
    expect.stringContaining('sheets_pkey'),
  ]);
  expect(await cluster.query(0, 'select from pgquorum.deferred_index')).toEqual([]);
});
