-- Leases for SQL clients.
--
-- A SQL session is on one node, so it cannot show a majority that it is alive. The replicator of the node holds the
-- lease for it, as long as the session holds an advisory lock here (libs/core/src/cluster/leases/sql-holders.pg.ts).

create unlogged table pgquorum.lease_request (
  id bigint not null,
  pid integer not null,
  resource text collate "C" not null,
  holder text collate "C" not null,
  ttl_ms integer not null,
  wait_ms integer,
  state text collate "C" not null default 'new',
  epoch bigint,
  detail text collate "C",
  constraint lease_request_pkey primary key (id),
  constraint lease_request_state check (state in ('new', 'taken', 'granted', 'held', 'failed'))
);
comment on table pgquorum.lease_request is 'The leases that SQL sessions of this node have asked for.';
comment on column pgquorum.lease_request.id is
  'The key of the advisory lock. The row is deleted when the session releases the lock.';
comment on column pgquorum.lease_request.detail is 'Who else holds the lease, or why the request has failed.';

create function pgquorum.request_lease(resource text, holder text, ttl_ms integer, wait_ms integer) returns bigint
  language plpgsql security definer set search_path = pg_catalog, pg_temp as $$
declare
  lock_key bigint := hashtextextended(gen_random_uuid()::text, 0);
begin
  if num_nulls(resource, holder, ttl_ms) > 0 then
    raise exception 'pgquorum.acquire_lease needs a resource, a holder and a TTL' using errcode = 'PQ043';
  end if;
  insert into pgquorum.lease_request (id, pid, resource, holder, ttl_ms, wait_ms)
    values (lock_key, pg_backend_pid(), resource, holder, ttl_ms, wait_ms);
  return lock_key;
end
$$;
comment on function pgquorum.request_lease(text, text, integer, integer) is
  'A part of pgquorum.acquire_lease. Grant execute on it to the roles that may hold leases.';
revoke execute on function pgquorum.request_lease(text, text, integer, integer) from public;

create function pgquorum.own_lease_requests()
  returns table (id bigint, resource text, ttl_ms integer, state text, epoch bigint, detail text)
  language sql volatile security definer set search_path = pg_catalog, pg_temp
  begin atomic
    select r.id, r.resource, r.ttl_ms,
      -- A fence on this node passes only when the node has the lease.
      case when r.state = 'granted' and r.epoch > t.lease_index then 'taken' else r.state end, r.epoch, r.detail
    from pgquorum.lease_request r, pgquorum.topology t where r.pid = pg_backend_pid();
  end;
comment on function pgquorum.own_lease_requests() is 'The rows of pgquorum.lease_request that this session has made.';

create function pgquorum.set_lease_timeouts(released bigint[]) returns void
  language plpgsql set search_path = pg_catalog, pg_temp as $$
declare
  ttl text := (select min(r.ttl_ms) from pgquorum.own_lease_requests() r
    where r.state = 'granted' and r.id <> all (released));
begin
  -- Null gives a setting its default again.
  perform set_config('idle_session_timeout', ttl, false), set_config('idle_in_transaction_session_timeout', ttl, false),
    set_config('tcp_user_timeout', ttl, false),
    set_config('client_connection_check_interval', case when ttl is not null then '250' end, false);
end
$$;
comment on function pgquorum.set_lease_timeouts(bigint[]) is
  'Makes the server end this session when it is silent for the shortest TTL of its leases.';

-- These procedures commit, so they can have no settings of their own. They run with the rights of their caller.
create procedure pgquorum.acquire_lease(
  resource text, holder text, ttl_ms integer default 10000, wait_ms integer default 0,
  inout epoch bigint default null, inout held_by text default null
) language plpgsql as $$
declare
  lock_key bigint;
  answer record;
  asked_at timestamptz := clock_timestamp();
begin
  -- In a transaction block this fails, before anything has happened.
  commit;
  set transaction isolation level read committed;
  lock_key := pgquorum.request_lease(resource, holder, ttl_ms, wait_ms);
  perform pg_advisory_lock(lock_key);
  commit;
  set transaction isolation level read committed;
  -- While the call waits, only its transaction has the lock. So the request ends if the call is cancelled.
  perform pg_advisory_xact_lock(lock_key), pg_advisory_unlock(lock_key);
  loop
    select r.state, r.epoch, r.detail into answer from pgquorum.own_lease_requests() r where r.id = lock_key;
    exit when answer.state in ('granted', 'held');
    if answer.state = 'failed' then
      raise exception '%', answer.detail using errcode = 'PQ043';
    end if;
    -- The replicator may also stop after it has taken the request.
    if answer.state is null or answer.state = 'new' and clock_timestamp() > asked_at + interval '10 seconds'
      or clock_timestamp() > asked_at + wait_ms * interval '1 millisecond' + interval '30 seconds'
    then
      raise exception 'no replicator answers requests for leases on this node' using errcode = 'PQ043',
        hint = 'Start the replicator of this node, or use another node.';
    end if;
    perform pg_sleep(case when clock_timestamp() < asked_at + interval '2 seconds' then 0.01 else 0.05 end);
  end loop;
  epoch := answer.epoch;
  held_by := coalesce(answer.detail, holder);
  if answer.state = 'granted' then
    perform pg_advisory_lock(lock_key), pgquorum.set_lease_timeouts('{}');
  end if;
end
$$;
comment on procedure pgquorum.acquire_lease(text, text, integer, integer, bigint, text) is
  'Returns the epoch, or null and the present holder. With wait_ms null it waits without a limit. The lease ends with'
  ' the session, and the server ends the session when it is idle for ttl_ms.';

create procedure pgquorum.release_lease(resource text) language plpgsql as $$
declare
  lock_key bigint;
  released bigint[] := '{}';
  asked_at timestamptz := clock_timestamp();
begin
  commit;
  set transaction isolation level read committed;
  for lock_key in
    select r.id from pgquorum.own_lease_requests() r where r.resource = release_lease.resource and r.epoch is not null
  loop
    perform pg_advisory_unlock(lock_key);
    released := released || lock_key;
  end loop;
  if released <> '{}' then perform pgquorum.set_lease_timeouts(released); end if;
  while exists (select from pgquorum.own_lease_requests() r where r.id = any (released))
    and clock_timestamp() < asked_at + interval '10 seconds'
  loop
    perform pg_sleep(0.01);
  end loop;
end
$$;
comment on procedure pgquorum.release_lease(text) is
  'Ends the lease that this session has on the resource. Does nothing if it has none.';
