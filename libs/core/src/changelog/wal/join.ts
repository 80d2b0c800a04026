/**
 * Joins the last row and the last version of each key that one transaction of the origin wrote. No I/O; it only keeps
 * its own state.
 *
 * Invariant: a change leaves this class only with a row and a version that belong together. Some changes cannot be
 * joined: a TOASTed value did not change and is missing, or rows were dropped because the transaction is too large.
 * Their keys are returned for re-reading, and columns from two reads are never mixed. `bytesMax` limits the memory in
 * use. Beyond it rows are dropped, and keys are returned in chunks while the transaction continues.
 */
import {
  keyText,
  type ConflictRecord,
  type ConflictState,
  type DataChange,
  type KeyTexts,
  type RowImage,
  type TableImage,
  type WriteChange,
} from '../../model/changes/change.ts';
import { conflictChange, recordFromJson, type ConflictJson } from '../../model/changes/conflict-record.ts';
import type { Clock } from '../../model/clocks/clock.ts';
import type { CrdtState } from '../../model/crdt/state.ts';
import type { Epoch, ShardNumber, Version } from '../../model/versioning/version.ts';
import type { HlcValue, NodeNumber } from '../../model/clocks/dot.ts';
import { unchanged, type Tuple } from './pgoutput.ts';
import { readClock, readJsonbText, readKeyText, readUuid } from './values.ts';

/** The role of a published relation in replication, and the columns that the join reads. */
export type RelationRole =
  | { readonly kind: 'rows'; readonly table: TableImage; readonly keyAt: readonly number[] }
  | {
      readonly kind: 'versions';
      readonly collection: string;
      readonly table: TableImage;
      readonly keyAt: readonly number[];
      readonly at: Readonly<Record<string, number>>;
    }
  | { readonly kind: 'conflicts'; readonly table: TableImage; readonly at: Readonly<Record<string, number>> }
  /** Lists collections for which some changes were not published. */
  | { readonly kind: 'gaps'; readonly at: Readonly<Record<string, number>> }
  | { readonly kind: 'heartbeat' }
  | { readonly kind: 'other' };

export interface Reread {
  readonly collection: string;
  readonly key: KeyTexts;
  readonly version: Version;
  /** The key's `seen` must cover this clock. Null means the clock of its version. */
  readonly seen: Clock | null;
}

/** A conflict record, and the state that it has reached according to the WAL. */
export interface ConflictMark {
  readonly id: string;
  readonly state: ConflictState;
  readonly stateHlc: bigint;
  readonly stateOrigin: number;
}

export interface Joined {
  readonly changes: DataChange[];
  readonly reread: Reread[];
  /** Conflict records to read again. Each must have reached at least the given state. */
  readonly rereadConflicts: ConflictMark[];
  readonly heartbeat: boolean;
  /** Collections with rows that were written without versions, because their triggers were disabled. */
  readonly unversioned: readonly string[];
  /** Collections with changes that cannot be read, and the reason. */
  readonly gaps: ReadonlyMap<string, string>;
  readonly bytes: number;
}

interface VersionEntry {
  readonly key: KeyTexts;
  readonly version: Version;
  readonly shard: ShardNumber;
  readonly applied: boolean;
  /** Whether a value was missing in the version message itself. */
  readonly incomplete: boolean;
  /**
   * Set if the key has seen more than the clock of its version says. A write never leaves it set. An operation on CRDT
   * fields does: it changes the state without a new version, so only the whole state includes it.
   */
  readonly seen: Clock | null;
}

type HeldRow = { readonly row: RowImage; readonly bytes: number } | 'reread';

/** Approximate memory of an entry, without its values. */
const entryBytes = 400;

export class TransactionJoin {
  private readonly rows = new Map<string, Map<string, HeldRow>>();
  private readonly versions = new Map<string, Map<string, VersionEntry>>();
  private conflicts: ConflictRecord[] = [];
  private conflictMarks = new Map<string, ConflictMark>();
  private heartbeat = false;
  private gaps = new Map<string, string>();
  private bytes = 0;
  private dropped = false;
  private readonly bytesMax: number;
  private readonly chunkKeys: number;

  constructor(options: { readonly bytesMax: number; readonly chunkKeys: number }) {
    this.bytesMax = options.bytesMax;
    this.chunkKeys = options.chunkKeys;
  }

  /** If true, call `take` before adding more. */
  get full(): boolean {
    return (
      this.dropped && [...this.versions.values()].reduce((sum, keys) => sum + keys.size, 0) >= this.chunkKeys
    );
  }

  add(role: RelationRole, tuple: Tuple): void {
    switch (role.kind) {
      case 'rows':
        return this.addRow(role, tuple);
      case 'versions':
        return this.addVersion(role, tuple);
      case 'conflicts':
        return this.addConflict(role, tuple);
      case 'heartbeat':
        this.heartbeat = true;
        return;
      case 'gaps':
        return this.miss(textOf(tuple, role.at.collection), textOf(tuple, role.at.reason));
      case 'other':
        return;
    }
  }

  /** Records that some changes of the collection cannot be read. */
  miss(collection: string, reason: string): void {
    this.gaps.set(collection, reason);
  }

  private addRow(role: RelationRole & { kind: 'rows' }, tuple: Tuple): void {
    if (this.dropped) return;
    const rows = mapOf(this.rows, role.table.collection);
    const key = keyText(keyOf(role.table, role.keyAt, tuple));
    const before = rows.get(key);
    if (before !== undefined && before !== 'reread') this.bytes -= before.bytes;
    if (tuple.incomplete) {
      rows.set(key, 'reread');
      return;
    }
    const bytes = entryBytes + tuple.bytes;
    rows.set(key, { row: { table: role.table, values: tuple.values() }, bytes });
    this.bytes += bytes;
    this.checkBudget();
  }

  private addVersion(role: RelationRole & { kind: 'versions' }, tuple: Tuple): void {
    const key = keyOf(role.table, role.keyAt, tuple);
    const versions = mapOf(this.versions, role.collection);
    const text = keyText(key);
    if (!versions.has(text)) this.bytes += entryBytes;
    versions.set(text, readVersionEntry(key, role.at, tuple));
    this.checkBudget();
  }

  private addConflict(role: RelationRole & { kind: 'conflicts' }, tuple: Tuple): void {
    const at = role.at;
    const { message } = tuple;
    if (message[tuple.startOf(at.applied)] === 1) return;
    const id = readUuid(bytesOf(tuple, at.id));
    const mark: ConflictMark = {
      id,
      state: message.toString('utf8', tuple.startOf(at.state), tuple.endOf(at.state)) as ConflictState,
      stateHlc: message.readBigInt64BE(tuple.startOf(at.state_hlc)),
      stateOrigin: message.readInt16BE(tuple.startOf(at.state_origin)),
    };
    if (this.dropped || tuple.incomplete) this.conflictMarks.set(id, mark);
    else {
      this.conflicts.push(recordFromJson(conflictJson(role, tuple)));
      this.bytes += entryBytes + tuple.bytes;
      this.checkBudget();
    }
  }

  private checkBudget(): void {
    if (this.bytes <= this.bytesMax || this.dropped) return;
    this.dropped = true;
    this.rows.clear();
    for (const record of this.conflicts) this.conflictMarks.set(record.id, record);
    this.conflicts = [];
  }

  /**
   * Collections with rows that have no version in this transaction. Transactions of replication do not count: they may
   * write a row back unchanged, which needs no version. They are recognized by versions with `applied` set.
   */
  private unversioned(): string[] {
    if (this.dropped) return [];
    const versions = [...this.versions.values()];
    if (versions.some((keys) => keys.values().some(({ applied }) => applied))) return [];
    const lacks = (collection: string, key: string): boolean => !this.versions.get(collection)?.has(key);
    return [...this.rows]
      .filter(([collection, keys]) => keys.keys().some((key) => lacks(collection, key)))
      .map(([collection]) => collection);
  }

  /** Returns everything added since the last call. A large transaction is taken in several parts. */
  take(): Joined {
    const changes: DataChange[] = [];
    const reread: Reread[] = [];
    for (const [collection, versions] of this.versions) {
      const rows = this.rows.get(collection);
      for (const [text, entry] of versions) {
        if (entry.applied) continue;
        const change = joinOne(collection, entry, rows?.get(text));
        if (change === null)
          reread.push({ collection, key: entry.key, version: entry.version, seen: entry.seen });
        else changes.push(change);
      }
    }
    changes.push(...this.conflicts.map(conflictChange));
    const joined: Joined = {
      changes,
      reread,
      rereadConflicts: [...this.conflictMarks.values()],
      heartbeat: this.heartbeat,
      unversioned: this.unversioned(),
      gaps: this.gaps,
      bytes: this.bytes,
    };
    this.rows.clear();
    this.versions.clear();
    this.conflicts = [];
    this.conflictMarks.clear();
    this.heartbeat = false;
    this.gaps = new Map();
    this.bytes = 0;
    return joined;
  }
}

function joinOne(collection: string, entry: VersionEntry, held: HeldRow | undefined): WriteChange | null {
  if (entry.incomplete || entry.seen !== null) return null;
  if (!entry.version.deleted && (held === undefined || held === 'reread')) return null;
  const row = entry.version.deleted || held === undefined || held === 'reread' ? null : held.row;
  return {
    kind: 'write',
    collection,
    key: entry.key,
    shard: entry.shard,
    version: entry.version,
    row,
    seen: null,
    losers: [],
    requests: [],
  };
}

function mapOf<V>(maps: Map<string, Map<string, V>>, name: string): Map<string, V> {
  let found = maps.get(name);
  if (found === undefined) maps.set(name, (found = new Map()));
  return found;
}

const bytesOf = (tuple: Tuple, column: number | undefined): Buffer =>
  tuple.message.subarray(tuple.startOf(column), tuple.endOf(column));

const textOf = (tuple: Tuple, column: number | undefined): string => bytesOf(tuple, column).toString('utf8');

const keyOf = (table: TableImage, keyAt: readonly number[], tuple: Tuple): KeyTexts =>
  keyAt.map((at) => readKeyText(table.columns[at]!.type, bytesOf(tuple, at)));

function readVersionEntry(key: KeyTexts, at: Readonly<Record<string, number>>, tuple: Tuple): VersionEntry {
  const { message } = tuple;
  const optional = (column: number): Buffer | null => (tuple.has(column) ? bytesOf(tuple, column) : null);
  const request = optional(at.request!);
  const crdt = optional(at.crdt!);
  const seen = optional(at.seen!);
  const clockMissing = tuple.at(at.clock!) === unchanged;
  return {
    key,
    shard: message.readInt32BE(tuple.startOf(at.shard)) as ShardNumber,
    applied: message[tuple.startOf(at.applied)] === 1,
    incomplete: tuple.incomplete,
    seen: seen === null ? null : readClock(seen),
    version: {
      rank: message.readInt16BE(tuple.startOf(at.rank)),
      epoch: message.readBigInt64BE(tuple.startOf(at.epoch)) as Epoch,
      hlc: message.readBigInt64BE(tuple.startOf(at.hlc)) as HlcValue,
      dot: {
        origin: message.readInt16BE(tuple.startOf(at.origin)) as NodeNumber,
        counter: Number(message.readBigInt64BE(tuple.startOf(at.counter))),
      },
      clock: clockMissing ? {} : readClock(bytesOf(tuple, at.clock)),
      deleted: message[tuple.startOf(at.deleted)] === 1,
      request: request === null ? null : readUuid(request),
      crdt: crdt === null ? null : (JSON.parse(readJsonbText(crdt)) as CrdtState),
    },
  };
}

function conflictJson(role: RelationRole & { kind: 'conflicts' }, tuple: Tuple): ConflictJson {
  const result: Record<string, unknown> = {};
  role.table.columns.forEach((column, at) => {
    const value = tuple.at(at);
    result[column.name] = value instanceof Buffer ? readSimple(column.type, value) : null;
  });
  return result as unknown as ConflictJson;
}

/** Reads the column types of pgquorum.conflict. A bigint is returned as text. */
function readSimple(type: string, value: Buffer): unknown {
  switch (type) {
    case 'jsonb':
      return JSON.parse(readJsonbText(value)) as unknown;
    case 'int2':
      return value.readInt16BE(0);
    case 'int4':
      return value.readInt32BE(0);
    case 'int8':
      return String(value.readBigInt64BE(0));
    case 'bool':
      return value[0] === 1;
    case 'uuid':
      return readUuid(value);
    case 'timestamptz':
      return null;
    default:
      return value.toString('utf8');
  }
}
