-- The functions of the event triggers at the start of a statement.

-- Records the role and the search path of the caller. Only a function without "security definer" and "set" sees these
-- values. So this function cannot set a safe search path: it qualifies every name, and uses no operator. Its triggers
-- run right before those of the other functions, whose names sort later, so nobody can forge what it records.
create or replace function pgquorum_ddl.note_caller() returns event_trigger language plpgsql as $$
begin
  perform pg_catalog.set_config('pgquorum_ddl.caller', pg_catalog.json_build_object(
    'role', current_user, 'path', pg_catalog.current_schemas(false),
    'strings', pg_catalog.current_setting('standard_conforming_strings'))::pg_catalog.text, true);
end
$$;

create or replace function pgquorum_ddl.before_command() returns event_trigger
  language plpgsql security definer :PINNED as $$
declare
  context text;
  one pg_sequence;
  last bigint;
  sequences jsonb := '{}';
begin
  if not pgquorum_ddl.is_watching() or tg_tag = 'REFRESH MATERIALIZED VIEW' then return; end if;
  get diagnostics context = pg_context;
  perform pgquorum_ddl.ask_ahead(case when context like e'%\n%' then
    split_part(substring(context from '^[^\n]*\nSQL statement "(.*)'), e'"\nPL/pgSQL', 1) else current_query() end);
  context := lower(case when context like e'%\n%' then context else current_query() end);
  perform set_config('pgquorum_ddl.dropped', '', true), set_config('pgquorum_ddl.rewritten', '', true);
  perform set_config('pgquorum_ddl.stamp', coalesce(pgquorum_ddl.stamp(tg_tag)::text, ''), true);
  perform set_config('pgquorum_ddl.writes', coalesce(pgquorum_ddl.count_writes(tg_tag)::text, ''), true);
  -- Postgres does not say yet which table it is about.
  perform set_config('pgquorum_ddl.before', case
    when tg_tag in ('GRANT', 'REVOKE') then to_jsonb(pgquorum_ddl.privileges())
    when tg_tag = 'ALTER SCHEMA' then pgquorum_ddl.present_schemas()
    when tg_tag like 'ALTER %' then (
      select jsonb_object_agg(r.oid, pgquorum_ddl.outline(r.oid))
      from pgquorum_ddl.replicated_schema s join pg_namespace n on n.nspname = s.name::name
      join pg_class r on r.relnamespace = n.oid and r.relkind in ('r', 'p', 'v', 'm', 'S')
      where strpos(context, lower(r.relname::text collate "default")) > 0 or r.relispartition and strpos(context,
        (select lower(t.relname::text collate "default") from pg_class t where t.oid = pg_partition_root(r.oid))) > 0)
    end::text, true);
  -- RESTART erases where a sequence stood, and the statement need not name the sequence.
  if tg_tag in ('ALTER SEQUENCE', 'ALTER TABLE') and context ~ '\m(restart|increment|start|cycle|m..value)\M' then
    for one in select q.* from pgquorum_ddl.replicated_schema s join pg_namespace n on n.nspname = s.name::name
      join pg_class r on r.relnamespace = n.oid and pg_has_role(r.relowner, 'usage')
      join pg_sequence q on q.seqrelid = r.oid
    loop
      execute format('select last_value from %s', one.seqrelid::regclass) into last;
      sequences := sequences || jsonb_build_object(one.seqrelid, to_jsonb(one) || jsonb_build_object('last', last));
    end loop;
  end if;
  perform set_config('pgquorum_ddl.sequences', sequences::text, true);
  if tg_tag = 'ALTER TABLE' and context ~ 'detach\s+partition\s[^;]*\sconcurrently' and exists (
    select from pg_partitioned_table p where pgquorum_ddl.noted('before') ? p.partrelid::text
  ) then
    perform pgquorum_ddl.refuse('it commits before it is complete', 'Leave out CONCURRENTLY.');
  end if;
\ir without-context.sql
end
$$;

-- REINDEX stays on its node. It must not make an index valid whose creation has failed, because no other node has that
-- index. Postgres fires event triggers for REINDEX from version 17 on.
create or replace function pgquorum_ddl.before_reindex() returns event_trigger
  language plpgsql security definer :PINNED as $$
declare
  context text;
  invalid regclass;
begin
  if tg_tag <> 'REINDEX' or not pgquorum_ddl.is_watching() then return; end if;
  get diagnostics context = pg_context;
  select r.oid into invalid from regexp_matches(case when context like e'%\n%' then context else current_query() end,
      'reindex\s*(?:\([^)]*\)\s*)?(\w+)\s*(concurrently\M\s*)?'
      '((?:"[^"]+"|\w+)(?:\.(?:"[^"]+"|\w+))?)?', 'gi') m (part),
    pg_index i join pg_class r on r.oid = i.indexrelid join pg_class t on t.oid = i.indrelid
    join pg_namespace n on n.oid = r.relnamespace join pgquorum_ddl.replicated_schema s on s.name::name = n.nspname
    -- With CONCURRENTLY, Postgres skips the invalid indexes that the statement does not name.
    where not i.indisvalid and r.relkind = 'i' and (m.part[2] is null or lower(m.part[1]) = 'index')
      and case lower(m.part[1]) when 'database' then true
        when 'schema' then parse_ident(m.part[3])::name[] = array[n.nspname]
        when 'table' then parse_ident(m.part[3])::name[] <@ array[n.nspname, t.relname]
        when 'index' then parse_ident(m.part[3])::name[] <@ array[n.nspname, r.relname] end;
  if found then
    perform pgquorum_ddl.refuse(format('it makes index %s valid only on this node', invalid),
      'If its creation has failed, drop the index and create it again.'
      ' If it was created on another node, pgquorum builds it here.');
  end if;
\ir without-context.sql
end
$$;
