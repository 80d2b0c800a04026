/**
 * Describes a session that holds a blocking lock, and how to end it. The health report and error messages use these
 * texts. Pure.
 */
import { actions, advise, type Advice } from '../platform/errors/actions.ts';
import { quoteText } from './identifier.ts';

export interface HoldingSession {
  /** 0 for a prepared transaction. */
  readonly pid: number;
  /** The name of the prepared transaction that holds the lock, or that the session waits for. */
  readonly prepared?: string | null;
  readonly role: string | null;
  readonly application: string | null;
  /** When the session's transaction began. Null if the role of pgquorum may not see that time. */
  readonly sinceMs: number | null;
}

/**
 * SQL: the name of a prepared transaction of this database. Postgres does not say which one blocks, so this is the
 * oldest one with a lock on the relation, or else the oldest of all.
 */
export const preparedOwnerSql = (relation: string): string => `(select x.gid from pg_prepared_xacts x
  where x.database = current_database()
  order by exists (select from pg_locks own join pg_locks held using (virtualtransaction)
    where own.transactionid = x.transaction and own.pid is null and held.relation = ${relation}) desc, x.prepared
  limit 1)`;

/**
 * The transaction id in the name of a prepared transaction, if pgquorum made it (two-phase/prepared.pg.ts).
 */
const ownIdOf = (name: string): string | undefined => /^pgquorum:([0-9a-f-]{36}):/.exec(name)?.[1];

export function describePrepared(name: string | null = null): string {
  if (name === null) return 'a prepared transaction';
  const id = ownIdOf(name);
  return id === undefined ? `the prepared transaction ${quoteText(name)}` : `transaction ${id} of pgquorum`;
}

/**
 * A prepared transaction of pgquorum is one part of a transaction on several nodes. Ending it by hand would break
 * atomicity, so the advice for it differs.
 */
export function howToEndPrepared(name: string | null = null): Advice {
  if (name === null) return { next: 'try again: the prepared transaction has just ended' };
  const id = ownIdOf(name);
  return id === undefined
    ? { next: `run there: commit prepared ${quoteText(name)}, or rollback prepared ${quoteText(name)}` }
    : advise`run ${actions.resolveTransaction(id)}; never end it by SQL, because it has parts on other nodes`;
}

/** `does` is the rest of the sentence, for example "holds a lock". */
export function describeSession(owner: HoldingSession, does: string): string {
  const { pid, role, application, sinceMs } = owner;
  if (pid === 0) return `${describePrepared(owner.prepared)} ${does}`;
  const since =
    sinceMs === null
      ? ' (grant pg_read_all_stats to the role of pgquorum to see since when)'
      : `, in a transaction that began at ${new Date(sinceMs).toISOString()}`;
  return `session ${pid} (role ${role ?? 'unknown'}, application "${application ?? ''}") ${does}${since}`;
}

export const howToEnd = ({ pid, prepared }: Pick<HoldingSession, 'pid' | 'prepared'>): Advice =>
  pid === 0
    ? howToEndPrepared(prepared)
    : { next: `let that transaction end, or end it there with select pg_terminate_backend(${pid})` };
