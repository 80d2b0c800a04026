/**
 * Changes that wait for a locked row or for another row. They are applied when they can be, or become dead letters if
 * that never happens.
 */
import { expect, test } from '@jest/globals';
import { retireNumbers } from '#core/topology/control/retire.pg.ts';
import { eventually } from '#testing/wait.ts';
import { startCluster } from '../harness/cluster.ts';
import { deadLetters, expectAlike, ids, parked, pauses, unpaused } from './set-aside.ts';
import { nodeNamed } from '#core/topology/topology.ts';
import { newestTopology } from '#core/topology/control/store.pg.ts';

test('a change that waits for a locked row is applied once the row is free, even if its origin is away', async () => {
  await using cluster = await startCluster({ count: 2, collections: ['docs'], started: 'nodes' });
  const edge = cluster.edges.start(0, 1);
  await cluster.query(0, `insert into docs values ('k', '[1,2,3]')`);
  await cluster.edges.caughtUp();
  const user = await cluster.session(1);
  await user.query(`begin; select from docs where id = 'k' for update`);
  await cluster.query(0, `update docs set embedding = '[4,5,6]'`);
  await cluster.edges.caughtUp();
  expect(await parked(cluster)).toBe(1);
  await edge.stop();
  await user.query('commit');
  await unpaused(cluster);
  await expectAlike(cluster, 'docs');
});

test('an edge that stops finishes what it has read, even behind a locked row', async () => {
  await using cluster = await startCluster({ count: 2, collections: ['docs'], started: 'nodes' });
  let queued = 0;
  const edge = cluster.edges.start(0, 1, { lanes: 1, onQueued: (changes) => void (queued = changes) });
  await cluster.query(0, `insert into docs values ('held', '[1,2,3]')`);
  await cluster.edges.caughtUp();
  const user = await cluster.session(1);
  await user.query(`begin; select from docs where id = 'held' for update`);
  await cluster.query(0, `update docs set embedding = '[4,5,6]'`);
  await eventually('the edge waits for the row', async () => {
    const waiting = await cluster.query(
      1,
      `select from pg_stat_activity where application_name like 'pgquorum apply%' and wait_event_type = 'Lock'`,
    );
    return waiting.length > 0;
  });
  await cluster.query(0, `insert into docs select 'k' || i, '[1,2,3]' from generate_series(1, 50) i`);
  await eventually('the others wait behind it', () => queued >= 50);
  const stopped = edge.stop();
  await user.query('commit');
  await stopped;
  await unpaused(cluster); // on a slow machine the change was parked, which counts as applied for the origin
  await expectAlike(cluster, 'docs');
  expect(await ids(cluster, 1, 'docs')).toHaveLength(51);
  const left = await eventually('the slot is free', () =>
    cluster.query(
      0,
      `select encode(c.data, 'escape') as message from pg_replication_slots s,
         pg_logical_slot_peek_binary_changes(s.slot_name, null, null, 'proto_version', '1',
         'publication_names', 'pgquorum') c
       where s.database = current_database() and s.slot_name like '%\\_1\\_2'`,
    ),
  );
  expect(left).toEqual([]);
});

test('what a removed node has left is a dead letter where a table differs: nothing else would come of it', async () => {
  await using cluster = await startCluster({ count: 2, collections: ['docs'], started: 'nodes' });
  const edge = cluster.edges.start(0, 1);
  await cluster.query(0, 'alter table docs add lang text');
  await cluster.query(0, `insert into docs (id) values ('a'), ('b')`);
  await cluster.edges.caughtUp();
  expect(await pauses(cluster)).toHaveLength(1);
  await edge.stop();
  await retireNumbers(await cluster.session(1), {
    ...nodeNamed(await newestTopology(cluster.numbered), 'n1')!,
    change: 'lost',
  });
  await unpaused(cluster);
  expect(await deadLetters(cluster)).toMatchObject([{ key: 'a' }, { key: 'b' }]);
});

test('a row that a unique index refuses waits for the other row to move, or becomes a dead letter', async () => {
  await using cluster = await startCluster({ count: 2, collections: ['docs'], started: 'nodes' });
  await cluster.everywhere('alter table docs add slug text unique');
  cluster.edges.startAll();
  await cluster.query(1, `insert into docs (id, slug) values ('theirs', 'x')`);
  await cluster.edges.caughtUp();
  await cluster.query(0, `delete from docs where id = 'theirs'`);
  await cluster.query(0, `insert into docs (id, slug) values ('ours', 'x')`);
  await cluster.edges.caughtUp();
  await unpaused(cluster);
  await expectAlike(cluster, 'docs');
  // Two nodes give the same slug to different rows, so neither change can be applied.
  await cluster.edges.stop();
  await cluster.query(0, `insert into docs (id, slug) values ('one', 'same')`);
  await cluster.query(1, `insert into docs (id, slug) values ('two', 'same')`);
  cluster.edges.startAll();
  await cluster.query(0, `insert into docs (id) values ('after')`);
  await cluster.edges.caughtUp();
  expect(await ids(cluster, 1, 'docs')).toEqual(['after', 'ours', 'two']);
  expect(await parked(cluster)).toBe(1);
  expect(await deadLetters(cluster)).toEqual([]);
  // The first edge makes the change a dead letter immediately, instead of waiting a minute for the other row.
  await cluster.edges.stop();
  cluster.edges.start(0, 1, { otherWithinMs: 0 });
  cluster.edges.start(1, 0);
  const [letter] = await eventually('the dead letter', async () => {
    const found = await deadLetters(cluster);
    return found.length > 0 && found;
  });
  expect(letter).toMatchObject({
    key: 'one',
    sqlstate: '23505',
    message: expect.stringMatching(
      /"docs_slug_key": the row with key "two" exists here, and conflicts with the replicated row with key "one"$/,
    ),
  });
  // n1 gives its own row another slug. Then n1 can apply the row of n2, which is still waiting there.
  await cluster.query(0, `update docs set slug = 'other' where id = 'one'`);
  await cluster.edges.caughtUp();
  await eventually('it arrived', async () => (await ids(cluster, 0, 'docs')).includes('two'));
  await eventually(
    'the nodes agree',
    async () =>
      JSON.stringify(await cluster.state(0, 'docs')) === JSON.stringify(await cluster.state(1, 'docs')),
  );
});

test('a waiting row becomes a dead letter although later changes are parked all the time', async () => {
  await using cluster = await startCluster({ count: 2, collections: ['docs'], started: 'nodes' });
  await cluster.everywhere('alter table docs add slug text unique');
  cluster.edges.start(0, 1, { otherWithinMs: 500 });
  const users = [await cluster.session(1), await cluster.session(1)];
  let turn = 0;
  /** Parks a new change behind a lock, and only then releases the change before it. */
  const parkNext = async (): Promise<void> => {
    turn += 1;
    const insert = `insert into docs (id) values ('hot ${turn}')`;
    await users[turn % 2]!.query(`begin; ${insert}`);
    await cluster.query(0, insert);
    await cluster.edges.caughtUp();
    await users[(turn + 1) % 2]!.query('rollback');
  };
  await parkNext();
  await cluster.query(1, `insert into docs (id, slug) values ('two', 'same')`);
  await cluster.query(0, `insert into docs (id, slug) values ('one', 'same')`);
  await eventually('the row outwaits its time, because the earlier change might free the value', async () => {
    const sql = `select from pgquorum.parked where key = 'one' and at < now() - interval '2 seconds'`;
    return (await cluster.query(1, sql)).length > 0;
  });
  await eventually('the dead letter', async () => {
    await parkNext();
    return (await deadLetters(cluster)).length > 0;
  });
  expect(await deadLetters(cluster)).toMatchObject([{ key: 'one' }]);
});

test('a row whose foreign key waits for the parent arrives with it', async () => {
  await using cluster = await startCluster({ count: 2, collections: ['parents', 'docs'], started: 'nodes' });
  await cluster.everywhere('alter table docs add parent text references parents');
  cluster.edges.start(0, 1, { lanes: 1, batchSize: 1 });
  const held = await cluster.session(1);
  await held.query(`begin; insert into parents
    values ('p', '[9,9,9]')`); // the applier cannot insert the parent until this transaction ends
  await cluster.query(0, `insert into parents values ('p', '[1,2,3]')`);
  await cluster.query(0, `insert into docs (id, parent) values ('child', 'p')`);
  await cluster.edges.caughtUp();
  expect(await ids(cluster, 1, 'docs')).toEqual([]);
  await held.query('rollback');
  await unpaused(cluster);
  expect(await ids(cluster, 1, 'docs')).toEqual(['child']);
  expect(await deadLetters(cluster)).toEqual([]);
});

test('a row whose parent is kept from coming waits for as long as that takes', async () => {
  await using cluster = await startCluster({ count: 2, collections: ['parents', 'docs'], started: 'nodes' });
  await cluster.everywhere('alter table docs add parent text references parents');
  cluster.edges.start(0, 1, { otherWithinMs: 0 });
  await cluster.query(0, 'alter table parents add lang text');
  await cluster.query(0, `insert into parents (id) values ('p')`);
  await cluster.query(0, `insert into docs (id, parent) values ('child', 'p')`);
  await cluster.edges.caughtUp();
  const tries = async () =>
    (
      await cluster.query<{ tries: string }>(
        1,
        `select xmin::text as tries from pgquorum.pause where collection = 'parents'`,
      )
    )[0]!.tries;
  for (let round = 0; round < 3; round += 1) {
    const before = await tries();
    await eventually('it is tried again', async () => (await tries()) !== before);
  }
  expect(await parked(cluster)).toBe(2);
  await cluster.query(1, 'alter table parents add lang text');
  await unpaused(cluster);
  expect(await ids(cluster, 1, 'docs')).toEqual(['child']);
  expect(await deadLetters(cluster)).toEqual([]);
});

test('the time that a row waited before its collection went on does not count', async () => {
  await using cluster = await startCluster({ count: 2, collections: ['parents', 'docs'], started: 'nodes' });
  await cluster.everywhere('alter table docs add parent text references parents');
  cluster.edges.start(0, 1, { lanes: 1 });
  for (const table of ['parents', 'docs']) await cluster.query(0, `alter table ${table} add lang text`);
  await cluster.query(0, `insert into docs (id) values ('first')`);
  await cluster.query(0, `insert into parents (id) values ('p')`);
  await cluster.query(0, `insert into docs (id, parent) values ('child', 'p')`);
  await cluster.edges.caughtUp();
  await cluster.query(1, `update pgquorum.parked set at = at - interval '10 minutes'`);
  await cluster.query(1, 'begin; alter table parents add lang text; alter table docs add lang text; commit');
  await unpaused(cluster);
  expect(await ids(cluster, 1, 'docs')).toEqual(['child', 'first']);
  expect(await deadLetters(cluster)).toEqual([]);
});

test.each([false, true])(
  'rows that exchange unique values arrive, whichever lanes apply them (others refer to them: %s)',
  async (referred) => {
    await using cluster = await startCluster({ count: 2, collections: ['docs'], started: 'nodes' });
    await cluster.everywhere(
      `alter table docs add place int not null default 0, add turn int unique deferrable initially deferred;
        create unique index places on docs (place)`,
    );
    // With this foreign key, the applier must not delete a row and insert it again: the delete would cascade.
    if (referred)
      await cluster.everywhere(
        'create table marks (doc text references docs on delete cascade on update cascade)',
      );
    cluster.edges.startAll({ lanes: 3 });
    await cluster.query(
      0,
      `insert into docs (id, place, turn) select 'k' || i, i, i from generate_series(1, 300) i`,
    );
    await cluster.edges.caughtUp();
    if (referred) await cluster.query(1, 'insert into marks select id from docs');
    const agreed = async (): Promise<void> => {
      await cluster.edges.caughtUp();
      await unpaused(cluster);
      await expectAlike(cluster, 'docs');
      expect(await deadLetters(cluster)).toEqual([]);
      if (referred) expect(await cluster.query(1, 'select from marks')).toHaveLength(300);
    };
    await cluster.query(
      0,
      `begin; update docs set place = -1 where id = 'k1'; update docs set place = 1 where id = 'k2';
        update docs set place = 2 where id = 'k1'; commit`,
    );
    await agreed();
    await cluster.query(0, 'update docs set turn = turn + 1');
    await agreed();
    // Rotates the unique values of `place` among all rows.
    await cluster.query(
      0,
      'begin; update docs set place = -place; update docs set place = 1 - place % 300; commit',
    );
    await agreed();
  },
);
