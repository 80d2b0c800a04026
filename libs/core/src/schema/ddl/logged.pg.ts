/**
 * Runs the statement of a job as a migration, for a table whose schema changes are replicated: on the schema node, as
 * the migration role. The event triggers write it to pgquorum.schema_change, in order with the application's own schema
 * changes.
 *
 * The statement ends with a comment that has the id of the job. So a job that runs again finds its statement in that
 * table.
 */
import type pg from 'pg';
import { lockCollections, readCollection } from '../../collections/catalog.pg.ts';
import { tableNameOf } from '../../collections/definition.ts';
import { jobWaits, type JobHandle, type JobNode } from '../../jobs/job.ts';
import { hasCode, PgquorumError } from '../../platform/errors/error.ts';
import { until } from '../../platform/loops.ts';
import { isStatementError, isTemporary } from '../../postgres/classify.ts';
import { awaitAll } from '../../postgres/await-all.ts';
import { hasCondition } from '../../postgres/sqlstate.ts';
import { transaction } from '../../postgres/transaction.pg.ts';
import { readSchemaNumber } from '../../replication/index.pg.ts';
import { whileQuiesced } from '../changes/quiesce.pg.ts';
import { lockTimeoutMs, whenTableIsFree } from './alter.pg.ts';
import type { DdlJob } from './ddl-job.ts';
import { failedOn, waitForOthers, withNodes, type OpenNode } from './nodes.pg.ts';
import { sqlOf, type DdlStatement } from './statement.ts';

export interface LoggedOptions {
  readonly job: JobHandle<DdlJob>;
  readonly nodes: readonly JobNode[];
  /** Null while the role of the schema node moves to another node. */
  readonly schemaNode: string | null;
  readonly statement: DdlStatement;
}

const waitMs = 60_000;

/** Returns when all nodes have run the statement. */
export function runAsMigration(options: LoggedOptions): Promise<void> {
  const { job, nodes, schemaNode } = options;
  const run = async ({ open }: { readonly open: readonly OpenNode[] }): Promise<void> => {
    const origin = open.find(({ name }) => name === schemaNode);
    if (origin === undefined) throw jobWaits('the schema node is down, or is being moved');
    const number = await writeToLog(origin, options);
    let current: readonly OpenNode[] = [];
    const haveAll = async (): Promise<boolean> => {
      const numbers = await awaitAll(open.map(({ client }) => readSchemaNumber(client)));
      current = open.filter((_, at) => numbers[at]! >= number);
      return current.length === open.length;
    };
    await until(haveAll, { everyMs: 100, withinMs: waitMs, signal: job.signal });
    await job.report({ done: current.length, total: nodes.length, unit: 'nodes' });
    waitForOthers(nodes, current);
  };
  return withNodes(nodes, job.signal, run, 'live');
}

/**
 * Runs the statement on the schema node, and returns the number of the last schema change. Quiesces the other nodes
 * meanwhile, if the statement needs that.
 */
async function writeToLog({ name, client }: OpenNode, options: LoggedOptions): Promise<number> {
  const { job, nodes, statement } = options;
  const run = () => whenTableIsFree(() => runOnce(client, options), job.signal);
  const addresses = nodes.map(({ address }) => address);
  const runQuiesced = async () => (await whileQuiesced(addresses, { without: [], waitMs }, run)).result;
  // Quiesce first if the statement may read rows. Otherwise the event triggers would refuse the statement only at its
  // end, and the long work would be wasted.
  const mayReadRows = statement.kind === 'alter' && (!statement.additive || statement.onlyValidates);
  try {
    if (mayReadRows && !(await isLogged(client, job))) return await runQuiesced();
    return await run().catch((cause: unknown) => {
      if (!hasCondition(cause, 'schema_change_needs_quiesce')) throw cause;
      return runQuiesced();
    });
  } catch (cause) {
    if (hasCode(cause, 'schema_change_refused'))
      throw jobWaits(`the job cannot do what pgquorum migrate does yet: ${cause.detail}`);
    if (!isStatementError(cause) || isTemporary(cause)) throw cause;
    throw new PgquorumError('ddl_failed', failedOn(name, cause), { cause });
  }
}

const commentOf = ({ id }: JobHandle<DdlJob>): string => `/* job ${id} */`;

async function isLogged(client: pg.Client, job: JobHandle<DdlJob>): Promise<boolean> {
  const sql = 'select from pgquorum.schema_change s where strpos(s.query, $1) > 0';
  return (await client.query(sql, [commentOf(job)])).rows.length > 0;
}

const runOnce = (client: pg.Client, { job, statement }: LoggedOptions): Promise<number> =>
  transaction(client, async () => {
    // The lock waits for the transaction of an earlier run of this job, if that is still open.
    await lockCollections(client);
    if (!(await isLogged(client, job))) {
      const name = job.arguments.collection;
      const collection = await readCollection(client, name);
      if (collection === null) throw new PgquorumError('collection_not_found', `collection ${name}`);
      const sql = sqlOf(statement, tableNameOf(collection.table), { keepsCondition: true });
      // Change application_name, because the event triggers ignore sessions that have the usual name of pgquorum.
      await client.query(`set local application_name = 'a job of pgquorum'; set local lock_timeout = ${lockTimeoutMs};
        select set_config('role', pgquorum_ddl.role_of('as_migration_role'), true)`);
      await client.query(`${sql} ${commentOf(job)}`);
      await client.query('set local role none');
    }
    return readSchemaNumber(client);
  });
