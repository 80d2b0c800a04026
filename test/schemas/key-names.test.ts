/** Key columns that are named like columns of the version table. The tests share a cluster, and run in order. */
import { mkdtempSync, rmSync } from 'node:fs';
import { tmpdir } from 'node:os';
import { join } from 'node:path';
import { afterAll, beforeAll, expect, test } from '@jest/globals';
import { versionKeyName } from '#core/tables/key-sql.ts';
import { renewTriggers } from '#core/tables/renew-triggers.pg.ts';
import { uninstall } from '#features/attach/uninstall/uninstall.pg.ts';
import { withClient } from '#local-cluster/database.pg.ts';
import { eventually, longWait } from '#testing/wait.ts';
import { archivedKeys, scheduleOn } from '../features/backup/scheduling.ts';
import type { Cluster } from '../harness/cluster.ts';
import { asApp, atOnce, quietly, rowsConverged, schemasConverged, startApplication } from './application.ts';
import { checksOf } from './table-checks.ts';

let cluster: Cluster;
const folder = mkdtempSync(join(tmpdir(), 'pgquorum-key-names-'));
beforeAll(async () => {
  const env = {
    PGQUORUM_BACKUP_TARGET: folder,
    PGQUORUM_ARCHIVE_INTERVAL_MS: '500',
    PGQUORUM_FAILURE_TIMEOUT_MS: '60000',
  };
  cluster = await startApplication({ count: 2, spare: 1, env });
});
afterAll(async () => {
  await cluster[Symbol.asyncDispose]();
  rmSync(folder, { recursive: true });
});

const { job, textsOf, equal, whileStopped, known } = checksOf(() => cluster);

/** Sends a request, expects status 200, and returns the body. */
async function ok<T = unknown>(method: string, path: string, body?: object): Promise<T> {
  const answer = await cluster.gateway.send(method, path, { body });
  expect(answer).toMatchObject({ status: 200 });
  return answer.body as T;
}

const openConflicts = (collection: string, count: number) =>
  eventually(`each node has ${count} open conflicts of ${collection}`, async () => {
    const found = await cluster.everywhere<{ id: string; key: string }>(
      `select id, key from pgquorum.conflict where collection = $1 and state = 'open' order by key`,
      [collection],
    );
    return found.every(({ length }) => length === count) && found[0]!;
  });

const payload = `embedding vector(2), metadata jsonb not null default '{}'`;
const tables = { route: 'route', tally: 'tally', era: 'era', board: 'own.board', wide: 'own.wide' };
const everything = () => Promise.all(Object.entries(tables).map(([name, table]) => equal(name, table)));

test('a migration creates such tables, and every kind of statement is replicated', async () => {
  await asApp(
    cluster,
    0,
    `create table route (origin text, epoch int, ${payload}, code int unique, primary key (origin, epoch));
     create table tally (counter bigint primary key, ${payload}, note text);
     create table era (epoch text primary key) partition by list (epoch);
     create table era_a partition of era for values in ('a'); create table era_b partition of era default;
     insert into route values ('ams', 1), ('ams', 2), ('ber', 1); insert into tally values (100), (200);
     insert into era values ('a'), ('b')`,
  );
  await schemasConverged(cluster);
  await asApp(
    cluster,
    1,
    `update route set epoch = 3 where epoch = 2; delete from route where origin = 'ber';
     insert into route values ('ber', 1); truncate tally; insert into tally values (200), (300)`,
  );
  // The long value is TOASTed, so the WAL of the second update omits it.
  await asApp(
    cluster,
    1,
    `update tally set note = (select string_agg(md5(n::text), '') from generate_series(1, 300) n)`,
  );
  await asApp(cluster, 1, `update tally set embedding = '[9,9]' where counter = 300`);
  expect(await equal('route')).toEqual(['(ams,1,,{},)', '(ams,3,,{},)', '(ber,1,,{},)']);
  expect(await equal('tally')).toHaveLength(2);
  expect(await textsOf(0, 'select __key_counter, deleted from pgquorum.version_tally')).toEqual([
    '(100,t)',
    '(200,f)',
    '(300,f)',
  ]);
  await quietly(cluster, () =>
    asApp(
      cluster,
      0,
      'drop table era_a; alter table tally drop note, add made uuid default gen_random_uuid()',
    ),
  );
  await schemasConverged(cluster);
  expect(await equal('era')).toEqual(['(b)']);
  await expect(asApp(cluster, 0, 'create table odd (__id int primary key)')).rejects.toThrow(
    /begins with "__"/,
  );
});

/**
 * Names that may collide with a key column: the columns of the version table, and other columns that pgquorum's
 * statements select next to the key.
 */
const wideKey = async (): Promise<string[]> => [
  ...(
    await cluster.query<{ name: string }>(
      0,
      `select attname as name from pg_attribute where attrelid = 'pgquorum.version_tally'::regclass and attnum > 1
       order by attnum`,
    )
  ).map(({ name }) => name),
  'version',
  'drawn',
];

test('such tables are attached with the rows of several nodes', async () => {
  const names = await wideKey();
  const inSql = 'select pgquorum.version_key_name(n) as name from unnest($1::text[]) n';
  expect(await cluster.query(0, inSql, [names])).toEqual(
    names.map((name) => ({ name: versionKeyName(name) })),
  );
  for (const node of [0, 1, 2])
    await cluster.query(
      node,
      `create schema own; create table own.board (shard text, request text, ${payload}, primary key (shard, request));
       create table own.wide (${names.join(' text, ')} text, note text, primary key (${names.join()}))`,
    );
  const row = (key: string, note: string): string => `(${names.map(() => `'${key}'`).join()}, '${note}')`;
  await cluster.query(0, `insert into own.wide values ${row('a', 'same')}, ${row('b', 'n1')}`);
  await cluster.query(
    1,
    `insert into own.wide values ${row('a', 'same')}, ${row('b', 'n2')}, ${row('c', 'n2')}`,
  );
  await cluster.query(0, `insert into own.board values ('ann', 'a'), ('bob', 'b')`);
  await job('/v1/collections/wide/attach', { table: 'own.wide', merge: 'all' });
  await job('/v1/collections/board/attach', { table: 'own.board', tenant: { column: 'shard' } });
  expect(await equal('wide', 'own.wide')).toHaveLength(3);
  await openConflicts('wide', 1);

  // The table is replaced on one node and attached again. It must get the row versions from the other node.
  await cluster.query(
    0,
    `create table own.next (like own.wide including all); insert into own.next table own.wide;
     drop table own.wide; alter table own.next rename to wide; alter index own.next_pkey rename to wide_pkey`,
  );
  await job('/v1/collections/wide/attach', { table: 'own.wide', merge: 'all' });
  await cluster.query(0, `update own.wide set note = 'later' where origin <> 'a'`);
  expect((await equal('wide', 'own.wide')).filter((line) => line.endsWith('later)'))).toHaveLength(2);
});

test.each([
  ['route', '["cph","1"]', '["cph","2"]'],
  ['tally', '7', '8'],
  ['board', '["cat","a"]', '["cat","b"]'],
] as const)('the API writes, reads, searches, lists and exports the rows of %s', async (name, a, b) => {
  await known(name);
  const base = `/v1/collections/${name}`;
  const vectorPath = `${base}/vectors/${encodeURIComponent(a)}?consistency=all`;
  const vectors = [a, b].map((id, at) => ({ id, embedding: [1, at] }));
  for (let turn = 0; turn < 2; turn += 1) await ok('POST', `${base}/vectors?consistency=all`, { vectors });
  await ok('PATCH', vectorPath, { metadata: { n: 1 } });
  await ok('POST', '/v1/transactions/run?consistency=all', {
    operations: [{ op: 'patch', collection: name, id: a, metadata: { m: 2 } }],
  });
  await equal(name, tables[name]);
  const versioned = { id: a, metadata: { n: 1, m: 2 }, version: expect.objectContaining({}) };
  expect(await ok('GET', vectorPath)).toMatchObject(versioned);
  const include = ['metadata', 'version'];
  expect(await ok('POST', `${base}/search`, { embedding: [1, 0], k: 1, include })).toMatchObject({
    matches: [versioned],
  });
  expect(await ok('POST', `${base}/vectors/list`, { filter: { n: 1 }, include })).toMatchObject({
    items: [versioned],
  });
  const exported = await (await fetch(`${cluster.gateways[0]!.url}${base}/export`)).text();
  for (const id of [a, b]) expect(exported).toContain(`"id":${JSON.stringify(id)}`);
  expect(await cluster.query(0, 'select pgquorum.crdt_get($1, $2) as fields', [name, a])).toEqual([
    { fields: {} },
  ]);
  await ok('POST', `${base}/vectors/delete?consistency=all`, { ids: [a, b] });
  expect(await cluster.gateway.send('GET', vectorPath)).toMatchObject({ status: 404 });
  // The triggers have a variable named like `request`.
  const ofApi = `select distinct deleted from pgquorum.version_${name} where deleted and request is not null`;
  expect(await textsOf(0, ofApi)).toEqual(['(t)']);
});

test('the loser of a conflict is restored, and a clash is resolved', async () => {
  const mark = (n: number): string => `update route set metadata = '{"n": ${n}}' where origin = 'ber'`;
  await atOnce(cluster, mark(1), mark(2));
  const [conflict] = await openConflicts('route', 1);
  expect(conflict!.key).toBe('["ber","1"]');
  const winner = await equal('route');
  await ok('POST', `/v1/conflicts/${conflict!.id}/restore?consistency=all`, {});
  expect(await equal('route')).not.toEqual(winner);

  const claim = (origin: string): string =>
    `insert into route (origin, epoch, code) values ('${origin}', 1, 5)`;
  await atOnce(cluster, claim('rom'), claim('osl'));
  const { id } = await eventually(
    'the clash is known',
    async () => (await ok<{ items: { id: string }[] }>('GET', '/v1/clashes')).items[0],
  );
  await ok('POST', `/v1/clashes/${id}/resolve`, { keep: '["rom","1"]' });
  await rowsConverged(cluster);
  expect(await textsOf(1, 'select origin from route where code = 5')).toEqual(['(rom)']);
  expect(await openConflicts('route', 1)).toMatchObject([{ key: '["osl","1"]' }]);
});

test('a key column is renamed to such a name, from one to another, and back', async () => {
  let before = 'origin';
  for (const name of ['source', 'hlc', 'origin']) {
    const write = (column: string): string =>
      `insert into route (${column}, epoch) values ('${name} by ${column}', 1), ('${name} by ${column}', 2);
       delete from route where ${column} = '${name} by ${column}' and epoch = 2`;
    const rename = `${write(before)}; alter table route rename ${before} to ${name}; ${write(name)}`;
    await quietly(cluster, () => asApp(cluster, 0, rename));
    await asApp(
      cluster,
      1,
      `update route set metadata = '{"by": "${name}"}' where epoch = 1 and code is null`,
    );
    await schemasConverged(cluster);
    await equal('route');
    before = name;
  }
  // The collection was kept, with its conflict.
  await openConflicts('route', 1);
  expect(await equal('route')).toHaveLength(10);
});

test('a renamed key column leaves the triggers as they would be made now', async () => {
  const { url } = cluster.nodes[1]!;
  await withClient(url, renewTriggers);
  for (const rename of ['counter to id', 'id to request', 'request to counter']) {
    await quietly(cluster, () => asApp(cluster, 0, `alter table tally rename ${rename}`));
    expect(await withClient(url, renewTriggers)).toEqual([]);
  }
});

test('verification repairs rows that were written without the triggers', async () => {
  await cluster.query(
    0,
    `alter table own.wide disable trigger user; update own.wide set note = 'unseen' where origin = 'a';
     delete from own.wide where origin = 'b';
     insert into own.wide select (jsonb_populate_record(w, '{"origin": "d"}')).* from own.wide w where origin = 'c';
     alter table own.wide enable trigger "!pgquorum_guard", enable always trigger pgquorum_insert,
       enable always trigger pgquorum_update, enable always trigger pgquorum_delete,
       enable always trigger pgquorum_truncate`,
  );
  await job('/v1/verify', { collection: 'wide', repair: `prefer:${cluster.nodes[0]!.name}` });
  await equal('wide', 'own.wide');
  expect(await textsOf(1, 'select origin, note from own.wide')).toEqual([
    '(a,unseen)',
    '(c,later)',
    '(d,later)',
  ]);
});

test('a node that joins gets all rows, a resync changes nothing, and verification finds no difference', async () => {
  const before = await everything();
  const { name, url, zone } = cluster.nodes[2]!;
  await job('/v1/replication/replicas', { name, url, zone });
  cluster.places = [0, 1, 2];
  await job(`/v1/replication/replicas/${cluster.nodes[1]!.name}/sync`);
  expect(await everything()).toEqual(before);
  expect(await job('/v1/verify', { deep: true })).toMatchObject({ differences: 0 });
});

test('a backup and its archive restore rows, and a table that was dropped', async () => {
  const backup = await scheduleOn(cluster);
  await asApp(cluster, 0, `delete from tally where counter = 200; insert into tally values (400)`);
  await asApp(cluster, 1, `update route set epoch = 4 where epoch = 3`);
  const before = await everything();
  const time = new Date().toISOString();
  await archivedKeys(cluster, folder, backup);
  await cluster.insist('DELETE', '/v1/backups/schedule');
  await cluster.query(1, `delete from route; delete from own.board; update own.wide set note = 'lost'`);
  await quietly(cluster, () => asApp(cluster, 0, 'drop table tally'));
  await schemasConverged(cluster);
  await cluster.healthy();
  await job('/v1/restores', { backup, to: { time }, allowIncomplete: true });
  await cluster.caughtUp();
  expect(await everything()).toEqual(before);
  expect(await job('/v1/verify', { deep: true })).toMatchObject({ differences: 0 });
});

test('tombstones are purged', async () => {
  const env = { PGQUORUM_TOMBSTONE_GRACE_MS: '0' };
  const before = await everything();
  const tombstones = async () =>
    (await cluster.everywhere('select from pgquorum.version_board where deleted')).flat();
  expect(await tombstones()).not.toEqual([]);
  await whileStopped(async () => {
    await using eager = cluster.program('replicator', { env, tuning: { verifyIntervalMs: 500 } });
    await eager.start();
    await eventually('no node has a tombstone', async () => (await tombstones()).length === 0, longWait);
  });
  expect(await everything()).toEqual(before);
});

test('detach and uninstall keep losers and rows under the names of the user', async () => {
  // A statement that confuses a version column with a key column may fail unnoticed, because the slow path then takes
  // over. So this checks the log.
  expect(cluster.log).not.toMatch(/operator does not exist|is ambiguous|specified more than once/);
  const mark = (n: number): string => `update tally set metadata = '{"n": ${n}}' where counter = 400`;
  await atOnce(cluster, mark(1), mark(2));
  await openConflicts('tally', 1);
  await cluster.everywhere('grant usage, create on schema own to shop');
  const detach = { body: { losers: 'own.losers', waitMs: 120_000 } };
  expect(await cluster.gateway.send('POST', '/v1/collections/tally/detach', detach)).toMatchObject({
    status: 204,
  });
  expect(await textsOf(2, 'select counter from own.losers')).toEqual(['(400)']);
  await cluster.insist('DELETE', '/v1/schema-changes');
  await uninstall({ cluster: cluster.name, nodes: cluster.addresses(), waitMs: 120_000 });
  expect(await textsOf(2, 'select origin, crdt from own.wide')).toEqual(['(a,a)', '(c,c)', '(d,c)']);
});
