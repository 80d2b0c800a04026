-- Concurrent indexes: the other nodes first get an invalid index, and build it while replication goes on.

create table pgquorum.index_build (
  index oid not null,
  relation oid not null,
  search_path text collate "C" not null,
  is_awaited boolean not null default false,
  problem text collate "C",
  constraint index_build_pkey primary key (index)
);
comment on table pgquorum.index_build is
  'The work of libs/core/src/ddl/indexes/builds.pg.ts. A row stays until its build has left nothing behind.';
comment on column pgquorum.index_build.is_awaited is 'Whether the next schema change cannot run before this build.';

create view pgquorum.leftover_index as
  select distinct i.indexrelid as index, b.relation, r.relname::text collate "C" as name
  from pgquorum.index_build b join pg_index i on i.indrelid = b.relation join pg_class r on r.oid = i.indexrelid
  where r.relname ~ '_cc(new|old)[0-9]*$' and (not i.indisvalid or i.indexrelid > b.index);
comment on view pgquorum.leftover_index is
  'The second indexes that REINDEX CONCURRENTLY uses, and leaves if it fails. Rewriting the table makes them valid.';

create view pgquorum.unbuilt_index as
  select b.index, b.relation, r.relname::text collate "C" as name, b.problem
  from pgquorum.index_build b join pg_index i on i.indexrelid = b.index and i.indrelid = b.relation
  join pg_class r on r.oid = b.index
  where not i.indisvalid and b.index not in (select l.index from pgquorum.leftover_index l);
comment on view pgquorum.unbuilt_index is
  'The indexes that another node has created concurrently, until they are valid.';

create function pgquorum.drop_leftover_indexes() returns void
  language plpgsql set search_path = pg_catalog, pg_temp as $$
declare
  leftover regclass;
begin
  for leftover in select i.index from pgquorum.leftover_index i where exists (select from pg_locks l
    where l.pid = pg_backend_pid() and l.relation = i.relation and l.mode = 'AccessExclusiveLock')
  loop
    execute format('drop index %s', leftover);
  end loop;
end
$$;
comment on function pgquorum.drop_leftover_indexes() is
  'Cleans up after the builds that this transaction has interrupted, if that needs no further lock.';

create function pgquorum.needed_builds(statement text) returns setof pgquorum.index_build
  language sql stable set search_path = pg_catalog, pg_temp as $$
  select b.* from pgquorum.index_build b where exists (
    select from pg_class r where strpos(lower(statement), lower(r.relname::text collate "default")) > 0 and case
      when r.oid = b.index then statement ~* 'using[[:space:]]+index|attach[[:space:]]+partition'
      when r.oid = b.relation then statement ~* 'including[[:space:]]+(all|indexes)|attach[[:space:]]+partition'
      else statement ~* '[[:<:]](index|unique|primary)[[:>:]]' and statement !~* 'concurrently|on[[:space:]]+only'
    end and r.oid = any (array[b.index, b.relation] || array(select pg_partition_ancestors(b.relation)::oid)))
$$;
comment on function pgquorum.needed_builds(text) is
  'The builds before whose end a statement may succeed with another result: it copies, attaches or uses their indexes.';

create function pgquorum.check_indexes(event jsonb, statement text) returns jsonb
  language plpgsql set search_path = pg_catalog, pg_temp as $$
declare
  named oid := (select min((o ->> 'id')::oid) from jsonb_array_elements(event -> 'objects') o
    where o ->> 'type' = 'index');
  busy regclass := (select min(b.relation) from pgquorum.needed_builds(statement) b
    where b.index in (select u.index from pgquorum.unbuilt_index u)
      or b.relation in (select l.relation from pgquorum.leftover_index l));
begin
  -- The statement cannot wait, because the build waits for every older snapshot.
  if busy is not null then
    raise exception 'this node is still building an index of table %', busy using errcode = '55P03',
      hint = 'Try again later, or run the statement on the node where the index was created.';
  end if;
  perform pgquorum.refuse_schema_change(format('only this node has the invalid index %s', r.oid::regclass),
    'Drop the index, and create it again.') from pg_index i join pg_class r on r.oid = i.indexrelid
    -- The statement names the index, or has made it a part of a partitioned index.
    where r.relkind = 'i' and not i.indisvalid
      and (r.oid = named or exists (select from pg_inherits h where h.inhrelid = r.oid and age(h.xmin) <= 0))
      and r.oid not in (select u.index from pgquorum.unbuilt_index u);
  return case event ->> 'tag' when 'CREATE INDEX' then pgquorum.describe_index(named) end;
end
$$;
comment on function pgquorum.check_indexes(jsonb, text) is
  'Refuses a statement that depends on an invalid index. Returns the value of pgquorum.schema_change.index.';

create function pgquorum.queue_index_build(change pgquorum.schema_change) returns void
  language plpgsql set search_path = pg_catalog, pg_temp as $$
declare
  made pg_index;
begin
  select i.* into made from pg_index i join pg_class r on r.oid = i.indexrelid and r.relkind = 'i'
    where r.oid = to_regclass(format('%I.%I', change.index ->> 'schema', change.index ->> 'name')) and not i.indisvalid;
  if not found then return; end if;
  -- Libraries create a table and its indexes, and use them at once. If nobody has to wait, the index is valid then.
  if pg_relation_size(made.indrelid) = 0 then
    begin
      execute format('lock table %s nowait', made.indrelid::regclass);
      perform pgquorum.run_as_migration_role(change, format('reindex index %s', made.indexrelid::regclass));
      return;
    exception when lock_not_available or wrong_object_type then
      null; -- it is in use, or is a materialized view
    end;
  end if;
  insert into pgquorum.index_build values (made.indexrelid, made.indrelid, change.settings ->> 'search_path')
    on conflict do nothing;
end
$$;
comment on function pgquorum.queue_index_build(pgquorum.schema_change) is
  'If the index of a schema change is invalid here, leaves it to the replicator to build it.';

revoke execute on function pgquorum.drop_leftover_indexes, pgquorum.queue_index_build from public;
