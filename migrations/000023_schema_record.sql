-- On the schema node: turns a statement into a row of pgquorum.schema_change. Read record_schema_change first.

create function pgquorum.made_schemas(event jsonb) returns jsonb
  language plpgsql stable set search_path = pg_catalog, pg_temp as $$
begin
  return (select jsonb_object_agg(o ->> 'schema', event ->> 'tag' = 'CREATE SCHEMA'
      or (select c.tag from pgquorum.schema_change c where c.schemas ? (o ->> 'schema') order by c.number limit 1)
        is distinct from 'CREATE SCHEMA'
      or not exists (select from pgquorum_ddl.replicated_schema s
        where not event -> 'objects' @> jsonb_build_array(jsonb_build_object('type', 'schema', 'schema', s.name))))
    from jsonb_array_elements(event -> 'objects') o
    where o ->> 'type' = 'schema' and case event ->> 'tag' when 'CREATE SCHEMA' then true when 'DROP SCHEMA' then
      o ->> 'schema' in (select s.name from pgquorum_ddl.replicated_schema s) end);
end
$$;
comment on function pgquorum.made_schemas(jsonb) is
  'The value of pgquorum.schema_change.schemas. A dropped schema stays in the list if an operator has put it there, or'
  ' if the list would become empty, which would switch the event triggers off.';

create function pgquorum.settings_read_by(code text) returns jsonb
  language sql stable strict set search_path = pg_catalog, pg_temp as $$
  with recursive reached (code) as (
    select settings_read_by.code collate "default"
    union select d.code from reached r, lateral (
      select p.proname, concat(p.prosrc, pg_get_function_sqlbody(p.oid)) collate "default" from pg_proc p
      where p.oid >= 16384 and p.probin is null and p.pronamespace::regnamespace::text !~ '^pgquorum'
      union all select t.typname, concat(t.typdefault, pg_get_constraintdef(k.oid)) collate "default"
      from pg_type t left join pg_constraint k on k.contypid = t.oid where t.oid >= 16384 and t.typtype = 'd'
    ) d (name, code) where strpos(lower(r.code), lower(d.name::text collate "default")) > 0
  ) select jsonb_object_agg(m.name[1], current_setting(m.name[1], true))
  from reached r,
    regexp_matches(r.code, 'current_setting[[:space:]]*[(][[:space:]]*''([^''.]+[.][^'']+)''', 'gi') m (name)
  where m.name[1] !~* '^pgquorum' and not exists (select from pg_settings s where s.name = lower(m.name[1]))
    and current_setting(m.name[1], true) is not null
$$;
comment on function pgquorum.settings_read_by(text) is
  'The custom settings that this code names, or the functions and domains that it names. Postgres has no list of them.';

create function pgquorum.evaluated_code(event jsonb, statement text) returns text
  language sql stable set search_path = pg_catalog, pg_temp as $$
  select string_agg(c.code, ' ') from (
    select statement where event -> 'rewritten' = 'true' or event ->> 'tag' = 'ALTER DOMAIN'
    union all select e.code from jsonb_array_elements(event -> 'objects') o,
      lateral (select (o ->> 'id')::oid, event -> 'before' -> (o ->> 'id')) t (id, before), lateral (
        select concat(format_type(a.atttypid, null), ' ', pg_get_expr(f.adbin, f.adrelid))
        from pg_attribute a left join pg_attrdef f on f.adrelid = a.attrelid and f.adnum = a.attnum
        where a.attrelid = t.id and a.attnum > 0 and not a.attisdropped and not t.before -> 'columns' ? a.attnum::text
        union all select pg_get_constraintdef(k.oid) from pg_constraint k
        where k.conrelid = t.id and k.contype = 'c' and k.convalidated
          and t.before -> 'constraints' -> k.oid::text is distinct from 'true'
      ) e (code) where o ->> 'type' = 'table' and t.before is not null
  ) c (code)
$$;
comment on function pgquorum.evaluated_code(jsonb, text) is
  'What a statement has computed or checked for existing rows. Only the settings of this code go to the other nodes,'
  ' because others may be secret.';

create function pgquorum.as_create_table(event jsonb) returns jsonb
  language plpgsql set search_path = pg_catalog, pg_temp as $$
declare
  made pg_class := (select r from pg_class r where r.oid = (event #>> '{objects,0,id}')::oid);
  columns text := (select string_agg(concat(quote_ident(a.attname), ' ', format_type(a.atttypid, a.atttypmod),
      ' collate ' || nullif(a.attcollation, t.typcollation)::regcollation), ', ' order by a.attnum)
    from pg_attribute a join pg_type t on t.oid = a.atttypid where a.attrelid = made.oid and a.attnum > 0);
begin
  -- Like an insert, so that pgquorum_ddl.has_written sees it.
  execute format('lock table %s in row exclusive mode', made.oid::regclass);
  return jsonb_set(event, '{objects,0,tag}', '"CREATE TABLE"') || jsonb_build_object(
    'tag', 'CREATE TABLE', 'context', '', 'ordinal', 1,
    'query', format('create %stable %s (%s)%s', case made.relpersistence when 'u' then 'unlogged ' end,
      made.oid::regclass, columns, ' with (' || array_to_string(made.reloptions, ', ') || ')'));
end
$$;
comment on function pgquorum.as_create_table(jsonb) is
  'Turns the event of CREATE TABLE AS or SELECT INTO into that of a plain CREATE TABLE. The other nodes must not run'
  ' the query: they would compute rows of their own. They get the rows when the table gets its key.';

create function pgquorum.follow_table(of_table oid, event jsonb) returns jsonb
  language plpgsql set search_path = pg_catalog, pg_temp as $$
declare
  here pgquorum.collection;
  -- The collection of the table, or that of its partitioned table.
  whole text := (select c.name from pgquorum.collection c
    where c.relation = coalesce(pg_partition_root(of_table), of_table));
  before jsonb := event -> 'before' -> of_table::text;
  exists_now boolean := exists (select from pg_class r where r.oid = of_table);
  reason text;
  entry jsonb;
  entries jsonb := '[]';
  is_new boolean := event ->> 'tag' in ('CREATE TABLE', 'CREATE SCHEMA') and exists (
    select from jsonb_array_elements(event -> 'objects') o
    where o ->> 'tag' = 'CREATE TABLE' and (o ->> 'id')::oid = of_table);
begin
  select * into here from pgquorum.collection c where c.relation = of_table;
  insert into pgquorum.just_made select pg_current_xact_id(), of_table, 0 where is_new
    union all select pg_current_xact_id(), of_table, a.attnum from pg_attribute a
    where a.attrelid = of_table and a.attnum > 0 and not a.attisdropped and not before -> 'columns' ? a.attnum::text
    on conflict do nothing;
  if exists_now and whole is not null then
    reason := coalesce(pgquorum.why_unfit(of_table),
      case when here.name is null then pgquorum.why_unfit_partition(of_table) end, (
      select 'the triggers of pgquorum must stay as they are: name only your own triggers'
      from pg_trigger g join pg_proc p on p.oid = g.tgfoid
      where g.tgrelid = of_table and p.pronamespace = 'pgquorum'::regnamespace
      having count(*) filter (where g.tgenabled = 'A' and g.tgname like 'pgquorum%' and g.tgname <> 'pgquorum_wait') < 4
        or count(*) filter (where g.tgenabled <> 'A') <> 1 or bool_or(g.tgenabled = 'D')));
    if reason is not null then
      perform pgquorum.refuse_schema_change(
        format('table %s could not stay a collection: %s', of_table::regclass, reason),
        'Or detach the collection first: pgquorum detach ' || whole);
    end if;
    perform pgquorum.refuse_schema_change(format('in table %s, %s', c.relation, w.reason),
      'First change its counters and groups with pgquorum.set_merge().')
      from pgquorum.collection c, pgquorum.why_not_merged(c.relation, c.definition -> 'conflicts') w (reason)
      where c.name = whole and w.reason is not null;
  end if;
  if before is not null then perform pgquorum.check_foreign_keys(of_table, before); end if;
  if here.name is not null then entry := pgquorum.changed_collection(here, event); end if;
  -- Nothing is under way for a table that is no collection. If it is empty here, a tool is still building it.
  if exists_now and (whole is not null or pgquorum.has_rows(of_table)) then
    reason := pgquorum.why_quiesce(of_table, event);
    if reason is not null then perform pgquorum.require_quiesced('it ' || reason); end if;
  end if;
  if entry is not null then
    perform pgquorum.follow_collection(entry);
    entries := entries || entry;
  end if;
  if is_new or exists_now and entry -> 'live' = 'null'
    or here.name is null and pgquorum.key_of(of_table) is not null and (before -> 'hasKey' = 'false'
      or before -> 'isLogged' = 'false' and pgquorum_ddl.outline(of_table) -> 'isLogged' = 'true')
  then
    entry := pgquorum.new_collection(of_table);
    if entry is not null then
      entry := entry || pgquorum.gain_key(of_table);
      perform pgquorum.follow_collection(entry);
      entries := entries || entry;
    end if;
  end if;
  if pgquorum.is_replicated(of_table) then
    perform pgquorum.check_reruns(of_table, whole is null);
  elsif exists_now and pgquorum.checks_rows(of_table, event) then
    perform pgquorum.check_local_rows(coalesce(pg_partition_root(of_table), of_table));
  end if;
  return entries;
end
$$;
comment on function pgquorum.follow_table(oid, jsonb) is
  'Checks what a statement has done to one table, and reconciles our objects with it. Returns the entries.';

create function pgquorum.repartition(here pgquorum.collection, event jsonb) returns jsonb
  language plpgsql set search_path = pg_catalog, pg_temp as $$
declare
  now jsonb := pgquorum.partitions_of(here.relation);
  came oid[] := array(select p::oid from jsonb_object_keys(now) p where not here.partitions ? p);
  went oid[] := array(select p::oid from jsonb_object_keys(here.partitions) p where not now ? p);
  other pgquorum.collection;
  entry jsonb;
  entries jsonb := '[]';
  one regclass;
begin
  if exists (select from unnest(went) p where not pgquorum.is_just_made(p, 0)) then
    perform pgquorum.require_quiesced(format('it takes a partition from %s', here.relation));
  end if;
  if exists (select from pg_inherits i join pg_partitioned_table p on p.partrelid = i.inhparent
    where i.inhrelid = any (came) and here.partitions ? p.partdefid::text and not pgquorum.is_just_made(p.partdefid, 0)
  ) then
    perform pgquorum.require_quiesced(format('the default partition of %s may get rows of the new one', here.relation));
  end if;
  perform pgquorum.check_local_rows(i.inhrelid) from pg_inherits i
    where event ->> 'tag' = 'ALTER TABLE' and i.inhrelid = any (came) and i.inhparent <> all (came)
      and not exists (select from pgquorum.collection c where c.relation = i.inhrelid);
  -- The other nodes delete the rows that move before they run the statement, and get them again afterwards.
  if went <> '{}' then perform pgquorum.delete_vanished(here, false); end if;
  for other in select * from pgquorum.collection c where c.relation = any (came) and c.definition ? 'attached' loop
    entry := pgquorum.ended_collection(other, format('it makes %s a partition', other.relation));
    perform pgquorum.delete_vanished(other, true);
    perform pgquorum.follow_collection(entry);
    entries := entries || entry;
  end loop;
  perform pgquorum.refuse_schema_change(u.reason, 'Change the table before it becomes a partition.')
    from pg_class r join pg_namespace n on n.oid = r.relnamespace, coalesce(pgquorum.why_unfit_partition(r.oid),
      case when n.nspname not in (select s.name from pgquorum_ddl.replicated_schema s) then
        format('partition %s is not in a replicated schema', r.oid::regclass) end) u (reason)
    where r.oid = any (came) and u.reason is not null;
  perform pgquorum.place_partition_triggers(here.relation);
  for one in select r.oid from pg_class r where r.oid = any (went) and not r.relispartition
    and not exists (select from pgquorum.collection c where c.relation = r.oid)
  loop
    entry := pgquorum.new_collection(one);
    continue when entry is null;
    perform pgquorum.follow_collection(entry);
    entries := entries || entry;
  end loop;
  return entries;
end
$$;
comment on function pgquorum.repartition(pgquorum.collection, jsonb) is
  'Checks the partitions that a statement has added or taken away. A table that is attached stops being a collection,'
  ' and one that is detached becomes one. Returns their entries.';

create function pgquorum.send_made_values(here pgquorum.collection, event jsonb) returns void
  language plpgsql set search_path = pg_catalog, pg_temp as $$
declare
  before jsonb := event -> 'before' -> here.relation::oid::text;
  -- A smaller precision rounds the keys.
  is_computed boolean := event -> 'rewritten' = 'true' and (concat(event ->> 'query', event ->> 'context') ~* 'using'
    or jsonb_path_exists(pgquorum.key_of(here.relation), '$[*].type ? (@ like_regex "numeric|timestamp")'));
  written name;
  has_new_keys boolean;
begin
  if (is_computed or exists (select from pg_attribute a where a.attrelid = here.relation and a.attnum > 0
    and not before -> 'columns' ? a.attnum::text and pgquorum.has_made_values(a.attrelid, a.attnum))
  ) is not true or not pgquorum.has_rows(here.relation) then return; end if;
  execute format(
    'select exists (select from %s t where not exists (select from pgquorum.%I v where not v.deleted and %s))',
    here.relation, 'version_' || here.name, pgquorum.same_key_sql(here, 't')) into has_new_keys;
  if has_new_keys then
    perform pgquorum.refuse_schema_change(format('it computes other keys for the rows of %s', here.relation),
      'Change only the type, and then the values with UPDATE.');
  elsif here.definition ? 'replicationFactor' or here.definition ->> 'writes' = 'leased' then
    perform pgquorum.refuse_schema_change(
      format('it computes values for rows of %s that other nodes write', here.relation),
      'Add a column without a default, and fill it with UPDATE.');
  end if;
  select a.attname into written from pg_attribute a where a.attrelid = here.relation and a.attnum > 0
    and not a.attisdropped and a.attidentity <> 'a' and a.attgenerated = '' order by a.attnum desc limit 1;
  if written is null then
    perform pgquorum.write_again(here.relation);
    return;
  end if;
  -- The triggers of users must not see this. The setting ends with the refresh in which this runs.
  set local session_replication_role = replica;
  execute format('update %s set %2$I = %2$I', here.relation, written);
exception when check_violation then
  perform pgquorum.refuse_schema_change(format('it must send all rows of %s again, but %s', here.relation, sqlerrm),
    'Correct these rows first, or drop the constraint.');
end
$$;
comment on function pgquorum.send_made_values(pgquorum.collection, jsonb) is
  'Values that a statement has computed are not in the WAL, and may differ on another node. This sends their rows.';

create function pgquorum.next_schema_change(tag text) returns pgquorum.schema_change
  language sql set search_path = pg_catalog, pg_temp as $$
  select jsonb_populate_record(null::pgquorum.schema_change, jsonb_build_object('tag', next_schema_change.tag,
    'number', coalesce(max(c.number), 0) + 1, 'node', (select n.name from pgquorum.node n), 'made_at', clock_timestamp()
  ) || '{"query": "", "nested": false, "ordinal": 0, "settings": {}, "collections": [], "fingerprint": {}}')
  from pgquorum.schema_change c
$$;
comment on function pgquorum.next_schema_change(text) is 'An empty schema change. The caller has the collections lock.';

create function pgquorum.send_schema_change(change pgquorum.schema_change) returns void
  language plpgsql set search_path = pg_catalog, pg_temp as $$
begin
  if current_setting('pgquorum.port', true) <> '' then perform pgquorum.report_write(); end if;
  -- This marks a transaction of the SQL port, although it may write no row.
  perform pgquorum.allowed_hlc(pgquorum.now_hlc());
  change.revision := (select coalesce(max(s.revision), 0) from pgquorum_ddl.replicated_schema s);
  insert into pgquorum.signing_key select where not exists (select from pgquorum.signing_key);
  change.signature := pgquorum.signature_of(change, (select k.key from pgquorum.signing_key k order by 1 limit 1));
  perform pgquorum.finish_schema_change(change, true);
end
$$;
comment on function pgquorum.send_schema_change(pgquorum.schema_change) is 'Signs a schema change, and writes it.';

create function pgquorum.record_schema_change(event jsonb) returns void
  language plpgsql set search_path = pg_catalog, pg_temp set quote_all_identifiers = off as $$
declare
  change pgquorum.schema_change;
  one record;
  changed oid[] := '{}';
  moved pgquorum.collection[];
  here pgquorum.collection;
  made jsonb := pgquorum.made_schemas(event);
  entries jsonb;
  is_replaced boolean;
begin
  perform pg_advisory_xact_lock(hashtextextended('pgquorum collections', 0));
  -- The foreign keys of our own tables must act. The setting ends with the refresh in which this runs.
  set local session_replication_role = origin;
  if event ->> 'tag' in ('CREATE TABLE AS', 'SELECT INTO') then event := pgquorum.as_create_table(event); end if;
  perform pgquorum.check_statement(event, made);
  perform pgquorum.check_dependents(event);
  if event ->> 'tag' = 'CREATE SCHEMA' then perform pgquorum.follow_schemas(made); end if;
  moved := array(select c from pgquorum.repartitioned_by_migration() c);
  delete from pgquorum.just_made m where m.transaction <> pg_current_xact_id();
  change := pgquorum.next_schema_change(event ->> 'tag');
  select coalesce(nullif(substr(event ->> 'context', length('SQL statement "') + 1), ''), event ->> 'query'),
    event ->> 'context' <> '', event ->> 'ordinal', event -> 'settings', pgquorum.new_sequences(event), made
    into change.query, change.nested, change.ordinal, change.settings, change.sequences, change.schemas;
  -- This node has checked the body of a function. It may name a temporary table, which the other nodes lack.
  change.settings := change.settings || '{"check_function_bodies": "off"}'
    || coalesce(pgquorum.settings_read_by(pgquorum.evaluated_code(event, change.query)), '{}');
  perform pgquorum.check_constants(change.query);
  change.index := pgquorum.check_indexes(event, change.query);
  select jsonb_build_object(r.oid::regclass::text, false) into change.copies from pg_class r
    where r.relkind = 'm' and r.oid = to_regclass(quote_ident(change.index ->> 'schema') || '.'
      || quote_ident(change.index ->> 'table'));
  foreach here in array moved loop
    change.collections := change.collections || pgquorum.repartition(here, event);
  end loop;
  for one in
    select distinct t.oid, coalesce(r.oid::regclass::text, t.named) as named
    from jsonb_array_elements((event -> 'objects') || pgquorum.with_renamed_key(event)) o,
    lateral (select case
        when o ->> 'type' in ('table', 'table column') then (o ->> 'id')::oid
        when o ->> 'type' = 'index' then (select i.indrelid from pg_index i where i.indexrelid = (o ->> 'id')::oid)
        when o ->> 'type' not in ('trigger', 'table constraint', 'default value') then null
        when o ? 'names' then to_regclass(format('%I.%I', o #>> '{names,0}', o #>> '{names,1}'))::oid
        when o ->> 'type' = 'trigger' then (select g.tgrelid from pg_trigger g where g.oid = (o ->> 'id')::oid)
        else (select k.conrelid from pg_constraint k where k.oid = (o ->> 'id')::oid)
      end, case when o ? 'names' and o ->> 'type' = 'table' then
        format('%I.%I', o #>> '{names,0}', o #>> '{names,1}') end
    ) t (oid, named) left join pg_class r on r.oid = t.oid
    where event ->> 'tag' <> 'COMMENT' and (r.relkind in ('r', 'p') or t.named is not null)
      and coalesce(r.relnamespace::regnamespace::text, quote_ident(o ->> 'schema'))
        in (select quote_ident(s.name) from pgquorum_ddl.replicated_schema s)
    order by 2
  loop
    perform pgquorum.restore_triggers(change, one.oid);
    entries := pgquorum.follow_table(one.oid, event);
    change.collections := change.collections || entries;
    is_replaced := entries @> '[{"replacesRows": true}]';
    if event ->> 'tag' in ('ALTER TABLE', 'CREATE INDEX', 'ALTER TYPE')
      and (is_replaced or pgquorum.has_copies(one.oid) and pgquorum.key_of(one.oid) is null)
    then
      change.copies := coalesce(change.copies, '{}') || jsonb_build_object(one.named, is_replaced);
    end if;
    change.fingerprint := change.fingerprint || jsonb_build_object(one.named, pgquorum.table_fingerprint(one.oid));
    changed := changed || one.oid;
  end loop;
  -- A new name also appears in the constraints and defaults of other tables, and the old one is gone. Partitions
  -- change with their table, and foreign keys to it with its partitions.
  if change.query ~* 'rename|partition' or cardinality(moved) > 0
    or exists (select from pg_partitioned_table p where p.partrelid = any (changed))
  then
    select change.fingerprint || coalesce(jsonb_object_agg(l.name, n.value), '{}') into change.fingerprint from (
      select distinct on (f.key) f.key as name, f.value
      from pgquorum.schema_change s, jsonb_each_text(s.fingerprint) f order by f.key, s.number desc
    ) l, pgquorum.table_fingerprint(to_regclass(l.name)) n (value) where l.value is distinct from n.value;
  end if;
  perform pgquorum.send_schema_change(change);
  perform pgquorum.write_appeared(c) from pgquorum.repartitioned_by_migration() c;
  perform pgquorum.send_made_values(c, event) from pgquorum.collection c where c.relation = any (changed)
    and not change.collections @> jsonb_build_array(jsonb_build_object('name', c.name, 'hasRows', true));
end
$$;
comment on function pgquorum.record_schema_change(jsonb) is
  'The event trigger calls this at the end of a statement that has changed a replicated schema. An error undoes it.';

revoke execute on function pgquorum.as_create_table, pgquorum.follow_table, pgquorum.repartition,
  pgquorum.send_made_values, pgquorum.send_schema_change, pgquorum.record_schema_change from public;
