/**
 * A minimal connection pooler in transaction mode. Clients are accepted immediately, with an invented process id. Each
 * of their transactions runs on a free server session, starting with the one that was used last.
 */
import net from 'node:net';
import pg from 'pg';

interface ServerSession {
  readonly client: pg.Client;
  readonly socket: net.Socket;
}

const message = (type: string, ...parts: readonly Buffer[]): Buffer => {
  const body = Buffer.concat(parts);
  const head = Buffer.alloc(5);
  head.write(type);
  head.writeUInt32BE(body.length + 4, 1);
  return Buffer.concat([head, body]);
};
const int = (value: number): Buffer => {
  const bytes = Buffer.alloc(4);
  bytes.writeInt32BE(value);
  return bytes;
};
const text = (value: string): Buffer => Buffer.from(`${value}\0`);

const refuse = (socket: net.Socket, why: string): void =>
  void socket.end(
    message('E', text('SFATAL').subarray(0, -1), text(''), text('C08P01'), text(`M${why}`), Buffer.alloc(1)),
  );

export class PoolingProxy implements AsyncDisposable {
  readonly #target: URL;
  readonly #server: net.Server;
  readonly #clients = new Set<net.Socket>();
  readonly #all: ServerSession[] = [];
  readonly #free: ServerSession[] = [];
  /** Refuses startup options, like PgBouncer does unless it is configured to ignore them. */
  readonly #refusesOptions: boolean;

  private constructor(target: string, refusesOptions: boolean) {
    this.#target = new URL(target);
    this.#refusesOptions = refusesOptions;
    this.#server = net.createServer((socket) => this.#serve(socket));
  }

  static async start(target: string, { refusesOptions = false } = {}): Promise<PoolingProxy> {
    const proxy = new PoolingProxy(target, refusesOptions);
    for (let at = 0; at < 3; at++) {
      const client = new pg.Client(target);
      client.on('error', () => undefined); // the test's servers may end first
      await client.connect();
      const socket = (client as unknown as { connection: { stream: net.Socket } }).connection.stream;
      socket.removeAllListeners('data');
      const session = { client, socket };
      proxy.#all.push(session);
      proxy.#free.push(session);
    }
    await new Promise<void>((resolve) => proxy.#server.listen(0, '127.0.0.1', resolve));
    return proxy;
  }

  get url(): string {
    const url = new URL(this.#target);
    url.port = String((this.#server.address() as net.AddressInfo).port);
    return url.href;
  }

  #serve(socket: net.Socket): void {
    this.#clients.add(socket);
    socket.on('error', () => undefined); // the client has disconnected
    let started = false;
    let mine: ServerSession | null = null;
    const onAnswer = (data: Buffer): void => {
      socket.write(data);
      // Releases the server session if the response ends with ReadyForQuery and no transaction is open.
      if (
        data.length >= 6 &&
        data.readUInt32BE(data.length - 5) === 5 &&
        data.at(-6) === 0x5a &&
        data.at(-1) === 0x49
      )
        release();
    };
    const release = (): void => {
      if (mine === null) return;
      mine.socket.off('data', onAnswer);
      this.#free.push(mine);
      mine = null;
    };
    socket.on('close', release);
    socket.on('data', (data: Buffer) => {
      if (!started) {
        const parameters = data.subarray(8).toString().split('\0');
        if (parameters.includes('replication'))
          return refuse(socket, 'unsupported startup parameter: replication');
        if (this.#refusesOptions && parameters.includes('options'))
          return refuse(socket, 'unsupported startup parameter: options');
        started = true;
        const madeUp = message('K', int(1_999_999_999), int(7));
        socket.write(Buffer.concat([message('R', int(0)), madeUp, message('Z', Buffer.from('I'))]));
        return;
      }
      if (data[0] === 0x58) return void socket.end(); // the client terminates the connection
      if (mine === null) {
        mine = this.#free.pop()!;
        mine.socket.on('data', onAnswer);
      }
      mine.socket.write(data);
    });
  }

  async [Symbol.asyncDispose](): Promise<void> {
    for (const socket of this.#clients) socket.destroy();
    for (const { socket } of this.#all) socket.destroy();
    await new Promise((resolve) => this.#server.close(resolve));
  }
}
