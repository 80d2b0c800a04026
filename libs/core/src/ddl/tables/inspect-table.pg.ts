/**
 * Reads the description of a table from the catalog of a node. It is a single statement, so that all parts are from the
 * same moment.
 */
import type pg from 'pg';
import { comparableSql } from '../../postgres/expressions.ts';
import { quoteName, quoteTable, type TableName } from '../../postgres/identifier.ts';
import { mayBeReplica, mayRun, trials } from '../../postgres/rights.pg.ts';
import type { ExistingColumn, ExistingTable, NodeTable } from './existing-table.ts';
import { isUsersTriggerSql } from '../../tables/guard-trigger.ts';
import { columnNameSql, columnsFrom, declaredFacts } from '../../postgres/columns.pg.ts';

const collections = 'pgquorum.collection';
/** Stands in for pgquorum.collection on a database that is not a node yet. */
const noCollections =
  '(select null::text as name, null::text as table_schema, null::text as table_name where false)';

const sequenceSql = `(select jsonb_build_object('schema', sn.nspname, 'name', sc.relname, 'tie',
  case found.tie when 'i' then 'identity' when 'a' then 'owned' else 'used' end,
    'type', format_type(s.seqtypid, null), 'increment', s.seqincrement::text, 'start', s.seqstart::text, 'min',
    s.seqmin::text, 'max', s.seqmax::text, 'cache', s.seqcache::text, 'cycle', s.seqcycle, 'position', null)
  from (
    select d.objid as oid, d.deptype as tie from pg_depend d where d.classid = 'pg_class'::regclass
    and d.refclassid = 'pg_class'::regclass and d.refobjid = a.relation and d.refobjsubid = a.number
    and d.deptype in ('a', 'i')
    union all
    select d.refobjid, 'n' from pg_attrdef f join pg_depend d on d.classid = 'pg_attrdef'::regclass and d.objid = f.oid
    and d.refclassid = 'pg_class'::regclass where f.adrelid = a.relation and f.adnum = a.number
  ) found join pg_sequence s on s.seqrelid = found.oid join pg_class sc on sc.oid = s.seqrelid
  join pg_namespace sn on sn.oid = sc.relnamespace
  order by found.tie = 'n' limit 1)`;

const columnsSql = `(select coalesce(jsonb_agg(
    (to_jsonb(a) - 'relation') || jsonb_build_object('sequence', ${sequenceSql}) order by a.number), '[]')
  from ${columnsFrom(...declaredFacts)} a where a.relation = r.oid)`;

const foreignKeysSql = (side: 'conrelid' | 'confrelid'): string =>
  `(select coalesce(jsonb_agg(jsonb_build_object('name', k.conname, 'from',
    jsonb_build_object('schema', kn.nspname, 'name', kc.relname), 'to',
    jsonb_build_object('schema', tn.nspname, 'name', tc.relname),
     'definition', pg_get_constraintdef(k.oid), 'acts', k.confdeltype in ('c', 'n', 'd')
     or k.confupdtype in ('c', 'n', 'd'),
     'bothReplicated', k.conrelid = k.confrelid
     or exists (select from ${collections} c
     where (c.table_schema, c.table_name) =
     (${side === 'conrelid' ? 'tn.nspname, tc.relname' : 'kn.nspname, kc.relname'}))) order by k.conname), '[]')
   from pg_constraint k join pg_class kc on kc.oid = k.conrelid join pg_namespace kn on kn.oid = kc.relnamespace
   join pg_class tc on tc.oid = k.confrelid join pg_namespace tn on tn.oid = tc.relnamespace
   where k.contype = 'f' and k.conparentid = 0 and k.${side} = r.oid)`;

/** SQL: the table with its partitions. Uses no function of pgquorum, because the database may not be a node yet. */
const treeSql = `(with recursive tree (oid, level) as (select r.oid, 0
  union all select i.inhrelid, t.level + 1 from tree t join pg_inherits i on i.inhparent = t.oid
  where r.relkind = 'p') select * from tree)`;
const inTree = (relation: string): string => `${relation} = any (array(select t.oid from ${treeSql} t))`;

const partitionsSql = `(select coalesce(jsonb_agg(jsonb_build_object('schema', pn.nspname, 'name', p.relname,
    'bound', pg_get_expr(p.relpartbound, p.oid), 'persistence', p.relpersistence,
    'replicaIdentity', p.relreplident,
    'hidesRows', pg_has_role(p.relowner, 'usage') and row_security_active(p.oid),
    'hasOtherOwner', p.relowner <> r.relowner and not pg_has_role(p.relowner, 'usage')
  ) order by t.level, p.relname), '[]')
  from ${treeSql} t join pg_class p on p.oid = t.oid join pg_namespace pn on pn.oid = p.relnamespace
  where t.level > 0)`;

const rightsSql = `(select jsonb_agg(jsonb_build_object('object', o.object, 'schema', o.schema,
    'owner', nullif(pg_get_userbyid(o.owner), current_user),
    'grants', array(select format('grant %s on %s to %s%s', string_agg(x.privilege_type || l.columns, ', '), o.object,
        coalesce(nullif(x.grantee, 0)::regrole::text, 'public'), case when x.is_grantable then ' with grant option' end)
      from (select '', o.acl union all
        select format(' (%I)', a.name), a.acl from ${columnsFrom('acl')} a where a.relation = o.oid
      ) l (columns, acl), aclexplode(l.acl) x
      where x.grantee <> o.owner group by x.grantee, x.is_grantable order by x.grantee)) order by o.place, o.oid)
  from (select 0, null::oid, format('schema %I', n.nspname), null::name, n.nspowner, n.nspacl
    union all select case c.relkind when 'S' then 2 else 1 end, c.oid,
      case c.relkind when 'S' then 'sequence ' else 'table ' end || c.oid::regclass, cn.nspname, c.relowner, c.relacl
    from pg_class c join pg_namespace cn on cn.oid = c.relnamespace
    where c.relkind in ('r', 'p', 'S') and c.oid = any (array(select t.oid from ${treeSql} t
      union all select d.objid from pg_depend d where d.classid = 'pg_class'::regclass
        and d.refclassid = 'pg_class'::regclass and d.refobjid = r.oid and d.deptype in ('a', 'i')))
  ) o (place, oid, object, schema, owner, acl))`;

/**
 * Parameters:
 * - $1: the schema.
 * - $2: the table.
 * - $3: which triggers and rules act when replication writes, as in pg_trigger.tgenabled. 'R' if pgquorum may set
 *   session_replication_role to `replica`, otherwise 'O'.
 */
const tableSql = `select jsonb_build_object(
  'schema', n.nspname, 'name', r.relname, 'kind', r.relkind, 'persistence', r.relpersistence, 'owner',
  pg_get_userbyid(r.relowner),
  'isPartition', r.relispartition, 'isInherited',
  exists (select from pg_inherits i where i.inhrelid = r.oid or i.inhparent = r.oid), 'replicaIdentity', r.relreplident,
  'identityIndex', (select array(select ${columnNameSql('r.oid', 'i.indkey[at]')}
    from generate_series(0, i.indnkeyatts - 1) at) from pg_index i where i.indrelid = r.oid and i.indisreplident),
  'partitionKey', pg_get_partkeydef(r.oid), 'partitions', ${partitionsSql},
  'partitionColumns', array(select distinct ${columnNameSql('p.partrelid', 'c.num')}
    from pg_partitioned_table p cross join unnest(p.partattrs) c(num) where ${inTree('p.partrelid')} order by 1),
  'hidesRows', r.relrowsecurity and row_security_active(r.oid), 'rules',
  (select count(*) from pg_rewrite w where w.ev_class = r.oid and w.rulename <> '_RETURN'),
  'activeRules', array(select w.rulename from pg_rewrite w where w.ev_class = r.oid and w.rulename <> '_RETURN'
  and w.ev_enabled in ('A', $3) order by 1),
  'rowsEstimated', r.reltuples, 'columns', ${columnsSql},
  'key', (select jsonb_build_object('name', k.conname, 'deferrable', k.condeferrable, 'definition',
  pg_get_constraintdef(k.oid),
      'columns', (select jsonb_agg(${columnNameSql('k.conrelid', 'c.num')} order by c.ord)
      from unnest(k.conkey) with ordinality c(num, ord))) from pg_constraint k
      where k.conrelid = r.oid and k.contype = 'p'),
  'uniques', (select coalesce(jsonb_agg(jsonb_build_object('name', ic.relname, 'definition',
  coalesce(pg_get_constraintdef(k.oid), pg_get_indexdef(i.indexrelid))) order by ic.relname), '[]')
    from pg_index i join pg_class ic on ic.oid = i.indexrelid left join pg_constraint k on k.conindid = i.indexrelid
    and k.contype in ('u', 'x') where ${inTree('i.indrelid')} and not ic.relispartition and not i.indisprimary
    and (i.indisunique or i.indisexclusion)),
  'uniqueColumns', (select coalesce(jsonb_agg((select jsonb_agg(${columnNameSql('i.indrelid', 'c.num')} order by c.ord)
      from unnest(i.indkey) with ordinality c(num, ord) where c.ord <= i.indnkeyatts)
      order by i.indnkeyatts, ic.relname), '[]')
    from pg_index i join pg_class ic on ic.oid = i.indexrelid where i.indrelid = r.oid and i.indisunique
    and i.indisvalid and i.indimmediate and i.indpred is null and i.indexprs is null),
  'constraints', (select
  coalesce(jsonb_agg(jsonb_build_object('name', k.conname, 'definition', pg_get_constraintdef(k.oid),
  'comparable', ${comparableSql('pg_get_constraintdef(k.oid, true)')}) order by k.oid),
  '[]') from pg_constraint k where k.conrelid = r.oid and k.contype in ('u', 'x', 'c')),
  'indexes', (select coalesce(jsonb_agg(jsonb_build_object('name', ic.relname, 'definition',
  pg_get_indexdef(i.indexrelid), 'method', m.amname) order by i.indexrelid), '[]')
    from pg_index i join pg_class ic on ic.oid = i.indexrelid join pg_am m on m.oid = ic.relam where i.indrelid = r.oid
    and i.indisvalid and not exists (select from pg_constraint k where k.conindid = i.indexrelid
    and k.conrelid = r.oid)),
  'foreignKeys', ${foreignKeysSql('conrelid')}, 'referencedBy', ${foreignKeysSql('confrelid')},
  'triggers', (select coalesce(jsonb_agg(g.tgname order by g.tgname), '[]') from pg_trigger g
  where ${inTree('g.tgrelid')} and g.tgparentid = 0 and ${isUsersTriggerSql} and g.tgenabled in ('A', $3)),
  'triggersAll', (select count(*) from pg_trigger g where g.tgrelid = r.oid and ${isUsersTriggerSql}),
  'subscriptions', (select coalesce(jsonb_agg(b.subname order by b.subname), '[]') from pg_subscription_rel s
  join pg_subscription b on b.oid = s.srsubid where s.srrelid = r.oid),
  'collection', (select c.name from ${collections} c where c.table_schema = n.nspname and c.table_name = r.relname),
  'comment', obj_description(r.oid, 'pg_class'), 'options', coalesce(to_jsonb(r.reloptions), '[]'),
  'rights', ${rightsSql}
) as found from pg_class r join pg_namespace n on n.oid = r.relnamespace where n.nspname = $1 and r.relname = $2`;

/**
 * Must run in a transaction, because it sets the search path for that transaction. With this path all returned names
 * are qualified.
 */
export async function inspectTable(client: pg.Client, node: string, name: TableName): Promise<NodeTable> {
  // The planner overestimates the cost of this statement, and JIT compilation would take longer than running it.
  const results: unknown = await client.query(
    `set local search_path = pg_catalog; set local jit = off;
     select current_user::text as role, to_regclass('pgquorum.collection') is not null as "isInitialized"`,
  );
  const { role, isInitialized } = (results as pg.QueryResult<{ role: string; isInitialized: boolean }>[])[2]!
    .rows[0]!;
  const replica = await mayBeReplica(client);
  const sql = isInitialized ? tableSql : tableSql.replaceAll(collections, noCollections);
  const found = await client.query<{ found: Omit<ExistingTable, 'hasRows' | 'isOwned'> }>(sql, [
    name.schema,
    name.name,
    replica ? 'R' : 'O',
  ]);
  const read = found.rows[0]?.found;
  const table = read && {
    ...read,
    isOwned: read.owner === role || (await mayRun(client, trials.ownRelation(quoteTable(read)))),
  };
  return {
    node,
    role,
    replicaRole: replica,
    table:
      table === undefined
        ? null
        : {
            ...table,
            hasRows: await hasRows(client, table),
            columns: await withPositions(client, table),
          },
  };
}

/**
 * Adds the positions of the sequences. Each sequence is queried directly, because no catalog function shows the
 * position of a sequence that was just set.
 */
async function withPositions(
  client: pg.Client,
  table: Omit<ExistingTable, 'hasRows'>,
): Promise<ExistingColumn[]> {
  const columns: ExistingColumn[] = [];
  for (const column of table.columns) {
    const { sequence } = column;
    if (sequence === null || !table.isOwned) {
      columns.push(column);
      continue;
    }
    const at = await client.query<{ position: string }>(
      `select last_value::text as position from ${quoteTable(sequence)}`,
    );
    columns.push({ ...column, sequence: { ...sequence, position: at.rows[0]!.position } });
  }
  return columns;
}

/**
 * Whether the table has rows. Returns false if the role does not own the table, or may not read it; attach refuses such
 * a table anyway. Querying the table of another owner would be unsafe: even planning runs functions of the table's
 * owner, such as those in an index, with the rights of the reader.
 */
async function hasRows(client: pg.Client, table: Omit<ExistingTable, 'hasRows'>): Promise<boolean> {
  if (!['r', 'p'].includes(table.kind) || !table.isOwned) return false;
  if (!(await mayRun(client, `select from ${quoteTable(table)} limit 0`))) return false;
  const rows = await client.query(`select from ${quoteTable(table)} limit 1`);
  return rows.rows.length > 0;
}

/** Returns those of the types and tables that the node does not have. */
export async function missingHere(
  client: pg.Client,
  wanted: { readonly types: readonly string[]; readonly tables: readonly TableName[] },
): Promise<string[]> {
  const types = await client.query<{ name: string }>(
    'select t as name from unnest($1::text[]) t where to_regtype(t) is null',
    [wanted.types],
  );
  const tables = await client.query<{ name: string }>(
    'select t as name from unnest($1::text[]) t where to_regclass(t) is null',
    [wanted.tables.map((table) => `${quoteName(table.schema)}.${quoteName(table.name)}`)],
  );
  return [
    ...types.rows.map(({ name }) => `type ${name}`),
    ...tables.rows.map(({ name }) => `relation ${name}`),
  ];
}
