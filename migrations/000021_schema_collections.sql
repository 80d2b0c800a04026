-- On the schema node: decides which collections a statement has made, changed or ended. Each gets an entry.

create function pgquorum.describe_collection(of_table regclass, name text, definition jsonb) returns jsonb
  language plpgsql set search_path = pg_catalog, pg_temp as $$
declare
  place record;
  key jsonb := pgquorum.key_of(of_table);
  attempt integer := 0;
begin
  select n.nspname::text as schema, r.relname::text as name into place
    from pg_class r join pg_namespace n on n.oid = r.relnamespace where r.oid = of_table;
  if concat(place.schema, place.name, (select string_agg(concat_ws(' ', k ->> 'name', n.nspname, y.typname), ' ')
    from jsonb_array_elements(key) k join pg_type y on y.oid = to_regtype(k ->> 'type')
    join pg_namespace n on n.oid = y.typnamespace))
    ~ '["''$\\[:cntrl:]]|pgquorum_(?!id)' then
    perform pgquorum.refuse_schema_change(format('table %s or a part of its key has an unusual name', of_table),
      'Choose a name without quotes, dollar signs, backslashes and "pgquorum_".');
  end if;
  while name is null loop
    name := case place.schema when 'public' then place.name else place.schema || '_' || place.name end;
    if attempt > 0 or name collate "C" !~ '^[a-z][a-z0-9_]{0,47}$' then
      name := regexp_replace(regexp_replace(lower(name collate "C"), '[^a-z0-9_]', '_', 'g'), '^(?![a-z])', 't');
      name := left(name, 39) || '_' || left(md5(place.schema || '.' || place.name || repeat('.', attempt - 1)), 8);
    end if;
    attempt := attempt + 1;
    if exists (select from pgquorum.collection c where c.name = describe_collection.name)
      or exists (select from pgquorum.topology_part p where p.kind = 'aliases' and p.name = describe_collection.name)
    then name := null; end if;
  end loop;
  definition := pgquorum.definition_for(of_table, definition);
  return jsonb_build_object('name', name,
    'epoch', coalesce((select o.epoch from pgquorum.reconciled o where o.collection = describe_collection.name), 0),
    'live', jsonb_build_object('definition', definition, 'table', jsonb_build_object('collection', name,
      'schema', place.schema, 'table', place.name, 'key', key, 'shards', definition -> 'shards',
      'attached', definition -> 'attached')));
end
$$;
comment on function pgquorum.describe_collection(regclass, text, jsonb) is
  'An entry of pgquorum.schema_change.collections for a table as it is now. Chooses a free name if none is given.';

create function pgquorum.ended_collection(here pgquorum.collection, reason text) returns jsonb
  language plpgsql set search_path = pg_catalog, pg_temp as $$
begin
  if exists (select from pgquorum.topology_part p where p.kind = 'aliases' and p.value ->> 'collection' = here.name)
  then
    perform pgquorum.refuse_schema_change(format('an alias stands for collection %s', here.name), 'Remove the alias.');
  end if;
  if pgquorum.is_just_made(here.relation, 0) then
    null;
  elsif exists (select from pg_class r where r.oid = here.relation) then
    perform pgquorum.require_quiesced(reason);
  -- Late changes of a dropped table are discarded by their epoch. That loses rows only if the table was copied before:
  -- the transaction has then read it, and has written to another one.
  elsif pgquorum_ddl.has_written() and exists (select from pg_locks l
    where l.pid = pg_backend_pid() and l.relation = here.relation and l.mode = 'AccessShareLock')
  then
    perform pgquorum.require_quiesced(format('it drops %I.%I, whose rows it may have copied', here.table_schema,
      here.table_name));
  end if;
  return jsonb_build_object('name', here.name, 'live', null, 'epoch', 1 + greatest(
    (select o.epoch from pgquorum.reconciled o where o.collection = here.name),
    (select t.index from pgquorum.topology t)));
end
$$;
comment on function pgquorum.ended_collection(pgquorum.collection, text) is
  'The entry of pgquorum.schema_change.collections for a table that stops being a collection.';

create function pgquorum.has_copies(of_table oid) returns boolean
  language sql set search_path = pg_catalog, pg_temp as $$
  select pgquorum.is_just_made(of_table, 0) or exists (select from pgquorum.keyless_table k
    join pgquorum.quiesce q on q.id = k.permit where k.relation = of_table and k.filled_on is null)
$$;
comment on function pgquorum.has_copies(oid) is
  'Whether the rows that other nodes have of a table that is no collection are only copies of rows of this node.';

create function pgquorum.lose_key(here pgquorum.collection) returns void
  language plpgsql set search_path = pg_catalog, pg_temp as $$
begin
  if pgquorum.is_just_made(here.relation, 0) then return; end if;
  perform pgquorum.require_all_nodes(here.relation);
  if here.definition ?| '{replicationFactor,tenant}' or here.definition ->> 'writes' = 'leased' then
    perform pgquorum.refuse_schema_change(
      format('the shards or the tenants of collection %s depend on its primary key', here.name),
      'Create a table with the new key, and import the rows.');
  elsif exists (select from pgquorum.conflict c where c.collection = here.name and c.state = 'open') then
    perform pgquorum.refuse_schema_change(
      format('the losing rows of the open conflicts of collection %s would be lost with its primary key', here.name),
      'First run: pgquorum conflicts resolve --collection ' || here.name);
  end if;
  insert into pgquorum.keyless_table select q.id, here.relation from pgquorum.quiesce q where q.state = 'quiesced'
    on conflict (permit, relation) do update set filled_on = null;
end
$$;
comment on function pgquorum.lose_key(pgquorum.collection) is
  'Checks that a collection with rows may lose its key. The other nodes have the same rows then, and are closed.';

create function pgquorum.require_keys() returns void
  language plpgsql set search_path = pg_catalog, pg_temp as $$
declare
  keyless regclass := (select min(r.oid) from pgquorum.keyless_table k
    join pgquorum.quiesce q on q.id = k.permit and q.is_asked join pg_class r on r.oid = k.relation
    where k.filled_on is null and pgquorum.key_of(r.oid) is null);
begin
  if keyless is null then return; end if;
  raise exception 'table % would be left without a primary key, so its rows would no longer be replicated', keyless
    using errcode = 'PQ064',
    hint = 'Add the new key in the same transaction, or run your tool like this: pgquorum migrate -- <command>';
end
$$;
comment on function pgquorum.require_keys() is
  'Runs at the commit. A permit that statements have asked for ends then, and the other nodes write again.';

create function pgquorum.gain_key(of_table regclass) returns jsonb
  language plpgsql set search_path = pg_catalog, pg_temp as $$
declare
  has_rows boolean := pgquorum.has_rows(of_table);
  only_here text := 'only:' || (select n.name from pgquorum.node n);
  others text[];
  wanted text;
begin
  if has_rows and not pgquorum.is_just_made(of_table, 0) then perform pgquorum.require_all_nodes(of_table); end if;
  perform pgquorum.ask_for_local_rows(of_table);
  select k.filled_on, q.merge into others, wanted
    from pgquorum.keyless_table k join pgquorum.quiesce q on q.id = k.permit where k.relation = of_table;
  -- They may be outdated. If they are copies of each other, a new key may make several rows of each.
  if others is not null and wanted is null then
    perform pgquorum.refuse_schema_change(
      format('table %s would now be replicated, with the rows that it has on %s', of_table,
        array_to_string(others, ', ')),
      format('To keep only the rows of this node: pgquorum migrate --merge %s. To keep those of all nodes:'
        ' pgquorum migrate --merge all', only_here));
  elsif cardinality(others) + has_rows::integer > 1 and wanted = 'all' and exists (
    select from jsonb_array_elements(pgquorum.key_of(of_table)) k
    where pg_get_serial_sequence(of_table::text, k ->> 'name') is not null
  ) then
    perform pgquorum.refuse_schema_change(format('each node would number its rows of %s from the same start', of_table),
      'Use a key of type uuid with the default gen_random_uuid().');
  end if;
  return jsonb_strip_nulls(jsonb_build_object('hasRows', nullif(has_rows, false),
    'replacesRows', nullif(wanted = only_here or pgquorum.has_copies(of_table), false)));
end
$$;
comment on function pgquorum.gain_key(regclass) is
  'Applies the rules of attach to a table that becomes a collection. Returns a part of its entry.';

create function pgquorum.with_renamed_key(event jsonb) returns jsonb
  language sql stable set search_path = pg_catalog, pg_temp as $$
  select coalesce(jsonb_agg(jsonb_build_object('type', 'table', 'id', c.relation::oid, 'schema', c.table_schema)), '[]')
  from jsonb_array_elements(event -> 'objects') o, pgquorum.collection c
  where event ->> 'tag' = 'ALTER TYPE'
    and concat(event ->> 'query', event ->> 'context')
      ~* 'alter[[:space:]]+type[[:space:]][^;]*[[:<:]](rename|set[[:space:]]+schema)[[:>:]]'
    and exists (select from pg_attribute a join pg_type t on t.oid = a.atttypid and t.typtype = 'e'
      where a.attrelid = c.relation and a.attname = any (c.key_columns) and t.oid = (o ->> 'id')::oid)
$$;
comment on function pgquorum.with_renamed_key(jsonb) is
  'The tables whose key has an enum that the statement may have renamed, or whose label it may have renamed. That'
  ' counts as another key: the triggers have the name of the enum, and shards and conflicts depend on its labels.';

create function pgquorum.changed_collection(here pgquorum.collection, event jsonb) returns jsonb
  language plpgsql set search_path = pg_catalog, pg_temp as $$
declare
  of_table oid := here.relation;
  key jsonb := pgquorum.key_of(of_table);
  exists_now boolean := exists (select from pg_class r where r.oid = of_table);
  named text := format('%I.%I', here.table_schema, here.table_name);
  entry jsonb;
begin
  perform pgquorum.refuse_schema_change(format('it moves the replicated table %s to another schema', named),
    'Create the table in that schema with LIKE ... INCLUDING ALL, copy the rows, and drop this one.')
    from pg_class r where r.oid = of_table and r.relnamespace <> to_regnamespace(quote_ident(here.table_schema));
  if not here.definition ? 'attached' and (exists_now or event ->> 'tag' <> 'DROP SCHEMA') then
    if exists (select from pgquorum.changed_table t where t.collection = here.name) or key is null
      or (select count(*) from pg_attribute a where a.attrelid = of_table
        and a.attname in (coalesce(here.definition ->> 'embeddingColumn', 'embedding'), 'metadata')) < 2
    then
      perform pgquorum.refuse_schema_change(format('pgquorum has made table %s, and needs it as it is', named),
        'You can add to it. To drop it: pgquorum collections drop ' || here.name);
    end if;
    return null;
  end if;
  -- The key is the same if it has the same columns, whatever their names are now, and the same kinds of type.
  if pgquorum.key_of(format('pgquorum.%I', 'version_' || here.name)::regclass) = (
    select jsonb_agg(c.value || jsonb_build_object('name', pgquorum.version_key_name(coalesce(
      event #>> array['before', of_table::text, 'columns', a.attnum::text, 'name'], c.value ->> 'name')))
      order by c.ordinality)
    from jsonb_array_elements(key) with ordinality c
    join pg_attribute a on a.attrelid = of_table and a.attname = c.value ->> 'name'
  ) and not pgquorum.with_renamed_key(event) @> jsonb_build_array(jsonb_build_object('id', of_table)) then
    if exists (select from jsonb_path_query(here.definition, '$.*.column') c where not exists (
      select from pg_attribute a where a.attrelid = of_table and a.attname = c #>> '{}')
    ) then
      perform pgquorum.refuse_schema_change(format('the definition of collection %s names that column', here.name),
        'Change the definition first, or detach the collection.');
    end if;
    entry := pgquorum.describe_collection(of_table, here.name, here.definition);
    if here.definition ?| '{embedder,nextEmbedder}' and exists (
      select from unnest(array['{attached,embedding}', '{dimension}', '{vectorType}', case when jsonb_path_exists(
        here.definition, '$.* ? (exists(@.model)).field') then '{attached,metadata}' end]) p
      where entry #> '{live,definition}' #> p::text[] <> here.definition #> p::text[]
      union all select where here.definition ? 'nextEmbedder' and not exists (select from pg_attribute a
        where a.attrelid = of_table and a.attname = here.definition #>> '{nextEmbedder,into}')
    ) then
      perform pgquorum.refuse_schema_change(format('the embedder of collection %s uses that column', here.name),
        format('Remove it first, and add it again afterwards: pgquorum collections embed %s --off', here.name));
    end if;
    return case when entry #> '{live,definition}' <> here.definition
      or entry #>> '{live,table,table}' <> here.table_name
      or jsonb_path_query_array(key, '$[*].name') <> to_jsonb(here.key_columns) then entry end;
  end if;
  if exists_now and pgquorum.has_rows(of_table) then perform pgquorum.lose_key(here); end if;
  return pgquorum.ended_collection(here, format('it drops the primary key of %s', named));
end
$$;
comment on function pgquorum.changed_collection(pgquorum.collection, jsonb) is
  'The entry of pgquorum.schema_change.collections for a collection whose table has changed. Null if it needs none.';

create function pgquorum.new_collection(of_table regclass) returns jsonb
  language plpgsql set search_path = pg_catalog, pg_temp as $$
declare
  key jsonb := pgquorum.key_of(of_table);
  r pg_class;
  template pgquorum.install_template := pgquorum.template_for(key);
  reason text := pgquorum.why_unfit(of_table);
begin
  select * into r from pg_class c where c.oid = of_table;
  if r.relispartition and pgquorum.is_replicated(of_table) then return null; end if;
  if key is null or r.relpersistence = 'u' or r.relispartition then
    raise warning 'the rows of table % stay on the node where they are written, because it %', of_table,
      case when r.relispartition then 'is a partition of such a table' when key is null then 'has no primary key yet'
      else 'is unlogged' end;
    return null;
  end if;
  if template.statements is null then
    reason := 'its key has other types than smallint, integer, bigint, uuid, text, varchar, char, boolean, date,'
      ' timestamp, timestamptz, numeric, real, double precision, bytea, inet and enums, or too many columns: choose'
      ' another key';
  end if;
  if reason is not null then
    perform pgquorum.refuse_schema_change(format('table %s cannot be a collection: %s', of_table, reason),
      'A table that should stay on each node belongs into a schema that is not replicated.');
  end if;
  return pgquorum.describe_collection(of_table, null, template.definition) || '{"isNew": true}';
end
$$;
comment on function pgquorum.new_collection(regclass) is
  'The entry of pgquorum.schema_change.collections for a table that is new or has just got its key, or null.';

revoke execute on function pgquorum.lose_key, pgquorum.require_keys, pgquorum.gain_key from public;
