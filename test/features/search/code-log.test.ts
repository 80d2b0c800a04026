/** A gateway follows the log: a row is found as soon as it is visible, and still when its code is in memory. */
import { afterAll, beforeAll, describe, expect, test } from '@jest/globals';
import { readCollection } from '#core/tables/catalog.pg.ts';
import { listIndexed, recount } from '#features/search/indexer/editions.pg.ts';
import { eventually } from '#testing/wait.ts';
import { startCluster, type Cluster } from '../../harness/cluster.ts';
import { buildIndex, expectExact, insertSql, searchUntilInMemory } from './vector-index.ts';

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

describe('with the kept keys of a repeated filter, a row is found', () => {
  // The table is so small that a sample reads all of it.
  beforeAll(() => create('listed', 1200));
  const letPass = (id: string): string => `update listed set metadata = '{"n": 0}' where id = '${id}'`;
  const ask = async (id: string, below: number) => {
    const search = { id, k: 1, filter: { n: { $lt: below } }, explain: true };
    const { matches, explain } = await cluster.client().vectors.search('listed', search);
    return { id: matches[0]!.id, ...explain![0]! };
  };
  /** Without the list, a search would have to send dozens of keys to meet one that passes. */
  async function untilKept(below: number): Promise<void> {
    await eventually('the keys are listed', async () => (await ask('k1', below)).candidates! < 10, {
      everyMs: 1,
    });
    expect((await ask('k2', below)).candidates).toBeLessThan(10);
  }

  async function deleteMarks(): Promise<void> {
    await using client = await cluster.session(0);
    const [edition] = (await listIndexed(client)).find(({ name }) => name === 'listed')!.editions;
    await recount(client, (await readCollection(client, 'listed'))!.table, edition!);
    expect(
      (await client.query(`select from pgquorum.index_log_${edition!.number} where code is null`)).rows,
    ).toEqual([]);
  }

  test('that is inserted, or that an update lets pass, also one that began before the list was made', async () => {
    await using slow = await cluster.session(0);
    await slow.query(`begin; ${letPass('k900')}`);
    await untilKept(60);
    await slow.query(`commit; ${letPass('k901')}; ${insertSql('listed', 'new', 1, dimension)}`);
    await untilCodes('listed', 1201);
    for (const id of ['k900', 'k901', 'new1'])
      expect(await ask(id, 60)).toMatchObject({ id, codes: 'gateway' });
  });

  test('after the mark of its update was deleted', async () => {
    await untilKept(61);
    await cluster.query(0, letPass('k902'));
    await deleteMarks();
    expect(await ask('k902', 61)).toMatchObject({ id: 'k902' });
  });

  test('among too many updates for the list', async () => {
    await untilKept(62);
    await cluster.query(0, `update listed set metadata = metadata; ${letPass('k903')}`);
    expect(await ask('k903', 62)).toMatchObject({ id: 'k903' });
  });

  test('that a change of its column lets pass', async () => {
    await untilKept(63);
    await cluster.asSuper(
      0,
      `set session_replication_role = replica;
       alter table listed alter metadata type jsonb using case id when 'k904' then '{"n": 0}' else metadata end`,
    );
    expect(await ask('k904', 63)).toMatchObject({ id: 'k904' });
  });
});
