/**
 * With `session_replication_role = replica`, the writes of a session run neither users' triggers nor the actions and
 * checks of foreign keys. The only way to find out whether a role may set this is to try it. Some providers allow this
 * very statement to roles that have no such privilege in the catalog, and refuse `set_config`.
 *
 * The block catches the error, so that it neither aborts the transaction nor fills the server's log.
 */
import type pg from 'pg';

type Client = Pick<pg.ClientBase, 'query'>;

const trySql = (scope: 'session' | 'local'): string =>
  `do 'begin set ${scope} session_replication_role = replica; exception when insufficient_privilege then null; end'`;
const foundSql = `select current_setting('session_replication_role') = 'replica' as replica`;

/** Sets the role for the rest of the session or of the transaction. Returns false if that is not permitted. */
export async function becomeReplica(client: Client, scope: 'session' | 'local'): Promise<boolean> {
  await client.query(trySql(scope));
  return (await client.query<{ replica: boolean }>(foundSql)).rows[0]!.replica;
}

/** Call this inside a transaction. The transaction's settings stay as they were. */
export async function mayBeReplica(client: Client): Promise<boolean> {
  const statements = [
    'savepoint replica_role',
    trySql('local'),
    foundSql,
    'rollback to savepoint replica_role',
  ];
  const results: unknown = await client.query(statements.join(';'));
  return (results as pg.QueryResult<{ replica: boolean }>[])[2]!.rows[0]!.replica;
}
