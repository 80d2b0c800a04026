/** Lets a caller wait for the transactions that use a table now, without making later ones wait, as a lock would. */
import type pg from 'pg';

export interface LockHolderQuery {
  /** The quoted name or the oid of a table or a sequence. The partitions of a table count too. */
  readonly table: string;
  readonly mode: 'RowShareLock' | 'RowExclusiveLock';
  /** An earlier result. Then only those of them are returned that have not ended. */
  readonly among: readonly string[] | null;
}

/** The virtual ids of the transactions that hold this lock, including prepared ones. */
export async function listLockHolders(
  client: pg.ClientBase,
  { table, mode, among }: LockHolderQuery,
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
