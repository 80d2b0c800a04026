/**
 * Reads and writes the table of contents of a pg_dump archive. pg_dump cannot leave out triggers, and its dump of a
 * table lacks the types that the table uses. So a backup takes the table of contents of the database, and keeps the
 * entries that one table needs (features/backup/format/table-dump.ts). The format has a version, and unknown versions
 * are refused. Pure.
 */
import { PgquorumError } from '../platform/errors/error.ts';

export interface TocEntry {
  readonly id: number;
  readonly catalog: string | null;
  readonly oid: string | null;
  readonly tag: string;
  /** The kind of object, for example `TABLE` or `INDEX`. */
  readonly kind: string;
  readonly section: number;
  readonly create: string | null;
  readonly drop: string | null;
  readonly copy: string | null;
  readonly schema: string | null;
  readonly tablespace: string | null;
  readonly accessMethod: string | null;
  readonly relationKind: number;
  readonly owner: string | null;
  readonly needs: readonly number[];
  /** The data file in the folder, without `.gz`. */
  readonly file: string | null;
}

export interface Toc {
  /** The minor version of the format: 15 for pg_dump 16, 16 since pg_dump 17. */
  readonly version: number;
  /** The bytes between the format and the number of entries: compression, time, database and versions. */
  readonly head: Buffer;
  readonly entries: readonly TocEntry[];
}

export const sections = { beforeRows: 2, rows: 3, afterRows: 4 } as const;

const magic = 'PGDMP';
const versions = [15, 16];
const intBytes = 4;
const offsetBytes = 8;
const formats = { custom: 1, directory: 3 };
const headAt = 11;

class Reader {
  at = headAt;
  readonly #bytes: Buffer;

  constructor(bytes: Buffer) {
    this.#bytes = bytes;
  }

  int(): number {
    const sign = this.#bytes.readUInt8(this.at) === 0 ? 1 : -1;
    const value = this.#bytes.readUInt32LE(this.at + 1);
    this.at += 1 + intBytes;
    return sign * value;
  }

  text(): string | null {
    const length = this.int();
    return length < 0 ? null : this.#bytes.toString('utf8', this.at, (this.at += length));
  }
}

/** Takes the file toc.dat, or the beginning of an archive in the custom format. Both must be in UTF-8. */
export function readToc(bytes: Buffer): Toc {
  const [major, version = 0, , ints, offsets, format] = bytes.subarray(magic.length, headAt);
  const isKnown = major === 1 && versions.includes(version) && ints === intBytes && offsets === offsetBytes;
  if (bytes.toString('latin1', 0, magic.length) !== magic || !isKnown)
    throw new PgquorumError(
      'pg_dump_failed',
      `the archive of pg_dump has the unknown format ${major}.${version}: use pg_dump 16 to 18, or update pgquorum`,
    );
  const reader = new Reader(bytes);
  reader.at += 1 + 7 * (1 + intBytes);
  for (let texts = 0; texts < 3; texts++) reader.text();
  const head = bytes.subarray(headAt, reader.at);
  const entries = Array.from({ length: reader.int() }, () => readEntry(reader, version, format!));
  return { version, head, entries };
}

function readEntry(reader: Reader, version: number, format: number): TocEntry {
  const id = reader.int();
  reader.int(); // whether it has data
  const entry = {
    id,
    catalog: reader.text(),
    oid: reader.text(),
    tag: reader.text() ?? '',
    kind: reader.text() ?? '',
    section: reader.int(),
    create: reader.text(),
    drop: reader.text(),
    copy: reader.text(),
    schema: reader.text(),
    tablespace: reader.text(),
    accessMethod: reader.text(),
    relationKind: version >= 16 ? reader.int() : 0,
    owner: reader.text(),
  };
  reader.text(); // "with oids", which is always false
  const needs: number[] = [];
  for (let need = reader.text(); need !== null; need = reader.text()) needs.push(Number(need));
  if (format !== formats.custom) return { ...entry, needs, file: reader.text() || null };
  reader.at += 1 + offsetBytes;
  return { ...entry, needs, file: null };
}

function int(value: number): Buffer {
  const bytes = Buffer.alloc(1 + intBytes, value < 0 ? 1 : 0);
  bytes.writeUInt32LE(Math.abs(value), 1);
  return bytes;
}

const text = (value: string | null): Buffer =>
  value === null ? int(-1) : Buffer.concat([int(Buffer.byteLength(value)), Buffer.from(value)]);

/** Returns the file toc.dat of the directory format. */
export const writeToc = ({ version, head, entries }: Toc): Buffer =>
  Buffer.concat([
    Buffer.from(magic),
    Buffer.from([1, version, 0, intBytes, offsetBytes, formats.directory]),
    head,
    int(entries.length),
    ...entries.flatMap((entry) => [
      int(entry.id),
      int(entry.file === null ? 0 : 1),
      ...[entry.catalog, entry.oid, entry.tag, entry.kind].map(text),
      int(entry.section),
      ...[entry.create, entry.drop, entry.copy, entry.schema, entry.tablespace, entry.accessMethod].map(text),
      ...(version >= 16 ? [int(entry.relationKind)] : []),
      ...[entry.owner, 'false', ...entry.needs.map(String), null, entry.file ?? ''].map(text),
    ]),
  ]);
