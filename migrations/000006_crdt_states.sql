-- CRDT fields: counters, registers and sets that merge, so that concurrent operations on them never conflict.
--
-- This file has pure functions of a field's state. libs/core/src/model/crdt does the same and explains the rules; a
-- test compares the two.
--
-- Errors have SQLSTATEs of their own: PQ001 no such collection, PQ002 no such row, PQ003 no such field, PQ004 an
-- operation that the type of the field does not have, PQ005 a value that cannot be used, PQ006 beyond a limit, PQ007 a
-- row without a version.

-- Elements, values, and paths in a state
-- ---------------------------------------------------------------------------------------------------------------------

create function pgquorum.crdt_element(value jsonb) returns text
  language sql immutable parallel safe set search_path = pg_catalog, pg_temp
  return case jsonb_typeof(value)
    when 'string' then case when octet_length(value::text) <= 1024 then value::text end
    when 'boolean' then value::text
    when 'number' then case
      when abs(value::numeric) <= 9007199254740991 and value::numeric = trunc(value::numeric) then value::bigint::text
    end
  end;
comment on function pgquorum.crdt_element(jsonb) is
  'The text under which an or-set keeps an element. Null when the value cannot be an element.';

create function pgquorum.shortest_decimal(number double precision) returns numeric
  language plpgsql immutable parallel safe set search_path = pg_catalog, pg_temp set extra_float_digits = 1 as $$
declare
  written numeric := number::text::numeric;
  step numeric;
  shorter numeric;
begin
  if abs(written) <= 9007199254740991 then return written; end if;
  -- Postgres never writes a decimal that lies halfway between two doubles, such as 1e23. JavaScript does.
  step := trim_scale(sign(written) * 10::numeric ^ (length(substring(written::text from '0*$')) + 1));
  foreach shorter in array array[written - written % step, written - written % step + step] loop
    continue when abs(shorter) > 1.7976931348623157e308;
    if shorter::double precision = number then return shorter; end if;
  end loop;
  return written;
end
$$;
comment on function pgquorum.shortest_decimal(double precision) is
  'The decimal with the fewest digits that is read as this double. JavaScript writes the same.';

create function pgquorum.crdt_plain(value jsonb) returns jsonb
  language plpgsql immutable parallel safe set search_path = pg_catalog, pg_temp as $$
declare
  number numeric;
begin
  if not jsonb_path_exists(value, 'strict $.** ? (@.type() == "number")') then return value; end if;
  case jsonb_typeof(value)
    when 'array' then
      return (
        select jsonb_agg(pgquorum.crdt_plain(e.part) order by e.place)
        from jsonb_array_elements(value) with ordinality e(part, place)
      );
    when 'object' then
      return (select jsonb_object_agg(e.name, pgquorum.crdt_plain(e.part)) from jsonb_each(value) e(name, part));
    else
      number := trim_scale(value::numeric);
      if number = trunc(number) and abs(number) <= 9007199254740991 then return to_jsonb(number); end if;
      -- Outside of this range the cast fails.
      if abs(number) between 4.95e-324 and 1.7976931348623157e308
        and pgquorum.shortest_decimal(number::double precision) = number then
        return to_jsonb(number);
      end if;
      raise exception 'the value has a number with more digits than a double can store' using errcode = 'PQ005';
  end case;
end
$$;
comment on function pgquorum.crdt_plain(jsonb) is
  'A JSON value with its numbers in their shortest form. Refuses numbers that a double cannot hold, because'
  ' replication would change them.';

create function pgquorum.crdt_put(target jsonb, path text[], value jsonb) returns jsonb
  language plpgsql immutable parallel safe set search_path = pg_catalog, pg_temp as $$
begin
  for depth in 1 .. cardinality(path) - 1 loop
    if target #> path[1:depth] is null then target := jsonb_set(target, path[1:depth], '{}'); end if;
  end loop;
  return jsonb_set(target, path, value);
end
$$;
comment on function pgquorum.crdt_put(jsonb, text[], jsonb) is
  'Sets the value at a path. Objects on the way are made where they are missing.';

create function pgquorum.crdt_cut(target jsonb, path text[]) returns jsonb
  language plpgsql immutable parallel safe set search_path = pg_catalog, pg_temp as $$
begin
  loop
    target := target #- path;
    path := trim_array(path, 1);
    exit when cardinality(path) <= 1 or target #> path is distinct from '{}';
  end loop;
  return target;
end
$$;
comment on function pgquorum.crdt_cut(jsonb, text[]) is
  'Removes the value at a path. Also removes the objects below the first level that become empty, so that equal states'
  ' are equal JSON.';

-- The value of a state
-- ---------------------------------------------------------------------------------------------------------------------

-- Not in language sql: such a function is planned again at each call from another function.
create function pgquorum.crdt_total(state jsonb, field text, type text) returns numeric
  language plpgsql immutable parallel safe set search_path = pg_catalog, pg_temp as $$
declare
  cells numeric;
  requests numeric;
begin
  if type = 'g-counter' then
    select sum(c.value::numeric) into cells
      from jsonb_each(state) incarnation, jsonb_each(incarnation.value -> 'f' -> field -> 'g') c;
  else
    select sum((c.value ->> 0)::numeric - (c.value ->> 1)::numeric) into cells
      from jsonb_each(state) incarnation, jsonb_each(incarnation.value -> 'f' -> field -> 'p') c;
  end if;
  if jsonb_path_exists(state, '$.*.k') then
    select sum(one.amount) into requests from (
      select max((k.value -> 'd' ->> field)::numeric) as amount
      from jsonb_each(state) incarnation, jsonb_each(incarnation.value -> 'k') k group by k.key
    ) one where type <> 'g-counter' or one.amount > 0;
  end if;
  return coalesce(cells, 0) + coalesce(requests, 0);
end
$$;
comment on function pgquorum.crdt_total(jsonb, text, text) is
  'The sum of a counter: what each node has counted, and what each request has added.';

create function pgquorum.crdt_value(state jsonb, field text, type text) returns jsonb
  language plpgsql immutable parallel safe set search_path = pg_catalog, pg_temp as $$
begin
  case type
    when 'lww-register' then
      return coalesce((
        select one.register -> 0
        from jsonb_each(state) incarnation,
          lateral (select incarnation.value -> 'f' -> field -> 'r' as register offset 0) one
        where one.register is not null
        order by (one.register ->> 1)::numeric desc, (one.register ->> 2)::numeric desc,
          (one.register ->> 3)::numeric desc limit 1
      ), 'null');
    when 'or-set' then
      return coalesce((
        select jsonb_agg(one.element order by jsonb_typeof(one.element),
          case jsonb_typeof(one.element)
            when 'number' then one.element::numeric when 'boolean' then (one.element = 'true')::integer end,
          (one.element #>> '{}') collate "C")
        from (
          select distinct s.key::jsonb as element
          from jsonb_each(state) incarnation, jsonb_each(incarnation.value -> 'f' -> field -> 's') s
        ) one
      ), '[]');
    else
      return to_jsonb(
        least(greatest(pgquorum.crdt_total(state, field, type), -9007199254740991), 9007199254740991)
      );
  end case;
end
$$;
comment on function pgquorum.crdt_value(jsonb, text, text) is
  'The value of a field of this type: a number, any JSON, or a sorted array.';

create function pgquorum.crdt_values(state jsonb, fields jsonb) returns jsonb
  language plpgsql immutable parallel safe set search_path = pg_catalog, pg_temp as $$
begin
  return coalesce((
    select jsonb_object_agg(f.key, pgquorum.crdt_value(state, f.key, f.value)) from jsonb_each_text(fields) f
  ), '{}');
end
$$;
comment on function pgquorum.crdt_values(jsonb, jsonb) is
  'The values of all declared fields. A field without operations has 0, null or [].';

-- Operations on a state
-- ---------------------------------------------------------------------------------------------------------------------

create function pgquorum.crdt_check(fields jsonb, operations jsonb) returns void
  language plpgsql immutable parallel safe set search_path = pg_catalog, pg_temp as $$
declare
  field text;
  operation jsonb;
  type text;
  verb text;
  value jsonb;
  problem text;
begin
  if jsonb_typeof(operations) is distinct from 'object' or operations = '{}' then
    raise exception 'crdt: must be an object that maps field names to operations' using errcode = 'PQ005';
  end if;
  for field, operation in select o.key, o.value from jsonb_each(operations) o order by o.key collate "C" loop
    type := fields ->> field;
    if type is null then
      raise exception 'crdt.%: the collection declares no such field', left(field, 80)
        using errcode = 'PQ003', column = field;
    end if;
    verb := null;
    if jsonb_typeof(operation) = 'object' and (select count(*) from jsonb_object_keys(operation)) = 1 then
      select o.key, o.value into verb, value from jsonb_each(operation) o;
    end if;
    if not coalesce(verb = any (case type
      when 'g-counter' then array['increment'] when 'pn-counter' then array['increment', 'decrement']
      when 'lww-register' then array['set'] when 'or-set' then array['add', 'remove'] end), false) then
      raise exception 'crdt.%: must be an object with one operation of a %', field, type
        using errcode = 'PQ004', column = field;
    end if;
    problem := case
      when verb in ('increment', 'decrement') then case
        when jsonb_typeof(value) <> 'number' then 'must be a whole number from 1 to 9007199254740991'
        when value::numeric not between 1 and 9007199254740991 or value::numeric <> trunc(value::numeric)
          then 'must be a whole number from 1 to 9007199254740991' end
      when verb in ('add', 'remove') then case
        when pgquorum.crdt_element(value) is null
          then 'must be a string of at most 1024 bytes as JSON, a boolean, or a whole number of at most'
            ' 9007199254740991'
        end
      when octet_length(value::text) > 65536 then 'is larger than 65536 bytes'
      when jsonb_path_exists(value, 'strict $.**{64} ? (@.type() == "object" || @.type() == "array")')
        then 'has more than 64 levels'
    end;
    if problem is not null then
      raise exception 'crdt.%.%: %', field, verb, problem using errcode = 'PQ005', column = field;
    end if;
  end loop;
end
$$;
comment on function pgquorum.crdt_check(jsonb, jsonb) is
  'Raises an error for operations that the declared fields do not have, and for values that cannot be used.';

create function pgquorum.crdt_apply(
  state jsonb, fields jsonb, operations jsonb, origin integer, counter bigint, hlc bigint, request uuid default null
) returns jsonb
  language plpgsql immutable parallel safe set search_path = pg_catalog, pg_temp as $$
declare
  incarnations jsonb := coalesce(state, '{"0.0": {}}');
  node text := origin::text;
  incarnation text;
  other text;
  one record;
  place text[];
  element text;
  amount numeric;
  cell numeric;
  amounts jsonb := '{}';
begin
  perform pgquorum.crdt_check(fields, operations);
  if request is not null and exists (select from jsonb_each(incarnations) l where l.value -> 'k' ? request::text) then
    return state;
  end if;
  select l into incarnation from jsonb_object_keys(incarnations) l
    order by split_part(l, '.', 2)::bigint desc, split_part(l, '.', 1)::bigint desc limit 1;
  for one in
    select o.key as field, fields ->> o.key as type, v.key as verb, v.value
    from jsonb_each(operations) o, jsonb_each(o.value) v order by o.key collate "C"
  loop
    place := array[incarnation, 'f', one.field];
    case one.verb
      when 'increment', 'decrement' then
        amount := trunc(one.value::numeric) * case one.verb when 'increment' then 1 else -1 end;
        place := place || case one.type when 'g-counter' then array['g', node] else array['p', node] end;
        cell := abs(amount) + case
          when request is not null then 0
          when one.type = 'g-counter' then coalesce((incarnations #>> place)::numeric, 0)
          else coalesce((incarnations #> place ->> case when amount > 0 then 0 else 1 end)::numeric, 0) end;
        if cell > 9007199254740991
          or sign(amount) * (pgquorum.crdt_total(incarnations, one.field, one.type) + amount) > 9007199254740991 then
          raise exception 'crdt.%: the counter would exceed 9007199254740991', one.field
            using errcode = 'PQ006', column = one.field;
        end if;
        if request is not null then
          amounts := amounts || jsonb_build_object(one.field, amount);
        elsif one.type = 'g-counter' then
          incarnations := pgquorum.crdt_put(incarnations, place, to_jsonb(cell));
        elsif amount > 0 then
          incarnations := pgquorum.crdt_put(incarnations, place,
            jsonb_build_array(cell, coalesce(incarnations #> place -> 1, '0')));
        else
          incarnations := pgquorum.crdt_put(incarnations, place,
            jsonb_build_array(coalesce(incarnations #> place -> 0, '0'), cell));
        end if;
      when 'set' then
        incarnations := pgquorum.crdt_put(incarnations, place || 'r'::text, jsonb_build_array(
          pgquorum.crdt_plain(one.value),
          (
            select greatest(crdt_apply.hlc, max((l.value -> 'f' -> one.field -> 'r' ->> 1)::bigint) + 1)::text
            from jsonb_each(incarnations) l
          ), origin, counter));
      when 'add' then
        place := place || array['s', pgquorum.crdt_element(one.value)];
        if incarnations #> place is null
          and (select count(*) from jsonb_object_keys(incarnations #> trim_array(place, 1))) >= 10000 then
          raise exception 'crdt.%: the set would have more than 10000 elements', one.field
            using errcode = 'PQ006', column = one.field;
        end if;
        incarnations := pgquorum.crdt_put(incarnations, place, jsonb_build_object(node, counter));
      when 'remove' then
        element := pgquorum.crdt_element(one.value);
        for other in
          select l.key from jsonb_each(incarnations) l where l.value -> 'f' -> one.field -> 's' ? element
        loop
          incarnations := pgquorum.crdt_cut(incarnations, array[other, 'f', one.field, 's', element]);
        end loop;
    end case;
  end loop;
  incarnations := pgquorum.crdt_put(incarnations, array[incarnation, 'ops', node], to_jsonb(counter));
  if amounts <> '{}' then
    incarnations := pgquorum.crdt_put(incarnations, array[incarnation, 'k', request::text],
      jsonb_build_object('at', jsonb_build_object(node, counter), 'd', amounts));
  end if;
  return incarnations;
end
$$;
comment on function pgquorum.crdt_apply(jsonb, jsonb, jsonb, integer, bigint, bigint, uuid) is
  'The state after these operations, made by the node `origin`. All are done, or none. A request that the state'
  ' already has changes nothing.';

-- A wanted value does not say which operations led to it. So the node computes the operations that turn the current
-- value into the wanted one.
create function pgquorum.crdt_assigned(
  state jsonb, fields jsonb, wanted jsonb, origin integer, counter bigint, hlc bigint, request uuid default null
) returns jsonb
  language plpgsql immutable parallel safe set search_path = pg_catalog, pg_temp as $$
declare
  incarnations jsonb := coalesce(state, '{"0.0": {}}');
  node text := origin::text;
  incarnation text;
  other text;
  field text;
  value jsonb;
  type text;
  now jsonb;
  missing numeric;
  place text[];
  elements text[];
  operations jsonb := '{}';
begin
  if jsonb_typeof(wanted) is distinct from 'object' then
    raise exception 'crdt: must be an object that maps field names to values' using errcode = 'PQ005';
  end if;
  select l into incarnation from jsonb_object_keys(incarnations) l
    order by split_part(l, '.', 2)::bigint desc, split_part(l, '.', 1)::bigint desc limit 1;
  for field, value in select w.key, w.value from jsonb_each(wanted) w order by w.key collate "C" loop
    type := fields ->> field;
    if type is null then
      raise exception 'crdt.%: the collection declares no such field', left(field, 80)
        using errcode = 'PQ003', column = field;
    end if;
    if type <> 'lww-register' and jsonb_typeof(value) <> (case type when 'or-set' then 'array' else 'number' end) then
      raise exception 'crdt.%: must be a valid value of a %', field, type using errcode = 'PQ005', column = field;
    end if;
    now := pgquorum.crdt_value(incarnations, field, type);
    if type = 'lww-register' then
      if pgquorum.crdt_plain(value) <> now then
        operations := operations || jsonb_build_object(field, jsonb_build_object('set', value));
      end if;
    elsif type = 'or-set' then
      -- All elements at once: one by one, each would copy all others.
      elements := array(select pgquorum.crdt_element(e.value) from jsonb_array_elements(value) e);
      if array_position(elements, null) is not null then
        raise exception 'crdt.%: contains a value that cannot be an element', field
          using errcode = 'PQ005', column = field;
      elsif cardinality(elements) > 10000 then
        raise exception 'crdt.%: the set would have more than 10000 elements', field
          using errcode = 'PQ006', column = field;
      end if;
      for other in select l.key from jsonb_each(incarnations) l where l.value -> 'f' -> field ? 's' loop
        place := array[other, 'f', field, 's'];
        incarnations := jsonb_set(incarnations, place, (incarnations #> place)
          - array(select jsonb_object_keys(incarnations #> place) except select unnest(elements)));
        if incarnations #> place = '{}' then incarnations := pgquorum.crdt_cut(incarnations, place); end if;
      end loop;
      elements := array(
        select unnest(elements)
        except select s from jsonb_each(incarnations) l, jsonb_object_keys(l.value -> 'f' -> field -> 's') s
      );
      if elements <> '{}' then
        place := array[incarnation, 'f', field, 's'];
        incarnations := pgquorum.crdt_put(incarnations, place, coalesce(incarnations #> place, '{}')
          || (select jsonb_object_agg(e, jsonb_build_object(node, counter)) from unnest(elements) e));
      end if;
    else
      missing := value::numeric - now::numeric;
      if missing > 0 or missing < 0 and type = 'pn-counter' then
        operations := operations || jsonb_build_object(field,
          jsonb_build_object(case when missing > 0 then 'increment' else 'decrement' end, abs(missing)));
      end if;
    end if;
  end loop;
  if operations <> '{}' then
    return pgquorum.crdt_apply(incarnations, fields, operations, origin, counter, hlc, request);
  end if;
  return pgquorum.crdt_put(incarnations, array[incarnation, 'ops', node], to_jsonb(counter));
end
$$;
comment on function pgquorum.crdt_assigned(jsonb, jsonb, jsonb, integer, bigint, bigint, uuid) is
  'The state in which the fields have the wanted values, as one operation of the node `origin`. A g-counter that is'
  ' already higher stays as it is.';
