-- Describes a table or an index, for the checks and for the comparison between nodes. These functions only read.

create function pgquorum.comparable(definition text) returns text
  language sql immutable
  return regexp_replace(definition, e'(::character varying(?:\\(\\d+\\))?)::text\\M|(\\])::text\\[\\]', e'\\1\\2', 'g');
comment on function pgquorum.comparable(text) is
  'A pretty definition without what pg_dump changes (libs/core/src/postgres/expressions.ts).';

create function pgquorum.index_fingerprint(of_index regclass) returns text
  language sql stable set search_path = pg_catalog, pg_temp set timezone = 'UTC' set datestyle = 'ISO, YMD'
  set intervalstyle = postgres set extra_float_digits = 1 set bytea_output = hex set quote_all_identifiers = off
  set standard_conforming_strings = on as $$
  select md5(i.indisunique || pgquorum.comparable(substring(pg_get_indexdef(i.indexrelid, 0, true) from ' ON .*')))
  from pg_index i where i.indexrelid = of_index
$$;
comment on function pgquorum.index_fingerprint(regclass) is 'A hash of the definition of an index, without its name.';

create function pgquorum.describe_index(of_index oid) returns jsonb
  language sql stable set search_path = pg_catalog, pg_temp as $$
  select jsonb_build_object('schema', n.nspname, 'name', r.relname, 'table', t.relname,
    'fingerprint', pgquorum.index_fingerprint(r.oid), 'needsTransaction', (i.indpred::text !~ '[{]VAR ') is true
    or exists (
      select from regexp_matches(concat(i.indexprs, i.indpred), ':consttype ([0-9]+)', 'g') m (id)
      join pg_type c on c.oid = m.id[1]::oid join pg_type e on e.oid in (c.oid, c.typelem)
      where e.typtype not in ('b', 'e') and e.typnamespace <> 'pg_catalog'::regnamespace))
  from pg_index i join pg_class r on r.oid = i.indexrelid join pg_class t on t.oid = i.indrelid
  join pg_namespace n on n.oid = r.relnamespace where i.indexrelid = of_index
$$;
comment on function pgquorum.describe_index(oid) is
  'See NewIndex in libs/core/src/replication/apply/schema/indexes.pg.ts.';

-- It is strict, because callers pass each table of the history, and most of these may be dropped.
create function pgquorum.table_fingerprint(of_table regclass) returns text
  language sql stable strict set search_path = pg_catalog, pg_temp set timezone = 'UTC' set datestyle = 'ISO, YMD'
  set intervalstyle = postgres set extra_float_digits = 1 set bytea_output = hex set quote_all_identifiers = off
  set standard_conforming_strings = on as $$
  select md5(string_agg(c.part, e'\n' order by c.part collate "C")) from (
    select concat_ws(' ', quote_ident(a.attname), format_type(a.atttypid, a.atttypmod), a.attnotnull, a.attidentity,
      a.attgenerated, nullif(a.attcollation, 0)::regcollation, pg_get_expr(f.adbin, f.adrelid, true))
    from pg_attribute a left join pg_attrdef f on f.adrelid = a.attrelid and f.adnum = a.attnum
    where a.attrelid = of_table and a.attnum > 0 and not a.attisdropped
    union all select k.conname || ' ' || pg_get_constraintdef(k.oid, true) from pg_constraint k
    where k.conrelid = of_table and k.contype in ('p', 'u', 'x', 'c', 'f')
    union all select r.relname || ' ' || pgquorum.index_fingerprint(r.oid)
    from pg_index i join pg_class r on r.oid = i.indexrelid
    where i.indrelid = of_table and i.indisunique and r.oid not in (select l.index from pgquorum.leftover_index l)
      and (i.indisvalid or r.oid in (select b.index from pgquorum.index_build b))
    union all select pg_get_partkeydef(of_table)
    union all select pg_get_expr(r.relpartbound, r.oid) from pg_class r where r.oid = of_table
  ) p (part), pgquorum.comparable(p.part) c (part)
$$;
comment on function pgquorum.table_fingerprint(regclass) is
  'A hash of the columns, constraints and unique indexes of a table. Null if there is no such table.';

create function pgquorum.key_of(of_table oid) returns jsonb
  language sql stable set search_path = pg_catalog, pg_temp as $$
  select jsonb_agg(jsonb_strip_nulls(jsonb_build_object('name', a.attname,
    'type', format_type(pgquorum.key_type(pgquorum.base_type(a.atttypid)), -1),
    'collation', (select format('%s.%I', l.collnamespace::regnamespace, l.collname) from pg_collation l
      where l.oid = a.attcollation))) order by c.place)
  from pg_constraint k, unnest(k.conkey) with ordinality c (attnum, place), pg_attribute a
  where k.conrelid = of_table and k.contype = 'p' and a.attrelid = k.conrelid and a.attnum = c.attnum
$$;
comment on function pgquorum.key_of(oid) is 'The columns of the primary key, each with the widest type of its kind.';

create function pgquorum.template_for(key jsonb) returns pgquorum.install_template
  language sql stable set search_path = pg_catalog, pg_temp as $$
  select t from pgquorum.install_template t where t.key_types = array(
    select case when jsonb_array_length(key) = 1 and k ->> 'type' in ('bigint', 'uuid') then k ->> 'type'
      when k ->> 'type' in ('bigint', 'uuid', 'text', 'bpchar', 'boolean', 'date', 'bytea', 'numeric', 'inet',
        'real', 'double precision', 'timestamp with time zone', 'timestamp without time zone') then 'any'
      when exists (select from pg_type y where y.oid = to_regtype(k ->> 'type') and y.typtype = 'e') then 'any' else '?'
    end from jsonb_array_elements(key) k)
$$;
comment on function pgquorum.template_for(jsonb) is 'The template for a result of key_of, or null.';

create function pgquorum.why_unfit(of_table regclass) returns text
  language sql stable set search_path = pg_catalog, pg_temp as $$
  select min(found.reason) from pg_class r join pg_namespace n on n.oid = r.relnamespace
  left join pg_constraint k on k.conrelid = r.oid and k.contype = 'p', lateral (
    select case
      when r.relreplident = 'n' then 'its replica identity is nothing: leave the default'
      when k.condeferrable then 'its primary key is deferrable: leave that out'
      when not pg_has_role(r.relowner, 'usage') then 'pgquorum lacks the rights of its owner: keep the owner'
      when r.relforcerowsecurity and row_security_active(r.oid) then
        'row-level security would hide rows from pgquorum: do not force it on the owner, or give pgquorum''s role'
        ' the attribute bypassrls on every node'
      when r.relkind = 'r' and not r.relispartition
        and exists (select from pg_inherits i where r.oid in (i.inhrelid, i.inhparent)) then
        'it belongs to an inheritance tree: use plain tables'
    end
    union all select pgquorum.why_unfit_partition(p) from unnest((pgquorum.tree_of(of_table))[2:]) p
    union all select 'it ' || pgquorum.why_unfit_identity(of_table)
    union all select format('its rule %I would act again on each node: write ENABLE RULE', w.rulename)
    from pg_rewrite w where w.ev_class = r.oid and w.ev_enabled in ('A', 'R')
    union all
    select format('column %I ', a.attname) || case
      when pgquorum.is_unreadable(t.oid) then 'has a type that Postgres cannot send or receive reliably: use text'
      when pgquorum.names_large_objects(t.oid) then
        'has a type that names large objects, which are not replicated: use bytea'
      when (a.attnum = any (k.conkey)) is not true then null
      when t.typtype = 'd' and (select b.typtype = 'e' from pg_type b where b.oid = pgquorum.base_type(t.oid)) then
        'is part of the key and has a domain over an enum, whose values Postgres cannot compare: use the enum itself'
      when t.typtype = 'e' and to_regtype('pg_catalog.' || quote_ident(t.typname)) is not null then
        'is part of the key and has an enum with the name of a built-in type: give the enum another name'
      when a.attgenerated <> '' then 'is generated and part of the key: choose another key'
      when not (select l.collisdeterministic from pg_collation l where l.oid = a.attcollation) then
        'is part of the key and has a nondeterministic collation: use "C"'
      when starts_with(a.attname, '__') then
        'is part of the key and begins with "__", like the columns that pgquorum uses next to it: choose another name'
    end from pg_attribute a join pg_type t on t.oid = a.atttypid
    where a.attrelid = r.oid and a.attnum > 0 and not a.attisdropped
  ) found (reason) where r.oid = of_table
$$;
comment on function pgquorum.why_unfit(regclass) is
  'Why a table cannot be replicated, and how to fix it. Null if it can be replicated.';

create function pgquorum.definition_for(of_table oid, definition jsonb) returns jsonb
  language plpgsql stable set search_path = pg_catalog, pg_temp as $$
declare
  embedding record;
  metadata text;
  hnsw record;
begin
  select a.attname::text as name, a.attnum, t.typname::text as type, greatest(a.atttypmod, 0) as dimension
    into embedding from pg_attribute a join pg_type t on t.oid = a.atttypid
    where a.attrelid = of_table and a.attnum > 0 and a.attgenerated = '' and (
      t.typname in ('vector', 'halfvec', 'sparsevec')
      or t.typname = 'bit' and a.attname = definition #>> '{attached,embedding}')
    order by a.attname is distinct from definition #>> '{attached,embedding}', a.attnum limit 1;
  select coalesce(min(a.attname) filter (where a.attname = definition #>> '{attached,metadata}'),
      min(a.attname) filter (where a.attname = 'metadata'), case when count(*) = 1 then min(a.attname) end)
    into metadata from pg_attribute a
    where a.attrelid = of_table and a.attnum > 0 and a.attgenerated = '' and a.atttypid = 'jsonb'::regtype;
  if embedding.name is null or embedding.type <> definition ->> 'vectorType' then
    definition := definition || '{"metric": "cosine", "index": {"type": "none"}}';
  end if;
  select replace(substring(o.opcname from '_([^_]+)_ops$'), 'ip', 'inner-product') as metric, r.reloptions::text
    into hnsw from pg_index i join pg_class r on r.oid = i.indexrelid join pg_opclass o on o.oid = i.indclass[0]
    join pg_am m on m.oid = r.relam
    where i.indrelid = of_table and i.indkey[0] = embedding.attnum and i.indpred is null and m.amname = 'hnsw'
    order by r.relname limit 1;
  if found and definition #>> '{index,type}' = 'none' then
    definition := definition || jsonb_build_object('metric', hnsw.metric, 'index', jsonb_build_object('type', 'hnsw',
      'm', coalesce(substring(hnsw.reloptions from '[{,]m=([0-9]+)')::integer, 16),
      'efConstruction', coalesce(substring(hnsw.reloptions from 'ef_construction=([0-9]+)')::integer, 64)));
  end if;
  return definition || jsonb_build_object('dimension', coalesce(embedding.dimension, 0),
    'vectorType', coalesce(embedding.type, 'vector'),
    'attached', definition -> 'attached' || jsonb_build_object('embedding', embedding.name, 'metadata', metadata));
end
$$;
comment on function pgquorum.definition_for(oid, jsonb) is
  'The definition of a collection, with the columns for embeddings and metadata that its table has now.';

create function pgquorum.has_made_values(of_table oid, attnum integer) returns boolean
  language sql stable set search_path = pg_catalog, pg_temp as $$
  select a.attgenerated = '' and (a.attidentity <> '' or d.tree ~ 'SQLVALUEFUNCTION|COERCEVIAIO' or exists (
    select from regexp_matches(d.tree, ':(?:op)?funcid ([0-9]+)', 'g') m (id) join pg_proc p on p.oid = m.id[1]::oid
    -- Postgres does not check that a function of the application, or a default of its arguments, is immutable.
    where p.provolatile <> 'i' or p.oid >= 16384 and p.probin is null)) is true
  from pg_attribute a join pg_type t on t.oid = a.atttypid, lateral (select coalesce(
    (select f.adbin from pg_attrdef f where f.adrelid = a.attrelid and f.adnum = a.attnum), t.typdefaultbin
  )::text) d (tree)
  where a.attrelid = of_table and a.attnum = has_made_values.attnum
$$;
comment on function pgquorum.has_made_values(oid, integer) is
  'Whether the default of a column may give another value on another node.';

create function pgquorum.has_rows(of_table regclass) returns boolean
  language plpgsql set search_path = pg_catalog, pg_temp as $$
declare
  has boolean;
begin
  execute format('select exists (select from %s)', of_table) into has;
  return has;
end
$$;
comment on function pgquorum.has_rows(regclass) is 'Whether a table has a row on this node.';

create function pgquorum.is_replicated(of_table oid) returns boolean
  language sql stable set search_path = pg_catalog, pg_temp as $$
  select exists (select from pgquorum.collection c where c.relation = coalesce(pg_partition_root(of_table), of_table))
$$;
comment on function pgquorum.is_replicated(oid) is 'Whether a table is a collection, or a partition of one.';

revoke execute on function pgquorum.has_rows from public;
