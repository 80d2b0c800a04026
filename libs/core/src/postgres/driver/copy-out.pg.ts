/** Reads `copy ... to stdout` as a stream. The driver itself drops the rows of such a statement. */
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
 * The server waits while the stream is not read. `onRow` sees each row with its line end, and must not keep it. If the
 * stream is destroyed before the statement has ended, so is the connection.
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
