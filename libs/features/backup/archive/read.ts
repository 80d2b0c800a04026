/**
 * Reads the archive of one node of a backup. It needs only the backup target, and no running node.
 *
 * Invariant: whatever is returned follows the snapshot without a gap, and each row comes once. A missing or damaged
 * file is an error that names the last moment that can still be restored.
 */
import { pipeline } from 'node:stream';
import { createGunzip } from 'node:zlib';
import type { Position } from '#core/model/changes/change.ts';
import { isPgquorumError, PgquorumError } from '#core/platform/errors/error.ts';
import type { BackupTarget } from '../targets/target.ts';
import {
  archiveFolder,
  chainOf,
  decodeEntries,
  isBefore,
  parseFileName,
  reachedName,
  receivedOf,
  type ArchiveEntry,
  type ArchiveFile,
  type Chain,
  type Cursor,
  type RestorePoint,
} from './files.ts';
import type { Received } from './received.ts';

export interface ArchiveSource {
  readonly target: BackupTarget;
  /** The id of the backup. */
  readonly backup: string;
  /** The node and its snapshot, as the manifest has them. */
  readonly node: { readonly name: string; readonly position: string; readonly at: string };
  readonly signal?: AbortSignal;
}

export interface ArchiveReach {
  /** The snapshot. */
  readonly first: RestorePoint;
  /** The last point to which the archive can restore. */
  readonly last: RestorePoint;
  /** Describes a gap after `last`, if later files exist or have existed. */
  readonly gap: string | null;
}

export const snapshotOf = ({ node }: ArchiveSource): RestorePoint => ({
  position: BigInt(node.position),
  timeMs: Date.parse(node.at),
});

export const timeText = (timeMs: number): string => new Date(Math.ceil(timeMs)).toISOString();

export async function listArchive({
  target,
  backup,
  node,
  signal,
}: Omit<ArchiveSource, 'node'> & { readonly node: { readonly name: string } }): Promise<ArchiveFile[]> {
  const files: ArchiveFile[] = [];
  for await (const { name } of target.list(archiveFolder(backup, node.name), { signal })) {
    const file = parseFileName(name);
    if (file !== null) files.push(file);
  }
  return files;
}

/** Lists the files that follow the snapshot without a gap. `gap` describes what is missing after them, or is null. */
async function readChain(source: ArchiveSource): Promise<Chain & { readonly gap: string | null }> {
  const { target, backup, node, signal } = source;
  // Read the stored end position before listing the files, because the writer stores it after each file.
  const reached = String(await target.readWhole(reachedName(backup, node.name), { signal }));
  const chain = chainOf(await listArchive(source), snapshotOf(source));
  const reaches = `This backup reaches only to ${timeText(chain.end.timeMs)}`;
  if (chain.afterGap !== null) {
    const what = `a file before ${target.place}/${chain.afterGap.name} is missing`;
    return { ...chain, gap: `the archive has a gap: ${what}. ${reaches}` };
  }
  if (!/^\d+$/.test(reached) || BigInt(reached) <= chain.end.position) return { ...chain, gap: null };
  const folder = `${target.place}/${archiveFolder(backup, node.name)}`;
  return { ...chain, gap: `the last files of the archive are missing in ${folder}. ${reaches}` };
}

const missing = (what: string): PgquorumError =>
  new PgquorumError(
    'backup_file_missing',
    `${what}. Put the file back, restore to an earlier moment, or use another backup`,
  );

/**
 * Returns the range that can be restored, judging only by the names of the archive files. A backup without an archive
 * can restore only its snapshot.
 */
export async function archiveReach(source: ArchiveSource): Promise<ArchiveReach> {
  const chain = await readChain(source);
  return { first: snapshotOf(source), last: chain.end, gap: chain.gap };
}

/**
 * The last restore point that is not later than the time. `Infinity` asks for the newest restore point. For a time
 * before the snapshot, the snapshot is returned. Throws `backup_file_missing` if the time lies in or after a gap.
 */
export async function pointBefore(source: ArchiveSource, timeMs: number): Promise<RestorePoint> {
  const chain = await readChain(source);
  // Search from the end, because a wrong clock may have dated earlier commits too late.
  const later = chain.files.findLastIndex((file) => file.timeMs <= timeMs) + 1;
  if (later === chain.files.length) {
    if (chain.gap !== null && timeMs > Math.ceil(chain.end.timeMs)) throw missing(chain.gap);
    return chain.end;
  }
  const before = chain.files[later - 1];
  let point = before ? { position: before.to.position, timeMs: before.timeMs } : snapshotOf(source);
  for await (const entries of readFile(source, chain.files[later]!, { position: point.position, rows: 0 }))
    for (const entry of entries)
      if (entry.kind === 'commit' && entry.point.timeMs <= timeMs) point = entry.point;
  return point;
}

const gapOf = ({ target, backup, node }: ArchiveSource, { end }: Chain, position: Position): string | null =>
  end.position >= position
    ? null
    : `a file is missing in ${target.place}/${archiveFolder(backup, node.name)}, which the next backup needs`;

/** Says what is missing if the archive does not reach the position, judging only by the names of the files. */
export const gapBefore = async (source: ArchiveSource, position: Position): Promise<string | null> =>
  gapOf(source, chainOf(await listArchive(source), snapshotOf(source)), position);

/** The transactions that have committed before the position. Throws if the archive does not reach it. */
export async function* readUntil(
  source: ArchiveSource,
  position: Position,
): AsyncGenerator<readonly ArchiveEntry[]> {
  const chain = await readChain(source);
  const gap = gapOf(source, chain, position);
  if (gap !== null) throw missing(gap);
  // The last commit before the position is in the first file that ends after it, or ends the file before that one.
  const later = chain.files.findLastIndex(({ to }) => to.position <= position) + 1;
  const before = chain.files[later - 1];
  let point = before ? { position: before.to.position, timeMs: before.timeMs } : snapshotOf(source);
  if (later < chain.files.length)
    for await (const entries of readFile(source, chain.files[later]!, { position: point.position, rows: 0 }))
      for (const entry of entries)
        if (entry.kind === 'commit' && entry.point.position <= position) point = entry.point;
  yield* readArchive(source, point);
}

/**
 * The node's transactions from the snapshot up to the restore point, in commit order. A batch of entries may end inside
 * a transaction. Damage may show only at the end of a file, so do not rely on any entry before the iteration has ended.
 */
export async function* readArchive(
  source: ArchiveSource,
  point: RestorePoint,
): AsyncGenerator<readonly ArchiveEntry[]> {
  let reached: Cursor = { position: snapshotOf(source).position, rows: 0 };
  if (point.position === reached.position) return;
  const chain = await readChain(source);
  for (const file of chain.files) {
    let isAtPoint = false;
    for await (const entries of readFile(source, file, reached)) {
      if (isAtPoint) continue;
      const last = entries.findIndex(
        (entry) => entry.kind === 'commit' && entry.point.position === point.position,
      );
      isAtPoint = last !== -1;
      yield isAtPoint ? entries.slice(0, last + 1) : entries;
    }
    if (isAtPoint) return;
    reached = file.to;
  }
  throw missing(
    chain.gap ??
      `the archive in ${source.target.place}/${archiveFolder(source.backup, source.node.name)} lacks the file ` +
        `with the commit of ${timeText(point.timeMs)}`,
  );
}

/**
 * The transactions after the restore point, as far as the archive reaches. As in `readArchive`, damage may show only at
 * the end of a file.
 */
export async function* readAfter(
  source: ArchiveSource,
  point: RestorePoint,
): AsyncGenerator<readonly ArchiveEntry[]> {
  let reached: Cursor = { position: point.position, rows: 0 };
  for (const file of (await readChain(source)).files) {
    if (!isBefore(reached, file.to)) continue;
    yield* readFile(source, file, reached);
    reached = file.to;
  }
}

/** A heartbeat in an archive, with its commit. */
export type ArchivedBeat = Received & { readonly point: RestorePoint };

/**
 * Returns how far the node had received its peers' writes, according to the last heartbeat up to the restore point.
 * Returns null if there is no such heartbeat.
 */
export async function receivedBefore(
  source: ArchiveSource,
  point: RestorePoint,
): Promise<ArchivedBeat | null> {
  if (point.position === snapshotOf(source).position) return null;
  const { files } = await readChain(source);
  for (const file of files.filter(({ from }) => from.position < point.position).toReversed()) {
    let found: ArchivedBeat | null = null;
    let open: Received | null = null;
    for await (const entries of readFile(source, file, file.from))
      for (const entry of entries)
        if (entry.kind === 'row') open = receivedOf(entry) ?? open;
        else if (open !== null && entry.point.position <= point.position) {
          found = { ...open, point: entry.point };
          open = null;
        }
    // The commit of the heartbeat is in the next file, so the commit before it takes its place.
    if (open !== null && file.to.rows > 0)
      return { ...open, point: { position: file.to.position, timeMs: file.timeMs } };
    if (found !== null) return found;
  }
  return null;
}

/** Reads every file. Throws `backup_file_missing`, `backup_damaged` or `backup_key_missing`. */
export async function checkArchive(source: ArchiveSource): Promise<{ files: number; last: RestorePoint }> {
  const chain = await readChain(source);
  if (chain.gap !== null) throw missing(chain.gap);
  for (const file of chain.files) for await (const _entries of readFile(source, file, file.to));
  return { files: chain.files.length, last: chain.end };
}

/** Returns the entries after the cursor, and checks that the file ends where its name says. */
async function* readFile(
  { target, signal }: ArchiveSource,
  file: ArchiveFile,
  after: Cursor,
): AsyncGenerator<ArchiveEntry[]> {
  const damaged = (how: string, cause?: unknown): PgquorumError =>
    new PgquorumError(
      'backup_damaged',
      `${target.place}/${file.name} is damaged: ${how}. Put back a copy of the file, restore to an earlier ` +
        'moment, or use another backup',
      { cause },
    );
  const plain = createGunzip({ chunkSize: 256 * 1024 });
  pipeline(target.read(file.name, { signal }), plain, () => undefined); // an error reaches the reader of `plain`
  let at = file.from;
  try {
    for await (const entries of decodeEntries(plain))
      yield entries.filter((entry) => {
        at =
          entry.kind === 'row' ? { ...at, rows: at.rows + 1 } : { position: entry.point.position, rows: 0 };
        return isBefore(after, at);
      });
  } catch (cause) {
    signal?.throwIfAborted();
    if (isPgquorumError(cause) && cause.code.startsWith('backup_')) throw cause;
    throw damaged(`it cannot be decoded (${(cause as Error).message})`, cause);
  }
  if (at.position !== file.to.position || at.rows !== file.to.rows)
    throw damaged('it does not end where its name says');
}
