/**
 * Clashes (two rows from different nodes with the same unique value) whose changes have become dead letters. On these
 * nodes, foreign keys also act on replicated rows.
 */
import { expect, test } from '@jest/globals';
import { Clashes } from '#core/conflicts/clashes/clashes.pg.ts';
import { createLogger } from '#core/platform/observability/logger.ts';
import { checkReferences } from '#core/replication/verify/orphans.pg.ts';
import { eventually } from '#testing/wait.ts';
import { startCluster, type Cluster, type ClusterOptions } from '../../harness/cluster.ts';
import { runVerify } from '../../verify/run-verify.ts';
import { attachAll, rowsOf } from './attaching.ts';

const logger = createLogger({ app: 'test', level: 'silent' });
const tables = ['users', 'orders'];

async function start(options: ClusterOptions = {}): Promise<Cluster> {
  const cluster = await startCluster({ count: 2, started: 'nodes', ...options });
  await cluster.everywhere(
    `create table users (id int primary key, email text, folded text generated always as (lower(email)) stored unique,
       bio text);
     alter table users alter bio set storage external;
     create table orders (id int primary key, owner int references users)`,
  );
  cluster.edges.startAll();
  for (const name of tables)
    await attachAll(cluster, name, { table: `public.${name}`, allow: { uniqueConstraints: true } });
  return cluster;
}

const untilLetters = (cluster: Cluster, count: number) =>
  eventually(`each node has ${count} dead letters`, async () => {
    for (const place of [0, 1])
      expect(await cluster.query(place, 'select from pgquorum.dead_letter')).toHaveLength(count);
    return true;
  });

test('of two opposite decisions one is made, and the dead letters of both nodes are replayed', async () => {
  await using cluster = await start();
  // This row gets the value by an update that leaves a long value out.
  await cluster.query(0, `insert into users (id, email, bio) values (1, 'old', repeat('x', 9000))`);
  await cluster.edges.caughtUp();
  await cluster.edges.stop();
  await cluster.query(0, `update users set email = 'Ann'; insert into orders values (10, 1)`);
  await cluster.query(0, `insert into users values (3, 'Bob'); insert into orders values (30, 3)`);
  await cluster.query(
    1,
    `insert into users values (2, 'ann'), (4, 'bob'); insert into orders values (40, 4)`,
  );
  cluster.edges.startAll({ otherWithinMs: 0 });
  await untilLetters(cluster, 3);
  const clashes = new Clashes(cluster.name, () => cluster.numbered);
  await cluster.edges.stop();
  // Leases and the loop `clashes` need a replicator.
  await cluster.replicator.start();
  const { items } = await clashes.list(null);
  const [ann, bob] = ['1,2', '3,4'].map((keys) => items.find((clash) => clash.keys.join() === keys)!.id);
  const withoutOrigin = new Clashes(cluster.name, () => cluster.numbered.slice(1));
  await expect(withoutOrigin.get(bob!)).resolves.toMatchObject({ rows: [{ row: { email: 'Bob' } }, {}] });
  const decide = (id: string, keep: string, merge = false) =>
    clashes.resolve(id, { keep, merge, decidedBy: 'user' });

  await eventually('the replicator runs, and the merge is refused', async () => {
    await expect(decide(bob!, '3', true)).rejects.toThrow(/grant set on parameter session_replication_role/);
    return true;
  });
  await expect(withoutOrigin.resolve(bob!, { keep: '4', merge: false, decidedBy: 'user' })).rejects.toThrow(
    /cannot switch off the triggers or foreign keys/,
  );
  await cluster.query(
    1,
    'create table notes (owner int references users on delete cascade); insert into notes values (4)',
  );
  await expect(decide(bob!, '3')).rejects.toThrow(/public\.notes, which is not replicated/);
  await cluster.query(1, 'drop table notes');
  expect(await decide(bob!, '3')).toMatchObject({ conflicts: 2 });

  const both = await Promise.allSettled([decide(ann!, '1'), decide(ann!, '2')]);
  expect(both.filter(({ status }) => status === 'rejected')).toMatchObject([
    { reason: { code: 'clash_not_found' } },
  ]);
  await untilLetters(cluster, 0);
  const isFirst = both[0].status === 'fulfilled';
  for (const place of [0, 1]) {
    expect(await cluster.query(place, 'select id from users order by 1')).toEqual([
      { id: isFirst ? 1 : 2 },
      { id: 3 },
    ]);
    expect(await rowsOf(cluster, place, 'orders')).toEqual([...(isFirst ? ['(10,1)'] : []), '(30,3)']);
  }
  for (const collection of tables)
    expect(await runVerify(cluster, { collection })).toMatchObject({ differences: 0 });
});

test('a row that only a lost node has applied can stay, or be deleted', async () => {
  await using cluster = await start({ originPrivileges: true });
  await cluster.query(0, `insert into users values (5, 'old')`);
  await cluster.edges.caughtUp();
  await cluster.edges.stop();
  await cluster.query(0, `update users set email = 'Cy'; insert into users values (1, 'Ann'), (3, 'Bob')`);
  await cluster.query(0, 'insert into orders values (10, 1), (30, 3), (50, 5)');
  await cluster.query(1, `insert into users values (2, 'ann'), (4, 'bob'), (6, 'cy')`);
  await cluster.query(1, 'insert into orders values (20, 2), (40, 4), (60, 6)');
  cluster.edges.startAll({ otherWithinMs: 0 });
  await untilLetters(cluster, 3);
  await cluster.edges.stop();
  await cluster.replicator.start();
  // The decisions do without the first node. It goes on running, to show that they are replicated.
  const clashes = new Clashes(cluster.name, () => cluster.numbered.slice(1));
  const { items } = await clashes.list(null);
  const decide = (keep: string, merge: boolean) =>
    clashes.resolve(items.find(({ keys }) => keys.includes(keep))!.id, { keep, merge, decidedBy: 'user' });
  expect(await decide('1', true)).toMatchObject({ deleted: '2', conflicts: 1, moved: 1 });
  expect(await decide('4', true)).toMatchObject({ deleted: '3', conflicts: 1, moved: 1 });
  expect(await decide('6', false)).toMatchObject({ deleted: '5', conflicts: 2, moved: 0 });
  await expect(decide('5', false)).rejects.toMatchObject({ code: 'clash_not_found' });

  await untilLetters(cluster, 0);
  const losersSql = `select string_agg(loser_row ->> 'email', ' ' order by key) as emails from pgquorum.conflict`;
  for (const place of [0, 1]) {
    expect(await rowsOf(cluster, place, 'users')).toEqual(['(1,Ann,ann,)', '(4,bob,bob,)', '(6,cy,cy,)']);
    expect(await rowsOf(cluster, place, 'orders')).toEqual([
      '(10,1)',
      '(20,1)',
      '(30,4)',
      '(40,4)',
      '(60,6)',
    ]);
    expect(await cluster.query(place, losersSql)).toEqual([{ emails: 'ann Bob Cy' }]);
    expect(
      await cluster.query(place, 'select from pgquorum.collection where unversioned_at is not null'),
    ).toEqual([]);
  }
  expect(await runVerify(cluster, { collection: 'users' })).toMatchObject({ differences: 0 });
});

test('a foreign key is checked for orphans only after writes, and a child that waits a moment is none', async () => {
  await using cluster = await start();
  await cluster.edges.stop();
  const client = await cluster.session(0);
  const write = (sql: string) =>
    cluster.asSuper(0, `set session_replication_role = replica; ${sql}; select pg_stat_force_next_flush()`);
  /** Returns the number of orphans (rows without their parent), once the reference check has seen all writes. */
  const settled = async (writes: number): Promise<unknown> => {
    const sql = 'select orphans::int from pgquorum.reference_check where writes = $1';
    const [found] = await eventually('the check has seen all writes', async () => {
      await checkReferences(client, logger);
      const rows = await cluster.query<{ orphans: number }>(0, sql, [writes]);
      return rows.length > 0 && rows;
    });
    expect(await checkReferences(client, logger)).toBe(0);
    return found!.orphans;
  };
  expect(await settled(0)).toBe(0);
  const replaceParked = `with applied as (delete from pgquorum.parked)
    insert into pgquorum.parked (origin, collection, key, payload) values (2, 'users', '1', '')`;
  await client.query(replaceParked);
  await write('insert into orders values (1, 1), (2, null)');
  await eventually('the tables are read', async () => (await checkReferences(client, logger)) > 0);
  expect(await cluster.query(0, 'select orphans::int from pgquorum.reference_check')).toEqual([
    { orphans: 0 },
  ]);
  // The second check waits for the change that was parked during the first, but not for later ones.
  expect(await checkReferences(client, logger)).toBe(0);
  await client.query(replaceParked);
  expect(await settled(2)).toBe(1);
  await client.query('delete from pgquorum.parked');
  await write('insert into users values (1)');
  await eventually('the parent is found', async () => (await settled(2)) === 0);
  await client.end();
});
