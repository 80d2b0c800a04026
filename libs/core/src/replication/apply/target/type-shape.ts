/**
 * Changes the binary values of another node so that this node accepts them. For the formats see array_send, record_send
 * and tsquerysend in the source of Postgres. Two things are replaced:
 * - Type oids. The binary value of an array contains the oid of its element type, that of a composite the oids of its
 *   field types. User-defined types (enums, types of extensions such as vector) have different oids on each node.
 * - An empty tsquery. Postgres sends it in binary format, but accepts it only as text. So it is replaced by a stand-in,
 *   which `receivedSql` removes on the server. Sending all queries as text would change some: the text of `a & (b & c)`
 *   has no parentheses, and is read as another value.
 */
import { randomHex } from '../../../platform/runtime.ts';

export type TypeShape =
  | { readonly kind: 'tsquery' }
  | { readonly kind: 'array'; readonly elementOid: number; readonly element: TypeShape | null }
  | {
      readonly kind: 'composite';
      readonly fields: readonly { readonly oid: number; readonly shape: TypeShape | null }[];
    };

/** Types with lower oids are built in and have the same oid everywhere. */
export const firstOwnOid = 16_384;

/**
 * The only word of the stand-in. It is random, so that no user can write it. Because of its space, the text of an array
 * or composite has it in quotes. These quotes then enclose the empty query.
 */
const standInWord = `empty ${randomHex(16)}`;
/** One item, which is a word without weights and no prefix. */
const standIn = Buffer.from(`\0\0\0\x01\x01\0\0${standInWord}\0`);

/** Whether values of the type can contain a tsquery. They then need `receivedSql`, so `copy` cannot write them. */
export function hasQueries(shape: TypeShape | null): boolean {
  if (shape === null) return false;
  if (shape.kind === 'tsquery') return true;
  return shape.kind === 'array'
    ? hasQueries(shape.element)
    : shape.fields.some((field) => hasQueries(field.shape));
}

/** SQL: the value that the origin had. `value` is an expression of the type `sqlType`, for a result of `receivable`. */
export function receivedSql(shape: TypeShape | null, value: string, sqlType: string): string {
  if (!hasQueries(shape)) return value;
  return `case when strpos(${value}::text, '${standInWord}') > 0
    then replace(${value}::text, '''${standInWord}''', '')::${sqlType} else ${value} end`;
}

/** Returns the value as this node accepts it. If `shape` is null, there is nothing to replace. */
export function receivable(shape: TypeShape | null, value: Buffer): Buffer {
  switch (shape?.kind) {
    case undefined:
      return value;
    case 'tsquery':
      return value.readInt32BE(0) === 0 ? standIn : value;
    case 'array':
      return receivableArray(shape, value);
    case 'composite':
      return receivableComposite(shape, value);
  }
}

function receivableArray(shape: TypeShape & { kind: 'array' }, value: Buffer): Buffer {
  const dimensions = value.readInt32BE(0);
  const headerBytes = 12 + dimensions * 8;
  const header = Buffer.from(value.subarray(0, headerBytes));
  header.writeUInt32BE(shape.elementOid, 8);
  if (shape.element === null) return Buffer.concat([header, value.subarray(headerBytes)]);
  const parts: Buffer[] = [header];
  for (let at = headerBytes; at < value.length;) at = copyItem(value, at, shape.element, parts);
  return Buffer.concat(parts);
}

function receivableComposite(shape: TypeShape & { kind: 'composite' }, value: Buffer): Buffer {
  const parts: Buffer[] = [value.subarray(0, 4)];
  let at = 4;
  for (const field of shape.fields) {
    if (at >= value.length) break; // fewer fields than the type has here: Postgres reports it
    const oid = Buffer.allocUnsafe(4);
    oid.writeUInt32BE(field.oid, 0);
    parts.push(oid);
    at = copyItem(value, at + 4, field.shape, parts);
  }
  parts.push(value.subarray(at));
  return Buffer.concat(parts);
}

/** Copies one item: a length (-1 for null) and that many bytes. Returns the offset of the next item. */
function copyItem(value: Buffer, at: number, shape: TypeShape | null, parts: Buffer[]): number {
  const length = value.readInt32BE(at);
  if (length < 0) {
    parts.push(value.subarray(at, at + 4));
    return at + 4;
  }
  const end = at + 4 + length;
  const inner = receivable(shape, value.subarray(at + 4, end));
  const size = Buffer.allocUnsafe(4);
  size.writeInt32BE(inner.length, 0);
  parts.push(size, inner);
  return end;
}
