/**
 * A TCP proxy in the test's process that simulates network faults in front of a server. Each direction has its own
 * faults. They apply to all following bytes, on open and on new connections.
 *
 * If bytes of a connection were swallowed, it stays silent for good, also after `heal`. TCP would send lost data again,
 * and no network creates a stream with missing bytes. So the other side has to notice the silence itself.
 */
import net from 'node:net';
import { setTimeout as sleep } from 'node:timers/promises';

export interface DirectionFaults {
  /** Delays all data by this time, plus a random time of up to `jitterMs`. The order stays the same. */
  delayMs: number;
  jitterMs: number;
  bytesPerSecond: number;
  /** Reads data and forwards nothing. */
  swallow: boolean;
  /** The same for a single connection, starting with the first piece for which this returns true. */
  swallowFrom: ((piece: Buffer) => boolean) | null;
  /**
   * Resets the connection in the middle of the first piece for which this returns true. The first half is forwarded.
   */
  cutWithin: ((piece: Buffer) => boolean) | null;
}

const healthy = (): DirectionFaults => ({
  delayMs: 0,
  jitterMs: 0,
  bytesPerSecond: Infinity,
  swallow: false,
  swallowFrom: null,
  cutWithin: null,
});

/** If more bytes are buffered, the socket is not read. */
const heldBytesMax = 256 * 1024;

interface Connection {
  readonly client: net.Socket;
  readonly server: net.Socket;
  silent: boolean;
}

export class FaultProxy implements AsyncDisposable {
  readonly toServer = healthy();
  readonly toClient = healthy();
  /** Refuses new connections with a reset. */
  refuse = false;
  /** A server does not learn that the client has closed a silent connection. `reset` ends such connections. */
  hidesClose = false;
  /** The number of connections that were ever opened. */
  opened = 0;
  readonly #target: { readonly host: string; readonly port: number };
  readonly #connections = new Set<Connection>();
  readonly #server: net.Server;

  static async before(
    target: { readonly host: string; readonly port: number },
    port = 0,
  ): Promise<FaultProxy> {
    const proxy = new FaultProxy(target);
    await new Promise<void>((resolve, reject) => {
      proxy.#server.once('error', reject);
      proxy.#server.listen(port, '127.0.0.1', resolve);
    });
    return proxy;
  }

  /** Creates a proxy in front of the database with this address. */
  static beforeUrl(url: string): Promise<FaultProxy> {
    const { hostname: host, port } = new URL(url);
    return FaultProxy.before({ host, port: Number(port) });
  }

  private constructor(target: { readonly host: string; readonly port: number }) {
    this.#target = target;
    this.#server = net.createServer((client) => this.#accept(client));
  }

  get port(): number {
    return (this.#server.address() as net.AddressInfo).port;
  }

  get open(): number {
    return this.#connections.size;
  }

  /** The address with the host and port of this proxy. */
  through(url: string): string {
    const changed = new URL(url);
    changed.hostname = '127.0.0.1';
    changed.port = String(this.port);
    return changed.href;
  }

  /** Both directions read everything and forward nothing. */
  blackHole(): void {
    this.toServer.swallow = true;
    this.toClient.swallow = true;
  }

  /** Resets all open connections, like a machine that does not know them. */
  reset(): void {
    for (const connection of this.#connections) end(connection);
  }

  heal(): void {
    Object.assign(this.toServer, healthy());
    Object.assign(this.toClient, healthy());
    this.refuse = false;
  }

  #accept(client: net.Socket): void {
    client.on('error', () => undefined);
    if (this.refuse) {
      client.resetAndDestroy();
      return;
    }
    this.opened += 1;
    const server = net.connect({ ...this.#target, noDelay: true });
    client.setNoDelay(true);
    const connection: Connection = { client, server, silent: false };
    this.#connections.add(connection);
    for (const [socket, other] of [
      [client, server],
      [server, client],
    ] as const) {
      socket.on('error', () => undefined);
      socket.on('close', () => {
        if (other.destroyed) this.#connections.delete(connection);
        // In a black hole, neither side notices that the other one has closed the connection.
        if (!connection.silent || (socket === client && !this.hidesClose)) other.destroy();
      });
    }
    this.#pipe(connection, { from: client, to: server, faults: this.toServer });
    this.#pipe(connection, { from: server, to: client, faults: this.toClient });
  }

  #pipe(
    connection: Connection,
    { from, to, faults }: { from: net.Socket; to: net.Socket; faults: DirectionFaults },
  ): void {
    let held = 0;
    let before = Promise.resolve();
    let freeAt = 0;
    from.on('data', (piece) => {
      if (faults.swallow || faults.swallowFrom?.(piece) === true) connection.silent = true;
      if (connection.silent) return;
      held += piece.length;
      if (held > heldBytesMax) from.pause();
      const now = performance.now();
      freeAt = Math.max(freeAt, now) + (piece.length / faults.bytesPerSecond) * 1000;
      const dueAt = Math.max(freeAt, now + faults.delayMs + Math.random() * faults.jitterMs);
      const direct = held === piece.length && dueAt - now < 1;
      const hand = (): void => {
        held -= piece.length;
        if (held <= heldBytesMax) from.resume();
        if (connection.silent || to.destroyed) return;
        if (faults.cutWithin?.(piece) === true) {
          to.write(piece.subarray(0, Math.ceil(piece.length / 2)), () => end(connection));
          connection.silent = true;
        } else to.write(piece);
      };
      if (direct) hand();
      else before = before.then(() => sleep(Math.max(0, dueAt - performance.now()))).then(hand);
    });
    from.on('end', () => void before.then(() => (connection.silent ? undefined : to.end())));
  }

  async [Symbol.asyncDispose](): Promise<void> {
    for (const { client, server } of this.#connections) for (const one of [client, server]) one.destroy();
    await new Promise((resolve) => this.#server.close(resolve));
  }
}

function end({ client, server }: Connection): void {
  client.resetAndDestroy();
  server.resetAndDestroy();
}
