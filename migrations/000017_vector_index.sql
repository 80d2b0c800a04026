-- The asynchronous vector index (docs/internals/vector-index.md).
--
-- Each node has its own. An edition of it has two tables of keys and codes, index_tail_<number> and
-- index_graph_<number>, and three functions. The replicator makes them (libs/core/src/collections/vector-index.ts).

create sequence pgquorum.index_number as integer;
comment on sequence pgquorum.index_number is 'The numbers of the editions of vector indexes.';

create table pgquorum.index_edition (
  number integer not null,
  collection text collate "C",
  relation regclass not null,
  vectors jsonb not null,
  source text collate "C" not null,
  quantization text collate "C" not null,
  candidates integer not null,
  measured_rows bigint not null,
  state text collate "C" not null default 'filling',
  filled_to jsonb,
  rows bigint not null,
  entries bigint not null default 0,
  writes bigint not null,
  constraint index_edition_pkey primary key (number),
  constraint index_edition_collection foreign key (collection) references pgquorum.collection (name)
    on delete set null,
  constraint index_edition_state check (state in ('filling', 'building', 'ready', 'abandoned'))
);
comment on table pgquorum.index_edition is
  'The editions of the asynchronous vector indexes of this node. The triggers of a collection write to each of its'
  ' editions.';
comment on column pgquorum.index_edition.collection is
  'Null if the edition is retired. Its tables are dropped when no older transaction can write to them.';
comment on column pgquorum.index_edition.vectors is 'The result of indexed_vectors when the edition began.';
comment on column pgquorum.index_edition.source is 'The result of index_source when the edition began.';
comment on column pgquorum.index_edition.candidates is
  'How many binary codes a search for ten rows needs. It was measured when the table had measured_rows vectors.';
comment on column pgquorum.index_edition.state is
  'filling: older rows still lack an entry. building: every row has one, but there is no graph yet.'
  ' abandoned: see abandon_if_outdated.';
comment on column pgquorum.index_edition.filled_to is 'The last key that filling has reached, as texts.';
comment on column pgquorum.index_edition.rows is 'The vectors in the table at the last count.';
comment on column pgquorum.index_edition.entries is 'The entries at the last count, with the outdated ones.';
comment on column pgquorum.index_edition.writes is 'The result of table_activity at the last count.';

-- A new row replaces the last one. So readers find it first, however many old rows a long snapshot keeps.
create table pgquorum.index_progress (
  edition integer not null,
  round bigint not null,
  watermark bigint not null,
  linked bigint not null,
  waiting_max bigint not null,
  constraint index_progress_pkey primary key (edition, round),
  constraint index_progress_edition foreign key (edition) references pgquorum.index_edition (number)
    on delete cascade
);
comment on table pgquorum.index_progress is
  'How far the entries of an edition have moved from its tail to its graph.';
comment on column pgquorum.index_progress.watermark is
  'The tail has no entry up to this number, and no running transaction can add one.';
comment on column pgquorum.index_progress.linked is 'How many of the numbers drawn so far are not in the tail.';
comment on column pgquorum.index_progress.waiting_max is
  'While the tail has this many entries, the triggers insert into the graph, and writers wait for that.';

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

create function pgquorum.abandon_if_outdated(edition integer) returns boolean
  language plpgsql set search_path = pg_catalog, pg_temp as $$
declare
  found_state text;
  rows_max bigint;
  in_graph bigint := pg_stat_get_live_tuples(to_regclass('pgquorum.index_graph_' || edition));
begin
  select g.state, g.rows into found_state, rows_max from pgquorum.index_edition g where g.number = edition;
  if found_state = 'abandoned' or (in_graph > 10 * rows_max + 1000) is not true then
    return found_state is not distinct from 'abandoned';
  end if;
  begin
    -- Writers must not wait for each other here. Until this commits, the others go on adding entries.
    update pgquorum.index_edition u set state = 'abandoned' where u.number = (
      select g.number from pgquorum.index_edition g join pgquorum.collection c on c.name = g.collection
      where g.number = edition and in_graph > 10 * (select a.rows from pgquorum.table_activity(c) a) + 1000
      for no key update of g skip locked);
    return found;
  exception when serialization_failure then
    return false;
  end;
end
$$;
comment on function pgquorum.abandon_if_outdated(integer) is
  'For a trigger that would insert into a graph. With ten entries for each row, the edition is abandoned: it gets no'
  ' more entries, and searches compare all rows until a replicator has replaced it. Returns whether it is abandoned.';

create function pgquorum.clamped(value real[]) returns real[]
  language sql immutable strict parallel safe
  return array(select least(greatest(v.x, -65504), 65504)::real from unnest(value) with ordinality v(x, place)
    order by v.place);
comment on function pgquorum.clamped(real[]) is 'Limits the elements to what half precision can hold.';

create function pgquorum.largest_elements(sparse anyelement, count integer) returns anyelement
  language plpgsql immutable strict parallel safe set search_path = pg_catalog, pg_temp set extra_float_digits = 1 as $$
declare
  parts text[] := string_to_array(sparse::text, '/');
begin
  return '{' || array_to_string(array(select e from unnest(string_to_array(btrim(parts[1], '{}'), ',')) e
    order by abs(split_part(e, ':', 2)::float8) desc, e collate "C" limit count), ',') || '}/' || parts[2];
end
$$;
comment on function pgquorum.largest_elements(anyelement, integer) is
  'Keeps only as many elements of a sparse vector as an HNSW index accepts.';

create view pgquorum.index_state as
select g.*, p.round, p.watermark, p.linked, p.waiting_max,
  coalesce(pg_sequence_last_value(to_regclass('pgquorum.index_tail_' || g.number || '_number')), 0) as appended,
  b.phase, b.blocks_done::float8 / nullif(b.blocks_total, 0) as phase_progress
from pgquorum.index_edition g
cross join lateral (
  select * from pgquorum.index_progress p where p.edition = g.number order by p.round desc limit 1
) p
left join lateral (
  select * from pg_stat_progress_create_index b where g.state = 'building' and b.datname = current_database()
    and b.relid = to_regclass('pgquorum.index_graph_' || g.number) limit 1
) b on true
where g.collection is not null;
comment on view pgquorum.index_state is 'The editions that are not retired, with their tails and their builds.';

create function pgquorum.serving_edition(of_collection text) returns setof pgquorum.index_edition
  language sql stable
begin atomic
  select g.* from pgquorum.index_edition g join pgquorum.collection c on c.name = g.collection
  where g.collection = of_collection and g.state in ('building', 'ready')
    and g.vectors = pgquorum.indexed_vectors(c.definition) and pgquorum.has_vectors(c.relation, g.vectors)
  order by g.state = 'ready' desc limit 1;
end;
comment on function pgquorum.serving_edition(text) is 'The edition that searches read. No row if there is none.';

create view pgquorum.vector_index as
select c.name as collection, s.quantization,
  case when s.number is null then greatest(a.rows, n.rows)
    else greatest(0, s.appended - s.linked) + case s.state when 'ready' then 0 else s.entries end end as waiting,
  case s.state when 'ready' then s.waiting_max end as waiting_max,
  case when n.state = 'filling' then 0.1 * least(1, n.entries::float8 / greatest(n.rows, 1))
    when n.phase like 'building%' then 0.1 + 0.85 * coalesce(n.phase_progress, 0)
    when n.phase like '%validation%' or n.phase = 'waiting for old snapshots' then 0.95
    when n.state = 'building' then 0.1 end as build_progress,
  coalesce(n.phase like 'waiting%', false) as build_waits,
  coalesce(c.index_problem, (select 'most of its entries are outdated, so searches compare all rows'
    from pgquorum.index_edition g where g.collection = c.name and g.state = 'abandoned' limit 1)) as problem
from pgquorum.collection c cross join lateral pgquorum.table_activity(c) a
left join pgquorum.index_state s on s.number = (select g.number from pgquorum.serving_edition(c.name) g)
left join pgquorum.index_state n on n.collection = c.name and n.state in ('filling', 'building')
where c.definition #>> '{index,type}' = 'async';
comment on view pgquorum.vector_index is 'The asynchronous vector index of each collection that has one, on this node.';
comment on column pgquorum.vector_index.quantization is
  'What the index holds of each vector. Null while searches compare all rows, as they do in a small collection.';
comment on column pgquorum.vector_index.waiting is
  'About how many rows are not in the graph yet. Searches find them too, but have to read them all.';
comment on column pgquorum.vector_index.waiting_max is
  'While this many rows wait, writers insert into the graph themselves, which slows them down.';
comment on column pgquorum.vector_index.build_progress is 'From 0 to 1 while a new graph is built, otherwise null.';
comment on column pgquorum.vector_index.build_waits is 'The build waits for older transactions, such as pg_dump.';

-- Searching in SQL
-- ---------------------------------------------------------------------------------------------------------------------

create function pgquorum.search_near(collection text, near text, k integer)
  returns table (id text, distance double precision)
  language plpgsql stable security definer set search_path = pg_catalog, pg_temp set jit = off set enable_sort = off
  set enable_memoize = off set datestyle = 'ISO, YMD' set timezone = 'UTC' set bytea_output = hex
  set extra_float_digits = 1 as $$
declare
  c pgquorum.collection;
  g pgquorum.index_edition;
  vectors jsonb;
  rows text;
  target text;
  shown text;
  has_key text;
  has_no_direction boolean;
  candidates integer;
  times integer;
  ids text[];
  distances double precision[];
  settings text[] := '{hnsw.ef_search, hnsw.iterative_scan, hnsw.max_scan_tuples, hnsw.scan_mem_multiplier}';
  before text[];
begin
  select * into c from pgquorum.collection l where l.name = search_near.collection;
  if not found then
    raise exception 'there is no collection %', left(search_near.collection, 80) using errcode = 'PQ001';
  end if;
  perform pgquorum.require_rights(c, false);
  if c.definition ? 'replicationFactor' then
    perform pgquorum.refuse_part(c.name, 'a search');
  end if;
  vectors := pgquorum.indexed_vectors(c.definition);
  if vectors -> 'dimension' = '0' then
    raise exception 'collection % has no vector column of a fixed dimension', c.name using errcode = '0A000';
  elsif near is null or (k between 1 and 10000) is not true then
    raise exception 'near must be a vector, and k must be from 1 to 10000' using errcode = '22023';
  end if;
  rows := format('%I.%I', c.table_schema, c.table_name);
  target := format(case vectors ->> 'vectorType' when 'bit' then '%L::pg_catalog.%I' else '%L::public.%I' end,
    near, vectors ->> 'vectorType');
  if vectors ->> 'metric' = 'cosine' then
    execute format('select %1$s operator(public.<=>) %1$s = ''NaN''', target) into has_no_direction;
    if has_no_direction then
      raise exception 'near must not be a zero vector, because the metric of collection % is cosine', c.name
        using errcode = '22023';
    end if;
  end if;
  select format('pgquorum.key_text(%s) as id, t.%I operator(public.%s) %s as distance',
      string_agg(format(case pgquorum.base_type(a.atttypid)::regtype::text when 'numeric' then 'trim_scale(t.%I)::text'
        when 'real' then '(t.%I + 0::real)::text' when 'double precision' then '(t.%I + 0::real)::text'
        else 't.%I::text' end, n.name), ', ' order by n.place), vectors ->> 'column',
      '{"cosine": "<=>", "l2": "<->", "inner-product": "<#>", "l1": "<+>", "hamming": "<~>", "jaccard": "<%>"}'::jsonb
        ->> (vectors ->> 'metric'), target),
    string_agg(format('t.%I = e.key%s', n.name, n.place - 1), ' and ')
    into shown, has_key from unnest(c.key_columns) with ordinality n(name, place)
    join pg_attribute a on a.attrelid = c.relation and a.attname = n.name;
  -- An old snapshot may name an edition that was retired since. That lacks the caller's own rows, or is dropped.
  select * into g from pgquorum.serving_edition(c.name) s
    where strpos(pg_get_functiondef(to_regproc(format('pgquorum.%I', 'bump_insert_' || c.name))),
      format('index_graph_%s ', s.number)) > 0;
  if found then
    -- The gateway searches in the same way (libs/core/src/data/search/entries.ts).
    candidates := case g.quantization when 'binary' then ceil(g.candidates * (greatest(k, 10) / 10.0) ^ 0.75) end;
    candidates := greatest(candidates, ceil(1.2 * k) + 4);
    -- This also loads pgvector, whose settings are unknown before.
    execute 'select ' || target;
    before := array(select current_setting(s, true) from unnest(settings) s);
    perform set_config(s, value, true) from unnest(settings,
      array[least(1000, greatest(candidates, 128))::text, 'relaxed_order', '200000', '12']) v(s, value);
    foreach times in array '{1, 4}'::integer[] loop
      execute format('select array_agg(f.id), array_agg(f.distance) from (select distinct * from (
          select %1$s from pgquorum.index_nearest_%2$s(%3$s, %4$s) e,
            lateral (select * from %5$s t where %6$s offset 0) t
          where pgquorum.index_code_%2$s(t.%7$I) operator(%8$I.=) e.code limit %9$s) f) f',
        shown, g.number, target, 8 * times * candidates, rows, has_key, vectors ->> 'column',
        case when g.quantization = 'binary' or vectors ->> 'vectorType' = 'bit' then 'pg_catalog' else 'public' end,
        times * candidates) into ids, distances;
      exit when cardinality(ids) >= greatest(k, 0.7 * candidates);
      ids := null;
    end loop;
    perform set_config(s, value, true) from unnest(settings, before) v(s, value);
  end if;
  if ids is not null then
    return query select f.id, f.distance from unnest(ids, distances) f(id, distance) where f.distance <> 'NaN'
      order by f.distance, f.id collate "C" limit k;
  else
    -- The sum keeps an index of pgvector out, which might return fewer rows.
    return query execute format('select * from (select f.id, f.distance + 0 from (select %s from %s t) f
      order by 2, f.id collate "C" limit %s) f (id, distance) where f.distance <> ''NaN''', shown, rows, k);
  end if;
end
$$;
comment on function pgquorum.search_near(text, text, integer) is 'Does the work of search, as pgquorum''s own role.';

-- The cast runs with the rights of the caller, who may have written it.
create function pgquorum.search(collection text, near anycompatible, k integer default 10)
  returns table (id text, distance double precision)
  language sql stable as 'select * from pgquorum.search_near(collection, near::pg_catalog.text, k)';
comment on function pgquorum.search(text, anycompatible, integer) is
  'The k rows of this node that are nearest to a vector, by the metric of the collection. Uses its asynchronous index.';
