/**
 * A client that gets its socket from a function. The driver itself knows only one host, and never tries a second kind
 * of encryption.
 *
 * The login may run on several sockets, one after the other. Meanwhile a placeholder is the stream of the connection,
 * so that the driver's timeouts and `end` can abort the whole. Afterwards, the driver uses the socket directly.
 */
import type { Socket } from 'node:net';
import { PassThrough, type Duplex } from 'node:stream';
import pg from 'pg';

/** Logs in on a socket that is connected, and encrypted if it should be. Gets the password if the server asks. */
export type Begin = (socket: Socket, password: () => Promise<string>) => Promise<void>;

export interface DialedConfig extends pg.ClientConfig {
  /** Must close each socket on which `begin` fails. */
  readonly dial: (begin: Begin, signal: AbortSignal) => Promise<unknown>;
  /** If this is set, `begin` fails with its result on a standby. */
  readonly standbyError?: (() => Error) | undefined;
}

const Connection = pg.Connection as unknown as new (config: object) => Omit<
  pg.Connection,
  'stream' | 'emit'
> & {
  stream: Duplex;
  _connecting: boolean;
  _ending: boolean;
  attachListeners(stream: Socket): void;
  emit(event: string, ...values: unknown[]): boolean;
};

interface Login extends PromiseWithResolvers<void> {
  readonly socket: Socket;
  isStandby: boolean;
}

class DialedConnection extends Connection {
  readonly #config: DialedConfig;
  #isDialing = false;
  #login: Login | null = null;
  /** Called before each login. */
  usePassword: (password: () => Promise<string>) => void = () => undefined;

  constructor(config: DialedConfig) {
    super({ stream: new PassThrough() });
    this.#config = config;
  }

  connect(): void {
    this._connecting = true;
    this.#isDialing = true;
    const ended = new AbortController();
    this.stream
      .on('data', (bytes: Buffer) => this.#login?.socket.write(bytes))
      .on('error', (cause) => ended.abort(cause))
      .on('close', () => ended.abort(new Error('Connection terminated')));
    this.#config
      .dial((socket, password) => this.#begin(socket, password), ended.signal)
      .catch((cause: unknown) => {
        // If the login has just succeeded, the closed socket reports the end.
        if (!this.#isDialing) return;
        this.#login = null;
        super.emit('error', cause);
        super.emit('end');
      });
  }

  #begin(socket: Socket, password: () => Promise<string>): Promise<void> {
    const login = { ...Promise.withResolvers<void>(), socket, isStandby: false };
    this.#login = login;
    this.usePassword(password);
    this.attachListeners(socket);
    // The client now sends its startup message.
    super.emit('connect');
    return login.promise;
  }

  override emit(event: string, ...values: unknown[]): boolean {
    if (this.#isDialing && event !== 'newListener' && !this.#passes(event, values[0])) return true;
    return super.emit(event, ...values);
  }

  /** The client learns nothing of a login that fails, because another one may follow. */
  #passes(event: string, value: unknown): boolean {
    const login = this.#login;
    if (login === null) return false;
    if (event === 'parameterStatus') {
      const { parameterName, parameterValue } = value as Record<string, string>;
      if (parameterName === 'in_hot_standby') login.isStandby = parameterValue === 'on';
    }
    const isReady = event === 'readyForQuery';
    const failure =
      event === 'error' || event === 'errorMessage'
        ? value
        : isReady && login.isStandby
          ? this.#config.standbyError?.()
          : undefined;
    if (failure !== undefined) {
      this.#login = null;
      login.reject(failure);
      return false;
    }
    if (isReady) this.#adopt(login);
    return true;
  }

  #adopt({ socket, resolve }: Login): void {
    this.#isDialing = false;
    this.#login = null;
    this.stream = socket;
    socket.on('close', () => super.emit('end'));
    socket.on('error', (cause: NodeJS.ErrnoException) => {
      const isFarewell = this._ending && (cause.code === 'ECONNRESET' || cause.code === 'EPIPE');
      if (!isFarewell) super.emit('error', cause);
    });
    resolve();
  }
}

export class DialedClient extends pg.Client {
  constructor(config: DialedConfig) {
    // The driver must not negotiate TLS again, whatever the environment says.
    const own = { ssl: false, sslnegotiation: 'postgres', connection: new DialedConnection(config) };
    super({ ...config, ...own } as pg.ClientConfig);
    // The driver replaces the function by its result.
    own.connection.usePassword = (password) => Object.assign(this, { password });
  }
}
