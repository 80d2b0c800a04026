/**
 * Lets a caller wait for the transactions that use a table now. Unlike a lock, this does not block later transactions.
 */
import type pg from 'pg';

export interface LockOwnerQuery {
  /** The quoted name or the oid of a table or a sequence. The partitions of a table count too. */
  readonly table: string;
  readonly mode: 'RowShareLock' | 'RowExclusiveLock';
  /**
   * An earlier result of `listLockOwners`. If set, only those of its transactions that are still open are returned.
   */
  readonly among: readonly string[] | null;
}

/** The virtual ids of the transactions that hold this lock, including prepared ones. */
export async function listLockOwners(
  client: pg.ClientBase,
  { table, mode, among }: LockOwnerQuery,
): Promise<string[]> {
  const { rows } = await client.query<{ id: string }>(
    `select distinct l.virtualtransaction as id from pg_locks l
     where l.relation in (select unnest(pgquorum.tree_of($1::regclass))) and l.mode = $2
       and l.granted and l.database = (select d.oid from pg_database d where d.datname = current_database())
       and ($3::text[] is null or l.virtualtransaction = any($3))`,
    [table, mode, among],
  );
  return rows.map(({ id }) => id);
}

/*
 * Ends the session of a frozen owner of an advisory lock. A frozen owner keeps its connection, so its lock would
 * never become free.
 *
 * A live owner regularly sends a statement on that connection. A waiting process polls for such signs of life, and
 * ends the session after a number of polls in a row without one. It counts polls instead of time, so that no owner is
 * taken for dead after the whole machine was suspended. An owner whose session is ended by mistake loses only the lock.
 */

const holdsKeySql = (key: string): string =>
  `l.locktype = 'advisory' and l.objsubid = 1 and l.granted and ((l.classid::bigint << 32) | l.objid::bigint) = ${key}`;
/**
 * Whether a session ($2, its pid) holds the lock with a key ($1). Every new session that applies changes runs this, so
 * it reads as little as possible.
 */
export const holdsSql = `select from pg_lock_status() l where l.pid = $2::int and ${holdsKeySql('$1::bigint')}`;
/**
 * Condition on `pg_locks l`: a session on this database holds the advisory lock with this key. `key` is an SQL
 * expression.
 */
export const holdsLockSql = (key: string): string =>
  `${holdsKeySql(key)} and l.database = (select d.oid from pg_database d where d.datname = current_database())`;
/** The condition `holdsLockSql`, with the key in $1. */
const holding = holdsLockSql('$1::bigint');
const ownerSql = `select l.pid, a.backend_start::text || a.state_change::text as activity from pg_locks l
  left join pg_stat_activity a on a.pid = l.pid where ${holding}`;
/** Terminates the sessions that hold the lock, but only those of our own role, which are all that we may terminate. */
const endOwnersSql = `select pg_terminate_backend(l.pid) from pg_locks l join pg_stat_activity a on a.pid = l.pid
  and a.usename = current_user where ${holding} and l.pid <> pg_backend_pid()`;

export class SilentOwner {
  readonly #pollsMax: number;
  #activity: string | null = null;
  #silent = 0;

  constructor(pollsMax: number) {
    this.#pollsMax = pollsMax;
  }

  /** Polls once. Returns true if it ended the owner's session. */
  async poll(client: Pick<pg.Client, 'query'>, key: string): Promise<boolean> {
    const { rows } = await client.query<{ activity: string | null }>(ownerSql, [key]);
    const now = rows[0]?.activity ?? null;
    this.#silent = now !== null && now === this.#activity ? this.#silent + 1 : 0;
    this.#activity = now;
    if (this.#silent < this.#pollsMax) return false;
    await client.query(endOwnersSql, [key]);
    return true;
  }
}
