/**
 * The WAL of a simulated transaction. Its entries are encoded as the messages of pgoutput, so that the production code
 * parses and joins them, and decides which columns a change leaves out.
 */
import { TransactionJoin, type Joined, type RelationUsage } from '#core/changelog/wal/join.ts';
import { parsePgoutput } from '#core/changelog/wal/pgoutput.ts';
import type { ConflictRecord } from '#core/model/changes/change.ts';
import { sameClock, type Clock } from '#core/model/clocks/clock.ts';
import { dotText } from '#core/model/clocks/dot.ts';
import type { Version } from '#core/model/versioning/version.ts';
import type { Fault } from './message.ts';
import type { StoredVersion } from './node.ts';
import { collection, hasColumn, isToasted, table, valuesIn } from './rows.ts';

/** An insert, or an update of the row that had `oldKey`. Deletes of rows are not published. */
interface RowEntry {
  readonly kind: 'row';
  readonly key: string;
  readonly oldKey: string | null;
  readonly row: string;
  /** The wide columns that the update did not set. */
  readonly keeps: number;
}

interface VersionEntry {
  readonly kind: 'version';
  readonly key: string;
  readonly version: Version;
  /** Null after a write. An operation on CRDT fields sets it. */
  readonly seen: Clock | null;
  readonly before: StoredVersion | null;
  /** The counter of an operation that found no open conflict of its key. */
  readonly unopposed?: number | null;
}

export interface ConflictEntry {
  readonly kind: 'conflict';
  readonly key: string;
  readonly record: ConflictRecord;
}

export type WalEntry = RowEntry | VersionEntry | ConflictEntry;

/** For each transaction, capture publishes only the last version of a key and the last state of a record. */
export function lastOfEach(entries: readonly WalEntry[]): (VersionEntry | ConflictEntry)[] {
  const last = new Map<string, VersionEntry | ConflictEntry>();
  for (const entry of entries) {
    if (entry.kind === 'version') last.set(entry.key, entry);
    if (entry.kind === 'conflict') last.set(`${entry.key} ${dotText(entry.record.loser.dot)}`, entry);
  }
  return [...last.values()];
}

/** Alters the WAL so that the production code makes a planted mistake. */
function mistaken(entries: readonly WalEntry[], faults: ReadonlySet<Fault>): readonly WalEntry[] {
  const isLast = (entry: WalEntry): boolean =>
    entries.findLast(({ kind, key }) => kind === entry.kind && key === entry.key) === entry;
  if (faults.has('last-base-in-place-of-first'))
    return entries.filter((entry) => entry.kind !== 'version' || isLast(entry));
  if (faults.has('only-the-last-row-message'))
    return entries.filter((entry) => entry.kind !== 'row' || isLast(entry));
  if (faults.has('delta-after-key-change'))
    return entries.map((entry) =>
      entry.kind === 'row' && entry.oldKey !== null ? { ...entry, oldKey: entry.key } : entry,
    );
  return entries;
}

const versionColumns = {
  id: 'text',
  epoch: 'int8',
  hlc: 'int8',
  origin: 'int2',
  counter: 'int8',
  clock: 'jsonb',
  seen: 'jsonb',
  deleted: 'bool',
  applied: 'bool',
  shard: 'int4',
  request: 'uuid',
  crdt: 'jsonb',
  unopposed: 'int8',
} as const;
const versionTypes = Object.values(versionColumns);
const rowTypes = table.columns.map(() => 'text' as const);

const rowsUsage: RelationUsage = { kind: 'rows', table, keyAt: [0] };
const versionsUsage: RelationUsage = {
  kind: 'versions',
  collection,
  table: {
    collection,
    columns: Object.entries(versionColumns).map(([name, type]) => ({ name, type, isKey: true })),
  },
  keyAt: [0],
  at: Object.fromEntries(Object.keys(versionColumns).map((name, at) => [name, at])),
};

/** Conflict records are left out: they have no deltas, and the join passes them on as they are. */
export function joinTransaction(entries: readonly WalEntry[], faults: ReadonlySet<Fault>): Joined {
  const join = new TransactionJoin({ bytesMax: Infinity, chunkKeys: Infinity, deltas: true });
  for (const entry of mistaken(entries, faults)) {
    if (entry.kind === 'conflict') continue;
    const message = parsePgoutput(entry.kind === 'row' ? rowMessage(entry) : versionMessage(entry));
    if (message.kind !== 'row') throw new Error(`a change of a row was parsed as ${message.kind}`);
    join.add(entry.kind === 'row' ? rowsUsage : versionsUsage, message.tuple);
  }
  return join.take();
}

/** The replica identity of the table is its key. So an update has an old tuple only if it changes the key. */
function rowMessage({ key, oldKey, row, keeps }: RowEntry): Buffer {
  const values = valuesIn(row).map((value, at) =>
    oldKey !== null && hasColumn(keeps, at) && isToasted(value) ? undefined : value,
  );
  const writer = new MessageWriter(oldKey === null ? 'I' : 'U');
  if (oldKey !== null && oldKey !== key) writer.tuple('K', rowTypes, [oldKey, null, null, null]);
  return writer.tuple('N', rowTypes, [key, ...values]).end();
}

/** Version tables have replica identity full. */
function versionMessage({ key, version, seen, before, unopposed: counter }: VersionEntry): Buffer {
  const valuesOf = (of: Version, more: Clock | null, unopposed: number | null): Value[] => [
    key,
    of.epoch,
    of.hlc,
    of.dot.origin,
    of.dot.counter,
    of.clock,
    more,
    of.deleted,
    false,
    0,
    of.request,
    of.crdt,
    unopposed,
  ];
  const writer = new MessageWriter(before === null ? 'I' : 'U');
  if (before !== null) {
    const more = sameClock(before.seen, before.version.clock) ? null : before.seen;
    writer.tuple('O', versionTypes, valuesOf(before.version, more, null));
  }
  return writer.tuple('N', versionTypes, valuesOf(version, seen, counter ?? null)).end();
}

type Type = (typeof versionTypes)[number];
/** The value of a column. Undefined stands for an unchanged value that is stored out of line. */
type Value = string | number | bigint | boolean | object | null | undefined;

const scratch = Buffer.alloc(64 * 1024);

class MessageWriter {
  /** The write position. It skips the message kind (1 byte) and the relation id (4 bytes), which the join ignores. */
  #at = 5;

  constructor(kind: 'I' | 'U') {
    scratch[0] = kind.charCodeAt(0);
  }

  tuple(kind: 'K' | 'O' | 'N', types: readonly Type[], values: readonly Value[]): this {
    this.#letter(kind);
    this.#at = scratch.writeUInt16BE(values.length, this.#at);
    for (const [column, value] of values.entries()) {
      this.#letter(value === undefined ? 'u' : value === null ? 'n' : 'b');
      if (value === undefined || value === null) continue;
      const end = writeValue(types[column]!, value, this.#at + 4);
      scratch.writeUInt32BE(end - this.#at - 4, this.#at);
      this.#at = end;
    }
    return this;
  }

  #letter(letter: string): void {
    this.#at = scratch.writeUInt8(letter.charCodeAt(0), this.#at);
  }

  end(): Buffer {
    return Buffer.from(scratch.subarray(0, this.#at));
  }
}

/** Writes the binary format of the type, and returns where the value ends. */
function writeValue(type: Type, value: NonNullable<Value>, at: number): number {
  switch (type) {
    case 'text':
      return at + scratch.write(value as string, at);
    case 'jsonb':
      return at + scratch.write(`\u0001${JSON.stringify(value)}`, at);
    case 'uuid':
      return at + scratch.write((value as string).replaceAll('-', ''), at, 'hex');
    case 'bool':
      return scratch.writeUInt8(Number(value), at);
    case 'int2':
      return scratch.writeInt16BE(value as number, at);
    case 'int4':
      return scratch.writeInt32BE(value as number, at);
    case 'int8':
      return scratch.writeBigInt64BE(BigInt(value as bigint | number), at);
  }
}
