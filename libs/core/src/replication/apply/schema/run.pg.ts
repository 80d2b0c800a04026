/**
 * Runs one schema change on a node, in the transaction of the caller. pgquorum.run_schema_change does the work: it runs
 * the statement as the migration role, and compares the fingerprint.
 */
import type pg from 'pg';
import { lockCollections } from '../../../tables/catalog.pg.ts';
import { hasCode, PgquorumError } from '../../../platform/errors/error.ts';
import type { Querying } from '../../../postgres/driver/statements.pg.ts';
import { isConnectionError, isLockConflict } from '../../../postgres/classify.ts';
import { detailOf, hasCondition } from '../../../postgres/sqlstate.ts';
import { attempt, begin } from '../../../postgres/transaction.pg.ts';
import { ApplySession, type SessionOptions } from '../target/session.pg.ts';
import type { Server } from '../../../postgres/connect.pg.ts';
import { requireBuilds, runConcurrentPart, unbuiltConditions, type IndexChange } from './indexes.pg.ts';
import { findStatement, type Statement, type StatementPlace } from './statement.ts';
import { replaceTriggerFunctions } from '../../../tables/renew-triggers.pg.ts';

/**
 * The columns of pgquorum.schema_change that this code reads. The object also carries the other columns, for
 * pgquorum.run_schema_change.
 */
export interface SchemaChangeRow extends Omit<StatementPlace, 'index'>, IndexChange {
  readonly number: number;
  /** The name of the node where a client has run the statement. */
  readonly node: string;
  readonly revision: number;
  readonly fingerprint: Readonly<Record<string, string | null>>;
  readonly signature: string;
  readonly collections: readonly { readonly name: string }[];
}

const setMergeTag = 'SET MERGE';

export function parseSchemaChange(json: string): SchemaChangeRow {
  const row = JSON.parse(json) as SchemaChangeRow;
  return { ...row, number: Number(row.number), revision: Number(row.revision) };
}

export const schemaNumberSql = '(select coalesce(max(s.number), 0) from pgquorum.schema_change s)';

export async function readSchemaNumber(client: Querying): Promise<number> {
  return (await client.query<{ number: number }>(`select ${schemaNumberSql}::float8 as number`)).rows[0]!
    .number;
}

/** Health (health/problems/causes.ts) and `stoppedAt` parse the messages of `failed` and `awaited`. */
export const failed = ({ number, tag }: SchemaChangeRow, why: string, cause?: unknown): PgquorumError =>
  new PgquorumError('schema_drift', `schema change ${number} (${tag}) has failed: ${why}`, { cause });
export const awaited = ({ number }: SchemaChangeRow, what: string): PgquorumError =>
  new PgquorumError('not_ready', `schema change ${number} waits for ${what}`);

const lateText = 'is late';
const late = ({ number, node }: SchemaChangeRow): PgquorumError =>
  new PgquorumError(
    'schema_drift',
    `schema change ${number} ${lateText}: node ${node} has made it, but the next writer has opened without it`,
  );
/** SQL, with `s` as a row of pgquorum.source: whether a late schema change has stopped the edge, which is for ever. */
export const isStoppedByLateSql = `coalesce(s.problem ~ '^\\w+: schema change \\d+ ${lateText}:', false)`;

/** The number of the schema change that the problem of an edge names, or 0. */
export const stoppedAt = (problem: string | null): number =>
  Number(/^\w+: schema change (\d+) /.exec(problem ?? '')?.[1] ?? 0);

/** The timeout is long, because a statement may rewrite a large table. */
const statementMsMax = 7 * 24 * 3_600_000;
/** Short, because users' statements queue behind a waiting lock request. */
const lockTimeoutMs = 2000;

/**
 * Opens a session for schema changes. It has no replication origin, so that the schema changes appear in this node's
 * change log, where other nodes must find them.
 */
export const openSchemaSession = (
  options: Pick<SessionOptions, 'node' | 'join' | 'started'>,
): Promise<ApplySession> =>
  ApplySession.open({ ...options, application: 'pgquorum schema change', originName: null, statementMsMax });

export async function beginSchemaTransaction(client: pg.Client): Promise<void> {
  await begin(client, { settings: { lock_timeout: 0, synchronous_commit: 'on' } });
  await lockCollections(client);
  await client.query(`set local pgquorum.apply = on; set local lock_timeout = ${lockTimeoutMs}`);
}

/**
 * An apply session disables these plan types, because it only looks up rows by key. A schema change needs them, for
 * example to validate a foreign key.
 */
const plansSql = (value: 'on' | 'off'): string =>
  ['seqscan', 'hashjoin', 'mergejoin', 'bitmapscan']
    .map((plan) => `set local enable_${plan} = ${value}`)
    .join(';');

/** Returns false if the node has run the change before. */
export async function runSchemaChange(
  session: ApplySession,
  node: Server,
  change: SchemaChangeRow,
): Promise<boolean> {
  const { client } = session;
  if (await hasSchemaChange(client, change)) return false;
  const refuseDuringBuild = async (statement: string | null): Promise<void> => {
    const table = await requireBuilds({ node, client }, statement);
    if (table !== null) throw awaited(change, `the build of an index of table ${table}`);
  };
  try {
    const replaced = await replacementOf(client, change);
    const statement = replaced === undefined ? await statementOf(change) : null;
    if (statement !== null) await refuseDuringBuild(statement.text);
    const text = statement === null ? replaced : await runConcurrentPart({ node, client }, change, statement);
    const run = (sql = text ?? null) =>
      client.query('select pgquorum.run_schema_change($1::jsonb, $2::text)', [JSON.stringify(change), sql]);
    await client.query(plansSql('on'));
    // Run `... TYPE` statements without a savepoint. Otherwise the values of a new enum could not be used before the
    // commit.
    const failure = change.tag.endsWith(' TYPE') ? await run().then(() => null) : await attempt(client, run);
    // The query of a materialized view reads this node's rows. It may fail on local tables and on other such views.
    if (failure !== null && statement?.withoutRows !== undefined && !isLockConflict(failure))
      await run(statement.withoutRows);
    else if (failure !== null) {
      if (hasCondition(failure, ...unbuiltConditions)) await refuseDuringBuild(null);
      // Rows of this transaction have deferred checks pending. Run them now, as the client on the origin did.
      if (!hasCondition(failure, 'object_in_use')) throw failure;
      await client.query('set constraints all immediate');
      await run();
      await client.query('set constraints all deferred');
    }
    if (change.tag === setMergeTag) await replaceTriggerFunctions(client, change.collections[0]!.name);
    await client.query(plansSql('off'));
  } catch (cause) {
    if (isConnectionError(cause) || hasCode(cause, 'not_ready')) throw cause;
    if (hasCondition(cause, 'schema_change_fenced')) throw awaited(change, 'the end of a failover');
    if (isLockConflict(cause)) throw awaited(change, 'a lock that another session holds');
    throw failed(change, detailOf(cause), cause);
  }
  session.catalog.forgetAll();
  return true;
}

async function statementOf(change: SchemaChangeRow): Promise<Statement | null> {
  if (['SETVAL', setMergeTag].includes(change.tag)) return null; // see pgquorum.send_sequences and set_merge
  return findStatement(change);
}

/** Returns the statement that an operator wants instead. Null stands for no statement. */
async function replacementOf(client: pg.Client, change: SchemaChangeRow): Promise<string | null | undefined> {
  const { rows } = await client.query<{ statement: string | null }>(
    'select r.statement from pgquorum.replaced_statement r where r.number = $1',
    [change.number],
  );
  return rows[0]?.statement;
}

/**
 * Whether the node has this schema change. Throws if it has a different change under the same number. This happens if a
 * change was lost together with the schema node (the node on which clients run schema changes), and the next schema
 * node has used the number again. Also throws if the change is late, so that no node runs it
 * (docs/internals/writer.md).
 */
export async function hasSchemaChange(client: Querying, change: SchemaChangeRow): Promise<boolean> {
  const { rows } = await client.query<{ node: string | null; isSame: boolean | null; isLate: boolean }>(
    `select s.node, s.node = $2 and s.query = $3 as "isSame", l.is_late as "isLate"
      from pgquorum.is_late_change($1, $4) l (is_late) left join pgquorum.schema_change s on s.number = $1`,
    [change.number, change.node, change.query, change.revision],
  );
  const { node, isSame, isLate } = rows[0]!;
  if (isLate) throw late(change);
  if (isSame === false)
    throw failed(change, `this node has another change under that number, from node ${node}`);
  return isSame === true;
}
