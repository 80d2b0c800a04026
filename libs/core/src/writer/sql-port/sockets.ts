/** Reads single messages during a login, and closes connections. The bytes after a message stay in the socket. */
import type { Socket } from 'node:net';
import { clearTimer, setTimer } from '../../platform/runtime.ts';
import { violation } from './frames.ts';

/** Postgres has the same limit for the first message. */
const loginBytesMax = 10_000;
/** The other side has this time to read the last bytes. */
const lingerMs = 5000;

export const socketOptions = { noDelay: true, keepAlive: true, keepAliveInitialDelay: 10_000 } as const;

export const connectionClosed = (): Error => new Error('the connection was closed during the login');

/** An error also closes the socket, and its users handle that. */
export const ignoringErrors = <S extends Socket>(socket: S): S => socket.on('error', () => undefined);

export async function readBytes(socket: Socket, count: number): Promise<Buffer> {
  if (count === 0) return Buffer.alloc(0);
  const { promise, resolve, reject } = Promise.withResolvers<Buffer>();
  const read = (): void => {
    const bytes = socket.read(count) as Buffer | null;
    if (bytes === null && !socket.destroyed) return;
    socket.off('readable', read).off('close', read);
    if (bytes?.length === count) resolve(bytes);
    else reject(socket.destroy().errored ?? connectionClosed());
  };
  socket.on('readable', read).on('close', read);
  read();
  return promise;
}

/** Reads a length, and the body that follows it. */
export async function readBody(socket: Socket): Promise<Buffer> {
  const length = (await readBytes(socket, 4)).readInt32BE();
  if (length < 4 || length > loginBytesMax) throw violation('invalid message length');
  return readBytes(socket, length - 4);
}

export const readLetter = async (socket: Socket): Promise<string> =>
  (await readBytes(socket, 1)).toString('latin1');

/** Sends what is left, and closes. Input is read and dropped: unread input would reset the connection. */
export function hangUp(socket: Socket, farewell?: Buffer): void {
  if (socket.destroyed) return;
  const timer = setTimer(() => socket.destroy(), lingerMs);
  timer.unref();
  socket.once('close', () => clearTimer(timer));
  if (farewell !== undefined && socket.writable) socket.write(farewell);
  socket.end().removeAllListeners('data');
  socket.on('data', () => undefined).resume();
}
