/** Backups of attached tables and of sharded collections, backups that meet failures, and trial restores. */
import { existsSync, readdirSync, rmSync, writeFileSync } from 'node:fs';
import { join } from 'node:path';
import { expect, test } from '@jest/globals';
import { listArchive } from '#features/backup/archive/read.ts';
import { listBackups, readManifest } from '#features/backup/format/backups.ts';
import { manifestName, type Manifest } from '#features/backup/format/manifest.ts';
import type { BackupResult } from '#features/backup/take/backup-job.ts';
import { openTarget } from '#features/backup/targets/open.ts';
import type { ShardNumber } from '#core/model/versioning/version.ts';
import { testInstallation } from '#testing/template.pg.ts';
import { isLong } from '#testing/variables.ts';
import { eventually } from '#testing/wait.ts';
import { PgquorumClient } from '../../../libs/client/index.ts';
import { attachAll } from '../attach/attaching.ts';
import { failpointsOf } from '../../guarantees/failpoints/places.ts';
import { startCluster } from '../../harness/cluster.ts';
import { shardedCluster, createSharded } from '../../shards/sharded.ts';
import { moveOnce } from '../../shards/moving.ts';
import { Archiving } from './archiving.ts';
import { pgBin, plainDatabase, Taking } from './taking.ts';
import { insertOnPrimaries, isAccepted } from '../../support/sharded-sql.ts';

const application = `
  create schema "Shop";
  create type "Shop".mood as enum ('good', 'it''s $shared$');
  create function "Shop".is_short(t text) returns boolean language sql immutable return length(t) < 50;
  create domain "Shop".short as text check ("Shop".is_short(value));
  create function "Shop".touch() returns trigger language plpgsql as 'begin return new; end';
  create table "Shop".authors (id bigint generated always as identity primary key, mood "Shop".mood);
  create table "Shop"."Odd ""name" (
    shelf int, id serial, gone int, title "Shop".short unique, mood "Shop".mood default 'good', embedding halfvec(2),
    author bigint references "Shop".authors, loud text generated always as (upper(title)) stored,
    parent "Shop".short references "Shop"."Odd ""name" (title), primary key (shelf, id));
  alter table "Shop"."Odd ""name" drop gone;
  create index on "Shop"."Odd ""name" (lower(title));
  create trigger touch before update on "Shop"."Odd ""name" for each row execute function "Shop".touch();
  create view "Shop".titles as select title from "Shop"."Odd ""name";
  comment on column "Shop".authors.mood is 'Today.';
  grant select on "Shop".authors to public;
  insert into "Shop".authors (mood) values ('good'), ('it''s $shared$');
  insert into "Shop"."Odd ""name" (shelf, title, embedding, author, parent)
    values (1, 'ä', '[1,2]', 1, null), (1, 'b', null, 2, 'ä')`;

test.each([16, 18] as const)(
  'pg_restore restores attached tables of Postgres %d with their schema, types and sequences',
  async (major) => {
    await using cluster = await startCluster({ count: 1, major, started: 'nodes' });
    await cluster.query(0, application);
    await cluster.asSuper(0, 'create table public.secret (id serial)');
    await attachAll(cluster, 'authors', { table: '"Shop".authors' });
    const allow = { uniqueConstraints: true, triggers: ['touch'] };
    await attachAll(cluster, 'books', { table: '"Shop"."Odd ""name"', allow });
    const { folder } = await testInstallation(major);
    using taking = new Taking(cluster, { settings: { pgBin: folder! } });
    const { id, collections } = await taking.backUp();
    expect(collections.map(({ additions }) => additions)).toEqual([
      [expect.stringMatching(/^GRANT SELECT ON TABLE "Shop".authors TO PUBLIC/)],
      [expect.stringContaining('REFERENCES "Shop".authors')],
    ]);
    await using plain = await plainDatabase();
    for (const { dumps } of collections.toReversed()) await plain.restore(taking.folder, dumps[0]!);
    await plain.restore(taking.folder, collections[0]!.dumps[0]!, '--clean');
    for (const text of [
      'select t::text from "Shop"."Odd ""name" t union all select t::text from "Shop".authors t order by 1',
      `select indexdef from pg_indexes where schemaname = 'Shop' order by 1`,
      `select sequencename, last_value from pg_sequences where schemaname = 'Shop' order by 1`,
      `select tgname from pg_trigger where not tgisinternal and tgfoid::regproc::text !~ 'guard|bump'
       and tgrelid::regclass::text ~ 'Shop'`,
      `select col_description('"Shop".authors'::regclass, 2)`,
      `select conname from pg_constraint where contype = 'f' and conrelid = confrelid and conname ~ 'parent'`,
    ])
      expect(await plain.query(text)).toEqual(await cluster.query(0, text));
    expect(await plain.query(`select from pg_class where relname in ('secret', 'titles')`)).toEqual([]);
    if (major === 18) expect(await taking.verify(id, true)).toMatchObject({ state: 'done', error: null });
  },
);

test('a node that is behind or away gives a warning, and a table that is gone everywhere an error', async () => {
  await using cluster = await startCluster({ count: 2, collections: ['docs'], started: 'nodes' });
  await cluster.query(1, `insert into docs values ('k', '[1,2,3]')`);
  using taking = new Taking(cluster, { catchUpWithinMs: 0 });
  expect((await taking.backUp()).warnings).toEqual(['n1 had not applied the latest writes of n2']);

  const [first, second] = cluster.numbered;
  const away = { ...second!, address: { ...second!.address, url: 'postgres://nobody@127.0.0.1:1/none' } };
  using alone = new Taking({ name: cluster.name, numbered: [first!, away] });
  expect((await alone.backUp()).warnings).toEqual([expect.stringMatching(/^n2 was down/)]);

  await cluster.query(0, 'alter table docs rename to aside');
  expect(await taking.backUp()).toMatchObject({ nodes: [{ name: 'n2' }], collections: [{ rows: 1 }] });
  expect((await alone.finish(await alone.start())).error?.code).toBe('table_changed');
  expect((await alone.finish(await alone.start({ collections: ['no'] }))).error?.code).toBe(
    'collection_not_found',
  );
});

test('a trial restore finds a backup whose rows, versions or conflicts are not what the manifest says', async () => {
  await using cluster = await startCluster({ count: 2, started: 'nodes' });
  await cluster.create('docs', { partitioning: { type: 'range', splitPoints: ['k'] }, shards: 2 });
  await cluster.everywhere(`insert into docs values ('both', '[1,2,3]')`);
  await cluster.query(
    0,
    `insert into docs values ('z', null), ('gone', null); delete from docs where id = 'gone'`,
  );
  cluster.edges.startAll();
  await cluster.edges.applied();
  using taking = new Taking(cluster);
  const manifest = await taking.backUp();
  expect(manifest.collections[0]!.dumps).toMatchObject([{ openConflicts: 1, versions: { rows: 3 } }]);
  expect(await taking.verify(manifest.id, true)).toMatchObject({
    result: { restored: [{ name: 'docs', rows: 2 }] },
  });

  const [dump] = manifest.collections[0]!.dumps;
  dump!.rows.digest += 1;
  dump!.versions.digest += 1;
  dump!.openConflicts += 1;
  writeFileSync(join(taking.folder, manifestName(manifest.id)), JSON.stringify(manifest));
  expect((await taking.verify(manifest.id, true)).error).toEqual({
    code: 'backup_damaged',
    detail: expect.stringMatching(/docs.*rows.*versions.*open conflicts/),
  });
});

test('a collection held in parts is backed up whole while its shards move and everybody writes', async () => {
  using place = new Taking({ name: '', numbered: [] });
  const env = { PGQUORUM_BACKUP_TARGET: place.folder, PGQUORUM_PG_BIN: pgBin };
  await using cluster = await shardedCluster({ count: 3, env });
  const client = new PgquorumClient({ url: `http://127.0.0.1:${cluster.gateway.gateway.httpPort}` });
  await createSharded(cluster, 'parts', { shards: 3, replicationFactor: 1 });
  await insertOnPrimaries(cluster, 'parts', 300);
  let isBusy = true;
  const writers = new Set<number>();
  const writing = cluster.clients.map(async (user, at) => {
    for (let count = 0; isBusy; count++) {
      const sql = `select pg_sleep(0.03); insert into parts values ('w${at}-${count}', '[1,2,3]')`;
      if (await isAccepted(user.query(sql))) writers.add(at);
    }
  });
  await eventually('every node takes writes', () => writers.size === cluster.clients.length);
  let moves = 0;
  const moving = (async () => {
    for (; isBusy; moves++) {
      const [from, to] = moves % 2 === 0 ? ['n1', 'n2'] : ['n2', 'n1'];
      await moveOnce(cluster, { collection: 'parts', shard: 0 as ShardNumber, from, to });
    }
  })().finally(() => (isBusy = false));
  const manifests: Manifest[] = [];
  try {
    while (isBusy && (moves < (isLong ? 20 : 1) || manifests.length < 2)) {
      const { result } = await client.jobs.wait(await client.backups.create());
      manifests.push(await place.manifestOf({ state: 'done', error: null, result }));
    }
  } finally {
    isBusy = false;
    await Promise.all([moving, ...writing]);
  }
  await using plain = await plainDatabase();
  for (const { collections } of manifests.slice(0, 4)) {
    const keys = new Set<string>();
    for (const dump of collections[0]!.dumps) {
      await plain.restore(place.folder, dump, '--clean', '--if-exists');
      for (const { id } of await plain.query<{ id: string }>(`select id from parts where id like 'k%'`))
        keys.add(id);
    }
    expect(keys.size).toBe(300);
    expect(new Set(collections[0]!.dumps.flatMap(({ shards }) => shards))).toEqual(new Set([0, 1, 2]));
  }
  expect((await client.backups.list()).items.map(({ id }) => id)).toEqual(
    manifests.map(({ id }) => id).toReversed(),
  );
  await client.jobs.wait(await client.backups.verify(manifests[1]!.id, { restore: true }));
});

test('the nodes of a small collection are dumped at the same time, and listed in their order', async () => {
  await using cluster = await startCluster({ count: 2, started: 'nodes' });
  await cluster.create('parts', { shards: 2, replicationFactor: 1 });
  // Nothing replicates here, so the backup need not wait for that.
  using taking = new Taking(cluster, { catchUpWithinMs: 1 });
  const session = await cluster.session(0);
  await session.query('begin; lock pgquorum.unfolded');
  const running = taking.backUp({ collections: ['parts'] });
  await eventually('n2 is dumped while the dump of n1 waits', () =>
    readdirSync(taking.folder, { recursive: true, encoding: 'utf8' }).some((name) =>
      name.endsWith('n2/toc.dat'),
    ),
  );
  await session.query('commit');
  expect((await running).collections[0]!.dumps.map(({ node }) => node)).toEqual(['n1', 'n2']);
});

test('no backup is made while all replicas of a shard are away', async () => {
  await using cluster = await startCluster({ count: 2, started: 'nodes' });
  await cluster.create('parts', { shards: 2, replicationFactor: 1 });
  using taking = new Taking({ name: cluster.name, numbered: cluster.numbered.slice(0, 1) });
  const id = await taking.start();
  // A failed attempt must not count as progress. Otherwise `failures` would not grow, and the job would never give up.
  const failed = await eventually('it has failed twice', async () => {
    const job = await taking.run(id);
    return job.failures === 2 ? job : null;
  });
  expect(failed.error).toEqual({
    code: 'replicas_unavailable',
    detail: expect.stringContaining('shard 1 of collection parts'),
  });
  expect(readdirSync(taking.folder)).toEqual([]);
});

test('a backup whose replicator is killed leaves nothing that looks like one, and begins again', async () => {
  using place = new Taking({ name: '', numbered: [] });
  await using cluster = await startCluster({
    count: 1,
    collections: ['docs'],
    children: 'replicators',
    started: 'nodes',
    env: { PGQUORUM_BACKUP_TARGET: place.folder, PGQUORUM_PG_BIN: pgBin },
  });
  await cluster.query(0, `insert into docs (id) select 'k' || i from generate_series(1, 200) i`);
  using taking = new Taking(cluster);
  const id = await taking.start({ target: place.folder });
  const replicator = cluster.replicators[0]!;
  for (const point of failpointsOf('backup')) {
    await replicator.dies(point);
    const { backups } = await listBackups(await place.target());
    expect([point, backups.length]).toEqual([point, point === 'backup-manifest-written' ? 1 : 0]);
    expect(readdirSync(place.folder)).toHaveLength(1);
  }
  await replicator.start();
  const done = await eventually('the job has ended', async () => {
    const job = await taking.job(id);
    return job.state === 'running' || job.state === 'waiting' ? null : job;
  });
  const manifest = await place.manifestOf(done);
  expect(readdirSync(place.folder)).toEqual([manifest.id]);
  expect(manifest.files.filter(({ name }) => !existsSync(join(place.folder, name)))).toEqual([]);
  expect(manifest.collections).toMatchObject([{ rows: 200 }]);
});

test('verify says how far the archive of a backup reaches, and finds a gap in it', async () => {
  await using archiving = await Archiving.open();
  const { folder, cluster } = archiving;
  using taking = new Taking(cluster, { settings: { backupAllowedTargets: [folder] } });
  const { result } = await taking.finish(
    await taking.start({ target: folder, archive: true, scheduled: true }),
  );
  const target = await openTarget(archiving.settings);
  const { id, nodes } = await readManifest(target, (result as BackupResult).id);
  archiving.start();
  const source = { target, backup: id, node: nodes[0]! };
  await eventually('the archive has three files', async () => (await listArchive(source)).length >= 3);
  await archiving.stop();
  const files = await listArchive(source);
  expect((await taking.verify(id, false, folder)).result).toMatchObject({
    files: 7 + files.length,
    archivedUntil: new Date(files.at(-1)!.timeMs).toISOString(),
  });
  rmSync(join(folder, files[1]!.name));
  expect((await taking.verify(id, false, folder)).error).toEqual({
    code: 'backup_file_missing',
    detail: expect.stringContaining('the archive has a gap'),
  });
});
