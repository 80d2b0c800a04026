/**
 * Reads the objects of the schemas whose changes are replicated, or which were attached as a whole, so that health can
 * compare them. Postgres locks a table to print its defaults and indexes. So this gives up at once if a table is
 * locked.
 */
import type pg from 'pg';
import { schemaChangesSetting } from '../../topology/index.ts';
import { columnsFrom, declaredFacts } from '../../postgres/columns.pg.ts';
import { comparableSql, migrationRoleSql } from '../../postgres/expressions.ts';
import { schemaNumberSql } from '../../replication/index.pg.ts';
import type { NodeSchema } from './schema-problems.ts';
import { isUsersTriggerSql } from '../../tables/guard-trigger.ts';

const notOfExtension = (catalog: string, oid: string): string =>
  `not exists (select from pg_depend d where d.classid = '${catalog}'::regclass and d.objid = ${oid}
    and d.deptype in ('e', 'i'))`;

/**
 * Reads the settings that `alter database … set` and `alter role … set` have chosen for the migration role, if they
 * change the meaning of its statements. Those two commands fire no event trigger, so they stay on their node.
 */
const settingsSql = `select distinct on (1) lower(o.option_name) as name, o.option_value as value
  from pg_db_role_setting s, pg_options_to_table(s.setconfig) o
  where s.setdatabase in (0, (select d.oid from pg_database d where d.datname = current_database()))
    and s.setrole in (0, ${migrationRoleSql})
    and lower(o.option_name) in ('search_path', 'timezone', 'datestyle', 'default_transaction_isolation')
  order by 1, s.setrole desc, s.setdatabase desc`;

/**
 * If schema changes are not replicated, only the collections are compared, because the other tables may differ between
 * nodes. Tables that pgquorum has created are left out, because jobs change them one node after the other.
 */
const objectsSql = `with replicated as (
    select n.oid from pgquorum.topology_part p, pg_namespace n
    where p.kind = 'settings' and p.name = '${schemaChangesSetting}'
      and p.value::jsonb #> '{value,schemas}' ? n.nspname::text),
  relation as (
    select r.*, r.oid::regclass::text as name from pg_class r left join pgquorum.collection c on c.relation = r.oid
    where r.relkind in ('r', 'p', 'v', 'm') and (c.name is null or c.definition ? 'attached')
      and (r.relnamespace in (table replicated) or c.definition #> '{attached,withSchema}' = 'true')
      and not exists (select from pg_depend d where d.classid = 'pg_class'::regclass and d.objid = r.oid
        and d.deptype = 'e')),
  object (name, definition) as (
    select case when r.relkind in ('r', 'p') then 'table ' else 'view ' end || r.name,
      concat_ws(' ', r.relkind, r.relowner::regrole, r.relrowsecurity, pg_get_viewdef(r.oid, true)) from relation r
    union all select format('column %s.%I', r.name, a.name),
      concat_ws(' ', a.type, a."notNull", a.identity, a.generated, a."collationName", a."comparableDefault")
    from relation r join ${columnsFrom(...declaredFacts, 'collationName')} a on a.relation = r.oid
    union all select format('constraint %I on %s', k.conname, r.name), pg_get_constraintdef(k.oid, true)
    from relation r join pg_constraint k on k.conrelid = r.oid and k.contype in ('p', 'u', 'x', 'c', 'f')
      and k.conparentid = 0
    union all select format('index %s.%I', x.relnamespace::regnamespace, x.relname), pgquorum.index_fingerprint(x.oid)
    from relation r join pg_index i on i.indrelid = r.oid join pg_class x on x.oid = i.indexrelid
    where (i.indisvalid or x.oid in (select b.index from pgquorum.index_build b))
      and x.oid not in (select l.index from pgquorum.leftover_index l)
    union all select format('clustering of %s on %s', r.name, i.indexrelid::regclass), ''
    from relation r join pg_index i on i.indrelid = r.oid and i.indisclustered
    where r.relnamespace in (table replicated)
    union all select format('trigger %I on %s', g.tgname, r.name),
      concat(pg_get_triggerdef(g.oid, true), g.tgenabled)
    from relation r join pg_trigger g on g.tgrelid = r.oid and ${isUsersTriggerSql}
    union all select format('policy %I on %s', p.polname, r.name), concat_ws(' ', p.polcmd, p.polpermissive,
      p.polroles::regrole[], pg_get_expr(p.polqual, r.oid, true), pg_get_expr(p.polwithcheck, r.oid, true))
    from relation r join pg_policy p on p.polrelid = r.oid
    union all select 'function ' || f.oid::regprocedure, concat_ws(' ', f.prosrc, f.prorettype::regtype, f.prosecdef)
    from pg_proc f where f.pronamespace in (table replicated) and ${notOfExtension('pg_proc', 'f.oid')}
    union all select 'type ' || t.oid::regtype, concat_ws(' ', t.typtype, format_type(t.typbasetype, t.typtypmod),
      array(select e.enumlabel from pg_enum e where e.enumtypid = t.oid order by e.enumsortorder))
    from pg_type t where t.typnamespace in (table replicated) and ${notOfExtension('pg_type', 't.oid')}
    union all select format('cast from %s to %s', k.castsource::regtype, k.casttarget::regtype),
      concat_ws(' ', k.castfunc::regprocedure, k.castcontext, k.castmethod)
    from pg_cast k where k.oid >= 16384 and ${notOfExtension('pg_cast', 'k.oid')} and exists (select from pg_type t
      where t.oid in (k.castsource, k.casttarget) and t.typnamespace in (table replicated))
    union all select 'setting ' || s.name, s.value from (${settingsSql}) s where exists (table replicated))
  select ${schemaNumberSql}::float8 as number, current_setting('server_version_num')::integer / 10000 as major,
    coalesce(json_object_agg(o.name, left(md5(${comparableSql('o.definition')}), 8)), '{}') as objects
  from object o`;

/**
 * Returns undefined if a schema change was committed during the read. One transaction does not prevent that, because
 * Postgres prints definitions from the newest catalog, whatever the snapshot is.
 */
export async function readNodeSchema(pool: pg.Pool): Promise<NodeSchema | undefined> {
  const results = (await pool.query(
    `set local lock_timeout = 50; set local jit = off; set local search_path = pg_catalog; set local timezone = 'UTC';
    set local datestyle = 'ISO, YMD'; set local intervalstyle = postgres;
    ${objectsSql}; select ${schemaNumberSql}::float8 as number`,
  )) as unknown as pg.QueryResult<NodeSchema>[];
  const [found, after] = results.slice(-2).map(({ rows }) => rows[0]!);
  return found!.number === after!.number ? found : undefined;
}
