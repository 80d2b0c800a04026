/** The contract of a backup target. Folders and S3 pass the same tests. */
import { createHash, randomBytes } from 'node:crypto';
import { mkdtempSync, rmSync, writeFileSync } from 'node:fs';
import { tmpdir } from 'node:os';
import { join } from 'node:path';
import { buffer } from 'node:stream/consumers';
import { expect, test } from '@jest/globals';
import { generateX25519Identity, identityToRecipient } from 'age-encryption';
import { openTarget } from '#features/backup/targets/open.ts';
import type { BackupTarget } from '#features/backup/targets/target.ts';

export const mebibyte = 1024 * 1024;
export const sha256Of = (bytes: Uint8Array): string => createHash('sha256').update(bytes).digest('hex');
export const inFuture = (): Date => new Date(Date.now() + 3_600_000);

export async function namesIn(target: BackupTarget, folder = ''): Promise<string[]> {
  const names: string[] = [];
  for await (const { name } of target.list(folder)) names.push(name);
  return names;
}

export function temporaryFolder(): Disposable & { readonly path: string } {
  const path = mkdtempSync(join(tmpdir(), 'pgquorum-backups-'));
  return { path, [Symbol.dispose]: () => rmSync(path, { recursive: true, force: true }) };
}

export async function newKey(folder: string): Promise<{ recipient: string; file: string }> {
  const identity = await generateX25519Identity();
  const recipient = await identityToRecipient(identity);
  const file = join(folder, `${recipient}.key`);
  writeFileSync(file, `# public key: ${recipient}\n${identity}\n`);
  return { recipient, file };
}

/** Starts a write that sends more than one part of an S3 multipart upload and then stalls, as if it was killed. */
async function stalledWrite(target: BackupTarget, name: string) {
  const stalled = Promise.withResolvers<void>();
  const goOn = Promise.withResolvers<void>();
  const content = async function* () {
    for (let count = 0; count < 17; count++) yield Buffer.alloc(mebibyte, count);
    stalled.resolve();
    await goOn.promise;
    yield Buffer.from('end');
  };
  const abort = new AbortController();
  const written = target.write(name, content(), { signal: abort.signal });
  await Promise.race([stalled.promise, written]);
  return { written, abort, goOn };
}

/**
 * Defines the tests. `newPlace` returns an empty location for backups. `untilIdle` resolves when the stalled writes to
 * that location have no request in progress.
 */
export function targetContract(
  newPlace: () => string,
  untilIdle?: (place: string) => Promise<unknown>,
): void {
  const open = () => openTarget({ backupTarget: newPlace() });
  filesContract(open);
  unfinishedContract(open, untilIdle);
  damageContract(open);
  keysContract(newPlace);
}

function filesContract(open: () => Promise<BackupTarget>): void {
  test.each([0, 1, 8 * mebibyte, 16 * mebibyte + 3])(
    'a file of %d bytes is read as it was written',
    async (bytes) => {
      const target = await open();
      const content = randomBytes(bytes);
      const pieces = [content.subarray(0, 7), content.subarray(7, 7), content.subarray(7)];
      const expected = await target.write('a/b/file', pieces);
      expect(expected).toEqual({ bytes, sha256: sha256Of(content) });
      expect(sha256Of(await buffer(target.read('a/b/file', { expected })))).toBe(expected.sha256);
    },
  );

  test('the files of a folder are listed in the order of their names, without those of its neighbor', async () => {
    const target = await open();
    expect([await namesIn(target), await target.folders()]).toEqual([[], []]);
    for (const name of ['b/2', 'b/1/x', 'b-2/x', 'a', 'b/10']) await target.write(name, name);
    expect((await namesIn(target)).sort()).toEqual(['a', 'b-2/x', 'b/1/x', 'b/10', 'b/2']);
    expect(await namesIn(target, 'b')).toEqual(['b/1/x', 'b/10', 'b/2']);
    expect([await target.folders(), await target.folders('b/')]).toEqual([['b', 'b-2'], ['1']]);
    await target.removeFolder('b');
    await target.remove('a');
    await target.remove('never/written');
    expect(await namesIn(target)).toEqual(['b-2/x']);
  });

  test('no name leads out of the target', async () => {
    const target = await open();
    const refused = { code: 'backup_target_not_allowed' };
    for (const name of ['../x', 'a/../../x', '/x', 'a//b', '.', '', 'a\\..\\x', 'a\0']) {
      await expect(target.write(name, 'x')).rejects.toMatchObject(refused);
      await expect(target.readWhole(name)).rejects.toMatchObject(refused);
      await expect(target.remove(name)).rejects.toMatchObject(refused);
      await expect(target.removeFolder(name)).rejects.toMatchObject(refused);
    }
    await expect(target.folders('..')).rejects.toMatchObject(refused);
  });
}

function unfinishedContract(
  open: () => Promise<BackupTarget>,
  untilIdle?: (place: string) => Promise<unknown>,
): void {
  test('a file appears only when it is whole, and the old one stays until then', async () => {
    const target = await open();
    await target.write('a/file', 'old');
    const { written, goOn } = await stalledWrite(target, 'a/file');
    expect([String(await target.readWhole('a/file')), await namesIn(target)]).toEqual(['old', ['a/file']]);
    goOn.resolve();
    await target.check('a/file', await written);
  });

  test.each(['fails', 'is aborted'])(
    'a write whose source %s leaves nothing, and throws that error',
    async (how) => {
      const target = await open();
      const { written, abort, goOn } = await stalledWrite(target, 'a/file');
      await untilIdle?.(target.place);
      const cause = Object.assign(new Error('of the source'), { code: 'ENOSPC' });
      if (how === 'fails') goOn.reject(cause);
      else goOn.resolve(abort.abort(cause));
      await expect(written).rejects.toBe(cause);
      expect([await namesIn(target), await target.removeUnfinished('', inFuture())]).toEqual([[], 0]);
    },
  );

  test('the remains of a write are removed once it has been idle, and only in the given folder', async () => {
    const target = await open();
    await target.write('a/whole', 'x');
    const writes = [await stalledWrite(target, 'a/file'), await stalledWrite(target, 'ab/file')];
    await untilIdle?.(target.place);
    expect(await target.removeUnfinished('', new Date(Date.now() - 3_600_000))).toBe(0);
    expect(await target.removeUnfinished('a', inFuture())).toBe(1);
    expect(await namesIn(target)).toEqual(['a/whole']);
    await target.removeFolder('ab');
    expect(await target.removeUnfinished('', inFuture())).toBe(0);
    for (const { goOn, written } of writes) {
      goOn.resolve();
      await expect(written).rejects.toMatchObject({ code: 'backup_target_unreachable' });
    }
    expect(await namesIn(target)).toEqual(['a/whole']);
  });
}

function damageContract(open: () => Promise<BackupTarget>): void {
  test('a missing file is an error that names it', async () => {
    const target = await open();
    await expect(buffer(target.read('a/gone'))).rejects.toMatchObject({
      code: 'backup_file_missing',
      detail: expect.stringContaining(`${target.place}/a/gone does not exist`),
    });
    expect(await target.readWhole('a/gone')).toBeNull();
  });

  test.each([
    ['0123456780', 'another checksum'],
    ['01234', '5 bytes instead of 10'],
  ])('a damaged file is an error that names it: %s', async (content, how) => {
    const target = await open();
    const expected = await target.write('file', '0123456789');
    await target.write('file', content);
    const damaged = {
      code: 'backup_damaged',
      detail: expect.stringContaining(`${target.place}/file is damaged: it has ${how}`),
    };
    await expect(buffer(target.read('file', { expected }))).rejects.toMatchObject(damaged);
    await expect(target.check('file', expected)).rejects.toMatchObject(damaged);
  });
}

function keysContract(newPlace: () => string): void {
  test('the public key is enough to write and to check, and only a private key that fits can read', async () => {
    using keys = temporaryFolder();
    const first = await newKey(keys.path);
    const second = await newKey(keys.path);
    const wrong = await newKey(keys.path);
    const backupTarget = newPlace();
    const writer = await openTarget({ backupTarget, backupRecipients: [first.recipient, second.recipient] });
    const readWith = async (backupIdentityFile?: string) =>
      String(await (await openTarget({ backupTarget, backupIdentityFile })).readWhole('rows', { expected }));
    const rows = 'a secret row\n'.repeat(20_000);
    const expected = await writer.write('rows', rows);
    await writer.write('manifest', 'no rows', { plain: true });

    await writer.check('rows', expected);
    expect(String(await writer.readWhole('manifest'))).toBe('no rows');
    expect([await readWith(first.file), await readWith(second.file)]).toEqual([rows, rows]);
    for (const [file, remedy] of [
      [undefined, 'this server has no private key. Set PGQUORUM_BACKUP_IDENTITY_FILE'],
      [wrong.file, `no key in ${wrong.file} fits`],
      [join(keys.path, 'absent'), `${keys.path}/absent cannot be read`],
    ])
      await expect(readWith(file)).rejects.toMatchObject({
        code: 'backup_key_missing',
        detail: expect.stringContaining(`${backupTarget}/rows is encrypted, and ${remedy}`),
      });
  });
}
