/** The archive of one node, and its replay. archive-ends.test.ts has the ways in which an archive ends. */
import { randomUUID } from 'node:crypto';
import { readFileSync, rmSync, writeFileSync } from 'node:fs';
import { join } from 'node:path';
import { gunzipSync } from 'node:zlib';
import { expect, test } from '@jest/globals';
import { partOf } from '#features/backup/archive/files.ts';
import {
  archiveReach,
  checkArchive,
  listArchive,
  pointBefore,
  readArchive,
} from '#features/backup/archive/read.ts';
import { eventually } from '#testing/wait.ts';
import { Archiving, largeText, type Moment } from './archiving.ts';

test('a replay gives the tables that the node had at each moment, with the writes that it applied', async () => {
  await using archiving = await Archiving.open(2);
  const { cluster } = archiving;
  await cluster.everywhere(`create domain required as text not null default '';
    alter table docs add body required, add tags int[], add language regconfig`);
  const insert = (id: string) =>
    `insert into docs values ('${id}', '[1,2,3]', '{}', ${largeText(`'${id}'`)}, '{1,2}', 'german');`;
  await archiving.query(insert('a') + insert('b') + insert('c'));
  const backup = await archiving.backUp(() => archiving.query(insert('during')));
  archiving.start();
  const moments: Moment[] = [await archiving.moment()];
  const step = async (work: Promise<unknown>): Promise<void> => {
    await work;
    moments.push(await archiving.moment());
  };
  // The WAL of these updates lacks the large value.
  await step(archiving.query(`update docs set metadata = '{"n": 1}', language = 'french' where id = 'a'`));
  await step(archiving.query(`update docs set id = 'moved' where id = 'b'; ${insert('b')}`));
  await step(
    archiving.query(`update docs set id = 'twice' where id = 'moved'; delete from docs where id = 'c'`),
  );
  await cluster.query(1, `${insert('a')} ${insert('remote')}`);
  cluster.edges.startAll();
  await step(cluster.edges.applied().then(() => cluster.edges.caughtUp()));
  await step(archiving.query(`update docs set tags = null where id in ('a', 'remote')`));
  await cluster.query(1, `delete from docs where id = 'twice'`);
  await step(cluster.edges.applied());
  await step(archiving.query('truncate docs'));
  expect(moments[4]!.state.filter((line) => /^conflict .*,open,|^row \(remote/.test(line))).toHaveLength(2);

  // The archive must advance even though nobody writes any more.
  await archiving.untilReached(backup, moments.at(-1)!);
  for (const { timeMs, state } of moments) expect(await archiving.replayed(backup, timeMs)).toEqual(state);
});

test('a large transaction passes in small files, and no restore point has a part of it', async () => {
  await using archiving = await Archiving.open();
  const backup = await archiving.backUp();
  archiving.start(20_000);
  const before = await archiving.moment();
  await archiving.query(`insert into docs select n, '[1,2,3]' from generate_series(1, 1000) n`);
  const after = await archiving.moment();
  await archiving.untilReached(backup, after);
  await archiving.stop();

  const files = await listArchive(backup);
  const parts = files.filter(({ to }) => to.rows > 0);
  expect(parts.length).toBeGreaterThan(10);
  for (const { name } of files)
    expect(gunzipSync(readFileSync(join(archiving.folder, name))).length).toBeLessThan(45_000);
  expect(await archiving.replayed(backup, Math.max(before.timeMs, parts.at(-1)!.timeMs))).toEqual([]);
  expect(await archiving.replayed(backup, after.timeMs)).toEqual(after.state);
});

test('a damaged or missing file is an error for readers, and a missing one needs a new backup', async () => {
  await using archiving = await Archiving.open();
  const backup = await archiving.backUp();
  archiving.start();
  const [first, second] = await eventually('three files', async () => {
    const files = await listArchive(backup);
    return files.length >= 3 && files;
  });
  await checkArchive(backup);
  expect(await archiving.needs()).toEqual({ newBackup: null, archiving: [backup.backup] });

  const path = join(archiving.folder, second!.name);
  const bytes = readFileSync(path);
  for (const damaged of [bytes.subarray(0, -3), readFileSync(join(archiving.folder, first!.name))]) {
    writeFileSync(path, damaged);
    await expect(checkArchive(backup)).rejects.toMatchObject({ code: 'backup_damaged' });
    await expect(archiving.replayed(backup, Infinity)).rejects.toMatchObject({ code: 'backup_damaged' });
  }

  rmSync(path);
  expect(await archiveReach(backup)).toMatchObject({
    last: { timeMs: first!.timeMs },
    gap: expect.stringContaining('is missing'),
  });
  await expect(pointBefore(backup, Infinity)).rejects.toMatchObject({ code: 'backup_file_missing' });
  await expect(checkArchive(backup)).rejects.toMatchObject({ code: 'backup_file_missing' });
  expect(await archiving.replayed(backup, first!.timeMs)).toEqual([]);
  expect(await archiving.untilBackupNeeded()).toMatch(/a file of the archive is missing/);
  expect(await archiving.slots()).toEqual([]);
});

test('only pgquorum makes a commit a part of a transaction: no reader gets a logical message', async () => {
  await using archiving = await Archiving.open(2);
  const { cluster } = archiving;
  const backup = await archiving.backUp();
  archiving.start();
  cluster.edges.startAll();
  const forged = randomUUID();
  const real = randomUUID();
  for (const isTransactional of [true, false])
    await archiving.query(`select pg_logical_emit_message(${isTransactional}, 'pgquorum transaction',
      '${forged} n1 n2' || repeat(' ', 1000000)); insert into docs values ('${isTransactional}', '[1,2,3]')`);
  await archiving.query(`select pgquorum.mark_transaction($1, null, 60000, null, '{n1,n2}')`, [real]);
  await archiving.untilReached(backup, await archiving.moment());

  const parts = [];
  for await (const entries of readArchive(backup, await pointBefore(backup, Infinity)))
    parts.push(...entries.flatMap((entry) => (entry.kind === 'row' ? (partOf(entry) ?? []) : [])));
  expect(parts.map(({ id }) => id)).toEqual([real]);
  expect(parts[0]!.nodes).toEqual(['n1', 'n2']);
  await cluster.edges.caughtUp();
  expect(await cluster.query(1, 'select from docs')).toHaveLength(2);
  const table = 'pgquorum.transaction_writers';
  expect(
    await archiving.query(`select count(*)::int as rows,
      has_table_privilege('public', '${table}', 'insert, update') as "isOpen" from ${table}`),
  ).toEqual([{ rows: 0, isOpen: false }]);
});
