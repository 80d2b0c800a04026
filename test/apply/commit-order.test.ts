/**
 * Transactions become visible whole and in order, also with several lanes, attached tables, several origins,
 * and transactions that must be split. A "run" is a group of transactions that one lane applies together.
 */
import { expect, test } from '@jest/globals';
import { eventually } from '#testing/wait.ts';
import { attachAll } from '../features/attach/attaching.ts';
import { startCluster, type Cluster } from '../harness/cluster.ts';
import { deadLetters, expectAlike, ids, parked, unpaused } from './set-aside.ts';
import { commitEach, countedRowByRow, holding, insert, marked, sizes } from './whole.ts';

/** Makes the second node run this code before it writes a row of docs. */
const onWrite = (cluster: Cluster, code: string): Promise<unknown> =>
  cluster.query(
    1,
    `create function public.on_write() returns trigger language plpgsql as $$ begin ${code}; return new; end $$;
     create trigger on_write before insert on docs for each row execute function public.on_write()`,
  );

/** Makes the lane that writes the key a1 wait, without a lock timeout, until the returned function is called. */
async function stallFirstRun(cluster: Cluster, further = 'null'): Promise<() => Promise<unknown>> {
  await cluster.query(1, 'create table public.gate (); create sequence public.attempts');
  await onWrite(
    cluster,
    `if new.id = 'a1' then perform nextval('public.attempts');
       while not exists (select from public.gate) loop perform pg_sleep(0.01); end loop; end if; ${further}`,
  );
  return () => cluster.query(1, 'insert into gate default values');
}

const waitsForItsTurn = (cluster: Cluster): Promise<unknown> =>
  eventually('a later run has written its rows and waits', async () => {
    const sql = `select from pg_stat_activity where datname = current_database() and backend_xid is not null
      and application_name like 'pgquorum apply%' and query like '%pg_blocking_pids%'`;
    return (await cluster.query(1, sql)).length > 0;
  });

test('lanes write consecutive runs at the same time, and commit in turn', async () => {
  await using cluster = await startCluster({ count: 2, collections: ['docs'], started: 'nodes' });
  const release = await stallFirstRun(cluster);
  await commitEach(cluster, insert('a', 100), insert('b', 100), `delete from docs where id like 'b%'`);
  cluster.edges.start(0, 1, { lanes: 3 });
  await waitsForItsTurn(cluster);
  await eventually('the first run has stalled', async () => {
    return (await cluster.query(1, 'select from attempts where is_called')).length > 0;
  });
  expect(await ids(cluster, 1, 'docs')).toEqual([]);
  // The third transaction shares its keys with the second, so no lane has begun it.
  const writing = `select from pg_stat_activity where datname = current_database() and xact_start is not null
    and application_name like 'pgquorum apply%'`;
  expect(await cluster.query(1, writing)).toHaveLength(2);
  await release();
  await cluster.edges.caughtUp();
  await expectAlike(cluster, 'docs');
});

test('a later run that holds a lock which an earlier one needs rolls back', async () => {
  await using cluster = await startCluster({ count: 2, collections: ['docs'], started: 'nodes' });
  // The advisory lock simulates a unique value that both runs need. There is no lock timeout, so the wait ends only if
  // the later run rolls back.
  const release = await stallFirstRun(
    cluster,
    `perform set_config('lock_timeout', '0', true);
     if new.id in ('a1', 'b1') then perform pg_advisory_xact_lock(7); end if`,
  );
  await commitEach(cluster, insert('a', 100), insert('b', 100));
  cluster.edges.start(0, 1);
  await waitsForItsTurn(cluster);
  await release();
  await cluster.edges.caughtUp();
  expect(await sizes(cluster)).toEqual([100, 100]);
  expect(await cluster.query(1, 'select last_value::int from attempts')).toEqual([{ last_value: 1 }]);
});

test('a transaction waits behind a parked one of its attached table, or of one that a foreign key links', async () => {
  await using cluster = await startCluster({
    count: 2,
    originPrivileges: true,
    collections: ['docs'],
    started: 'nodes',
  });
  await cluster.everywhere(`create table orders (id text primary key, paid boolean);
    create table lines (id text primary key, of text references orders); create table notes (id text primary key)`);
  cluster.edges.startAll();
  for (const name of ['orders', 'lines', 'notes'])
    await attachAll(cluster, name, { table: `public.${name}` });
  await cluster.query(0, insert('o', 1, 'orders'));
  await cluster.edges.caughtUp();
  const user = await holding(cluster, 'select from orders for update');
  await cluster.query(0, 'update orders set paid = true');
  await cluster.edges.caughtUp();
  // The transaction on `lines` is large enough that a lane could start it before earlier transactions have committed.
  await commitEach(
    cluster,
    insert('n', 300, 'notes'),
    insert('l', 300, 'lines'),
    insert('p', 1, 'orders'),
    insert('d', 1),
  );
  await cluster.edges.caughtUp();
  const counts = () =>
    Promise.all(
      ['orders', 'lines', 'notes', 'docs'].map(async (name) => (await ids(cluster, 1, name)).length),
    );
  expect(await counts()).toEqual([1, 0, 300, 1]);
  await user.query('commit');
  await unpaused(cluster);
  expect(await counts()).toEqual([2, 300, 300, 1]);
});

test('nothing waits behind a transaction of another origin', async () => {
  await using cluster = await startCluster({ count: 3, collections: ['docs'], started: 'nodes' });
  for (const [origin, target] of [
    [0, 1],
    [0, 2],
    [2, 1],
  ] as const)
    cluster.edges.start(origin, target);
  await cluster.query(0, insert('k', 2));
  await cluster.edges.caughtUp();
  await holding(cluster, `select from docs where id = 'k1' for update`);
  await cluster.query(0, `update docs set metadata = '{"first": true}'`);
  await cluster.edges.caughtUp();
  await cluster.query(2, `update docs set metadata = '{"marked": true}' where id = 'k2'`);
  await cluster.edges.caughtUp();
  expect(await marked(cluster)).toEqual(['k2']);
  expect(await parked(cluster)).toBe(2);
});

test('after some seconds only the rows that a constraint refuses stay parked, and nothing waits for them', async () => {
  await using cluster = await startCluster({ count: 2, collections: ['docs'], started: 'nodes' });
  const counted = countedRowByRow();
  await cluster.everywhere('alter table docs add slug text unique');
  await cluster.query(1, `insert into docs (id, slug) values ('theirs', 'x')`);
  cluster.edges.start(0, 1, { otherWithinMs: 30_000 });
  await cluster.query(0, `insert into docs (id, slug) values ('ours', 'x'), ('with it', null)`);
  await cluster.query(0, `update docs set metadata = '{"marked": true}' where id = 'with it'`);
  await eventually('the other row has passed', async () => (await marked(cluster)).length === 1);
  expect(await cluster.query(1, 'select key from pgquorum.parked')).toEqual([{ key: 'ours' }]);
  expect(counted()).toEqual({ constraint: 2 });
  await cluster.query(0, `update docs set slug = 'y' where id = 'ours'`);
  await cluster.edges.caughtUp();
  expect(await ids(cluster, 1, 'docs')).toEqual(['ours', 'theirs', 'with it']);
});

test('a key that is written all the time returns to the lanes after it was parked', async () => {
  await using cluster = await startCluster({ count: 2, collections: ['docs'], started: 'nodes' });
  const edge = cluster.edges.start(0, 1);
  await cluster.query(0, insert('k', 1));
  await cluster.edges.caughtUp();
  // This trigger slows down the applying of parked transactions, so that new writes always arrive meanwhile.
  await cluster.query(
    1,
    `create function public.slow() returns trigger language plpgsql as
       $$ begin perform pg_sleep(0.1); return null; end $$;
     create trigger slow after delete on pgquorum.parked execute function public.slow()`,
  );
  const user = await holding(cluster, 'select from docs for update');
  let isWriting = true;
  const write = async (): Promise<void> => {
    for (let n = 0; isWriting; n += 1)
      await cluster.query(0, `select pg_sleep(0.005); update docs set metadata = '{"n": ${n}}'`);
  };
  const writing = write();
  try {
    await eventually('transactions are parked', async () => (await parked(cluster)) > 1);
    const before = edge.counts.written;
    await user.query('commit');
    await eventually('the lanes apply them again', () => edge.counts.written > before + 5);
  } finally {
    isWriting = false;
    await writing;
  }
  await cluster.edges.caughtUp();
  await unpaused(cluster);
  await expectAlike(cluster, 'docs');
});

test('a transaction that takes longer than a statement may is applied in parts', async () => {
  await using cluster = await startCluster({ count: 2, collections: ['docs'], started: 'nodes' });
  const counted = countedRowByRow();
  await onWrite(cluster, 'perform pg_sleep(0.03)');
  await cluster.query(0, insert('a', 40));
  cluster.edges.start(0, 1, { statementMsMax: 1000 });
  await cluster.edges.caughtUp();
  await unpaused(cluster);
  await expectAlike(cluster, 'docs');
  expect(counted()).toEqual({ size: 40 });
  expect(await deadLetters(cluster)).toEqual([]);
});

/** n1 updates a row that n3 wrote and that n2 has not received. The update is a delta: it leaves the vector out. */
async function updateWithUnseenBase(cluster: Cluster): Promise<void> {
  await cluster.create('docs', { dimension: 768 });
  cluster.edges.start(2, 0);
  await cluster.query(
    2,
    `insert into docs select 'k', array_agg(sin(n))::vector from generate_series(1, 768) n`,
  );
  await cluster.edges.caughtUp();
  await cluster.query(0, `update docs set metadata = '{"marked": true}'; ${insert('with it ', 1)}`);
}

test('a transaction waits for its base after everything earlier is committed, and holds no lock', async () => {
  await using cluster = await startCluster({ count: 3, collections: ['earlier'], started: 'nodes' });
  await cluster.query(0, insert('e', 1, 'earlier'));
  await updateWithUnseenBase(cluster);
  let aside = 0;
  cluster.edges.start(0, 1, {
    deltas: true,
    baseWaitMs: 600_000,
    syncIntervalMs: 500,
    onSetAside: () => void (aside += 1),
  });
  await eventually('the earlier one is there', async () => (await ids(cluster, 1, 'earlier')).length === 1);
  const rollbacks = async (): Promise<number> => {
    const sql = 'select xact_rollback::int as n from pg_stat_database where datname = current_database()';
    return (await cluster.query<{ n: number }>(1, sql))[0]!.n;
  };
  await eventually('it was tried several times', async () => aside > 0 || (await rollbacks()) > 8);
  cluster.edges.start(2, 1);
  await cluster.edges.caughtUp();
  expect([aside, await marked(cluster)]).toEqual([0, ['k']]);
});

test('a transaction whose base does not arrive is parked, and applied with the fetched row', async () => {
  await using cluster = await startCluster({ count: 3, started: 'nodes' });
  const counted = countedRowByRow();
  await updateWithUnseenBase(cluster);
  let aside = 0;
  cluster.edges.start(0, 1, { deltas: true, onSetAside: () => void (aside += 1) });
  await cluster.edges.caughtUp();
  await unpaused(cluster);
  expect([aside, await sizes(cluster), counted()]).toEqual([2, [2], { fetched: 1 }]);
  expect(await cluster.state(1, 'docs')).toEqual(await cluster.state(0, 'docs'));
});

test('a change whose row no node has becomes a dead letter, and the rest of its transaction is applied', async () => {
  await using cluster = await startCluster({ count: 3, started: 'nodes' });
  await updateWithUnseenBase(cluster);
  await cluster.query(0, `delete from pgquorum.version_docs where id = 'k'`);
  cluster.edges.start(0, 1, { deltas: true, otherWithinMs: 200 });
  await cluster.edges.caughtUp();
  await unpaused(cluster);
  expect(await ids(cluster, 1, 'docs')).toEqual(['with it 1']);
  expect(await deadLetters(cluster)).toMatchObject([
    { key: 'k', message: expect.stringContaining('no node has') },
  ]);
});
