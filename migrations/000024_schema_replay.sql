-- What a node needs to send its schema changes, and to repeat those of the schema node.

alter publication pgquorum add table pgquorum.schema_change;
alter publication pgquorum_thin add table pgquorum.schema_change;

create table pgquorum.former_table (
  relation oid not null,
  key_columns text[] collate "C" not null,
  collection text collate "C" not null,
  constraint former_table_pkey primary key (relation, key_columns)
);
comment on table pgquorum.former_table is
  'Tables and version tables that a schema change has dropped, or whose key it has changed. Capture reads their'
  ' changes from the WAL afterwards.';

create table pgquorum.replaced_statement (
  number bigint not null,
  statement text collate "C",
  constraint replaced_statement_pkey primary key (number)
);
comment on table pgquorum.replaced_statement is
  'An operator writes here the statement that this node runs instead of a schema change that fails. Null runs nothing.';

create function pgquorum.run_as_migration_role(change pgquorum.schema_change, statement text) returns void
  language plpgsql set search_path = pg_catalog, pg_temp as $$
declare
  migration_role name := pgquorum_ddl.role_of('as_migration_role');
begin
  -- Functions that check their caller look at the setting "role", and otherwise at the role that has logged in.
  insert into pgquorum_ddl.pending values ('as_migration_role', change.settings, statement);
  perform set_config('role', migration_role, true);
  refresh materialized view pgquorum_ddl.as_migration_role;
  perform set_config('role', 'none', true);
  delete from pgquorum_ddl.pending p where p.view = 'as_migration_role';
end
$$;
comment on function pgquorum.run_as_migration_role(pgquorum.schema_change, text) is 'Runs the statement of a change.';

create function pgquorum.delete_copies(change pgquorum.schema_change, is_replaced boolean) returns void
  language plpgsql set search_path = pg_catalog, pg_temp set row_security = off as $$
declare
  one pg_class;
begin
  -- The session is one of replication, so foreign keys do not act.
  for one in select r.* from jsonb_each(change.copies) c join pg_class r on r.oid = to_regclass(c.key)
    where c.value = to_jsonb(is_replaced)
  loop
    execute format(case one.relkind when 'm' then 'refresh materialized view %s with no data' else 'delete from %s' end,
      one.oid::regclass);
  end loop;
end
$$;
comment on function pgquorum.delete_copies(pgquorum.schema_change, boolean) is 'See pgquorum.schema_change.copies.';

create function pgquorum.copy_tables_again(change pgquorum.schema_change) returns void
  language plpgsql set search_path = pg_catalog, pg_temp set row_security = off as $$
declare
  one pgquorum.collection;
begin
  for one in select c.* from pgquorum.collection c
    where c.relation in (select to_regclass(f) from jsonb_object_keys(change.fingerprint) f)
  loop
    execute format('delete from %s; delete from pgquorum.%I', one.relation::regclass, 'version_' || one.name);
    delete from pgquorum.horizon h where h.collection = one.name;
    insert into pgquorum.pause as p (collection, origin, missed, code, reason)
      select one.name, s.origin, true, 'position_lost',
        format('its old rows did not fit schema change %s', change.number)
      from pgquorum.full_source s on conflict (collection, origin, missed) do update set times = p.times + 1;
  end loop;
end
$$;
comment on function pgquorum.copy_tables_again(pgquorum.schema_change) is
  'On a learner: empties the tables of a schema change, and has their rows copied from the full nodes.';

create function pgquorum.run_schema_change(given jsonb, statement text) returns boolean
  language plpgsql set search_path = pg_catalog, pg_temp as $$
declare
  change pgquorum.schema_change := jsonb_populate_record(null::pgquorum.schema_change, given);
  last bigint;
  differing text;
  was_replica boolean := current_setting('session_replication_role') = 'replica';
begin
  perform pg_advisory_xact_lock(hashtextextended('pgquorum collections', 0));
  select coalesce(max(c.number), 0) into last from pgquorum.schema_change c;
  if last >= change.number then return false; end if;
  if last < change.number - 1 then
    raise exception 'schema change % must wait for %', change.number, last + 1 using errcode = 'PQ061';
  end if;
  -- Somebody has prepared this node for the schema.
  if change.tag = 'CREATE SCHEMA' and exists (select from pg_namespace n where change.schemas ? n.nspname::text) then
    statement := null;
  end if;
  -- The statement may restart a sequence outside the range of this node.
  perform pgquorum.open_range(to_regclass(s ->> 'name')) from jsonb_array_elements(change.sequences -> 'all') s
    where change.tag like 'ALTER %';
  perform pgquorum.delete_copies(change, true);
  if statement is not null and jsonb_path_exists(change.copies, '$.* ? (@ == false)') then
    -- The migration may have corrected the rows while the table had no key, which no other node has seen.
    begin
      perform pgquorum.run_as_migration_role(change, statement);
      statement := null;
    exception when integrity_constraint_violation or data_exception then
      perform pgquorum.delete_copies(change, false);
    end;
  end if;
  if statement is not null and change.tag in ('ALTER TABLE', 'CREATE INDEX')
    and exists (select from pgquorum.node n where n.learners ? n.name)
  then
    -- A learner that resyncs lacks the writes that made the rows fit, such as those before "set not null".
    begin
      perform pgquorum.run_as_migration_role(change, statement);
      statement := null;
    exception when integrity_constraint_violation or data_exception then
      perform pgquorum.copy_tables_again(change);
    end;
  end if;
  if statement is not null then perform pgquorum.run_as_migration_role(change, statement); end if;
  if change.index is not null then perform pgquorum.queue_index_build(change); end if;
  perform pgquorum.restore_triggers(change, to_regclass(f)) from jsonb_object_keys(change.fingerprint) f;
  select string_agg(f.key, ', ') into differing from jsonb_each_text(change.fingerprint) f
    where f.value is distinct from pgquorum.table_fingerprint(to_regclass(f.key));
  if differing is not null then
    raise exception 'after schema change %, table % differs from that on node %', change.number, differing, change.node
      using errcode = 'PQ062', hint = 'Compare the output of pg_dump --schema-only of both nodes.';
  end if;
  -- The foreign keys of our own tables must act when a collection is dropped.
  if change.collections @> '[{"live": null}]' then set local session_replication_role = origin; end if;
  -- This node notes its partitions later. So one that has come and gone since then does not count as moved.
  perform pgquorum.place_partition_triggers(c.relation) from pgquorum.collection c
    join pg_partitioned_table p on p.partrelid = c.relation where change.query ~* 'detach';
  perform pgquorum.place_moved_triggers();
  perform pgquorum.follow_collection(e.value) from jsonb_array_elements(change.collections) e;
  if was_replica then set local session_replication_role = replica; end if;
  perform pgquorum.finish_schema_change(change, false);
  return true;
end
$$;
comment on function pgquorum.run_schema_change(jsonb, text) is
  'Runs the statement of another node''s schema change as the migration role. Returns false if it has run here before.';

revoke execute on function pgquorum.run_as_migration_role, pgquorum.delete_copies, pgquorum.copy_tables_again,
  pgquorum.run_schema_change from public;
