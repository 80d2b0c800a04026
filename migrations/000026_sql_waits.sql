-- Waiting for other nodes in SQL: docs/guides/sql-port.md#durable-commits.
--
-- A session that waits for replicas draws a ticket. The replicator of the node reads the last ticket, and then takes a
-- barrier in the WAL. When enough replicas have stored the log up to the barrier, it stores the ticket in the sequence
-- of that level (libs/core/src/writer/waits/sql-waits.pg.ts). So sessions write no rows, and share all the work.
-- Only the calls that ask for copies or zones use rows, which they share too.

create unlogged sequence pgquorum.wait_ticket;
comment on sequence pgquorum.wait_ticket is 'The last ticket that a call of pgquorum.await_replicas has drawn.';
create unlogged sequence pgquorum.wait_calls_for_all;
comment on sequence pgquorum.wait_calls_for_all is 'Counts the tickets that need all replicas.';
create unlogged sequence pgquorum.wait_taken;
comment on sequence pgquorum.wait_taken is 'The last ticket that the replicator has seen.';
create unlogged sequence pgquorum.wait_quorum;
comment on sequence pgquorum.wait_quorum is 'A majority of the replicas has all that was committed before this ticket.';
create unlogged sequence pgquorum.wait_all;
comment on sequence pgquorum.wait_all is 'All replicas have all that was committed before this ticket.';

create unlogged table pgquorum.wait_demand (
  level text collate "C" not null,
  copies integer not null,
  zones integer not null,
  calls bigint not null default 1,
  constraint wait_demand_pkey primary key (level, copies, zones)
);
comment on table pgquorum.wait_demand is 'Counts the tickets that need a level with these copies and zones.';

-- This is a table of its own, so that the replicator never waits for the lock of a session.
create unlogged table pgquorum.wait_answer (
  level text collate "C" not null,
  copies integer not null,
  zones integer not null,
  ticket bigint not null,
  constraint wait_answer_pkey primary key (level, copies, zones)
);
comment on table pgquorum.wait_answer is
  'Enough replicas for this level, these copies and these zones have all that was committed before this ticket.';

create unlogged table pgquorum.wait_problem (ticket bigint not null, problem text collate "C" not null);
comment on table pgquorum.wait_problem is 'Why a node did not count for this ticket. A call that fails reports it.';

create unlogged table pgquorum.server_run (
  only_row boolean not null default true,
  id uuid not null default gen_random_uuid(),
  constraint server_run_pkey primary key (only_row),
  constraint server_run_only_row check (only_row)
);
comment on table pgquorum.server_run is
  'Its one row is lost in a crash. That tells a wait that commits may be lost too.';

-- What a node has of an origin
-- -----------------------------------------------------------------------------

-- Only a node that has reconciled the origin's edges can know that a thin edge, or none at all, is enough. A retired
-- number may have writes that were lost, so it needs an edge.
create function pgquorum.applied_position(of_origin bigint, edges_index bigint) returns bigint
  language plpgsql stable set search_path = pg_catalog, pg_temp as $$
begin
  return (select case
    when t.placed >= edges_index and exists (
      select from pgquorum.member m where m.number = of_origin and not m.retired and not m.spare and not exists (
        select from pgquorum.topology_part e where e.kind = 'edges' and e.name = t.name and e.value -> 'peers' ? m.name
      )
    ) then 9223372036854775807
    else (
      select max((select case g.log when 'kafka' then coalesce(g.commit_lsn, 0) else g.position end
        from pgquorum.progress g where g.origin = s.origin and g.log = s.log))
      from pgquorum.source s where s.origin = of_origin and s.state = 'ready'
        and (s.read_kind = 'full' or s.kind = 'thin' and t.placed >= edges_index)
    ) end from (select) one left join pgquorum.topology t on true);
end
$$;
comment on function pgquorum.applied_position(bigint, bigint) is
  'This node has read all relevant changes that the origin committed before this position. Null during a resync.'
  ' edges_index is the last decision about the edges of the origin.';

-- An edge passes a change that it cannot apply, after it has set the change aside. So a position alone does not say
-- what the node has. The message of a dead letter may contain values, and any role can see these texts, so they leave
-- it out.
create function pgquorum.progress_of(
  of_origin bigint, edges_index bigint, of_collections text[] default null,
  out reached bigint, out applied bigint, out why_unapplied text, out has_missed boolean,
  out stored bigint, out why_unstored text, out confirmed_at_most bigint
) language plpgsql stable set search_path = pg_catalog, pg_temp as $$
declare
  missed text;
  lacking bigint;
begin
  reached := pgquorum.applied_position(of_origin, edges_index);
  applied := reached;
  stored := reached;
  has_missed := false;
  if not (exists (select from pgquorum.dead_letter d where d.origin = of_origin)
    or exists (select from pgquorum.pause u where u.origin = of_origin and u.missed)
    or exists (select from pgquorum.parked k where k.origin = of_origin))
  then
    return;
  end if;
  missed := (select format('has missed changes of collection %s', u.collection) from pgquorum.pause u
    where u.origin = of_origin and u.missed and (of_collections is null or u.collection = any (of_collections))
    limit 1);
  has_missed := missed is not null;
  why_unapplied := coalesce(
    (select format('has a dead letter in collection %s', d.collection) from pgquorum.dead_letter d
      where d.origin = of_origin and (of_collections is null or d.collection = any (of_collections)) limit 1),
    missed,
    (select format('has parked changes of collection %s', k.collection) from pgquorum.parked k
      where k.origin = of_origin and (of_collections is null or k.collection = any (of_collections)) limit 1)
  );
  if why_unapplied is not null then applied := null; end if;
  select o.position, o.problem into lacking, why_unstored from (
    select 0 as position, missed as problem where has_missed
    union all
    (select coalesce(k.position, 0), format('lacks values of a parked change in collection %s', k.collection)
      from pgquorum.parked k where k.origin = of_origin and k.lacks_row order by k.position nulls first limit 1)
    union all
    (select coalesce(d.position, 0), format('lacks values of a dead letter in collection %s', d.collection)
      from pgquorum.dead_letter d where d.origin = of_origin and d.lacks_row order by d.position nulls first limit 1)
  ) o order by o.position limit 1;
  if lacking is null then return; end if;
  if reached is not null then stored := least(reached, lacking - 1); end if;
  -- Kafka may deliver a change again. The node may then have confirmed commits beyond it.
  confirmed_at_most := (select min(greatest(k.position - 1, k.reached)) from pgquorum.parked k
    where k.origin = of_origin and k.lacks_row and k.position is not null);
end
$$;
comment on function pgquorum.progress_of(bigint, bigint, text[]) is
  'How far this node has the log of the origin. reached: it has read the log up to here. applied: the same, but null'
  ' while a change of these collections is set aside or missed. stored: it has all values up to here, applied or not.'
  ' confirmed_at_most: if a parked change lacks values, the node has confirmed no commit beyond this.';

-- Each check wakes a process. So the pauses grow quickly to 8 ms, which is short compared with a round trip to another
-- region.
create function pgquorum.pause_since(began timestamptz) returns void
  language plpgsql as $$
begin
  perform pg_sleep(least(0.0005 + date_part('epoch', clock_timestamp() - began) / 6, 0.008));
end
$$;
comment on function pgquorum.pause_since(timestamptz) is 'Sleeps between two checks of a wait that began at this time.';

create function pgquorum.await_position(
  of_origin bigint, wanted bigint, edges_index bigint, within_ms integer, out applied bigint, out problem text
) language plpgsql set search_path = pg_catalog, pg_temp as $$
declare
  began timestamptz := clock_timestamp();
  checked text;
  present text;
begin
  loop
    -- The position can only have changed if a transaction has ended.
    present := pg_current_snapshot();
    if present is distinct from checked then applied := pgquorum.applied_position(of_origin, edges_index); end if;
    checked := present;
    exit when applied >= wanted or abs(date_part('epoch', clock_timestamp() - began)) * 1000 >= within_ms;
    perform pgquorum.pause_since(began);
  end loop;
  -- A change is set aside before the position passes it, so this must be read afterwards.
  problem := case when applied is null then 'has no complete edge from that node, or is resyncing'
    else (pgquorum.progress_of(of_origin, edges_index)).why_unapplied end;
end
$$;
comment on function pgquorum.await_position(bigint, bigint, bigint, integer) is
  'Waits for a position of the origin. Unless it reports a problem, this node has all changes before the returned'
  ' position.';

-- A parked change or dead letter is as safe as an applied change, with two exceptions. It may still lack its row. And a
-- node deletes the parked changes of a collection when it replaces an older collection of that name.
create function pgquorum.await_stored(
  of_origin bigint, wanted bigint, edges_index bigint, topology_index bigint, within_ms integer,
  out stored bigint, out problem text
) language plpgsql set search_path = pg_catalog, pg_temp as $$
declare
  has record;
begin
  select a.applied, a.problem into stored, problem
    from pgquorum.await_position(of_origin, wanted, edges_index, within_ms) a;
  if stored is null or problem is null then return; end if;
  -- This is one statement, because a parked change may become a dead letter at any time.
  select p.stored, p.why_unstored, t.index < topology_index or exists (
      select from pgquorum.topology_collection c left join pgquorum.reconciled r on r.collection = c.name
      where r.epoch is distinct from c.epoch
        and exists (select from pgquorum.parked k where k.collection = c.name and k.origin = of_origin)) as is_behind
    into has from pgquorum.progress_of(of_origin, edges_index) p left join pgquorum.topology t on true;
  stored := case when has.is_behind then -1 else has.stored end;
  problem := case when has.is_behind then 'does not have the newest collections yet'
    when stored is null then 'is resyncing' when stored < wanted then has.why_unstored end;
end
$$;
comment on function pgquorum.await_stored(bigint, bigint, bigint, bigint, integer) is
  'Waits for a position of the origin. This node has all values of all changes before the returned position, applied or'
  ' not. The problem says why that position is null, or less than the wanted one.';

-- The heartbeats show that the replicator runs, so the delay is not its fault.
create function pgquorum.why_not_in_kafka() returns text
  language sql volatile set search_path = pg_catalog, pg_temp as $$
  select format('Kafka has not taken the last changes of node %s, because its brokers are down or slow', n.name)
  from pgquorum.node n, pgquorum.source s left join pgquorum.progress g on (g.origin, g.log) = (s.origin, s.log)
  where s.log = 'capture' and s.origin = n.number and (s.problem like '%Kafka, topic %' or exists (
    select from pgquorum.pulse p where p.position > g.position and p.at < clock_timestamp() - interval '2.5 seconds'))
$$;
comment on function pgquorum.why_not_in_kafka() is
  'Null unless the other nodes lack commits of this one because of Kafka.';

-- Waiting for replicas
-- -----------------------------------------------------------------------------

create function pgquorum.count_demand(of_level text, of_copies integer, of_zones integer) returns void
  language plpgsql security definer set search_path = pg_catalog, pg_temp as $$
begin
  -- Any role can call this, and the replicator trusts the row.
  if (of_level in ('one', 'quorum', 'all') and least(of_copies, of_zones) >= 1 and greatest(of_copies, of_zones) > 1)
    is not true
  then
    raise invalid_parameter_value;
  end if;
  perform pgquorum.check_demand(of_copies, of_zones, true);
  insert into pgquorum.wait_demand as d (level, copies, zones) values (of_level, of_copies, of_zones)
    on conflict (level, copies, zones) do update set calls = d.calls + 1;
end
$$;
comment on function pgquorum.count_demand(text, integer, integer) is
  'A part of pgquorum.await_replicas: tells the replicator that a session waits for these copies and zones.';

create function pgquorum.ask_replicas(level text, is_repeat boolean, out ticket bigint, out number integer)
  language plpgsql security definer set search_path = pg_catalog, pg_temp as $$
declare
  answered bigint := greatest(
    pg_sequence_last_value('pgquorum.wait_quorum'), pg_sequence_last_value('pgquorum.wait_all'),
    (select max(a.ticket) from pgquorum.wait_answer a), 0
  );
begin
  if level = 'all' then perform nextval('pgquorum.wait_calls_for_all'); end if;
  -- A dump reads the sequences one after the other. So after its restore, an answer may be ahead of the tickets.
  loop
    ticket := nextval('pgquorum.wait_ticket');
    exit when ticket > answered;
  end loop;
  -- A replicator that is busy finds further tickets by itself.
  if is_repeat or ticket <= coalesce(pg_sequence_last_value('pgquorum.wait_taken'), 0) + 1 then
    perform pg_notify('pgquorum_wait', '');
  end if;
  select i.number into strict number from pgquorum.identity i;
end
$$;
comment on function pgquorum.ask_replicas(text, boolean) is 'A part of pgquorum.await_replicas: draws a ticket.';

create function pgquorum.replicas_have(
  of_ticket bigint, of_level text, of_copies integer, of_zones integer, due timestamptz
) returns boolean language plpgsql security definer set search_path = pg_catalog, pg_temp as $$
declare
  began timestamptz := clock_timestamp();
  has_demand boolean := of_copies > 1 or of_zones > 1;
  answer regclass := case of_level when 'all' then 'pgquorum.wait_all'::regclass else 'pgquorum.wait_quorum' end;
begin
  loop
    if has_demand then
      perform from pgquorum.wait_answer a
        where (a.level, a.copies, a.zones) = (of_level, of_copies, of_zones) and a.ticket >= of_ticket;
      if found then return true; end if;
    elsif pg_sequence_last_value(answer) >= of_ticket then
      return true;
    end if;
    -- A clock that was set back ends the wait too, because it may not reach the deadline for years.
    if clock_timestamp() >= due or clock_timestamp() < statement_timestamp() - interval '1 second' then
      raise exception 'the commits of this session have not reached % in time',
        case of_level when 'all' then 'all replicas' when 'one' then 'enough replicas'
          else 'a majority of the replicas' end
          || case when has_demand then format(' with copies => %s and zones => %s', of_copies, of_zones) else '' end
        using errcode = 'PQ070', detail = coalesce(
          (select string_agg(p.problem, ' ' order by p.problem)
            from pgquorum.wait_problem p where p.ticket >= of_ticket),
          case when pg_sequence_last_value('pgquorum.wait_taken') >= of_ticket then 'The replicas have not answered.'
            else 'The replicator of this node does not answer.' end
        ), hint = 'The commits stand, but may be lost with this node. Repeat the call, and not the transaction.';
    end if;
    if clock_timestamp() >= began + interval '250 milliseconds' then return false; end if;
    perform pgquorum.pause_since(began);
  end loop;
end
$$;
comment on function pgquorum.replicas_have(bigint, text, integer, integer, timestamptz) is
  'A part of pgquorum.await_replicas: waits for the answer. False if the caller should ask again.';

-- This procedure commits, so it can have no settings of its own. It runs with the rights of its caller.
create procedure pgquorum.await_replicas(
  level text default 'quorum', timeout_ms integer default 10000, copies integer default 1, zones integer default 1
) language plpgsql as $$
declare
  has_demand boolean := copies > 1 or zones > 1;
  due timestamptz := clock_timestamp() + timeout_ms * interval '1 millisecond';
  asked record;
  again record;
begin
  if (lower(level) in ('quorum', 'all') or lower(level) = 'one' and has_demand) is not true then
    raise exception 'pgquorum.await_replicas needs the level quorum or all, or one with several copies or zones'
      using errcode = 'invalid_parameter_value';
  end if;
  if (timeout_ms > 0 and copies > 0 and zones > 0) is not true then
    raise exception 'the timeout, the copies and the zones of pgquorum.await_replicas must be above 0'
      using errcode = 'invalid_parameter_value';
  end if;
  -- In a transaction block this fails. The call would not cover the writes of that transaction.
  commit;
  set transaction isolation level read committed;
  if has_demand then
    -- The replicator must see the row when it sees the ticket.
    perform pgquorum.count_demand(lower(level), copies, zones);
    commit;
    set transaction isolation level read committed;
  end if;
  asked := pgquorum.ask_replicas(case when not has_demand then lower(level) end, false);
  loop
    -- This sends the notification.
    commit;
    set transaction isolation level read committed;
    exit when pgquorum.replicas_have(asked.ticket, lower(level), copies, zones, due);
    if has_demand then
      perform pgquorum.count_demand(lower(level), copies, zones);
      commit;
      set transaction isolation level read committed;
    end if;
    again := pgquorum.ask_replicas(case when not has_demand then lower(level) end, true);
    if again.number <> asked.number then
      raise exception 'this node has taken a new number, because its database was restored or replaced'
        using errcode = 'PQ072', hint = 'Check that the writes of this session still stand, and repeat the call.';
    end if;
  end loop;
end
$$;
comment on procedure pgquorum.await_replicas(text, integer, integer, integer) is
  'Call this after a commit. It returns when enough replicas for the level, the copies and the zones have the commits'
  ' on disk.';

-- Tokens, in the format of libs/core/src/quorum/replica/token.ts
-- -----------------------------------------------------------------------------

create function pgquorum.write_token() returns text
  language plpgsql security definer set search_path = pg_catalog, pg_temp as $$
declare
  token text;
begin
  if pg_current_xact_id_if_assigned() is not null then
    raise exception 'a token cannot cover a transaction that has not committed'
      using errcode = 'active_sql_transaction', hint = 'Commit first, and then call pgquorum.write_token.';
  end if;
  select jsonb_build_object('c', '*', 'p', jsonb_build_array(jsonb_build_array(
      i.number, (pg_current_wal_insert_lsn() - '0/0'::pg_lsn)::text,
      coalesce((select e.value -> 'index' from pgquorum.topology t
        join pgquorum.topology_part e on e.kind = 'edges' and e.name = t.name), '0')
    ))) into strict token from pgquorum.identity i;
  -- Otherwise the other nodes would pass the position only with the next heartbeat.
  if not current_setting('transaction_read_only')::boolean then perform pgquorum.ask_replicas('all', false); end if;
  return translate(encode(convert_to(replace(token, ' ', ''), 'UTF8'), 'base64'), E'+/=\n', '-_');
end
$$;
comment on function pgquorum.write_token() is
  'Call this after a commit. The token stands for all commits of this node.';

create function pgquorum.token_positions(token text) returns table (origin bigint, wanted bigint, edges_index bigint)
  language plpgsql immutable set search_path = pg_catalog, pg_temp as $$
declare
  body jsonb;
begin
  body := convert_from(decode(rpad(translate(token, '-_', '+/'), (length(token) + 3) / 4 * 4, '='), 'base64'), 'UTF8');
  if body ? 'w' then raise data_exception; end if;
  return query select (p ->> 0)::bigint, (p ->> 1)::bigint, (p ->> 2)::bigint from jsonb_array_elements(body -> 'p') p;
  if not found then raise data_exception; end if;
exception when data_exception then
  raise exception 'the token must be a result of pgquorum.write_token' using errcode = 'invalid_parameter_value';
end
$$;
comment on function pgquorum.token_positions(text) is 'A part of pgquorum.await_token: decodes a token.';

create procedure pgquorum.await_token(token text, timeout_ms integer default 10000)
  language plpgsql security definer set search_path = pg_catalog, pg_temp as $$
declare
  began timestamptz := clock_timestamp();
  one record;
  applied bigint;
  problem text;
begin
  if current_setting('transaction_isolation') in ('repeatable read', 'serializable') then
    raise exception 'a transaction with the isolation level % cannot see new writes',
      current_setting('transaction_isolation') using errcode = 'active_sql_transaction',
      hint = 'Call pgquorum.await_token before it, in a transaction with the level read committed.';
  end if;
  for one in select p.* from pgquorum.token_positions(token) p loop
    if exists (select from pgquorum.member m where m.number = one.origin and m.retired) then
      raise exception 'the node of the token was removed, restored or replaced' using errcode = 'PQ072',
        hint = 'Its writes are on the other nodes, or lost. Discard the token.';
    end if;
    loop
      -- A node that is not confirmed may have been restored to a time before its own token.
      select case when n.started is distinct from pg_postmaster_start_time()
        then 'has not been confirmed since its server started' end
        into problem from pgquorum.node n where n.number = one.origin;
      if found then
        exit when problem is null;
      else
        select a.applied, a.problem into applied, problem
          from pgquorum.await_position(one.origin, one.wanted, one.edges_index, least(timeout_ms, 100)) a;
        exit when applied >= one.wanted and problem is null;
      end if;
      if (abs(date_part('epoch', clock_timestamp() - began)) * 1000 < timeout_ms) is not true then
        raise exception 'this node does not have the writes of the token yet' using errcode = 'PQ071',
          detail = format('It %s.', coalesce(problem, 'is behind the node that wrote them')),
          hint = 'Try again, or read on the node that wrote them.';
      end if;
      perform pgquorum.pause_since(began);
    end loop;
  end loop;
end
$$;
comment on procedure pgquorum.await_token(text, integer) is
  'Returns when this node has the writes of a token from pgquorum.write_token, as far as it holds their shards.';
