-- Shards: a collection is divided by its keys, and a node may hold only some of the parts.

create table pgquorum.shard_role (
  collection text collate "C" not null,
  shard integer not null,
  role text collate "C" not null default 'replica',
  epoch bigint not null default 1,
  constraint shard_role_pkey primary key (collection, shard),
  constraint shard_role_role check (role in ('replica', 'joining', 'leaving', 'none')),
  constraint shard_role_collection foreign key (collection) references pgquorum.collection (name) on delete cascade
);
comment on table pgquorum.shard_role is
  'What this node is for each shard. Every transaction that writes to a shard, or applies changes to it, checks this.';
comment on column pgquorum.shard_role.role is
  'replica: holds the shard. joining: is copying it. leaving: still has rows of it, and deletes them. none: has'
  ' nothing.';
comment on column pgquorum.shard_role.epoch is
  'The epoch of the entry in the shard map by which the node got this role.';

create table pgquorum.shard_map (
  collection text collate "C" not null,
  shard integer not null,
  epoch bigint not null,
  replicas text[] collate "C" not null,
  next text[] collate "C",
  constraint shard_map_pkey primary key (collection, shard),
  constraint shard_map_replicas check (cardinality(replicas) > 0 and cardinality(next) > 0),
  constraint shard_map_collection foreign key (collection) references pgquorum.collection (name) on delete cascade
);
comment on table pgquorum.shard_map is
  'Which nodes hold each shard, for collections that not every node holds in full. Each node has a copy, and replaces'
  ' an entry only by one with a higher epoch.';
comment on column pgquorum.shard_map.epoch is
  'Grows with each change of the entry: it is the index of that change in the Raft log.';
comment on column pgquorum.shard_map.replicas is 'Names of nodes, the preferred one first.';
comment on column pgquorum.shard_map.next is 'The replicas that the shard is moving to. Null while it does not move.';

create function pgquorum.shard_of(key text, shards integer, definition jsonb) returns integer
  language sql immutable strict parallel safe
  return case when definition -> 'partitioning' is null then (pgquorum.key_hash(key) % shards)::integer
    else width_bucket(key collate "C", array(
      select p.point from jsonb_array_elements_text(definition -> 'partitioning' -> 'splitPoints')
        with ordinality p(point, place) order by p.place
    )) end;
comment on function pgquorum.shard_of(text, integer, jsonb) is
  'The shard of a key, by its canonical text, in a collection with this definition and number of shards.';

-- Writers and changes of the shard map
--
-- A transaction that writes to a shard holds a shared lock on the shard's role row. A change of the map needs an
-- exclusive lock. New writers could starve a waiting change, so both first take an advisory lock, which has a queue.
--
-- Every role that may connect can take advisory locks. So this lock only keeps the order, and nobody waits for a
-- session of another role: who may write is decided by the rows of pgquorum.shard_role.
-- ---------------------------------------------------------------------------------------------------------------------

create function pgquorum.shard_lock_key(of_collection text, of_shard integer) returns bigint
  language sql immutable strict parallel safe
  return hashtextextended('pgquorum shards of ' || of_collection, of_shard % 16);
comment on function pgquorum.shard_lock_key(text, integer) is
  'The key of the advisory lock of this shard. A collection has at most 16 keys, because the server''s lock table is'
  ' limited.';

create function pgquorum.lock_sessions(lock_key bigint)
  returns table (ours boolean, granted boolean, exclusive boolean)
  language sql volatile set search_path = pg_catalog, pg_temp
  begin atomic
    select a.usesysid = (select c.relowner from pg_class c where c.oid = 'pgquorum.shard_role'::regclass),
      l.granted, l.mode = 'ExclusiveLock'
    from pg_locks l join pg_stat_get_activity(null) a on a.pid = l.pid
    where l.locktype = 'advisory' and l.objsubid = 1 and ((l.classid::bigint << 32) | l.objid::bigint) = lock_key
      and l.pid <> pg_backend_pid();
  end;
comment on function pgquorum.lock_sessions(bigint) is
  'The other sessions that hold this advisory lock or wait for it. `ours`: sessions of pgquorum''s own role.';

create function pgquorum.share_lock(lock_key bigint) returns void
  language plpgsql set search_path = pg_catalog, pg_temp as $$
begin
  while not pg_try_advisory_xact_lock_shared(lock_key) loop
    exit when not exists (select from pgquorum.lock_sessions(lock_key) s where s.ours and s.exclusive);
    perform pg_sleep(0.002);
  end loop;
end
$$;
comment on function pgquorum.share_lock(bigint) is
  'For writers: waits while a session of pgquorum holds or has requested this lock in exclusive mode.';

create function pgquorum.take_shard_lock(lock_key bigint) returns void
  language plpgsql set search_path = pg_catalog, pg_temp set lock_timeout = 1500 as $$
begin
  perform pg_advisory_xact_lock(lock_key);
exception when lock_not_available then
  if not exists (select from pgquorum.lock_sessions(lock_key) s where s.granted and not s.ours) then
    raise;
  end if;
end
$$;
comment on function pgquorum.take_shard_lock(bigint) is
  'For a change of the shard map: waits for the writers that have the lock, and makes later ones wait. Continues'
  ' without it when a session of another role holds it.';

create function pgquorum.hold_shards(of_collection text, wanted integer[]) returns table (shard integer, role text)
  language plpgsql set search_path = pg_catalog, pg_temp as $$
begin
  perform pgquorum.share_lock(k.lock_key) from (
    select distinct pgquorum.shard_lock_key(of_collection, w.wanted_shard) as lock_key
    from unnest(wanted) w(wanted_shard) order by lock_key
  ) k;
  return query
    select r.shard, r.role from pgquorum.shard_role r
    where r.collection = of_collection and r.shard = any(wanted) order by r.shard for share;
end
$$;
comment on function pgquorum.hold_shards(text, integer[]) is
  'The roles of this node for these shards. They stay the same until the end of the transaction.';

create function pgquorum.check_shards(of_collection text, wanted integer[], epochs bigint[]) returns void
  language plpgsql set search_path = pg_catalog, pg_temp as $$
begin
  perform from pgquorum.hold_shards(of_collection, wanted);
  if exists (
    select from unnest(wanted, epochs) w(shard, epoch) where not exists (
      select from pgquorum.shard_role r where r.collection = of_collection and r.shard = w.shard
        and r.role = 'replica' and r.epoch = coalesce(w.epoch, r.epoch)
    )
  ) then
    raise exception 'this node does not hold the shard in the epoch of the request' using errcode = 'PQ020';
  end if;
end
$$;
comment on function pgquorum.check_shards(text, integer[], bigint[]) is
  'For one node that writes or reads: raises an error unless it is a replica of all these shards, in these epochs'
  ' (null = any). It stays one until the end of the transaction.';

create function pgquorum.check_holders(of_collection text, wanted integer[], epochs bigint[]) returns void
  language plpgsql set search_path = pg_catalog, pg_temp as $$
begin
  perform from pgquorum.hold_shards(of_collection, wanted);
  if exists (
    select from unnest(wanted, epochs) w(shard, epoch) where not exists (
      select from pgquorum.shard_role r where r.collection = of_collection and r.shard = w.shard
        and r.role in ('replica', 'joining') and r.epoch = w.epoch
    )
  ) then
    raise exception 'this node does not hold the shard in the epoch of the request' using errcode = 'PQ020';
  end if;
end
$$;
comment on function pgquorum.check_holders(text, integer[], bigint[]) is
  'For writes and reads at QUORUM and ALL, on each node that is counted: raises an error unless it holds all these'
  ' shards, or is copying them, in exactly these epochs. This stays so until the end of the transaction.';

create function pgquorum.check_members(of_collection text, names text[]) returns void
  language plpgsql set search_path = pg_catalog, pg_temp as $$
begin
  perform from pgquorum.member_lock for share;
  if exists (select from pgquorum.shard_map m where m.collection = of_collection) or names <> (
    select array_agg(distinct m.name collate "C" order by m.name collate "C") from pgquorum.member m, pgquorum.node n
    where not m.retired and not n.learners ? m.name
  ) then
    raise exception 'the nodes that hold the collection differ from those in the request' using errcode = 'PQ020';
  end if;
end
$$;
comment on function pgquorum.check_members(text, text[]) is
  'Raises an error unless every member holds the collection, and these are the members that are no learners, in byte'
  ' order (null = any). This stays so until the end of the transaction.';

-- A node that is still copying a shard refuses too: it may not know yet what was written to a key. The replicas that
-- hold the shard accept the write.
create function pgquorum.refuse_elsewhere(of_collection text, wanted integer[]) returns void
  language plpgsql set search_path = pg_catalog, pg_temp as $$
declare
  elsewhere integer;
begin
  perform from pgquorum.hold_shards(of_collection, wanted);
  select w.shard into elsewhere from unnest(wanted) w(shard) where not exists (
    select from pgquorum.shard_role r where r.collection = of_collection and r.shard = w.shard and r.role = 'replica'
  ) limit 1;
  if elsewhere is not null then
    raise exception 'this node does not hold shard % of collection %', elsewhere, of_collection
      using errcode = 'PQ021', hint = coalesce((
        select format('Write on one of the replicas (%s), or through the gateway.', array_to_string(m.replicas, ', '))
        from pgquorum.shard_map m where m.collection = of_collection and m.shard = elsewhere
      ), 'Write through the gateway.');
  end if;
end
$$;
comment on function pgquorum.refuse_elsewhere(text, integer[]) is
  'Called by the triggers of sharded collections. Raises an error if this node does not hold one of these shards.';

-- pgquorum's own sessions send each statement to all nodes that it concerns. The check protects from mistakes only, so
-- it does no harm that a session can choose its application_name.
create function pgquorum.refuse_part(of_collection text, what text) returns void
  language plpgsql set search_path = pg_catalog, pg_temp as $$
declare
  held bigint;
  total bigint;
  callers text;
begin
  if current_setting('pgquorum.scope', true) = 'node' or current_setting('application_name') ^@ 'pgquorum ' then
    return;
  end if;
  get diagnostics callers = pg_context;
  if what = 'UPDATE' and current_setting('pgquorum.inserting_' || of_collection, true) = 'on'
    and concat(current_query(), callers) ~* '\mon\s+conflict\M' then
    return; -- an upsert
  end if;
  select count(*) filter (where r.role = 'replica'), count(*) into held, total
    from pgquorum.shard_role r where r.collection = of_collection;
  if held < total then
    raise exception '% would reach only a part of collection %', what, of_collection using errcode = 'PQ023',
      detail = format('This node holds %s of its %s shards.', held, total),
      hint = 'Use the gateway, which reaches all shards. If you mean the rows of this node, run'
        ' "set pgquorum.scope = node" first.';
  end if;
end
$$;
comment on function pgquorum.refuse_part(text, text) is
  'Raises an error if this node holds only some shards of the collection, unless the session has declared that it'
  ' means only these shards.';
