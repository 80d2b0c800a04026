/** A gateway follows the log: a row is found as soon as it is visible, and still when its code is in memory. */
import { afterAll, beforeAll, describe, expect, test } from '@jest/globals';
import { readCollection } from '#core/tables/catalog.pg.ts';
import { listIndexed, recount, sweep } from '#features/search/indexer/editions.pg.ts';
import { eventually } from '#testing/wait.ts';
import { startCluster, type Cluster } from '../../harness/cluster.ts';
import { buildIndex, expectExact, insertSql, randomVectorSql, searchUntilInMemory } from './vector-index.ts';

const dimension = 60;
let cluster: Cluster;
beforeAll(async () => {
  cluster = await startCluster({ count: 1, started: 'gateways' });
});
afterAll(() => cluster?.[Symbol.asyncDispose]());

async function create(name: string, rows: number): Promise<void> {
  await cluster.client().collections.put(name, { dimension });
  await buildIndex(cluster, name);
  await cluster.query(0, insertSql(name, 'k', rows, dimension));
}

const expectFound = (name: string, id: string) => expectExact(cluster.client(), name, { id, k: 1 });

/** A search for all rows sends all keys that the gateway has. */
async function untilCodes(name: string, count: number): Promise<void> {
  await eventually(`the gateway has ${count} codes`, async () => {
    const answers = await searchUntilInMemory(cluster.client(), name, { id: 'k1', k: count, include: [] });
    return answers.at(-1)!.explain![0]!.candidates === count;
  });
}

test('a row is found whose transaction began before those in memory, and commits after them', async () => {
  await create('late', 50);
  await using slow = await cluster.session(0);
  await slow.query(`begin; ${insertSql('late', 'slow', 1, dimension)}`);
  for (const count of [51, 52]) {
    await cluster.query(0, insertSql('late', `fast${count}-`, 1, dimension));
    await expectFound('late', `fast${count}-1`);
    await untilCodes('late', count);
  }
  await slow.query('commit');
  await expectFound('late', 'slow1');
  await untilCodes('late', 53);
  await expectFound('late', 'slow1');
});

test('transactions that are larger than a page are read whole', async () => {
  await create('large', 0);
  await using slow = await cluster.session(0);
  await slow.query(`begin; ${insertSql('large', 'slow', 1000, dimension)}`);
  await cluster.query(0, insertSql('large', 'k', 1000, dimension));
  await expectFound('large', 'k1000');
  await slow.query(`commit; ${insertSql('large', 'next', 1000, dimension)}`);
  await expectFound('large', 'next1000');
  await untilCodes('large', 3000);
});

test('a gateway leaves an edition that gets no more entries', async () => {
  await create('renewed', 50);
  await expectFound('renewed', 'k1');
  await buildIndex(cluster, 'renewed');
  await cluster.query(0, insertSql('renewed', 'new', 1, dimension));
  await expectFound('renewed', 'new1');
});

test('deleting marks finds their rows by key, and leaves no mark of a deleted row', async () => {
  await create('marked', 3000);
  await cluster.query(
    0,
    `update marked set metadata = '{}' where id like 'k10%'; delete from marked where id like 'k10_'; analyze marked`,
  );
  await using client = await cluster.session(0);
  const counts = async () => {
    await client.query('select pg_stat_force_next_flush()');
    const { rows } = await client.query<{ scans: number; marks: number }>(
      `select pg_stat_get_numscans('marked'::regclass)::int as scans,
         (select count(*)::int from pgquorum.index_log_${edition.number} where code is null) as marks`,
    );
    return rows[0]!;
  };
  const edition = (await listIndexed(client)).find(({ name }) => name === 'marked')!.editions[0]!;
  const before = await counts();
  await recount(client, (await readCollection(client, 'marked'))!.table, edition);
  const after = await counts();
  expect(after.scans - before.scans).toBeLessThan(10);
  expect([before.marks, after.marks]).toEqual([111, 101]);
});

// A gateway remembers the field `n`. The field `list` is an array, so it keeps the keys of a repeated filter instead.
describe.each(['n', 'list'])('with what a gateway remembers of the field %s, a row is found', (field) => {
  const name = `by_${field}`;
  const metadataSql = (n: string): string => `jsonb_build_object('n', ${n}, 'list', array[${n}])`;
  const letPass = (id: string): string =>
    `update ${name} set metadata = ${metadataSql('0')} where id = '${id}'`;
  // The table is so small that a sample reads all of it.
  beforeAll(async () => {
    await create(name, 0);
    await cluster.query(
      0,
      insertSql(name, 'k', 1200, dimension).replace(`jsonb_build_object('n', n)`, metadataSql('n')),
    );
  });
  const ask = async (id: string, below: number) => {
    const search = { id, k: 1, filter: { [field]: { $lt: below } }, explain: true };
    const { matches, explain } = await cluster.client().vectors.search(name, search);
    return { id: matches[0]!.id, ...explain![0]! };
  };
  /** A search that knows nothing of the filter compares all codes. */
  async function untilKept(below: number): Promise<void> {
    const isKept = async (): Promise<boolean> => {
      const { compared, fields } = await ask('k1', below);
      return compared! < 100 && (fields === undefined) === (field === 'list');
    };
    await eventually('the gateway knows which rows pass', async () => (await isKept()) && isKept(), {
      everyMs: 1,
    });
  }

  /** Does what the indexer does after many writes. Returns how many marks are left. */
  async function maintain(): Promise<number> {
    await using client = await cluster.session(0);
    const edition = (await listIndexed(client)).find((indexed) => indexed.name === name)!.editions[0]!;
    const { table } = (await readCollection(client, name))!;
    await sweep(client, table, await recount(client, table, edition));
    return (await client.query(`select from pgquorum.index_log_${edition.number} where code is null`)).rows
      .length;
  }

  test('that is inserted, or that an update lets pass, also one that began before the reading', async () => {
    await using slow = await cluster.session(0);
    await slow.query(`begin; ${letPass('k900')}`);
    await untilKept(60);
    await slow.query(`commit; ${letPass('k901')}`);
    await cluster.query(
      0,
      `insert into ${name} select 'new', ${randomVectorSql(dimension, '1')}, ${metadataSql('0')}`,
    );
    for (const id of ['k900', 'k901', 'new'])
      expect(await ask(id, 60)).toMatchObject({ id, codes: 'gateway' });
    await untilCodes(name, 1201);
    for (const id of ['k900', 'k901', 'new'])
      expect(await ask(id, 60)).toMatchObject({ id, codes: 'gateway' });
  });

  test('that a prepared transaction lets pass', async () => {
    await cluster.query(0, `begin; ${letPass('k905')}; prepare transaction 'lets pass'`);
    await untilKept(64);
    await cluster.query(0, `commit prepared 'lets pass'`);
    expect(await ask('k905', 64)).toMatchObject({ id: 'k905' });
  });

  test('that is deleted and inserted with the same vector, also after the second entry was removed', async () => {
    await untilKept(65);
    await cluster.query(
      0,
      `create temporary table aside on commit drop as select * from ${name} where id = 'k906';
       delete from ${name} where id = 'k906'; insert into ${name} select id, embedding, ${metadataSql('0')} from aside`,
    );
    await maintain();
    expect(await ask('k906', 65)).toMatchObject({ id: 'k906' });
  });

  test('after the mark of its update was deleted', async () => {
    await untilKept(61);
    await cluster.query(0, `update ${name} set metadata = metadata; ${letPass('k902')}`);
    await eventually('the marks are deleted', async () => (await maintain()) === 0);
    expect(await ask('k902', 61)).toMatchObject({ id: 'k902' });
  });

  test('after its mark was deleted, and then the older marks that second entries have become', async () => {
    await cluster.query(
      0,
      `create temporary table aside on commit drop as table ${name};
       delete from ${name}; insert into ${name} table aside`,
    );
    await untilKept(67);
    await cluster.query(0, `update ${name} set metadata = metadata; ${letPass('k908')}`);
    await eventually('both kinds of marks are deleted', async () => (await maintain()) <= 1000);
    expect(await ask('k908', 67)).toMatchObject({ id: 'k908' });
  });

  test('among more updates than a search looks at', async () => {
    await untilKept(62);
    await cluster.query(0, `update ${name} set metadata = metadata; ${letPass('k903')}`);
    expect(await ask('k903', 62)).toMatchObject({ id: 'k903' });
  });

  test('without a new reading, when the indexer has deleted only marks that the gateway knows', async () => {
    await untilKept(66);
    await cluster.query(0, letPass('k907'));
    await eventually('the old marks are deleted', async () => (await maintain()) === 1);
    const found = await ask('k907', 66);
    expect(found).toMatchObject({ id: 'k907', ...(field === 'n' && { fields: ['n'] }) });
    expect(found.compared).toBeLessThan(100);
  });

  test('that a change of its column lets pass', async () => {
    await untilKept(63);
    await cluster.asSuper(
      0,
      `set session_replication_role = replica; alter table ${name} alter metadata type jsonb
       using case id when 'k904' then ${metadataSql('0')} else metadata end`,
    );
    expect(await ask('k904', 63)).toMatchObject({ id: 'k904' });
    await untilKept(63);
    expect(await ask('k904', 63)).toMatchObject({ id: 'k904' });
  });
});
