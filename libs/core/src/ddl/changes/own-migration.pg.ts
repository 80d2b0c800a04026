/**
 * Runs a statement of a job as a migration, as the migration role. A table in a replicated schema
 * changes only in this way, so that all nodes see its changes in the same order.
 *
 * A job may run again, so the statement must be safe to repeat.
 */
import { schemaChangesOf, type Topology } from '../../topology/index.ts';
import type { CollectionTable } from '../../tables/definition.ts';
import { jobWaits } from '../../jobs/job.ts';
import { hasCondition } from '../../postgres/sqlstate.ts';
import { transactionWith } from '../../postgres/transaction.pg.ts';
import { failedOn, type OpenNode } from '../jobs/nodes.pg.ts';

/** The lock timeout is short, because users queue behind a waiting lock request. */
const lockTimeoutMs = 1000;
const quiesceWithinMs = 60_000;

export const isAlteredByMigrations = (topology: Topology, table: CollectionTable): boolean =>
  table.attached !== undefined && schemaChangesOf(topology)?.schemas.includes(table.schema) === true;

/** The other nodes may not have run the statement yet when this returns. */
export async function runAsMigration(
  nodes: readonly Pick<OpenNode, 'name' | 'client'>[],
  topology: Topology,
  statement: string,
): Promise<void> {
  const { name, client } = nodes.find((node) => node.name === schemaChangesOf(topology)?.node) ?? nodes[0]!;
  const settings = { lock_timeout: lockTimeoutMs, 'pgquorum.schema_wait_ms': quiesceWithinMs };
  try {
    await transactionWith(client, { settings }, async () => {
      // The event triggers ignore pgquorum's own sessions, and those that wait for them recognize them by their name.
      await client.query(`set local pgquorum.own_session = off; set local application_name = 'a job of pgquorum';
        select set_config('role', pgquorum_ddl.role_of('as_migration_role'), true)`);
      await client.query(statement);
      await client.query('set local role none');
    });
  } catch (cause) {
    if (hasCondition(cause, 'lock_not_available', 'serialization_failure', 'schema_change_during_join'))
      throw jobWaits(`the table cannot be altered yet: ${failedOn(name, cause)}`);
    throw cause;
  }
}
