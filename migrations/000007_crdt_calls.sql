-- What SQL clients call to change and read CRDT fields.
--
-- These functions run as pgquorum's own role, since users have no rights on the tables of versions. So each of them
-- checks that its caller could update, or select, the row. Plans are generic: planning costs more than these lookups.

create table pgquorum.unfolded (
  collection text collate "C" not null,
  key text collate "C" not null,
  constraint unfolded_pkey primary key (collection, key)
);
comment on table pgquorum.unfolded is
  'Keys with counters that still list increments one by one, each with its request. Later this node adds them to its'
  ' own sum. A table of its own, since an index on the version tables would make each operation slower. Not'
  ' replicated.';

create table pgquorum.unconfirmed_field (
  collection text collate "C" not null,
  key text collate "C" not null,
  origin smallint not null,
  last_confirmed bigint not null,
  last_seen bigint not null,
  crdt jsonb,
  constraint unconfirmed_field_pkey primary key (collection, key, origin, last_confirmed)
);
comment on table pgquorum.unconfirmed_field is
  'The CRDT fields of a key before its first operation on an unconfirmed server. If the node takes a new number, it'
  ' moves the difference to that number. The confirmation empties the table. Not replicated.';
comment on column pgquorum.unconfirmed_field.last_confirmed is 'The value of pgquorum.unconfirmed_dot.';
comment on column pgquorum.unconfirmed_field.last_seen is 'The highest counter of the origin that the key had seen.';

create function pgquorum.crdt_target(
  collection text, key text, writes boolean,
  out rows text, out versions text, out matches text, out version_matches text, out key_sql text, out texts text[],
  out fields jsonb
) language plpgsql stable set search_path = pg_catalog, pg_temp set plan_cache_mode = force_generic_plan as $$
#variable_conflict use_column
declare
  found_collection pgquorum.collection;
  target regclass;
begin
  select c.* into found_collection from pgquorum.collection c where c.name = crdt_target.collection;
  if not found then
    raise exception 'there is no collection %', left(crdt_target.collection, 80) using errcode = 'PQ001';
  end if;
  rows := format('%I.%I', found_collection.table_schema, found_collection.table_name);
  target := rows::regclass;
  perform pgquorum.require_rights(found_collection, writes);
  texts := case when cardinality(found_collection.key_columns) = 1 then array[crdt_target.key]
    else array(select k from jsonb_array_elements_text(crdt_target.key::jsonb) k) end;
  if cardinality(texts) <> cardinality(found_collection.key_columns) then
    raise exception 'the key of collection % must be a JSON array of % strings',
      found_collection.name, cardinality(found_collection.key_columns) using errcode = 'PQ005';
  end if;
  -- Types without their length: a cast to varchar(3) would cut a text, and find another row.
  select
      string_agg(format('k.%I = ($1)[%s]::%s', c.name, c.place, format_type(a.atttypid, -1)), ' and ' order by c.place),
      string_agg(format('k.%I = ($1)[%s]::%s', pgquorum.version_key_name(c.name), c.place, format_type(a.atttypid, -1)),
        ' and ' order by c.place),
      string_agg(format('k.%I::text', c.name), ', ' order by c.place)
    into matches, version_matches, key_sql
    from unnest(found_collection.key_columns) with ordinality c(name, place)
    join pg_attribute a on a.attrelid = target and a.attname = c.name;
  key_sql := format('pgquorum.key_text(%s)', key_sql);
  versions := format('pgquorum.%I', 'version_' || found_collection.name);
  fields := coalesce(found_collection.definition -> 'conflicts' -> 'crdt', '{}');
end
$$;
comment on function pgquorum.crdt_target(text, text, boolean) is
  'Checks the caller''s rights, and returns where a key of a collection is found, as parts of SQL.';
revoke execute on function pgquorum.crdt_target(text, text, boolean) from public;

create function pgquorum.crdt_execute(
  collection text, key text, operations jsonb, wanted jsonb, request uuid,
  out origin smallint, out counter bigint, out hlc bigint, out repeated boolean, out crdt jsonb
) language plpgsql volatile set search_path = pg_catalog, pg_temp set plan_cache_mode = force_generic_plan
  set datestyle = 'ISO, YMD' set bytea_output = hex as $$
#variable_conflict use_column
declare
  target record;
  version record;
  canonical text;
  me smallint;
  is_unconfirmed boolean;
  last_own bigint;
  changed jsonb;
begin
  target := pgquorum.crdt_target(crdt_execute.collection, crdt_execute.key, true);
  if current_setting('pgquorum.port', true) <> '' then perform pgquorum.report_write(); end if;
  -- First the row, then its version: users' statements and replicators lock them in the same order.
  execute format('select %s from %s k where %s for no key update', target.key_sql, target.rows, target.matches)
    into canonical using target.texts;
  perform pgquorum.refuse_on_learner();
  perform pgquorum.refuse_read_only(c.name) from pgquorum.collection c
    where c.name = crdt_execute.collection and c.definition ? 'readOnly';
  if canonical is null then
    raise exception 'collection % has no row with this key', crdt_execute.collection using errcode = 'PQ002';
  end if;
  execute format(
    'select k.origin, k.counter, coalesce(k.seen, k.clock) as seen, k.crdt, k.shard from %s k'
      ' where %s and not k.deleted for no key update', target.versions, target.version_matches
  ) into version using target.texts;
  if version.seen is null then
    raise exception 'the row of collection % has no version', crdt_execute.collection using errcode = 'PQ007',
      hint = 'The row was written with triggers disabled. Any update of the row gives it a version.';
  end if;
  perform pgquorum.write_shards(c.name, array[version.shard]) from pgquorum.collection c
    where c.name = crdt_execute.collection and c.definition ->> 'writes' = 'leased';
  select i.number, n.started is distinct from pg_postmaster_start_time() and n.former is null
    into strict me, is_unconfirmed from pgquorum.identity i, pgquorum.node n;
  if crdt_execute.request is not null then
    -- A request may both write the row and operate on its fields. Operations have hlc 0: they order nothing.
    select r.origin, r.counter into crdt_execute.origin, crdt_execute.counter from pgquorum.request r
      where r.collection = crdt_execute.collection and r.key = canonical
        and r.request = crdt_execute.request and r.hlc = 0
      order by r.origin = me desc, r.counter desc limit 1;
    if not found then
      select a.key::smallint, a.value::bigint into crdt_execute.origin, crdt_execute.counter
        from jsonb_each(version.crdt) l,
          jsonb_each_text(l.value -> 'k' -> crdt_execute.request::text -> 'at') a
        order by a.key::integer limit 1;
    end if;
    if found then
      crdt_execute.repeated := true;
      crdt_execute.crdt := pgquorum.crdt_values(version.crdt, target.fields);
      return;
    end if;
  end if;
  if pg_trigger_depth() > 0 and not pgquorum.may_count() then
    raise exception 'a trigger changes CRDT fields, so the gateway must first rule out other tries of its request'
      using errcode = 'PQ032';
  end if;
  crdt_execute.origin := me;
  crdt_execute.counter := nextval('pgquorum.dot');
  last_own := coalesce((version.seen ->> me::text)::bigint, 0);
  if is_unconfirmed then
    insert into pgquorum.unconfirmed_field (collection, key, origin, last_confirmed, last_seen, crdt)
      select crdt_execute.collection, canonical, me, d.last_value, last_own, version.crdt
      from pgquorum.unconfirmed_dot d on conflict do nothing;
  end if;
  if crdt_execute.counter <= last_own then
    -- The sequence has gone back.
    perform pgquorum.advance_dot(last_own);
    crdt_execute.counter := nextval('pgquorum.dot');
  end if;
  crdt_execute.hlc := pgquorum.allowed_hlc(pgquorum.transaction_hlc());
  crdt_execute.repeated := false;
  if wanted is null then
    changed := pgquorum.crdt_apply(version.crdt, target.fields, operations,
      me, crdt_execute.counter, crdt_execute.hlc, crdt_execute.request);
  else
    changed := pgquorum.crdt_assigned(version.crdt, target.fields, wanted,
      me, crdt_execute.counter, crdt_execute.hlc, crdt_execute.request);
  end if;
  -- If the key has no open conflicts, other nodes can apply this operation before the earlier ones of other nodes.
  execute format('update %s k set crdt = $2, seen = $3, unopposed = $4, applied = false where %s',
    target.versions, target.version_matches
  ) using target.texts, changed, version.seen || jsonb_build_object(me, crdt_execute.counter),
    case when not exists (select from pgquorum.conflict c
      where c.collection = crdt_execute.collection and c.key = canonical and c.state = 'open'
    ) then crdt_execute.counter end;
  if crdt_execute.request is not null then
    insert into pgquorum.request (collection, key, request, origin, counter, hlc)
      values (crdt_execute.collection, canonical, crdt_execute.request, me, crdt_execute.counter, 0);
    if exists (select from jsonb_each(changed) l where l.value -> 'k' ? crdt_execute.request::text) then
      insert into pgquorum.unfolded (collection, key) values (crdt_execute.collection, canonical)
        on conflict do nothing;
    end if;
  end if;
  crdt_execute.crdt := pgquorum.crdt_values(changed, target.fields);
end
$$;
comment on function pgquorum.crdt_execute(text, text, jsonb, jsonb, uuid) is
  'Does operations on the fields of a row, or sets the fields to the wanted values: all or none, each request once.';
revoke execute on function pgquorum.crdt_execute(text, text, jsonb, jsonb, uuid) from public;

create function pgquorum.crdt_change(
  collection text, key text, operations jsonb, request uuid default null,
  out origin smallint, out counter bigint, out hlc bigint, out repeated boolean, out crdt jsonb
) language plpgsql volatile security definer set search_path = pg_catalog, pg_temp as $$
begin
  select c.* into origin, counter, hlc, repeated, crdt from pgquorum.crdt_execute(
    crdt_change.collection, crdt_change.key, crdt_change.operations, null, crdt_change.request
  ) c;
end
$$;
comment on function pgquorum.crdt_change(text, text, jsonb, uuid) is
  'Does operations on the CRDT fields of a row, {"field": {"increment": 1}, ...}: all or none, and each request once.'
  ' Returns origin, counter and hlc of the operation (hlc is null for a repeated request), and the values of all'
  ' fields.';

create function pgquorum.crdt_assign(
  collection text, key text, "values" jsonb, request uuid default null,
  out origin smallint, out counter bigint, out hlc bigint, out repeated boolean, out crdt jsonb
) language plpgsql volatile security definer set search_path = pg_catalog, pg_temp as $$
begin
  select c.* into origin, counter, hlc, repeated, crdt from pgquorum.crdt_execute(
    crdt_assign.collection, crdt_assign.key, null, coalesce(crdt_assign."values", 'null'), crdt_assign.request
  ) c;
end
$$;
comment on function pgquorum.crdt_assign(text, text, jsonb, uuid) is
  'Gives CRDT fields of a row these values, {"field": value, ...}. Other fields stay, and so does a g-counter that is'
  ' already higher. Returns the same as crdt_change.';

create function pgquorum.crdt_get(collection text, key text) returns jsonb
  language plpgsql stable security definer set search_path = pg_catalog, pg_temp
  set plan_cache_mode = force_generic_plan set datestyle = 'ISO, YMD' set bytea_output = hex as $$
#variable_conflict use_column
declare
  target record;
  is_there boolean;
  state jsonb;
begin
  target := pgquorum.crdt_target(crdt_get.collection, crdt_get.key, false);
  execute format('select true, (select k.crdt from %s k where %s) from %s k where %s',
    target.versions, target.version_matches, target.rows, target.matches) into is_there, state using target.texts;
  return case when is_there then pgquorum.crdt_values(state, target.fields) end;
end
$$;
comment on function pgquorum.crdt_get(text, text) is
  'The values of the CRDT fields of a row. Null when there is no such row.';

create function pgquorum.counter_add(collection text, key text, field text, amount bigint default 1) returns bigint
  language sql volatile set search_path = pg_catalog, pg_temp
  begin atomic
    select (c.crdt ->> field)::bigint from pgquorum.crdt_change(collection, key, jsonb_build_object(field,
      jsonb_build_object(case when amount < 0 then 'decrement' else 'increment' end, abs(amount::numeric)))) c;
  end;
comment on function pgquorum.counter_add(text, text, text, bigint) is
  'Adds to a g-counter or pn-counter of a row. Subtracts when the amount is below 0. Returns the counter''s value.';

create function pgquorum.register_set(collection text, key text, field text, value jsonb) returns jsonb
  language sql volatile set search_path = pg_catalog, pg_temp
  begin atomic
    select c.crdt -> field from pgquorum.crdt_change(collection, key,
      jsonb_build_object(field, jsonb_build_object('set', value))) c;
  end;
comment on function pgquorum.register_set(text, text, text, jsonb) is
  'Sets an lww-register of a row. Returns its value.';

create function pgquorum.set_add(collection text, key text, field text, element text) returns jsonb
  language sql volatile set search_path = pg_catalog, pg_temp
  begin atomic
    select c.crdt -> field from pgquorum.crdt_change(collection, key,
      jsonb_build_object(field, jsonb_build_object('add', element))) c;
  end;
comment on function pgquorum.set_add(text, text, text, text) is
  'Adds an element to an or-set of a row. Returns the elements.';

create function pgquorum.set_remove(collection text, key text, field text, element text) returns jsonb
  language sql volatile set search_path = pg_catalog, pg_temp
  begin atomic
    select c.crdt -> field from pgquorum.crdt_change(collection, key,
      jsonb_build_object(field, jsonb_build_object('remove', element))) c;
  end;
comment on function pgquorum.set_remove(text, text, text, text) is
  'Removes an element from an or-set of a row. Returns the elements that are left.';
