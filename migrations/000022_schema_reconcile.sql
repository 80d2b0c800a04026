-- Reconciles our objects with the tables. This runs on every node, with the same entries.

create function pgquorum.fill_template(statement text, entry jsonb) returns text
  language plpgsql immutable set search_path = pg_catalog, pg_temp set standard_conforming_strings = on as $$
declare
  one record;
  types text := jsonb_path_query_array(entry, '$.live.table.key[*].type');
begin
  -- See keyFormats and keyPartTextSql in libs/core/src/tables/key-types.ts.
  if types !~ 'date|timestamp' then statement := replace(statement, ' set datestyle = ''ISO, YMD''', ''); end if;
  if types !~ 'timestamp' then statement := replace(statement, ' set timezone = ''UTC''', ''); end if;
  if types !~ 'real|double' then statement := replace(statement, ' set extra_float_digits = 1', ''); end if;
  if types !~ 'bytea' then statement := replace(statement, ' set bytea_output = hex', ''); end if;
  for one in select k.value as key, k.ordinality - 1 as place
    from jsonb_array_elements(entry #> '{live,table,key}') with ordinality k
  loop
    if one.key ->> 'type' <> 'numeric' then
      statement := regexp_replace(statement,
        format('trim_scale\(([a-z.]*"[a-z_]*_key_%s_?")\)', one.place),
        case when one.key ->> 'type' in ('real', 'double precision') then '(\1 + 0::real)' else '\1' end, 'g');
    end if;
    statement := replace(statement, format('pgquorum_version_key_%s_', one.place),
      pgquorum.version_key_name(one.key ->> 'name'));
    statement := replace(replace(replace(statement, format('pgquorum_key_%s_', one.place), one.key ->> 'name'),
      format('pgquorum_type_%s_', one.place), one.key ->> 'type'),
      format(' collate pgquorum_collation_%s_', one.place), coalesce(' collate ' || (one.key ->> 'collation'), ''));
  end loop;
  return replace(replace(replace(statement, 'pgquorum_schema_', coalesce(entry #>> '{live,table,schema}', 'pgquorum')),
    'pgquorum_table_', coalesce(entry #>> '{live,table,table}', '?')), 'pgquorum_name_', entry ->> 'name');
end
$$;
comment on function pgquorum.fill_template(text, jsonb) is
  'Puts the names of a collection into a statement. describe_collection has refused names that would need escapes.';

create function pgquorum.follow_rename(here pgquorum.collection, live jsonb) returns void
  language plpgsql set search_path = pg_catalog, pg_temp as $$
declare
  version regclass := format('pgquorum.%I', 'version_' || here.name);
  schema_now text := live ->> 'schema';
  name_now text := live ->> 'table';
  key_now text[] := array(select k ->> 'name' from jsonb_array_elements(live -> 'key') k);
  at integer := (select min(n) from generate_subscripts(key_now, 1) n where key_now[n] <> here.key_columns[n]);
  in_versions text := pgquorum.version_key_name(here.key_columns[at]);
  in_versions_now text := pgquorum.version_key_name(key_now[at]);
  body text;
begin
  if at is null and name_now = here.table_name then return; end if;
  -- The functions keep the rules of their collection. They quote every name (libs/core/src/tables/trigger.ts).
  for body in select pg_get_functiondef(g.tgfoid) from pg_trigger g join pg_proc p on p.oid = g.tgfoid
    where g.tgrelid = here.relation and p.pronamespace = 'pgquorum'::regnamespace and g.tgname <> 'pgquorum_wait'
  loop
    body := replace(body, format('"%s"."%s"', here.table_schema, here.table_name), 'pgquorum_table_');
    if at is not null then
      body := replace(body, 'collate "C"', 'pgquorum_collation_');
      -- The version table may have another name for the column: see versionKeys in trigger.ts.
      body := replace(body, format('v."%s"', in_versions), 'v.pgquorum_version_key_');
      body := replace(body, format('/* v */"%s"', in_versions), '/* v */pgquorum_version_key_');
      body := replace(body, format('"%s"', here.key_columns[at]), format('"%s"', key_now[at]));
      body := replace(body, 'pgquorum_version_key_', format('"%s"', in_versions_now));
      body := replace(body, 'pgquorum_collation_', 'collate "C"');
    end if;
    body := replace(body, format('tg_table_name <> %L', here.table_name), format('tg_table_name <> %L', name_now));
    body := replace(body, format('I'', %L, %L)', schema_now, here.table_name),
      format('I'', %L, %L)', schema_now, name_now));
    execute replace(body, 'pgquorum_table_', format('"%s"."%s"', schema_now, name_now));
  end loop;
  if at is not null then
    execute format('alter table %s rename %I to %I', version, in_versions, in_versions_now);
    execute replace(pg_get_functiondef(format('pgquorum.%I', 'keep_request_' || here.name)::regproc),
      format('old."%s"', in_versions), format('old."%s"', in_versions_now));
  end if;
  update pgquorum.collection c set table_name = name_now, key_columns = key_now where c.name = here.name;
end
$$;
comment on function pgquorum.follow_rename(pgquorum.collection, jsonb) is
  'Renews the triggers of a collection after its table or one of its key columns was renamed.';

create function pgquorum.follow_collection(entry jsonb) returns void
  language plpgsql set search_path = pg_catalog, pg_temp set standard_conforming_strings = on
  set quote_all_identifiers = off set default_tablespace = '' set client_min_messages = warning as $$
declare
  here pgquorum.collection;
  is_live boolean := entry -> 'live' <> 'null';
  template pgquorum.install_template;
  statement text;
begin
  select * into here from pgquorum.collection c where c.name = entry ->> 'name';
  insert into pgquorum.former_table select r, here.key_columns, here.name
    from unnest(array[here.relation, to_regclass('pgquorum.' || quote_ident('version_' || here.name))]) r
    where r is not null on conflict (relation, key_columns) do update set collection = excluded.collection;
  if here.name is not null and is_live then
    perform pgquorum.follow_rename(here, entry #> '{live,table}');
  else
    insert into pgquorum.reconciled (collection, epoch) values (entry ->> 'name', (entry ->> 'epoch')::bigint)
      on conflict (collection) do update set epoch = excluded.epoch;
    template := pgquorum.template_for(coalesce(entry #> '{live,table,key}', '[]'));
    if template.statements is null then
      raise exception 'this node has no template for the key of collection %', entry ->> 'name' using errcode = '55000',
        hint = 'Its replicator writes the templates. Run the same version of pgquorum on all nodes.';
    end if;
    foreach statement in array template.statements loop
      execute replace(pgquorum.fill_template(statement, entry), 'pgquorum_epoch_', entry ->> 'epoch');
    end loop;
  end if;
  update pgquorum.collection c set definition = entry #> '{live,definition}'
    where c.name = entry ->> 'name' and c.definition <> entry #> '{live,definition}';
end
$$;
comment on function pgquorum.follow_collection(jsonb) is
  'Installs, renews or removes our objects for one entry of pgquorum.schema_change.collections.';

create function pgquorum.repartitioned_by_migration() returns setof pgquorum.collection
  language plpgsql stable set search_path = pg_catalog, pg_temp as $$
begin
  return query select c.* from pgquorum.repartitioned() c
    where c.table_schema in (select s.name from pgquorum_ddl.replicated_schema s) order by c.name;
end
$$;
comment on function pgquorum.repartitioned_by_migration() is
  'The collections of replicated schemas whose partitions have changed.';

create function pgquorum.place_moved_triggers() returns boolean
  language plpgsql set search_path = pg_catalog, pg_temp as $$
begin
  perform pgquorum.place_partition_triggers(c.relation) from pgquorum.repartitioned_by_migration() c;
  return found;
end
$$;
comment on function pgquorum.place_moved_triggers() is
  'Reconciles our triggers with the partitions. False if no partition has moved.';

create function pgquorum.restore_triggers(change pgquorum.schema_change, of_table oid) returns void
  language plpgsql set search_path = pg_catalog, pg_temp as $$
declare
  statement text;
begin
  if change.query !~* 'able[[:space:]]+trigger[[:space:]]+(user|all)[[:>:]]' then return; end if;
  for statement in
    select format('alter table %s enable %s trigger %I', g.tgrelid::regclass, w.mode, g.tgname)
    from pg_trigger g join pg_proc p on p.oid = g.tgfoid,
      lateral (select case when g.tgname ~ '^~?pgquorum' then 'always' end) w (mode)
    where g.tgrelid = any (pgquorum.tree_of(of_table)) and p.pronamespace = 'pgquorum'::regnamespace
      and g.tgenabled <> case when w.mode is null then 'O' else 'A' end
  loop
    execute statement;
  end loop;
end
$$;
comment on function pgquorum.restore_triggers(pgquorum.schema_change, oid) is
  'DISABLE TRIGGER USER and ENABLE TRIGGER USER are meant for the triggers of the application. This undoes their'
  ' effect on our triggers.';

create function pgquorum.follow_schemas(made jsonb) returns void
  language plpgsql set search_path = pg_catalog, pg_temp as $$
begin
  insert into pgquorum_ddl.replicated_schema select m.key, s.schema_node, s.is_here, s.revision
    from jsonb_each(made) m, (select * from pgquorum_ddl.replicated_schema limit 1) s where m.value = 'true'
    on conflict do nothing;
  delete from pgquorum_ddl.replicated_schema s where made -> s.name = 'false';
end
$$;
comment on function pgquorum.follow_schemas(jsonb) is
  'A schema that a schema change creates is replicated from the same transaction on. The topology follows later.';

create function pgquorum.write_again(of_table regclass) returns void
  language plpgsql set search_path = pg_catalog, pg_temp set row_security = off as $$
declare
  was text := current_setting('session_replication_role');
begin
  -- Neither the triggers of users nor foreign keys must see this. An update would leave long values out of the WAL.
  set local session_replication_role = replica;
  execute (select format('with gone as (delete from %1$s returning %2$s)
      insert into %1$s (%2$s) overriding system value table gone', of_table, string_agg(quote_ident(a.attname), ', '))
    from pg_attribute a where a.attrelid = of_table and a.attnum > 0 and not a.attisdropped and a.attgenerated = '');
  perform set_config('session_replication_role', was, true);
end
$$;
comment on function pgquorum.write_again(regclass) is
  'Puts all rows of a new collection into the WAL, so that they reach the other nodes before the next statement.';

create function pgquorum.with_changed_values(change pgquorum.schema_change) returns setof text
  language sql stable set search_path = pg_catalog, pg_temp as $$
  -- Each statement that changes the name or the values of a column writes its row in pg_attribute. A catalog row with
  -- an age of at most 0 is of this transaction, or of a later one that has committed.
  with touched as (
    select a.attrelid as relation from jsonb_object_keys(change.fingerprint) f
      join pg_attribute a on a.attrelid = to_regclass(f) where a.attnum > 0 and age(a.xmin) <= 0
    union
    select a.attrelid from pg_enum e join pg_type t on e.enumtypid in (t.oid, t.typelem, t.typbasetype)
      join pg_attribute a on a.atttypid = t.oid
      where change.tag = 'ALTER TYPE' and change.query ~* 'rename' and age(e.xmin) <= 0
  )
  select c.name from touched join pgquorum.collection c on c.relation = touched.relation
    -- No consumer has rows of a collection that this transaction has made. Nothing updates a system column.
    join pg_attribute made on made.attrelid = to_regclass(format('pgquorum.%I', 'version_' || c.name))
  where made.attname = 'ctid' and age(made.xmin) > 0
$$;
comment on function pgquorum.with_changed_values(pgquorum.schema_change) is
  'The collections whose existing rows may look different after the schema change, although they were not written.';

create function pgquorum.finish_schema_change(change pgquorum.schema_change, is_origin boolean) returns void
  language plpgsql set search_path = pg_catalog, pg_temp set standard_conforming_strings = on
  set datestyle = 'ISO, YMD' set timezone = 'UTC' set bytea_output = hex set extra_float_digits = 1 as $$
declare
  entry jsonb;
begin
  perform pgquorum.check_schema_fence(change, is_origin);
  if change.schemas is not null then perform pgquorum.follow_schemas(change.schemas); end if;
  perform pgquorum.drop_leftover_indexes();
  if pgquorum.place_moved_triggers() or change.collections <> '[]' then perform pgquorum.place_wait_triggers(); end if;
  perform pgquorum.place_local_triggers(array_agg(t)) from jsonb_object_keys(change.fingerprint) f, to_regclass(f) t
    where t is not null having count(*) > 0;
  if change.tag = 'SETVAL' then
    perform pgquorum.skip_numbers(s, u.value::numeric)
      from jsonb_each_text(change.sequences) u join pg_sequence s on s.seqrelid = to_regclass(u.key);
  elsif change.sequences is not null then
    perform pgquorum.step_sequences(change.sequences);
  end if;
  if is_origin then
    perform pgquorum.report_gap(c, format('schema change %s has changed its columns', change.number))
      from pgquorum.with_changed_values(change) c;
  end if;
  -- Each node reports a drop, because consumers may read its last writes after the gap of another node.
  for entry in select e from jsonb_array_elements(change.collections) e where e -> 'live' = 'null' loop
    perform pgquorum.report_gap(entry ->> 'name', format('schema change %s has dropped it', change.number));
    delete from pgquorum.gap g where g.collection = entry ->> 'name';
  end loop;
  insert into pgquorum.schema_change select (change).*;
  for entry in select e from jsonb_array_elements(change.collections) e where e -> 'isNew' = 'true' loop
    if is_origin and entry ? 'hasRows' then
      perform pgquorum.write_again(c.relation) from pgquorum.collection c where c.name = entry ->> 'name';
    end if;
    execute pgquorum.fill_template((pgquorum.template_for(entry #> '{live,table,key}')).stamp, entry);
  end loop;
end
$$;
comment on function pgquorum.finish_schema_change(pgquorum.schema_change, boolean) is
  'Writes the row of a schema change, and then gives versions to the rows of the tables that it has turned into'
  ' collections.';

revoke execute on function pgquorum.follow_rename, pgquorum.follow_collection, pgquorum.place_moved_triggers,
  pgquorum.restore_triggers, pgquorum.follow_schemas, pgquorum.write_again, pgquorum.with_changed_values,
  pgquorum.finish_schema_change from public;
