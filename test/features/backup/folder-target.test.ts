/** Backup targets in folders, the places that the settings allow, and encryption with the real `age` command. */
import { execFileSync, spawn, spawnSync } from 'node:child_process';
import { randomBytes, randomUUID } from 'node:crypto';
import { once } from 'node:events';
import { mkdirSync, readdirSync, readFileSync, statSync, symlinkSync, writeFileSync } from 'node:fs';
import { join } from 'node:path';
import { afterAll, describe, expect, test } from '@jest/globals';
import { holdBackup } from '#features/backup/targets/hold.ts';
import { openTarget } from '#features/backup/targets/open.ts';
import { projectRoot } from '#core/platform/config/project-root.ts';
import { loadSettings } from '#testing/settings.ts';
import { mebibyte, namesIn, newKey, sha256Of, targetContract, temporaryFolder } from './target-contract.ts';

const all = temporaryFolder();
afterAll(() => all[Symbol.dispose]());
const newPlace = (): string => join(all.path, randomUUID());
const notAllowed = { code: 'backup_target_not_allowed' };

describe('a folder', () => {
  targetContract(newPlace);

  test('only the user of the server can read a backup', async () => {
    const target = await openTarget({ backupTarget: newPlace() });
    await target.write('a/file', 'rows');
    expect(['a', 'a/file'].map((name) => statSync(join(target.place, name)).mode & 0o077)).toEqual([0, 0]);
  });

  test('a read that is cancelled while its file is opened leaves no error behind that ends the process', async () => {
    const target = await openTarget({ backupTarget: newPlace() });
    await target.write('a/file', 'rows');
    const cancel = new AbortController();
    const reading = target.readWhole('a/file', { signal: cancel.signal });
    cancel.abort();
    await expect(reading).rejects.toMatchObject({ name: 'AbortError' });
    // If the cancelled read raised an unhandled error, it would do so during this second read.
    expect(String(await target.readWhole('a/file'))).toBe('rows');
  });

  test('a place that cannot be a folder is refused with the cause and the remedy', async () => {
    const place = newPlace();
    writeFileSync(place, '');
    await expect((await openTarget({ backupTarget: place })).write('a/file', 'x')).rejects.toMatchObject({
      code: 'backup_target_refused',
      detail: expect.stringMatching(`^cannot write ${place}/a/file: ENOTDIR.* Make ${place} a folder`),
    });
  });

  // The small tmpfs is mounted in its own namespace, so it disappears when the process ends.
  const mount = ['-rm', 'sh', '-c', 'mount -t tmpfs -o size=1m disk "$0" && echo && cat', all.path];
  const available = spawnSync('unshare', mount, { input: '' }).status === 0;
  (available ? test : test.skip)(
    'a full disk is named, and the failed write gives its space back',
    async () => {
      const disk = spawn('unshare', mount);
      try {
        await once(disk.stdout, 'data');
        const target = await openTarget({ backupTarget: `/proc/${disk.pid}/root${all.path}` });
        await expect(target.write('a/large', randomBytes(2 * mebibyte))).rejects.toMatchObject({
          code: 'backup_target_full',
          detail: expect.stringMatching(
            `^cannot write ${target.place}/a/large: the disk is full .*Free some space`,
          ),
        });
        await target.write('a/fits', randomBytes(mebibyte));
        // A restore must work from a full disk.
        await (await holdBackup(target, 'a', 'restore')).release();
        expect(await namesIn(target)).toEqual(['a/fits']);
      } finally {
        disk.stdin.end();
      }
    },
  );
});

test.each(['gateway', 'replicator'])('the %s loads the SDK and age only when it uses them', (app) => {
  const bundle = readFileSync(join(projectRoot, `dist/apps/${app}/src/process.js`), 'utf8');
  const mentions = bundle.match(
    /^.*(s3-client\.mjs|age-encryption\.mjs|node_modules\/(@aws-sdk|age-encryption)).*/gm,
  );
  expect(mentions).toEqual(Array.from({ length: 3 }, () => expect.stringContaining('await import(')));
});

describe('the places that the settings allow', () => {
  const settings = loadSettings({
    PGQUORUM_BACKUP_TARGET: '/srv/backups/',
    PGQUORUM_BACKUP_ALLOWED_TARGETS: 's3://bucket/team, /mnt/usb',
  });

  test.each([
    [undefined, '/srv/backups'],
    ['/srv/backups//daily/', '/srv/backups/daily'],
    ['/mnt/usb', '/mnt/usb'],
  ])('%s is allowed', async (wanted, place) => {
    expect((await openTarget(settings, wanted)).place).toBe(place);
  });

  test.each([
    '/srv/backups-evil',
    '/srv/backups/../../etc',
    '/srv',
    'srv/backups',
    '',
    'file:///srv/backups',
    '/bucket/team',
    's3://srv/backups',
    's3://bucket',
    's3://bucket/team-evil',
    's3://bucket/team/../other',
    's3://bucket/team/%2e%2e/other',
    's3://bucket.evil.example/team',
    's3://bucket:9000/team',
    's3://key:secret@bucket/team',
    's3://bucket/team/x?endpoint=http://evil.example',
    'https://evil.example/bucket/team',
  ])('%j is refused, and no secret is repeated', async (wanted) => {
    await expect(openTarget(settings, wanted)).rejects.toMatchObject({
      ...notAllowed,
      detail: expect.not.stringContaining('secret'),
    });
  });

  test('without a setting no place is allowed, and a wrong setting is reported at the start', async () => {
    await expect(openTarget({}, all.path)).rejects.toMatchObject(notAllowed);
    await expect(openTarget({})).rejects.toThrow('Set PGQUORUM_BACKUP_TARGET');
    expect(() =>
      loadSettings({ PGQUORUM_BACKUP_TARGET: 'backups', PGQUORUM_BACKUP_RECIPIENTS: 'AGE-SECRET-KEY-1X' }),
    ).toThrow(/TARGET: must be an absolute path.*RECIPIENTS: 0: must be a public key/);
  });

  test('the allowed folder may be a symbolic link, but no link below it is followed', async () => {
    const real = newPlace();
    const link = newPlace();
    const outside = newPlace();
    for (const folder of [real, outside]) mkdirSync(folder);
    writeFileSync(join(outside, 'secret'), 'x');
    symlinkSync(real, link);
    const target = await openTarget({ backupTarget: link });
    await target.write('file', 'x');
    symlinkSync(outside, join(real, 'out'));
    symlinkSync(join(outside, 'secret'), join(real, 'secret'));

    for (const attempt of [
      () => openTarget({ backupTarget: link }, join(link, 'out/below')),
      () => target.readWhole('secret'),
      () => target.readWhole('out/secret'),
      () => target.write('out/new/file', 'x'),
      () => target.remove('out/secret'),
      () => target.removeFolder('out'),
      () => namesIn(target, 'out'),
    ])
      await expect(attempt()).rejects.toMatchObject(notAllowed);
    expect([await namesIn(target), readdirSync(outside)]).toEqual([['file'], ['secret']]);
  });
});

describe('encryption', () => {
  const available = spawnSync('age', ['--version']).status === 0;
  (available ? test : test.skip).each([0, 65_536, 200_001])(
    'the age command reads %d bytes that pgquorum has encrypted, and the other way round',
    async (bytes) => {
      const key = `${newPlace()}.key`;
      execFileSync('age-keygen', ['-o', key], { stdio: 'ignore' });
      const recipient = String(execFileSync('age-keygen', ['-y', key])).trim();
      const backupTarget = newPlace();
      const content = randomBytes(bytes);
      const file = join(backupTarget, 'file');
      const stored = await (
        await openTarget({ backupTarget, backupRecipients: [recipient] })
      ).write('file', content);
      expect(stored.sha256).toBe(sha256Of(readFileSync(file)));
      expect(sha256Of(execFileSync('age', ['-d', '-i', key, file]))).toBe(sha256Of(content));

      writeFileSync(file, execFileSync('age', ['-r', recipient], { input: content }));
      const reader = await openTarget({ backupTarget, backupIdentityFile: key });
      expect(sha256Of((await reader.readWhole('file'))!)).toBe(sha256Of(content));
    },
  );

  test('an encrypted file that was changed or cut is damaged, and not a matter of the key', async () => {
    const { recipient, file: backupIdentityFile } = await newKey(all.path);
    const target = await openTarget({
      backupTarget: newPlace(),
      backupRecipients: [recipient],
      backupIdentityFile,
    });
    const expected = await target.write('file', randomBytes(200_000));
    const path = join(target.place, 'file');
    const whole = readFileSync(path);
    const changedAt = (at: number) => whole.with(at, whole[at] === 65 ? 66 : 65);
    for (const [content, options] of [
      [changedAt(100_000), {}],
      [whole.subarray(0, 131_000), {}],
      [whole.subarray(0, 60), {}],
      [changedAt(40), { expected }],
    ] as const) {
      writeFileSync(path, content);
      await expect(target.readWhole('file', options)).rejects.toMatchObject({ code: 'backup_damaged' });
    }
  });

  test('a write with a mistyped public key fails, and stores nothing in plain text', async () => {
    const target = await openTarget({ backupTarget: newPlace(), backupRecipients: ['age1mistyped'] });
    await expect(target.write('file', 'rows')).rejects.toMatchObject({ code: 'settings_invalid' });
    expect(await namesIn(target)).toEqual([]);
  });

  test('encryption takes from its source only as fast as the storage writes', async () => {
    const { recipient } = await newKey(all.path);
    const target = await openTarget({ backupTarget: newPlace(), backupRecipients: [recipient] });
    let aheadMax = 0;
    const content = function* () {
      for (let yieldedBytes = 0; yieldedBytes < 8 * mebibyte; yieldedBytes += 65_536) {
        const [written = 0] = readdirSync(target.place).map(
          (name) => statSync(join(target.place, name)).size,
        );
        aheadMax = Math.max(aheadMax, yieldedBytes - written);
        yield Buffer.alloc(65_536);
      }
    };
    await target.write('file', content());
    expect(aheadMax).toBeLessThan(mebibyte);
  });
});
