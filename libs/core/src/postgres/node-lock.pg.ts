/**
 * Lets one process at a time do something for a node. The process holds an advisory lock on a connection that is
 * kept for locks (lock-session.pg.ts). locks.ts lists these locks.
 *
 * - An owner that ends closes its connection. A waiting process then gets the lock at once.
 * - An owner that freezes keeps its connection. A live owner regularly sends a statement on it. Waiting processes end
 *   the connection of an owner that has been silent too long (lock-owners.pg.ts).
 * - Any role that may connect can take advisory locks. So the key is random, and stored in a row that only we can
 *   change (pgquorum.lock). If another role has the lock, a waiting process generates a new key. A process that gets
 *   the lock checks that its key is still valid. Replacing the key and checking it both lock the row of the key.
 * - Other sessions of an owner may outlive the lock. Where that must not happen, the session registers as a member of
 *   the lock (`join`). The next owner first ends all remaining members, and a session that tries to join later is
 *   refused. A statement on the connection of the lock itself (`query`) cannot outlive the lock either.
 *
 * So two owners never write through member sessions at the same time. For a moment, an owner may not know that the
 * server has closed its connection. So everything that an owner does on sessions that are not members is checked again
 * in the transaction that writes.
 */
import type pg from 'pg';
import type { NodeAddress } from '../platform/config/settings.ts';
import { PgquorumError } from '../platform/errors/error.ts';
import { until, type Schedule } from '../platform/loops.ts';
import { unlessAborted } from '../platform/runtime.ts';
import { closeClient, withConnection, type ConnectOptions } from './connect.pg.ts';
import { keepAliveSql, LockSession, type SharedSession } from './lock-session.pg.ts';
import type { NodeLockName } from './locks.ts';
import { holdsLockSql, holdsSql, SilentOwner } from './lock-owners.pg.ts';
import { transaction } from './transaction.pg.ts';

/**
 * How long one attempt waits for the lock. If the lock is released meanwhile, the attempt gets it at once. The time is
 * below one second, because with `log_lock_waits` the server would log every longer wait.
 */
const attemptMs = 625;
const silentPollsMax = 16;
const pauseMs = 20;
/**
 * The settings of a member session. The timeout ends a session that stops in the middle of a transaction and keeps
 * users' rows locked.
 */
const memberSql = `${keepAliveSql}; set idle_in_transaction_session_timeout = 8000`;

const isValidSql = `${holdsSql} and exists (select from pgquorum.lock k where k.key = $1::bigint)`;

export interface NodeLockOptions {
  /** Called if another process already has the lock. */
  readonly onStandby?: (() => void) | undefined;
  /**
   * Holds the lock on this shared session, together with other locks of this process. If that connection is lost, all
   * these locks are lost. Use it for work that restarts easily.
   */
  readonly beside?: SharedSession;
}

/** The key of a lock, and the process id of the session that holds it. */
interface Held {
  readonly key: string;
  readonly pid: number;
}

export class NodeLock {
  readonly #owner: LockSession;
  readonly #resource: string;
  readonly #held: Held;
  readonly #lost = new AbortController();
  readonly #onLost = () => this.#lost.abort(this.#error(this.#owner.lost.reason));
  #isReleased = false;

  private constructor(owner: LockSession, resource: string, held: Held) {
    this.#owner = owner;
    this.#resource = resource;
    this.#held = held;
    if (owner.lost.aborted) this.#onLost();
    else owner.lost.addEventListener('abort', this.#onLost, { once: true });
  }

  /**
   * Runs `work` while this process has the lock. `healthy` is also called while this process waits for the lock,
   * because another process does the work then. The lock is released afterwards, also if the work cannot begin.
   */
  static async hold(
    node: NodeAddress,
    name: NodeLockName,
    {
      signal,
      healthy,
      onStandby = healthy,
    }: Pick<Schedule, 'signal' | 'healthy'> & Pick<NodeLockOptions, 'onStandby'>,
    work: (lock: NodeLock) => Promise<void>,
  ): Promise<void> {
    const lock = await NodeLock.take(node, name, signal, { onStandby, beside: 'locks' });
    if (lock === null) return;
    try {
      healthy?.();
      await work(lock);
    } finally {
      await lock.release();
    }
  }

  /** Waits until the lock is free. Returns null if the signal aborts first. */
  static async take(
    node: NodeAddress,
    resource: NodeLockName,
    signal: AbortSignal,
    options: NodeLockOptions = {},
  ): Promise<NodeLock | null> {
    if (signal.aborted) return null;
    if (options.beside !== undefined) {
      const lock = await awaitLock(NodeLock.#takeBeside(node, resource, signal, options.beside), signal);
      if (lock !== null || signal.aborted) return lock;
    }
    return NodeLock.#takeAlone(node, resource, signal, options);
  }

  /** Takes the lock on the caller's connection, if the lock is free. The lock is released when that connection ends. */
  static async tryOn(client: pg.Client, resource: NodeLockName): Promise<boolean> {
    const key = await keyOf(client, resource);
    return (await lock(client, key, true)) && (await validate(client, resource, key)) !== null;
  }

  /** Returns null if another process has the lock. */
  static async #takeBeside(
    node: NodeAddress,
    resource: string,
    signal: AbortSignal,
    beside: SharedSession,
  ): Promise<NodeLock | null> {
    const owner = await LockSession.on(node, beside);
    let taken: string | undefined;
    try {
      const key = await keyOf(owner, resource);
      if (await owner.tryLock(key)) {
        taken = key;
        const held = await validate(owner, resource, key);
        if (held !== null) {
          await endMembers(owner, resource, signal);
          return new NodeLock(owner, resource, held);
        }
      }
    } catch (cause) {
      // The session stays open for other locks, so this lock must be released explicitly.
      await owner.leave(taken);
      throw cause;
    }
    await owner.leave(taken);
    return null;
  }

  static async #takeAlone(
    node: NodeAddress,
    resource: string,
    signal: AbortSignal,
    options: NodeLockOptions,
  ): Promise<NodeLock | null> {
    const client = await LockSession.connect(node, `pgquorum lock ${resource}`);
    // Close the connection on abort. Otherwise the statement that waits for the lock would delay the shutdown.
    const close = () => void closeClient(client);
    signal.addEventListener('abort', close, { once: true });
    try {
      await client.query(`${keepAliveSql}; set lock_timeout = ${attemptMs}`);
      const held = await waitForLock(client, resource, signal, options);
      await endMembers(client, resource, signal);
      signal.throwIfAborted();
      return new NodeLock(new LockSession(client), resource, held);
    } catch (cause) {
      await closeClient(client);
      if (signal.aborted) return null;
      throw cause;
    } finally {
      signal.removeEventListener('abort', close);
    }
  }

  /** Rejects with `lock_lost` when the connection is gone, and the lock with it. */
  whenLost(): Promise<never> {
    const { signal } = this.#lost;
    return new Promise((_, reject) => {
      const rejectNow = () => reject(signal.reason as Error);
      if (signal.aborted) rejectNow();
      else signal.addEventListener('abort', rejectNow, { once: true });
    });
  }

  /** Like `check`, but sends no statement. So it does not notice at once that the node has stopped answering. */
  throwIfLost(): void {
    this.#lost.signal.throwIfAborted();
  }

  /** Throws `lock_lost` if the lock is gone. */
  async check(): Promise<void> {
    await this.#owner.check().catch((cause: unknown) => {
      throw this.#error(cause);
    });
  }

  /**
   * Runs a short statement on the connection that holds the lock. Other locks share that connection, so the statement
   * must be a whole transaction, and must not wait for a lock for long. Throws `lock_lost`.
   */
  readonly query = (async (statement: string | pg.QueryConfig, values?: unknown[]) => {
    if (this.#isReleased) throw this.#error();
    this.throwIfLost();
    return this.#owner.query(statement, values);
  }) as pg.ClientBase['query'];

  /**
   * SQL: one row while the key of the lock is valid. The key cannot be deleted until the transaction ends. A statement
   * that writes through `query` must join this subquery, because the removal of a node ends only the member sessions,
   * and not the session that holds the lock.
   */
  get validKeySql(): string {
    return `(select from pgquorum.lock k where k.key = '${this.#held.key}'::bigint for key share)`;
  }

  /** Listens on the connection that holds the lock, until the signal aborts. */
  listen(channel: string, listener: (payload?: string) => void, signal: AbortSignal): Promise<void> {
    return this.#owner.listen(channel, listener, signal);
  }

  #error(cause?: unknown): PgquorumError {
    return new PgquorumError('lock_lost', `the connection that held the lock ${this.#resource} was lost`, {
      cause,
    });
  }

  /**
   * Makes a session on the same node a member of the lock. When the lock is lost, the next owner ends the session
   * before it begins its work. Throws `lock_lost`.
   */
  async join(client: pg.Client): Promise<void> {
    if (this.#isReleased) throw this.#error();
    await client.query(memberSql);
    // The order matters: the session first becomes visible as a member, then checks the lock. So the next owner sees
    // every session that passes the check.
    await client.query(addMemberSuffixSql, [this.#resource]);
    const { rowCount: held } = await client.query(isValidSql, [this.#held.key, this.#held.pid]);
    // A shared session may have released the lock meanwhile, and taken it again for the next owner.
    if (this.#isReleased || this.#owner.lost.aborted || held === 0) throw this.#error();
  }

  /**
   * Runs `work` on a new connection, and releases the lock afterwards. The lock is released even if the connection
   * cannot be opened: otherwise nobody could take it again.
   */
  async connected<T>(
    node: NodeAddress,
    options: ConnectOptions,
    work: (client: pg.Client) => Promise<T>,
  ): Promise<T> {
    try {
      return await withConnection(node, options, work);
    } finally {
      await this.release();
    }
  }

  async release(): Promise<void> {
    if (this.#isReleased) return;
    this.#isReleased = true;
    this.#owner.lost.removeEventListener('abort', this.#onLost);
    await this.#owner.leave(this.#held.key);
  }
}

/** Waits for `taking`. If the signal aborts first, returns null, and releases the lock if it is still granted later. */
async function awaitLock(taking: Promise<NodeLock | null>, signal: AbortSignal): Promise<NodeLock | null> {
  try {
    const lock = await unlessAborted(taking, signal);
    if (!signal.aborted) return lock;
  } catch (cause) {
    if (!signal.aborted) throw cause;
  }
  void taking.then(
    (late) => late?.release(),
    () => undefined, // no lock was taken
  );
  return null;
}

interface Querying {
  query<R extends pg.QueryResultRow>(text: string, values?: unknown[]): Promise<pg.QueryResult<R>>;
}

/** SQL: the key of a lock, or null if nobody ever took it. `resource` is an SQL expression for its name. */
export const nodeLockKeySql = (resource: string): string =>
  `(select e.key from pgquorum.lock e where e.resource = ${resource}::text)`;

/**
 * A member session has a hash of the lock's name at the end of its application name. Other roles cannot imitate a
 * member session, because `isMemberSql` checks the role too. An application name has at most 63 bytes.
 */
const memberSuffixSql = (resource: string): string =>
  `' #' || to_hex(hashtextextended(${resource}::text, 0))`;
const addMemberSuffixSql = `select set_config('application_name',
  left(current_setting('application_name'), 45) || ${memberSuffixSql('$1')}, false)`;
/** Condition: the session `a` is a member of the lock. */
export const isMemberSql = (resource: string): string =>
  `a.datname = current_database() and a.usename = current_user and a.application_name like '%' || ` +
  `${memberSuffixSql(resource)}`;

const randomKeySql = `('x' || encode(substr(uuid_send(gen_random_uuid()), 1, 8), 'hex'))::bit(64)::bigint`;

async function keyOf(client: Querying, resource: string): Promise<string> {
  for (;;) {
    const { rows } = await client.query<{ key: string }>(`select ${nodeLockKeySql('$1')}::text as key`, [
      resource,
    ]);
    const { key } = rows[0]! as { key: string | null };
    if (key !== null) return key;
    await client.query(
      `insert into pgquorum.lock (resource, key) values ($1, ${randomKeySql}) on conflict do nothing`,
      [resource],
    );
  }
}

/**
 * Returns null if the key is no longer valid. Called by a session that has the lock. Waits if another session is
 * replacing the key.
 */
async function validate(client: Querying, resource: string, key: string): Promise<Held | null> {
  const { rows } = await client.query<{ pid: number }>(
    'select pg_backend_pid() as pid from pgquorum.lock where resource = $1 and key = $2 for share',
    [resource, key],
  );
  return rows[0] === undefined ? null : { key, pid: rows[0].pid };
}

const strangerSql = `select from pg_locks l join pg_stat_activity a on a.pid = l.pid and a.usename <> current_user
  where ${holdsLockSql('$1::bigint')}`;

/**
 * Replaces the key with a new random one if a session of another role has the lock, since we cannot end that session.
 */
async function replaceStrangersKey(client: pg.Client, resource: string, key: string): Promise<void> {
  if ((await client.query(strangerSql, [key])).rowCount === 0) return;
  await transaction(client, async () => {
    await client.query('select from pgquorum.lock where resource = $1 for update', [resource]);
    // The row is locked now, so no process of ours can validate the old key meanwhile. Check the owner again.
    if ((await client.query(strangerSql, [key])).rowCount === 0) return;
    await client.query(`update pgquorum.lock set key = ${randomKeySql} where resource = $1 and key = $2`, [
      resource,
      key,
    ]);
  });
}

async function waitForLock(
  client: pg.Client,
  resource: string,
  signal: AbortSignal,
  { onStandby }: NodeLockOptions,
): Promise<Held> {
  const owner = new SilentOwner(silentPollsMax);
  for (let attempts = 0; ; attempts += 1) {
    signal.throwIfAborted();
    const key = await keyOf(client, resource);
    if (await lock(client, key, attempts === 0)) {
      const held = await validate(client, resource, key);
      if (held !== null) return held;
      await client.query('select pg_advisory_unlock($1)', [key]);
      continue;
    }
    if (attempts === 0) onStandby?.();
    await replaceStrangersKey(client, resource, key);
    if (attempts > 0) await owner.poll(client, key);
  }
}

async function lock(client: pg.Client, key: string, atOnce: boolean): Promise<boolean> {
  const take = atOnce ? 'pg_try_advisory_lock' : 'pgquorum.wait_for_lock';
  const { rows } = await client.query<{ held: boolean }>(`select ${take}($1) as held`, [key]);
  return rows[0]!.held;
}

/** Ends the member sessions that earlier owners of the lock have left behind, and waits until none remains. */
async function endMembers(client: Querying, resource: string, signal: AbortSignal): Promise<void> {
  const endSql = `select pg_terminate_backend(a.pid) from pg_stat_activity a where ${isMemberSql('$1')}`;
  const areGone = async (): Promise<boolean> => (await client.query(endSql, [resource])).rowCount === 0;
  await until(areGone, { everyMs: pauseMs, signal });
}
