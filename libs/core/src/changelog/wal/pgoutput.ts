/**
 * Parser for version 1 of the pgoutput protocol. Pure: it takes bytes and returns values, and copies nothing. Tuples
 * are not decoded, because most columns are passed on unchanged. Format:
 * https://www.postgresql.org/docs/current/protocol-logicalrep-message-formats.html
 */
import { PgquorumError } from '../../platform/errors/error.ts';

export interface RelationColumn {
  readonly name: string;
  readonly typeOid: number;
  readonly isKey: boolean;
}

export interface Relation {
  readonly id: number;
  readonly schema: string;
  readonly name: string;
  readonly columns: readonly RelationColumn[];
}

/**
 * Stands for a value that was not sent in binary format. Either the value is stored out of line and did not change, or
 * its type has no binary format.
 */
export const unchanged: unique symbol = Symbol('unchanged');
export type TupleValue = Buffer | null | typeof unchanged;

const absentLength = { sqlNull: -1, unchanged: -2, text: -3 } as const;

/**
 * The columns of a row, inside the message that contains them. A slice is made only for columns that are read, because
 * making a slice costs as much as reading the value.
 */
export class Tuple {
  readonly message: Buffer;
  /** Start and length of each column, one after the other. */
  private readonly places: readonly number[];
  /** Whether a value is missing. */
  readonly incomplete: boolean;
  /**
   * Null for an insert. For an update, the columns of the replica identity as they were before, or `same` if Postgres
   * left them out because they did not change.
   */
  readonly before: Tuple | 'same' | null;

  constructor(message: Buffer, places: readonly number[], incomplete: boolean, before: Tuple['before']) {
    this.before = before;
    this.message = message;
    this.places = places;
    this.incomplete = incomplete;
  }

  at(column: number): TupleValue {
    const length = this.places[2 * column + 1];
    if (length === undefined || length === absentLength.sqlNull) return null;
    if (length < 0) return unchanged;
    const start = this.places[2 * column]!;
    return this.message.subarray(start, start + length);
  }

  /** Where the bytes of the value start in the message. Throws if the column has none. */
  startOf(column: number | undefined): number {
    if (column === undefined || !this.has(column))
      throw new TypeError('a required column of a version or conflict row is missing');
    return this.places[2 * column]!;
  }

  endOf(column: number | undefined): number {
    return this.startOf(column) + this.places[2 * column! + 1]!;
  }

  has(column: number): boolean {
    return (this.places[2 * column + 1] ?? -1) >= 0;
  }

  /** Values that did not change and were left out are undefined. Returns null if a value came as text. */
  values(): (Buffer | null | undefined)[] | null {
    const values: (Buffer | null | undefined)[] = [];
    for (let column = 0; column < this.places.length / 2; column += 1) {
      if (this.places[2 * column + 1] === absentLength.text) return null;
      const value = this.at(column);
      values.push(value === unchanged ? undefined : value);
    }
    return values;
  }

  /** Total bytes of the values. */
  get bytes(): number {
    let sum = 0;
    for (let at = 1; at < this.places.length; at += 2) sum += Math.max(0, this.places[at]!);
    return sum;
  }
}

export type PgoutputMessage =
  | {
      readonly kind: 'begin';
      readonly commitLsn: bigint;
      readonly commitTimeMs: number;
      readonly xid: number;
    }
  | { readonly kind: 'commit'; readonly endLsn: bigint; readonly commitTimeMs: number }
  | { readonly kind: 'relation'; readonly relation: Relation }
  | { readonly kind: 'type'; readonly oid: number; readonly name: string }
  | { readonly kind: 'row'; readonly relationId: number; readonly tuple: Tuple }
  /** The transaction has a replication origin, so it has applied changes of a peer. */
  | { readonly kind: 'origin' }
  | { readonly kind: 'ignored' };

/** Whether a transaction had ended when the snapshot was taken. `snapshot` is the text of a pg_snapshot. */
export function hasSeen(snapshot: string, xid: number): boolean {
  const [, next, ...running] = snapshot
    .match(/\d+/g)!
    .map((text) => Number(BigInt.asUintN(32, BigInt(text))));
  // The difference is taken in 32 bits, because transaction ids wrap around.
  return ((xid - next!) | 0) < 0 && !running.includes(xid);
}

/** Milliseconds from 1970 to 2000, where Postgres's timestamps start. */
const postgresEpochMs = 946_684_800_000;

const readTimeMs = (message: Buffer, at: number): number =>
  postgresEpochMs + Number(message.readBigInt64BE(at)) / 1000;

const ignored: PgoutputMessage = { kind: 'ignored' };

export function parsePgoutput(message: Buffer): PgoutputMessage {
  switch (message[0]) {
    case 0x49: // I: relation id, 'N', tuple
      return { kind: 'row', relationId: message.readUInt32BE(1), tuple: readTuple(message, 6, null).tuple };
    case 0x55: // U: relation id, optionally 'K' or 'O' and the old tuple, then 'N' and the new tuple
      return parseUpdate(message);
    case 0x42: // B
      return {
        kind: 'begin',
        commitLsn: message.readBigUInt64BE(1),
        commitTimeMs: readTimeMs(message, 9),
        xid: message.readUInt32BE(17),
      };
    case 0x43: // C: flags, commit LSN, end LSN, time
      return { kind: 'commit', endLsn: message.readBigUInt64BE(10), commitTimeMs: readTimeMs(message, 18) };
    case 0x52: // R
      return { kind: 'relation', relation: parseRelation(message) };
    case 0x59: // Y
      return parseType(message);
    case 0x44: // D: deletes are not published; tombstones replace them
    case 0x54: // T: truncates are not published either
      return ignored;
    case 0x4f: // O
      return { kind: 'origin' };
    default:
      throw new PgquorumError('invariant_broken', `unknown pgoutput message ${message[0]}`);
  }
}

/**
 * Postgres sends a value that is stored out of line only if it changed. Even a key can be left out in this way. The
 * value is then taken from the old tuple. Postgres sends the old tuple if the key is stored out of line, and with every
 * update if the table has replica identity full.
 */
function parseUpdate(message: Buffer): PgoutputMessage {
  let at = 5;
  let before: Tuple | 'same' = 'same';
  if (message[at] !== 0x4e) {
    const read = readTuple(message, at + 1, null);
    at = read.end;
    before = read.tuple;
  }
  return {
    kind: 'row',
    relationId: message.readUInt32BE(1),
    tuple: readTuple(message, at + 1, before).tuple,
  };
}

function readTuple(message: Buffer, start: number, before: Tuple['before']): { tuple: Tuple; end: number } {
  const count = message.readUInt16BE(start);
  const places: number[] = [];
  let incomplete = false;
  let at = start + 2;
  for (let column = 0; column < count; column += 1) {
    const kind = message[at];
    at += 1;
    if (kind === 0x62) {
      const length = message.readUInt32BE(at);
      places.push(at + 4, length);
      at += 4 + length;
    } else if (kind === 0x6e) places.push(0, absentLength.sqlNull);
    else if (kind === 0x75 && before instanceof Tuple && before.has(column))
      places.push(before.startOf(column), before.endOf(column) - before.startOf(column));
    else if (kind === 0x75 || kind === 0x74) {
      places.push(0, kind === 0x75 ? absentLength.unchanged : absentLength.text);
      incomplete = true;
      if (kind === 0x74) at += 4 + message.readUInt32BE(at); // text format: the type has no binary output
    } else
      throw new PgquorumError(
        'invariant_broken',
        `a column has the format ${kind}, which this version of pgquorum does not know in pgoutput`,
      );
  }
  return { tuple: new Tuple(message, places, incomplete, before), end: at };
}

function parseRelation(message: Buffer): Relation {
  const reader = { at: 5 };
  const schema = readText(message, reader) || 'pg_catalog';
  const name = readText(message, reader);
  const count = message.readUInt16BE(reader.at + 1); // skips the replica identity
  reader.at += 3;
  const columns: RelationColumn[] = [];
  for (let column = 0; column < count; column += 1) {
    const isKey = (message[reader.at]! & 1) === 1;
    reader.at += 1;
    const columnName = readText(message, reader);
    columns.push({ name: columnName, typeOid: message.readUInt32BE(reader.at), isKey });
    reader.at += 8; // type oid and type modifier
  }
  return { id: message.readUInt32BE(1), schema, name, columns };
}

function parseType(message: Buffer): PgoutputMessage {
  const reader = { at: 5 };
  readText(message, reader);
  return { kind: 'type', oid: message.readUInt32BE(1), name: readText(message, reader) };
}

function readText(message: Buffer, reader: { at: number }): string {
  const end = message.indexOf(0, reader.at);
  const text = message.toString('utf8', reader.at, end);
  reader.at = end + 1;
  return text;
}
