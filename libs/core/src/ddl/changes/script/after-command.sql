-- The functions of the triggers during a statement, at its end, and at the commit.

-- A statement that takes the primary key from a table puts a row here, so that the commit checks the table.
create unlogged table if not exists pgquorum_ddl.lost_key ();
create or replace function pgquorum_ddl.check_keys() returns trigger language plpgsql security definer :PINNED as $$
begin
  delete from pgquorum_ddl.lost_key;
  perform pgquorum_ddl.call_pgquorum('select pgquorum.require_keys()');
  return null;
\ir without-context.sql
end
$$;
drop trigger if exists check_keys on pgquorum_ddl.lost_key;
create constraint trigger check_keys after insert on pgquorum_ddl.lost_key deferrable initially deferred
  for each row execute function pgquorum_ddl.check_keys();
alter table pgquorum_ddl.lost_key enable always trigger check_keys;

create or replace function pgquorum_ddl.note_dropped() returns event_trigger
  language plpgsql security definer :PINNED as $$
begin
  if not pgquorum_ddl.is_watching() then return; end if;
  perform set_config('pgquorum_ddl.dropped', jsonb_agg(jsonb_build_object('type', d.object_type, 'id', d.objid,
    'part', d.objsubid, 'names', d.address_names, 'isNamed', d.original, 'schema', coalesce(d.schema_name,
      pgquorum_ddl.schema_of(d.object_type, d.address_names, d.address_args))))::text, true)
  from pg_event_trigger_dropped_objects() d where d.original or not d.is_temporary;
end
$$;

create or replace function pgquorum_ddl.note_rewrite() returns event_trigger
  language plpgsql security definer :PINNED as $$
begin
  -- 4: a column gets another type.
  if pgquorum_ddl.is_watching() and pg_event_trigger_table_rewrite_reason() & 4 <> 0 then
    perform set_config('pgquorum_ddl.rewritten', 'true', true);
  end if;
end
$$;

create or replace function pgquorum_ddl.after_command() returns event_trigger
  language plpgsql security definer :PINNED as $$
declare
  context text;
  sent text;
  ordinal integer;
  schemas text[];
  objects jsonb;
  inside boolean;
  caller jsonb := pgquorum_ddl.noted('caller');
  stamp jsonb := pgquorum_ddl.noted('stamp');
begin
  if not pgquorum_ddl.is_watching() or tg_tag = 'REINDEX' then return; end if;
  -- A statement that has run this one must not take the stamp for its own.
  perform set_config('pgquorum_ddl.stamp', '', true);
  get diagnostics context = pg_context;
  if tg_tag = 'REFRESH MATERIALIZED VIEW' and context like '%pgquorum_ddl.call_pgquorum(%' then return; end if;
  context := coalesce(substring(context from '\n(.*)'), '');
  ordinal := pgquorum_ddl.count_statement(
    case context when '' then 'pgquorum_ddl.outer_count' else 'pgquorum_ddl.inner_count' end::regclass, context);
  if tg_tag = 'REFRESH MATERIALIZED VIEW' or stamp = pgquorum_ddl.stamp(tg_tag) then return; end if;
  schemas := array(select s.name from pgquorum_ddl.replicated_schema s);
  select coalesce(jsonb_agg(jsonb_build_object('type', c.object_type, 'tag', c.command_tag, 'id', c.objid,
      'catalog', c.classid::regclass, 'isNamed', true, 'schema', coalesce(c.schema_name,
      (select pgquorum_ddl.schema_of(c.object_type, a.object_names, a.object_args)
        from pg_identify_object_as_address(c.classid, c.objid, 0) a)))), '[]')
    into objects from pg_event_trigger_ddl_commands() c where not c.in_extension;
  objects := objects || coalesce(pgquorum_ddl.noted('dropped'), '[]');
  if tg_tag = 'ALTER SCHEMA' and exists (select from jsonb_each(pgquorum_ddl.present_schemas()) s
    where s.value <> pgquorum_ddl.noted('before') -> s.key)
  then
    perform pgquorum_ddl.refuse('it renames a replicated schema', 'First run: pgquorum schema-changes off');
  end if;
  -- The migration role may be named pgquorum, and "$user" in its search path then stands for our schema.
  if tg_tag like 'CREATE %' and caller ->> 'role' = pgquorum_ddl.role_of('as_migration_role')
    and 'pgquorum' = all (array[caller #>> '{path,0}', objects #>> '{0,schema}'])
  then
    perform pgquorum_ddl.refuse('it creates an object in schema pgquorum', 'Run: set search_path = public');
  end if;
  perform pgquorum_ddl.refuse_children(objects);
  inside := case
    when tg_tag = 'CREATE SCHEMA' and objects #>> '{0,schema}' = any (schemas) then true
    when tg_tag in ('GRANT', 'REVOKE') then
      pgquorum_ddl.noted('before') is distinct from to_jsonb(pgquorum_ddl.privileges())
    -- These belong to no schema. The administrator runs them on each node.
    when tg_tag in ('CREATE SCHEMA', 'CREATE EXTENSION', 'ALTER EXTENSION', 'ALTER DEFAULT PRIVILEGES') then
      objects <> '[]' and caller ->> 'role' = pgquorum_ddl.role_of('as_migration_role')
    else exists (select from jsonb_array_elements(objects) o where o ->> 'schema' = any (schemas)
      or o ->> 'catalog' = 'pg_class' and pgquorum_ddl.noted('before') ? (o ->> 'id')
      or o ->> 'tag' = 'CREATE TABLE' and exists (select from pg_class r join pg_namespace n on n.oid = r.relnamespace
        where r.oid = pg_partition_root((o ->> 'id')::oid) and n.nspname = any (schemas)))
  end;
  if inside is not true then
    if tg_tag not in ('GRANT', 'REVOKE') and objects @> '[{"isNamed": true, "schema": null}]'
      and caller ->> 'role' = pgquorum_ddl.role_of('as_migration_role')
    then
      raise warning '% is not replicated, and has changed only this node', tg_tag
        using hint = 'Its object belongs to no schema. Run the statement on each node that needs it.';
    end if;
    return;
  end if;
  sent := case context when '' then current_query()
    else split_part(substring(context from '^SQL statement "(.*)'), e'"\nPL/pgSQL', 1) end;
  perform pgquorum_ddl.refuse_temporary(tg_tag, sent), pgquorum_ddl.refuse_computed_bounds(tg_tag, sent);
  perform pgquorum_ddl.refuse_current_settings(tg_tag, sent);
  if pgquorum_ddl.count_writes(tg_tag) > pgquorum_ddl.noted('writes') then
    perform pgquorum_ddl.refuse('it calls a function that writes to a replicated table, and each node would call it',
      'Call the function in an UPDATE or INSERT. Create a materialized view WITH NO DATA, and then refresh it.');
  end if;
  perform pgquorum_ddl.require_right();
  perform pgquorum_ddl.call_pgquorum(format('select pgquorum.record_schema_change(%L)', jsonb_build_object(
    'tag', tg_tag, 'query', current_query(), 'context', context, 'ordinal', ordinal, 'objects', objects,
    'before', pgquorum_ddl.noted('before'), 'rewritten', pgquorum_ddl.noted('rewritten'),
    'sequences', pgquorum_ddl.noted('sequences'),
    'settings', (select jsonb_object_agg(s, current_setting(s)) from unnest(array['TimeZone', 'DateStyle',
      'IntervalStyle', 'timezone_abbreviations', 'array_nulls', 'transform_null_equals', 'extra_float_digits',
      'bytea_output']) s) || jsonb_build_object('standard_conforming_strings', caller -> 'strings', 'search_path', (
        select coalesce(string_agg(quote_ident(p), ', '), '') from jsonb_array_elements_text(caller -> 'path') p
        where p not like 'pg\_temp%')))));
  perform pgquorum_ddl.limit_lock_waits();
  -- SET CONSTRAINTS ALL IMMEDIATE must not bring the check forward.
  if exists (select from jsonb_array_elements(objects) o where o ->> 'type' = 'table constraint' and o ? 'names'
    and pgquorum_ddl.outline((select r.oid from pg_class r join pg_namespace n on n.oid = r.relnamespace
      where n.nspname = (o #>> '{names,0}')::name and r.relname = (o #>> '{names,1}')::name)) -> 'hasKey' = 'false')
  then
    set constraints pgquorum_ddl.check_keys deferred;
    insert into pgquorum_ddl.lost_key default values;
  end if;
\ir without-context.sql
end
$$;
