/** Finds the backups in a target, and reads their files. */
import { pipeline, Readable } from 'node:stream';
import { buffer } from 'node:stream/consumers';
import { createGunzip } from 'node:zlib';
import { hasCode, PgquorumError } from '#core/platform/errors/error.ts';
import { wallClockMs } from '#core/platform/runtime.ts';
import type { BackupTarget, Cancellable } from '../targets/target.ts';
import {
  backupIdPattern,
  manifestName,
  manifestSchema,
  type BackupFile,
  type CopiedTable,
  type Dump,
  type Manifest,
} from './manifest.ts';
import { readToc, type Toc } from '#core/postgres/dump-toc.ts';
import { clockToleranceMs } from '#core/platform/cluster-clock.ts';

/** The line that ends the rows in a dump of pg_dump. */
export const endOfRows = Buffer.from('\\.\n');

const damaged = (target: BackupTarget, name: string, why: string, cause?: unknown): PgquorumError =>
  new PgquorumError(
    'backup_damaged',
    `${target.place}/${name} is damaged: ${why}. Put back a copy of the file, or use another backup`,
    { cause },
  );

/** Returns null if the folder has no manifest, and so is no backup. Throws `backup_damaged`. */
export async function findManifest(
  target: BackupTarget,
  id: string,
  options?: Cancellable,
): Promise<Manifest | null> {
  const name = manifestName(id);
  const bytes = backupIdPattern.test(id) ? await target.readWhole(name, options) : null;
  if (bytes === null) return null;
  let manifest: Manifest;
  try {
    manifest = manifestSchema.parse(JSON.parse(bytes.toString()));
  } catch (cause) {
    throw damaged(target, name, 'it is not a manifest that this version of pgquorum knows', cause);
  }
  if (manifest.id !== id) throw damaged(target, name, `it belongs into the folder ${manifest.id}`);
  return manifest;
}

/** Without an id, returns the newest backup. Throws `backup_not_found` or `backup_damaged`. */
export async function readManifest(target: BackupTarget, id?: string): Promise<Manifest> {
  for (const backupId of id === undefined ? await backupFolders(target) : [id]) {
    const manifest = await findManifest(target, backupId);
    if (manifest !== null) return manifest;
  }
  throw new PgquorumError('backup_not_found', `${target.place} has no backup${id ? ` ${id}` : ''}`);
}

/** The ids of all folders, newest first. Some may belong to backups that are being made, or were interrupted. */
export const backupFolders = async (target: BackupTarget, options?: Cancellable): Promise<string[]> =>
  (await target.folders('', options)).filter((name) => backupIdPattern.test(name)).toReversed();

/** Whether a time in a backup cannot be right. This needs a wrong clock on most nodes, then or now. */
export const isInFuture = (timeMs: number): boolean => timeMs > wallClockMs() + 2 * clockToleranceMs;

export interface BackupList {
  /** Newest first. */
  readonly backups: Manifest[];
  /** The ids of backups whose manifest cannot be read. The other backups are listed nevertheless. */
  readonly damaged: string[];
  /** The ids of folders without a manifest. */
  readonly unfinished: string[];
}

const readsAtOnce = 16;

export async function listBackups(target: BackupTarget): Promise<BackupList> {
  const ids = await backupFolders(target);
  const found: (Manifest | null | 'damaged')[] = [];
  const find = (id: string) =>
    findManifest(target, id).catch((cause: unknown) => {
      if (hasCode(cause, 'backup_damaged')) return 'damaged' as const;
      throw cause;
    });
  for (let at = 0; at < ids.length; at += readsAtOnce)
    found.push(...(await Promise.all(ids.slice(at, at + readsAtOnce).map(find))));
  return {
    backups: found.filter((manifest) => manifest !== null && manifest !== 'damaged'),
    damaged: ids.filter((_, at) => found[at] === 'damaged'),
    unfinished: ids.filter((_, at) => found[at] === null),
  };
}

/** Whether the target has every file that the manifest lists. Their contents are not read. */
export async function hasFiles(
  target: BackupTarget,
  { files }: Manifest,
  options?: Cancellable,
): Promise<boolean> {
  const present = new Set<string>();
  for (const id of new Set(files.map(({ name }) => name.split('/')[0]!)))
    for await (const { name } of target.list(`${id}/dumps`, options)) present.add(name);
  return files.every(({ name }) => present.has(name));
}

/** Removes the manifest first, so that no backup is ever listed whose files are gone. */
export async function removeBackup(target: BackupTarget, id: string, options?: Cancellable): Promise<void> {
  await target.remove(manifestName(id), options);
  await target.removeFolder(id, options);
  await target.removeUnfinished(id, new Date(wallClockMs()), options);
}

function fileOf(target: BackupTarget, manifest: Manifest, name: string): BackupFile {
  const file = manifest.files.find((candidate) => candidate.name === name);
  if (file === undefined) throw damaged(target, manifestName(manifest.id), `it has no checksum of ${name}`);
  return file;
}

/** The statements that create the table, in their order. `sections` (dump-toc.ts) says which come before the rows. */
export async function readDumpToc(target: BackupTarget, manifest: Manifest, dump: Dump): Promise<Toc> {
  return readToc(await buffer(target.read(dump.toc, { expected: fileOf(target, manifest, dump.toc) })));
}

/**
 * The rows of a table in the text format of `copy`, without the end marker. Chunks may end anywhere. The checksum is
 * compared after the last byte, so commit nothing before the iterator has ended.
 */
export async function* readCopied(
  target: BackupTarget,
  manifest: Manifest,
  { file }: CopiedTable,
  options: Cancellable = {},
): AsyncGenerator<Buffer, void> {
  const stored = target.read(file, { ...options, expected: fileOf(target, manifest, file) });
  // An error of any stream in the pipeline is thrown when `text` is read.
  const text = pipeline(
    Readable.from(stored, { objectMode: false }),
    createGunzip({ chunkSize: 256 * 1024 }),
    () => undefined,
  );
  let held = Buffer.alloc(0);
  try {
    for await (const chunk of text) {
      const bytes = Buffer.concat([held, chunk as Buffer]);
      held = bytes.subarray(-endOfRows.length);
      if (bytes.length > held.length) yield bytes.subarray(0, -held.length);
    }
  } catch (cause) {
    if (!String((cause as NodeJS.ErrnoException).code).startsWith('Z_')) throw cause;
    throw damaged(target, file, 'it cannot be decompressed', cause);
  }
  if (!held.equals(endOfRows)) throw damaged(target, file, 'its end is missing');
}
