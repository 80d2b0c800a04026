/**
 * SQL that describes the objects and rows of a node, so that nodes can be compared. It reads the catalog directly,
 * because pg_dump is too slow to run before each `drop`, and pgquorum's own comparison is what is being judged. Pure.
 */

/**
 * For each catalog, what describes its row `o` beside the name. It must have no OID of a user's object. The index
 * that `cluster … using` remembers is left out: it stays on its node, and health reports it (schemas/law.test.ts).
 */
const details: Readonly<Record<string, string>> = {
  pg_class: `o.relkind, o.relpersistence, o.relowner::regrole, o.relacl, o.reloptions, o.relrowsecurity,
    o.relforcerowsecurity, o.relreplident, o.reloftype::regtype, pg_get_expr(o.relpartbound, o.oid),
    pg_get_partkeydef(o.oid), pg_get_indexdef(o.oid),
    (select (i.indisvalid, i.indisreplident) from pg_index i where i.indexrelid = o.oid),
    (select (s.seqtypid::regtype, s.seqcycle, s.seqcache) from pg_sequence s where s.seqrelid = o.oid),
    array(select h.inhparent::regclass from pg_inherits h where h.inhrelid = o.oid order by h.inhseqno),
    array(select concat_ws(' ', a.attname, format_type(a.atttypid, a.atttypmod), a.attcollation::regcollation,
        a.attnotnull, a.attidentity, a.attgenerated, a.attstorage, a.attcompression, a.attstattarget, a.attacl,
        a.attoptions, col_description(o.oid, a.attnum))
      from pg_attribute a where a.attrelid = o.oid and a.attnum > 0 and not a.attisdropped order by a.attnum)`,
  pg_attrdef: 'pg_get_expr(o.adbin, o.adrelid)',
  pg_constraint: 'pg_get_constraintdef(o.oid)',
  pg_trigger: 'pg_get_triggerdef(o.oid), o.tgenabled',
  pg_rewrite: 'pg_get_ruledef(o.oid), o.ev_enabled',
  pg_policy: `o.polcmd, o.polpermissive, o.polroles::regrole[], pg_get_expr(o.polqual, o.polrelid),
    pg_get_expr(o.polwithcheck, o.polrelid)`,
  pg_proc: `o.proacl, case when o.prokind <> 'a' then pg_get_functiondef(o.oid) end,
    (select (g.aggtransfn, g.aggfinalfn, g.agginitval) from pg_aggregate g where g.aggfnoid = o.oid)`,
  pg_type: `o.typtype, o.typacl, o.typnotnull, pg_get_expr(o.typdefaultbin, 0), format_type(o.typbasetype, o.typtypmod),
    array(select e.enumlabel from pg_enum e where e.enumtypid = o.oid order by e.enumsortorder)`,
  pg_namespace: 'o.nspowner::regrole, o.nspacl',
  pg_cast: 'o.castfunc::regprocedure, o.castcontext, o.castmethod',
  pg_operator: 'o.oprcode, o.oprcom::regoperator, o.oprnegate::regoperator, o.oprrest, o.oprjoin',
  pg_collation: 'o.collprovider, o.collisdeterministic, o.collcollate, o.colllocale',
  pg_conversion: 'o.conproc, o.condefault',
  pg_statistic_ext: 'pg_get_statisticsobjdef(o.oid), o.stxstattarget',
  pg_ts_dict: 'o.dictinitoption',
  pg_ts_config: `array(select (m.maptokentype, m.mapdict::regdictionary)::text from pg_ts_config_map m
    where m.mapcfg = o.oid order by m.maptokentype, m.mapseqno)`,
  pg_extension: 'o.extversion',
  pg_default_acl: 'o.defaclacl',
  pg_publication: 'o.pubinsert, o.pubupdate, o.pubdelete, o.pubtruncate, o.pubviaroot',
  pg_publication_rel: 'pg_get_expr(o.prqual, o.prrelid)',
  pg_transform: 'o.trffromsql, o.trftosql',
};

const conditions: Readonly<Record<string, string>> = {
  // A failed `create index concurrently` leaves an invalid index on its node, which health reports.
  pg_class: `not exists (select from pg_index i where i.indexrelid = o.oid and not i.indisvalid and o.relkind = 'i')`,
  // The triggers of a foreign key have OIDs in their names. The constraint stands for them.
  pg_trigger: 'not o.tgisinternal',
  pg_type: `o.typrelid = 0 and o.typcategory <> 'A' or o.typtype = 'd'`,
};

const objectsIn = ([catalog, detail]: [string, string]): string =>
  `select i.type || ' ' || i.identity as name, concat_ws(' ', ${detail},
     (select d.description from pg_description d where (d.objoid, d.classoid, d.objsubid) = (o.oid, o.tableoid, 0)))
     as definition
   from ${catalog} o, pg_identify_object(o.tableoid, o.oid, 0) i
   where (o.oid > $1 ${catalog === 'pg_namespace' ? `or o.nspname = 'public'` : ''})
     and (${conditions[catalog] ?? 'true'}) and i.identity !~ 'pgquorum|\\mpg_(temp|toast)'`;

export interface Described {
  readonly name: string;
  readonly definition: string;
}

/** The objects that were made after the OID $1, without temporary ones and those of pgquorum. */
export const objectsSql = Object.entries(details).map(objectsIn).join('\nunion all\n');

export interface Table {
  readonly name: string;
  /** The unqualified names of the table and of the tables that it is a partition of. */
  readonly words: readonly string[];
  /** The qualified name of the root of its partitions, as health gives it. */
  readonly root: string;
  readonly isReplicated: boolean;
  /** A query for its name and a digest of its rows. */
  readonly digestSql: string;
}

/** The tables and materialized views that have ever had rows. Computing a virtual column may fail. */
export const tablesSql = `select r.oid::regclass::text as name, root::text,
    array(select t.relname::text from pg_class t
      where t.oid = any (r.oid || array(select pg_partition_ancestors(r.oid)::oid))) as words,
    exists (select from pgquorum.collection c where c.relation = root) as "isReplicated",
    format('select %L as name, count(*) || '' rows, hash '' || sum(hashtextextended(row(%s)::text, 0)) as definition
      from only %s having count(*) > 0', r.oid::regclass,
      (select string_agg(quote_ident(a.attname), ', ' order by a.attnum) from pg_attribute a
        where a.attrelid = r.oid and a.attnum > 0 and not a.attisdropped and a.attgenerated <> 'v'),
      r.oid::regclass) as "digestSql"
  from pg_class r, coalesce(pg_partition_root(r.oid), r.oid::regclass) root
  where r.oid > $1 and r.relkind in ('r', 'm') and r.relispopulated and r.relpersistence <> 't'
    and r.relnamespace::regnamespace::text !~ '^pgquorum' and pg_relation_size(r.oid) > 0`;
