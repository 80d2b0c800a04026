/**
 * Writes the SQL that lets pgquorum attach the schema of an application and replicate its migrations. `pgquorum init`
 * adds this SQL to the script of setup-script.ts, so that the administrator runs one script on each server.
 */
import type { NodeAddress } from '../../platform/config/settings.ts';
import { libpqVariables, withConnection } from '../../postgres/connect.pg.ts';
import { quoteName, quoteText } from '../../postgres/identifier.ts';
import { hasScriptSql, schemaChangeScript } from '../../schema/changes/script.ts';
import { stopOnError } from './setup-script.ts';

/** Whether the script of `withApplication` has already run in the database, for the application's `role`. */
export const servesApplication = (node: NodeAddress, role: string): Promise<boolean> =>
  withConnection(node, { application: 'pgquorum init' }, async (client) => {
    const sql = `select where pgquorum_ddl.role_of('as_migration_role') = $1
      and pgquorum_ddl.role_of('as_pgquorum') = session_user`;
    return (
      (await client.query(hasScriptSql)).rowCount === 1 && (await client.query(sql, [role])).rowCount === 1
    );
  });

/**
 * Appends the SQL for the application's `role` to the psql `script`, which must end connected to the node's database.
 * The result has no empty line, so that it is easy to cut out of the output.
 */
export function withApplication(script: string | null, node: NodeAddress, role: string): string {
  const { PGUSER: ownRole = '', PGDATABASE = '' } = libpqVariables(node);
  const triggers = schemaChangeScript({ ownRole, migrationRole: role, givesDatabase: true });
  return `${script ?? `${stopOnError}\n\\connect ${quoteName(PGDATABASE)}`}
select not exists (select from pg_roles where rolname = ${quoteText(role)}) as new_application \\gset
\\if :new_application
  create role ${quoteName(role)} login;
  \\warn The role of the application is new on this server. Give it its password with the command password of psql.
\\endif
grant usage, create on schema public to ${quoteName(role)};
${triggers.replaceAll('\n\n', '\n').trimEnd()}`;
}
