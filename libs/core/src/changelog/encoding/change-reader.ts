/**
 * A fast reader for the most common changes, as change-encoder.ts writes them. It avoids the intermediate plain objects
 * that protobufjs would create. No I/O; it only keeps its own state.
 *
 * Invariant: it returns either null or exactly what the generic protobufjs reader returns (change-reader.test.ts). It
 * accepts only known fields, in ascending order, each at most once. Any other message may be damaged or come from a
 * newer version, and is left to the generic reader, which reads all messages and reports errors.
 */
import type { Root, Type } from 'protobufjs';
import type { Epoch, ShardNumber, Version } from '../../model/versioning/version.ts';
import type { HlcValue, NodeNumber } from '../../model/clocks/dot.ts';
import { BackwardBytes } from './backward-bytes.ts';
import type { Base, RowImage, TableImage } from '../../model/changes/change.ts';
import { toBinary, type ValueForm } from './column-value.ts';
import type { ChangeMessages, DecodedChange, TransactionPlace } from './message.ts';
import { ProtoCursor } from './proto-cursor.ts';
import { tagOf, type ProtoEncoders, type WriteMessage } from './proto-encoder.ts';

interface KnownTable {
  readonly table: TableImage;
  /** For each column, the encoded bytes that come before its value. */
  readonly heads: readonly Buffer[];
}

const varint = 0;
const delimited = 2;
/** The protobuf tags are hard-coded, because field numbers never change. A test compares them with the schema. */
const change = {
  id: tagOf(1, delimited),
  operation: tagOf(2, varint),
  origin: tagOf(3, delimited),
  originNumber: tagOf(4, varint),
  commitTimeUs: tagOf(5, varint),
  commitLsn: tagOf(6, varint),
  collection: tagOf(7, delimited),
  key: tagOf(8, delimited),
  shard: tagOf(9, varint),
  version: tagOf(10, delimited),
  row: tagOf(11, delimited),
  transaction: tagOf(32, delimited),
  base: tagOf(34, delimited),
} as const;
const version = {
  epoch: tagOf(1, varint),
  hlc: tagOf(2, varint),
  origin: tagOf(3, varint),
  counter: tagOf(4, varint),
  clock: tagOf(5, delimited),
  deleted: tagOf(6, varint),
  request: tagOf(7, delimited),
  crdtJson: tagOf(8, delimited),
} as const;
const first = { varint: tagOf(1, varint), delimited: tagOf(1, delimited) } as const;
const second = { varint: tagOf(2, varint), delimited: tagOf(2, delimited) } as const;
const place = { index: tagOf(1, varint), last: tagOf(2, varint), rowByRow: tagOf(3, varint) } as const;
const column = { value: tagOf(4, delimited) } as const;
const value = { text: tagOf(2, delimited), vector: tagOf(7, delimited) } as const;

const texts = new Set(['text', 'varchar', 'json']);

export class ChangeReader {
  readonly #messages: ChangeMessages;
  readonly #valueType: Type;
  readonly #writeColumn: WriteMessage;
  readonly #upsert: number;
  readonly #delete: number;
  readonly #tables = new Map<string, KnownTable>();

  /** In `schema`, the field `ColumnValue.text` must have the type `bytes` (see `textAsBytes` in codec.ts). */
  constructor(schema: Root, encoders: ProtoEncoders, messages: ChangeMessages) {
    this.#messages = messages;
    this.#valueType = schema.lookupType('pgquorum.v1.ColumnValue');
    this.#writeColumn = encoders.of(schema.lookupType('pgquorum.v1.Column'));
    this.#upsert = messages.operation('upsert');
    this.#delete = messages.operation('delete');
  }

  /** Registers a table, so that all its decoded rows share one table object. */
  learn(table: TableImage): void {
    if (this.#tables.get(table.collection)?.table === table) return;
    const heads = table.columns.map(({ name, type, isKey }) => {
      const bytes = new BackwardBytes(64);
      this.#writeColumn({ name, type, key: isKey }, bytes);
      return Buffer.from(bytes.view());
    });
    this.#tables.set(table.collection, { table, heads });
  }

  read(bytes: Buffer): DecodedChange | null {
    const from = new ProtoCursor(bytes);
    from.skipText(change.id);
    const operation = from.uint32(change.operation);
    const originName = from.text(change.origin) ?? '';
    const origin = from.uint32(change.originNumber) as NodeNumber;
    const commitTimeMs = from.number(change.commitTimeUs) / 1000;
    const commitLsn = from.unsigned(change.commitLsn);
    const collection = from.text(change.collection) ?? '';
    const key: string[] = [];
    for (let text = from.text(change.key); text !== null; text = from.text(change.key)) key.push(text);
    const shard = from.uint32(change.shard) as ShardNumber;
    if ((operation !== this.#upsert && operation !== this.#delete) || !from.enter(change.version))
      return null;
    const written = readVersion(from);
    let row: RowImage | null = null;
    if (written !== null && from.enter(change.row)) {
      row = this.#row(from, collection);
      if (row === null) return null;
    }
    const placed = written !== null && from.enter(change.transaction) ? this.#place(from) : {};
    const based = written !== null && from.enter(change.base) ? readBase(from) : {};
    if (written === null || placed === null || based === null || !from.finished) return null;
    const write = {
      kind: 'write',
      collection,
      key,
      shard,
      version: written,
      row,
      ...based,
      seen: null,
      losers: [],
      requests: [],
    } as const;
    return { origin, originName, commitTimeMs, commitLsn, change: write, ...placed };
  }

  /** Reads a `TransactionPlace` message that the cursor has entered, and leaves it. */
  #place(from: ProtoCursor): { readonly place: TransactionPlace } | null {
    const index = from.uint32(place.index);
    const last = from.uint32(place.last);
    const rowByRow = from.uint32(place.rowByRow);
    if (last > 1 || !from.leave()) return null;
    return { place: this.#messages.placeOf({ index, last: last === 1, rowByRow }) };
  }

  #row(from: ProtoCursor, collection: string): RowImage | null {
    const known = this.#tables.get(collection);
    if (known === undefined) return null;
    const { table, heads } = known;
    const values: (Buffer | null)[] = [];
    for (let at = 0; at < heads.length; at += 1) {
      if (!from.enter(first.delimited) || !from.follows(heads[at]!) || !from.enter(column.value)) return null;
      const found = this.#value(from, table.columns[at]!.type);
      if (found === undefined || !from.leave() || !from.leave()) return null;
      values.push(found);
    }
    return from.leave() ? { table, values } : null;
  }

  /** Reads a whole value. Returns undefined if the generic reader must decode it. */
  #value(from: ProtoCursor, type: string): Buffer | null | undefined {
    if (type === 'vector') return readVector(from);
    const isJsonb = type === 'jsonb';
    const text = isJsonb || texts.has(type) ? from.bytes(value.text) : null;
    if (text !== null) return isJsonb ? withVersion(text) : text;
    const rest = from.rest();
    if (rest === null) return undefined;
    try {
      return toBinary(type, this.#valueType.decode(rest) as ValueForm);
    } catch {
      return undefined; // the generic reader reports the error
    }
  }
}

function withVersion(text: Buffer): Buffer {
  const bytes = Buffer.allocUnsafe(1 + text.length);
  bytes[0] = 1;
  bytes.set(text, 1);
  return bytes;
}

function readVector(from: ProtoCursor): Buffer | undefined {
  if (!from.enter(value.vector)) return undefined;
  const dimension = from.uint32(first.varint);
  const elements = from.bytes(second.delimited);
  if (dimension > 0xffff || dimension * 4 !== (elements?.length ?? 0) || !from.leave()) return undefined;
  const bytes = Buffer.allocUnsafe(4 + dimension * 4);
  bytes.writeUInt16BE(dimension, 0);
  bytes.writeUInt16BE(0, 2);
  if (elements === null) return bytes;
  bytes.set(elements, 4);
  bytes.subarray(4).swap32();
  return bytes;
}

/** Reads a `Base` message that the cursor has entered, and leaves it. */
function readBase(from: ProtoCursor): { readonly base: Base | null } | null {
  if (!from.enter(first.delimited)) return from.leave() ? { base: null } : null;
  const dot = { origin: from.uint32(first.varint) as NodeNumber, counter: from.number(second.varint) };
  return from.leave() && from.leave() ? { base: { dot } } : null;
}

/** Reads a `Version` message that the cursor has entered, and leaves it. */
function readVersion(from: ProtoCursor): Version | null {
  const epoch = from.signed(version.epoch) as Epoch;
  const hlc = from.signed(version.hlc) as HlcValue;
  const origin = from.uint32(version.origin) as NodeNumber;
  const counter = from.number(version.counter);
  const clock: Record<string, number> = {};
  if (from.enter(version.clock)) {
    while (from.enter(first.delimited)) {
      const node = from.uint32(first.varint);
      clock[node] = from.number(second.varint);
      if (!from.leave()) return null;
    }
    if (!from.leave()) return null;
  }
  const deleted = from.uint32(version.deleted);
  const request = from.text(version.request);
  const crdt = from.text(version.crdtJson);
  if (deleted > 1 || crdt !== null || !from.leave()) return null;
  return {
    epoch,
    hlc,
    dot: { origin, counter },
    clock,
    deleted: deleted === 1,
    request,
    crdt: null,
  };
}
