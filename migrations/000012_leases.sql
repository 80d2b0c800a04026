-- Leases: who holds what, and the checks that keep an earlier holder from writing.
--
-- The Raft member of this node writes pgquorum.lease and pgquorum.lease_session when it applies the log.

create table pgquorum.lease (
  resource text collate "C" not null,
  holder text collate "C" not null,
  epoch bigint not null,
  details jsonb not null,
  constraint lease_pkey primary key (resource)
) with (fillfactor = 70);
comment on table pgquorum.lease is 'The leases of the cluster. A free resource has no row.';
comment on column pgquorum.lease.epoch is 'The index in the Raft log of the command that granted the lease.';
comment on column pgquorum.lease.details is
  'Since when it is held, by which session, and who waits for it (libs/core/src/topology/lease-state.ts).';

create table pgquorum.lease_session (
  id bigint not null,
  opened bigint not null,
  last bigint not null,
  touched bigint not null,
  constraint lease_session_pkey primary key (id)
) with (fillfactor = 50);
comment on table pgquorum.lease_session is 'The processes that hold leases or wait for them.';
comment on column pgquorum.lease_session.id is 'The key of the advisory lock that the process holds on every node.';

-- Fences
--
-- A transaction checks its leases twice: at once, and again when it commits. From the second check until the end of the
-- commit it holds a shared advisory lock, which a change of holder takes exclusively. So nothing commits under an old
-- epoch after this node has the new one, and a transaction that stays open does not delay the next holder.
-- ---------------------------------------------------------------------------------------------------------------------

create function pgquorum.lease_lock_key() returns bigint
  language sql immutable parallel safe
  return hashtextextended('pgquorum leases', 0);
comment on function pgquorum.lease_lock_key() is
  'The key of the advisory lock that orders commits and changes of holder.';

create function pgquorum.take_lock(lock_key bigint, within_ms integer) returns boolean
  language plpgsql set search_path = pg_catalog, pg_temp set lock_timeout = 0 as $$
begin
  perform set_config('lock_timeout', within_ms::text, true);
  perform pg_advisory_xact_lock(lock_key);
  return true;
exception when lock_not_available then
  return false;
end
$$;
comment on function pgquorum.take_lock(bigint, integer) is
  'Takes this advisory lock exclusively: waits for its holders, and blocks later ones. False if that takes too long.';

create function pgquorum.take_lease_lock() returns boolean
  language plpgsql set search_path = pg_catalog, pg_temp as $$
declare
  failed_at timestamptz := nullif(current_setting('pgquorum.lock_failed_at', true), '');
  -- Any role can keep the lock. That must not cost the Raft member a second for each command.
  is_kept boolean := coalesce(abs(date_part('epoch', clock_timestamp() - failed_at)) < 60, false);
begin
  if not pgquorum.take_lock(pgquorum.lease_lock_key(), case when is_kept then 20 else 1000 end) then
    perform set_config('pgquorum.lock_failed_at', clock_timestamp()::text, false);
  end if;
  return true;
end
$$;
comment on function pgquorum.take_lease_lock() is 'For a change of holder. Continues without the lock after a second.';

create function pgquorum.check_leases(resources text[], epochs bigint[]) returns bigint
  language plpgsql set search_path = pg_catalog, pg_temp set plan_cache_mode = force_generic_plan as $$
declare
  known record;
begin
  select t.name, t.lease_index, t.current_since = pg_postmaster_start_time() as is_current, w.resource, w.epoch,
      w.newer, w.holder
    into known from pgquorum.topology t left join (
      select w.resource, w.epoch, l.epoch as newer, l.holder from unnest(resources, epochs) w(resource, epoch)
        left join lateral (select l.epoch, l.holder from pgquorum.lease l where l.resource = w.resource offset 0) l
        on true
      where l.epoch is distinct from w.epoch limit 1
    ) w on true;
  if known.resource is not null and known.epoch <= known.lease_index then
    if starts_with(known.resource, 'pgquorum:shard:') or known.resource = 'pgquorum:writer' then
      raise exception 'this node no longer holds %', known.resource using errcode = 'PQ022',
        hint = 'Repeat the transaction on the node that writes the shard now, or through the gateway.';
    end if;
    raise exception 'the lease of % is not held with epoch %', known.resource, known.epoch using errcode = 'PQ040',
      detail = coalesce(known.holder || ' holds it with epoch ' || known.newer || '.', 'Nobody holds it.'),
      hint = 'Stop the work that needs the lease, or acquire the lease again.';
  end if;
  if known.resource is not null then
    raise exception 'node % does not know epoch % of the lease of %', known.name, known.epoch, known.resource
      using errcode = 'PQ041', hint = 'If the lease was granted just now, try again, or use another node.';
  end if;
  if known.is_current is not true then
    raise exception 'node % has not caught up with the leases since its server started', known.name
      using errcode = 'PQ042', hint = 'Try again, or use another node. The node needs its replicator to catch up.';
  end if;
  -- An old snapshot does not show a new holder. Locking the row fails then. The lock is given back at once.
  if current_setting('transaction_isolation') <> 'read committed'
    and not current_setting('transaction_read_only')::boolean
  then
    begin
      perform from pgquorum.lease l where l.resource = any (resources) for share;
      raise sqlstate 'PQ000';
    exception when sqlstate 'PQ000' then
      return null;
    end;
  end if;
  return known.lease_index;
end
$$;
comment on function pgquorum.check_leases(text[], bigint[]) is
  'Raises an error unless this node has these leases with these epochs. Returns the index of its leases, or null if the'
  ' transaction cannot see newer ones.';
revoke execute on function pgquorum.check_leases(text[], bigint[]) from public;

create unlogged table pgquorum.fenced (resources text[] collate "C" not null, epochs bigint[] not null, index bigint);
comment on table pgquorum.fenced is
  'Always empty. Inserting a row makes a transaction check these leases at its commit.';

create function pgquorum.fence_commit() returns trigger
  language plpgsql security definer set search_path = pg_catalog, pg_temp as $$
begin
  perform pgquorum.share_lock(pgquorum.lease_lock_key());
  if new.index is distinct from (select t.lease_index from pgquorum.topology t) then
    perform pgquorum.check_leases(new.resources, new.epochs);
  end if;
  return null;
end
$$;
comment on function pgquorum.fence_commit() is 'The second check of a fence.';
revoke execute on function pgquorum.fence_commit() from public;
create constraint trigger fence_commit after insert on pgquorum.fenced deferrable initially deferred
  for each row execute function pgquorum.fence_commit();
alter table pgquorum.fenced enable always trigger fence_commit;

create function pgquorum.fence_all(resources text[], epochs bigint[]) returns void
  language plpgsql set search_path = pg_catalog, pg_temp set enable_seqscan = off set jit = off
  set plan_cache_mode = force_generic_plan as $$
declare
  checked bigint := pgquorum.check_leases(resources, epochs);
  place tid;
begin
  if current_setting('transaction_read_only')::boolean then return; end if;
  insert into pgquorum.fenced (resources, epochs, index) values (resources, epochs, checked) returning ctid into place;
  delete from pgquorum.fenced f where f.ctid = place;
end
$$;
comment on function pgquorum.fence_all(text[], bigint[]) is 'Like pgquorum.fence, for many leases.';
revoke execute on function pgquorum.fence_all(text[], bigint[]) from public;

create function pgquorum.fence(resource text, epoch bigint) returns void
  language plpgsql security definer set search_path = pg_catalog, pg_temp as $$
begin
  if resource is null or epoch is null then
    raise exception 'pgquorum.fence needs a resource and an epoch' using errcode = 'null_value_not_allowed';
  end if;
  perform pgquorum.fence_all(array[resource], array[epoch]);
end
$$;
comment on function pgquorum.fence(text, bigint) is
  'Call this in a transaction that needs a lease. It raises an error unless the lease is held with this epoch. The'
  ' commit checks this again. Both checks read only this node.';

-- Leased collections: one node writes each shard
-- ---------------------------------------------------------------------------------------------------------------------

create unlogged table pgquorum.shard_writer (
  collection text collate "C" not null,
  shard integer not null,
  resource text collate "C" not null,
  epoch bigint not null,
  generation bigint not null,
  version_epoch bigint not null,
  started timestamptz not null default pg_postmaster_start_time(),
  constraint shard_writer_pkey primary key (collection, shard)
);
comment on table pgquorum.shard_writer is
  'The shards of leased collections that are open for writes on this node. A row counts only while the node has the'
  ' lease with this epoch, and until the server stops.';
comment on column pgquorum.shard_writer.collection is 'A leased collection, or a group of transaction leases.';
comment on column pgquorum.shard_writer.generation is
  'The writer generation: the epoch since which the shard has only had orderly hand-overs.';
comment on column pgquorum.shard_writer.version_epoch is 'The epoch that versions get when they are written here.';

create function pgquorum.shard_lease(collection text, epoch bigint, definition jsonb, shard integer) returns text
  language sql immutable parallel safe
  return case when definition ? 'replicationFactor'
    then 'pgquorum:shard:' || collection || ':' || epoch::text || ':' || shard::text else 'pgquorum:writer' end;
comment on function pgquorum.shard_lease(text, bigint, jsonb, integer) is
  'The lease under which a shard of a leased collection is written.';

-- The writer lease goes on when a collection is replaced or gets a replication factor. The low 26 bits of a version's
-- epoch are the writer generation.
create view pgquorum.open_shard as
  select o.collection, o.shard, o.resource, o.epoch, o.version_epoch from pgquorum.shard_writer o
    join pgquorum.collection c on c.name = o.collection join pgquorum.reconciled r on r.collection = o.collection
  where o.started = pg_postmaster_start_time() and o.version_epoch >> 26 = r.epoch
    and (o.resource = 'pgquorum:writer') <> (c.definition ? 'replicationFactor');
comment on view pgquorum.open_shard is 'The rows of pgquorum.shard_writer that fit their collection as it is now.';

create function pgquorum.writer_lock_key(of_collection text) returns bigint
  language sql immutable strict parallel safe
  return hashtextextended('pgquorum writers of ' || of_collection, 0);
comment on function pgquorum.writer_lock_key(text) is
  'The key of the advisory lock that writers of a leased collection share. A hand-over takes it exclusively.';

-- The triggers turn sequential scans off. Reading pgquorum.topology then looks so costly that JIT would compile the
-- query.
create function pgquorum.refuse_other_writer(of_collection text, of_shard integer) returns void
  language plpgsql set search_path = pg_catalog, pg_temp set jit = off as $$
declare
  writer text;
begin
  select l.holder into writer from pgquorum.lease l, pgquorum.reconciled r, pgquorum.collection c, pgquorum.topology t
    where r.collection = of_collection and c.name = of_collection and l.holder <> t.name
      and l.resource = pgquorum.shard_lease(c.name, r.epoch, c.definition, of_shard);
  if found then
    raise exception 'shard % of collection % is written on node %', of_shard, of_collection, writer
      using errcode = 'PQ022', hint = format('Write on node %s, or through the gateway.', writer);
  end if;
  raise exception 'shard % of collection % is changing its writer', of_shard, of_collection
    using errcode = 'PQ022', hint = 'Try again in a moment, or write through the gateway, which waits.';
end
$$;
comment on function pgquorum.refuse_other_writer(text, integer) is 'Raises the error that names the writer of a shard.';

create function pgquorum.refuse_old_writer(of_collection text, of_shard integer) returns bigint
  language plpgsql set search_path = pg_catalog, pg_temp as $$
begin
  raise exception 'another node has taken over shard % of collection %', of_shard, of_collection
    using errcode = 'PQ022', detail = 'This node has a row of the new writer, but not yet its lease.',
      hint = 'Write through the gateway, and check the replicator of this node.';
end
$$;
comment on function pgquorum.refuse_old_writer(text, integer) is
  'Raises the error for a write over a row of a later writer. Such a write would win against that writer.';

create function pgquorum.write_shards(of_collection text, wanted integer[]) returns jsonb
  language plpgsql set search_path = pg_catalog, pg_temp set plan_cache_mode = force_generic_plan as $$
declare
  open record;
begin
  if wanted is null then return '{}'; end if;
  perform pgquorum.share_lock(pgquorum.writer_lock_key(of_collection));
  select array_agg(o.resource) as resources, array_agg(o.epoch) as epochs,
      jsonb_object_agg(w.shard, o.version_epoch) as version_epochs,
      min(w.shard) filter (where o.epoch is null) as elsewhere
    into open from unnest(wanted) w(shard) left join lateral (
      select o.resource, o.epoch, o.version_epoch from pgquorum.open_shard o
      where o.collection = of_collection and o.shard = w.shard offset 0
    ) o on true;
  if open.elsewhere is not null then perform pgquorum.refuse_other_writer(of_collection, open.elsewhere); end if;
  -- As in check_leases: an old snapshot does not show that a shard was closed.
  if current_setting('transaction_isolation') <> 'read committed' then
    begin
      perform from pgquorum.shard_writer o where o.collection = of_collection and o.shard = any (wanted) for share;
      raise sqlstate 'PQ000';
    exception when sqlstate 'PQ000' then
      null;
    end;
  end if;
  perform pgquorum.fence_all(open.resources, open.epochs);
  return open.version_epochs;
end
$$;
comment on function pgquorum.write_shards(text, integer[]) is
  'Called by the triggers of leased collections. Raises an error unless this node writes all these shards. The commit'
  ' checks this again. Returns the epoch for the new versions of each shard.';
revoke execute on function pgquorum.write_shards(text, integer[]) from public;

create function pgquorum.check_writer(of_collection text, wanted integer[], generations bigint[]) returns void
  language plpgsql set search_path = pg_catalog, pg_temp as $$
begin
  perform pgquorum.share_lock(pgquorum.writer_lock_key(of_collection));
  if exists (
    select from unnest(wanted, generations) w(shard, generation) where not exists (
      select from pgquorum.shard_writer o
      where o.collection = of_collection and o.shard = w.shard and o.generation = w.generation
        and o.started = pg_postmaster_start_time() offset 0
    )
  ) then
    raise exception 'this node is not the writer that the request expects' using errcode = 'PQ022';
  end if;
end
$$;
comment on function pgquorum.check_writer(text, integer[], bigint[]) is
  'For the gateway, before it reads or writes a row of a leased collection.';

-- The writer, and the sessions of the SQL port
-- ---------------------------------------------------------------------------------------------------------------------

create unlogged sequence pgquorum.writer_open minvalue 0;
comment on sequence pgquorum.writer_open is
  'The epoch of the writer lease under which this node takes sessions of the SQL port, or 0. It is a sequence because'
  ' transactions with an old snapshot must see its newest value.';

create unlogged sequence pgquorum.writer_until;
comment on sequence pgquorum.writer_until is
  'When the writer lease may end, in ms since 1970 by the clock of this server. The replicator renews it. A server that'
  ' was frozen would otherwise run its waiting statements, and they would win against those of the next writer.';

create unlogged table pgquorum.writer_note (
  only_row boolean not null default true,
  epoch bigint,
  problem text collate "C",
  awaited text collate "C",
  generation bigint,
  handed text[] collate "C",
  constraint writer_note_pkey primary key (only_row),
  constraint writer_note_only_row check (only_row)
);
comment on table pgquorum.writer_note is 'What is known about this node as the writer, in at most one row.';
comment on column pgquorum.writer_note.problem is 'Why it cannot open, or hand over, the lease with this epoch.';
comment on column pgquorum.writer_note.awaited is
  'The earlier writer for which it waits, because the operator has ruled out late commits.';
comment on column pgquorum.writer_note.handed is
  'The leased collections that the previous writer of this generation had open. They need no merge.';

create function pgquorum.await_origins(origins integer[], positions bigint[]) returns void
  language plpgsql set search_path = pg_catalog, pg_temp as $$
begin
  for attempt in 1..100 loop
    exit when (select bool_and(coalesce(pgquorum.applied_position(w.origin, 0) >= w.position, false))
      from unnest(origins, positions) w(origin, position));
    perform pg_sleep(0.004);
  end loop;
end
$$;
comment on function pgquorum.await_origins(integer[], bigint[]) is
  'For a hand-over: waits up to half a second until this node has read these logs up to these positions.';

-- A sequence with ranges stays in its range: the next one of this node is two billion numbers further. A number in the
-- upper half of a type is ignored, so that one marker row cannot use up a sequence.
create function pgquorum.advance_sequences() returns void
  language plpgsql set search_path = pg_catalog, pg_temp set lock_timeout = 20 set row_security = off as $$
declare
  drawn record;
  used numeric;
begin
  if not pgquorum.take_lock(hashtextextended('pgquorum sequences', 0), 1000) then return; end if;
  for drawn in select s.state, s.last_number, c.relation, c.name
    from pgquorum.stepped_sequences() s, jsonb_to_recordset(s.columns) c (relation oid, name text)
    where pgquorum.range_of(s.state) is null
  loop
    begin
      execute format('select max(%1$I) from %2$s where %1$I < $1', drawn.name, drawn.relation::regclass) into used
        using (drawn.last_number / 2)::bigint;
      if used is not null then perform pgquorum.skip_numbers(drawn.state, used); end if;
    exception when lock_not_available or undefined_table or undefined_column or syntax_error or insufficient_privilege
    then
      -- The numbers of this node are still unique, so this must not keep the writer closed.
      raise warning 'sequence % is not advanced: %', (drawn.state).seqrelid::regclass, sqlerrm;
    end;
  end loop;
end
$$;
comment on function pgquorum.advance_sequences() is
  'For a new writer: advances each sequence beyond the numbers in its columns. The node keeps its own share.';
revoke execute on function pgquorum.advance_sequences(), pgquorum.await_origins(integer[], bigint[]) from public;

create function pgquorum.port_lock_key() returns bigint
  language sql immutable parallel safe
  return hashtextextended('pgquorum sql port', 0);
comment on function pgquorum.port_lock_key() is
  'The key of the advisory lock that the writing transactions of the SQL port share. A hand-over sets'
  ' pgquorum.writer_open to 0, and then takes this lock exclusively. After that, none of these transactions is left.';

create function pgquorum.refuse_port_write() returns void
  language plpgsql as $$
begin
  raise exception 'this node is no longer the writer' using errcode = 'admin_shutdown',
    hint = 'Connect again, and repeat the transaction.';
end
$$;
comment on function pgquorum.refuse_port_write() is 'Raises the error for a session of the port on a former writer.';

create function pgquorum.is_open_writer(epoch bigint) returns boolean
  language sql volatile
  return (pg_sequence_last_value('pgquorum.writer_open') = epoch
    and pg_sequence_last_value('pgquorum.writer_until') >= date_part('epoch', clock_timestamp()) * 1000) is true;
comment on function pgquorum.is_open_writer(bigint) is 'Whether the port may write here under this epoch of the lease.';

-- The sets are those in which the waits count (libs/core/src/writer/waits/replica-waits.pg.ts).
create function pgquorum.check_demand(copies integer, zones integer, with_shards boolean) returns void
  language plpgsql stable set search_path = pg_catalog, pg_temp as $$
declare
  small record;
begin
  with counted as (
    select n.name, n.zone from pgquorum.topology_node n where n.role = 'voter' and n.state not in ('removed', 'joining')
  ), sets as (
    select 'the cluster' as owner, array(select c.name from counted c) as names
    union
    select format('a shard of collection %s', s.collection), l.names
    from pgquorum.topology_shard s, pgquorum.topology t, lateral (values (s.replicas), (s.next)) l(names)
    where with_shards and t.name = any (s.replicas || s.next) and l.names is not null
  )
  select s.owner, case
      when cardinality(s.names) < copies then format('%s of the %s copies', cardinality(s.names), copies)
      else format('%s of the %s zones', z.count, zones) end as shortfall
    into small from sets s, lateral (select count(distinct n.zone) from pgquorum.topology_node n
      where n.name = any (s.names) and n.state <> 'removed') z
    where cardinality(s.names) < copies or z.count < zones order by s.owner desc limit 1;
  if found then
    raise exception 'all replicas of % give only % that are asked for', small.owner, small.shortfall
      using errcode = 'invalid_parameter_value', hint = 'Ask for fewer copies or zones, or add nodes or replicas.';
  end if;
end
$$;
comment on function pgquorum.check_demand(integer, integer, boolean) is
  'Raises an error if the nodes, or the replicas of a shard of this node, are too few for these copies and zones.';
revoke execute on function pgquorum.check_demand(integer, integer, boolean) from public;

create function pgquorum.port_demand(with_shards boolean) returns text
  language plpgsql stable as $$
declare
  copies text := coalesce(nullif(current_setting('pgquorum.copies', true), ''), '1');
  zones text := coalesce(nullif(current_setting('pgquorum.zones', true), ''), '1');
begin
  if copies = '1' and zones = '1' then return ''; end if;
  if copies !~ '^[1-9][0-9]?$' or zones !~ '^[1-9][0-9]?$' then
    raise exception 'pgquorum.copies and pgquorum.zones must be whole numbers from 1 to 64'
      using errcode = 'invalid_parameter_value';
  end if;
  perform pgquorum.check_demand(copies::integer, zones::integer, with_shards);
  return format(' %s %s', copies, zones);
end
$$;
comment on function pgquorum.port_demand(boolean) is
  'Checks the copies and zones of a session of the SQL port. Returns them for pgquorum.report_write, or an empty text.'
  ' Call it with a safe search_path.';
revoke execute on function pgquorum.port_demand(boolean) from public;

-- The port sets pgquorum.port in its sessions: to the epoch of the writer lease, or to 0 on the nearest node.
create function pgquorum.report_write() returns void
  language plpgsql as $$
declare
  epoch bigint := current_setting('pgquorum.port');
  level text := coalesce(lower(nullif(current_setting('pgquorum.consistency', true), '')), 'quorum');
  demand text := '';
  ignored text;
begin
  if level not in ('one', 'quorum', 'all') then
    raise exception 'pgquorum.consistency must be one, quorum or all' using errcode = 'invalid_parameter_value';
  end if;
  -- Most sessions have neither setting, and save the call.
  if current_setting('pgquorum.copies', true) <> '' or current_setting('pgquorum.zones', true) <> '' then
    demand := pgquorum.port_demand(false);
  end if;
  if epoch <> 0 then
    if not pg_try_advisory_xact_lock_shared(pgquorum.port_lock_key()) then
      perform pgquorum.share_lock(pgquorum.port_lock_key());
    end if;
    if not pgquorum.is_open_writer(epoch) then perform pgquorum.refuse_port_write(); end if;
    -- From here on, the timestamps of this transaction go through pgquorum.writer_hlc.
    ignored := set_config('pgquorum.writer_epoch', epoch::text, true);
  end if;
  -- A crash must not lose the commit before the port waits for it.
  if (level <> 'one' or demand <> '') and current_setting('synchronous_commit') = 'off' then
    perform set_config('synchronous_commit', 'local', true);
  end if;
  raise info '%', level || demand using errcode = 'PQ080';
  -- Once is enough for a transaction.
  ignored := set_config('pgquorum.port', '', true);
end
$$;
comment on function pgquorum.report_write() is
  'Tells the SQL port that this transaction writes, with its level, copies and zones. The port removes the message,'
  ' and holds back the answer to the commit. Call it with a safe search_path, and only if pgquorum.port is not empty.';
revoke execute on function pgquorum.report_write() from public;
