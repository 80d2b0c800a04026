/**
 * A prepared statement whose parameters are arrays of a megabyte or more: the rows of a batch. The driver would copy
 * each parameter into newly allocated memory before it sends it. The allocations and their garbage collections took a
 * third of a replicator's time, and a quarter of a gateway's. So the Bind message is written directly from the rows
 * into a buffer, which is used again after the socket has sent its contents.
 */
import type pg from 'pg';
import { arrayBytes, writeArray, type ColumnArray } from './binary-array.ts';
import { type Querying, runBound } from './driver/statements.pg.ts';
import type { SendBuffer } from './send-buffer.ts';

/** A value that is already in the binary format, or the elements of an array. */
export type BulkValue = ColumnArray | Buffer | null;

export interface BulkOptions {
  readonly name: string;
  readonly text: string;
  readonly columns: readonly BulkValue[];
  readonly buffer: SendBuffer;
}

export const runBulk = (
  client: Querying,
  { name, text, columns, buffer }: BulkOptions,
): Promise<pg.QueryResult> =>
  runBound(client, { name, text }, () => {
    const bytes = bindBytes(name, columns);
    const message = buffer.take(bytes);
    writeBind(message, { name, columns, bytes });
    return { bytes: message.subarray(0, bytes), sent: () => buffer.give(message) };
  });

const bytesOf = (column: BulkValue): number =>
  column === null ? 0 : Buffer.isBuffer(column) ? column.length : arrayBytes(column);

/** https://www.postgresql.org/docs/current/protocol-message-formats.html#PROTOCOL-MESSAGE-FORMATS-BIND */
const bindBytes = (name: string, columns: readonly BulkValue[]): number =>
  1 +
  4 +
  1 +
  Buffer.byteLength(name) +
  1 +
  4 +
  2 +
  columns.reduce((sum, column) => sum + 4 + bytesOf(column), 0) +
  4;

function writeBind(
  target: Buffer,
  { name, columns, bytes }: { name: string; columns: readonly BulkValue[]; bytes: number },
): void {
  target[0] = 0x42;
  target.writeInt32BE(bytes - 1, 1);
  target[5] = 0; // the unnamed portal
  let at = 6 + target.write(name, 6, 'utf8');
  target[at] = 0;
  at = target.writeInt16BE(1, at + 1); // one format for all parameters:
  at = target.writeInt16BE(1, at); // binary
  at = target.writeInt16BE(columns.length, at);
  for (const column of columns) {
    at = target.writeInt32BE(column === null ? -1 : bytesOf(column), at);
    if (column === null) continue;
    at = Buffer.isBuffer(column) ? at + column.copy(target, at) : writeArray(target, at, column);
  }
  at = target.writeInt16BE(1, at); // one format for all results:
  target.writeInt16BE(0, at); // text
}
