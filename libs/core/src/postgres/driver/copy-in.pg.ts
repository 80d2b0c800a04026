/** Streams data into `copy ... from stdin`. The driver itself refuses such a statement. */
import type { Socket } from 'node:net';
import pg from 'pg';
import { socketOf } from './fields.pg.ts';

class CopyInStatement extends pg.Query {
  readonly #onReady: () => void;

  constructor(text: string, onReady: () => void, end: (error?: Error | null) => void) {
    super(text, end as () => void);
    this.#onReady = onReady;
  }

  handleCopyInResponse(): void {
    this.#onReady();
  }
}

const types = { data: 0x64, done: 0x63, fail: 0x66 };

/**
 * Resolves when the socket has taken the message, or is closed. It never rejects: if the connection is lost, the `copy`
 * statement fails.
 */
function send(socket: Socket, type: number, body: Uint8Array): Promise<unknown> {
  const header = Buffer.of(type, 0, 0, 0, 0);
  header.writeInt32BE(4 + body.length, 1);
  return new Promise((resolve) => {
    socket.cork();
    socket.write(header);
    socket.write(body, resolve);
    socket.uncork();
  });
}

/**
 * A chunk need not end at the end of a row. If `chunks` throws, the statement fails, and this function rejects with
 * that error.
 */
export async function copyIn(
  client: pg.Client,
  text: string,
  chunks: AsyncIterable<Uint8Array> | Iterable<Uint8Array>,
): Promise<void> {
  const ready = Promise.withResolvers<void>();
  const answer = Promise.withResolvers<Error | null>();
  let hasEnded = false;
  client.query(
    new CopyInStatement(text, ready.resolve, (error) => {
      hasEnded = true;
      ready.resolve();
      answer.resolve(error ?? null);
    }),
  );
  await ready.promise;
  const socket = socketOf(client);
  try {
    for await (const chunk of chunks) {
      if (hasEnded) break;
      await send(socket, types.data, chunk);
    }
  } catch (cause) {
    if (!hasEnded) await send(socket, types.fail, Buffer.from('the data could not be read\0'));
    await answer.promise;
    throw cause;
  }
  if (!hasEnded) await send(socket, types.done, Buffer.alloc(0));
  const error = await answer.promise;
  if (error !== null) throw error;
}
