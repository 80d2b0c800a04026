/** Which backups retention keeps, and what it does with a real folder. */
import { readdirSync, utimesSync, writeFileSync } from 'node:fs';
import { join } from 'node:path';
import { expect, test } from '@jest/globals';
import * as fc from 'fast-check';
import { listBackups } from '#features/backup/format/backups.ts';
import { backupId, manifestName, type Manifest } from '#features/backup/format/manifest.ts';
import {
  expiredBackups,
  markCounted,
  removeExpired,
  removeLeftovers,
} from '#features/backup/schedule/retention.ts';
import { holdBackup } from '#features/backup/targets/hold.ts';
import { openTarget } from '#features/backup/targets/open.ts';
import type { BackupTarget } from '#features/backup/targets/target.ts';
import { namesIn, temporaryFolder } from './target-contract.ts';

const daysAgo = (days: number): Date => new Date(Date.now() - days * 86_400_000);

test('retention keeps every moment within the age and so many good backups, and no more than it must', async () => {
  const nowMs = 100;
  const backups = fc
    .uniqueArray(fc.record({ fromMs: fc.nat(nowMs), isCounted: fc.boolean() }), {
      selector: ({ fromMs }) => fromMs,
    })
    .map((all) =>
      all.map((backup) => ({ ...backup, id: String(backup.fromMs) })).sort((a, b) => b.fromMs - a.fromMs),
    );
  const keep = fc.record(
    { count: fc.integer({ min: 1, max: 4 }), ageMs: fc.nat(nowMs) },
    { requiredKeys: [] },
  );
  await fc.assert(
    fc.property(backups, keep, (all, { count = 1, ageMs = 0 }) => {
      const good = all.filter(({ isCounted }) => isCounted);
      // A restore to a given time needs the last good backup before that time, and the archives of all later backups.
      const base = good.find(({ fromMs }) => fromMs <= nowMs - ageMs);
      const keptFromMs = Math.min(base?.fromMs ?? 0, good[count - 1]?.fromMs ?? 0);
      const older = all.filter(({ fromMs }) => fromMs < keptFromMs).map(({ id }) => id);
      expect(expiredBackups(all, { count, ageMs: ageMs || undefined }, nowMs)).toEqual(older.toReversed());
    }),
    { numRuns: 1000 },
  );
});

test('a backup with a wrong date removes no recent backup, and keeps no old one', () => {
  const backups = [3, 95, 80, 9000, 60].map((fromMs) => ({ id: String(fromMs), fromMs, isCounted: true }));
  expect(expiredBackups(backups, { ageMs: 10 }, 100)).toEqual(['60', '9000']);
});

/** Stores a backup without collections, with one file of its archive. */
async function storeBackup(
  target: BackupTarget,
  days: number,
  fields: Partial<Manifest> = {},
): Promise<string> {
  const at = daysAgo(days).toISOString();
  const id = backupId(new Date(at), 'abcdef');
  const manifest: Manifest = {
    format: 1,
    id,
    cluster: 'ours',
    startedAt: at,
    finishedAt: at,
    isOfAll: true,
    isScheduled: true,
    splitTransactions: [],
    hasArchive: true,
    nodeNumbers: [1],
    collections: [],
    files: [],
    warnings: [],
    nodes: [{ name: 'n1', number: 1, position: '1', at, postgres: '18' }],
    ...fields,
  };
  await target.write(`${id}/changes/n1/file`, 'changes');
  await target.write(manifestName(id), JSON.stringify(manifest));
  await markCounted(target, id);
  return id;
}

async function retain(
  target: BackupTarget,
  keep: { count?: number; ageMs?: number },
  archiving: string[] = [],
) {
  const removed: string[] = [];
  const onRemoved = (id: string) => void removed.push(id);
  return {
    isComplete: await removeExpired(target, { cluster: 'ours', keep, archiving, onRemoved }),
    removed,
  };
}

test('only expired backups of the own schedule are removed, each with its archive', async () => {
  using folder = temporaryFolder();
  const target = await openTarget({ backupTarget: folder.path });
  const expired = await storeBackup(target, 9);
  const base = await storeBackup(target, 8);
  const damaged = await storeBackup(target, 12);
  await target.write(manifestName(damaged), '{');
  const bad = await storeBackup(target, 1);
  await target.remove(`${bad}/counted`);
  const good = await storeBackup(target, 2);
  const others = [
    await storeBackup(target, 10, { isScheduled: false }),
    await storeBackup(target, 11, { cluster: 'x' }),
  ];

  expect(await retain(target, { count: 1, ageMs: 7 * 86_400_000 })).toEqual({
    isComplete: true,
    removed: [expired],
  });
  expect(await retain(target, { count: 1 })).toEqual({ isComplete: true, removed: [base] });
  expect(readdirSync(folder.path).sort()).toEqual([damaged, bad, good, ...others].sort());
});

const on = (...ids: string[]) => {
  const at = daysAgo(9).toISOString();
  const nodes = [{ name: 'n1', number: 1, position: '1', at, postgres: '18' }];
  return { earlier: ids.map((id) => ({ id, startedAt: at, nodes })) };
};

test('a backup stays as long as an incremental one builds on it, and is removed after that one', async () => {
  using folder = temporaryFolder();
  const target = await openTarget({ backupTarget: folder.path });
  const full = await storeBackup(target, 4);
  const first = await storeBackup(target, 3, on(full));
  const second = await storeBackup(target, 2, on(full, first));
  expect(await retain(target, { count: 1 })).toEqual({ isComplete: true, removed: [] });
  await storeBackup(target, 1);
  expect(await retain(target, { count: 1 }, [first])).toEqual({ isComplete: false, removed: [second] });
  expect(await retain(target, { count: 1 })).toEqual({ isComplete: true, removed: [first, full] });
});

test('a folder that has lost its manifest stays while an incremental backup builds on it', async () => {
  using folder = temporaryFolder();
  const target = await openTarget({ backupTarget: folder.path });
  const full = await storeBackup(target, 4);
  const incremental = await storeBackup(target, 3, on(full));
  const idleSince = daysAgo(-1);
  await target.remove(manifestName(full));
  expect(await removeLeftovers(target, { idleSince })).toEqual([]);
  await target.remove(manifestName(incremental));
  expect(await removeLeftovers(target, { idleSince })).toEqual([incremental, full]);
});

test('a backup stays while it is read or archived, and a hold that nobody renews runs out', async () => {
  using folder = temporaryFolder();
  const target = await openTarget({ backupTarget: folder.path });
  const read = await storeBackup(target, 4);
  const crashed = await storeBackup(target, 3);
  const archived = await storeBackup(target, 2);
  await storeBackup(target, 1);
  await using hold = await holdBackup(target, read, 'job');
  await (await holdBackup(target, crashed, 'job'))[Symbol.asyncDispose]();
  expect(await retain(target, { count: 1 }, [archived])).toEqual({ isComplete: false, removed: [] });

  await hold.release();
  utimesSync(join(folder.path, crashed, 'holds/job'), daysAgo(0.03), daysAgo(0.03));
  expect(await retain(target, { count: 1 })).toEqual({
    isComplete: true,
    removed: [read, crashed, archived],
  });
});

test('a reader that comes between the check and the removal keeps the whole backup', async () => {
  using folder = temporaryFolder();
  const target = await openTarget({ backupTarget: folder.path });
  const old = await storeBackup(target, 2);
  await storeBackup(target, 1);
  await using holds = new AsyncDisposableStack();
  const remove = target.remove.bind(target);
  target.remove = async (name) => {
    holds.use(await holdBackup(target, old, 'job'));
    await remove(name);
  };
  expect((await retain(target, { count: 1 })).removed).toEqual([]);
  expect((await listBackups(target)).backups.map(({ id }) => id)).toContain(old);
  expect(await namesIn(target, `${old}/changes`)).toHaveLength(1);
});

test('the remains of killed backups go after a day; running backups and files of others stay', async () => {
  using folder = temporaryFolder();
  const target = await openTarget({ backupTarget: folder.path });
  const whole = await storeBackup(target, 5);
  const killed = backupId(daysAgo(4), 'aaaaaa');
  const running = backupId(daysAgo(3), 'bbbbbb');
  const justBegun = backupId(new Date(), 'cccccc');
  for (const name of [killed, running, justBegun, 'photos']) await target.write(`${name}/file`, 'x');
  for (const name of [whole, 'photos']) writeFileSync(join(folder.path, name, '.unfinished-1'), 'x');
  const everything = () => readdirSync(folder.path, { recursive: true, encoding: 'utf8' }).sort();
  for (const name of everything()) utimesSync(join(folder.path, name), daysAgo(2), daysAgo(2));
  await using _hold = await holdBackup(target, running, 'job');
  const before = everything();

  expect(await removeLeftovers(target)).toEqual([killed]);
  const gone = before.filter((name) => !everything().includes(name));
  expect(gone).toEqual([`${whole}/.unfinished-1`, killed, `${killed}/file`]);
});
