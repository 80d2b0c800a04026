/**
 * What a superuser does once for an embedded node: creates the role, its database and the extension. pgquorum does
 * everything else as that role. The role is not a superuser, just as in databases that users provide themselves.
 */
import pg from 'pg';
import { PgquorumError } from '#core/platform/errors/error.ts';
import { schemaChangeScript } from '#core/ddl/changes/script.ts';

export const runtimeRole = 'pgquorum';
export const runtimeDatabase = 'pgquorum';

export interface PrepareOptions {
  readonly superUrl: string;
  readonly role?: string;
  readonly rolePassword: string;
  readonly database?: string;
  /**
   * Allows the role to use replication origins and session_replication_role. Replication also works correctly without
   * these privileges, but then sends each row several times.
   */
  readonly originPrivileges: boolean;
}

/** Can be repeated safely. Existing objects stay as they are, only the password is set again. */
export async function prepareDatabase(options: PrepareOptions): Promise<void> {
  const {
    superUrl,
    role = runtimeRole,
    rolePassword,
    database = runtimeDatabase,
    originPrivileges,
  } = options;
  await withClient(superUrl, async (client) => {
    const name = client.escapeIdentifier(role);
    const { rowCount: roles } = await client.query('select from pg_catalog.pg_roles where rolname = $1', [
      role,
    ]);
    if (roles === 0) await client.query(`create role ${name}`);
    await client.query(`alter role ${name} login replication password ${client.escapeLiteral(rolePassword)}`);
    // The role has the same name as pgquorum's schema. By default, "$user" would put that schema first in the search
    // path. But unqualified tables of the role belong in public.
    await client.query(`alter role ${name} set search_path = public`);
    const { rowCount: databases } = await client.query(
      'select from pg_catalog.pg_database where datname = $1',
      [database],
    );
    if (databases === 0)
      await client.query(`create database ${client.escapeIdentifier(database)} owner ${name}`);
    if (originPrivileges) await client.query(`grant set on parameter session_replication_role to ${name}`);
  });
  await withClient(withDatabase(superUrl, database), async (client) => {
    await client.query('create extension if not exists vector with schema public');
    if (originPrivileges) await grantOrigins(client, role);
  });
}

/**
 * Sets up the replication of schema changes. In an embedded cluster, applications log in with pgquorum's own role, so
 * that role also runs the migrations.
 */
export async function allowSchemaChanges(superUrl: string): Promise<void> {
  const script = schemaChangeScript({ ownRole: runtimeRole, migrationRole: runtimeRole });
  await withClient(withDatabase(superUrl, runtimeDatabase), (client) => client.query(script));
}

/**
 * Grants the replication origin functions. Call this in each database: privileges on functions are per database, while
 * the privilege to set session_replication_role is per server.
 */
export async function grantOrigins(client: pg.Client, role: string): Promise<void> {
  const { rows } = await client.query<{ signature: string }>(
    `select p.oid::regprocedure::text as signature from pg_catalog.pg_proc p
      where p.pronamespace = 'pg_catalog'::regnamespace and p.proname like 'pg\\_replication\\_origin\\_%' order by 1`,
  );
  const functions = rows.map((row) => row.signature).join(', ');
  const name = client.escapeIdentifier(role);
  await client.query(`grant execute on function ${functions} to ${name}`);
}

export function withDatabase(url: string, database: string): string {
  const changed = new URL(url);
  changed.pathname = `/${encodeURIComponent(database)}`;
  return changed.href;
}

export function serverUrl(options: {
  role: string;
  password: string;
  port: number;
  database: string;
}): string {
  const { role, password, port, database } = options;
  const user = `${encodeURIComponent(role)}:${encodeURIComponent(password)}`;
  return `postgres://${user}@127.0.0.1:${port}/${encodeURIComponent(database)}`;
}

export async function withClient<T>(url: string, work: (client: pg.Client) => Promise<T>): Promise<T> {
  const client = new pg.Client({ connectionString: url, application_name: 'pgquorum embedded' });
  // If the server goes away between two queries, the next query must fail, not the process.
  client.on('error', () => undefined);
  try {
    await client.connect();
  } catch (cause) {
    throw new PgquorumError(
      'embedded_failed',
      `cannot connect to an embedded node: ${(cause as Error).message}`,
      { cause },
    );
  }
  try {
    return await work(client);
  } finally {
    await client.end();
  }
}
