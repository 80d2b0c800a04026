/** Describes a session that holds a blocking lock, and how to end it. Health and errors use these texts. Pure. */

export interface HoldingSession {
  /** 0 for a prepared transaction. */
  readonly pid: number;
  readonly role: string | null;
  readonly application: string | null;
  /** The start of its transaction. Null if our role may not see it. */
  readonly sinceMs: number | null;
}

/** `does` is the rest of the sentence, for example "holds a lock". */
export function describeSession({ pid, role, application, sinceMs }: HoldingSession, does: string): string {
  if (pid === 0) return `a prepared transaction ${does}`;
  const since =
    sinceMs === null
      ? ' (grant pg_read_all_stats to the role of pgquorum to see since when)'
      : `, in a transaction that began at ${new Date(sinceMs).toISOString()}`;
  return `session ${pid} (role ${role ?? 'unknown'}, application "${application ?? ''}") ${does}${since}`;
}

export const howToEnd = (pid: number): string =>
  pid === 0
    ? 'find the transaction in pg_prepared_xacts, and run commit prepared or rollback prepared'
    : `let that transaction end, or end it there with select pg_terminate_backend(${pid})`;
