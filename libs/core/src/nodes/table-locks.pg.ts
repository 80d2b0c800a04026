/**
 * The locks on one node that keep requests out of a whole collection, such as those of `create index` and `alter
 * table`. A request that meets one gets `table_busy` from this node, and its caller asks another replica or waits.
 *
 * Reading pg_locks briefly stops the lock manager of the whole server. So this class polls only after a request has
 * waited, or while a lock is known, and all requests share each poll.
 */
import type pg from 'pg';
import type { NodeAddress } from '../platform/config/settings.ts';
import { PgquorumError } from '../platform/errors/error.ts';
import { clearTimer, monotonicMs, setRepeatingTimer } from '../platform/runtime.ts';
import { within, type Deadline } from '../postgres/deadline.ts';
import {
  describePrepared,
  describeSession,
  howToEnd,
  preparedOwnerSql,
  type HoldingSession,
} from '../postgres/lock-owner.ts';
import { msSql } from '../postgres/expressions.ts';
import { answerTimeoutMs } from '../postgres/timeouts.ts';
import type { TableUse } from './routed-node.ts';

interface TableLock extends HoldingSession {
  readonly collection: string;
  /** The table, its version table, or an index of one of them. */
  readonly relation: string;
  readonly isIndex: boolean;
  readonly isOnVersions: boolean;
  readonly mode: keyof typeof modeNames;
  /** If the lock is not granted yet: the process that it waits for. Later requests wait behind it. */
  readonly waitsFor: number | null;
}

/** The modes that keep writers out. */
const modeNames = {
  ShareLock: 'SHARE',
  ShareRowExclusiveLock: 'SHARE ROW EXCLUSIVE',
  ExclusiveLock: 'EXCLUSIVE',
  AccessExclusiveLock: 'ACCESS EXCLUSIVE',
};

const locksSql = `select c.name as collection, l.relation::regclass::text as relation,
    i.indrelid is not null as "isIndex",
    coalesce(i.indrelid, l.relation) <> c.relation as "isOnVersions", l.mode, coalesce(l.pid, 0) as pid,
    case when not l.granted then (pg_blocking_pids(l.pid))[1] end as "waitsFor", a.usename as role,
    a.application_name as application, ${msSql('a.xact_start')} as "sinceMs",
    case when l.pid is null or not l.granted and (pg_blocking_pids(l.pid))[1] = 0
      then ${preparedOwnerSql('l.relation')} end as prepared
  from pg_locks l left join pg_index i on i.indexrelid = l.relation
  join pgquorum.collection c on coalesce(i.indrelid, l.relation)
    in (c.relation::oid, to_regclass('pgquorum.' || quote_ident('version_' || c.name))::oid)
  left join pg_stat_activity a on a.pid = l.pid
  where l.locktype = 'relation' and l.mode = any($1)
    and l.database = (select d.oid from pg_database d where d.datname = current_database())
  order by l.granted desc, "isOnVersions", "isIndex", a.xact_start`;

/** A request that takes this long may be waiting for a lock. Polls of pg_locks are at least `pollMs / 2` apart. */
const pollMs = 200;
/** For this long after a table lock was last seen, the node may lack writes that other nodes accepted in its place. */
const behindMs = 30_000;

export class TableLocks {
  readonly #node: NodeAddress;
  readonly #pool: pg.Pool;
  #locks: readonly TableLock[] = [];
  #polledAtMs = -Infinity;
  #polling: Promise<void> | null = null;
  /** By collection: when a lock was last seen. */
  readonly #seenAtMs = new Map<string, number>();

  constructor(node: NodeAddress, pool: pg.Pool) {
    this.#node = node;
    this.#pool = pool;
  }

  /** Whether the last poll found a lock that keeps writes out, including those of replication. */
  stopsWrites(collection: string): boolean {
    if (this.#inTheWay({ collection, access: 'write' }) === undefined) return false;
    void this.#poll();
    return true;
  }

  /** Whether a lock that keeps writes out was seen within the last `behindMs`. */
  stoppedWrites(collection: string): boolean {
    return monotonicMs() - (this.#seenAtMs.get(collection) ?? -Infinity) < behindMs;
  }

  /** Throws `table_busy` if a known lock is still in the way. Costs nothing if none is known. */
  async checkKnown(use: TableUse, deadline: Deadline): Promise<void> {
    if (this.#inTheWay(use) !== undefined) await this.check(use, deadline);
  }

  /** For a request that has waited: throws `table_busy` if a lock on the table is the reason. */
  async check(use: TableUse, deadline: Deadline): Promise<void> {
    await within(deadline, this.#poll()).catch(() => undefined); // on a timeout, use the previous poll
    const error = this.errorFor(use);
    if (error !== undefined) throw error;
  }

  /** Polls while a request runs, and calls `onLock` if a lock is in its way. Returns a function that stops polling. */
  watch(use: TableUse, onLock: (error: PgquorumError) => void): () => void {
    let isWatching = true;
    const poll = async (): Promise<void> => {
      await this.#poll();
      const error = this.errorFor(use);
      if (isWatching && error !== undefined) onLock(error);
    };
    const timer = setRepeatingTimer(() => void poll(), answerTimeoutMs(this.#node, pollMs));
    return () => {
      isWatching = false;
      clearTimer(timer);
    };
  }

  /** Returns a `table_busy` error that names the lock, if one was in the way at the last poll. */
  errorFor(use: TableUse): PgquorumError | undefined {
    const lock = this.#inTheWay(use);
    if (lock === undefined) return undefined;
    const { isIndex, relation, mode, waitsFor, pid, prepared } = lock;
    const what = `a lock on ${isIndex ? 'index' : 'table'} ${relation} in ${modeNames[mode]} mode`;
    const why =
      waitsFor === null
        ? describeSession(lock, `holds ${what}`)
        : `${describeSession(lock, `waits for ${what}`)}; requests wait behind it, and it waits for ` +
          (waitsFor === 0 ? describePrepared(prepared) : `session ${waitsFor}`);
    return new PgquorumError(
      'table_busy',
      `on node ${this.#node.name}, ${why}; ${howToEnd({ pid: waitsFor ?? pid, prepared }).next}`,
    );
  }

  #inTheWay({ collection, access }: TableUse): TableLock | undefined {
    return this.#locks.find(
      (lock) =>
        lock.collection === collection &&
        (access === 'write' ||
          (lock.mode === 'AccessExclusiveLock' && (access === 'read' || lock.isOnVersions))),
    );
  }

  /** Never rejects. */
  #poll(): Promise<void> {
    if (monotonicMs() - this.#polledAtMs < pollMs / 2) return Promise.resolve();
    this.#polling ??= this.#read().then((locks) => {
      const nowMs = monotonicMs();
      this.#locks = locks;
      this.#polledAtMs = nowMs;
      this.#polling = null;
      for (const name of this.#seenAtMs.keys()) if (!this.stoppedWrites(name)) this.#seenAtMs.delete(name);
      for (const { collection } of locks) this.#seenAtMs.set(collection, nowMs);
    });
    return this.#polling;
  }

  async #read(): Promise<readonly TableLock[]> {
    try {
      const values = [Object.keys(modeNames)];
      return (await this.#pool.query<TableLock>({ name: 'table locks', text: locksSql, values })).rows;
    } catch {
      return []; // requests then wait for the lock itself, and probes find a node that does not answer
    }
  }
}
