/**
 * A session that holds locks of one node (node-lock.pg.ts). It holds either a single lock, or several locks that
 * this process got without waiting. A process that has to wait for a lock uses a separate connection, and keeps the
 * lock there: a statement that waits would delay all others on the connection.
 *
 * The session sends a statement regularly, so that others can distinguish a live owner from a frozen one
 * (lock-owners.pg.ts). If a statement gets no answer, nobody knows whether it was executed. So the connection is
 * closed then, which releases all its locks.
 */
import type pg from 'pg';
import { toCommonMoment } from '../platform/common-moment.ts';
import type { NodeAddress } from '../platform/config/settings.ts';
import { clearTimer, monotonicMs, setTimer, wallClockMs, type Timer } from '../platform/runtime.ts';
import { closeClient, connect } from './connect.pg.ts';
import { sqlStateOf } from './sqlstate.ts';

/**
 * How often the session sends a statement. Several statements must fit into the time after which other processes
 * consider a silent session frozen.
 */
const renewEveryMs = 2000;
/**
 * After a successful check, `check` sends no statement for this time, because loops may call `check` before each short
 * round.
 */
const answerValidMs = 900;
const answerWithinMs = 10_000;
/**
 * TCP keepalives, in case the owner's machine disappears without closing its connections. The server then closes the
 * connections before other processes would consider the owner frozen.
 */
export const keepAliveSql =
  'set tcp_keepalives_idle = 3; set tcp_keepalives_interval = 2; set tcp_keepalives_count = 2';

/**
 * The sessions that the locks of a process share. The locks of edges (the replication from each other node) have a
 * separate session, because edges also run statements on it. If such a statement hangs, the other locks must not be
 * lost.
 */
const sessions = {
  locks: new WeakMap<NodeAddress, Promise<LockSession>>(),
  edges: new WeakMap<NodeAddress, Promise<LockSession>>(),
};
export type SharedSession = keyof typeof sessions;

export class LockSession {
  readonly #client: pg.Client;
  readonly #lost = new AbortController();
  #renewing: Timer | undefined;
  /**
   * The keys that this session holds. Postgres grants the same lock to one session any number of times, so without this
   * set two loops of one process could both get a lock.
   */
  readonly #held = new Set<string>();
  readonly #onClosed: () => void;
  #answeredMs = monotonicMs();
  #checking: Promise<void> | null = null;
  /** How many callers hold a lock on this session, or are about to take one. */
  #users = 1;
  #closing: Promise<void> | null = null;

  /** The connection must not be used for anything else from now on. */
  constructor(client: pg.Client, onClosed: () => void = () => undefined) {
    this.#client = client;
    this.#onClosed = onClosed;
    this.#renewLater();
    client.once('end', () => this.#lose());
  }

  static connect(node: NodeAddress, application: string): Promise<pg.Client> {
    return connect(node, { application, answerWithinMs });
  }

  /** The session that the locks of this process share. Every caller must call `leave` later. */
  static async on(node: NodeAddress, name: SharedSession = 'locks'): Promise<LockSession> {
    const shared = sessions[name];
    const open = shared.get(node);
    if (open !== undefined) {
      const owner = await open;
      if (owner.#enter()) return owner;
      if (shared.get(node) === open) shared.delete(node);
      return LockSession.on(node, name);
    }
    const opening = LockSession.#open(node, name);
    shared.set(node, opening);
    try {
      return await opening;
    } catch (cause) {
      shared.delete(node);
      throw cause;
    }
  }

  static async #open(node: NodeAddress, name: SharedSession): Promise<LockSession> {
    const client = await LockSession.connect(node, `pgquorum ${name}`);
    try {
      await client.query(keepAliveSql);
    } catch (cause) {
      await closeClient(client);
      throw cause;
    }
    return new LockSession(client, () => sessions[name].delete(node));
  }

  /** Aborted when the connection is gone, and all locks with it. */
  get lost(): AbortSignal {
    return this.#lost.signal;
  }

  async query<R extends pg.QueryResultRow>(
    statement: string | pg.QueryConfig,
    values?: unknown[],
  ): Promise<pg.QueryResult<R>> {
    try {
      return await this.#client.query<R>(statement, values);
    } catch (cause) {
      if (sqlStateOf(cause) === null) this.#lose(cause);
      throw cause;
    }
  }

  /** Passes the payload of each notification on the channel to the listener, until the signal aborts. */
  async listen(channel: string, listener: (payload?: string) => void, signal: AbortSignal): Promise<void> {
    signal.throwIfAborted();
    const pass = (notice: pg.Notification): void =>
      void (notice.channel === channel && listener(notice.payload));
    // No limit on listeners: there is one for each other node, and a cluster may have many nodes.
    this.#client.setMaxListeners(0).on('notification', pass);
    signal.addEventListener('abort', () => this.#client.off('notification', pass), { once: true });
    await this.query(`listen ${channel}`);
  }

  /**
   * Throws if the connection is gone. Concurrent callers share one statement, because periodic loops call this at the
   * same moment.
   */
  async check(): Promise<void> {
    this.lost.throwIfAborted();
    if (monotonicMs() - this.#answeredMs < answerValidMs) return;
    this.#checking ??= this.#checkNow().finally(() => (this.#checking = null));
    await this.#checking;
  }

  async #checkNow(): Promise<void> {
    await this.query('select');
    this.#answeredMs = monotonicMs();
  }

  #renewLater(): void {
    const renew = () => {
      void this.check().catch(() => undefined); // users of the session learn of a failure from `lost`
      this.#renewLater();
    };
    this.#renewing = setTimer(renew, toCommonMoment(renewEveryMs, wallClockMs())).unref();
  }

  /** Returns false if somebody else has the lock, in this process or in another one. */
  async tryLock(key: string): Promise<boolean> {
    if (this.#held.has(key)) return false;
    this.#held.add(key);
    let held = false;
    try {
      const { rows } = await this.query<{ held: boolean }>('select pg_try_advisory_lock($1) as held', [key]);
      held = rows[0]!.held;
      return held;
    } catch (cause) {
      // A cancelled statement may have taken the lock already, so close the session to release it.
      this.#lose(cause);
      throw cause;
    } finally {
      if (!held) this.#held.delete(key);
    }
  }

  #enter(): boolean {
    if (this.#closing !== null) return false;
    this.#users += 1;
    return true;
  }

  /**
   * Releases the lock of the key, if one is given. The last caller closes the connection. Closing does not wait long
   * for a frozen server.
   */
  async leave(key?: string): Promise<void> {
    this.#users -= 1;
    if (this.#users === 0) return this.#close();
    if (key === undefined) return;
    // If the unlock fails, close the session to release the lock. Otherwise no other process could ever get it.
    await this.query('select pg_advisory_unlock($1)', [key]).catch((cause: unknown) => this.#lose(cause));
    this.#held.delete(key);
  }

  #lose(cause?: unknown): void {
    if (this.#closing !== null) return;
    this.#lost.abort(cause ?? new Error('the connection was closed'));
    void this.#close();
  }

  #close(): Promise<void> {
    if (this.#closing !== null) return this.#closing;
    clearTimer(this.#renewing);
    this.#onClosed();
    this.#closing = closeClient(this.#client);
    return this.#closing;
  }
}
