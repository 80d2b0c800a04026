-- Counters and merged columns of attached tables: concurrent updates of one row that both take effect.
--
-- The update trigger of such a table notes in the version what it has changed. Replication merges concurrent versions
-- (libs/core/src/model/columns, which also explains the state).

-- What the triggers call
-- ---------------------------------------------------------------------------------------------------------------------

-- Every update of a row calls it. So it has no queries, and keeps the search path that the trigger has set.
create function pgquorum.columns_after(
  crdt jsonb, origin smallint, counter bigint, hlc bigint, changes jsonb,
  me smallint, drawn bigint, new_hlc bigint, assigns boolean, unconfirmed_start bigint
) returns jsonb
  language plpgsql stable as $$
declare
  state jsonb := crdt -> 'columns';
  changed text;
  amount jsonb;
  name text;
begin
  if changes is null then return crdt; end if;
  if state ->> 'of' is distinct from concat(origin, '.', counter) then
    state := jsonb_build_object('base', concat(origin, '.', counter, '.', hlc), 'set', '{}'::jsonb,
      'cells', '{}'::jsonb);
  end if;
  for change in 0 .. jsonb_array_length(changes) - 1 loop
    for place in 0 .. jsonb_array_length(changes -> change -> 0) - 1 loop
      changed := changes -> change -> 0 ->> place;
      amount := changes -> change -> 1 -> changed;
      if assigns or jsonb_typeof(amount) is distinct from 'number' then
        state := jsonb_set(state, array['set', changed], to_jsonb(concat(me, '.', drawn, '.', new_hlc)));
        continue;
      end if;
      if not pgquorum.may_count() then
        raise exception 'a trigger changes a counter, so the gateway must first rule out other tries of its request'
          using errcode = 'PQ032';
      end if;
      name := concat(split_part(state ->> 'base', '.', 1), '.', split_part(state ->> 'base', '.', 2),
        '@' || unconfirmed_start::text, ' ', me, ' ', changed);
      state := jsonb_set(state, array['cells', name],
        jsonb_build_array(drawn, (coalesce((state -> 'cells' -> name ->> 1)::numeric, 0) + amount::numeric)::text));
    end loop;
  end loop;
  return coalesce(crdt, '{}') || jsonb_build_object('columns',
    state || jsonb_build_object('of', concat(me, '.', drawn)));
end
$$;
comment on function pgquorum.columns_after(
  jsonb, smallint, bigint, bigint, jsonb, smallint, bigint, bigint, boolean, bigint
) is
  'The column crdt of a version after an update. changes has a pair for each time that the statement has updated the'
  ' row: the changed columns, and the differences of the counters. With assigns, counters are set like other columns.';

create function pgquorum.changes_between(old_row jsonb, new_row jsonb, counters text[]) returns jsonb
  language plpgsql immutable set search_path = pg_catalog, pg_temp as $$
begin
  return (
    select jsonb_build_array(coalesce(jsonb_agg(n.key), '[]'), jsonb_object_agg(n.key, case
      when n.key = any (counters) and jsonb_typeof(n.value) = 'number' and jsonb_typeof(old_row -> n.key) = 'number'
      then n.value::numeric - (old_row -> n.key)::numeric end))
    from jsonb_each(new_row) n where n.value::text <> (old_row -> n.key)::text);
end
$$;
comment on function pgquorum.changes_between(jsonb, jsonb, text[]) is
  'One pair for columns_after. A trigger uses this slower function until it is renewed for the columns that its table'
  ' has.';

create function pgquorum.planned_columns_fingerprint(of_table regclass) returns text
  language plpgsql immutable set search_path = pg_catalog, pg_temp as $$
begin
  return pgquorum.columns_fingerprint(of_table);
end
$$;
comment on function pgquorum.planned_columns_fingerprint(regclass) is
  'Like columns_fingerprint, but free once a statement is planned. Postgres plans again when the table is altered.';

create function pgquorum.renumbered_columns(
  crdt jsonb, origin smallint, counter bigint, numbers smallint[], unconfirmed_dot bigint, me smallint, drawn bigint
) returns jsonb
  language plpgsql immutable set search_path = pg_catalog, pg_temp as $$
declare
  state jsonb := crdt -> 'columns';
  one record;
  name text;
begin
  if state ->> 'of' is distinct from concat(origin, '.', counter) then return crdt; end if;
  for name in
    select c.key from jsonb_each(state -> 'cells') c
    where split_part(c.key, ' ', 2)::smallint = any (numbers) and (c.value -> 0)::bigint > unconfirmed_dot
  loop
    state := jsonb_set(state, array['cells', name, '2'], to_jsonb(concat(me, '.', drawn)));
  end loop;
  for one in
    select s.path, p.parts from (
      select array['base'], state ->> 'base'
      union all select array['set', e.key], e.value from jsonb_each_text(state -> 'set') e
      union all select array['rivals', (e.place - 1)::text], e.stamp
      from jsonb_array_elements_text(state -> 'rivals') with ordinality e (stamp, place)
    ) s (path, stamp), string_to_array(s.stamp, '.') p (parts)
    where p.parts[1]::smallint = any (numbers) and p.parts[2]::bigint > unconfirmed_dot
  loop
    state := jsonb_set(state, one.path, to_jsonb(concat_ws('.', me, drawn, one.parts[3])));
  end loop;
  return crdt || jsonb_build_object('columns', state || jsonb_build_object('of', concat(me, '.', drawn)));
end
$$;
comment on function pgquorum.renumbered_columns(jsonb, smallint, bigint, smallint[], bigint, smallint, bigint)
  is 'Gives the unconfirmed changes of a restored node a dot of its new number. Cells keep their names and sums,'
  ' because the other nodes may have the same increments from the lost history.';

-- Which columns can merge
-- ---------------------------------------------------------------------------------------------------------------------

create function pgquorum.embedded_columns(definition jsonb) returns text[]
  language sql immutable
  return array_remove(array[
    case when definition ? 'embedder' then pgquorum.indexed_vectors(definition) ->> 'column' end,
    definition #>> '{nextEmbedder,into}'], null);
comment on function pgquorum.embedded_columns(jsonb) is 'The columns that the embedders of a collection fill.';

create function pgquorum.ties_of(of_table oid) returns table (name text, columns text[])
  language sql stable set search_path = pg_catalog, pg_temp as $$
  with tie (name, relation, numbers) as (
    select format('constraint %I', k.conname), k.conrelid, k.conkey::integer[] from pg_constraint k
    where k.conrelid = any (pgquorum.tree_of(of_table)) and k.contype in ('p', 'u', 'x', 'c', 'f')
    union all
    select format('index %s', i.indexrelid::regclass), i.indrelid,
      (i.indkey::smallint[])[:i.indnkeyatts - 1]::integer[] || array(select d.refobjsubid from pg_depend d
        where d.classid = 'pg_class'::regclass and d.objid = i.indexrelid and d.refobjid = i.indrelid)
    from pg_index i where i.indrelid = any (pgquorum.tree_of(of_table)) and (i.indisunique or i.indisexclusion)
    union all
    select format('generated column %I', a.attname), a.attrelid, array[a.attnum::integer] from pg_attribute a
    where a.attrelid = of_table and a.attgenerated <> '' and not a.attisdropped
      and (a.attnotnull or pgquorum.base_type(a.atttypid) <> a.atttypid)
    union all
    select 'the embedder', of_table, array(select a.attnum::integer from pg_attribute a where a.attrelid = of_table
      and a.attname = any (pgquorum.embedded_columns(c.definition)
        || coalesce(e.embedder ->> 'column', c.definition #>> '{attached,metadata}')))
    from pgquorum.collection c, coalesce(c.definition -> 'embedder', c.definition -> 'nextEmbedder') e (embedder)
    where c.relation = of_table and e.embedder is not null
  )
  -- A generated column stands for those from which it is computed. A check of the whole row has the number 0.
  select t.name, array(select a.attname::text from pg_attribute a
    where a.attrelid = t.relation and a.attnum > 0 and a.attgenerated = '' and not a.attisdropped
      and (a.attnum = any (t.numbers) or t.name like 'constraint %' and t.numbers = '{0}' or exists (
        select from pg_attrdef f join pg_depend d on d.classid = 'pg_attrdef'::regclass and d.objid = f.oid
        where f.adrelid = t.relation and f.adnum = any (t.numbers) and d.refobjid = t.relation
          and d.refobjsubid = a.attnum)) order by a.attnum)
  from tie t
$$;
comment on function pgquorum.ties_of(oid) is
  'The constraints and unique indexes of a table, with the columns that they check. A merge must not break them.';

create function pgquorum.planned_ties(of_table regclass) returns jsonb
  language plpgsql immutable set search_path = pg_catalog, pg_temp as $$
begin
  return (select coalesce(jsonb_agg(distinct t.columns), '[]') from pgquorum.ties_of(of_table) t
    where cardinality(t.columns) > 1);
end
$$;
comment on function pgquorum.planned_ties(regclass) is
  'The columns that must change as one. Free once a statement is planned, like planned_columns_fingerprint.';

create function pgquorum.why_no_counter(of_table oid, name text) returns text
  language sql stable set search_path = pg_catalog, pg_temp as $$
  select case
    when a.attnum is null then 'the table has no such column'
    when a.attgenerated <> '' or a.attidentity <> '' then 'Postgres generates its values'
    when a.atttypid in ('real'::regtype, 'double precision'::regtype) then
      'a sum of floating-point numbers depends on their order; use numeric with a scale'
    when a.atttypid not in ('smallint'::regtype, 'integer'::regtype, 'bigint'::regtype, 'numeric'::regtype) then
      format('it has the type %s; use smallint, integer, bigint or numeric', format_type(a.atttypid, a.atttypmod))
    when a.atttypid = 'numeric'::regtype and a.atttypmod < 0 then 'it has no fixed scale; use numeric(precision, scale)'
    else coalesce((select format('%s checks it, and the sum of valid writes could violate that', min(t.name))
        from pgquorum.ties_of(of_table) t where why_no_counter.name = any (t.columns) having count(*) > 0),
      case when not a.attnotnull then 'it can be null, and null has no difference; make it not null' end)
  end
  from (select) one left join pg_attribute a on a.attrelid = of_table and a.attname = why_no_counter.name::name
    and a.attnum > 0
$$;
comment on function pgquorum.why_no_counter(oid, text) is 'Why a column cannot be a counter. Null if it can.';

create function pgquorum.why_not_merged(of_table oid, conflicts jsonb) returns text
  language sql stable set search_path = pg_catalog, pg_temp as $$
  select min(found.reason) from (
    select format('column %I cannot be a counter: ', c.name) || pgquorum.why_no_counter(of_table, c.name)
    from jsonb_array_elements_text(conflicts -> 'counters') c (name)
    union all
    select format('column %I cannot be in a group: ', c #>> '{}') || case
      when a.attnum is null then 'the table has no such column'
      when a.attgenerated <> '' then 'Postgres computes it from the others'
      when conflicts -> 'counters' ? (c #>> '{}') then 'it is a counter' end
    from jsonb_path_query(conflicts, '$.together[*][*]') c
    left join pg_attribute a on a.attrelid = of_table and a.attname = (c #>> '{}')::name and a.attnum > 0
  ) found (reason)
$$;
comment on function pgquorum.why_not_merged(oid, jsonb) is
  'Why the counters or groups in the rules of a collection do not fit its table. Null if they do.';

create function pgquorum.possible_counters(of_table oid) returns jsonb
  language sql stable set search_path = pg_catalog, pg_temp as $$
  select coalesce(
    jsonb_agg(jsonb_build_object('name', a.attname, 'isNullable', not a.attnotnull) order by a.attnum), '[]')
  from pg_attribute a where a.attrelid = of_table and a.attnum > 0 and not a.attisdropped
    and a.attname !~* '^.?id$|_id$|version' and a.attname !~ '[a-z]Id$'
    and coalesce(pgquorum.why_no_counter(of_table, a.attname) like 'it can be null%', true)
$$;
comment on function pgquorum.possible_counters(oid) is
  'The columns that could be counters, at least after "set not null". It leaves out those that are named like ids.';

create function pgquorum.set_merge(
  of_table regclass, counters text[] default '{}', merge text default 'rows', together jsonb default '[]'
) returns void
  language plpgsql security definer set search_path = pg_catalog, pg_temp as $$
declare
  caller name := coalesce(nullif(current_setting('role'), 'none'), session_user);
  here pgquorum.collection;
  change pgquorum.schema_change;
  rules jsonb;
  reason text;
begin
  if pg_has_role(caller, (select r.relowner from pg_class r where r.oid = of_table), 'usage') is not true then
    raise exception 'must be owner of table %', of_table using errcode = '42501';
  end if;
  select * into here from pgquorum.collection c where c.relation = of_table and c.definition ? 'attached';
  rules := (here.definition -> 'conflicts') - '{counters,merge,together}'::text[] || jsonb_strip_nulls(
    jsonb_build_object('counters', (select jsonb_agg(distinct c collate "C") from unnest(counters) c),
      'merge', nullif(merge, 'rows'), 'together', nullif(together, '[]')));
  reason := case
    when here.name is null then 'it is not an attached table'
    when merge not in ('rows', 'columns') then 'merge must be rows or columns'
    when cardinality(counters) > 32 or array_position(counters, null) is not null then
      'counters must have at most 32 names'
    when jsonb_typeof(together) <> 'array' or together @? 'strict $[*] ? (@.type() != "array" || @.size() < 2)'
      or together @? 'strict $[*][*] ? (@.type() != "string")' then 'together must be like [["body", "embedding"]]'
    when rules ? 'together' and not rules ? 'merge' then 'together needs merge => ''columns'''
    else pgquorum.why_not_merged(of_table, rules) end;
  if reason is not null then
    raise exception 'cannot set how table % merges: %', of_table, reason using errcode = '22023';
  end if;
  if rules = here.definition -> 'conflicts' then return; end if;
  if not exists (select from pgquorum.topology_part p where p.kind = 'settings' and p.name = 'schema-changes'
    and p.value -> 'value' -> 'schemas' ? here.table_schema)
  then
    raise exception 'the changes of schema % are not replicated', here.table_schema using errcode = '55000',
      hint = format('Use pgquorum collections change %s with --counters or --merge-columns.', here.name);
  end if;
  -- Whoever ends the permit renews the triggers here, before the other nodes open.
  perform pgquorum.require_quiesced(format('it changes how %s merges', of_table));
  perform pg_advisory_xact_lock(hashtextextended('pgquorum collections', 0));
  if pgquorum.why_not_merged(of_table, rules) is not null
    or not exists (select from pgquorum.collection c where c.relation = of_table and c.definition = here.definition)
  then
    raise exception 'table % was changed at the same time', of_table
      using errcode = '40001', hint = 'Run the transaction again.';
  end if;
  change := pgquorum.next_schema_change('SET MERGE');
  change.collections := jsonb_build_array(
    pgquorum.describe_collection(of_table, here.name, here.definition || jsonb_build_object('conflicts', rules)));
  perform pgquorum.follow_collection(change.collections -> 0);
  perform pgquorum.send_schema_change(change);
end
$$;
comment on function pgquorum.set_merge(regclass, text[], text, jsonb) is
  'For a migration: declares all counters of a table, and whether its other columns merge. It is a schema change.';
