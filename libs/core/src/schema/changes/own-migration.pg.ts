/**
 * Runs a statement of the job `reembed` as a migration: on the schema node, as the migration role. A table in a
 * replicated schema changes only in this way, so that all nodes see its changes in the same order.
 *
 * A job may run again, so the statement must be safe to repeat.
 */
import { schemaChangesOf, type Topology } from '../../cluster/topology/index.ts';
import type { CollectionTable } from '../../collections/definition.ts';
import { jobWaits } from '../../jobs/job.ts';
import { hasCode } from '../../platform/errors/error.ts';
import { hasCondition } from '../../postgres/sqlstate.ts';
import { transactionWith } from '../../postgres/transaction.pg.ts';
import { failedOn, type OpenNode } from '../ddl/nodes.pg.ts';
import { whileQuiesced } from './quiesce.pg.ts';

/** The lock timeout is short, because users queue behind a waiting lock request. */
const lockTimeoutMs = 1000;
const quiesceWithinMs = 60_000;

export const isAlteredByMigrations = (topology: Topology, table: CollectionTable): boolean =>
  table.attached !== undefined && schemaChangesOf(topology)?.schemas.includes(table.schema) === true;

/** Quiesces the other nodes if the statement needs that. They may not have run it yet when this returns. */
export async function runAsMigration(
  nodes: readonly OpenNode[],
  topology: Topology,
  statement: string,
): Promise<void> {
  const schemaNode = nodes.find(({ name }) => name === schemaChangesOf(topology)?.node);
  if (schemaNode === undefined) throw jobWaits('the schema node is down, or is being moved');
  const { name, client } = schemaNode;
  const runStatement = (): Promise<void> =>
    transactionWith(client, { settings: { lock_timeout: lockTimeoutMs } }, async () => {
      // Change application_name, because the event triggers ignore sessions that have the usual name of pgquorum.
      await client.query(`set local application_name = 'a job of pgquorum';
        select set_config('role', pgquorum_ddl.role_of('as_migration_role'), true)`);
      await client.query(statement);
      await client.query('set local role none');
    });
  try {
    await runStatement().catch((cause: unknown) => {
      if (!hasCondition(cause, 'schema_change_needs_quiesce')) throw cause;
      const addresses = nodes.map(({ node }) => node.address);
      return whileQuiesced(addresses, { without: [], waitMs: quiesceWithinMs }, runStatement);
    });
  } catch (cause) {
    if (hasCode(cause, 'schema_change_refused') || hasCondition(cause, 'schema_node_elsewhere'))
      throw jobWaits(`the table cannot be altered yet: ${failedOn(name, cause)}`);
    throw cause;
  }
}
