/**
 * A problem with the table of one collection affects only this collection. The stream continues, and the missed changes
 * of the collection are copied.
 */
import { afterAll, beforeAll, expect, test } from '@jest/globals';
import { reconcilePublication } from '#core/changelog/wal/publication.pg.ts';
import { loadSettings } from '#testing/settings.ts';
import { eventually } from '#testing/wait.ts';
import { startCluster, type Cluster } from '../harness/cluster.ts';
import { Nodes } from '#core/nodes/nodes.pg.ts';
import { StatusBoard } from '#core/health/status.pg.ts';

let cluster: Cluster;
let written = 0;

beforeAll(async () => {
  cluster = await startCluster({ count: 2, collections: ['docs', 'other', 'third'], started: 'nodes' });
  cluster.edges.start(0, 1);
  cluster.edges.startCopier(0, 1);
});

afterAll(() => cluster[Symbol.asyncDispose]());

const arrived = (table: string, id: string): Promise<true> =>
  eventually(`${id} of ${table} is there`, async () => {
    const rows = await cluster.query(1, `select from ${table} where id = $1`, [id]);
    return rows.length === 1;
  });

/** Checks that a write to another collection arrives, that no edge has failed, and that no position was lost. */
async function othersFlow(): Promise<void> {
  const id = `o${(written += 1)}`;
  await cluster.query(0, 'insert into other (id) values ($1)', [id]);
  await arrived('other', id);
  expect(cluster.edges.running.flatMap(({ failures }) => failures)).toEqual([]);
  expect(await cluster.query(1, 'select state, synced::int from pgquorum.source where origin = 1')).toEqual([
    { state: 'ready', synced: 0 },
  ]);
}

const paused = () => cluster.query(1, 'select collection, missed, reason from pgquorum.pause');
const goesOn = () => eventually('nothing is paused', async () => (await paused()).length === 0);

test('a value that cannot be sent pauses its collection until it is gone, with the remedy in the status', async () => {
  await cluster.query(0, 'alter table docs add acl aclitem');
  await cluster.query(0, `insert into docs (id, acl) values ('a', makeaclitem(10, 10, 'SELECT', false))`);
  const remedy = /column acl of public.docs has the type aclitem.*drop the column/;
  await eventually('it is paused', async () => (await paused()).length > 0);
  expect(await paused()).toEqual([
    { collection: 'docs', missed: true, reason: expect.stringMatching(remedy) },
  ]);
  await othersFlow();
  const nodes = new Nodes(cluster.numbered, { poolMax: 1, application: 'test' });
  try {
    const { edges } = await new StatusBoard(nodes, loadSettings({})).read();
    expect(edges.find(({ to }) => to === cluster.numbered[1]!.name)!.problem).toMatch(
      /^collection docs is paused: .*column acl .* drop the column/,
    );
  } finally {
    await nodes.close();
  }
  await cluster.query(0, `alter table docs drop acl; insert into docs (id) values ('b')`);
  await arrived('docs', 'a');
  await arrived('docs', 'b');
  await goesOn();
  const reported = await cluster.query<{ body: object }>(
    1,
    `select body from pgquorum.event where type = 'pause' order by xid, arrival`,
  );
  const about = { collection: 'docs', from: 1, to: 2, reason: expect.stringMatching(remedy) };
  expect(reported.at(0)?.body).toMatchObject({ ...about, happened: 'paused' });
  expect(reported.at(-1)?.body).toMatchObject({ ...about, happened: 'ended' });
});

test('a key whose type changes everywhere pauses nothing: statements are prepared again', async () => {
  await cluster.everywhere('alter table docs alter column id type varchar(90)');
  await cluster.query(0, `insert into docs (id) values ('varchar')`);
  await arrived('docs', 'varchar');
  const lines = cluster.edges.running.flatMap((edge) => edge.lines);
  expect(lines.filter(({ msg }) => msg.startsWith('collection paused'))).toEqual([]);
  await othersFlow();
});

test('a losing row that went behind the triggers ends nothing, where a later write has seen it', async () => {
  const update = (place: number, by: string) =>
    cluster.query(place, `update docs set metadata = $1 where id = 'b'`, [JSON.stringify({ by })]);
  await cluster.edges.stop();
  await update(1, 'loser');
  await update(0, 'concurrent');
  cluster.edges.start(1, 0);
  await cluster.edges.caughtUp();
  await cluster.edges.stop();
  await update(0, 'later');
  const behind = await cluster.session(1);
  await behind.query(`set pgquorum.apply = 'on'; delete from docs where id = 'b'`);
  // n2 applies both writes of n1 in one transaction.
  cluster.edges.start(0, 1, { lanes: 1, syncIntervalMs: 500 });
  cluster.edges.startCopier(0, 1);
  await eventually('the later write is there', async () => {
    const rows = await cluster.query(1, `select from docs where id = 'b' and metadata ->> 'by' = 'later'`);
    return rows.length === 1;
  });
  await othersFlow();
});

test('a table that was taken out of the publication is put back, and what it missed is copied', async () => {
  await cluster.query(0, 'alter publication pgquorum drop table docs');
  await cluster.query(0, `insert into docs (id) values ('unpublished')`);
  const origin = await cluster.session(0);
  expect(await reconcilePublication(origin)).toEqual(['docs']);
  await arrived('docs', 'unpublished');
  // Missed changes are also copied if a user has removed the tables from the publication and added them again.
  await cluster.query(0, 'alter publication pgquorum drop table docs, pgquorum.version_docs');
  await cluster.query(0, `delete from docs where id = 'a'`);
  await cluster.query(0, 'alter publication pgquorum add table docs, pgquorum.version_docs');
  expect(await reconcilePublication(origin)).toEqual(['docs']);
  expect(await reconcilePublication(origin)).toEqual([]);
  await eventually('the deletion is there', async () => {
    const rows = await cluster.query(1, `select from docs where id = 'a'`);
    return rows.length === 0;
  });
  await goesOn();
  await othersFlow();
});

test('a renamed or dropped table stops no other one, and a renamed one continues under its old name', async () => {
  await cluster.edges.stop();
  await cluster.query(0, `insert into docs (id) values ('before')`);
  await cluster.query(0, `insert into third (id) values ('before')`);
  await cluster.query(0, 'alter table docs rename to moved');
  await cluster.query(0, 'drop table third');
  cluster.edges.start(0, 1);
  cluster.edges.startCopier(0, 1);
  await othersFlow();
  const origin = await cluster.session(0);
  expect(await reconcilePublication(origin)).toEqual([]);
  await cluster.query(0, 'alter table moved rename to docs');
  await cluster.query(0, `insert into docs (id) values ('after')`);
  await arrived('docs', 'before');
  await arrived('docs', 'after');
  await othersFlow();
});

test('a value that Postgres can send and no program can read is told from others', async () => {
  const sent = (mebibytes: number) =>
    cluster.query(
      0,
      `select octet_length(pgquorum.sendable(convert_to(repeat(repeat('x', 1024), $1 * 1024), 'UTF8')))
        as bytes`,
      [mebibytes],
    );
  expect(await sent(1)).toEqual([{ bytes: 1024 * 1024 }]);
  await expect(sent(385)).rejects.toMatchObject({ code: '54000' });
});

test('a row that the server can not decode is passed, and pauses its collection alone until it is gone', async () => {
  await cluster.edges.stop();
  await cluster.replicator.start();
  await cluster.asSuper(
    0,
    `create type odd;
       create function odd_in(cstring) returns odd language internal strict as 'textin';
       create function odd_out(odd) returns cstring language internal strict as 'shell_out';
       create type odd (input = odd_in, output = odd_out, like = text)`,
  );
  await cluster.query(0, `alter table docs add value odd`);
  await cluster.query(0, `insert into docs (id, value) values ('undecodable', 'x')`);
  await cluster.query(0, `insert into other (id) values ('beyond')`);
  await arrived('other', 'beyond');
  const isPaused = async () => (await paused()).some(({ collection }) => collection === 'docs');
  await eventually('its collection is paused', isPaused);
  await cluster.query(0, `insert into other (id) values ('still')`);
  await arrived('other', 'still');
  await cluster.query(0, `alter table docs drop value`);
  await arrived('docs', 'undecodable');
  await eventually('it is no longer', async () => !(await isPaused()));
});
