/** A detach leaves the same rows on every node, or it is refused and changes nothing. */
import { afterAll, beforeAll, beforeEach, expect, test } from '@jest/globals';
import { detachCollection, type DetachOptions } from '#features/attach/table/detach.pg.ts';
import { eventually } from '#testing/wait.ts';
import { startCluster, type Cluster } from '../../harness/cluster.ts';
import { attach, attachAll, rowsOf } from './attaching.ts';

let cluster: Cluster;
const places = [0, 1, 2];

beforeAll(async () => {
  cluster = await startCluster({ count: 3, started: 'nodes' });
});
beforeEach(() => {
  if (cluster.edges.running.length === 0) cluster.edges.startAll();
});
afterAll(() => cluster[Symbol.asyncDispose]());

const detach = (name: string, options: Partial<DetachOptions> = {}): Promise<void> =>
  detachCollection({
    nodes: cluster.numbered.map(({ address }) => address),
    name,
    waitMs: 120_000,
    ...options,
  });

async function attached(name: string): Promise<void> {
  await cluster.everywhere(`create table ${name} (id integer primary key, word text)`);
  await attach(cluster, name, { table: `public.${name}` });
}

const counts = (from: string): Promise<number[]> =>
  Promise.all(places.map(async (place) => (await cluster.query(place, `select from ${from}`)).length));
const holders = (name: string): Promise<number[]> => counts(`pgquorum.collection where name = '${name}'`);

const refusal = (reason: string, message: RegExp) => ({
  code: 'detach_refused',
  extra: { reason },
  message: expect.stringMatching(message),
});

test('rows that are on their way reach every node before the table is detached', async () => {
  await attached('flying');
  await cluster.edges.stop();
  await cluster.query(0, `insert into flying select i, 'n1' from generate_series(1, 1500) i`);
  await cluster.query(2, `insert into flying values (0, 'n3')`);
  await expect(detach('flying', { waitMs: 100 })).rejects.toMatchObject(
    refusal('behind', /changes of n\d have not reached n\d.*replicator/),
  );
  expect(await holders('flying')).toEqual([1, 1, 1]);

  const detaching = detach('flying');
  cluster.edges.startAll();
  await detaching;
  expect(await counts('flying')).toEqual([1501, 1501, 1501]);
  expect(await holders('flying')).toEqual([0, 0, 0]);
});

test('a writer on one node gets no error, and all that it wrote while attached is on every node', async () => {
  await attached('busy');
  // Each row says whether the table was attached when the row was written.
  const insert = `insert into busy select $1, (select count(*) from pgquorum.collection where name = 'busy')
    from pg_sleep(0.01)`;
  const writer = await cluster.session(1);
  let written = 0;
  let isOver = false;
  const writing = (async () => {
    while (!isOver) await writer.query(insert, [(written += 1)]);
  })();
  await eventually('the writer runs', () => written > 20);
  await detach('busy').finally(() => (isOver = true));
  await writing;
  const [here, ...others] = await Promise.all(
    [1, 0, 2].map((place) => rowsOf(cluster, place, `(select id from busy where word = '1')`)),
  );
  expect(here!.length).toBeGreaterThan(20);
  expect(others).toEqual([here, here]);
});

/**
 * Begins a write and leaves it uncommitted. The returned function commits it as soon as a detach waits to lock the
 * table, so the change is not yet replicated at that moment.
 */
async function writeLast(place: number, name: string, id: number): Promise<() => Promise<void>> {
  const user = await cluster.session(place);
  await user.query(`begin; insert into ${name} values (${id}, 'last')`);
  return async () => {
    const waiting = `select from pg_locks where relation = '${name}'::regclass and not granted
      and database = (select oid from pg_database where datname = current_database())`;
    await eventually('the detach waits', async () => (await cluster.query(place, waiting)).length > 0);
    await user.query('commit');
  };
}

test('writes that commit on several nodes while the table is being closed are not lost', async () => {
  await attached('last');
  const commits = [await writeLast(0, 'last', 1), await writeLast(2, 'last', 2)];
  await Promise.all([detach('last'), ...commits.map((commit) => commit())]);
  expect(await counts('last')).toEqual([2, 2, 2]);
});

test('a detach that is interrupted while the table is closed leaves it attached and open', async () => {
  await attached('cut');
  const user = await cluster.session(2);
  await user.query(`begin; insert into cut values (1, 'open')`);
  const detaching = detach('cut').catch((cause: unknown) => cause);
  const sessions = `from pg_stat_activity where application_name like '%change cut'
    and datname = current_database()`;
  await eventually(
    'the detach has closed n1, and waits for n3',
    async () => (await cluster.query(2, `select ${sessions} and wait_event = 'relation'`)).length > 0,
  );
  await cluster.query(2, `select pg_terminate_backend(pid) ${sessions}`);
  expect(await detaching).toMatchObject({ code: 'replicas_unavailable' });
  await user.query('commit');
  await cluster.query(0, `insert into cut values (2, 'open')`);
  expect(await holders('cut')).toEqual([1, 1, 1]);
  await detach('cut');
  expect(await counts('cut')).toEqual([2, 2, 2]);
});

test('a node that is down refuses a detach, also with force', async () => {
  await attached('away');
  const nodes = cluster.numbered.map(({ address }, place) =>
    place === 2 ? { ...address, url: 'postgres://nobody@127.0.0.1:1/none' } : address,
  );
  for (const force of [false, true])
    await expect(detach('away', { nodes, force })).rejects.toMatchObject({ code: 'replicas_unavailable' });
  expect(await holders('away')).toEqual([1, 1, 1]);
});

test('parked changes refuse a detach until they are applied', async () => {
  await attached('waiting');
  for (const place of [0, 2]) await cluster.query(place, 'alter table waiting add n integer');
  await cluster.query(0, `insert into waiting values (1, 'one', 1)`);
  await cluster.edges.caughtUp();
  // On a busy machine, the command may give up earlier, because a node is behind.
  await eventually('the parked change is the reason', async () => {
    await expect(detach('waiting', { waitMs: 2000 })).rejects.toMatchObject(
      refusal('parked', /node n2 cannot apply.*has no column n/),
    );
    return true;
  });
  await cluster.query(1, 'alter table waiting add n integer');
  await detach('waiting');
  expect(await counts('waiting where n = 1')).toEqual([1, 1, 1]);
});

test('dead letters refuse a detach; force detaches, and a later attach brings the rows together', async () => {
  await attached('refusing');
  await cluster.query(1, `alter table refusing add constraint short check (word <> 'long')`);
  await cluster.query(0, `insert into refusing values (1, 'long'), (2, 'ok')`);
  await expect(detach('refusing')).rejects.toMatchObject(
    refusal('dead_letters', /node n2 has 1 dead letter.*replay.*"force": true/),
  );
  // Even with `force`, the detach waits for rows that can still arrive.
  await cluster.query(2, `insert into refusing select i, 'ok' from generate_series(3, 1000) i`);
  await detach('refusing', { force: true });
  expect(await holders('refusing')).toEqual([0, 0, 0]);
  expect(await counts('refusing')).toEqual([1000, 999, 1000]);

  await cluster.query(1, 'alter table refusing drop constraint short');
  await attachAll(cluster, 'refusing', { table: 'public.refusing', merge: 'all' });
  expect(await counts('refusing')).toEqual([1000, 1000, 1000]);
});

test('rows that differ although nothing is on its way refuse a detach', async () => {
  await attached('unlike');
  await cluster.query(0, `insert into unlike values (7, 'same')`);
  await cluster.edges.caughtUp();
  await cluster.query(1, `begin; set local pgquorum.apply = 'on'; update unlike set word = 'other'; commit`);
  await expect(detach('unlike')).rejects.toMatchObject({
    ...refusal('rows', /1 row differs.*pgquorum verify/),
    extra: { reason: 'rows', keys: ['7'] },
  });
  await cluster.query(2, 'alter table unlike add extra text');
  await expect(detach('unlike')).rejects.toMatchObject(refusal('rows', /columns of unlike differ/));
  expect(await holders('unlike')).toEqual([1, 1, 1]);
});

test('rows that an attach has not sent yet refuse a detach; force needs no replicator', async () => {
  await cluster.query(0, `create table unsent (id integer primary key); insert into unsent values (1)`);
  await attach(cluster, 'unsent', { table: 'public.unsent' });
  await expect(detach('unsent')).rejects.toMatchObject(refusal('rows', /attach job/));
  await cluster.edges.stop();
  await detach('unsent', { force: true, waitMs: 0 });
  expect(await holders('unsent')).toEqual([0, 0, 0]);
  expect(await counts('unsent')).toEqual([1, 0, 0]);
});

test('a table or key that was renamed on every node can be detached, as the advice says', async () => {
  for (const [name, change] of [
    ['moved', 'rename to moved_away'],
    ['rekeyed', 'rename id to nr'],
  ] as const) {
    await attached(name);
    await cluster.everywhere(`alter table ${name} ${change}`);
    await detach(name);
    expect(await holders(name)).toEqual([0, 0, 0]);
  }
  await cluster.query(0, 'insert into rekeyed (nr) values (1)');
});

test('a node that stops committing while the table is closed does not keep it closed', async () => {
  await attached('stuck');
  const user = await cluster.session(2);
  const blocker = await cluster.session(1);
  await user.query(`begin; insert into stuck values (1, 'open')`);
  const detaching = detach('stuck').catch((cause: unknown) => cause);
  const waiting = `select from pg_stat_activity where application_name like '%change stuck'
    and datname = current_database() and wait_event = 'relation'`;
  await eventually(
    'the detach has closed n1, and waits for n3',
    async () => (await cluster.query(2, waiting)).length > 0,
  );
  // The detach writes a heartbeat on each node. This lock blocks the heartbeat on n2, like a commit that hangs.
  await blocker.query('begin; lock pgquorum.heartbeat in exclusive mode');
  await user.query('commit');
  expect(await detaching).toMatchObject(refusal('behind', /a node has not answered or committed/));
  await cluster.query(0, `insert into stuck values (2, 'open')`);
  await blocker.query('rollback');
  await detach('stuck');
  expect(await counts('stuck')).toEqual([2, 2, 2]);
});
