-- Transactions across collections and shards (docs/internals/transactions.md).
--
-- The Raft member of this node writes pgquorum.transaction_decision and pgquorum.transaction_part when it applies the
-- log. The transactions themselves write the other tables.

create table pgquorum.transaction_decision (
  id uuid not null,
  index bigint not null,
  is_committed boolean not null,
  reason text collate "C",
  request uuid,
  body_hash text collate "C",
  is_finished boolean not null,
  stored_at timestamptz not null default clock_timestamp(),
  finished_index bigint,
  redo_answer text collate "C",
  constraint transaction_decision_pkey primary key (id)
);
comment on table pgquorum.transaction_decision is
  'Whether a transaction with two phases commits. The first decision in the Raft log stands.';
comment on column pgquorum.transaction_decision.reason is 'Why it was aborted.';
comment on column pgquorum.transaction_decision.request is 'Made from its idempotency key, if it has one.';
comment on column pgquorum.transaction_decision.redo_answer is
  'A redo copies it to its marker. It names the patches on which a repeated commit must collect votes.';
comment on column pgquorum.transaction_decision.is_finished is
  'Each part is committed on its node and has reached the replicas that were up, or is redone on all replicas.';
comment on column pgquorum.transaction_decision.finished_index is
  'The index in the Raft log at which this node learned that it is finished.';

create table pgquorum.transaction_part (
  id uuid not null,
  node text collate "C" not null,
  collection text collate "C" not null,
  origin smallint not null,
  shards integer[] not null,
  states text[] collate "C" not null,
  is_finished boolean not null,
  constraint transaction_part_pkey primary key (id, node, collection)
);
alter table pgquorum.transaction_part alter column states set storage external;
create index transaction_part_unfinished on pgquorum.transaction_part (collection) where not is_finished;
create index transaction_part_origin on pgquorum.transaction_part (node, origin);
comment on table pgquorum.transaction_part is
  'The write set of a committed transaction, by node and collection. A part that its node has lost is redone from it.';
comment on column pgquorum.transaction_part.origin is 'The number under which the node has prepared the part.';
comment on column pgquorum.transaction_part.states is 'Each written key as a pgquorum.v1.Change, in base64.';

create table pgquorum.transaction_marker (
  id uuid not null,
  node text collate "C" not null,
  is_committed boolean not null,
  answer text collate "C",
  expires_at timestamptz not null,
  redo_answer text collate "C",
  constraint transaction_marker_pkey primary key (id, node)
);
create index transaction_marker_expires_at on pgquorum.transaction_marker (expires_at);
comment on table pgquorum.transaction_marker is
  'Each transaction writes a row here with its other rows. So the row shows that this database has the part of that'
  ' node. Not replicated.';
comment on column pgquorum.transaction_marker.is_committed is
  'False: somebody asked for the outcome before the commit. The row then prevents the transaction from committing'
  ' here.';
comment on column pgquorum.transaction_marker.answer is 'What a repeated commit needs, as JSON. Null after a redo.';

-- The locks of a prepared transaction have no process. They share the virtual transaction with the lock on its id.
create view pgquorum.transaction_in_doubt as
  select x.id, x.node,
    case d.is_committed when true then 'committing' when false then 'aborting' else 'undecided' end as state,
    x.prepared as since,
    array(
      select distinct c.name from pg_locks own
        join pg_locks l on l.pid is null and l.virtualtransaction = own.virtualtransaction
        join pgquorum.collection c on c.relation = l.relation
      where own.pid is null and own.transactionid = x.transaction order by c.name
    ) as collections
  from (
    select split_part(x.gid, ':', 2)::uuid as id, split_part(x.gid, ':', 3) collate "C" as node, x.prepared,
      x.transaction
    from pg_prepared_xacts x join pg_namespace s on s.nspname = 'pgquorum'
    where x.database = current_database() and pg_has_role(x.owner, s.nspowner, 'member')
      and x.gid ~ '^pgquorum:[0-9a-f]{8}(-[0-9a-f]{4}){3}-[0-9a-f]{12}:' offset 0
  ) x left join pgquorum.transaction_decision d on d.id = x.id
  union all
  select p.id, p.node, case when n.liveness = 'down' then 'committing' else 'redoing' end, d.stored_at,
    array_agg(p.collection order by p.collection)
  from pgquorum.node own, pgquorum.transaction_part p join pgquorum.transaction_decision d on d.id = p.id
    left join pgquorum.topology_node n on n.name = p.node and n.state not in ('removed', 'lost')
  where case when p.node = own.name then p.origin < own.number
      else not p.is_finished and (n.name is null or n.number > p.origin or n.liveness = 'down') end
    and not exists (select from pgquorum.transaction_marker m where m.id = p.id and m.node = p.node and m.is_committed)
    and not exists (select from pg_prepared_xacts x where x.gid = 'pgquorum:' || p.id || ':' || own.name
      and p.node = own.name)
  group by p.id, p.node, n.liveness, d.stored_at;
comment on view pgquorum.transaction_in_doubt is
  'The parts that are prepared here, and the committed parts whose node is down or may have lost them. Each'
  ' transaction with two phases is here for a moment.';
comment on column pgquorum.transaction_in_doubt.node is 'The node that has written the part.';
comment on column pgquorum.transaction_in_doubt.state is 'One of undecided, committing, aborting and redoing.';

create table pgquorum.key_lock (
  collection text collate "C" not null,
  key text collate "C" not null,
  constraint key_lock_pkey primary key (collection, key)
);
comment on table pgquorum.key_lock is
  'Always empty. A transaction inserts and deletes a row, which blocks other transactions that insert the same row.';

-- Not advisory locks, because the server's lock table has a limited size.
create function pgquorum.lock_keys(of_collection text, keys text[]) returns void
  language plpgsql set search_path = pg_catalog, pg_temp as $$
begin
  if cardinality(keys) = 0 then return; end if;
  insert into pgquorum.key_lock (collection, key)
    select of_collection, k.key from unnest(keys) k(key) order by k.key collate "C";
  delete from pgquorum.key_lock l where l.collection = of_collection and l.key = any (keys);
end
$$;
comment on function pgquorum.lock_keys(text, text[]) is 'Locks keys that have no row, until the transaction ends.';
revoke execute on function pgquorum.lock_keys(text, text[]) from public;

create table pgquorum.transaction_gate (
  collection text collate "C" not null,
  shard integer not null,
  closed_until timestamptz,
  sealed_epoch bigint,
  dropped_with text collate "C",
  constraint transaction_gate_pkey primary key (collection, shard),
  constraint transaction_gate_collection foreign key (dropped_with) references pgquorum.collection (name)
    on delete cascade
);
comment on table pgquorum.transaction_gate is
  'A transaction locks the row of each shard that it uses. So a move can stop new transactions and wait for the'
  ' others, while plain writes continue.';
comment on column pgquorum.transaction_gate.collection is 'A collection, or a group of transaction leases.';
comment on column pgquorum.transaction_gate.sealed_epoch is
  'Other nodes may take over the shard at any moment. The gate is closed until this node has a newer entry.';

create function pgquorum.pass_gates(of_collection text, wanted integer[]) returns void
  language plpgsql set search_path = pg_catalog, pg_temp set jit = off as $$
declare
  closed integer;
begin
  -- This lock does not wait for an update that closes the gate. The next statement sees such an update.
  perform from pgquorum.transaction_gate g where g.collection = of_collection and g.shard = any (wanted)
    order by g.shard for key share;
  select g.shard into closed from pgquorum.transaction_gate g
    where g.collection = of_collection and g.shard = any (wanted)
      and (g.closed_until > clock_timestamp() or g.sealed_epoch is not null);
  if found then
    raise exception 'the transactions on shard % of % are moving to another node', closed, of_collection
      using errcode = 'PQ060';
  end if;
end
$$;
comment on function pgquorum.pass_gates(text, integer[]) is
  'For a transaction: raises an error if one of these shards is closed to it. Otherwise a move waits for its end.';
revoke execute on function pgquorum.pass_gates(text, integer[]) from public;

create function pgquorum.check_settled(of_collection text, wanted integer[], is_only_writer boolean) returns void
  language plpgsql set search_path = pg_catalog, pg_temp set jit = off as $$
declare
  own record;
begin
  perform pgquorum.pass_gates(of_collection, wanted);
  -- After a failover the node has a new number. When the log knows that number, it aborts what was prepared under the
  -- old one. Only then does this node have all decisions about the parts that it may have lost.
  select n.name, n.number, n.started = pg_postmaster_start_time() and (p.value ->> 'number')::smallint = n.number
      and (p.value ->> 'index')::bigint <= t.lease_index as is_known
    into own from pgquorum.node n, pgquorum.topology t, pgquorum.topology_part p
    where p.kind = 'nodes' and p.name = t.member::text;
  if own.is_known is not true then
    raise exception 'node % has not yet confirmed that it has lost no transaction', own.name using errcode = 'PQ060';
  end if;
  if exists (
    select from (
      select p.id, p.node, p.shards from pgquorum.transaction_part p
      where not p.is_finished and p.collection = of_collection and p.node <> own.name
        -- The holder of a transaction lease may have such parts at all times. Other replicas must not starve.
        and (is_only_writer or not exists (
          select from pgquorum.topology_node n where n.name = p.node and n.number = p.origin and n.liveness = 'up'
        ))
      union all
      select p.id, p.node, p.shards from pgquorum.transaction_part p
      where p.node = own.name and p.origin < own.number and p.collection = of_collection
    ) p where p.shards && wanted
      and not exists (
        select from pgquorum.transaction_marker m where m.id = p.id and m.node = p.node and m.is_committed offset 0
      )
  ) then
    raise exception 'node % may still lack a committed transaction on these shards of %', own.name, of_collection
      using errcode = 'PQ060';
  end if;
end
$$;
comment on function pgquorum.check_settled(text, integer[], boolean) is
  'For a transaction, before it uses shards whose transactions may have run on another node. Raises an error if an'
  ' earlier transaction is committed, and this node may have neither its rows nor its locks.';
revoke execute on function pgquorum.check_settled(text, integer[], boolean) from public;

create table pgquorum.commit_gate ();
comment on table pgquorum.commit_gate is
  'Always empty. A transaction holds a shared lock on it while it commits. A backup locks it exclusively while it'
  ' takes its snapshots.';

create function pgquorum.lock_request(request uuid) returns void
  language sql set search_path = pg_catalog, pg_temp
  return pgquorum.lock_keys('', array[request::text]);
comment on function pgquorum.lock_request(uuid) is
  'Locks the idempotency key of a transaction until the transaction ends.';
revoke execute on function pgquorum.lock_request(uuid) from public;

create function pgquorum.record_commit(id uuid, of_request uuid, hash text, answer text, has_two_phases boolean)
  returns void language plpgsql set search_path = pg_catalog, pg_temp set jit = off as $$
begin
  perform pgquorum.lock_request(of_request);
  if exists (select from pgquorum.request_record r
    where r.request = of_request and (r.kind = 'commit' or r.kind = 'abort' and r.name = id::text))
  then
    raise exception 'another transaction has taken the idempotency key' using errcode = 'PQ060';
  end if;
  -- A prepared row would block the edge that brings a record with the same name.
  insert into pgquorum.request_record (request, kind, name, body_hash, content)
    select of_request, 'commit', id || case when has_two_phases then ' ' || n.name else '' end, hash, answer
    from pgquorum.node n;
end
$$;
comment on function pgquorum.record_commit(uuid, uuid, text, text, boolean) is
  'Writes the record of a transaction with an idempotency key. Raises an error if the key is taken on this node.';
revoke execute on function pgquorum.record_commit(uuid, uuid, text, text, boolean) from public;

-- Not a logical message: every role can emit one, with any content and of any size.
create table pgquorum.transaction_writers (
  id text collate "C" not null,
  nodes text collate "C" not null,
  constraint transaction_writers_pkey primary key (id)
);
comment on table pgquorum.transaction_writers is
  'Always empty. Each part of a transaction inserts and deletes a row, which the archive of a backup reads in the WAL.';
comment on column pgquorum.transaction_writers.nodes is 'The nodes of all parts, with a space between them.';
alter publication pgquorum add table pgquorum.transaction_writers;
alter publication pgquorum_thin add table pgquorum.transaction_writers;

create function pgquorum.mark_transaction(id uuid, answer text, kept_ms float8, confirmed_as smallint, writers text[])
  returns bigint language plpgsql set search_path = pg_catalog, pg_temp set jit = off as $$
declare
  own record;
begin
  select n.name, n.number, n.started = pg_postmaster_start_time() as is_confirmed, t.transaction_index
    into strict own from pgquorum.node n, pgquorum.topology t;
  if confirmed_as is not null and (own.is_confirmed and own.number = confirmed_as) is not true then
    raise exception 'the other nodes have not yet confirmed node % since its server started', own.name
      using errcode = 'PQ060';
  end if;
  -- On one node only: with a lock on each, a transaction and a backup could wait for each other.
  if own.name = writers[1] then
    lock table pgquorum.commit_gate in row share mode;
  end if;
  insert into pgquorum.transaction_writers (id, nodes) values (id, array_to_string(writers, ' '));
  delete from pgquorum.transaction_writers w where w.id = mark_transaction.id::text;
  insert into pgquorum.transaction_marker (id, node, is_committed, answer, expires_at)
    values (id, own.name, true, answer, clock_timestamp() + kept_ms * interval '1 ms')
    on conflict do nothing;
  if not found then
    raise exception 'another request has ended this transaction' using errcode = 'PQ060';
  end if;
  return own.transaction_index;
end
$$;
comment on function pgquorum.mark_transaction(uuid, text, float8, smallint, text[]) is
  'Writes the marker of a transaction. Returns the index of the decisions that this node has.';
revoke execute on function pgquorum.mark_transaction(uuid, text, float8, smallint, text[]) from public;

-- The gateway may be far from the node, so the node polls.
create function pgquorum.await_decision(of_id uuid, within_ms float8) returns setof pgquorum.transaction_decision
  language plpgsql set search_path = pg_catalog, pg_temp as $$
declare
  began timestamptz := clock_timestamp();
  waited float8;
begin
  loop
    return query select * from pgquorum.transaction_decision d where d.id = of_id;
    waited := abs(date_part('epoch', clock_timestamp() - began));
    exit when found or waited * 1000 >= within_ms;
    perform pg_sleep(greatest(0.001, waited / 20));
  end loop;
end
$$;
comment on function pgquorum.await_decision(uuid, float8) is 'The decision, as soon as this node has it.';
revoke execute on function pgquorum.await_decision(uuid, float8) from public;

create unlogged table pgquorum.gateway_message (
  receiver text collate "C" not null,
  id uuid not null default gen_random_uuid(),
  body text collate "C" not null,
  expires_at timestamptz not null,
  constraint gateway_message_pkey primary key (receiver, id)
);
alter table pgquorum.gateway_message alter column body set storage external;
comment on table pgquorum.gateway_message is
  'Requests that a gateway forwards to the gateway that has begun their transaction, and the answers. The receiver'
  ' deletes them. They may get lost.';
