/**
 * Lists the local tables of attached schemas, each with the reason why it is not a collection. A schema counts as
 * attached while its changes are replicated, or one of its collections has `withSchema` in its definition. Pure.
 */
import { schemaChangesSetting, type Topology } from '../../topology/index.ts';
import { msSql } from '../../postgres/expressions.ts';
import type { TableName } from '../../postgres/identifier.ts';
import type { LocalReason } from './local-reasons.ts';

/** A setting in the topology: the tables that are declared local. The view pgquorum.local_table reads it too. */
export const localTablesSetting = 'local-tables';

export const declaredLocal = ({ settings }: Pick<Topology, 'settings'>): readonly TableName[] =>
  (settings.get(localTablesSetting)?.value as TableName[] | undefined) ?? [];

export interface ListedTable extends TableName {
  /** `schema.table`, quoted where SQL needs it. */
  readonly table: string;
  /** Why the table is local, if it is not a collection. */
  readonly reason: LocalReason;
}

/** SQL: a row of `ListedTable` for each table of the schemas in this array. Partitions count as their parent. */
export const listedTablesSql = (schemas: string): string => `select n.nspname as schema, r.relname as name,
    r.oid as relation, r.xmin as version,
    format('%I.%I', n.nspname, r.relname) as "table",
    case when exists (select from pg_depend d where d.classid = 'pg_class'::regclass and d.objid = r.oid
        and d.deptype = 'e') then 'extension'
      when r.relkind = 'm' then 'materialized' when r.relkind = 'f' then 'foreign'
      when r.relpersistence = 'u' then 'unlogged'
      when not exists (select from pg_index i where i.indrelid = r.oid and i.indisprimary) then 'no_key'
      else 'not_attached' end as reason
  from pg_namespace n join pg_class r on r.relnamespace = n.oid
  where n.nspname = any (${schemas}) and r.relkind in ('r', 'p', 'm', 'f') and not r.relispartition`;

/**
 * SQL: an array with the names of the attached schemas, and of all schemas that were created after the first schema was
 * attached.
 */
const attachedSchemasSql = `array(with attached as (
    select c.table_schema::name as name, v.oid from pgquorum.collection c
    join pg_class v on v.relnamespace = 'pgquorum'::regnamespace and v.relname = ('version_' || c.name)::name
    where c.definition -> 'attached' ->> 'withSchema' = 'true')
  select a.name from attached a union select s.nspname from pg_namespace s
  where s.oid > (select min(a.oid) from attached a) and s.nspname !~ '^(pg_|pgquorum(_ddl)?$)'
  union select s.nspname from pgquorum.topology_part p, pg_namespace s where p.kind = 'settings'
    and p.name = '${schemaChangesSetting}' and p.value::jsonb #> '{value,schemas}' ? s.nspname::text)`;

/** SQL: the tables in `attachedSchemasSql` that are not collections, as one JSON value. */
export const localTablesSql = `(select coalesce(json_agg(json_build_object('schema', t.schema, 'name', t.name,
    'table', t."table", 'reason', t.reason, 'isDeclared', l.is_declared is true, 'filledSinceMs', ${msSql('f.since')},
    'outdatedSinceMs', ${msSql('o.since')})), '[]')
  from (${listedTablesSql(attachedSchemasSql)}) t
  left join pgquorum.local_table l on l.relation = t.relation
  left join pgquorum.filled_table f on f.relation = t.relation
  left join pgquorum.outdated_view o on o.relation = t.relation and o.version = t.version
  where not exists (select from pgquorum.collection c where c.table_schema = t.schema and c.table_name = t.name))`;

/** One node answers `localTablesSql` with these facts for each table. */
export interface LocalTableFacts extends ListedTable {
  readonly isDeclared: boolean;
  /** Set if housekeeping has found rows. */
  readonly filledSinceMs: number | null;
  /** Set for a materialized view that was not refreshed since the node last took over as the writer. */
  readonly outdatedSinceMs: number | null;
}

export interface LocalTable extends Pick<LocalTableFacts, 'table' | 'reason' | 'isDeclared'> {
  /** The nodes that have the table, among those that answer. */
  readonly nodes: readonly string[];
}

/** Merges what each node has answered to `localTablesSql`. */
export function localTablesOf(
  nodes: readonly { readonly name: string; readonly local: readonly LocalTableFacts[] }[],
): LocalTable[] {
  const all = nodes.flatMap(({ name, local }) => local.map((table) => ({ ...table, node: name })));
  return [...Map.groupBy(all, ({ table }) => table)]
    .map(([table, found]) => ({
      table,
      reason: found[0]!.reason,
      isDeclared: found.some(({ isDeclared }) => isDeclared),
      nodes: found.map(({ node }) => node),
    }))
    .toSorted((a, b) => (a.table < b.table ? -1 : 1));
}
