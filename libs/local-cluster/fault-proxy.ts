/**
 * A TCP proxy on the loopback address that simulates distance and network faults in front of a server, and counts the
 * traffic. `npm start`, the tests and the benchmarks use it. Each direction has its own faults. Faults apply to all
 * following bytes, on open and on new connections. The handshake of TCP is not delayed.
 *
 * If bytes of a connection were swallowed, the connection stays silent permanently, also after `heal`. Resuming it
 * would give a stream with missing bytes, which real TCP never delivers. So client and server have to notice the
 * silence themselves.
 */
import net from 'node:net';
import { setTimeout as sleep } from 'node:timers/promises';

export interface DirectionFaults {
  /** Delays all data by this time, plus a random time of up to `jitterMs`. The order stays the same. */
  delayMs: number;
  jitterMs: number;
  /** All connections of the proxy share this bandwidth. */
  bytesPerSecond: number;
  /** Reads data and forwards nothing. */
  swallow: boolean;
  /** Like `swallow`, for a single connection, starting with the first piece of data for which this returns true. */
  swallowFrom: ((piece: Buffer) => boolean) | null;
  /**
   * Resets the connection in the middle of the first piece for which this returns true. The first half is forwarded.
   */
  cutWithin: ((piece: Buffer) => boolean) | null;
  /** If this returns a promise, the piece and all later pieces of its connection wait for it. */
  holdUntil: ((piece: Buffer) => Promise<unknown> | null) | null;
}

const healthy = (): DirectionFaults => ({
  delayMs: 0,
  jitterMs: 0,
  bytesPerSecond: Infinity,
  swallow: false,
  swallowFrom: null,
  cutWithin: null,
  holdUntil: null,
});

type Direction = 'toServer' | 'toClient';

/**
 * The proxy stops reading a socket while more bytes than this are in transit. Like TCP's window, the limit grows with
 * the delay.
 */
function windowBytes({ delayMs, bytesPerSecond }: DirectionFaults): number {
  const inFlight = delayMs === 0 ? 0 : (bytesPerSecond * delayMs) / 1000;
  return 256 * 1024 + Math.min(inFlight, 4 * 1024 * 1024);
}

interface Counts {
  /**
   * How often a client sent something and then received something. Statements that are sent together count once. A
   * replication stream counts only until it has started, because nobody waits for an answer to its feedback.
   */
  roundTrips: number;
  /** The byte counts do not include the headers of TCP and IP. */
  bytesToServer: number;
  bytesToClient: number;
}
export type Traffic = Readonly<Counts>;

export function totalTraffic(parts: Iterable<Traffic>): Traffic {
  const total = { roundTrips: 0, bytesToServer: 0, bytesToClient: 0 };
  for (const part of parts) {
    total.roundTrips += part.roundTrips;
    total.bytesToServer += part.bytesToServer;
    total.bytesToClient += part.bytesToClient;
  }
  return total;
}

/** How a packet of 1,500 bytes is divided: into the headers of IPv4 and TCP (with timestamps), and the data. */
const packet = { headerBytes: 52, dataBytes: 1448 };

interface Connection {
  readonly client: net.Socket;
  readonly server: net.Socket;
  readonly meter: Meter;
  silent: boolean;
}

export class FaultProxy implements AsyncDisposable {
  readonly toServer = healthy();
  readonly toClient = healthy();
  /** Refuses new connections with a reset. */
  refuse = false;
  /** If true, the server is not told when the client closes a silent connection. `reset` ends such connections. */
  hidesClose = false;
  /** The number of connections that were ever opened. */
  opened = 0;
  readonly #target: { readonly host: string; readonly port: number };
  readonly #connections = new Set<Connection>();
  readonly #server: net.Server;
  readonly #traffic = new Map<string, Counts>();
  readonly #wireBytes = new Map<string, number>();
  readonly #busyUntil = { toServer: 0, toClient: 0 };

  static async before(
    target: { readonly host: string; readonly port: number },
    port = 0,
    host = '127.0.0.1',
  ): Promise<FaultProxy> {
    const proxy = new FaultProxy(target);
    await new Promise<void>((resolve, reject) => {
      proxy.#server.once('error', reject);
      proxy.#server.listen(port, host, resolve);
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

  /** The traffic since `clearTraffic`, by `application_name`. The name is empty with TLS, and for other protocols. */
  get traffic(): ReadonlyMap<string, Traffic> {
    return new Map([...this.#traffic].map(([application, counts]) => [application, { ...counts }]));
  }

  /** Like `traffic`: the bytes of both directions, with the headers and acknowledgements that a network would add. */
  get wireBytes(): ReadonlyMap<string, number> {
    return new Map(this.#wireBytes);
  }

  clearTraffic(): void {
    this.#traffic.clear();
    this.#wireBytes.clear();
  }

  /** Returns `url` with its host and port replaced by those of this proxy. */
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

  /** Resets all open connections, like a machine that has rebooted. */
  reset(): void {
    for (const connection of this.#connections) end(connection);
  }

  /** Ends a black hole, and resets the connections that have lost data in it, so that their clients connect again. */
  reopen(): void {
    this.toServer.swallow = this.toClient.swallow = false;
    for (const connection of this.#connections) if (connection.silent) end(connection);
  }

  heal(): void {
    Object.assign(this.toServer, healthy());
    Object.assign(this.toClient, healthy());
    Object.assign(this.#busyUntil, { toServer: 0, toClient: 0 });
    this.refuse = false;
  }

  #accept(client: net.Socket): void {
    client.on('error', () => undefined); // a close event follows
    if (this.refuse) {
      client.resetAndDestroy();
      return;
    }
    this.opened += 1;
    const server = net.connect({ ...this.#target, noDelay: true });
    client.setNoDelay(true);
    const meter = new Meter(this.#traffic, this.#wireBytes);
    const connection: Connection = { client, server, meter, silent: false };
    this.#connections.add(connection);
    server.on('error', () => undefined); // a close event follows
    this.#pipe(connection, 'toServer');
    this.#pipe(connection, 'toClient');
  }

  /** Returns how long a piece of this size takes if it is sent now. It queues behind the pieces of all connections. */
  #travelMs(direction: Direction, bytes: number): number {
    const { delayMs, jitterMs, bytesPerSecond } = this[direction];
    const now = performance.now();
    this.#busyUntil[direction] = Math.max(this.#busyUntil[direction], now) + (bytes / bytesPerSecond) * 1000;
    return this.#busyUntil[direction] - now + delayMs + Math.random() * jitterMs;
  }

  #pipe(connection: Connection, direction: Direction): void {
    const { client, server, meter } = connection;
    const [from, to] = direction === 'toServer' ? [client, server] : [server, client];
    const faults = this[direction];
    let held = 0;
    let before = Promise.resolve();
    const regulate = (): void => {
      if (!connection.silent && !to.destroyed && held + to.writableLength > windowBytes(faults)) from.pause();
      else from.resume();
    };
    const deliver = (piece: Buffer): void => {
      held -= piece.length;
      if (!connection.silent && !to.destroyed) {
        if (direction === 'toClient') meter.answered(piece);
        if (faults.cutWithin?.(piece) === true) {
          to.write(piece.subarray(0, Math.ceil(piece.length / 2)), () => end(connection));
          connection.silent = true;
        } else to.write(piece, regulate);
      }
      regulate();
    };
    from.on('data', (piece: Buffer) => {
      if (faults.swallow || faults.swallowFrom?.(piece) === true) connection.silent = true;
      if (connection.silent) return;
      if (direction === 'toServer') meter.sent(piece);
      const isFirst = held === 0;
      held += piece.length;
      const travelMs = this.#travelMs(direction, piece.length);
      const released = faults.holdUntil?.(piece);
      if (released) before = before.then(async () => void (await released));
      else if (isFirst && travelMs < 1) return deliver(piece);
      const dueAt = performance.now() + travelMs;
      before = before.then(() => (to.destroyed ? undefined : sleepUntil(dueAt))).then(() => deliver(piece));
      regulate();
    });
    // The end of a connection arrives after its data. In a black hole, neither side notices it.
    from.on('end', () => void before.then(() => (connection.silent ? undefined : to.end())));
    from.on('close', () => {
      if (to.destroyed) this.#connections.delete(connection);
      void before.then(() => {
        if (!connection.silent) to.destroySoon();
        else if (from === client && !this.hidesClose) to.destroy();
      });
    });
  }

  async [Symbol.asyncDispose](): Promise<void> {
    for (const { client, server } of this.#connections)
      for (const socket of [client, server]) socket.destroy();
    await new Promise((resolve) => this.#server.close(resolve));
  }
}

function end({ client, server }: Connection): void {
  for (const socket of [client, server]) {
    // Node cannot reset a socket that it is shutting down: it reports EINVAL, and leaves the socket open for good.
    if (socket.writableEnded) socket.destroy();
    else socket.resetAndDestroy();
  }
}

async function sleepUntil(dueAt: number): Promise<void> {
  // Sets no timer for a piece that is already due: a timer takes at least 1 ms, which would limit the throughput.
  for (let leftMs = dueAt - performance.now(); leftMs > 0; leftMs = dueAt - performance.now())
    await sleep(Math.ceil(leftMs), undefined, { ref: false });
}

/** The version of the protocol, 3.x, in the first message of a client of Postgres. */
const protocolMajor = 3;

/** Counts the traffic of one connection under its `application_name`. */
class Meter {
  readonly #all: Map<string, Counts>;
  readonly #wireBytes: Map<string, number>;
  #application: string | undefined;
  #pieces = 0;
  #awaitsAnswer = false;
  #streams = false;

  constructor(all: Map<string, Counts>, wireBytes: Map<string, number>) {
    this.#all = all;
    this.#wireBytes = wireBytes;
  }

  sent(piece: Buffer): void {
    // Looks for the startup message in the first two pieces, because a refused request for TLS may come before it.
    if (this.#pieces++ < 2) this.#application ??= applicationOf(piece);
    this.#counts.bytesToServer += piece.length;
    // Counts a separate TCP acknowledgement only for a replication stream. On other connections, the server's answer
    // carries the acknowledgement.
    this.#countWire(piece, this.#streams ? 1 : 0);
    if (!this.#streams) this.#awaitsAnswer = true;
    this.#streams ||= piece.toString('latin1', 5, 22).toUpperCase() === 'START_REPLICATION';
  }

  answered(piece: Buffer): void {
    this.#counts.bytesToClient += piece.length;
    if (this.#awaitsAnswer) this.#counts.roundTrips += 1;
    this.#awaitsAnswer = false;
    this.#countWire(piece, 1);
  }

  #countWire({ length }: Buffer, acknowledgements: number): void {
    const application = this.#application ?? '';
    const bytes = length + (Math.ceil(length / packet.dataBytes) + acknowledgements) * packet.headerBytes;
    this.#wireBytes.set(application, (this.#wireBytes.get(application) ?? 0) + bytes);
  }

  get #counts(): Counts {
    const application = this.#application ?? '';
    if (!this.#all.has(application)) this.#all.set(application, { ...totalTraffic([]) });
    return this.#all.get(application)!;
  }
}

function applicationOf(startup: Buffer): string | undefined {
  if (startup.length < 8 || startup.readUInt16BE(4) !== protocolMajor) return undefined;
  const fields = startup.toString('utf8', 8).split('\0');
  return fields.find((_, at) => at % 2 === 1 && fields[at - 1] === 'application_name');
}
