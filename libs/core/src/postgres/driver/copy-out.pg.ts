/** Reads `copy ... to stdout` as a stream, or as rows. The driver itself drops the rows of such a statement. */
import { Readable } from 'node:stream';
import pg from 'pg';
import { destroySocket, socketOf } from './fields.pg.ts';

const blockBytes = 256 * 1024;

class CopyOutStatement extends pg.Query {
  readonly #take: (row: Buffer) => void;

  constructor(text: string, take: (row: Buffer) => void, end: (error?: Error | null) => void) {
    super(text, end as () => void);
    this.#take = take;
  }

  handleCopyData({ chunk }: { readonly chunk: Buffer }): void {
    this.#take(chunk);
  }
}

/**
 * The server waits while the stream is not read. `onRow` sees each row with its line end, and must not keep the buffer,
 * because the driver reuses it. If the stream is destroyed before the statement has ended, the connection is destroyed
 * too.
 */
export function copyOut(client: pg.Client, text: string, onRow: (row: Buffer) => void): Readable {
  const socket = socketOf(client);
  let block = Buffer.allocUnsafe(blockBytes);
  let used = 0;
  let hasEnded = false;
  const stream = new Readable({
    highWaterMark: 4 * blockBytes,
    read: () => void socket.resume(),
    destroy(error, done) {
      if (!hasEnded) destroySocket(client);
      done(error);
    },
  });
  const take = (row: Buffer): void => {
    onRow(row);
    if (used + row.length > block.length) {
      if (used > 0 && !stream.push(block.subarray(0, used))) socket.pause();
      block = Buffer.allocUnsafe(Math.max(blockBytes, row.length));
      used = 0;
    }
    block.set(row, used);
    used += row.length;
  };
  const end = (error?: Error | null): void => {
    hasEnded = true;
    socket.resume();
    if (error) return void stream.destroy(error);
    if (used > 0) stream.push(block.subarray(0, used));
    stream.push(null);
  };
  client.query(new CopyOutStatement(text, take, end));
  return stream;
}

/** The header of binary `copy`: the signature, the flags and the length of the extension area, which is empty. */
const binaryHeaderBytes = 19;

/**
 * Runs a query without parameters, and returns its values in binary format. It uses `copy`, because the driver reads
 * the values of an ordinary result as text. Each row arrives in a message of its own. The first message begins with the
 * header, and the last one is the trailer.
 */
export function selectBinary(
  client: Pick<pg.ClientBase, 'query'>,
  query: string,
): Promise<(Buffer | null)[][]> {
  const rows: (Buffer | null)[][] = [];
  let skipped = binaryHeaderBytes;
  let block = Buffer.alloc(0);
  let used = 0;
  const take = (message: Buffer): void => {
    // Copies the message, because the driver reuses its buffer.
    if (used + message.length > block.length) {
      block = Buffer.allocUnsafe(Math.max(blockBytes, message.length));
      used = 0;
    }
    const row = block.subarray(used + skipped, used + message.copy(block, used));
    used = used + message.length;
    skipped = 0;
    if (row.readInt16BE(0) >= 0) rows.push(valuesOf(row));
  };
  return new Promise((resolve, reject) => {
    const end = (error?: Error | null): void => (error ? reject(error) : resolve(rows));
    client.query(new CopyOutStatement(`copy (${query}) to stdout (format binary)`, take, end));
  });
}

function valuesOf(row: Buffer): (Buffer | null)[] {
  const values: (Buffer | null)[] = [];
  for (let at = 2; at < row.length;) {
    const bytes = row.readInt32BE(at);
    at += 4;
    values.push(bytes < 0 ? null : row.subarray(at, (at += bytes)));
  }
  return values;
}
