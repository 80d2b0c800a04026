/**
 * The files of an archive, under `<backup>/changes/<node>/`. Pure.
 *
 * A file is compressed with gzip and holds messages `pgquorum.v1.Change`, each after its length in four bytes. A
 * message is one row as the node wrote it: a row of a collection, of its version table, or of pgquorum.conflict. Rows
 * are not joined with their versions, so archiving needs little memory for a transaction of any size. A heartbeat
 * message ends each transaction, with the position and the time of its commit.
 *
 * The name of a file says where it begins and ends, so a listing shows every gap.
 */
import { changeCodec, PROTOBUF } from '#core/changelog/encoding/codec.ts';
import type { Change, KeyTexts, Position, RowDelta, TableImage } from '#core/model/changes/change.ts';
import { isWholeRow } from '#core/model/changes/delta.ts';
import type { HlcValue, NodeNumber } from '#core/model/clocks/dot.ts';
import type { Epoch, ShardNumber, Version } from '#core/model/versioning/version.ts';
import type { Received } from './received.ts';

/** A point at which a restore can stop: a commit of the archived node, or the snapshot of the backup. */
export interface RestorePoint {
  /** The end of the commit in the node's WAL. */
  readonly position: Position;
  /** The time of the commit by the clock of the cluster (timeline.ts). */
  readonly timeMs: number;
}

/** A position in an archive: after the commit at `position`, and after `rows` rows of the next transaction. */
export interface Cursor {
  readonly position: Position;
  readonly rows: number;
}

export const isBefore = (a: Cursor, b: Cursor): boolean =>
  a.position < b.position || (a.position === b.position && a.rows < b.rows);

export interface ArchiveFile {
  readonly name: string;
  readonly from: Cursor;
  /** Where the file ends. A file that ends inside a transaction contains no commit. */
  readonly to: Cursor;
  /** The time of the restore point at `to.position`. */
  readonly timeMs: number;
  /** The time that the WAL has for that commit, in microseconds. It tells two histories of a node apart. */
  readonly commitUs: number;
}

export const archiveFolder = (backup: string, node: string): string => `${backup}/changes/${node}`;

/**
 * The name of the file that stores the position at which the newest archive file ends. It lies outside the archive's
 * folder. Without it, the loss of the last archive files would go unnoticed, because a listing would show no gap.
 */
export const reachedName = (backup: string, node: string): string => `${backup}/reached-${node}`;

const cursorText = ({ position, rows }: Cursor): string =>
  `${position.toString(16).padStart(16, '0')}.${String(rows).padStart(10, '0')}`;

/** The name of an archive file. Names sort by the position at which the files begin. */
export const fileName = (folder: string, { from, to, timeMs, commitUs }: Omit<ArchiveFile, 'name'>): string =>
  `${folder}/${cursorText(from)}-${cursorText(to)}-${Math.round(timeMs * 1000)}-${commitUs}.gz`;

/** Returns null for a file that is not part of an archive. */
export function parseFileName(name: string): ArchiveFile | null {
  const parts = /\/([\da-f]{16})\.(\d{10})-([\da-f]{16})\.(\d{10})-(\d+)-(\d+)\.gz$/.exec(name);
  if (parts === null) return null;
  const cursor = (at: number): Cursor => ({
    position: BigInt(`0x${parts[at]}`),
    rows: Number(parts[at + 1]),
  });
  return {
    name,
    from: cursor(1),
    to: cursor(3),
    timeMs: Number(parts[5]) / 1000,
    commitUs: Number(parts[6]),
  };
}

export interface Chain {
  /** The files that follow each other from the start, up to the last commit. They may overlap. */
  readonly files: readonly ArchiveFile[];
  readonly end: RestorePoint;
  /** The first file that does not connect to the earlier ones. */
  readonly afterGap: ArchiveFile | null;
}

/**
 * Finds the files that follow `start` without a gap. `listed` must be sorted by name. Files overlap if an old archiving
 * process, which was thought to be dead, has finished one more file. The overlapping rows are equal, because they come
 * from the same WAL.
 */
export function chainOf(listed: readonly ArchiveFile[], start: RestorePoint): Chain {
  const files: ArchiveFile[] = [];
  let reached: Cursor = { position: start.position, rows: 0 };
  let afterGap: ArchiveFile | null = null;
  for (const file of listed) {
    if (!isBefore(reached, file.to)) continue;
    if (isBefore(reached, file.from)) {
      afterGap = file;
      break;
    }
    files.push(file);
    reached = file.to;
  }
  while (files.length > 0 && files.at(-1)!.to.rows > 0) files.pop();
  const last = files.at(-1);
  return { files, end: last ? { position: last.to.position, timeMs: last.timeMs } : start, afterGap };
}

export const conflictsLabel = 'pgquorum.conflict';
export const versionsLabel = (collection: string): string => `pgquorum.version_${collection}`;

export type ArchiveEntry =
  | {
      readonly kind: 'row';
      /**
       * `row.table.collection` is a collection, a `versionsLabel`, `conflictsLabel`, `jumpLabel`, or the name of
       * `receivedTable` or `partsTable`.
       */
      readonly row: RowDelta;
      /** The key that the row had before this write. Values that the WAL left out come from the row with that key. */
      readonly formerKey: KeyTexts;
    }
  | { readonly kind: 'commit'; readonly point: RestorePoint };

export type ArchiveRow = ArchiveEntry & { readonly kind: 'row' };

export const valueOf = ({ row }: ArchiveRow, column: string): Buffer | null | undefined =>
  row.values[row.table.columns.findIndex(({ name }) => name === column)];

const receivedTable: TableImage = {
  collection: 'pgquorum.heartbeat',
  columns: [{ name: 'received', type: 'jsonb', isKey: false }],
};

/** The entry that says how far the node had received its peers' writes: the column `received` of a heartbeat row. */
export const receivedEntry = (value: Buffer): ArchiveEntry => ({
  kind: 'row',
  row: { table: receivedTable, values: [value] },
  formerKey: [],
});

/** Parses a `receivedEntry`, and returns null for other rows. Skips the first byte, the version of the jsonb format. */
export const receivedOf = ({ row }: ArchiveRow): Received | null =>
  row.table.collection === receivedTable.collection
    ? (JSON.parse(row.values[0]!.toString('utf8', 1)) as Received)
    : null;

export const jumpLabel = 'pgquorum.clock_jump';

/** The entry that says that the clock of the node has jumped before this commit (timeline.ts). */
export const jumpEntry: ArchiveEntry = {
  kind: 'row',
  row: {
    table: { collection: jumpLabel, columns: [{ name: 'note', type: 'text', isKey: false }] },
    values: [null],
  },
  formerKey: [],
};

const partsTable: TableImage = {
  collection: 'pgquorum.transaction',
  columns: [
    { name: 'id', type: 'text', isKey: true },
    { name: 'nodes', type: 'text', isKey: false },
  ],
};

/**
 * The entry that says that a commit is one part of a distributed transaction. The values come from a row of
 * pgquorum.transaction_writers.
 */
export const partEntry = (id: Buffer, nodes: Buffer): ArchiveEntry => ({
  kind: 'row',
  row: { table: partsTable, values: [id, nodes] },
  formerKey: [id.toString('utf8')],
});

/** Parses a `partEntry`: the id of the transaction, and all nodes on which it has written. Null for other rows. */
export const partOf = ({ row, formerKey }: ArchiveRow): { id: string; nodes: string[] } | null =>
  row.table.collection === partsTable.collection
    ? { id: formerKey[0]!, nodes: row.values[1]!.toString('utf8').split(' ') }
    : null;

/** A placeholder. In an archive, the real version of a row follows in a separate message. */
const noVersion: Version = {
  epoch: 0n as Epoch,
  hlc: 0n as HlcValue,
  dot: { origin: 0 as NodeNumber, counter: 0 },
  clock: {},
  deleted: false,
  request: null,
  crdt: null,
};
const noCommit = { origin: 0 as NodeNumber, commitLsn: 0n, commitTimeMs: 0 };
const lengthBytes = 4;

function changeOf({ row, formerKey }: ArchiveRow): Change {
  return {
    kind: 'write',
    collection: row.table.collection,
    key: formerKey,
    shard: 0 as ShardNumber,
    version: noVersion,
    ...(isWholeRow(row) ? { row } : { row: null, delta: row }),
    seen: null,
    losers: [],
    requests: [],
  };
}

export function encodeEntry(entry: ArchiveEntry): Buffer {
  const { value } =
    entry.kind === 'row'
      ? changeCodec().encode(changeOf(entry), noCommit, '')
      : changeCodec().encode(
          { kind: 'heartbeat' },
          { ...noCommit, commitLsn: entry.point.position, commitTimeMs: entry.point.timeMs },
          '',
        );
  const frame = Buffer.allocUnsafe(lengthBytes + value.length);
  frame.writeUInt32BE(value.length);
  value.copy(frame, lengthBytes);
  return frame;
}

function decodeEntry(message: Buffer): ArchiveEntry {
  const { change, commitLsn, commitTimeMs } = changeCodec().decode(message, PROTOBUF);
  return change.kind === 'write'
    ? { kind: 'row', row: change.row ?? change.delta!, formerKey: change.key }
    : { kind: 'commit', point: { position: commitLsn, timeMs: commitTimeMs } };
}

/** Decodes the uncompressed bytes of a file. Bytes after the last whole message are ignored. */
export async function* decodeEntries(chunks: AsyncIterable<Buffer>): AsyncGenerator<ArchiveEntry[]> {
  let held: Buffer[] = [];
  let heldBytes = 0;
  let neededBytes = lengthBytes;
  for await (const chunk of chunks) {
    held.push(chunk);
    heldBytes += chunk.length;
    if (heldBytes < neededBytes) continue;
    const bytes = Buffer.concat(held);
    const entries: ArchiveEntry[] = [];
    let at = 0;
    for (;;) {
      neededBytes = lengthBytes + (bytes.length - at < lengthBytes ? 0 : bytes.readUInt32BE(at));
      if (bytes.length - at < neededBytes) break;
      entries.push(decodeEntry(bytes.subarray(at + lengthBytes, at + neededBytes)));
      at += neededBytes;
    }
    held = [bytes.subarray(at)];
    heldBytes = bytes.length - at;
    yield entries;
  }
}
