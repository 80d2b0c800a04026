/**
 * Adapts preflight to managed Postgres services. Their customers get no superuser, and cannot run `alter system`. Pure.
 *
 * The provider changes only what preflight says, never what pgquorum does: rights are always tried (rights.pg.ts). A
 * service that gives out a real superuser, such as Crunchy Bridge, is an ordinary server. The facts come from the
 * sources in test/membership/managed/sources.md.
 */
import { settingChangedBy, type Finding, type ProviderId } from './facts.ts';

interface Provider {
  readonly name: string;
  /** An SQL condition that is true on the servers of this provider. */
  readonly sign: string;
  /** The role that the provider gives out instead of a superuser. */
  readonly adminRole: string;
  /** Where the settings of the server are changed. */
  readonly settings: string;
  /** How to get `wal_level = logical`. */
  readonly logical: string;
  /** How a role gets the right to replicate, if not by `alter role`. */
  readonly replication?: { readonly role: string } | { readonly advice: string };
  /** True if a storage service makes commits and pages durable, so that fsync and full_page_writes may be off. */
  readonly hasOwnStorage?: true;
}

const hasRole = (name: string): string => `to_regrole('${name}') is not null`;

/** The first provider whose `sign` is true is chosen. */
const providers: Readonly<Record<ProviderId, Provider>> = {
  aurora: {
    name: 'Aurora',
    sign: `to_regprocedure('aurora_version()') is not null`,
    adminRole: 'rds_superuser',
    settings: 'the parameter group of the DB cluster',
    logical: 'set rds.logical_replication to 1',
    replication: { role: 'rds_replication' },
    hasOwnStorage: true,
  },
  rds: {
    name: 'RDS',
    sign: hasRole('rds_replication'),
    adminRole: 'rds_superuser',
    settings: 'the parameter group',
    logical: 'set rds.logical_replication to 1',
    replication: { role: 'rds_replication' },
  },
  alloydb: {
    name: 'AlloyDB',
    sign: hasRole('alloydbsuperuser'),
    adminRole: 'alloydbsuperuser',
    settings: 'the database flags',
    logical: 'set alloydb.logical_decoding to on',
    hasOwnStorage: true,
  },
  cloudsql: {
    name: 'Cloud SQL',
    sign: hasRole('cloudsqlsuperuser'),
    adminRole: 'cloudsqlsuperuser',
    settings: 'the database flags',
    logical: 'set cloudsql.logical_decoding to on',
  },
  azure: {
    name: 'Azure',
    sign: hasRole('azure_pg_admin'),
    adminRole: 'azure_pg_admin',
    settings: 'the server parameters',
    logical: 'set wal_level to logical',
  },
  supabase: {
    name: 'Supabase',
    sign: hasRole('supabase_admin'),
    adminRole: 'postgres',
    settings: 'the Postgres configuration of the project',
    logical: 'set wal_level to logical',
  },
  neon: {
    name: 'Neon',
    // Recognize Neon by a setting, and not by its role. A dump can copy the role to an ordinary server, where preflight
    // must still demand fsync.
    sign: `current_setting('neon.timeline_id', true) <> ''`,
    adminRole: 'neon_superuser',
    settings: 'the settings of the project',
    logical: 'enable logical replication',
    replication: { advice: 'use a role that was created in the console, and not with SQL' },
    hasOwnStorage: true,
  },
};

/** SQL: the `ProviderId` of the server, or null. */
export const providerSql = `case ${Object.entries(providers)
  .map(([id, { sign }]) => `when ${sign} then '${id}'`)
  .join(' ')} end`;

export function howToSet(id: ProviderId, setting: string, value: string): string {
  const { name, settings, logical } = providers[id];
  return `on ${name}, ${setting === 'wal_level' ? logical : `set ${setting} to ${value}`} in ${settings}`;
}

/** Returns the statement that lets the role replicate, or advice if no statement can. `role` is already quoted. */
export function howToReplicate(
  id: ProviderId | null,
  role: string,
): { readonly statement: string } | { readonly advice: string } {
  const way = id === null ? undefined : providers[id].replication;
  if (way === undefined) return { statement: `alter role ${role} replication` };
  if ('role' in way) return { statement: `grant ${way.role} to ${role}` };
  return { advice: `on ${providers[id!].name}, ${way.advice}` };
}

/** The checks of rights that pgquorum can do without, and that a provider may refuse to grant. */
export const optionalRights: ReadonlySet<string> = new Set([
  'session_replication_role',
  'replication_origins',
]);

/** Turns a finding for an ordinary server into one that a customer of the provider can follow. */
export function atProvider(id: ProviderId | null, finding: Finding): Finding {
  if (id === null) return finding;
  const { name, adminRole, hasOwnStorage } = providers[id];
  const { check, why, fix } = finding;
  if (hasOwnStorage && (check === 'fsync' || check === 'full_page_writes'))
    return {
      ...finding,
      severity: 'advice',
      why: `on ${name}, the storage service does that work`,
      fix: null,
    };
  if (fix?.as !== 'superuser') return finding;
  const setting = settingChangedBy(fix);
  if (setting !== null) {
    const restart = fix.restart ? ', then restart the server' : '';
    return {
      ...finding,
      why: `${why}. To change it ${howToSet(id, setting.name, setting.value)}${restart}`,
      fix: null,
    };
  }
  const otherwise = optionalRights.has(check)
    ? `. ${name} may refuse the grant, and keep this right for role ${adminRole}: see docs/operating/deploying.md`
    : '';
  return { ...finding, why: why + otherwise, fix: { ...fix, as: 'administrator' } };
}
