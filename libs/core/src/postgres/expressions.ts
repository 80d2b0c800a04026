/** SQL expressions that several modules put into their statements. Every role may run them. Pure. */
import { quoteText } from './identifier.ts';

/** SQL: a timestamp as ms since 1970. */
export const msSql = (time: string): string => `(extract(epoch from ${time}) * 1000)::float8`;

/**
 * SQL: whether a role is a superuser, may `set role` to one, or may use the files and programs of the server, which
 * gives the same power. pgquorum's role must not become a member of such a role: the owners of all its tables would
 * gain that power too.
 */
export const reachesSuperuserSql = (role: string): string =>
  `exists (select from pg_catalog.pg_roles mighty where pg_catalog.pg_has_role(${role}, mighty.oid, 'member')
    and (mighty.rolsuper or mighty.rolname in ('pg_execute_server_program', 'pg_read_server_files',
      'pg_write_server_files')))`;

/**
 * SQL: the slots in synchronized_standby_slots that no standby reads. While there is such a slot, the server sends
 * nothing from logical failover slots.
 */
export const absentStandbysSql = `array(select wanted.name
  from regexp_split_to_table(current_setting('synchronized_standby_slots', true), ',') listed,
    lower(btrim(listed, ' "')) wanted (name)
  where wanted.name <> '' and not exists (select from pg_replication_slots s
    where s.slot_name = wanted.name and s.slot_type = 'physical' and s.active))`;

/**
 * SQL: describes the connected physical standbys, as a `StandbyFacts` in JSON. The walsender of a physical standby is
 * connected to no database.
 */
export const standbysSql = `(select jsonb_build_object('absent', ${absentStandbysSql},
    'count', count(*), 'withSlot', count(s.slot_name), 'withFeedback', count(coalesce(s.xmin, s.catalog_xmin)),
    'synchronizing', (select count(*) from pg_stat_activity a where a.application_name like '%slotsync worker'))
  from pg_stat_replication w join pg_stat_activity a on a.pid = w.pid and a.datid is null
    left join pg_replication_slots s on s.active_pid = w.pid
  where w.application_name not in ('pg_basebackup', 'pg_receivewal'))`;

/**
 * SQL: a text that changes when a column of the relation is added, dropped, renamed or gets another type. Two relations
 * never have the same text. Null if the relation does not exist.
 */
export const columnsFingerprintSql = (relation: string): string =>
  `pgquorum.columns_fingerprint(${relation})`;

/*
 * After a dump and restore, Postgres may print a definition (such as a check constraint) differently, although its
 * meaning is the same. Two things change:
 * - `a between 1 and 2 and b` loses a pair of parentheses. The "pretty" form of the catalog functions omits that pair
 *   in both cases.
 * - `x in ('a', 'b')` on varchar is an array with a cast to text[], and after the restore each element has its own
 *   cast.
 *
 * So definitions are compared in the pretty form, without these casts. pgquorum.comparable does the same.
 */

const arrayCasts = String.raw`(::character varying(?:\(\d+\))?)::text\M|(\])::text\[\]`;

/** SQL: the definition without the casts described above. `definition` must be in the pretty form. */
export const comparableSql = (definition: string): string =>
  `regexp_replace(${definition}, ${quoteText(arrayCasts)}, ${quoteText(String.raw`\1\2`)}, 'g')`;

/**
 * Compares two statements from pg_dump, which has no pretty form. Ignores parentheses and casts to text, so it may miss
 * a difference in the grouping of operators.
 */
export const isSameStatement = (a: string, b: string): boolean =>
  new Set([a, b].map((text) => text.replaceAll(/[()]|::text(\[\])?/g, ''))).size === 1;

/** SQL: the oid of the role whose schema changes are replicated. Null if the node has no event triggers for that. */
export const migrationRoleSql = `(select r.relowner from pg_class r join pg_namespace n on n.oid = r.relnamespace
  where n.nspname = 'pgquorum_ddl' and r.relname = 'as_migration_role')`;

/** SQL: the rows of a query, as one JSON array. */
export const rowsSql = (select: string): string =>
  `(select coalesce(json_agg(found), '[]') from (${select}) found)`;
