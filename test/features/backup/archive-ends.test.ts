/** Each way in which an archive ends, or continues after a fault. It never leaves a slot or a wrong moment behind. */
import { execFileSync } from 'node:child_process';
import { closeSync, existsSync, openSync, renameSync, rmSync } from 'node:fs';
import { join } from 'node:path';
import { expect, test } from '@jest/globals';
import { archiveFolder, fileName, reachedName, receivedOf } from '#features/backup/archive/files.ts';
import {
  archiveReach,
  checkArchive,
  listArchive,
  pointBefore,
  readArchive,
} from '#features/backup/archive/read.ts';
import type { ArchiveFacts } from '#features/backup/archive/state.ts';
import { Frontier } from '#features/backup/archive/archiver.pg.ts';
import { manifestName } from '#features/backup/format/manifest.ts';
import { dropCollection } from '#core/ddl/create/change.pg.ts';
import { eventually } from '#testing/wait.ts';
import { Archiving, largeText, type TestBackup } from './archiving.ts';

const insert = (id: string): string => `insert into docs (id, embedding) values ('${id}', '[1,2,3]');`;

/** Takes a backup and starts its archive. Returns the backup when the archive contains one row. */
async function running(archiving: Archiving): Promise<TestBackup> {
  const backup = await archiving.backUp();
  archiving.start();
  await archiving.query(insert('first'));
  await archiving.untilReached(backup, await archiving.moment());
  await eventually('the manifest is found', async () => (await archiving.archives())[0]!.wholeMs);
  return backup;
}

const untilNoArchive = (archiving: Archiving) =>
  eventually(
    'no slot and no row is left',
    async () => [...(await archiving.slots()), ...(await archiving.archives())].length === 0,
  );

test('a backup is archived while it is made; if it fails, its slot and its files are removed', async () => {
  await using archiving = await Archiving.open();
  archiving.start();
  let folder: string;
  {
    await using begun = await archiving.begin();
    folder = join(archiving.folder, archiveFolder(begun.backup, 'n1'));
    await eventually('a file is written', () => existsSync(folder));
    expect(await archiving.slots()).toHaveLength(1);
  }
  await untilNoArchive(archiving);
  expect(existsSync(folder)).toBe(false);
  expect(await archiving.untilBackupNeeded()).toBe('no archive is running');
});

test('an archive continues until the next one has taken over, and none runs without a schedule', async () => {
  await using archiving = await Archiving.open();
  const old = await running(archiving);
  await archiving.stop();
  await archiving.query(insert('between'));
  const between = await archiving.moment();
  const next = await archiving.backUp();
  // Give the old archive a folder that it may not write to. So it is behind when the next backup is complete.
  const moveOld = (place: string) =>
    archiving.query('update pgquorum.archive set place = $1 where backup = $2', [place, old.backup]);
  await moveOld('/not/allowed');
  archiving.start();
  await eventually('the old archive knows its end', async () => {
    await archiving.needs();
    return (await archiving.archives())[0]!.untilMs;
  });
  await archiving.untilReached(next, await archiving.moment());
  await archiving.stop();
  await moveOld(archiving.folder);
  archiving.start();
  await eventually('only the next archive is left', async () => (await archiving.archives()).length === 1);
  expect((await archiveReach(old)).last.timeMs).toBeGreaterThanOrEqual(Date.parse(next.node.at));
  expect(await archiving.replayed(old, between.timeMs)).toEqual(between.state);
  expect(await archiving.needs()).toEqual({ newBackup: null, archiving: [next.backup] });
  await archiving.schedule(false);
  await untilNoArchive(archiving);
});

test.each([
  ['a new column', 'alter table docs add extra int default 7'],
  ['a rewrite with the same type', `alter table docs alter metadata type jsonb using '{"a": 1}'`],
  [
    'a write that is not published',
    `alter publication pgquorum drop table docs; ${insert('hidden')} alter publication pgquorum add table docs`,
  ],
])('%s ends the archive before it, and a new backup continues', async (_what, statement) => {
  await using archiving = await Archiving.open();
  const backup = await running(archiving);
  const before = await archiving.moment();
  await archiving.query(`${statement}; ${insert('later')}`);
  expect(await archiving.untilBackupNeeded()).toMatch(/docs was altered, replaced or not published/);
  await archiving.untilEnded(backup);
  expect(await archiving.slots()).toEqual([]);
  expect(await archiving.replayed(backup, Infinity)).toEqual(before.state);

  const next = await archiving.backUp(() => archiving.query(insert('last')));
  const after = await archiving.moment();
  await archiving.untilReached(next, after);
  expect(await archiving.replayed(next, Infinity)).toEqual(after.state);
  await eventually('the old archive is forgotten', async () => {
    expect((await archiving.needs()).newBackup).toBeNull();
    return (await archiving.archives()).length === 1;
  });
});

test('a commit that is in the WAL, but was not visible to the last check of the tables, is not admitted', async () => {
  const frontier = new Frontier(0n);
  const wraps = 2 ** 32;
  frontier.advance({ position: 100n, snapshot: `${wraps - 5}:${wraps + 5}:${wraps - 5},${wraps + 1}` });
  frontier.endAt(100n);
  const admits = (xid: number) => frontier.admits({ commitLsn: 99n, xid }, new AbortController().signal);
  expect(await Promise.all([wraps - 6, wraps - 5, 1, 4, 5].map(admits))).toEqual([
    true,
    false,
    false,
    true,
    false,
  ]);
});

test('a collection that is created or dropped needs a new backup, and the archive continues meanwhile', async () => {
  await using archiving = await Archiving.open();
  const { cluster } = archiving;
  await cluster.create('other');
  const backup = await running(archiving);
  await cluster.create('third');
  expect(await archiving.untilBackupNeeded()).toBe('collection third was created');
  await dropCollection({ nodes: cluster.numbered.map(({ address }) => address), name: 'other' });
  await archiving.query(`insert into third values ('t', '[1,2,3]'); ${insert('later')}`);
  const after = await archiving.moment();
  await archiving.untilReached(backup, after);
  expect(await archiving.replayed(backup, Infinity)).toEqual(after.state);
  await cluster.create('other');
  await archiving.untilReached(backup, await archiving.moment());
  // A restore must not take the earlier collection for this one.
  await eventually('the heartbeat says what the backup lacks', async () => {
    const [{ received, ended }] = (await archiving.archives()) as [ArchiveFacts];
    expect({ ended, ...received!.backups![backup.backup] }).toMatchObject({
      ended: null,
      lacks: ['other', 'third'],
    });
    return true;
  });
  expect(await archiving.needs()).toMatchObject({ base: backup.backup });
});

test('a slot that is lost is found, also while the target cannot be reached', async () => {
  await using archiving = await Archiving.open();
  const backup = await running(archiving);
  await archiving.stop();
  await archiving.cluster.dropSlot(0, (await archiving.slots())[0]!);
  archiving.settings.backupTarget = '/elsewhere';
  archiving.start();
  expect(await archiving.untilEnded(backup)).toMatch(/slot .* was dropped/);
  expect(await archiving.untilBackupNeeded()).toMatch(/slot .* was dropped/);
});

test('an archive that began under another number of the node ends', async () => {
  await using archiving = await Archiving.open();
  const backup = await running(archiving);
  await archiving.query('update pgquorum.archive set number = number + 1');
  expect(await archiving.untilEnded(backup)).toMatch(/restored or replaced/);
});

test('a node that has lost its replicator needs a backup on another node', async () => {
  await using archiving = await Archiving.open();
  await running(archiving);
  expect((await archiving.needs()).newBackup).toBeNull();
  await archiving.stop();
  await archiving.query(`update pgquorum.heartbeat set at = at - interval '1 hour'`);
  expect(await archiving.untilBackupNeeded()).toMatch(/n1 or its replicator is gone/);
});

test('a backup that somebody has removed is found', async () => {
  await using archiving = await Archiving.open();
  const backup = await running(archiving);
  await backup.target.remove(manifestName(backup.backup));
  expect(await archiving.untilBackupNeeded()).toMatch(/manifest of the backup is missing/);
});

test.each(['its replicator', 'the schedule'])(
  '%s frees the WAL of an archive that does not advance',
  async (who) => {
    await using archiving = await Archiving.open();
    const backup = await running(archiving);
    await archiving.stop();
    // Opening a named pipe hangs, like a network file system whose server is gone.
    const manifest = join(archiving.folder, manifestName(backup.backup));
    rmSync(manifest);
    execFileSync('mkfifo', [manifest]);
    try {
      if (who === 'its replicator') archiving.start();
      await archiving.query(`insert into docs select n, '[1,2,3]' from generate_series(1, 1000) n`);
      await archiving.needs();
      expect(await archiving.slots()).toHaveLength(1);
      archiving.settings.archiveWalBytesMax = 100_000;
      if (who === 'the schedule') await archiving.untilBackupNeeded();
      expect(await archiving.untilEnded(backup)).toMatch(/more than 100000 bytes of WAL/);
      expect(await archiving.slots()).toEqual([]);
    } finally {
      const pipe = openSync(manifest, 'r+');
      rmSync(manifest);
      closeSync(pipe);
    }
  },
);

test('a node that lacks an archived commit, as after a restore, adds nothing to the archive', async () => {
  await using archiving = await Archiving.open();
  const backup = await running(archiving);
  await archiving.stop();
  const { to: from, timeMs, commitUs } = (await listArchive(backup)).at(-1)!;
  const ofOtherHistory = { from, to: { position: from.position + 1n, rows: 0 }, timeMs, commitUs };
  await backup.target.write(fileName(archiveFolder(backup.backup, 'n1'), ofOtherHistory), '');
  const files = await listArchive(backup);
  await archiving.query(insert('other'));
  archiving.start();
  expect(await archiving.untilEnded(backup)).toMatch(/the database was restored/);
  expect(await listArchive(backup)).toEqual(files);
});

test('the loss of the last files is found, although they leave no gap', async () => {
  await using archiving = await Archiving.open();
  const backup = await running(archiving);
  await eventually('the end is stored', () =>
    existsSync(join(archiving.folder, reachedName(backup.backup, 'n1'))),
  );
  await archiving.stop();
  await checkArchive(backup);
  rmSync(join(archiving.folder, archiveFolder(backup.backup, 'n1')), { recursive: true });
  const missing = { code: 'backup_file_missing', detail: expect.stringContaining('the last files') };
  await expect(checkArchive(backup)).rejects.toMatchObject(missing);
  await expect(pointBefore(backup, Infinity)).rejects.toMatchObject(missing);
  expect(await pointBefore(backup, Date.parse(backup.node.at))).toEqual((await archiveReach(backup)).first);
});

test('files that overlap give each row once', async () => {
  await using archiving = await Archiving.open();
  const backup = await archiving.backUp();
  const [{ slot }] = (await archiving.archives()) as [{ slot: string }] & unknown[];
  await archiving.query(`select pg_copy_logical_replication_slot('${slot}', '${slot}_copy')`);
  await archiving.query(`insert into docs select n, '[1,2,3]' from generate_series(1, 100) n`);
  const folder = join(archiving.folder, archiveFolder(backup.backup, 'n1'));
  archiving.start(5000);
  await archiving.untilReached(backup, await archiving.moment());
  await archiving.stop();
  // Archive the same WAL a second time, with another file size, so that the files begin at other positions.
  renameSync(folder, `${folder}.first`);
  await archiving.query(
    `update pgquorum.archive set slot = slot || '_copy', position = first_position, reached_at = first_at`,
  );
  archiving.start(7000);
  await archiving.untilReached(backup, await archiving.moment());
  await archiving.stop();
  execFileSync('cp', ['-r', `${folder}.first/.`, folder]);

  let rows = 0;
  for await (const entries of readArchive(backup, (await archiveReach(backup)).last))
    rows += entries.filter((entry) => entry.kind === 'row' && receivedOf(entry) === null).length;
  expect(rows).toBe(200);
});

test('under another replica identity, a key that moves unseen ends the archive', async () => {
  await using archiving = await Archiving.open();
  await archiving.query(`alter table docs add body text, add serial int not null;
    create unique index s on docs (serial); alter table docs replica identity using index s;
    insert into docs values ('a', '[1,2,3]', '{}', ${largeText(`'a'`)}, 1)`);
  const backup = await archiving.backUp();
  archiving.start();
  await archiving.query(`update docs set metadata = '{"n": 1}'`);
  const before = await archiving.moment();
  await archiving.query(`update docs set id = 'b'`);
  expect(await archiving.untilEnded(backup)).toMatch(/may have got another key/);
  expect(await archiving.replayed(backup, Infinity)).toEqual(before.state);
});
