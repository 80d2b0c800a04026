/**
 * The flag by which processes know that pgquorum was uninstalled from a database. Without it, a gateway or replicator
 * that is restarted afterwards would find empty databases, and initialize the cluster again.
 *
 * No schema or table of pgquorum may remain after an uninstall, and only a superuser can store a custom setting. So the
 * flag is the default `application_name` of pgquorum's role in that database, which changes no behavior.
 */
import type pg from 'pg';
import { PgquorumError } from '../platform/errors/error.ts';
import { quoteText } from './identifier.ts';

type Client = Pick<pg.ClientBase, 'query'>;

/**
 * The `application_name` that serves as the flag. It must not begin with `pgquorum`, because the names of our own
 * sessions begin that way.
 */
const flag = 'after pgquorum uninstall';

export async function hasUninstallFlag(client: Client): Promise<boolean> {
  const { rowCount } = await client.query(
    `select from pg_db_role_setting s join pg_database d on d.oid = s.setdatabase
     where d.datname = current_database() and pg_get_userbyid(s.setrole) = session_user and $1 = any(s.setconfig)`,
    [`application_name=${flag}`],
  );
  return rowCount === 1;
}

async function alterRole(client: Client): Promise<string> {
  const { rows } = await client.query<{ sql: string }>(
    `select format('alter role %I in database %I', session_user, current_database()) as sql`,
  );
  return rows[0]!.sql;
}

export async function setUninstallFlag(client: Client): Promise<void> {
  await client.query(`${await alterRole(client)} set application_name = ${quoteText(flag)}`);
}

export async function clearUninstallFlag(client: Client): Promise<void> {
  if (await hasUninstallFlag(client)) await client.query(`${await alterRole(client)} reset application_name`);
}

/** Throws `uninstalled` if the database has the flag. */
export async function refuseUninstalled(client: Client): Promise<void> {
  if (!(await hasUninstallFlag(client))) return;
  throw new PgquorumError(
    'uninstalled',
    'pgquorum was uninstalled from this database: stop this process, or allow a new installation on each node ' +
      `with: ${await alterRole(client)} reset application_name`,
  );
}
