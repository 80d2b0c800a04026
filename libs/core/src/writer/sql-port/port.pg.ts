/**
 * The SQL port of a gateway (docs/guides/sql-port.md#one-address-for-sql). Each connection takes these steps:
 *
 *     greeting.ts -> routes.pg.ts -> login.pg.ts -> session.ts
 *
 * The port has one server connection for each session. It reads frames, never SQL, and keeps no password. Whatever goes
 * wrong in a connection ends only that connection.
 */
import { addAbortListener, once, setMaxListeners } from 'node:events';
import { createServer, type AddressInfo, type Socket } from 'node:net';
import type { TlsOptions } from 'node:tls';
import { Counter, Gauge, Histogram, type Registry } from 'prom-client';
import type { SqlPortState } from '../../health/index.ts';
import { shortfallOfAll } from '../../model/consistency.ts';
import { zonesIn } from '../../nodes/index.ts';
import type { Settings } from '../../platform/config/settings.ts';
import { hasCode, PgquorumError } from '../../platform/errors/error.ts';
import { retry } from '../../platform/loops.ts';
import type { Logger } from '../../platform/observability/logger.ts';
import { PendingWork } from '../../platform/pending-work.ts';
import {
  clearTimer,
  setRepeatingTimer,
  setTimer,
  timeoutSignal,
  type Timer,
} from '../../platform/runtime.ts';
import type { ClusterNode } from '../../postgres/cluster-node.ts';
import { connectionProblem, loginOf } from '../../postgres/connect.pg.ts';
import { authCodes, frame, int32, SessionError } from './frames.ts';
import { Greeting, routeKinds, type Admission, type Login } from './greeting.ts';
import { cancelOn, logIn } from './login.pg.ts';
import { Routes, type RouteEnd, type RoutesOptions } from './routes.pg.ts';
import { Session } from './session.ts';
import { hangUp, ignoringErrors, socketOptions } from './sockets.ts';

export interface SqlPortOptions extends RoutesOptions {
  readonly settings: Settings;
  readonly registry: Registry;
  readonly logger: Logger;
}

type OnFailedLogin = (client: string | undefined, reason: string) => void;

/** A client has this time to send its password. */
const greetingMs = 10_000;
/** Beyond this, the oldest connection that has sent no password is closed. So silent ones cannot keep clients out. */
const strangersMax = 1000;
/** How many cancel requests with unknown keys are passed on at once. Anybody can send them. */
const foreignCancelsMax = 16;
const cancelMs = 4000;

export class SqlPort {
  readonly #options: SqlPortOptions;
  readonly #server = createServer(socketOptions);
  readonly #routes: Routes;
  readonly #stop = new AbortController();
  /** The connections that do not count as sessions, oldest first. */
  readonly #strangers = new Set<Socket>();
  readonly #sessions = new Set<Session>();
  readonly #serving = new PendingWork();
  readonly #ends: Counter<'outcome'>;
  readonly #waits: Histogram<'level'>;
  /** The sessions, with those that wait for a node or log in. */
  #admitted = 0;
  #foreignCancels = 0;
  #warnings: Timer | undefined;

  constructor(options: SqlPortOptions) {
    this.#options = options;
    this.#routes = new Routes(options);
    setMaxListeners(0, this.#stop.signal);
    const registers = [options.registry];
    const sessions = new Gauge({
      name: 'pgquorum_sql_port_sessions',
      help: 'Sessions of the SQL port: on the writer, on the nearest node, or waiting for a node.',
      labelNames: ['route'],
      registers,
      collect: (): void => {
        for (const route of routeKinds)
          sessions.set(
            { route },
            [...this.#sessions].filter((session) => session.route.kind === route).length,
          );
        sessions.set({ route: 'waiting' }, this.#routes.waiting);
      },
    });
    this.#ends = new Counter({
      name: 'pgquorum_sql_port_sessions_ended_total',
      help: 'Ended sessions of the SQL port. With the outcome in_doubt, a commit may have had no answer.',
      labelNames: ['outcome'],
      registers,
    });
    this.#waits = new Histogram({
      name: 'pgquorum_sql_port_wait_seconds',
      help: 'How long the SQL port has held the answer to a commit.',
      labelNames: ['level'],
      registers,
    });
  }

  get state(): SqlPortState {
    const isFull = this.#admitted >= this.#options.settings.sqlSessionsMax;
    return { isFull, lateCommits: this.#lateSessions().length, problems: this.#routes.problems };
  }

  /** Returns the number of the port. Without roles, the port stays closed. */
  async listen(tls: () => TlsOptions | null, onFailedLogin: OnFailedLogin): Promise<number | undefined> {
    const { nodes, logger, settings } = this.#options;
    const { sqlRoles: roles, sqlPort, host } = settings;
    if (roles === undefined) return undefined;
    const databases = (): string[] => nodes.all.map(({ address }) => loginOf(address).database);
    const admission = { roles, databases, isTlsOptional: settings.sqlTls === 'optional' };
    this.#server.on('connection', (socket) =>
      this.#serving.add(this.#serve(ignoringErrors(socket), { ...admission, tls: tls() }, onFailedLogin)),
    );
    await once(this.#server.listen(sqlPort, host), 'listening').catch((cause: unknown) => {
      const detail = `PGQUORUM_SQL_PORT: cannot listen on port ${sqlPort} (${connectionProblem(cause)})`;
      throw new PgquorumError('settings_invalid', detail, { cause });
    });
    this.#server.on('error', (err) => logger.error({ err }, 'the SQL port could not accept a connection'));
    this.#warnings = setRepeatingTimer(
      () => this.#lateSessions().forEach((session) => session.warn()),
      settings.sqlCommitLateMs / 5,
    );
    return (this.#server.address() as AddressInfo).port;
  }

  /** Lets transactions finish for a moment, as in a hand-over. */
  async close(): Promise<void> {
    this.#server.close();
    clearTimer(this.#warnings);
    this.#stop.abort();
    for (const socket of this.#strangers) socket.destroy();
    for (const session of this.#sessions) session.end({ why: 'the gateway stops', isOrderly: true });
    await this.#serving.ended();
    await this.#routes[Symbol.asyncDispose]();
  }

  #lateSessions(): Session[] {
    return [...this.#sessions].filter(({ heldMs }) => heldMs > this.#options.settings.sqlCommitLateMs);
  }

  async #serve(socket: Socket, admission: Admission, onFailedLogin: OnFailedLogin): Promise<void> {
    const { logger } = this.#options;
    const { remoteAddress: client } = socket;
    const greeting = new Greeting(socket, admission);
    socket.once('close', () => this.#strangers.delete(socket));
    this.#addStranger(socket);
    const timer = setTimer(() => socket.destroy(), greetingMs);
    try {
      const request = await greeting.read().finally(() => clearTimer(timer));
      if (request.kind === 'cancel') await this.#cancel(request.key);
      else {
        this.#strangers.delete(socket);
        await this.#admit(greeting.socket, request).finally(() => this.#addStranger(socket));
      }
      hangUp(greeting.socket);
    } catch (err) {
      if (err instanceof SessionError) {
        this.#ends.inc({ outcome: 'refused' });
        onFailedLogin(client, err.message);
      } else
        logger[greeting.socket.readable ? 'error' : 'debug'](
          { client, err },
          'a connection to the SQL port failed',
        );
      hangUp(greeting.socket, err instanceof SessionError ? err.farewell : undefined);
    }
  }

  #addStranger(socket: Socket): void {
    if (!socket.destroyed) this.#strangers.add(socket);
    if (this.#strangers.size <= strangersMax) return;
    const [oldest] = this.#strangers;
    this.#strangers.delete(oldest!.destroy());
  }

  /** Resolves when the session has ended. */
  async #admit(client: Socket, login: Login): Promise<void> {
    const { nodes, settings } = this.#options;
    const { sqlSessionsMax, sqlLoginWaitMs } = settings;
    const shortfall = shortfallOfAll(login.need, [nodes.counted.map(({ name }) => name)], zonesIn(nodes));
    if (shortfall !== null)
      throw new SessionError({
        condition: 'invalid_parameter_value',
        message: `all nodes give only ${shortfall} that this session asks for`,
        hint: 'Lower pgquorum.copies or pgquorum.zones, or add nodes. Learners do not count.',
      });
    if (this.#admitted >= sqlSessionsMax)
      throw new SessionError({
        condition: 'too_many_connections',
        message: `the SQL port of this gateway has ${sqlSessionsMax} sessions already`,
        hint: 'Use smaller pools, or raise PGQUORUM_SQL_SESSIONS_MAX.',
      });
    const giveUp = new AbortController();
    const abort = (): void => giveUp.abort();
    const { signal } = giveUp;
    client.once('close', abort);
    using _timer = setTimer(abort, sqlLoginWaitMs);
    using _listener = addAbortListener(this.#stop.signal, abort);
    this.#admitted += 1;
    try {
      await retry(() => this.#relay(client, login, signal), {
        on: (cause) => hasCode(cause, 'node_unreachable'),
        everyMs: 100,
        stop: signal,
      });
    } catch (cause) {
      if (cause !== signal.reason && !hasCode(cause, 'node_unreachable')) throw cause;
      throw new SessionError({
        condition: 'cannot_connect_now',
        message: this.#stop.signal.aborted
          ? 'the gateway stops'
          : 'the SQL port has no node for this session',
        detail: cause === signal.reason ? this.#routes.whyNone(login.route) : connectionProblem(cause),
        hint: 'Try again. pgquorum status says more.',
      });
    } finally {
      this.#admitted -= 1;
    }
  }

  /** `signal` gives up the login. It does not end the session. */
  async #relay(client: Socket, login: Login, signal: AbortSignal): Promise<void> {
    const ended = new AbortController();
    let onEnd: (end: RouteEnd) => void = () => ended.abort();
    using route = await this.#routes.take({ kind: login.route, onEnd: (end) => onEnd(end) }, signal);
    const server = await logIn(route, login, AbortSignal.any([signal, ended.signal]));
    login.password = '';
    client.write(frame('R', int32(authCodes.ok)));
    const session = new Session({
      client,
      server,
      route,
      need: login.need,
      onWaited: (level, tookMs) => this.#waits.observe({ level }, tookMs / 1000),
      onRefused: () => this.#routes.pollSoon(),
    });
    onEnd = (end) => session.end(end);
    this.#sessions.add(session);
    const outcome = await session.run().finally(() => this.#sessions.delete(session));
    this.#ends.inc({ outcome });
    // A long statement would keep its locks, and so hold up a hand-over.
    if (outcome !== 'closed' && session.isRunning && session.cancelKey !== undefined)
      this.#serving.add(this.#cancelOn([route.node], session.cancelKey));
  }

  /** The session may belong to another gateway. All nodes then get the request, and only its server knows the key. */
  async #cancel(key: Buffer): Promise<void> {
    const session = this.#sessions.values().find(({ cancelKey }) => cancelKey?.equals(key) === true);
    if (session !== undefined) return this.#cancelOn([session.route.node], key);
    if (this.#foreignCancels >= foreignCancelsMax) return;
    this.#foreignCancels += 1;
    await this.#cancelOn(
      this.#options.nodes.all.filter(({ isUp }) => isUp),
      key,
    );
    this.#foreignCancels -= 1;
  }

  async #cancelOn(nodes: readonly ClusterNode[], key: Buffer): Promise<void> {
    const log = (err: unknown): void =>
      this.#options.logger.debug({ err }, 'a cancel request did not reach a node');
    await Promise.all(nodes.map((node) => cancelOn(node, key, timeoutSignal(cancelMs)).catch(log)));
  }
}
