/** Making a backup: what is in it, what may happen meanwhile, and what stays behind if it does not succeed. */
import { once } from 'node:events';
import { mkdirSync, readdirSync, readFileSync, rmSync, writeFileSync } from 'node:fs';
import { createServer, type AddressInfo } from 'node:net';
import { join } from 'node:path';
import { setTimeout as sleep } from 'node:timers/promises';
import { afterAll, beforeAll, expect, test } from '@jest/globals';
import { listBackups } from '#features/backup/format/backups.ts';
import { cancelJob } from '#core/jobs/job-store.pg.ts';
import { libpqVariables } from '#core/postgres/connect.pg.ts';
import { withClient } from '#local-cluster/database.pg.ts';
import { eventually } from '#testing/wait.ts';
import { startCluster, type Cluster } from '../../harness/cluster.ts';
import { pgBin, plainDatabase, Taking } from './taking.ts';

let cluster: Cluster;

beforeAll(async () => {
  cluster = await startCluster({ count: 2, collections: ['left_half'], started: 'nodes' });
  await cluster.create('right_half', { index: { type: 'hnsw', m: 8, efConstruction: 16 } });
  cluster.edges.startAll();
  await cluster.query(
    0,
    `insert into left_half select 'k' || i, '[1,2,3]', jsonb_build_object('text', E'a\\tb\\n\\\\.' || i)
       from generate_series(1, 300) i;
     insert into right_half values ('one', '[0.1,1e-30,3]')`,
  );
});
afterAll(() => cluster?.[Symbol.asyncDispose]());

const waitsFor = (table: string) =>
  eventually(`a session waits for ${table}`, async () => {
    const waiting = await cluster.query(
      0,
      `select from pg_locks l join pg_database d on d.oid = l.database
       where d.datname = current_database() and not l.granted and l.relation = $1::regclass`,
      [table],
    );
    return waiting.length > 0;
  });

/** Runs a statement in a transaction that stays open. Disposing commits it. */
async function holding(statement: string): Promise<AsyncDisposable> {
  const client = await cluster.session(0);
  await client.query(`begin; ${statement}`);
  return { [Symbol.asyncDispose]: async () => void (await client.query('commit')) };
}

/** A lock on this table blocks a backup after it has written some files of its first collection. */
const lateTable = 'pgquorum.unfolded';

test('while both nodes write, a backup is one moment, and pg_restore alone restores it', async () => {
  using taking = new Taking(cluster);
  let isWriting = true;
  const written = [0, 0];
  const writers = [0, 1].map(async (place) => {
    for (; isWriting; written[place]!++) {
      const row = `values ('w${place}-${written[place]}', '[1,1,1]')`;
      await cluster.query(place, `insert into left_half ${row}; insert into right_half ${row}`);
      await sleep(5);
    }
  });
  await eventually('both have written', () => written.every((count) => count > 3));
  const acknowledged = written.map((count, place) => `w${place}-${count - 1}`);
  const manifest = await taking.backUp().finally(() => (isWriting = false));
  await Promise.all(writers);
  expect(manifest).toMatchObject({ isOfAll: true, warnings: [], nodeNumbers: [1, 2, 3, 4] });

  await using plain = await plainDatabase();
  for (const { dumps } of manifest.collections) await plain.restore(taking.folder, dumps[0]!, '--jobs=2');
  const idsIn = async (table: string) =>
    (await plain.query<{ id: string }>(`select id from ${table} where id like 'w%' order by 1`)).map(
      ({ id }) => id,
    );
  const ids = await idsIn('left_half');
  expect(await idsIn('right_half')).toEqual(ids);
  expect(ids).toEqual(expect.arrayContaining(acknowledged));
  expect(manifest.collections.map(({ rows }) => rows)).toEqual([ids.length + 300, ids.length + 1]);
  const old = `select t::text from (table left_half union all table right_half) t where id not like 'w%' order by id`;
  expect(await plain.query(old)).toEqual(await cluster.query(0, old));
  const indexes = `select indexdef from pg_indexes where schemaname = 'public' order by 1`;
  expect(await plain.query(indexes)).toEqual(await cluster.query(0, indexes));
  expect(await plain.query('select from pg_trigger')).toEqual([]);
  await cluster.edges.caughtUp();
});

test('a statement that would empty a table waits for the backup, and writers do not', async () => {
  await cluster.create('zone');
  await cluster.query(0, `insert into zone values ('kept', '[1,2,3]')`);
  using taking = new Taking(cluster);
  const id = await taking.start({ collections: ['left_half', 'zone'] });
  let running, truncating;
  {
    await using _ = await holding(`lock ${lateTable}`);
    running = taking.run(id);
    await waitsFor(lateTable);
    await cluster.query(0, `insert into zone values ('late', '[1,2,3]')`);
    truncating = cluster.query(0, 'truncate zone');
    await waitsFor('zone');
    const { progress } = await eventually('progress is shown', async () => {
      const job = await taking.job(id);
      return job.progress.total !== null && job.progress.done === job.progress.total - 1 ? job : null;
    });
    expect(progress).toMatchObject({
      unit: 'rows',
      perSecond: expect.any(Number),
      secondsLeft: expect.any(Number),
    });
    expect((await listBackups(await taking.target())).backups).toEqual([]);
  }
  const manifest = await taking.manifestOf(await running);
  await truncating;
  expect(manifest.collections.map(({ name }) => name)).toEqual(['left_half', 'zone']);
  expect(manifest.collections[1]!.rows).toBe(1);
});

test('a table that is rewritten between snapshot and lock makes the backup begin again', async () => {
  using taking = new Taking(cluster);
  await cluster.create('rewritten');
  await cluster.query(0, `insert into rewritten values ('kept', '[1,2,3]')`);
  await cluster.edges.caughtUp();
  const id = await taking.start({ collections: ['rewritten'] });
  let running;
  {
    await using _ = await holding(`alter table rewritten alter metadata type jsonb using metadata || '{}'`);
    running = taking.run(id);
    await Promise.race([waitsFor('rewritten'), running]);
  }
  expect(await running).toMatchObject({ state: 'waiting', error: { code: 'not_ready' } });
  expect(readdirSync(taking.folder)).toEqual([]);
  expect((await taking.manifestOf(await taking.finish(id))).collections[0]!.rows).toBe(1);
});

test('a backup that is cancelled leaves no file and no session', async () => {
  using taking = new Taking(cluster);
  const id = await taking.start();
  {
    await using _ = await holding(`lock ${lateTable}`);
    const running = taking.finish(id);
    await waitsFor(lateTable);
    expect(readdirSync(taking.folder)).toHaveLength(1);
    await withClient(cluster.nodes[0]!.url, (client) => cancelJob(client, id));
    expect((await running).state).toBe('cancelled');
  }
  expect(readdirSync(taking.folder)).toEqual([]);
  const sessions = `select from pg_stat_activity
    where datname = current_database() and application_name = 'pgquorum backup'`;
  await eventually('its sessions have ended', async () => (await cluster.query(0, sessions)).length === 0);
});

test('a backup can be cancelled while S3 is down', async () => {
  const silent = createServer((socket) => socket.resume())
    .listen(0, '127.0.0.1')
    .unref();
  await once(silent, 'listening');
  const variables = {
    AWS_ENDPOINT_URL: `http://127.0.0.1:${(silent.address() as AddressInfo).port}`,
    AWS_REGION: 'us-east-1',
    AWS_ACCESS_KEY_ID: 'id',
    AWS_SECRET_ACCESS_KEY: 'secret',
  };
  using stack = new DisposableStack();
  stack.defer(() => Object.keys(variables).forEach((name) => delete process.env[name]));
  Object.assign(process.env, variables);
  const target = 's3://bucket/backups';
  using taking = new Taking(cluster, { settings: { backupTarget: target, backupS3Addressing: 'path' } });
  const id = await taking.start({ target });
  const running = taking.run(id);
  await once(silent, 'connection');
  silent.close();
  await withClient(cluster.nodes[0]!.url, (client) => cancelJob(client, id));
  await running;
  expect((await taking.run(id)).state).toBe('cancelled');
});

test('verify finds a damaged and a missing file, and a damaged manifest does not hide the others', async () => {
  using taking = new Taking(cluster);
  const { id, files } = await taking.backUp({ collections: ['right_half'] });
  expect(await taking.verify(id)).toMatchObject({ state: 'done', result: { files: 7, restored: null } });
  const file = join(taking.folder, files.at(-1)!.name);
  const failsWith = (code: string) => ({
    state: 'failed',
    error: { code, detail: expect.stringContaining(file) },
  });
  writeFileSync(file, readFileSync(file).reverse());
  expect(await taking.verify(id)).toMatchObject(failsWith('backup_damaged'));
  rmSync(file);
  expect(await taking.verify(id)).toMatchObject(failsWith('backup_file_missing'));

  const broken = '20200101T000000000Z-000001';
  const unfinished = '20200101T000000000Z-000002';
  for (const name of [broken, unfinished]) mkdirSync(join(taking.folder, name));
  writeFileSync(join(taking.folder, broken, 'manifest.json'), '{"format": 1');
  expect(await listBackups(await taking.target())).toMatchObject({
    backups: [{ id }],
    damaged: [broken],
    unfinished: [unfinished],
  });
  expect((await taking.verify(unfinished)).error?.code).toBe('backup_not_found');
});

/** Makes a backup with a shell script as its pg_dump. */
async function withScript(script: string | null, check: (taking: Taking, bin: string) => Promise<void>) {
  using programs = new Taking(cluster);
  if (script !== null)
    writeFileSync(join(programs.folder, 'pg_dump'), `#!/bin/sh\n${script}\n`, { mode: 0o755 });
  using taking = new Taking(cluster, { settings: { pgBin: programs.folder } });
  await check(taking, programs.folder);
}

test.each([
  [null, 'pg_dump_missing', /there is no pg_dump in PGQUORUM_PG_BIN .* Install pg_dump 18 or newer/],
  ['echo "pg_dump (PostgreSQL) 15.4"', 'pg_dump_missing', /has version 15, which is too old for Postgres 18/],
  [
    `[ $1 = --version ] && exec ${pgBin}/pg_dump $1; echo "pg_dump: error: no way" >&2; exit 1`,
    'pg_dump_failed',
    /failed on node n1: no way/,
  ],
])('a pg_dump that cannot be used gives an error that says why (%#)', (script, code, detail) =>
  withScript(script, async (taking) => {
    expect(await taking.finish(await taking.start())).toMatchObject({
      state: 'failed',
      error: { code, detail: expect.stringMatching(detail) },
    });
    expect(readdirSync(taking.folder)).toEqual([]);
  }),
);

test('the password is neither on the command line of pg_dump nor in the manifest', () =>
  withScript(`echo "$@" >> "$0.args"; exec ${pgBin}/pg_dump "$@"`, async (taking, bin) => {
    const manifest = await taking.backUp({ collections: ['right_half'] });
    const args = readFileSync(join(bin, 'pg_dump.args'), 'utf8');
    expect(args).toContain('--snapshot=');
    expect(args + JSON.stringify(manifest)).not.toContain(new URL(cluster.nodes[0]!.url).password);
  }));

const certificate = import.meta.filename;

test.each([
  ['', { PGSSLMODE: 'prefer' }],
  ['?sslmode=verify-full', { PGSSLMODE: 'verify-full', PGSSLROOTCERT: 'system' }],
  ['?sslmode=require', { PGSSLMODE: 'require' }],
  [`?sslmode=verify-ca&sslrootcert=${certificate}`, { PGSSLMODE: 'verify-ca', PGSSLROOTCERT: certificate }],
  [
    `?sslrootcert=${certificate}&sslcert=${certificate}&sslkey=${certificate}`,
    { PGSSLMODE: 'prefer', PGSSLROOTCERT: certificate, PGSSLCERT: certificate, PGSSLKEY: certificate },
  ],
])('pg_dump checks the server as the driver does (%#)', (query, tls) => {
  expect(libpqVariables({ url: `postgres://me:p%40ss@db.example:6000/data${query}` })).toEqual({
    PGHOST: 'db.example',
    PGPORT: '6000',
    PGUSER: 'me',
    PGPASSWORD: 'p@ss',
    PGDATABASE: 'data',
    ...tls,
  });
});
