/** Collections come and go while a schedule is set, through the API and by migrations. The tests run in order. */
import { hash } from 'node:crypto';
import { readdirSync, renameSync } from 'node:fs';
import { join } from 'node:path';
import { generateIdentity, identityToRecipient } from 'age-encryption';
import { afterAll, beforeAll, expect, test } from '@jest/globals';
import { listBackups, readManifest } from '#features/backup/format/backups.ts';
import type { RestoreRequest } from '#features/backup/restore/restore-job.ts';
import { findBase } from '#features/backup/take/increment.pg.ts';
import { openTarget } from '#features/backup/targets/open.ts';
import { eventually, longWait } from '#testing/wait.ts';
import type { BackupScheduleStatus } from '../../../libs/client/index.ts';
import { startCluster, type Cluster } from '../../harness/cluster.ts';
import { healthOf } from '../../health/health-fixture.ts';
import { asApp, startApplication } from '../../schemas/application.ts';
import { checksOf } from '../../schemas/table-checks.ts';
import { largeText } from './archiving.ts';
import { lines, restoreInto } from './restoring.ts';
import { archiveEnv, moveShard } from './scheduling.ts';
import { Taking } from './taking.ts';
import { temporaryFolder } from './target-contract.ts';

const folder = temporaryFolder();
const from = { target: () => openTarget({ backupTarget: folder.path }) };
const patient = { ...longWait, everyMs: 250 };
let cluster: Cluster;
const { job } = checksOf(() => cluster);

type Contents = Record<string, string[]>;
const moments: { to: string; contents: Contents }[] = [];

const shortened = (line: string): string =>
  line.length < 100 ? line : line.slice(0, 10) + hash('md5', line);

/** The rows of all nodes, because each node has only a part of `docs`. */
async function contentsOf(of: Cluster): Promise<Contents> {
  const contents: Contents = {};
  for (const { name } of await of.query<{ name: string }>(0, 'select name from pgquorum.collection')) {
    const parts = await Promise.all(of.places.map((place) => lines(of, place, `table ${name}`)));
    contents[name] = [...new Set(parts.flat())].map(shortened).toSorted();
  }
  return contents;
}

async function untilArchived(): Promise<string> {
  const now = new Date(Date.now() + 1).toISOString();
  const isIdle = async () =>
    (await cluster.call<BackupScheduleStatus>('GET', '/v1/backups/schedule')).running === undefined;
  const isComplete = async () => ((await healthOf(cluster.gateway)).archive?.completeAt ?? '') > now;
  // Otherwise a restore could not tell that the next collection was created only after this moment.
  const coveredSql = `select from pgquorum.archive a
    where (a.received -> 'backups' -> a.backup ->> 'coveredMs')::float8 > $1`;
  const isCovered = async (place: number) =>
    (await cluster.query(place, coveredSql, [Date.parse(now)])).length > 0;
  const hasPresent = async () =>
    (await isCovered(0)) && (await isCovered(1)) && (await isComplete()) && isIdle();
  await eventually('the archive has the present', hasPresent, patient);
  return now;
}

let written = 0;
const write = () =>
  cluster.client().vectors.upsert('docs', [{ id: `k${(written += 1)}`, embedding: [1, 2, 3] }]);

/** Writes go on until the next backup is there, so that some of them fall between any two snapshots. */
async function change(work: () => Promise<unknown>, collections: string[]): Promise<void> {
  const target = await from.target();
  const before = await readManifest(target);
  await work();
  await eventually(
    `a new backup has ${collections.join(', ')}`,
    async () => {
      await write();
      const newest = await readManifest(target);
      return (
        newest.id !== before.id && newest.collections.map(({ name }) => name).join() === collections.join()
      );
    },
    { ...longWait, everyMs: 50 },
  );
  await asApp(cluster, 0, 'update notes set version = version + 1; delete from notes where id = version');
  await untilArchived();
  moments.push({ contents: await contentsOf(cluster), to: await untilArchived() });
}

beforeAll(async () => {
  cluster = await startApplication({ count: 2, env: archiveEnv(folder.path) });
  await asApp(
    cluster,
    0,
    `create table notes (id serial primary key, version int default 0, body text);
     insert into notes (id, body) select i, ${largeText('i')} from generate_series(1, 9) i`,
  );
  await cluster.insist('PUT', '/v1/collections/docs', { dimension: 3, shards: 4, replicationFactor: 1 });
  await cluster.call('PUT', '/v1/backups/schedule', {
    everyMs: 3_600_000,
    keep: { count: 1 },
    verify: 'files',
  });
  await untilArchived();
  moments.push({ contents: await contentsOf(cluster), to: await untilArchived() });
});
afterAll(async () => {
  await cluster[Symbol.asyncDispose]();
  folder[Symbol.dispose]();
});

test('a collection that is created, dropped or created again causes no second dump of the others', async () => {
  const create = (columns: string, value: string) =>
    `create table tags (id int primary key, ${columns}); insert into tags values (1, ${value})`;
  await change(() => asApp(cluster, 1, create('label text', `'first'`)), ['docs', 'notes', 'tags']);
  await change(
    () => asApp(cluster, 0, `update tags set label = 'last'; drop table tags; ${create('weight int', '7')}`),
    ['docs', 'notes', 'tags'],
  );
  await change(
    () => cluster.insist('PUT', '/v1/collections/more', { dimension: 3, shards: 2 }),
    ['docs', 'more', 'notes', 'tags'],
  );
  await change(() => asApp(cluster, 0, 'drop table tags'), ['docs', 'more', 'notes']);

  const { backups } = await listBackups(await from.target());
  const dumped = backups.flatMap(({ collections }) => collections.filter(({ dumpedIn }) => !dumpedIn));
  expect(dumped.map(({ name }) => name).toSorted()).toEqual(['docs', 'more', 'notes', 'tags', 'tags']);
  expect(await cluster.call('GET', '/v1/backups/schedule')).not.toHaveProperty('failure');
});

test('a collection is dumped again if one of its shards has moved', async () => {
  const moveAndCreate = async () => {
    await moveShard(cluster, 0);
    for (let left = 12; left > 0; left -= 1) await write();
    await cluster.insist('PUT', '/v1/collections/other', { dimension: 3, shards: 2 });
  };
  await change(moveAndCreate, ['docs', 'more', 'notes', 'other']);
  const { collections } = await readManifest(await from.target());
  expect(collections.filter(({ dumpedIn }) => dumpedIn).map(({ name }) => name)).toEqual(['more', 'notes']);
});

async function restored(request: RestoreRequest) {
  await using empty = await startCluster({ count: 1, started: 'nodes' });
  const { complete } = await restoreInto(empty, from, request);
  return { complete, contents: await contentsOf(empty) };
}

test('each moment is restored with the collections and the rows that it had', async () => {
  const found = [];
  for (const { to } of moments) found.push(await restored({ to }));
  found.push(await restored({ collections: ['tags'] }));
  const expected = [...moments.map(({ contents }) => contents), { tags: ['(1,7)'] }];
  expect(found).toEqual(expected.map((contents) => ({ complete: true, contents })));
});

test('a verification covers the earlier dumps', async () => {
  const { id } = await readManifest(await from.target());
  const { restored } = await job(`/v1/backups/${id}/verify`, { restore: true });
  expect(restored).toHaveLength(4);
  expect(restored).toContainEqual(expect.objectContaining({ name: 'notes', rows: 9 }));
});

test('a backup does not build on one that was encrypted for other keys', async () => {
  const { id } = await readManifest(await from.target());
  const backupRecipients = [await identityToRecipient(await generateIdentity())];
  const withKey = await openTarget({ backupTarget: folder.path, backupRecipients });
  const { signal } = new AbortController();
  expect(await findBase(await from.target(), id, signal)).toMatchObject({ id });
  expect(await findBase(withKey, id, signal)).toBeNull();
});

test('if nobody writes the archive of the base, the backup is a full one', async () => {
  await using alone = await startCluster({ count: 1, collections: ['docs'], started: 'nodes' });
  using taking = new Taking(alone, { baseWithinMs: 100 });
  const base = await taking.backUp({ archive: true });
  await alone.query(0, `insert into docs (id, embedding) values ('later', '[1,2,3]')`);
  const next = await taking.manifestOf(
    await taking.run(await taking.start({ archive: true, base: base.id })),
  );
  expect([next.earlier, next.collections[0]!.rows]).toEqual([undefined, 1]);
});

test('a lost file of an earlier archive stops a restore, fails a verification, and starts a full backup', async () => {
  const target = await from.target();
  const { id: backup, earlier } = await readManifest(target);
  const changes = join(folder.path, earlier![0]!.id, 'changes', earlier![0]!.nodes[0]!.name);
  renameSync(join(changes, readdirSync(changes).toSorted()[0]!), join(folder.path, 'lost'));

  await expect(restored({ backup })).rejects.toMatchObject({ code: 'backup_file_missing' });
  const started = await cluster.call<{ job: { id: string } }>('POST', `/v1/backups/${backup}/verify`, {});
  expect((await cluster.finished(started.job.id, patient)).error).toMatchObject({
    code: 'backup_file_missing',
  });
  await eventually('a full backup', async () => (await readManifest(target)).earlier === undefined, patient);
});
