/**
 * Remembers tables that another session has locked or waits to lock. Each change of such a table would wait for the
 * lock, and the rest of the lane would wait behind it. For a short time their changes are therefore parked without an
 * attempt to apply them.
 */
import type { ApplySession } from '../target/session.pg.ts';

/** After this time the next change tries the table again. */
const validMs = 1000;

/** Also finds sessions that still wait for the lock, because later lock requests queue behind theirs. */
const lockedSql = `select c.name from pgquorum.collection c where c.name = any($1::text[]) and exists (
    select from pg_locks l where l.locktype = 'relation' and l.relation = c.relation::oid and l.pid <> pg_backend_pid()
      and l.database = (select d.oid from pg_database d where d.datname = current_database())
      and l.mode in ('ShareLock', 'ShareRowExclusiveLock', 'ExclusiveLock', 'AccessExclusiveLock'))`;

export class LockedTables {
  readonly #until = new Map<string, number>();

  has(collection: string): boolean {
    const until = this.#until.get(collection);
    if (until === undefined) return false;
    if (until > performance.now()) return true;
    this.#until.delete(collection);
    return false;
  }

  /** Checks which of these tables are locked now. */
  async refresh(session: ApplySession | null, collections: ReadonlySet<string>): Promise<void> {
    if (session === null) return;
    const { rows } = await session.client.query<{ name: string }>(lockedSql, [[...collections]]);
    for (const { name } of rows) this.#until.set(name, performance.now() + validMs);
  }
}
