/** Restores of attached tables and of sharded collections, with nodes that are down, and from bad backups. */
import { createHash } from 'node:crypto';
import { readFileSync, writeFileSync } from 'node:fs';
import { join } from 'node:path';
import { expect, test } from '@jest/globals';
import { readManifest } from '#features/backup/format/backups.ts';
import { manifestName } from '#features/backup/format/manifest.ts';
import { readToc, writeToc } from '#core/postgres/dump-toc.ts';
import { restore } from '#features/backup/restore/restore.pg.ts';
import { openTarget } from '#features/backup/targets/open.ts';
import { newestTopology } from '#core/topology/control/store.pg.ts';
import { PgquorumError } from '#core/platform/errors/error.ts';
import { dropCollection } from '#core/ddl/create/change.pg.ts';
import { withConnection } from '#core/postgres/connect.pg.ts';
import { reconcileNode } from '#core/ddl/reconcile-node.pg.ts';
import { listeningLogger } from '#testing/logger.ts';
import { eventually } from '#testing/wait.ts';
import { startCluster, type Cluster } from '../../harness/cluster.ts';
import { Archiving } from './archiving.ts';
import { attach, crdtRules, lines, restoreInto, withFields } from './restoring.ts';
import { Taking } from './taking.ts';
import { insertOnPrimaries, replicasSql } from '../../support/sharded-sql.ts';

const { logger } = listeningLogger();

const shopSql = `create schema shop; create type shop.mood as enum ('glad', 'sad');
  create function shop.stamp() returns trigger language plpgsql
    as $$ begin new.writes := new.writes + 1; return new; end $$;
  create table shop."Customer" (id bigint generated always as identity primary key, email text not null unique,
    moods shop.mood[], loud text generated always as (upper(email)) stored, number serial);
  create table shop.orders (id serial primary key, customer bigint not null references shop."Customer",
    place integer unique, note json, writes integer not null default 0 check (writes >= 0), embedding vector(3));
  create index orders_near on shop.orders using hnsw (embedding vector_l2_ops);
  create trigger stamp before insert or update on shop.orders for each row execute function shop.stamp();
  comment on table shop.orders is 'Orders'; grant select on shop.orders to public`;
const shopRows = async (cluster: Cluster, place = 0): Promise<string[]> => [
  ...(await lines(cluster, place, 'table shop."Customer"')),
  ...(await lines(cluster, place, 'table shop.orders')),
];
const shopShape = `select pg_get_constraintdef(oid) from pg_constraint where connamespace = 'shop'::regnamespace
  union all select indexdef from pg_indexes where schemaname = 'shop'
  union all select pg_get_triggerdef(oid) || tgenabled::text from pg_trigger where tgname = 'stamp'
  union all select obj_description('shop.orders'::regclass) || has_table_privilege('public', 'shop.orders', 'select')`;

test('attached tables come back with types, sequences and foreign keys, in a new cluster and their own', async () => {
  await using cluster = await startCluster({ count: 1, started: 'nodes' });
  using taking = new Taking(cluster);
  await cluster.query(0, shopSql);
  await attach(cluster, 'a_orders', 'shop.orders', ['stamp']);
  await attach(cluster, 'customers', 'shop."Customer"');
  await cluster.query(
    0,
    `insert into shop."Customer" (email, moods) select i || '@a', '{glad,sad}' from generate_series(1, 5) i;
     insert into shop.orders (customer, place, note) select i, i, '{"a":  1}' from generate_series(1, 5) i`,
  );
  await taking.backUp();
  const rows = await shopRows(cluster);
  const shape = await lines(cluster, 0, shopShape);

  await using two = await startCluster({ count: 2, started: 'nodes' });
  expect((await restoreInto(two, taking)).warnings).toEqual([]);
  two.edges.startAll();
  for (const place of [0, 1]) {
    expect(await shopRows(two, place)).toEqual(rows);
    expect(await lines(two, place, shopShape)).toEqual(shape);
  }
  for (const place of [0, 1])
    await two.query(
      place,
      `insert into shop."Customer" (email) select '${place}-' || i from generate_series(1, 3) i`,
    );
  await two.edges.applied();
  expect(await lines(two, 0, 'select count(*), count(distinct number) from shop."Customer"')).toEqual([
    '(11,11)',
  ]);

  await cluster.query(
    0,
    `delete from shop.orders where id = 1; delete from shop."Customer" where id = 1;
     insert into shop."Customer" (email) values ('1@a'); update shop.orders set customer = 6 where id = 2;
     update shop.orders set place = null where id = 3; update shop.orders set place = 3 where id = 4;
     update shop.orders set place = 4 where id = 3`,
  );
  await restoreInto(cluster, taking);
  expect(await shopRows(cluster)).toEqual(rows);
  expect(await lines(cluster, 0, shopShape)).toEqual(shape);

  await restoreInto(cluster, taking, { collections: ['a_orders'], as: 'old_orders' });
  expect(await lines(cluster, 0, 'table shop.old_orders')).toEqual(
    await lines(cluster, 0, 'table shop.orders'),
  );
  expect(
    await lines(cluster, 0, `select from pg_indexes where tablename = 'old_orders' and indexdef ~ 'hnsw'`),
  ).toHaveLength(1);

  await cluster.query(
    0,
    `insert into shop."Customer" (email) values ('new'); insert into shop.orders (customer)
    select id from shop."Customer" where email = 'new'`,
  );
  const before = await shopRows(cluster);
  await expect(restoreInto(cluster, taking, { collections: ['customers'] })).rejects.toMatchObject({
    code: 'restore_refused',
    detail: expect.stringContaining('orders_customer_fkey'),
  });
  expect(await shopRows(cluster)).toEqual(before);
});

const rightsSql = `select oid::regclass::text, relowner::regrole, relacl from pg_class
    where relnamespace = 'crm'::regnamespace and relkind in ('r', 'p', 'S')
  union all select attname, null, attacl from pg_attribute where attrelid = 'crm.lead'::regclass and attacl is not null
  union all select typname, typowner, typacl from pg_type where typname = 'stage'
  union all select nspname, nspowner, nspacl from pg_namespace where nspname = 'crm'`;

test('a table keeps its owner and its grants through an attach, and through a restore into a new cluster', async () => {
  await using cluster = await startCluster({ count: 2, started: 'nodes' });
  await using fresh = await startCluster({ count: 1, started: 'nodes' });
  using taking = new Taking(cluster);
  const owner = `owner_${cluster.name}`;
  const clerk = `clerk_${cluster.name}`;
  const prepare = `do $$ begin create role ${owner} role pgquorum; create role ${clerk};
    exception when duplicate_object then null; end $$`;
  await fresh.asSuper(0, prepare);
  for (const place of cluster.places)
    await cluster.asSuper(
      place,
      `${prepare}; create type stage as enum ('new'); alter type stage owner to ${owner}`,
    );
  await cluster.query(
    0,
    `create schema crm authorization ${owner}; set local role ${owner};
     create table crm.lead (id int primary key, number serial, stage stage) partition by hash (id);
     create table crm.lead_0 partition of crm.lead for values with (modulus 1, remainder 0);
     grant usage on schema crm to ${clerk}; grant usage on crm.lead_number_seq to ${clerk};
     grant select, update (stage) on crm.lead to ${clerk}; grant select on crm.lead_0 to ${clerk} with grant option`,
  );
  const rights = await lines(cluster, 0, rightsSql);
  expect(rights).toHaveLength(6);
  await attach(cluster, 'leads', 'crm.lead');
  expect(await lines(cluster, 1, rightsSql)).toEqual(rights);
  cluster.edges.startAll();
  await taking.backUp();
  expect((await restoreInto(fresh, taking)).warnings).toEqual([]);
  expect(await lines(fresh, 0, rightsSql)).toEqual(rights);

  // The schema exists here, and stays as it is. The owner is not granted to pgquorum's role.
  await using other = await startCluster({ count: 1, started: 'nodes' });
  await other.asSuper(
    0,
    `${prepare}; revoke ${owner} from pgquorum; create schema crm authorization pgquorum`,
  );
  const warnings = (await restoreInto(other, taking)).warnings.join('\n');
  expect(warnings).toContain(
    `alter TABLE crm.lead owner to "${owner}" (role ${owner} is not granted to role pgquorum)`,
  );
  expect(await lines(other, 0, rightsSql)).toContain('(crm,pgquorum,)');
});

test('a restore neither changes other tables nor converts values without saying so', async () => {
  await using cluster = await startCluster({ count: 1, started: 'nodes' });
  using taking = new Taking(cluster);
  await cluster.query(
    0,
    `create type mood as enum ('glad');
     create table authors (id integer primary key, code text unique, fee numeric, mood mood)`,
  );
  await attach(cluster, 'authors', 'public.authors');
  await cluster.query(0, `insert into authors values (1, 'a', 1.2345, 'glad')`);
  await taking.backUp();
  await cluster.query(
    0,
    `create table notes (author integer references authors on delete cascade,
       code text references authors (code) on update cascade);
     insert into authors values (2); update authors set code = 'b' where id = 1;
     insert into notes values (2, null), (2, null), (1, 'b')`,
  );
  const refuses = (detail: RegExp, dryRun = false) =>
    expect(restoreInto(cluster, taking, { dryRun })).rejects.toMatchObject({
      code: 'restore_refused',
      detail: expect.stringMatching(detail),
    });
  for (const dryRun of [true, false]) await refuses(/notes_author_fkey .* 2 rows of public.notes/, dryRun);
  await cluster.query(0, 'update notes set author = 1');
  await refuses(/notes_code_fkey .* 1 rows of public.notes/);
  await cluster.query(0, `update notes set code = null; alter type mood rename value 'glad' to 'happy'`);
  await refuses(/the column mood has now .* add the old one again/);
  await cluster.query(0, `alter type mood add value 'glad'`);
  await cluster.query(0, 'alter table authors alter fee type numeric(5, 1)');
  expect((await restoreInto(cluster, taking)).warnings).toEqual([
    expect.stringContaining('the column fee was numeric and is numeric(5,1) now'),
  ]);
  expect(await lines(cluster, 0, 'table authors')).toEqual(['(1,a,1.2,glad)']);
  expect(await lines(cluster, 0, 'table notes')).toHaveLength(3);
});

test('parts are joined, with writes that were on their way, and spread over the new nodes', async () => {
  await using cluster = await startCluster({ count: 3, started: 'nodes' });
  using taking = new Taking(cluster, { catchUpWithinMs: 0 });
  await cluster.create('parts', { shards: 3, replicationFactor: 2 });
  cluster.edges.startAll();
  await insertOnPrimaries(cluster, 'parts', 60, `'[1,1,1]'`);
  await cluster.edges.applied();
  await cluster.edges.stop();
  await cluster.query(1, `update parts set embedding = '[2,2,2]'`);
  await cluster.query(
    2,
    `update parts set embedding = '[3,3,3]' where id < 'k3'; delete from parts where id > 'k7'`,
  );
  await taking.backUp();
  cluster.edges.startAll();
  await cluster.edges.applied();
  const whole = async (of: Cluster): Promise<string[]> => {
    const held = `(select shard from pgquorum.shard_role where collection = 'parts' and role = 'replica')`;
    const select = `select v.id, v.hlc, v.origin, v.counter, v.deleted, coalesce(v.seen, v.clock), p.embedding,
        array(select (c.id, c.kind, c.loser_row) from pgquorum.conflict c where c.key = v.id and c.state = 'open'
          and c.collection = 'parts' order by c.id)
      from pgquorum.version_parts v left join parts p using (id) where v.shard in ${held}`;
    return [
      ...new Set((await Promise.all(of.numbered.map((_, place) => lines(of, place, select)))).flat()),
    ].toSorted();
  };
  const converged = await whole(cluster);
  expect(converged).toHaveLength(60);
  expect(converged.join()).toContain('update-update');

  await using singleNode = await startCluster({ count: 1, started: 'nodes' });
  expect((await restoreInto(singleNode, taking)).warnings).toContain(
    'parts keeps its replication factor, but each shard is on 1 of the nodes until more join',
  );
  expect(await whole(singleNode)).toEqual(converged);

  const held = `select id, embedding from parts join pgquorum.version_parts v using (id) join pgquorum.shard_role r
    on r.collection = 'parts' and r.shard = v.shard and r.role = 'replica'`;
  const rowsOn = () => Promise.all([0, 1, 2].map((place) => lines(cluster, place, held)));
  const rows = await rowsOn();
  await cluster.query(
    1,
    `delete from parts; insert into parts select id, '[1,1,1]' from generate_series(1, 9) i, concat('new', i) id
      where ${replicasSql('parts')} @> '{n2}'`,
  );
  await restoreInto(cluster, taking, { allowIncomplete: true });
  expect(await rowsOn()).toEqual(rows);

  // The collection is created again with another epoch, and the restored versions must match that epoch.
  await dropCollection({ nodes: cluster.addresses(), name: 'parts' });
  const { collections } = await restoreInto(cluster, taking);
  expect(collections).toMatchObject([{ how: 'created', rows: new Set(rows.flat()).size }]);
  expect(await whole(cluster)).toEqual(converged);
  const counts = await Promise.all(
    [0, 1, 2].map((place) => lines(cluster, place, 'table pgquorum.version_parts')),
  );
  expect(counts.flat()).toHaveLength(120);
  await cluster.query(0, `update parts set embedding = '[9,9,9]'`);
  await cluster.edges.applied();
  expect(await whole(cluster)).toHaveLength(60);
});

test('a node that is down converges, and its own write of a restored row is kept as a conflict', async () => {
  await using cluster = await startCluster({ count: 3, started: 'nodes' });
  using taking = new Taking(cluster);
  await cluster.create('docs', { conflicts: crdtRules });
  cluster.edges.startAll();
  await cluster.query(
    0,
    `insert into docs values ('a', '[1,1,1]'), ('b', '[1,1,1]'); select pgquorum.counter_add('docs', 'b', 'views', 3)`,
  );
  await taking.backUp();
  const rows = await lines(cluster, 0, withFields('docs'));
  await cluster.query(
    0,
    `update docs set embedding = '[2,2,2]' where id = 'a'; select pgquorum.counter_add('docs', 'b', 'views', 4)`,
  );
  await cluster.edges.applied();
  await cluster.edges.stop();
  await cluster.query(
    2,
    `update docs set embedding = '[3,3,3]' where id = 'a'; select pgquorum.counter_add('docs', 'b', 'views', 100)`,
  );
  cluster.edges.start(0, 1);
  cluster.edges.start(1, 0);
  const away = cluster.numbered[2]!;
  const nodes = cluster.numbered.with(2, {
    ...away,
    address: { ...away.address, url: 'postgres://nobody@127.0.0.1:1/none' },
  });

  const { warnings } = await restoreInto({ numbered: nodes }, taking);
  expect(warnings).toEqual([expect.stringContaining('node n3 cannot be reached')]);
  await restoreInto({ numbered: nodes }, taking, { as: 'before' });

  await cluster.edges.stop();
  await withConnection(cluster.addresses()[2]!, { application: 'a replicator' }, async (client) =>
    reconcileNode(client, await newestTopology(cluster.addresses()), {
      peers: cluster.addresses().slice(0, 2),
      logger,
    }),
  );
  cluster.edges.startAll();
  for (const origin of [0, 1]) cluster.edges.startCopier(origin, 2);
  await cluster.edges.applied();
  const [first, ...others] = await cluster.states('docs');
  expect(others).toEqual([first, first]);
  expect(await lines(cluster, 2, withFields('docs'))).toEqual(rows);
  expect(await lines(cluster, 0, `select key from pgquorum.conflict where state = 'open'`)).toEqual([
    '(a)',
    '(b)',
  ]);
  await eventually(
    'the copy has arrived',
    async () => (await lines(cluster, 2, withFields('before'))).join() === rows.join(),
  );
});

test('columns that have changed are reported, and the rest is restored', async () => {
  await using cluster = await startCluster({ count: 1, started: 'nodes' });
  using taking = new Taking(cluster);
  await cluster.create('docs');
  await cluster.query(
    0,
    `alter table docs add column gone text, add column size integer;
     insert into docs select id, '[1,1,1]', '{}', 'x', 1 from unnest(array['a', 'b', 'purged']) id;
     insert into docs values ('c', '[3,3,3]')`,
  );
  await taking.backUp();
  await cluster.query(
    0,
    `alter table docs drop column gone, alter column size type bigint, add column added text default 'default';
     update docs set size = 2, added = 'kept'; delete from docs where id = 'purged';
     delete from pgquorum.version_docs where deleted;
     update docs set embedding = '[2,2,2]' where id in ('b', 'c')`,
  );
  const { warnings } = await restoreInto(cluster, taking);
  expect(warnings.join('\n')).toMatch(/no column added.*\n.*column gone.*\n.*size was integer/);
  expect(
    await lines(
      cluster,
      0,
      'select id, size, added, embedding from docs join pgquorum.version_docs using (id)',
    ),
  ).toEqual([
    '(a,1,kept,"[1,1,1]")',
    '(b,1,kept,"[1,1,1]")',
    '(c,,kept,"[3,3,3]")',
    '(purged,1,default,"[1,1,1]")',
  ]);
});

test('a bad backup changes nothing, and its SQL has only the rights of pgquorum', async () => {
  await using cluster = await startCluster({
    count: 1,
    collections: ['a_live', 'b_dropped'],
    started: 'nodes',
  });
  using taking = new Taking(cluster);
  await cluster.query(0, `insert into a_live values ('k'); insert into b_dropped values ('k')`);
  const manifest = await taking.backUp();
  await cluster.query(0, 'delete from a_live');
  await dropCollection({ nodes: cluster.addresses(), name: 'b_dropped' });
  const refused = (request: object, code: string, detail: RegExp) =>
    expect(restoreInto(cluster, taking, request)).rejects.toMatchObject({
      code,
      detail: expect.stringMatching(detail),
    });
  const dump = manifest.collections[1]!.dumps[0]!;

  const versions = join(taking.folder, dump.versions.file);
  const good = readFileSync(versions);
  writeFileSync(versions, good.with(4, good[4]! ^ 1));
  await refused({}, 'backup_damaged', /another checksum/);
  writeFileSync(versions, good);
  await refused({ to: '2020-01-01T00:00:00Z' }, 'backup_not_found', /the earliest moment is/);
  await refused({ to: new Date().toISOString() }, 'restore_incomplete', /reaches only to/);
  await refused({ collections: ['other'] }, 'backup_not_found', /with other/);
  await refused({ as: 'two' }, 'invalid_request', /only one collection/);
  await cluster.query(0, 'create table b_dropped (mine text)');
  await refused({}, 'name_taken', /not a collection/);
  await cluster.query(0, 'drop table b_dropped');
  expect(await lines(cluster, 0, 'table a_live')).toEqual([]);

  const toc = readToc(readFileSync(join(taking.folder, dump.toc)));
  const attack = `RESET ROLE; COPY (SELECT) TO PROGRAM 'true';`;
  const bytes = writeToc({
    ...toc,
    entries: toc.entries.map((entry) =>
      entry.kind === 'TABLE' ? { ...entry, create: entry.create + attack } : entry,
    ),
  });
  const forged = {
    name: dump.toc,
    bytes: bytes.length,
    sha256: createHash('sha256').update(bytes).digest('hex'),
  };
  writeFileSync(join(taking.folder, dump.toc), bytes);
  const files = manifest.files.map((file) => (file.name === dump.toc ? forged : file));
  writeFileSync(join(taking.folder, manifestName(manifest.id)), JSON.stringify({ ...manifest, files }));
  await refused({ collections: ['b_dropped'] }, 'restore_refused', /permission denied/);
  expect(await lines(cluster, 0, `select to_regclass('b_dropped')`)).toEqual(['()']);
});

test('a restore that is cancelled while it loads leaves nothing', async () => {
  await using cluster = await startCluster({ count: 1, collections: ['docs'], started: 'nodes' });
  using taking = new Taking(cluster);
  await cluster.query(0, `insert into docs select 'k' || i from generate_series(1, 20000) i`);
  await taking.backUp();
  const report = ({ done, unit }: { done: number; unit: string }): Promise<void> =>
    unit === 'rows' && done > 0
      ? Promise.reject(new PgquorumError('job_cancelled', 'a test'))
      : Promise.resolve();
  const job = { id: 'a-job', checkpoint: null, report, reportLast: () => Promise.resolve() };
  const place = {
    target: await taking.target(),
    nodes: cluster.numbered,
    logger,
    signal: new AbortController().signal,
    job,
  };
  await expect(restore({ as: 'copy' }, place)).rejects.toMatchObject({ code: 'job_cancelled' });
  expect(await lines(cluster, 0, `select from pg_class where relname in ('copy', 'version_copy')`)).toEqual(
    [],
  );
});

test('a moment has the transactions before it, also rows that a constraint of the snapshot forbids', async () => {
  await using archiving = await Archiving.open();
  const { cluster, folder } = archiving;
  using taking = new Taking(cluster, { settings: { backupAllowedTargets: [folder] } });
  const from = { target: () => openTarget(archiving.settings) };
  await archiving.query(`create type mood as enum ('glad'); alter table docs add column mood mood,
    add column size integer not null constraint small check (size < 10) constraint single unique,
    add constraint named check (id <> '')`);
  archiving.start();
  const { result } = await taking.finish(await taking.start({ target: folder, archive: true }));
  const { id: backup, nodes } = await readManifest(await from.target(), (result as { id: string }).id);
  await archiving.query(`alter type mood add value 'sad'`);
  expect(await archiving.untilBackupNeeded()).toContain('docs');
  await archiving.query(
    `alter table docs drop constraint small, drop constraint single, alter size drop not null`,
  );
  const request = '0000000a-0000-8000-8000-000000000000';
  await archiving.query(`set local pgquorum.request = '${request}';
    insert into docs (id, size) values ('a', 11), ('b', 11); insert into docs (id) values ('c')`);
  const state = await cluster.state(0, 'docs');
  const timeMs = Math.ceil((await archiving.moment()).timeMs);
  await eventually('the moment is over', () => Date.now() > timeMs);
  await archiving.query(`delete from docs where id = 'a'; update docs set size = 1`);
  await archiving.untilReached(
    { target: await from.target(), backup, node: nodes[0]!, schema: '' },
    await archiving.moment(),
  );

  const { warnings, reached } = await restoreInto(cluster, from, {
    to: new Date(timeMs).toISOString(),
    as: 'copy',
  });
  expect(Date.parse(reached)).toBeLessThanOrEqual(timeMs);
  expect(await cluster.state(0, 'copy')).toEqual(state);
  expect(warnings).toEqual([expect.stringContaining('small'), expect.stringContaining('size set not null')]);
  expect(
    await lines(
      cluster,
      0,
      `select conname from pg_constraint where conrelid = 'copy'::regclass and contype = 'c'`,
    ),
  ).toEqual(['(named)']);
  expect(await lines(cluster, 0, `select key from pgquorum.request where collection = 'copy'`)).toEqual([
    '(a)',
    '(b)',
    '(c)',
  ]);

  await restoreInto(cluster, from, { to: 'snapshot', as: 'first' });
  expect(await lines(cluster, 0, 'table first')).toEqual([]);
  const newest = await lines(cluster, 0, 'table docs');
  await dropCollection({ nodes: cluster.addresses(), name: 'docs' });
  expect((await restoreInto(cluster, from, { collections: ['docs'] })).warnings).toEqual([
    expect.stringContaining('single UNIQUE'),
  ]);
  expect(await lines(cluster, 0, 'table docs')).toEqual(newest);
});
