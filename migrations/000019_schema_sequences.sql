-- Gives each node numbers of its own in the sequences that a schema change creates or restarts.
--
-- Postgres has no hook for setval. So the schema node sends the values of its sequences to the other nodes afterwards.

create function pgquorum.step_sequences(made jsonb) returns void
  language plpgsql set search_path = pg_catalog, pg_temp as $$
declare
  me integer := (select t.member from pgquorum.topology t);
  members integer[] := array(select m::integer from jsonb_array_elements(made -> 'members') m);
  free integer := (made ->> 'places')::integer - cardinality(members);
  -- A node that has joined since then takes a free place: first those that no removed node has had.
  place integer := coalesce(array_position(members, me) - 1, cardinality(members)
    + ((made ->> 'removed')::integer + me - (made ->> 'newest')::integer - 1) % greatest(free, 1));
  one record;
begin
  if place >= (made ->> 'places')::integer then
    raise exception 'the new sequences have no numbers left for this node' using errcode = 'PQ062';
  end if;
  for one in select * from jsonb_to_recordset(made -> 'all')
    as s (name text, first numeric, increment numeric, range numeric, last_range numeric)
  loop
    execute format('alter sequence %s ', one.name::regclass) || case
      when one.range is null then format('increment by %s start with %s restart',
        one.increment * (made ->> 'places')::integer, one.first + one.increment * place)
      when place = 0 and one.range = 0 then format('maxvalue %s', pgquorum.range_end(one.last_range))
      else format('minvalue %s maxvalue %s %s', (one.range + place) * 100000000 - one.range % 20,
        pgquorum.range_end(case place when 0 then one.last_range else one.range + place end),
        case when place > 0 then
          format('increment by %s start with %s restart', one.increment, (one.range + place) * 100000000 + 1) end) end;
  end loop;
end
$$;
comment on function pgquorum.step_sequences(jsonb) is 'Gives this node numbers of its own in each new sequence.';

create function pgquorum.open_range(of_sequence regclass) returns boolean
  language plpgsql set search_path = pg_catalog, pg_temp as $$
begin
  perform from pg_sequence s where s.seqrelid = of_sequence and s.seqmax = pgquorum.range_end(s.seqmax / 100000000);
  if found then execute format('alter sequence %s no minvalue no maxvalue', of_sequence); end if;
  return found;
end
$$;
comment on function pgquorum.open_range(regclass) is 'Removes the limits of this node''s range. False if it has none.';

create function pgquorum.renew_sequence(s pg_sequence, event jsonb, places integer) returns boolean
  language plpgsql set search_path = pg_catalog, pg_temp as $$
declare
  -- This may have other statements too. A sequence that is renewed without need only skips numbers.
  sent text := lower(concat(event ->> 'query', ';', event ->> 'context'));
  before jsonb := coalesce(event -> 'sequences' -> s.seqrelid::text, to_jsonb(s));
  changed regclass := s.seqrelid;
  permit pgquorum.quiesce;
  first numeric;
begin
  if sent !~ 'alter[[:space:]][^;]*[[:<:]](restart|increment|start|cycle|minvalue|maxvalue)[[:>:]]' then
    return false;
  end if;
  if s.seqcycle or s.seqincrement < 0 or sent ~ 'alter[[:space:]][^;]*[[:<:]](min|max)value[[:space:]]*[-+0-9]'
    -- Tools that compare schemas try to undo this node's step and start. Renewing would bring both back.
    or s.seqincrement = 1 and (before ->> 'seqincrement')::bigint = places
      and pgquorum.range_of(jsonb_populate_record(s, before)) is null
    or s.seqstart < (before ->> 'seqstart')::bigint and sent !~ '[[:<:]]restart[[:>:]]'
  then
    perform pgquorum.refuse_schema_change(format('all nodes would draw the same numbers from %s', changed),
      format('Each node has its own numbers, here with increment %s, start %s, minimum %s and maximum %s. Leave them as'
        ' they are. If your tool compares schemas, declare these values, or use a serial column.',
        before -> 'seqincrement', before -> 'seqstart', before -> 'seqmin', before -> 'seqmax'));
  elsif exists (select from pgquorum.topology_node n where n.state = 'removed' and n.role <> 'witness')
    or exists (select from pgquorum.topology_part p
      where p.kind = 'nodes' and p.value @> '{"role": "learner", "wasDemoted": true}')
  then
    perform pgquorum.refuse_schema_change(
      format('a node that was removed or demoted may have drawn any numbers from %s', changed),
      'Create another sequence that starts above the numbers in use, or call setval under pgquorum migrate.');
  end if;
  perform pgquorum.require_quiesced(format('it gives each node other numbers of %s', changed));
  select * into permit from pgquorum.quiesce q where q.state = 'quiesced';
  if permit.absent is not null then
    perform pgquorum.refuse_schema_change(
      format('node %s is down, and may have drawn any numbers from %s', permit.absent, changed),
      'Start the node or remove it, and repeat the command.');
  end if;
  execute format('select last_value::numeric + is_called::integer * $1 from %s', changed)
    into first using s.seqincrement;
  -- Writers may draw some more numbers: here before the statement has its lock, and elsewhere before they wait.
  first := greatest(first, s.seqstart, 1000 * greatest(s.seqincrement, (before ->> 'seqincrement')::numeric, places)
    + greatest((permit.highest ->> s.seqrelid::text)::numeric, (before ->> 'last')::numeric));
  perform pgquorum.open_range(changed);
  -- Unless the statement has set it, the increment is the step that pgquorum has given to the sequence.
  if s.seqincrement = (before ->> 'seqincrement')::bigint and s.seqincrement % places = 0
    and pgquorum.range_of(jsonb_populate_record(s, before)) is null
    and sent !~ format('increment([[:space:]]+by)?[[:space:]]+%s[[:>:]]', s.seqincrement)
  then
    s.seqincrement := s.seqincrement / places;
  end if;
  execute format('alter sequence %s increment by %s start with %s restart', changed, s.seqincrement, first);
  raise warning 'sequence % continues at % or above%, so that no two nodes draw the same number', changed, first,
    case s.seqincrement when 1 then format(', in steps of %s', places) else '' end;
  return true;
end
$$;
comment on function pgquorum.renew_sequence(pg_sequence, jsonb, integer) is
  'If the statement has restarted the sequence or changed its increment, makes it like a new one that starts above the'
  ' numbers of all nodes, and returns true. Postgres does not list the options, so this reads the text.';

create function pgquorum.new_sequences(event jsonb) returns jsonb
  language plpgsql set search_path = pg_catalog, pg_temp as $$
declare
  members integer[] := array(select n.member from pgquorum.topology_node n, pgquorum.topology t
    where n.state <> 'removed' and n.role <> 'witness' order by n.member <> t.member, n.member);
  places integer := greatest(20, cardinality(members));
  changed record;
  one record;
  first numeric;
  range numeric;
  made jsonb := '[]';
begin
  for changed in select s as state, bool_or(o ->> 'tag' = 'CREATE SEQUENCE') as is_new
    from jsonb_array_elements(event -> 'objects') o join pg_sequence s on s.seqrelid = (o ->> 'id')::oid
    where o ->> 'type' = 'sequence' and o ->> 'tag' in ('CREATE SEQUENCE', 'ALTER SEQUENCE') group by s
  loop
    if not changed.is_new then continue when not pgquorum.renew_sequence(changed.state, event, places); end if;
    select s.*, pgquorum.type_max(s) into one from pg_sequence s where s.seqrelid = (changed.state).seqrelid;
    execute format('select last_value::numeric + case when is_called then $1 else 0 end from %s',
      one.seqrelid::regclass) into first using one.seqincrement;
    if event ->> 'tag' = 'CREATE SEQUENCE' and one.seqincrement > 0 and not one.seqcycle then
      insert into pgquorum.new_sequence values (one.seqrelid) on conflict do nothing;
    end if;
    range := greatest(0, div(first, 100000000));
    if one.seqincrement between 2 and 500000 and not one.seqcycle and one.seqmax = one.type_max
      and first < pgquorum.range_end(range) and pgquorum.range_end(range + places - 1) <= one.seqmax
    then
      -- A migration may set its new sequence to any number. So the range ends only when that is known.
      made := made || jsonb_build_object('name', one.seqrelid::regclass, 'range', range::text,
        'increment', one.seqincrement::text, 'last_range',
        case event ->> 'tag' when 'CREATE SEQUENCE' then one.seqmax / 100000000 - 1 else range end::text);
      continue;
    end if;
    perform pgquorum.refuse_schema_change(
      format('the type of %s is too small for a new range on each node', one.seqrelid::regclass),
      'First run: ALTER SEQUENCE ... AS bigint')
      where not changed.is_new and one.seqincrement between 2 and 500000 and one.seqmax = one.type_max;
    if one.seqincrement > 0 then
      -- The next number of place 0, as in ddl/tables/sequence-steps.ts.
      first := first + one.seqincrement * mod(places - mod(floor((first - 1) / one.seqincrement), places), places);
    end if;
    if one.seqcycle or first + one.seqincrement::numeric * places not between one.seqmin and one.seqmax then
      perform pgquorum.refuse_schema_change(format('%s has too few numbers left for all nodes', one.seqrelid::regclass),
        'Give it a larger type first.') where not changed.is_new;
      raise warning 'several nodes can draw the same numbers from sequence %, because it cycles or is short',
        one.seqrelid::regclass;
    else
      made := made || jsonb_build_object('name', one.seqrelid::regclass, 'first', first::text,
        'increment', one.seqincrement::text);
    end if;
  end loop;
  return case when made <> '[]' then jsonb_build_object('all', made, 'places', places, 'members', members,
    'removed', (select count(*) from pgquorum.topology_node n where n.state = 'removed' and n.role <> 'witness'),
    'newest', (select max(n.member) from pgquorum.topology_node n)) end;
end
$$;
comment on function pgquorum.new_sequences(jsonb) is 'The value of pgquorum.schema_change.sequences for a statement.';

create function pgquorum.sequence_positions() returns jsonb
  language plpgsql set search_path = pg_catalog, pg_temp as $$
begin
  return (select coalesce(jsonb_object_agg(s.seqrelid, pgquorum.used_number(s)), '{}')
    from pgquorum_ddl.replicated_schema p join pg_namespace n on n.nspname = p.name
    join pg_class r on r.relnamespace = n.oid and pg_has_role(r.relowner, 'usage')
    join pg_sequence s on s.seqrelid = r.oid and s.seqincrement > 1 and not s.seqcycle);
end
$$;
comment on function pgquorum.sequence_positions() is 'The highest used number of each replicated sequence, by oid.';

create function pgquorum.send_sequences(moved oid[]) returns void
  language plpgsql set search_path = pg_catalog, pg_temp set quote_all_identifiers = off as $$
declare
  change pgquorum.schema_change := pgquorum.next_schema_change('SETVAL');
  s pg_sequence;
  used numeric;
begin
  delete from pgquorum.new_sequence n where n.relation = any (moved);
  for s in select * from pg_sequence q where q.seqrelid = any (moved) order by q.seqrelid loop
    used := pgquorum.used_number(s);
    begin
      if pgquorum.range_of(s) is null then
        perform pgquorum.correct_sequence(s, '[]', false);
      else
        perform pgquorum.skip_numbers(s, used);
      end if;
    exception when data_exception then
      null; -- it is at its end, which pgquorum.correct_sequences reports
    end;
    -- No other node draws the numbers of this node's range.
    continue when used <= pgquorum.range_end(pgquorum.range_of(s));
    change.sequences := coalesce(change.sequences, '{}') || jsonb_build_object(s.seqrelid::regclass::text, used::text);
  end loop;
  if change.sequences is null or to_regnamespace('pgquorum_ddl') is null then return; end if;
  if pgquorum_ddl.keep_role() then perform pgquorum.send_schema_change(change); end if;
end
$$;
comment on function pgquorum.send_sequences(oid[]) is
  'Makes all nodes continue above the values that these sequences have here. The caller has the collections lock.';

create function pgquorum.send_new_sequences() returns void
  language plpgsql set search_path = pg_catalog, pg_temp set lock_timeout = 100 as $$
declare
  moved oid[];
begin
  delete from pgquorum.new_sequence n where not exists (
    select from pg_sequence s join pg_class r on r.oid = s.seqrelid and pg_has_role(r.relowner, 'usage')
    where s.seqrelid = n.relation and s.seqincrement > 1);
  moved := array(select n.relation from pgquorum.new_sequence n
    where (select pgquorum.used_number(s) >= s.seqstart from pg_sequence s where s.seqrelid = n.relation));
  if moved = '{}' or exists (select from pgquorum.quiesce q where q.positions is not null) then return; end if;
  if pg_try_advisory_xact_lock(hashtextextended('pgquorum collections', 0)) and not pgquorum.is_joining() then
    perform pgquorum.send_sequences(moved);
  end if;
exception when lock_not_available or undefined_table then
  return; -- a sequence is being changed, or was dropped
end
$$;
comment on function pgquorum.send_new_sequences() is
  'For a migration that runs without "pgquorum migrate": sends each new sequence once, when it has been set or used.';

revoke execute on function pgquorum.step_sequences, pgquorum.open_range, pgquorum.renew_sequence,
  pgquorum.new_sequences, pgquorum.sequence_positions, pgquorum.send_sequences, pgquorum.send_new_sequences from public;
