-- Local tables: docs/guides/attaching.md#tables-that-are-not-replicated.
--
-- Nothing here waits for the lock of a table. A table that is locked is left for the next round of housekeeping.

create view pgquorum.local_table as
  select r.oid as relation, n.nspname::text collate "C" as schema, r.relkind as kind,
    pg_has_role(r.relowner, 'usage') as is_owned,
    (n.nspname::text, r.relname::text) in (
      select d ->> 'schema', d ->> 'name'
      from pgquorum.topology_part p, jsonb_array_elements(p.value::jsonb -> 'value') d
      where p.kind = 'settings' and p.name = 'local-tables') as is_declared
  from pg_class r join pg_namespace n on n.oid = r.relnamespace
  where r.relkind in ('r', 'p', 'm') and not r.relispartition
    and not exists (select from pgquorum.collection c where c.relation = r.oid)
    and not exists (select from pg_depend d
      where d.classid = 'pg_class'::regclass and d.objid = r.oid and d.deptype = 'e');
comment on view pgquorum.local_table is
  'The tables and materialized views of all schemas that are neither collections nor parts of an extension.';

create view pgquorum.whole_schema as
  select c.table_schema as name from pgquorum.collection c where c.definition #> '{attached,withSchema}' = 'true'
  union select s.name
  from pgquorum.topology_part p, jsonb_array_elements_text(p.value::jsonb #> '{value,schemas}') s (name)
  where p.kind = 'settings' and p.name = 'schema-changes';
comment on view pgquorum.whole_schema is 'The schemas that were attached as a whole, or whose changes are replicated.';

-- The warning through the SQL port
-- ---------------------------------------------------------------------------------------------------------------------

create function pgquorum.warn_local() returns trigger
  language plpgsql security definer set search_path = pg_catalog, pg_temp set standard_conforming_strings = on as $$
declare
  warned constant text := 'pgquorum.warned_' || tg_relid;
begin
  if current_setting('pgquorum.port', true) is null or current_setting(warned, true) = 'on' then return null; end if;
  perform set_config(warned, 'on', false);
  -- A busy table keeps this trigger for a while after it was declared local.
  if exists (select from pgquorum.local_table t where t.relation = tg_relid and not t.is_declared) then
    raise warning 'table % is not replicated, so a failover loses its rows', tg_relid::regclass using hint = format(
      'To replicate it, run: pgquorum attach %1$s --fix. If that is intended, run: pgquorum keep-local %1$s',
      regexp_replace(replace(tg_relid::regclass::text, '''', '''\'''''), '^.*[^a-z0-9_.].*$', '''\&'''));
  end if;
  return null;
end
$$;
comment on function pgquorum.warn_local() is 'Warns a session of the SQL port at its first write to a local table.';
revoke execute on function pgquorum.warn_local() from public;

create function pgquorum.place_local_triggers(among oid[] default null) returns void
  language plpgsql set search_path = pg_catalog, pg_temp set plan_cache_mode = force_custom_plan set jit = off as $$
declare
  one record;
begin
  if to_regnamespace('pgquorum_ddl') is null then return; end if;
  for one in
    select coalesce(w.relation, g.tgrelid)::regclass as relation, w.relation is not null as is_wanted
    from (select t.relation from pgquorum.local_table t
      where (among is null or t.relation = any (among)) and t.kind <> 'm' and t.is_owned and not t.is_declared
        and t.schema in (select s.name from pgquorum_ddl.replicated_schema s)
        -- On a joining node, all tables are local at first.
        and not exists (select from pgquorum.node n where n.joining_since is not null)) w
    full join (select g.tgrelid from pg_trigger g where (among is null or g.tgrelid = any (among))
      and g.tgname = 'pgquorum_local' and g.tgfoid = 'pgquorum.warn_local'::regproc) g on g.tgrelid = w.relation
    -- The server has room for only so many locks.
    where g.tgrelid is null or w.relation is null order by 1 limit 500
  loop
    begin
      execute format(case when one.is_wanted then
        'lock table only %1$s in share row exclusive mode nowait;
        create or replace trigger pgquorum_local before insert or update or delete or truncate on %1$s
          for each statement execute function pgquorum.warn_local()'
      else 'lock table only %1$s nowait; drop trigger if exists pgquorum_local on %1$s' end, one.relation);
    exception when lock_not_available or undefined_table or syntax_error or insufficient_privilege then
      null; -- the table is busy, or was dropped and has only a number now, or its owner has revoked its own privileges
    end;
  end loop;
end
$$;
comment on function pgquorum.place_local_triggers(oid[]) is
  'Puts warn_local on the local tables of replicated schemas that are not declared local, and on no other table.';

-- Local tables with rows
-- ---------------------------------------------------------------------------------------------------------------------

create table pgquorum.filled_table (
  relation oid not null,
  since timestamptz not null default clock_timestamp(),
  constraint filled_table_pkey primary key (relation)
);
comment on table pgquorum.filled_table is 'The local tables that have rows on this node, and are not declared local.';

create function pgquorum.seems_filled(leaf pg_class) returns boolean
  language plpgsql set search_path = pg_catalog, pg_temp set row_security = off as $$
declare
  -- Where only deleted rows are left, the search for a row ends after so many pages.
  pages constant integer := 1000;
  is_filled boolean;
begin
  begin
    if not pg_has_role(leaf.relowner, 'usage') then raise insufficient_privilege; end if;
    execute format('lock table only %s in access share mode nowait', leaf.oid::regclass);
    if pg_relation_size(leaf.oid) = 0 then
      is_filled := false;
    else
      execute format('select true from only %s where ctid < %L limit 1', leaf.oid::regclass, format('(%s,0)', pages))
        into is_filled;
      if pg_relation_size(leaf.oid) <= pages * current_setting('block_size')::bigint then
        is_filled := is_filled is true;
      end if;
    end if;
    raise no_data_found; -- this releases the lock
  exception when no_data_found or lock_not_available or insufficient_privilege or undefined_table or syntax_error then
    return coalesce(is_filled, pg_stat_get_live_tuples(leaf.oid) > 0 or leaf.reltuples > 0);
  end;
end
$$;
comment on function pgquorum.seems_filled(pg_class) is
  'Whether a table has a row. If it is locked, or pgquorum may not read it, the statistics decide.';

create function pgquorum.watch_local_tables() returns void
  language plpgsql set search_path = pg_catalog, pg_temp set jit = off set lock_timeout = 50 as $$
declare
  filled oid[] := array(
    with local as materialized (
      select t.relation, t.kind from pgquorum.local_table t
      where t.kind <> 'm' and not t.is_declared and t.schema in (select s.name from pgquorum.whole_schema s)
        and not exists (select from pgquorum.node n where n.joining_since is not null))
    select t.relation from local t where exists (
      select from pg_class r
      where r.oid = any (case t.kind when 'p' then pgquorum.tree_of(t.relation) else array[t.relation] end)
        and case when r.relkind = 'r' then pgquorum.seems_filled(r) end));
begin
  delete from pgquorum.filled_table f where f.relation <> all (filled);
  insert into pgquorum.filled_table (relation) select unnest(filled)
    except select f.relation from pgquorum.filled_table f on conflict do nothing;
  perform pgquorum.place_local_triggers();
end
$$;
comment on function pgquorum.watch_local_tables() is 'For housekeeping: renews pgquorum.filled_table and the triggers.';

-- Materialized views on a new writer
-- ---------------------------------------------------------------------------------------------------------------------

create table pgquorum.outdated_view (
  relation oid not null,
  version xid not null,
  since timestamptz not null default clock_timestamp(),
  constraint outdated_view_pkey primary key (relation)
);
comment on table pgquorum.outdated_view is
  'The materialized views that this node had when it last took over as the writer.';
comment on column pgquorum.outdated_view.version is
  'The xmin of its row in pg_class. The view is outdated while that stays the same: every REFRESH updates the row.';

create function pgquorum.note_outdated_views() returns void
  language sql set search_path = pg_catalog, pg_temp set jit = off as $$
  delete from pgquorum.outdated_view;
  insert into pgquorum.outdated_view (relation, version)
    select r.oid, r.xmin from pg_class r join pg_namespace n on n.oid = r.relnamespace
    where r.relkind = 'm' and n.nspname::text in (select s.name from pgquorum.whole_schema s) on conflict do nothing
$$;
comment on function pgquorum.note_outdated_views() is 'Runs when this node opens as the writer after another node.';

revoke execute on function pgquorum.place_local_triggers, pgquorum.seems_filled, pgquorum.watch_local_tables,
  pgquorum.note_outdated_views from public;
