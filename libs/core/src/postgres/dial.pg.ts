/**
 * Opens a socket to a node: chooses the host, and negotiates TLS as libpq does. The driver's connections and those of
 * the SQL port begin here.
 *
 * If a URL lists several hosts, a session is kept only on a primary. libpq tries one host after the other, so a dead
 * machine delays each of its connections. This file remembers the primary, and asks all hosts at once when it fails.
 */
import { addAbortListener } from 'node:events';
import { isIP, Socket } from 'node:net';
import { connect as connectTls } from 'node:tls';
import {
  hostsOf,
  tlsSettingsOf,
  type Host,
  type SslMode,
  type TlsSettings,
} from '../platform/config/node-url.ts';
import { setTimer, unlessAborted } from '../platform/runtime.ts';
import { ConnectError, isConnectionError, TlsError } from './classify.ts';
import { hasCondition, sqlStateOf } from './sqlstate.ts';
import { connectTimeoutMs } from './timeouts.ts';
import { tlsOptionsOf } from './tls.ts';

/** Logs in on a socket that is connected, and encrypted if it should be. */
type Begin = (socket: Socket, host: Host) => Promise<void>;
export type Dial = (begin: Begin, signal: AbortSignal) => Promise<unknown>;

export interface Attempt {
  /** Logs in. It is called again with another socket if the server wants other encryption, or is not the primary. */
  readonly begin: Begin;
  /** Ends the attempt with the signal's reason. It has no effect on the finished connection. */
  readonly signal: AbortSignal;
  readonly newSocket?: () => Socket;
}

/** Logs in as pgquorum through this function, and closes the connection again. Rejects on a standby. */
export type CheckHost = (dial: Dial) => Promise<void>;

interface Target {
  readonly hosts: readonly Host[];
  readonly tls: TlsSettings;
}

/** Throws if the URL does not fit the variables of libpq in the environment. */
export function targetOf(url: string): Target {
  try {
    return { hosts: hostsOf(url, process.env), tls: tlsSettingsOf(url, process.env) };
  } catch (cause) {
    throw new ConnectError(`its address ${(cause as Error).message}`, { cause });
  }
}

/** By URL. */
const lists = new Map<string, HostList>();

/** Resolves with the socket on which `begin` has succeeded. */
export async function dial(url: string, attempt: Attempt, check: CheckHost): Promise<Socket> {
  const { hosts, tls } = targetOf(url);
  if (hosts.length === 1) return dialHost(hosts[0]!, tls, attempt);
  if (!lists.has(url)) lists.set(url, new HostList(url, hosts));
  return lists.get(url)!.dial(tls, attempt, check);
}

export const hasSeveralHosts = (url: string): boolean => hostsOf(url, process.env).length > 1;

/** The hosts of a URL, beginning with the one that was the primary last. */
export function primaryFirst(url: string): readonly Host[] {
  return lists.get(url)?.primaryFirst ?? targetOf(url).hosts;
}

/** `begin` throws this if it finds that the server is in recovery. */
export const standbyError = (): Error => new ConnectError('it is a standby');

/** The part of the shortest timeout of a connection that is kept for another host. */
const secondHostMs = 1300;

class HostList {
  readonly #url: string;
  readonly #hosts: readonly Host[];
  #primary: Host | undefined;
  /** The open connections to each host. */
  readonly #sockets: ReadonlyMap<Host, Set<Socket>>;
  /** The hosts whose last check has failed. */
  readonly #failed = new Set<Host>();
  /** The checks that are running. All attempts share them. */
  readonly #checks = new Map<Host, { readonly done: Promise<Host>; readonly stop: AbortController }>();

  constructor(url: string, hosts: readonly Host[]) {
    this.#url = url;
    this.#hosts = hosts;
    this.#sockets = new Map(hosts.map((host) => [host, new Set()]));
  }

  get primaryFirst(): Host[] {
    return this.#hosts.toSorted((a, b) => Number(b === this.#primary) - Number(a === this.#primary));
  }

  async dial(tls: TlsSettings, attempt: Attempt, check: CheckHost): Promise<Socket> {
    const known = this.#primary;
    if (known !== undefined) {
      const moved = new AbortController();
      // A dead machine sends no error. So look for another primary while there is still time to connect to it.
      using _timer = setTimer(
        () =>
          void this.#find(check).then(
            (found) =>
              found !== known && moved.abort(new ConnectError('another host has become the primary')),
            () => undefined, // this attempt goes on, and reports its own error
          ),
        connectTimeoutMs({ url: this.#url }, 'brief') - secondHostMs,
      );
      using _listener = addAbortListener(attempt.signal, () => moved.abort(attempt.signal.reason));
      try {
        return await this.#open(known, tls, { ...attempt, signal: moved.signal });
      } catch (cause) {
        // All hosts have the same roles and passwords.
        if (attempt.signal.aborted || hasCondition(cause, 'invalid_password')) throw cause;
        if (this.#primary === known && (await unlessAborted(this.#find(check), attempt.signal)) === known)
          throw cause;
      }
    } else await unlessAborted(this.#find(check), attempt.signal);
    return this.#open(this.#primary!, tls, attempt);
  }

  async #open(host: Host, tls: TlsSettings, attempt: Attempt): Promise<Socket> {
    const socket = await dialHost(host, tls, attempt);
    const sockets = this.#sockets.get(host)!;
    sockets.add(socket);
    return socket.once('close', () => sockets.delete(socket));
  }

  async #find(check: CheckHost): Promise<Host> {
    try {
      return await Promise.any(this.#hosts.map((host) => this.#check(host, check)));
    } catch (cause) {
      const errors = (cause as AggregateError).errors as NodeJS.ErrnoException[];
      // If a login has failed, its own error says best what to do.
      const refusal = errors.find((error) => !isConnectionError(error));
      const full = errors.find((error) => hasCondition(error, 'too_many_connections'));
      const reasons = errors.map(
        (error, at) => `host ${at + 1}: ${(sqlStateOf(error) === null && error.code) || error.message}`,
      );
      const Failure = errors.some((error) => error instanceof TlsError) ? TlsError : ConnectError;
      throw refusal ?? full ?? new Failure(`no primary answers (${reasons.join('; ')})`, { cause });
    }
  }

  #check(host: Host, check: CheckHost): Promise<Host> {
    const running = this.#checks.get(host);
    if (running !== undefined) return running.done;
    const stop = new AbortController();
    const { tls } = targetOf(this.#url);
    const done = check((begin, signal) =>
      dialHost(host, tls, { begin, signal: AbortSignal.any([signal, stop.signal]) }),
    )
      .then(
        () => {
          if (stop.signal.aborted) return this.#primary!;
          this.#primary = host;
          // A host that has connections is checked to the end, to learn whether they must be closed.
          for (const [other, { stop }] of this.#checks)
            if (this.#sockets.get(other)!.size === 0) stop.abort();
          this.#leaveFormerPrimaries();
          return host;
        },
        (cause: unknown) => {
          if (stop.signal.aborted) return this.#primary!;
          this.#failed.add(host);
          this.#leaveFormerPrimaries();
          throw cause;
        },
      )
      .finally(() => this.#checks.delete(host));
    this.#failed.delete(host);
    this.#checks.set(host, { done, stop });
    return done;
  }

  /** Their connections may hang for minutes, or lead to a server that was cut off and still takes writes. */
  #leaveFormerPrimaries(): void {
    for (const host of this.#failed)
      if (host !== this.#primary) for (const socket of this.#sockets.get(host)!) socket.destroy();
  }
}

type Encryption = 'plain' | 'tls' | 'tls-if-offered';

/** What each mode tries first, and what it tries if that is refused. */
const encryptions: Record<SslMode, readonly [first: Encryption, second?: Encryption]> = {
  disable: ['plain'],
  allow: ['plain', 'tls'],
  prefer: ['tls-if-offered', 'plain'],
  require: ['tls'],
  'verify-ca': ['tls'],
  'verify-full': ['tls'],
};

class HandshakeError extends TlsError {
  constructor(cause: NodeJS.ErrnoException) {
    super(`the TLS handshake has failed (${cause.code ?? cause.message})`, { cause });
  }
}

async function dialHost(host: Host, tls: TlsSettings, attempt: Attempt): Promise<Socket> {
  const [first, second] = encryptions[host.host.startsWith('/') ? 'disable' : tls.mode];
  let wasEncrypted = false;
  const begin: Begin = (socket) => {
    wasEncrypted = 'encrypted' in socket;
    return attempt.begin(socket, host);
  };
  try {
    return await open(host, { tls, encryption: first }, { ...attempt, begin });
  } catch (cause) {
    // pg_hba.conf has refused this kind of connection, or TLS does not work.
    const isRefused = hasCondition(cause, 'invalid_authorization_specification');
    const mayHelp = cause instanceof HandshakeError || (isRefused && wasEncrypted !== (second === 'tls'));
    if (second === undefined || !mayHelp) throw cause;
    return open(host, { tls, encryption: second }, attempt).catch((later: unknown) => {
      // An error such as a wrong password shows that the second kind of connection is the right one.
      const hasGotFurther =
        sqlStateOf(later) !== null && !hasCondition(later, 'invalid_authorization_specification');
      throw hasGotFurther || attempt.signal.aborted ? later : cause;
    });
  }
}

/** The message SSLRequest: its length, and its code. */
const tlsRequest = Buffer.from([0, 0, 0, 8, 0x04, 0xd2, 0x16, 0x2f]);

async function open(
  { host, port }: Host,
  { tls, encryption }: { readonly tls: TlsSettings; readonly encryption: Encryption },
  { begin, signal, newSocket = () => new Socket() }: Attempt,
): Promise<Socket> {
  signal.throwIfAborted();
  let socket = newSocket();
  const { promise: lost, reject } = Promise.withResolvers<never>();
  lost.catch(() => undefined); // each step below reports it, and later the owner of the socket
  const watch = (): void =>
    void socket
      .on('error', reject)
      .on('close', () => reject(new Error('Connection terminated unexpectedly')));
  const next = <T>(event: string): Promise<T> =>
    Promise.race([lost, new Promise<T>((resolve) => socket.once(event, resolve))]);
  using _listener = addAbortListener(signal, () => reject(signal.reason));
  try {
    watch();
    socket
      .setNoDelay(true)
      .connect(host.startsWith('/') ? { path: `${host}/.s.PGSQL.${port}` } : { host, port });
    await next('connect');
    socket.setKeepAlive(true, 10_000);
    let isEncrypted = encryption !== 'plain';
    if (isEncrypted && !tls.isDirect) {
      socket.write(tlsRequest);
      // Further bytes would not be from the server, but from somebody in between.
      const answer = (await next<Buffer>('data')).toString('latin1');
      if (answer !== 'S' && answer !== 'N') throw new ConnectError('it has refused the request for TLS');
      if (answer === 'N' && encryption === 'tls') throw new TlsError('it does not offer TLS');
      isEncrypted = answer === 'S';
    }
    if (isEncrypted) {
      socket = connectTls({
        ...tlsOptionsOf(tls),
        socket,
        host,
        ...(isIP(host) === 0 && { servername: host }),
      });
      watch();
      await next('secureConnect').catch((cause: NodeJS.ErrnoException) => {
        signal.throwIfAborted();
        throw new HandshakeError(cause);
      });
    }
    await Promise.race([begin(socket, { host, port }), lost]);
    return socket;
  } catch (cause) {
    socket.destroy();
    // With TLS 1.3, a server refuses the client's certificate only after the client has finished the handshake.
    const error = cause as NodeJS.ErrnoException;
    throw String(error.code).startsWith('ERR_SSL_') ? new HandshakeError(error) : cause;
  }
}
