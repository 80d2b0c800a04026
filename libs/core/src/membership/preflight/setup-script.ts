/**
 * The script for psql with which an administrator prepares a database for pgquorum. If pgquorum's role can log in, the
 * script has the fixes of preflight. If it cannot, nothing is known about the server, and the script has everything
 * that a plain server needs. So the administrator is asked once, and restarts the server once. On a managed server the
 * administrator is no superuser. The script then does what that role may do, and says what is left to do.
 */
import { createHash, createHmac, pbkdf2Sync, randomBytes } from 'node:crypto';
import type { NodeAddress } from '../../platform/config/settings.ts';
import { libpqVariables } from '../../postgres/connect.pg.ts';
import { quoteName, quoteText } from '../../postgres/identifier.ts';
import { originTrials } from '../../postgres/rights.pg.ts';
import { isCondition } from '../../postgres/sqlstate.ts';
import type { Finding, Inspection } from './facts.ts';
import { managerSql } from './managers.ts';
import { fixedInSetup, preparedTransactionsAdvised } from './preflight.ts';
import { optionalRights } from './providers.ts';

export interface Setup {
  /** Null if SQL cannot help, or if there is nothing to do. */
  readonly script: string | null;
  /** Whether the server must be restarted after the script. */
  readonly restart: 'yes' | 'no' | 'unless-logical';
  /** Errors and warnings that the script does not explain. */
  readonly others: readonly Finding[];
}

const refusedLogins = [
  'invalid_password',
  'invalid_authorization_specification',
  'invalid_catalog_name',
  'insufficient_privilege',
] as const;

export const stopOnError = '\\set ON_ERROR_STOP on';

/** Wraps a statement so that a missing privilege causes only a warning, and the script goes on. */
const ifPermitted = (statement: string): string =>
  `do ${quoteText(`begin ${statement};
    exception when insufficient_privilege then raise warning using message = sqlerrm; end`)}`;

/** Makes the setup script for one node. `findings` must contain only the findings of that node. */
export function setupOf(node: NodeAddress, inspection: Inspection, findings: readonly Finding[]): Setup {
  if (!inspection.reached)
    return refusedLogins.some((name) => isCondition(inspection.sqlstate, name))
      ? { script: forPlainServer(node), restart: 'unless-logical', others: findings }
      : { script: null, restart: 'no', others: findings };
  const fixed = fixedInSetup(findings);
  const bySql = fixed.filter(({ fix }) => fix!.as !== 'manager');
  const lines = bySql.flatMap(({ check, severity, seen, why, fix }) => [
    // Names in the database may have line breaks, which would end the SQL comment, so replace them.
    `-- ${severity === 'error' ? 'Needed' : 'Recommended'}, because ${seen}: ${why}.`.replaceAll(
      /[\r\n]/g,
      ' ',
    ),
    ...fix!.statements.map(
      (statement) =>
        `${fix!.as === 'administrator' && optionalRights.has(check) ? ifPermitted(statement) : statement};`,
    ),
  ]);
  const connect = `\\connect ${quoteName(inspection.facts.database)}`;
  return {
    script: bySql.length === 0 ? null : [stopOnError, connect, ...lines].join('\n'),
    restart: bySql.some(({ fix }) => fix!.restart) ? 'yes' : 'no',
    others: findings.filter((finding) => !fixed.includes(finding) && finding.severity !== 'advice'),
  };
}

/**
 * The script for a server on which the role cannot log in yet. It can be run repeatedly, and never changes the password
 * of a role that exists.
 */
function forPlainServer(node: NodeAddress): string {
  const { PGUSER = '', PGDATABASE = '', PGPASSWORD = '' } = libpqVariables(node);
  const role = quoteName(PGUSER);
  const database = quoteName(PGDATABASE);
  const password = PGPASSWORD === '' ? '' : ` password ${quoteText(scramSecret(PGPASSWORD))}`;
  const optional = [
    `grant set on parameter session_replication_role to ${role}`,
    `grant execute on function ${Object.keys(originTrials).join(',\n    ')} to ${role}`,
  ];
  return `${stopOnError}
select not exists (select from pg_roles where rolname = ${quoteText(PGUSER)}) as new_role,
  not exists (select from pg_database where datname = ${quoteText(PGDATABASE)}) as new_database,
  current_setting('is_superuser') = 'off' as managed, to_regrole('rds_replication') is not null as rds,
  ${managerSql} is not null as has_manager,
  current_setting('max_slot_wal_keep_size') = '-1' as unlimited_wal,
  current_setting('wal_level') <> 'logical' and current_setting('max_prepared_transactions') = '0' as no_prepared \\gset
\\if :new_role
  create role ${role} login${password};
  alter role ${role} set search_path = public;
\\else
  \\warn The role exists and keeps its password. If the login still fails, correct the password in the address.
\\endif
\\if :managed
  -- Only a member of a role can give it a database or a table.
  select session_user as administrator \\gset
  grant ${role} to :"administrator";
\\endif
\\if :new_database
  create database ${database} owner ${role} encoding 'UTF8' template template0;
\\endif
\\connect ${database}
create extension if not exists vector schema public;
grant connect, create, temporary on database ${database} to ${role};
grant usage, create on schema public to ${role};
-- To attach tables that exist, the role also needs the rights of their owner: grant <owner> to ${role};
\\if :rds
  grant rds_replication to ${role};
\\else
  ${ifPermitted(`alter role ${role} replication`)};
\\endif
\\if :managed
  -- pgquorum works without these two rights.
  ${optional.map(ifPermitted).join(';\n  ')};
  \\warn Only a superuser can change the settings of the server. Run pgquorum init again: it names them.
\\elif :has_manager
  ${optional.join(';\n  ')};
  \\warn Patroni or CloudNativePG has the settings of this server. Run pgquorum init again: it prints them.
\\else
  ${optional.join(';\n  ')};
  alter system set wal_level = 'logical';
  \\if :no_prepared
    -- For transactions that commit in two phases. Set the same value on the standbys of this server first.
    alter system set max_prepared_transactions = '${preparedTransactionsAdvised}';
  \\endif
  \\if :unlimited_wal
    alter system set max_slot_wal_keep_size = '16GB';
  \\endif
  select pg_reload_conf();
\\endif`;
}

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
