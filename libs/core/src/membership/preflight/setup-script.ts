/**
 * The script with which an administrator prepares a database for pgquorum. If pgquorum's role can log in, the script
 * has the fixes of preflight. If it cannot, nothing is known about the server, and the script finds out itself what is
 * lacking. So the administrator is asked once, and restarts the server once. On a managed server the administrator is
 * no superuser. The script then does what that role may do, and says what is left to do.
 *
 * A script is a list of statements, so that both psql and setup.pg.ts can run it. It can be run repeatedly.
 */
import { createHash, createHmac, pbkdf2Sync, randomBytes } from 'node:crypto';
import type { NodeAddress } from '../../platform/config/settings.ts';
import { libpqVariables } from '../../postgres/connect.pg.ts';
import { reachesSuperuserSql } from '../../postgres/expressions.ts';
import { quoteName, quoteText } from '../../postgres/identifier.ts';
import { originTrials } from '../../postgres/rights.pg.ts';
import { isCondition } from '../../postgres/sqlstate.ts';
import { schemaChangeScript } from '../../ddl/changes/script.ts';
import { settingChangedBy, type Finding, type Inspection } from './facts.ts';
import { vectorTableSql } from './preflight.pg.ts';
import { fixedInSetup } from './preflight.ts';
import { optionalRights } from './providers.ts';

interface Step {
  readonly comment?: string;
  readonly sql: string;
  /** The rows of the query are statements, which run next. */
  readonly generates?: true;
}

/** The steps of a script that run in one session. */
export interface Part {
  /** Null for the database in which the administrator logs in. */
  readonly database: string | null;
  readonly steps: readonly Step[];
}

export interface Setup {
  /** Empty if SQL cannot help, or if there is nothing to do. */
  readonly script: readonly Part[];
  /** True if the server refuses the login of the role. Its settings are not known then: see settings-script.ts. */
  readonly isRefused: boolean;
  /** The settings of the script that take effect at the next restart, as `name = value`. */
  readonly afterRestart: readonly string[];
  /** Errors and warnings that neither the script nor the configuration for the server's manager fixes. */
  readonly others: readonly Finding[];
}

const refusedLogins = [
  'invalid_password',
  'invalid_authorization_specification',
  'invalid_catalog_name',
  'insufficient_privilege',
] as const;

const block = (body: string): string => `do ${quoteText(body)}`;

/** Wraps a statement so that a missing privilege causes only a warning, and the script goes on. */
const ifPermitted = (statement: string): string =>
  block(`begin ${statement};
  exception when insufficient_privilege then raise warning using message = sqlerrm; end`);

const onlyIf = (condition: string, statement: string): Step => ({
  sql: `select ${quoteText(statement)}\n  where ${condition}`,
  generates: true,
});

const lacksRole = (name: string): string =>
  `not exists (select from pg_catalog.pg_roles where rolname = ${quoteText(name)})`;

/**
 * Makes the setup of one node. `findings` must contain only the findings of that node. If `applicationRole` is given,
 * the script also lets pgquorum attach the tables of that role, and replicate its migrations.
 */
export function setupOf(
  node: NodeAddress,
  inspection: Inspection,
  findings: readonly Finding[],
  applicationRole?: string,
): Setup {
  const forRole = applicationRole === undefined ? [] : [forApplication(node, applicationRole)];
  if (!inspection.reached) {
    const isRefused = refusedLogins.some((name) => isCondition(inspection.sqlstate, name));
    const script = isRefused ? [...forNewRole(node), ...forRole] : [];
    // No script can change pg_hba.conf.
    const others = isRefused && !inspection.message.includes('pg_hba.conf') ? [] : findings;
    return { script, isRefused, afterRestart: [], others };
  }
  const fixed = fixedInSetup(findings);
  const bySql = fixed.filter(({ fix }) => fix!.as !== 'manager');
  const steps = bySql.flatMap(({ check, severity, seen, why, fix }) =>
    fix!.statements.map((statement, at) => ({
      ...(at === 0 && {
        comment: `${severity === 'error' ? 'Needed' : 'Recommended'}, because ${seen}: ${why}.`,
      }),
      sql: fix!.as === 'administrator' && optionalRights.has(check) ? ifPermitted(statement) : statement,
    })),
  );
  const restarting = bySql.flatMap(({ fix }) => (fix!.restart ? (settingChangedBy(fix!) ?? []) : []));
  const lastValues = new Map(restarting.map(({ name, value }) => [name, `${name} = ${value}`]));
  return {
    script: [...(steps.length === 0 ? [] : [{ database: inspection.facts.database, steps }]), ...forRole],
    isRefused: false,
    afterRestart: [...lastValues.values()],
    others: findings.filter((finding) => !fixed.includes(finding) && finding.severity !== 'advice'),
  };
}

/** The script for a server on which the role cannot log in yet. It never changes the password of a role that exists. */
function forNewRole(node: NodeAddress): Part[] {
  const { PGUSER = '', PGDATABASE = '', PGPASSWORD = '' } = libpqVariables(node);
  const role = quoteName(PGUSER);
  const database = quoteName(PGDATABASE);
  const password = PGPASSWORD === '' ? '' : ` password ${quoteText(scramSecret(PGPASSWORD))}`;
  const warnsOfPassword = `
    raise warning 'role % has no password yet, because the address has none', ${quoteText(PGUSER)};`;
  // Other roles may have created functions and operators in schema public.
  const onlyCatalog = { sql: 'set search_path = pg_catalog, pg_temp' };
  const onServer: Step[] = [
    onlyCatalog,
    {
      sql: block(`begin
  if ${lacksRole(PGUSER)} then
    create role ${role} login${password};
    alter role ${role} set search_path = public;${PGPASSWORD === '' ? warnsOfPassword : ''}
  else
    raise warning 'role % exists, and keeps its password', ${quoteText(PGUSER)};
  end if;
end`),
    },
    {
      comment: 'Without a superuser, only a member of a role can give it a database or a table.',
      ...onlyIf(`current_setting('is_superuser') = 'off'`, `grant ${role} to session_user`),
    },
    onlyIf(
      `not exists (select from pg_database where datname = ${quoteText(PGDATABASE)})`,
      `create database ${database} owner ${role} encoding 'UTF8' template template0`,
    ),
    onlyIf(`to_regrole('rds_replication') is not null`, `grant rds_replication to ${role}`),
    onlyIf(`to_regrole('rds_replication') is null`, ifPermitted(`alter role ${role} replication`)),
  ];
  const inDatabase: Step[] = [
    onlyCatalog,
    { sql: 'create extension if not exists vector schema public' },
    { sql: `grant connect, create, temporary on database ${database} to ${role}` },
    { sql: `grant usage, create on schema public to ${role}` },
    {
      comment: 'pgquorum works without these two rights.',
      sql: ifPermitted(`grant set on parameter session_replication_role to ${role}`),
    },
    { sql: ifPermitted(`grant execute on function ${Object.keys(originTrials).join(',\n    ')} to ${role}`) },
    {
      comment: 'To attach a table with vectors, the role needs the rights of its owner.',
      sql: block(`declare
  own constant name := ${quoteText(PGUSER)};
  owner name;
begin
  for owner in select distinct r.rolname
    from pg_class c join pg_namespace n on n.oid = c.relnamespace join pg_roles r on r.oid = c.relowner
    where ${vectorTableSql} and r.rolname !~ '^pg_'
      and not pg_has_role(own, r.oid, 'usage') and not pg_has_role(r.oid, own, 'member')
      and not ${reachesSuperuserSql('r.oid')}
  loop
    begin
      execute format('grant %I to %I', owner, own);
      raise info 'role % now has the rights of role %, which owns tables with vectors', own, owner;
    exception when insufficient_privilege then raise warning using message = sqlerrm;
    end;
  end loop;
end`),
    },
  ];
  return [
    { database: null, steps: onServer },
    { database: PGDATABASE, steps: inDatabase },
  ];
}

function forApplication(node: NodeAddress, role: string): Part {
  const { PGUSER: ownRole = '', PGDATABASE: database = '' } = libpqVariables(node);
  const triggers = schemaChangeScript({ ownRole, migrationRole: role, givesDatabase: true });
  const create = block(`begin
  if ${lacksRole(role)} then
    create role ${quoteName(role)} login;
    raise warning 'role % is new here: give it the same password as on all nodes', ${quoteText(role)};
  end if;
end`);
  const steps = [
    create,
    `grant usage, create on schema public to ${quoteName(role)}`,
    triggers.replace(/;\s*$/, ''),
  ];
  return { database, steps: steps.map((sql) => ({ sql })) };
}

/** The text of a script for psql. */
export const psqlText = (script: readonly Part[]): string =>
  [
    '\\set ON_ERROR_STOP on',
    '\\set QUIET on',
    ...script.flatMap(({ database, steps }) => [
      database === null ? '' : `\n\\connect ${quoteName(database)}`,
      ...steps.flatMap(({ comment, sql, generates }) => [
        // Names in the database may have line breaks, which would end the SQL comment, so replace them.
        ...(comment === undefined ? [] : [`-- ${comment.replaceAll(/[\r\n]/g, ' ')}`]),
        generates ? `${sql} \\gexec` : `${sql};`,
      ]),
    ]),
  ].join('\n');

/**
 * Hashes a password as Postgres stores it (RFC 5802), so that neither the script nor the server's log contains the
 * plain password.
 */
function scramSecret(password: string): string {
  const salt = randomBytes(16);
  const rounds = 4096;
  const salted = pbkdf2Sync(password.normalize('NFKC'), salt, rounds, 32, 'sha256');
  const key = (name: string): Buffer => createHmac('sha256', salted).update(name).digest();
  const stored = createHash('sha256').update(key('Client Key')).digest('base64');
  return `SCRAM-SHA-256$${rounds}:${salt.toString('base64')}$${stored}:${key('Server Key').toString('base64')}`;
}
