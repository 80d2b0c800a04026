-- Jobs: long work that continues after a crash. Events: what people subscribe to.

-- Jobs
-- ---------------------------------------------------------------------------------------------------------------------

create table pgquorum.job (
  id uuid not null default gen_random_uuid(),
  kind text collate "C" not null,
  arguments jsonb not null,
  secret jsonb,
  state text collate "C" not null default 'waiting',
  on_cancel text collate "C" not null default 'ends',
  cancel_requested boolean not null default false,
  progress jsonb not null,
  checkpoint jsonb,
  result jsonb,
  error jsonb,
  failures integer not null default 0,
  failing_since timestamptz,
  deaths integer not null default 0,
  due_at timestamptz not null default clock_timestamp(),
  created_at timestamptz not null default clock_timestamp(),
  updated_at timestamptz not null default clock_timestamp(),
  constraint job_pkey primary key (id),
  constraint job_state check (state in ('waiting', 'running', 'done', 'failed', 'cancelled')),
  constraint job_on_cancel check (on_cancel in ('ends', 'rollback', 'refused'))
);
create index job_unfinished on pgquorum.job (created_at, id) where state in ('waiting', 'running');
create index job_finished on pgquorum.job (updated_at, id) where state in ('done', 'failed', 'cancelled');
create index job_listing on pgquorum.job (created_at desc, id);
comment on table pgquorum.job is
  'Long work that was requested at this node. One replicator of the node at a time runs it, and holds an advisory lock'
  ' that ends with its session. Kept for a time after the end, so that the result can be read.';
comment on column pgquorum.job.secret is 'Arguments with passwords. Deleted when the job ends, and shown nowhere.';
comment on column pgquorum.job.on_cancel is
  'ends: the job stops. rollback: it runs once more and undoes what it has done. refused: it can no longer be'
  ' undone.';
comment on column pgquorum.job.checkpoint is
  'Where the next runner continues. Only the kind of job knows what it means.';
comment on column pgquorum.job.error is
  'Code and detail of the error that ended the job, or of the error after which it will retry.';
comment on column pgquorum.job.failures is
  'Consecutive failures that may be temporary. A new checkpoint resets this and failing_since.';
comment on column pgquorum.job.deaths is 'How many runners have crashed since the last new checkpoint.';
comment on column pgquorum.job.due_at is
  'The job does not run before this time. It is the end of the pause after a failure.';

create function pgquorum.forget_secret() returns trigger
  language plpgsql set search_path = pg_catalog, pg_temp as $$
begin
  new.secret := null;
  return new;
end
$$;
comment on function pgquorum.forget_secret() is 'Deletes the secret of a job that ends.';
revoke execute on function pgquorum.forget_secret() from public;
create trigger job_secret before update on pgquorum.job
  for each row when (new.secret is not null and new.state in ('done', 'failed', 'cancelled'))
  execute function pgquorum.forget_secret();

-- Every role that may connect can take advisory locks, and see which are held. So the key is random, and a new one is
-- drawn when a session of another role holds the lock.
create table pgquorum.lock (
  resource text collate "C" not null,
  key bigint not null,
  constraint lock_pkey primary key (resource)
);
comment on table pgquorum.lock is
  'Work that one process at a time does for this node, with the key of its advisory lock. The session that holds the'
  ' lock may do the work, as long as the key is still the same.';

create function pgquorum.wait_for_lock(lock_key bigint) returns boolean
  language plpgsql set search_path = pg_catalog, pg_temp as $$
begin
  perform pg_advisory_lock(lock_key);
  return true;
exception when lock_not_available then
  return false;
end
$$;
comment on function pgquorum.wait_for_lock(bigint) is
  'Takes an advisory lock for the session. Returns false after lock_timeout, so that the server logs no error.';

-- Events
-- ---------------------------------------------------------------------------------------------------------------------

-- Events become visible in another order than their numbers were drawn. A reader misses none if it orders by (xid,
-- arrival), and reads only events that are older than every running transaction.
create table pgquorum.event (
  xid xid8 not null default pg_current_xact_id(),
  arrival bigint generated always as identity,
  at timestamptz not null default clock_timestamp(),
  type text collate "C" not null,
  body jsonb not null,
  constraint event_pkey primary key (xid, arrival)
);
create index event_at on pgquorum.event (at);
create index event_resync on pgquorum.event (at) where type = 'resync';
create unique index event_transaction on pgquorum.event
  ((body ->> 'transaction'), (body ->> 'happened'), coalesce(body ->> 'replica', '')) where type = 'transaction';
comment on table pgquorum.event is
  'What happened, in the order in which this node learned of it. Gateways stream it. Kept for a time; not replicated.';

create function pgquorum.event_horizon() returns xid8
  language plpgsql stable set search_path = pg_catalog, pg_temp set jit = off as $$
declare
  seen pg_snapshot := pg_current_snapshot();
  silent xid[];
begin
  -- Reading pg_locks briefly stops the lock manager, so it is done only if a transaction stays prepared.
  if not exists (select from pg_prepared_xacts p where abs(date_part('epoch', clock_timestamp() - p.prepared)) > 1) then
    return pg_snapshot_xmin(seen);
  end if;
  with locks as materialized (select l.virtualtransaction, l.transactionid, l.relation, l.pid from pg_locks l)
  select array_agg(own.transactionid) into silent from locks own
    where own.pid is null and own.transactionid is not null and not exists (select from locks held
      where held.virtualtransaction = own.virtualtransaction and held.relation = 'pgquorum.event'::regclass);
  -- A transaction leaves pg_prepared_xacts before it releases its first lock, so that view is read second.
  silent := array(select p.transaction from pg_prepared_xacts p where p.transaction = any (silent));
  return coalesce(
    (select x from pg_snapshot_xip(seen) x where x::xid <> all (silent) order by x limit 1), pg_snapshot_xmax(seen));
end
$$;
comment on function pgquorum.event_horizon() is
  'No new event can appear with a lower xid. A prepared transaction that has written no event does not hold this back.';
revoke execute on function pgquorum.event_horizon() from public;

create table pgquorum.event_forgotten (
  only_row boolean not null default true,
  xid xid8 not null,
  arrival bigint not null,
  at timestamptz not null,
  constraint event_forgotten_pkey primary key (only_row),
  constraint event_forgotten_only_row check (only_row)
);
comment on table pgquorum.event_forgotten is
  'The last event that was deleted here. A stream can only be resumed after it.';
insert into pgquorum.event_forgotten (xid, arrival, at) values ('0', 0, '-infinity');

create table pgquorum.watched (
  kind text collate "C" not null,
  origin smallint not null,
  target smallint not null,
  state text collate "C" not null,
  since timestamptz not null default clock_timestamp(),
  constraint watched_pkey primary key (kind, origin, target)
);
comment on table pgquorum.watched is
  'The state of each node (origin = target) and edge in the last event about it. So each change of state makes one'
  ' event, whichever process notices it.';

create table pgquorum.sample (
  at_ms bigint not null,
  origins smallint[] not null,
  targets smallint[] not null,
  figures real[] not null,
  constraint sample_pkey primary key (at_ms)
);
comment on table pgquorum.sample is
  'Throughput and lag of the whole cluster in the last 24 hours, as the replicator of this node has seen them.';
comment on column pgquorum.sample.at_ms is 'The start of the period, in milliseconds since 1970.';
comment on column pgquorum.sample.figures is
  'For each origin and target, the greatest lag in milliseconds. If both are the same node, its writes per second.';

-- With the rights of pgquorum's role: the triggers of users' tables change records too.
create function pgquorum.conflict_event() returns trigger
  language plpgsql security definer set search_path = pg_catalog, pg_temp as $$
begin
  insert into pgquorum.event (type, body) values ('conflict', jsonb_build_object(
    'happened', case when tg_op = 'INSERT' then 'found' else new.state end,
    'conflictId', new.id, 'collection', new.collection, 'key', new.key,
    'kind', new.kind, 'state', new.state, 'stateOrigin', new.state_origin));
  return null;
end
$$;
comment on function pgquorum.conflict_event() is
  'Emits an event for each new conflict record, and each state that it reaches.';
revoke execute on function pgquorum.conflict_event() from public;
-- A restore emits an event of its own for what it replaces.
create trigger conflict_found after insert on pgquorum.conflict
  for each row when (new.kind <> 'replaced') execute function pgquorum.conflict_event();
create trigger conflict_advanced after update on pgquorum.conflict
  for each row when (new.state is distinct from old.state or new.state_hlc is distinct from old.state_hlc)
  execute function pgquorum.conflict_event();

create function pgquorum.pause_event() returns trigger
  language plpgsql security definer set search_path = pg_catalog, pg_temp as $$
declare
  reported pgquorum.pause := coalesce(new, old);
begin
  insert into pgquorum.event (type, body) select 'pause', jsonb_build_object(
    'happened', case when tg_op = 'DELETE' then 'ended' else 'paused' end,
    'collection', reported.collection, 'from', reported.origin, 'to', n.number,
    'code', reported.code, 'reason', reported.reason)
  from pgquorum.node n;
  return null;
end
$$;
comment on function pgquorum.pause_event() is
  'Emits an event when a collection is paused or resumed, or when the reason changes.';
revoke execute on function pgquorum.pause_event() from public;
create trigger pause_changed after insert or delete on pgquorum.pause
  for each row execute function pgquorum.pause_event();
create trigger pause_explained after update on pgquorum.pause
  for each row when (new.code <> old.code) execute function pgquorum.pause_event();

-- Replicators write with ordinary triggers disabled.
alter table pgquorum.conflict enable always trigger conflict_found;
alter table pgquorum.conflict enable always trigger conflict_advanced;
alter table pgquorum.pause enable always trigger pause_changed;
alter table pgquorum.pause enable always trigger pause_explained;
