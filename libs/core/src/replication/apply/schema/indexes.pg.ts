/**
 * Repeats `create index` and `drop index`. With `concurrently` they cannot run in the transaction of their schema
 * change, so a second session runs them before that transaction commits. Each step may be repeated after a crash.
 *
 * A concurrent build is only begun here, which leaves an invalid index. So the name is taken, and later statements
 * rename or drop the index as they did at its origin. ddl/indexes/builds.pg.ts makes it valid.
 */
import type pg from 'pg';
import { withConnection, type Server } from '../../../postgres/connect.pg.ts';
import { quoteTable, type TableName } from '../../../postgres/identifier.ts';
import { hasCondition } from '../../../postgres/sqlstate.ts';
import { keepAwake } from '../../../postgres/transaction.pg.ts';
import type { Statement } from './statement.ts';

export interface NewIndex extends TableName {
  readonly table: string;
  readonly fingerprint: string;
  /**
   * Whether the index must be built without `concurrently`. There are two reasons:
   * - The definition has a constant whose type may contain a domain. The parser runs the checks of that domain, and
   *   they could call `reset role`. Only pgquorum.run_as_migration_role prevents that, and it needs a transaction.
   * - Its condition names no column. `reindex concurrently` drops a condition that is always true.
   */
  readonly needsTransaction: boolean;
}

export interface IndexChange {
  readonly index: NewIndex | null;
  readonly settings: Readonly<Record<string, string>>;
}

export interface ReplayTarget {
  readonly node: Server;
  /** The session that has the transaction of the schema change. */
  readonly client: pg.Client;
}

const replaying = { application: 'pgquorum schema change', answerWithinMs: 60_000 };
/** A waiting concurrent drop blocks no writer. The limit only lets health report the wait. */
const dropping = { ...replaying, lockTimeoutMs: 5000 };
/** Writers on a closed node keep waiting if they block a session of this name (pgquorum.wait_while_closed). */
const beginning = { ...replaying, application: 'pgquorum index build', lockTimeoutMs: 10 };

/** Does what cannot be done in the transaction. Returns the statement that is left for the transaction, or null. */
export async function runConcurrentPart(
  target: ReplayTarget,
  { index, settings }: IndexChange,
  { text, concurrent }: Statement,
): Promise<string | null> {
  const { client } = target;
  if (index === null) {
    if (concurrent === undefined) return text;
    await runBeside(target, concurrent, { ...dropping, settings });
    return null;
  }
  const found = await findIndex(client, index);
  // An earlier attempt has left it, or a client creates the same index on this node.
  if (found?.isSame === true && concurrent !== undefined) return null;
  // Otherwise an invalid index is left from a client's build that has failed on this node.
  const hasFailed = found?.isValid === false;
  if (concurrent === undefined || index.needsTransaction) {
    if (hasFailed) await client.query(`drop index ${quoteTable(index)}`);
    return text;
  }
  if (hasFailed)
    await runBeside(target, `drop index concurrently ${quoteTable(index)}`, { ...dropping, settings });
  const table = quoteTable({ schema: index.schema, name: index.table });
  const { rowCount } = await client.query(
    `select from pg_class r where r.oid = $1::regclass and r.relkind = 'r'`,
    [table],
  );
  // A materialized view cannot be locked. It has no writers either.
  if (rowCount === 0) return text;
  // The first lock makes autovacuum and another build give way. The second lock is that of a writer: the statement
  // commits its invalid index, waits for this writer, and times out.
  await client.query(
    `savepoint make_way; lock table only ${table} in share update exclusive mode; rollback to savepoint make_way;
    lock table only ${table} in row exclusive mode`,
  );
  try {
    await runBeside(target, concurrent, { ...beginning, settings });
  } catch (cause) {
    // Postgres may report a lock timeout as a cancellation.
    const isTimeout = hasCondition(cause, 'lock_not_available', 'query_canceled');
    if (!isTimeout || (await findIndex(client, index))?.isValid !== false) throw cause;
  }
  return null;
}

async function findIndex(client: pg.Client, index: NewIndex) {
  const { rows } = await client.query<{ isSame: boolean; isValid: boolean }>(
    `select i.indislive and pgquorum.index_fingerprint(i.indexrelid) = $2 as "isSame", i.indisvalid as "isValid"
      from pg_index i where i.indexrelid = to_regclass($1)`,
    [quoteTable(index), index.fingerprint],
  );
  return rows[0];
}

/** Runs the statement as the migration role, in a session that runs nothing afterwards. */
async function runBeside(
  { node, client }: ReplayTarget,
  statement: string,
  { settings, lockTimeoutMs, ...connection }: typeof dropping & Pick<IndexChange, 'settings'>,
): Promise<void> {
  using _awake = keepAwake([client], 2000);
  await withConnection(node, connection, async (beside) => {
    await beside.query(
      `select set_config(s.key, s.value, false)
        from jsonb_each_text($1::jsonb || jsonb_build_object('role', pgquorum_ddl.role_of('as_migration_role'))) s`,
      [JSON.stringify({ ...settings, lock_timeout: lockTimeoutMs })],
    );
    await beside.query(statement);
  });
}

const buildsSql = `select b.index, b.relation::regclass::text as "table" from pgquorum.index_build b
  where $1::text is null or b.is_awaited or b.index in (select n.index from pgquorum.needed_builds($1) n)`;

/**
 * Returns a table whose index must be built before the statement can run, or null. Without a statement, every build
 * counts. The need is stored, so that the next attempt of the transaction stops before its first statement. Otherwise
 * each attempt could interrupt the build that it waits for.
 */
export async function requireBuilds(
  { node, client }: ReplayTarget,
  statement: string | null,
): Promise<string | null> {
  const { rows } = await client.query<{ index: number; table: string }>(buildsSql, [statement]);
  if (rows[0] === undefined) return null;
  await withConnection(node, replaying, (beside) =>
    beside.query('update pgquorum.index_build set is_awaited = true where index = any ($1::oid[])', [
      rows.map(({ index }) => index),
    ]),
  );
  return rows[0].table;
}

/** Postgres refuses a statement in these ways if it needs a valid index, or if a build has left a second index. */
export const unbuiltConditions = [
  'object_not_in_prerequisite_state',
  'invalid_foreign_key',
  'feature_not_supported',
  'dependent_objects_still_exist',
] as const;
