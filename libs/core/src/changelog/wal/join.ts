/**
 * For each key that one transaction of the origin wrote, joins the last row with the last version, which the WAL has in
 * separate messages. No I/O; it only keeps its own state.
 *
 * Invariant: a change leaves this class only with a row and a version that belong together. The WAL leaves out TOASTed
 * values that did not change. Such a value is taken from an earlier message of the same row, or the change becomes a
 * delta (model/changes/delta.ts). If neither gives the exact row, the key is returned for re-reading from the table.
 * Columns from two reads are never mixed. `bytesMax` limits the memory in use. Beyond that limit, rows are dropped, and
 * keys are returned for re-reading in chunks while the transaction continues.
 *
 * A re-read row has the current columns, which may not match the schema at its place in the WAL. So a node that
 * replicates schema changes moves the rows of a large transaction to a file instead of dropping them.
 *
 * Version tables have replica identity full, so each update of a version comes with the version that it replaced.
 */
import {
  keyText,
  type Base,
  type ConflictRecord,
  type ConflictState,
  type DataChange,
  type GapChange,
  type KeyTexts,
  type RequestRecord,
  type RowDelta,
  type SchemaChange,
  type TableImage,
  type WriteChange,
} from '../../model/changes/change.ts';
import { conflictChange, recordFromJson, type ConflictJson } from '../../model/changes/conflict-record.ts';
import { fillDelta, isWholeRow, lacksRow } from '../../model/changes/delta.ts';
import { includes, type Clock } from '../../model/clocks/clock.ts';
import type { CrdtState } from '../../model/crdt/state.ts';
import type { Epoch, ShardNumber, Version } from '../../model/versioning/version.ts';
import { sameDot, type Dot, type HlcValue, type NodeNumber } from '../../model/clocks/dot.ts';
import { unchanged, type Tuple } from './pgoutput.ts';
import type { SpilledRows } from './spilled-rows.ts';
import { readClock, readJsonbText, readKeyText, readUuid } from './values.ts';

/** The usage of a published relation in replication, and the columns that the join reads. */
export type RelationUsage =
  | { readonly kind: 'rows'; readonly table: TableImage; readonly keyAt: readonly number[] }
  | {
      readonly kind: 'versions';
      readonly collection: string;
      readonly table: TableImage;
      readonly keyAt: readonly number[];
      readonly at: Readonly<Record<string, number>>;
    }
  | { readonly kind: 'conflicts'; readonly table: TableImage; readonly at: Readonly<Record<string, number>> }
  /** The table pgquorum.gap, which lists collections for which some changes were not published. */
  | { readonly kind: 'gaps'; readonly at: Readonly<Record<string, number>> }
  | { readonly kind: 'schema' | 'requests'; readonly table: TableImage }
  /** The table pgquorum.port_commit. */
  | { readonly kind: 'port'; readonly at: Readonly<Record<string, number>> }
  | { readonly kind: 'heartbeat' }
  | { readonly kind: 'other' };

export interface Reread {
  readonly collection: string;
  readonly key: KeyTexts;
  readonly version: Version;
  /** The state that is read again must have a `seen` that covers this clock. Null means the clock of `version`. */
  readonly seen: Clock | null;
  /**
   * The delta or the operation from the WAL. Set if the key is read again only to attach the whole row to this change.
   */
  readonly change?: WriteChange;
}

/** A conflict record, and the state that it has reached according to the WAL. */
export interface ConflictRef {
  readonly id: string;
  readonly state: ConflictState;
  readonly stateHlc: bigint;
  readonly stateOrigin: number;
}

export interface Joined {
  readonly changes: DataChange[];
  readonly reread: Reread[];
  /** Conflict records to read again. Each must have reached at least the given state. */
  readonly rereadConflicts: ConflictRef[];
  readonly requests: readonly RequestRecord[];
  readonly heartbeat: boolean;
  /** The schema change, if any. It comes after all the other changes. */
  readonly schema: SchemaChange | null;
  /** Collections with rows that were written without versions, because their triggers were disabled. */
  readonly unversioned: readonly string[];
  /** By collection. */
  readonly gaps: ReadonlyMap<string, GapChange>;
  readonly bytes: number;
  /** Whether the transaction is too large for memory, so that all its rows are read again. */
  readonly tooLarge: boolean;
  /** As in LogBatch. The WAL has it before the first version, so all parts of a transaction have it. */
  readonly writerEpoch?: number;
}

interface VersionEntry {
  readonly key: KeyTexts;
  readonly version: Version;
  readonly shard: ShardNumber;
  readonly applied: boolean;
  /** Whether a value was missing in the version message itself. */
  readonly incomplete: boolean;
  /**
   * Set if the key has seen more writes than the clock of its version covers. An ordinary write resets `seen` to null.
   * An operation on CRDT fields sets `seen`, because the operation changes the state without a new version.
   */
  readonly seen: Clock | null;
  /**
   * The version before the transaction, or null if the key had none. Undefined if the WAL does not have it, or if
   * replication wrote the key in between.
   */
  readonly before:
    { readonly dot: Dot; readonly deleted: boolean; readonly seen: Clock | null } | null | undefined;
  /**
   * Whether the transaction wrote a version that supersedes all earlier writes of the key. Only operations on CRDT
   * fields may follow that version.
   */
  readonly replacesAll: boolean;
  /** Whether the last operation on CRDT fields found no open conflict of the key. */
  readonly hasNoLosers: boolean;
  readonly bytes: number;
}

type HeldRow = { readonly row: RowDelta; readonly bytes: number } | 'reread';

export interface JoinOptions {
  readonly bytesMax: number;
  readonly chunkKeys: number;
  /** If false, a change that lacks its whole row (a delta or a CRDT operation) is returned for re-reading. */
  readonly deltas: boolean;
  /** Returns empty storage for rows beyond `bytesMax`, or null if they are to be dropped. */
  readonly spill?: () => SpilledRows | null;
}

/** Approximate memory of an entry, without its values. */
const entryBytes = 400;

export class TransactionJoin {
  private readonly rows = new Map<string, Map<string, HeldRow>>();
  private readonly versions = new Map<string, Map<string, VersionEntry>>();
  private conflicts: ConflictRecord[] = [];
  private conflictRefs = new Map<string, ConflictRef>();
  private requests: RequestRecord[] = [];
  private heartbeat = false;
  private mark: Pick<Joined, 'writerEpoch'> = {};
  private gaps = new Map<string, GapChange>();
  private bytes = 0;
  private dropped = false;
  private readonly bytesMax: number;
  private readonly chunkKeys: number;
  private readonly deltas: boolean;
  private readonly spill: JoinOptions['spill'];
  private spilled: SpilledRows | null = null;
  private schema: SchemaChange | null = null;
  private awaitingVersions: { readonly collection: string; readonly key: string }[] = [];

  constructor(options: JoinOptions) {
    this.spill = options.spill;
    this.deltas = options.deltas;
    this.bytesMax = options.bytesMax;
    this.chunkKeys = options.chunkKeys;
  }

  /** If true, call `take` before adding more. */
  get full(): boolean {
    if (this.schema !== null) return true;
    if (this.spilled !== null && this.bytes > this.bytesMax) return true;
    return (
      this.dropped && [...this.versions.values()].reduce((sum, keys) => sum + keys.size, 0) >= this.chunkKeys
    );
  }

  add(usage: RelationUsage, tuple: Tuple): void {
    switch (usage.kind) {
      case 'rows':
        return this.addRow(usage, tuple);
      case 'versions':
        return this.addVersion(usage, tuple);
      case 'conflicts':
        return this.addConflict(usage, tuple);
      case 'schema': {
        const row = rowJson(usage, tuple);
        this.schema = { kind: 'schema', number: Number(row['number']), row: JSON.stringify(row) };
        return;
      }
      case 'requests':
        return void this.requests.push(requestRecordOf(rowJson(usage, tuple)));
      case 'heartbeat':
        this.heartbeat = true;
        return;
      case 'port':
        this.mark = { writerEpoch: Number(tuple.message.readBigInt64BE(tuple.startOf(usage.at.epoch))) };
        return;
      case 'gaps':
        return this.addGap(usage, tuple);
      case 'other':
        return;
    }
  }

  /** Records that some changes of the collection cannot be read. */
  miss(collection: string, reason: string): void {
    this.gaps.set(collection, { kind: 'gap', collection, reason });
  }

  /** A gap for the nodes is one for the consumers too, so it takes precedence. */
  private addGap({ at }: RelationUsage & { kind: 'gaps' }, tuple: Tuple): void {
    const collection = textOf(tuple, at.collection);
    const reason = textOf(tuple, at.reason);
    if (tuple.message[tuple.startOf(at.for_consumers)] !== 1) return this.miss(collection, reason);
    if (!this.gaps.has(collection))
      this.gaps.set(collection, { kind: 'gap', collection, reason, forConsumers: true });
  }

  private addRow(usage: RelationUsage & { kind: 'rows' }, tuple: Tuple): void {
    if (this.dropped && this.spilled === null) return;
    const { collection } = usage.table;
    const key = keyText(keyOf(usage.table, usage.keyAt, tuple));
    const row = rowOf(usage, tuple, { key, rows: { get: (text) => this.heldRow(collection, text) } });
    if (this.spilled !== null) return this.spilled.set(collection, key, row);
    const rows = mapOf(this.rows, collection);
    const before = rows.get(key);
    if (before !== undefined && before !== 'reread') this.bytes -= before.bytes;
    if (row === null) {
      rows.set(key, 'reread');
      return;
    }
    // Count the whole message, because the values are slices that keep it in memory.
    const bytes = entryBytes + tuple.message.length + (tuple.incomplete ? valueBytes(row) - tuple.bytes : 0);
    rows.set(key, { row, bytes });
    this.bytes += bytes;
    this.checkBudget();
  }

  private heldRow(collection: string, key: string): HeldRow | undefined {
    if (this.spilled === null) return this.rows.get(collection)?.get(key);
    const row = this.spilled.get(collection, key);
    return row === undefined ? undefined : row === null ? 'reread' : { row, bytes: 0 };
  }

  private addVersion(usage: RelationUsage & { kind: 'versions' }, tuple: Tuple): void {
    const key = keyOf(usage.table, usage.keyAt, tuple);
    const versions = mapOf(this.versions, usage.collection);
    const text = keyText(key);
    const earlier = versions.get(text);
    const entry = readVersionEntry(key, usage.at, { tuple, earlier });
    this.bytes += entry.bytes - (earlier?.bytes ?? 0);
    // Count the size of the spilled row too, because `take` will load it into memory.
    this.bytes += this.spilled?.bytesOf(usage.collection, text) ?? 0;
    versions.set(text, entry);
    this.checkBudget();
  }

  private addConflict(usage: RelationUsage & { kind: 'conflicts' }, tuple: Tuple): void {
    const at = usage.at;
    const { message } = tuple;
    if (message[tuple.startOf(at.applied)] === 1) return;
    const id = readUuid(bytesOf(tuple, at.id));
    const ref: ConflictRef = {
      id,
      state: message.toString('utf8', tuple.startOf(at.state), tuple.endOf(at.state)) as ConflictState,
      stateHlc: message.readBigInt64BE(tuple.startOf(at.state_hlc)),
      stateOrigin: message.readInt16BE(tuple.startOf(at.state_origin)),
    };
    if (this.dropped || tuple.incomplete) this.conflictRefs.set(id, ref);
    else {
      this.conflicts.push(recordFromJson(rowJson(usage, tuple) as unknown as ConflictJson));
      this.bytes += entryBytes + tuple.bytes;
      this.checkBudget();
    }
  }

  private checkBudget(): void {
    if (this.bytes <= this.bytesMax || this.dropped) return;
    this.dropped = true;
    this.bytes = 0;
    this.spilled = this.spill?.() ?? null;
    if (this.spilled !== null)
      for (const [collection, rows] of this.rows)
        for (const [key, held] of rows)
          this.spilled.set(collection, key, held === 'reread' ? null : held.row);
    this.rows.clear();
    for (const record of this.conflicts) this.conflictRefs.set(record.id, record);
    this.conflicts = [];
  }

  /**
   * Collections with rows that have no version in this transaction. Transactions that apply replicated changes do not
   * count: they may write a row back unchanged, which needs no version. Those transactions are recognized by versions
   * with `applied` set.
   *
   * A function or a trigger can change the schema in the middle of a statement. The rows that the statement has written
   * until then get their versions at its end, so they are judged with the next part.
   */
  private unversioned(): string[] {
    const earlier = this.awaitingVersions.splice(0);
    if (this.dropped) return [];
    const versions = [...this.versions.values()];
    if (versions.some((keys) => keys.values().some(({ applied }) => applied))) return [];
    const lacks = (collection: string, key: string): boolean => !this.versions.get(collection)?.has(key);
    const left = earlier.filter(({ collection, key }) => lacks(collection, key));
    for (const [collection, rows] of this.rows)
      for (const key of rows.keys()) if (lacks(collection, key)) left.push({ collection, key });
    if (this.schema === null) return [...new Set(left.map(({ collection }) => collection))];
    this.awaitingVersions = left;
    return [];
  }

  /** Returns everything added since the last call. A large transaction is taken in several parts. */
  take(): Joined {
    const changes: DataChange[] = [];
    const reread: Reread[] = [];
    for (const [collection, versions] of this.versions) {
      for (const [text, entry] of versions) {
        if (entry.applied) continue;
        // In a large transaction `before` is not reliable: an earlier chunk may have had the first version of the key.
        const change = joinOne(
          collection,
          this.dropped && this.spilled === null ? { ...entry, before: undefined } : entry,
          this.heldRow(collection, text),
        );
        const { key, version, seen } = entry;
        if (change === null) reread.push({ collection, key, version, seen });
        else if (this.deltas || !lacksRow(change)) changes.push(change);
        else reread.push({ collection, key, version, seen, change });
      }
    }
    changes.push(...this.conflicts.map(conflictChange));
    const joined: Joined = {
      changes,
      reread,
      rereadConflicts: [...this.conflictRefs.values()],
      requests: this.requests,
      heartbeat: this.heartbeat,
      schema: this.schema,
      unversioned: this.unversioned(),
      gaps: this.gaps,
      bytes: this.requests.reduce((sum, { content }) => sum + (content?.length ?? 0), this.bytes),
      tooLarge: this.dropped,
      ...this.mark,
    };
    if (this.schema !== null) this.spilled?.clear();
    this.schema = null;
    this.rows.clear();
    this.versions.clear();
    this.conflicts = [];
    this.conflictRefs.clear();
    this.requests = [];
    this.heartbeat = false;
    this.gaps = new Map();
    this.bytes = 0;
    return joined;
  }
}

/**
 * Returns the row of a message, or null if it must be read again. If the result still lacks a value, that value is
 * unchanged since before the transaction.
 */
function rowOf(
  { table, keyAt }: RelationUsage & { kind: 'rows' },
  tuple: Tuple,
  { key, rows }: { readonly key: string; readonly rows: Pick<Map<string, HeldRow>, 'get'> },
): RowDelta | null {
  const values = tuple.values();
  if (values === null) return null;
  if (!tuple.incomplete) return { table, values };
  // If the replica identity is not the key of the collection, the WAL does not show whether the row had another key
  // before.
  if (tuple.before === null || !keyAt.every((at) => table.columns[at]!.isKey)) return null;
  const formerKey = tuple.before === 'same' ? key : keyText(keyOf(table, keyAt, tuple.before));
  const former = rows.get(formerKey);
  if (former === undefined) return formerKey === key ? { table, values } : null;
  if (former === 'reread' || former.row.table !== table) return null;
  const row = fillDelta({ table, values }, former.row)!;
  return formerKey === key || isWholeRow(row) ? row : null;
}

const valueBytes = ({ values }: RowDelta): number =>
  values.reduce((sum, value) => sum + (value?.length ?? 0), 0);

/** Returns null if the key must be read again. */
function joinOne(collection: string, entry: VersionEntry, held: HeldRow | undefined): WriteChange | null {
  const { key, shard, version, seen, before } = entry;
  if (entry.incomplete) return null;
  const change = {
    kind: 'write',
    collection,
    key,
    shard,
    version,
    row: null,
    seen,
    losers: [],
    requests: [],
  } as const;
  if (!entry.replacesAll) return isOperation(entry) ? { ...change, base: baseOfOperation(entry) } : null;
  const based = before === undefined ? change : { ...change, base: before && { dot: before.dot } };
  if (version.deleted) return based;
  if (held === undefined || held === 'reread') return null;
  if (isWholeRow(held.row)) return { ...based, row: held.row };
  return before?.deleted === false && !sameDot(before.dot, version.dot)
    ? { ...based, delta: held.row }
    : null;
}

/**
 * Whether the transaction ran only operations on CRDT fields. Such operations keep the version of a live row, and add
 * their dots to `seen`.
 */
const isOperation = ({ before, version, seen }: VersionEntry): boolean =>
  before?.deleted === false &&
  !version.deleted &&
  sameDot(before.dot, version.dot) &&
  !includes(before.seen ?? version.clock, seen!);

/**
 * The state that a target must have before it applies the operation. If the key has no losers, the target needs only
 * the winning version, because the change contains the earlier operations.
 */
const baseOfOperation = ({ before, version, hasNoLosers }: VersionEntry): Base => ({
  dot: version.dot,
  seen: (hasNoLosers ? null : before!.seen) ?? version.clock,
});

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

function readBefore(at: Readonly<Record<string, number>>, { before }: Tuple): VersionEntry['before'] {
  if (before === null) return null;
  if (before === 'same' || !before.has(at.origin!) || before.incomplete) return undefined;
  return {
    dot: readDot(at, before),
    deleted: before.message[before.startOf(at.deleted)] === 1,
    seen: before.has(at.seen!) ? readClock(bytesOf(before, at.seen)) : null,
  };
}

const readDot = (at: Readonly<Record<string, number>>, tuple: Tuple): Dot => ({
  origin: tuple.message.readInt16BE(tuple.startOf(at.origin)) as NodeNumber,
  counter: Number(tuple.message.readBigInt64BE(tuple.startOf(at.counter))),
});

/**
 * Whether this update set the column `unopposed`, which means that a CRDT operation found no open conflict of the key.
 * A value from an earlier update may be out of date.
 */
function isUnopposed(column: number | undefined, tuple: Tuple): boolean {
  const { before } = tuple;
  if (column === undefined || !tuple.has(column) || before === null || before === 'same') return false;
  return !before.has(column) || !bytesOf(before, column).equals(bytesOf(tuple, column));
}

/** `earlier` is the entry of the same key from earlier in the transaction. */
function readVersionEntry(
  key: KeyTexts,
  at: Readonly<Record<string, number>>,
  { tuple, earlier }: { readonly tuple: Tuple; readonly earlier: VersionEntry | undefined },
): VersionEntry {
  const { message } = tuple;
  const optional = (column: number): Buffer | null => (tuple.has(column) ? bytesOf(tuple, column) : null);
  const request = optional(at.request!);
  const crdt = optional(at.crdt!);
  const seen = optional(at.seen!);
  const clockMissing = tuple.at(at.clock!) === unchanged;
  const applied = message[tuple.startOf(at.applied)] === 1;
  return {
    key,
    shard: message.readInt32BE(tuple.startOf(at.shard)) as ShardNumber,
    applied,
    incomplete: tuple.incomplete,
    seen: seen === null ? null : readClock(seen),
    before: applied ? undefined : earlier === undefined ? readBefore(at, tuple) : earlier.before,
    replacesAll: !applied && (seen === null || earlier?.replacesAll === true),
    hasNoLosers: isUnopposed(at.unopposed, tuple),
    bytes: entryBytes + (crdt?.length ?? 0),
    version: {
      epoch: message.readBigInt64BE(tuple.startOf(at.epoch)) as Epoch,
      hlc: message.readBigInt64BE(tuple.startOf(at.hlc)) as HlcValue,
      dot: readDot(at, tuple),
      clock: clockMissing ? {} : readClock(bytesOf(tuple, at.clock)),
      deleted: message[tuple.startOf(at.deleted)] === 1,
      request: request === null ? null : readUuid(request),
      crdt: crdt === null ? null : (JSON.parse(readJsonbText(crdt)) as CrdtState),
    },
  };
}

function rowJson(usage: { readonly table: TableImage }, tuple: Tuple): Record<string, unknown> {
  const result: Record<string, unknown> = {};
  usage.table.columns.forEach((column, at) => {
    const value = tuple.at(at);
    result[column.name] = value instanceof Buffer ? readSimple(column.type, value) : null;
  });
  return result;
}

const requestRecordOf = ({
  request,
  kind,
  name,
  body_hash: bodyHash,
  content,
  at,
}: Record<string, unknown>) =>
  ({ request, kind, name, bodyHash, content, atMs: Date.parse(at as string) }) as RequestRecord;

/** Reads the column types of pgquorum's own tables. A bigint is returned as text. */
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
      return new Date(Date.UTC(2000, 0) + Number(value.readBigInt64BE(0) / 1000n)).toISOString();
    default:
      return value.toString('utf8');
  }
}
