/** pgquorum's prepared transactions on one node. The name (gid) of each has the id of its two-phase transaction. */
import type pg from 'pg';
import { PgquorumError } from '../platform/errors/error.ts';
import { quoteText } from '../postgres/identifier.ts';
import { hasCondition } from '../postgres/sqlstate.ts';
import type { PreparedPart } from './port.ts';

type Client = Pick<pg.ClientBase, 'query'>;

/** The name includes the node, because it must be unique on the server, and one server may host several nodes. */
export const preparedName = ({ id, node }: PreparedPart): string => `pgquorum:${id}:${node}`;

/**
 * SQL: our prepared transactions in this database, as `id`, `node` and `prepared`. Any role can choose any name, so the
 * owner is checked too.
 */
export const preparedSql = `(select split_part(x.gid, ':', 2)::uuid as id, split_part(x.gid, ':', 3) as node, x.prepared
  from pg_prepared_xacts x where x.database = current_database() and x.owner = current_user
    and x.gid ~ '^pgquorum:[0-9a-f]{8}(-[0-9a-f]{4}){3}-[0-9a-f]{12}:' offset 0)`;

export async function prepare(client: Client, part: PreparedPart): Promise<void> {
  const { command } = await client.query(`prepare transaction ${quoteText(preparedName(part))}`);
  if (command !== 'PREPARE')
    throw new PgquorumError('internal', 'the transaction was rolled back instead of prepared');
}

/**
 * Commits or rolls back a prepared part. Returns false if the node has no such prepared transaction, or if another
 * session is ending it. In that case, only the part's marker shows whether it was committed.
 */
export async function endPrepared(
  client: Client,
  part: PreparedPart,
  how: 'commit' | 'rollback',
): Promise<boolean> {
  try {
    await client.query(`${how} prepared ${quoteText(preparedName(part))}`);
    return true;
  } catch (cause) {
    if (hasCondition(cause, 'undefined_object', 'object_not_in_prerequisite_state')) return false;
    throw cause;
  }
}
