-- The index async (docs/internals/vector-index.md), and searches in SQL.
--
-- Each node has its own index. An edition of it has a table of keys and codes, index_log_<number>, a function and a
-- view. The replicator makes them (libs/core/src/tables/vector-index.ts).

create sequence pgquorum.index_number as integer;
comment on sequence pgquorum.index_number is 'The numbers of the editions of vector indexes.';

create table pgquorum.index_edition (
  number integer not null,
  id uuid not null default gen_random_uuid(),
  collection text collate "C",
  relation regclass not null,
  vectors jsonb not null,
  source text collate "C" not null,
  noise double precision not null,
  measured_at bigint not null,
  state text collate "C" not null default 'filling',
  filled_to jsonb,
  rows bigint not null,
  entries bigint not null default 0,
  removed bigint not null default 0,
  marks_after xid8 not null default '0',
  writes bigint not null,
  has_plain_searches boolean not null default false,
  centre real[],
  constraint index_edition_pkey primary key (number),
  constraint index_edition_collection foreign key (collection) references pgquorum.collection (name)
    on delete set null,
  constraint index_edition_state check (state in ('filling', 'filled', 'ready'))
);
comment on table pgquorum.index_edition is
  'The editions of the indexes async of this node. The triggers of a collection write to each of its editions.';
comment on column pgquorum.index_edition.id is 'Unlike the number, it is not used again after a restore.';
comment on column pgquorum.index_edition.collection is
  'Null if the edition is retired. Its log is dropped when no older transaction can write to it.';
comment on column pgquorum.index_edition.vectors is 'The result of indexed_vectors when the edition began.';
comment on column pgquorum.index_edition.source is 'The result of index_source when the edition began.';
comment on column pgquorum.index_edition.centre is
  'A code has the signs of its vector minus this mean of the vectors. Null if the codes are whole vectors.';
comment on column pgquorum.index_edition.noise is
  'The standard deviation of an estimate, for an entry of scale 1 and a centred question of length 1.';
comment on column pgquorum.index_edition.measured_at is
  'The last number in the log when the noise was measured, plus the marks of updates that were deleted since.';
comment on column pgquorum.index_edition.state is
  'filling: older rows still lack an entry. filled: every row has one. ready: it has replaced the earlier editions.';
comment on column pgquorum.index_edition.filled_to is 'The last key that filling has reached, as texts.';
comment on column pgquorum.index_edition.rows is 'The vectors in the table at the last count.';
comment on column pgquorum.index_edition.entries is 'The entries at the last count, with the outdated ones.';
comment on column pgquorum.index_edition.removed is
  'How many outdated entries were deleted so far. Gateways read the log again when this has grown by much.';
comment on column pgquorum.index_edition.marks_after is
  'The log has the marks of all later transactions. A gateway that is further behind forgets what passes its filters.';
comment on column pgquorum.index_edition.writes is 'The result of table_activity at the last count.';
comment on column pgquorum.index_edition.has_plain_searches is
  'Applications have lately read the whole table to order it by distance. Health reports this.';

create function pgquorum.indexed_vectors(definition jsonb) returns jsonb
  language sql immutable
  return jsonb_build_object(
    'column', coalesce(definition #> '{attached,embedding}', definition -> 'embeddingColumn', '"embedding"'),
    'vectorType', definition -> 'vectorType', 'dimension', definition -> 'dimension', 'metric', definition -> 'metric');
comment on function pgquorum.indexed_vectors(jsonb) is
  'The part of a collection''s definition that an edition must have in order to serve its searches.';

create function pgquorum.wanted_vectors(definition jsonb) returns jsonb
  language sql immutable
  return pgquorum.indexed_vectors(definition) || case when definition -> 'nextEmbedder' ? 'isFilled' then
    jsonb_build_object('column', definition #> '{nextEmbedder,into}',
      'dimension', definition #> '{nextEmbedder,dimension}') else '{}' end;
comment on function pgquorum.wanted_vectors(jsonb) is
  'Like indexed_vectors, for the next edition. Before a collection switches to a new model, it names the column of'
  ' the new model.';

create function pgquorum.index_source(c pgquorum.collection) returns text
  language sql stable
  return md5(concat_ws(' ', c.relation::oid, extract(epoch from c.unversioned_at), c.partitions,
    pgquorum.wanted_vectors(c.definition), c.definition -> 'index', c.definition -> 'quantization', (
      select a.xmin::text from pg_attribute a
      where a.attrelid = c.relation and a.attname = (pgquorum.wanted_vectors(c.definition) ->> 'column')::name)));
comment on function pgquorum.index_source(pgquorum.collection) is
  'A text that changes when the index needs a new edition: its options have changed, or vectors may have changed'
  ' without a trigger.';

-- Declared immutable for the same reason as has_its_key.
create function pgquorum.has_vectors(of_table regclass, vectors jsonb) returns boolean
  language plpgsql immutable set search_path = pg_catalog, pg_temp as $$
begin
  -- The column may have a domain as its type.
  return exists (select from pg_attribute a join pg_type t on t.oid = a.atttypid
    where a.attrelid = of_table and a.attname = (vectors ->> 'column')::name
      and greatest(a.atttypmod, t.typtypmod) = (vectors ->> 'dimension')::integer
      and (vectors ->> 'vectorType')::name = case t.typtype
        when 'd' then (select b.typname from pg_type b where b.oid = pgquorum.base_type(t.oid)) else t.typname end);
end
$$;
comment on function pgquorum.has_vectors(regclass, jsonb) is
  'Whether the table has the column that indexed_vectors describes. Otherwise the index is not used.';

create function pgquorum.table_activity(c pgquorum.collection, out writes bigint, out rows bigint)
  returns setof record language sql stable
begin atomic
  -- A truncate counts no deletes. So the live rows are a part of the sum.
  select sum(pg_stat_get_tuples_inserted(t) + pg_stat_get_tuples_updated(t) + 2 * pg_stat_get_tuples_deleted(t)
      + pg_stat_get_live_tuples(t))::bigint, sum(pg_stat_get_live_tuples(t))::bigint
    from unnest(c.relation::oid || array(select p::oid from jsonb_object_keys(c.partitions) p)) t;
end;
comment on function pgquorum.table_activity(pgquorum.collection) is
  'From the statistics of a collection''s table: a number that changes with each write, and its rows. Takes no lock.';

create function pgquorum.serving_edition(of_collection text) returns setof pgquorum.index_edition
  language sql stable
begin atomic
  select g.* from pgquorum.index_edition g join pgquorum.collection c on c.name = g.collection
  where g.collection = of_collection and g.state <> 'filling'
    and g.vectors = pgquorum.indexed_vectors(c.definition) and pgquorum.has_vectors(c.relation, g.vectors)
  order by g.state = 'ready' desc limit 1;
end;
comment on function pgquorum.serving_edition(text) is 'The edition that searches read. No row if there is none.';

create view pgquorum.vector_index as
select c.name as collection,
  case when s.centre is not null then 'binary' when s.number is not null then 'none' end as quantization,
  coalesce(s.rows, a.rows) as rows,
  case when n.number is not null then least(1, n.entries::float8 / greatest(n.rows, 1)) end as build_progress,
  c.index_problem as problem
from pgquorum.collection c cross join lateral pgquorum.table_activity(c) a
left join lateral pgquorum.serving_edition(c.name) s on true
left join pgquorum.index_edition n on n.collection = c.name and n.state <> 'ready'
where c.definition #>> '{index,type}' = 'async';
comment on view pgquorum.vector_index is 'The index async of each collection that has one, on this node.';
comment on column pgquorum.vector_index.quantization is
  'What the index holds of each vector. Null while searches compare all rows, as they do in a small collection.';
comment on column pgquorum.vector_index.rows is 'About how many vectors the table has.';
comment on column pgquorum.vector_index.build_progress is 'From 0 to 1 while new codes are made, otherwise null.';

-- Searching in SQL
--
-- The arithmetic is that of the gateway (libs/features/search/codes/query-vector.ts), which explains it.
-- ---------------------------------------------------------------------------------------------------------------------

create function pgquorum.index_question(
  near real[], centre real[], metric text, noise double precision,
  out plane0 varbit, out plane1 varbit, out plane2 varbit, out plane3 varbit, out step double precision,
  out shift double precision, out weight double precision, out square double precision, out spread double precision
) language plpgsql immutable set search_path = pg_catalog, pg_temp as $$
begin
  weight := 1;
  if metric = 'inner-product' then
    select -sum(n * c), greatest(1e-6, sum(n * c) / nullif(sum(c * c), 0)) into shift, weight
      from unnest(near::float8[], centre::float8[]) v(n, c);
  end if;
  select max(abs(n - weight * c)) / 8, sum((n - weight * c) ^ 2) into step, square from unnest(near, centre) v(n, c);
  shift := coalesce(shift, square / 2);
  spread := sqrt(noise ^ 2 * square + cardinality(near) * step ^ 2 / 12);
  select string_agg((level >> 3)::text, ''), string_agg((level >> 2 & 1)::text, ''),
      string_agg((level >> 1 & 1)::text, ''), string_agg((level & 1)::text, '') into plane0, plane1, plane2, plane3
    from (select least(15, floor((n - weight * c) / nullif(step, 0))::integer + 8) as level
      from unnest(near, centre) v(n, c) offset 0) l;
end
$$;
comment on function pgquorum.index_question(real[], real[], text, double precision) is
  'Prepares a vector for the comparison with binary codes. Each plane has one of four bits of every element.';

create function pgquorum.index_cutoff(
  costs double precision[], typical double precision, smallest double precision, recall double precision
) returns double precision language sql immutable
  return (select case when typical = 0 or abs(l.last) = 'Infinity' then l.last else l.last + (
      select beyond_margin * case when beyond_margin > 0 then typical else smallest end
      from (select greatest(0, ln(2 * avg(exp(greatest(-50, 2 * (c - l.last) / typical))) / (1 - recall))) / 2 - 2
        from unnest(costs) c) z (beyond_margin)) end
    from (select costs[cardinality(costs)] as last) l);
comment on function pgquorum.index_cutoff(double precision[], double precision, double precision, double precision) is
  'The estimate up to which entries must be ranked, so that rows with these sorted costs are found with this recall.'
  ' typical and smallest are standard deviations of the estimates.';

-- Without the label, no search could use parallel workers.
create function pgquorum.key_part_text(part anyelement) returns text language sql stable parallel restricted
  set datestyle = 'ISO, YMD' set timezone = 'UTC' set bytea_output = hex set extra_float_digits = 1
  as 'select part::pg_catalog.text';
comment on function pgquorum.key_part_text(anyelement) is 'The text of a key column, whatever the session has set.';

create type pgquorum.search_plan as (
  relation regclass, rows text, vector text, type text, metric text, operator text, keys text, id text, has_key text,
  dimension integer, edition integer, entries bigint, indexed text, candidates_per_row integer
);
comment on type pgquorum.search_plan is
  'The pieces of SQL for a search in the table t. has_key compares with the text e.key. indexed is the order of an'
  ' index of pgvector, as a format for the vector and the question. All names are qualified.';

create function pgquorum.plan_search(collection text) returns pgquorum.search_plan
  language plpgsql stable security definer set search_path = pg_catalog, pg_temp as $$
declare
  c pgquorum.collection;
  vectors jsonb;
  plan pgquorum.search_plan;
begin
  select * into c from pgquorum.collection l where l.name = plan_search.collection;
  if not found then
    raise exception 'there is no collection %', left(plan_search.collection, 80) using errcode = 'PQ001';
  end if;
  if c.definition ? 'replicationFactor' then
    perform pgquorum.refuse_part(c.name, 'a search');
  end if;
  vectors := pgquorum.indexed_vectors(c.definition);
  if vectors -> 'dimension' = '0' then
    raise exception 'collection % has no vector column of a fixed dimension', c.name using errcode = '0A000';
  end if;
  plan.relation := c.relation;
  select format('%s.%I', r.relnamespace::regnamespace, r.relname) into plan.rows from pg_class r
    where r.oid = c.relation;
  if not found then
    raise exception 'the table of collection % was dropped', c.name using errcode = '42P01';
  end if;
  plan.vector := format('t.%I', vectors ->> 'column');
  plan.type := format(case vectors ->> 'vectorType' when 'bit' then 'pg_catalog.%I' else 'public.%I' end,
    vectors ->> 'vectorType');
  plan.dimension := vectors ->> 'dimension';
  plan.metric := vectors ->> 'metric';
  plan.operator := '{"cosine": "<=>", "l2": "<->", "inner-product": "<#>", "l1": "<+>", "hamming": "<~>",
    "jaccard": "<%>"}'::jsonb ->> plan.metric;
  select string_agg(format('t.%I', n.name), ', ' order by n.place),
      format('pgquorum.key_text(%s)', string_agg(format('pgquorum.key_part_text(%s)', format(
        case when t.typname = 'numeric' then 'pg_catalog.trim_scale(t.%I)'
          when t.typname in ('float4', 'float8') then 't.%I + 0::real' else 't.%I' end, n.name)),
        ', ' order by n.place)),
      string_agg(format('t.%I operator(pg_catalog.=) (%s)::%s.%I', n.name, case cardinality(c.key_columns)
          when 1 then 'e.key' else format('e.key::pg_catalog.jsonb operator(pg_catalog.->>) %s', n.place - 1) end,
        t.typnamespace::regnamespace, t.typname), ' and ')
    into plan.keys, plan.id, plan.has_key from unnest(c.key_columns) with ordinality n(name, place)
    join pg_attribute a on a.attrelid = c.relation and a.attname = n.name::name
    join pg_type t on t.oid = pgquorum.key_type(pgquorum.base_type(a.atttypid));
  -- An old snapshot may name an edition that was retired since. That lacks the caller's own rows, or is dropped.
  select s.number, s.entries into plan.edition, plan.entries from pgquorum.serving_edition(c.name) s
    where strpos(pg_get_functiondef(to_regproc(format('pgquorum.%I', 'bump_insert_' || c.name))),
      format('index_log_%s ', s.number)) > 0;
  if found then return plan; end if;
  select format(f.expression, '%1$s', plan.dimension) || ' operator(public.' || replace(f.operator, '%', '%%')
      || ') ' || format(f.expression, '%2$s', plan.dimension), f.candidates
    into plan.indexed, plan.candidates_per_row
    from pg_index i join pg_opclass o on o.oid = i.indclass[0]
    join pg_amop m on m.amopfamily = o.opcfamily and m.amoppurpose = 'o' join pg_operator p on p.oid = m.amopopr
    join (values (null, '%s', plan.operator, 1), ('halfvec', '%s::public.halfvec(%s)', plan.operator, 2),
      ('bit', 'public.binary_quantize(%s)::bit(%s)', '<~>', 20)) f(type, expression, operator, candidates)
      on p.oprname = f.operator and coalesce(o.opcname ^@ f.type, true) and (f.type is null) = (i.indexprs is null)
    where i.indrelid = c.relation and i.indisvalid and i.indpred is null and exists (
      select from pg_depend d join pg_attribute a on a.attrelid = d.refobjid and a.attnum = d.refobjsubid
      where d.classid = 'pg_class'::regclass and d.objid = i.indexrelid and a.attname = vectors ->> 'column')
    order by f.candidates limit 1;
  return plan;
end
$$;
comment on function pgquorum.plan_search(text) is 'How to search a collection. It tells nothing of the rows.';

-- The functions below run as their caller, with the caller's search_path, which filters and policies may need. This one
-- is given keys that the caller must not learn, so each name in it is qualified. It also sends no messages, because
-- debug_print_plan would show the key.
create function pgquorum.sees_row(plan pgquorum.search_plan, key text, digest bigint, digest_sql text) returns boolean
  language plpgsql stable strict set client_min_messages = error as $$
declare
  is_seen boolean;
begin
  execute pg_catalog.format('select %s operator(pg_catalog.=) $2 from (select $1 as key) e, %s t where %s',
    digest_sql, plan.rows, plan.has_key) into is_seen using key, digest;
  return is_seen is true;
end
$$;
comment on function pgquorum.sees_row(pgquorum.search_plan, text, bigint, text) is
  'Whether the caller may read the row of an entry, and the row still has the vector of the entry. An earlier vector'
  ' may have been hidden from the caller.';

create function pgquorum.rank_rows(
  plan pgquorum.search_plan, target text, k integer, rows text, keys text[],
  out ids text[], out distances double precision[]
) language plpgsql stable as $$
begin
  -- The sum keeps an index of pgvector out, which might return fewer rows.
  execute format('select coalesce(array_agg(%s), ''{}''), array_agg(t.__distance) from (
      select %s, (%s operator(public.%s) %s) + 0 as __distance from (%s) t order by __distance, %2$s limit %7$s) t
    where t.__distance <> ''NaN''', plan.id, plan.keys, plan.vector, plan.operator, target, rows, k)
    into ids, distances using keys;
end
$$;
comment on function pgquorum.rank_rows(pgquorum.search_plan, text, integer, text, text[]) is
  'The k nearest of the rows that a query returns. The query gets the keys as $1.';

create function pgquorum.search_codes(
  plan pgquorum.search_plan, target text, k integer, passing text, recall double precision,
  out ids text[], out distances double precision[]
) language plpgsql stable set work_mem = '64MB' set enable_seqscan = on as $$
declare
  by_key constant text := format(
    'select t.* from (select distinct unnest($1) as key) e, lateral (%s and %s offset 0) t', passing, plan.has_key);
  entry record;
  keys text[] := '{}';
  ranked integer := 0;
  squares double precision := 0;
  smallest double precision;
  cutoff double precision;
begin
  for entry in execute format('select * from pgquorum.index_nearest_%s', plan.edition) loop
    smallest := least(smallest, entry.deviation);
    if entry.estimate > cutoff or cardinality(keys) >= greatest(4 * k, ranked) then
      select * into ids, distances from pgquorum.rank_rows(plan, target, k, by_key, ids || keys);
      ranked := ranked + cardinality(keys);
      keys := '{}';
      if cardinality(ids) = k then
        cutoff := pgquorum.index_cutoff(
          array(select case plan.metric when 'l2' then d * d / 2 else d end from unnest(distances) d),
          sqrt(squares / ranked), smallest, recall);
        if entry.estimate >= cutoff then return; end if;
      end if;
      if ranked > 2000 + plan.entries / 4 then
        ids := null;
        return;
      end if;
    end if;
    keys := keys || entry.key;
    squares := squares + entry.deviation ^ 2;
  end loop;
  select * into ids, distances from pgquorum.rank_rows(plan, target, k, by_key, ids || keys);
exception when undefined_table then
  -- The edition was dropped after the search was planned.
  ids := null;
end
$$;
comment on function pgquorum.search_codes(pgquorum.search_plan, text, integer, text, double precision) is
  'Ranks rows in the order of their codes until the recall is reached. Returns no ids if all rows must be compared.';

create function pgquorum.are_codes_faster(plan pgquorum.search_plan, condition text) returns boolean
  language plpgsql stable as $$
declare
  -- Reading and sorting one code takes about as long as comparing so many bytes of vectors from TOAST.
  bytes_per_code constant integer := 1000;
  -- A shorter vector lies in its row, where comparing it is faster than any code.
  toasted_bytes constant integer := 2000;
  bytes constant double precision := plan.dimension
    * case plan.type when 'public.vector' then 4 when 'public.halfvec' then 2 else 0.125 end;
  sampled constant integer := greatest(1, least(1000, plan.entries));
  is_faster boolean;
begin
  if bytes <= toasted_bytes then return false; end if;
  if condition is null then return true; end if;
  execute format('select exists (select from %s t tablesample system (%s) repeatable (0) where %s offset %s)',
    plan.rows, 100.0 * sampled / greatest(1, plan.entries), condition, floor(sampled * bytes_per_code / bytes))
    into is_faster;
  return is_faster;
end
$$;
comment on function pgquorum.are_codes_faster(pgquorum.search_plan, text) is
  'Whether so many rows pass a condition, by a sample, that reading the codes of all rows is faster than comparing the'
  ' vectors of these. If the condition is null, all rows pass.';

create function pgquorum.search_index(
  plan pgquorum.search_plan, target text, k integer, passing text, effort double precision,
  out ids text[], out distances double precision[]
) language plpgsql stable set enable_sort = off as $$
declare
  candidates constant integer := greatest(k, ceil(plan.candidates_per_row * greatest(k, 10) * effort));
  settings constant text[] := '{hnsw.ef_search, hnsw.iterative_scan, hnsw.max_scan_tuples, hnsw.scan_mem_multiplier,
    ivfflat.probes, ivfflat.iterative_scan}';
  before constant text[] := array(select current_setting(s, true) from unnest(settings) s);
begin
  perform set_config(s, value, true) from unnest(settings, array[
    least(1000, greatest(candidates, ceil(128 * effort)))::text, 'relaxed_order', '200000', '12',
    least(32768, ceil(10 * effort))::text, 'relaxed_order']) v(s, value);
  select * into ids, distances from pgquorum.rank_rows(plan, target, k,
    format('%s order by %s limit %s', passing, format(plan.indexed, plan.vector, target), candidates), null);
  perform set_config(s, value, true) from unnest(settings, before) v(s, value);
end
$$;
comment on function pgquorum.search_index(pgquorum.search_plan, text, integer, text, double precision) is
  'Ranks the rows that an index of pgvector finds. An effort of 1 gives the defaults of the gateway.';

create function pgquorum.search(
  collection text, near anycompatible, k integer default 10, filter text default null,
  recall double precision default 0.99
) returns table (id text, distance double precision)
  language plpgsql stable set jit = off set enable_memoize = off as $$
declare
  plan constant pgquorum.search_plan := pgquorum.plan_search(collection);
  target constant text := format('%L::%s', near::text, plan.type);
  has_filter constant boolean := coalesce(filter ~ '\S', false);
  is_filtered constant boolean := has_filter or row_security_active(plan.relation);
  condition constant text := format(E'(%s\n)', case when has_filter then filter else 'true' end);
  passing constant text := format('select %s, %s from %s t where %s', plan.keys, plan.vector, plan.rows, condition);
  has_no_direction boolean;
  uses_index boolean := recall < 1 and (plan.edition is not null or plan.indexed is not null);
  ids text[];
  distances double precision[];
begin
  if near is null or (k between 1 and 10000) is not true then
    raise exception 'near must be a vector, and k must be from 1 to 10000' using errcode = '22023';
  elsif (recall between 0.5 and 1) is not true then
    raise exception 'recall must be from 0.5 to 1' using errcode = '22023';
  elsif filter ~ '^\s*\{' then
    raise exception 'filter must be an SQL condition, not JSON' using errcode = '22023',
      hint = $hint$For example: filter => format('metadata @> %L', '{"lang": "en"}').$hint$;
  end if;
  -- This also checks the dimension, and loads pgvector, whose settings are unknown before.
  execute format('select %1$s(%3$s) operator(public.%2$s) %1$s = ''NaN''', target, plan.operator, plan.dimension)
    into has_no_direction;
  if has_no_direction then
    raise exception 'near must not be a zero vector, because the metric of collection % is cosine', collection
      using errcode = '22023';
  end if;
  if uses_index and plan.edition is not null then
    uses_index := not current_setting('enable_seqscan')::boolean
      or pgquorum.are_codes_faster(plan, case when is_filtered then condition end);
  elsif uses_index and is_filtered then
    -- If few rows pass, comparing them all is faster than looking for them in an index of pgvector.
    execute format('select exists (%s offset 1000)', passing) into uses_index;
  end if;
  if uses_index and plan.edition is not null then
    perform set_config('pgquorum.near', near::text, true);
    select * into ids, distances from pgquorum.search_codes(plan, target, k, passing, recall);
  elsif uses_index then
    select * into ids, distances from pgquorum.search_index(plan, target, k, passing,
      least(10, sqrt(0.01 / (1 - recall))) * case when is_filtered then 3 else 1 end);
  end if;
  if cardinality(ids) is distinct from k then
    select * into ids, distances from pgquorum.rank_rows(plan, target, k, passing, null);
  end if;
  return query select * from unnest(ids, distances);
end
$$;
comment on function pgquorum.search(text, anycompatible, integer, text, double precision) is
  'The k rows of this node that are nearest to a vector, among those that the caller may read and that pass the filter.'
  ' The filter is an SQL condition on the columns of the table: quote the values in it with format and %L.';
