/**
 * The script that an administrator runs once on each node, so that schema changes can be replicated. Its text is
 * script/main.sql. The files there use psql's `\ir`, `\if` and `:VARIABLE`, also inside functions and strings, where
 * psql would not. This file resolves them, so the result is plain SQL.
 *
 * An event trigger runs in the session of whoever changes the schema, and its functions belong to a superuser, or on a
 * managed server to its administrator. So the functions follow these rules:
 * - They read only the system catalog and the tables of this script. pgquorum's role could replace one of its own
 *   tables with a view that runs code.
 * - They never call a function of another role. Instead they refresh a materialized view that the other role owns.
 *   Postgres runs the query of such a view as its owner, refuses temporary tables, deferred triggers, cursors and `set
 *   role` there, and undoes all settings afterwards. We refuse other temporary objects. So the code of that role can
 *   leave nothing in the session that the caller would run later.
 * - They decide only who may change what, and where. The migrations do the rest (docs/internals/schema-changes.md).
 */
import { readFileSync } from 'node:fs';
import { join } from 'node:path';
import { projectRoot } from '../../platform/config/project-root.ts';
import { reachesSuperuserSql } from '../../postgres/expressions.ts';
import { quoteNameInBody, quoteTextInBody } from '../../postgres/identifier.ts';
import { applicationPrivileges } from '../../tables/install.ts';

interface ScriptRoles {
  /** The role as which pgquorum logs in. */
  readonly ownRole: string;
  /** The role that owns the application's tables, and runs its migrations. */
  readonly migrationRole: string;
  /** If set, the migration role becomes the owner of an empty database that pgquorum's role owns. */
  readonly givesDatabase?: boolean;
}

/** The schema that holds pgvector while there is no schema public (script/keep-vector.sql). */
export const vectorShelter = 'pgquorum_vector';

/** Returns a row if the script has run in this database. */
export const hasScriptSql = `select from pg_event_trigger t where t.evtname = 'pgquorum_end_2' and t.evtenabled = 'A'`;

const folder = join(projectRoot, 'libs/core/src/ddl/changes/script');
const withIncludes = (file: string): string =>
  readFileSync(join(folder, file), 'utf8').replaceAll(/^\\ir (\S+)$/gm, (_, name: string) =>
    withIncludes(name),
  );

/** A regular expression for a name in a statement. */
const namePattern = String.raw`(?:"[^"]+"|[[:alpha:]_][\w$]*)`;

/** The script is one transaction, and can be run again, also with another migration role. */
export function schemaChangeScript({ ownRole, migrationRole, givesDatabase }: ScriptRoles): string {
  const variables: Readonly<Record<string, string>> = {
    ":'OWN_ROLE'": quoteTextInBody(ownRole),
    ':"OWN_ROLE"': quoteNameInBody(ownRole),
    ":'MIGRATION_ROLE'": quoteTextInBody(migrationRole),
    ':"MIGRATION_ROLE"': quoteNameInBody(migrationRole),
    ':MIGRATION_ROLE_REACHES_SUPERUSER': reachesSuperuserSql(quoteTextInBody(migrationRole)),
    ':APPLICATION_PRIVILEGES': applicationPrivileges,
    ':PINNED': 'set search_path = pg_catalog, pg_temp set standard_conforming_strings = on',
    ':NAME': namePattern,
    ':QUALIFIED_NAME': String.raw`${namePattern}(?:\.${namePattern})?`,
  };
  return withIncludes('main.sql')
    .replaceAll(/^\\if :GIVES_DATABASE$(.*?)^\\endif$/gms, givesDatabase === true ? '$1' : '')
    .replaceAll(/:(['"]?)[A-Z_]{2,}\1/g, (found) => variables[found] ?? found);
}
