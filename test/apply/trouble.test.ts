/** Changes that cannot be applied. Either their collection waits or they are parked, and other changes continue. */
import { expect, test } from '@jest/globals';
import { changeCodec } from '#core/changelog/encoding/codec.ts';
import { eventually } from '#testing/wait.ts';
import { startCluster } from '../harness/cluster.ts';
import { deadLetters, expectAlike, ids, parked, pauses, unpaused } from './set-aside.ts';
import { dropCollection } from '#core/ddl/create/change.pg.ts';

test('a column that the target lacks pauses only that collection, which resumes without loss', async () => {
  await using cluster = await startCluster({
    count: 2,
    collections: ['drifting', 'steady'],
    started: 'nodes',
  });
  cluster.edges.startAll();
  await cluster.query(0, `alter table drifting add lang text`);
  await cluster.query(
    0,
    `insert into drifting values ('a', '[1,2,3]', '{}', 'en'), ('b', '[1,2,3]', '{}', 'de')`,
  );
  await cluster.query(0, `insert into steady values ('a', '[1,2,3]')`);
  await cluster.edges.caughtUp();
  expect(await pauses(cluster)).toEqual([
    {
      collection: 'drifting',
      code: 'schema_drift',
      sqlstate: null,
      reason: expect.stringContaining('has no column lang on this node'),
    },
  ]);
  expect(await ids(cluster, 1, 'steady')).toEqual(['a']);
  await cluster.query(0, `update drifting set lang = 'fr' where id = 'a'; `);
  await cluster.query(0, `delete from drifting where id = 'b'`);
  await cluster.query(0, `insert into steady values ('b', '[1,2,3]')`);
  await cluster.edges.caughtUp();
  expect(await ids(cluster, 1, 'steady')).toEqual(['a', 'b']);
  expect(await ids(cluster, 1, 'drifting')).toEqual([]);
  expect(await parked(cluster)).toBe(4);
  // The other direction never stopped.
  await cluster.query(1, `insert into steady values ('c', '[1,2,3]')`);
  // The parked changes survive a restart of the replicator.
  await cluster.edges.stop();
  cluster.edges.startAll();
  await cluster.query(0, `insert into drifting values ('c', '[1,2,3]', '{}', 'en')`);
  await cluster.edges.caughtUp();
  expect(await parked(cluster)).toBe(5);
  await cluster.query(1, 'alter table drifting add lang text');
  await unpaused(cluster);
  await cluster.query(0, `insert into drifting values ('d', '[1,2,3]', '{}', 'it')`);
  await cluster.edges.caughtUp();
  await expectAlike(cluster, 'drifting');
  expect(await ids(cluster, 1, 'drifting')).toEqual(['a', 'c', 'd']);
  expect(await pauses(cluster)).toEqual([]);
});

test('a missing label, a narrower type or a domain check pauses the collection until the node has it', async () => {
  await using cluster = await startCluster({
    count: 2,
    collections: ['labels', 'texts', 'checks'],
    started: 'nodes',
  });
  await cluster.everywhere(`create type mood as enum ('ok');
    create domain small as int constraint small check (value < 10);
    alter table labels add value mood; alter table texts add value varchar(3); alter table checks add value small`);
  cluster.edges.startAll();
  const wider = [
    `alter type mood add value 'bad'`,
    'alter table texts alter value type varchar(30)',
    'alter domain small drop constraint small',
  ];
  for (const statement of wider) await cluster.query(0, statement);
  await cluster.query(0, `insert into labels (id, value) values ('a', 'bad'), ('b', 'ok')`);
  await cluster.query(0, `insert into texts (id, value) values ('a', 'longer'), ('b', 'ok')`);
  await cluster.query(0, `insert into checks (id, value) values ('a', 100), ('b', 1)`);
  await cluster.edges.caughtUp();
  expect((await pauses(cluster)).map(({ collection }) => collection).toSorted()).toEqual([
    'checks',
    'labels',
    'texts',
  ]);
  for (const statement of wider) await cluster.query(1, statement);
  await unpaused(cluster);
  for (const collection of ['labels', 'texts', 'checks']) {
    await expectAlike(cluster, collection);
    expect(await ids(cluster, 1, collection)).toEqual(['a', 'b']);
  }
  expect(await deadLetters(cluster)).toEqual([]);
});

test('a collection that takes the name of a paused one is not paused', async () => {
  await using cluster = await startCluster({ count: 2, collections: ['docs'], started: 'nodes' });
  let aside = 0;
  const { failures } = cluster.edges.start(0, 1, { lanes: 1, onSetAside: () => void (aside += 1) });
  await cluster.query(0, 'alter table docs add lang text');
  await cluster.query(0, `insert into docs (id) values ('old')`);
  await eventually('it is paused', async () => (await pauses(cluster)).length === 1);
  await dropCollection({ nodes: cluster.numbered.map((node) => node.address), name: 'docs' });
  await cluster.create('docs');
  let written = 0;
  await eventually('its changes are applied when they come', async () => {
    const before = aside;
    await cluster.query(0, `insert into docs (id) values ($1)`, [`new${(written += 1)}`]);
    await cluster.edges.caughtUp();
    return aside === before;
  });
  await unpaused(cluster);
  await expectAlike(cluster, 'docs');
  expect(failures).toEqual([]);
});

test('a column of another type on the target pauses its collection until it is the same', async () => {
  await using cluster = await startCluster({ count: 2, collections: ['docs'], started: 'nodes' });
  cluster.edges.startAll();
  await cluster.query(0, 'alter table docs add n bigint');
  await cluster.query(1, 'alter table docs add n integer');
  await cluster.query(0, `insert into docs (id, n) values ('a', 5000000000)`);
  await cluster.edges.caughtUp();
  expect(await pauses(cluster)).toMatchObject([
    {
      code: 'schema_drift',
      reason: expect.stringMatching(/column n of public.docs is int4 on this node, but int8 on the origin/),
    },
  ]);
  await cluster.query(1, 'alter table docs alter n type bigint');
  await unpaused(cluster);
  await expectAlike(cluster, 'docs');
});

test('a row that the target refuses becomes a dead letter with its payload, and the stream goes on', async () => {
  await using cluster = await startCluster({ count: 2, collections: ['docs', 'others'], started: 'nodes' });
  cluster.edges.startAll();
  await cluster.query(1, `alter table docs add constraint small check ((metadata ->> 'n')::int < 10)`);
  await cluster.query(
    0,
    `insert into docs values ('a', '[1,2,3]', '{"n":1}'), ('poison', '[4,5,6]', '{"n":11}'),
      ('z', '[1,2,3]', '{"n":2}')`,
  );
  await cluster.query(0, `insert into docs values ('later', '[1,2,3]', '{"n":3}')`);
  await cluster.query(0, `insert into others values ('a', '[1,2,3]')`);
  await cluster.edges.caughtUp();
  expect(await ids(cluster, 1, 'docs')).toEqual(['a', 'later', 'z']);
  expect(await ids(cluster, 1, 'others')).toEqual(['a']);
  expect(await pauses(cluster)).toEqual([]);
  const [letter, ...more] = await deadLetters(cluster);
  expect(more).toEqual([]);
  expect(letter).toMatchObject({
    collection: 'docs',
    key: 'poison',
    sqlstate: '23514',
    message: expect.stringContaining('small'),
  });
  expect(BigInt(letter!.position)).toBeGreaterThan(0n);
  const { change } = changeCodec().decode(letter!.payload, 'application/protobuf');
  expect(change).toMatchObject({ kind: 'write', key: ['poison'], version: { dot: { origin: 1 } } });
  // A later version of the key that fulfills the constraint is applied.
  await cluster.query(0, `update docs set metadata = '{"n":4}' where id = 'poison'`);
  await cluster.edges.caughtUp();
  await expectAlike(cluster, 'docs');
});

test('permission lost on the target pauses the collection, and it goes on when it is back', async () => {
  await using cluster = await startCluster({ count: 2, collections: ['docs', 'others'], started: 'nodes' });
  cluster.edges.startAll();
  await cluster.asSuper(1, `alter table docs owner to postgres; revoke all on docs from pgquorum`);
  await cluster.query(0, `insert into docs values ('a', '[1,2,3]')`);
  await cluster.query(0, `insert into others values ('a', '[1,2,3]')`);
  await cluster.edges.caughtUp();
  expect(await pauses(cluster)).toMatchObject([{ collection: 'docs', sqlstate: '42501' }]);
  expect(await ids(cluster, 1, 'others')).toEqual(['a']);
  await cluster.asSuper(1, `alter table docs owner to pgquorum`);
  await unpaused(cluster);
  await expectAlike(cluster, 'docs');
});

test('a trigger that writes another collection during replication pauses its own, with the remedy', async () => {
  await using cluster = await startCluster({ count: 2, collections: ['docs', 'audit'], started: 'nodes' });
  await cluster.everywhere(`create function tell() returns trigger language plpgsql as
    $$ begin insert into audit (id) values (tg_op || new.id || gen_random_uuid()); return null; end $$;
    create trigger tell after insert on docs for each row execute function tell()`);
  cluster.edges.startAll();
  await cluster.query(0, `insert into docs (id) values ('a')`);
  await cluster.edges.caughtUp();
  expect(await pauses(cluster)).toMatchObject([
    {
      collection: 'docs',
      code: 'schema_drift',
      reason: expect.stringMatching(/writes rows of collection audit.*pgquorum\.apply/),
    },
  ]);
  await cluster.everywhere(`drop trigger tell on docs;
    create trigger tell after insert on docs for each row
    when (current_setting('pgquorum.apply', true) is distinct from 'on') execute function tell()`);
  await unpaused(cluster);
  await cluster.query(1, `insert into docs (id) values ('b')`);
  await cluster.edges.caughtUp();
  for (const collection of ['docs', 'audit']) {
    await expectAlike(cluster, collection);
    expect(await ids(cluster, 1, collection)).toHaveLength(2);
  }
});

test('a collection that was never written is no earlier one: the first write of its successor counts', async () => {
  await using cluster = await startCluster({ count: 2, collections: ['docs'], started: 'nodes' });
  await dropCollection({ nodes: cluster.numbered.map((node) => node.address), name: 'docs' });
  await cluster.create('docs');
  cluster.edges.startAll();
  await cluster.query(0, `insert into docs values ('first', '[1,2,3]')`);
  await cluster.edges.caughtUp();
  expect(await ids(cluster, 1, 'docs')).toEqual(['first']);
});
