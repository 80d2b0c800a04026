-- The schema of one node: what pgquorum keeps in a database, beside the users' tables.
--
-- The migrator runs these files in order, as pgquorum's own role, which owns the database and is no superuser:
--
--   1 nodes         who this node is, which other nodes there are, and the clocks by which writes are ordered
--   2 collections   which tables are replicated, and how far their tombstones are purged
--   3 shards        which parts of a collection this node holds
--   4 writes        what the triggers of a collection call, and which requests were executed
--   5 conflicts     the rows that lost against a concurrent write
--   6 crdt          fields that merge instead of losing, and (7) what callers use of them
--   8 replication   how far the changes of other nodes are applied here, and what could not be applied
--   9 jobs          long work, and the events that people subscribe to
--   10 consensus    what this node's member of the Raft group must not forget
--   11 topology     what the cluster has decided, and how far this node is reconciled with it
--
-- Each collection also has a table of versions, version_<collection>, and trigger functions of its own. They are made
-- together with the collection (libs/core/src/tables/install.ts).
--
-- Words:
--   origin   the number of the node that made a write
--   counter  counts the writes of one origin
--   dot      origin and counter together: the name of one write
--   clock    a vector clock, as jsonb: for each origin the highest counter that was seen
--   hlc      a time of a hybrid logical clock: milliseconds since 1970, shifted left by 16 bits, plus a count

-- Only pgquorum's role has rights on the tables. A function that runs as that role checks the rights of its caller, or
-- is closed to the public.
grant usage on schema pgquorum to public;

-- Who this node is
-- ---------------------------------------------------------------------------------------------------------------------

create table pgquorum.node (
  only_row boolean not null default true,
  cluster text collate "C" not null,
  name text collate "C" not null,
  zone text collate "C" not null,
  log text collate "C" not null,
  number smallint not null,
  spare smallint,
  former smallint,
  former_spare smallint,
  continues boolean not null default false,
  system_identifier text collate "C" not null,
  timeline text collate "C" not null,
  started timestamptz,
  identity_problem text collate "C",
  pg_upgrade jsonb,
  joining_since timestamptz,
  learners jsonb not null default '{}',
  floors jsonb not null default '{}',
  members_index bigint not null default 0,
  edges_index bigint not null default -1,
  initialized_at timestamptz not null default clock_timestamp(),
  constraint node_pkey primary key (only_row),
  constraint node_only_row check (only_row),
  constraint node_number check (number > 0 and (spare is null or spare > 0 and number <> spare)),
  constraint node_log check (log in ('wal', 'kafka'))
);
comment on table pgquorum.node is 'This node, in one row.';
comment on column pgquorum.node.log is 'The change log that new edges into this node read.';
comment on column pgquorum.node.number is 'The origin of the writes that are made here.';
comment on column pgquorum.node.spare is
  'The number that the node takes next, when it finds that it was restored, cloned or promoted. Null until it has one.';
comment on column pgquorum.node.former is
  'The number that the node had before. Set while the writes that it made under that number are checked.';
comment on column pgquorum.node.former_spare is
  'The spare number that went with former. A promoted server has made its unconfirmed writes under it.';
comment on column pgquorum.node.continues is
  'Set together with former if the node was promoted and has lost nothing. It then needs no resync.';
comment on column pgquorum.node.pg_upgrade is
  'Set while the node is prepared for pg_upgrade. It refuses writes. Has what is needed to create its slots again.';
comment on column pgquorum.node.started is
  'The last confirmed start of the server. A replicator confirms a start when it has checked that this is the database'
  ' that the other nodes remember.';
comment on column pgquorum.node.identity_problem is
  'Why a replicator cannot tell whether this is the database that the other nodes remember.';
comment on column pgquorum.node.joining_since is
  'Set while the node copies the rows of the other nodes: it has no vector indexes yet, and gateways do not ask it.';
comment on column pgquorum.node.learners is
  'The name of each learner to the time when this node learned of its role. It changes together with pgquorum.member.';
comment on column pgquorum.node.members_index is 'The last decision about nodes that is applied to pgquorum.member.';
comment on column pgquorum.node.edges_index is 'The last decision about edges that is applied to pgquorum.source.';
comment on column pgquorum.node.floors is
  'Collection name to the highest purge horizon of its shards, an hlc. New writes get a later time.';

-- Without a cache: the counters of a key have to rise, whichever session writes it.
create sequence pgquorum.dot as bigint minvalue 1 cache 1;
comment on sequence pgquorum.dot is 'The counters of this node''s writes. It only grows: no counter is used twice.';

-- Uses nextval, not setval: setval could go back behind a counter that another session has just drawn, and two writes
-- would get the same dot.
create function pgquorum.advance_dot(at_least bigint) returns void
  language plpgsql security definer set search_path = pg_catalog, pg_temp as $$
begin
  perform count(nextval('pgquorum.dot')) from generate_series((select last_value from pgquorum.dot), at_least);
end
$$;
comment on function pgquorum.advance_dot(bigint) is
  'Moves the sequence of counters forward to at least this one. Needed when the sequence went back: a key has already'
  ' seen a higher counter of this node.';
revoke execute on function pgquorum.advance_dot(bigint) from public;

-- The other nodes
-- ---------------------------------------------------------------------------------------------------------------------

create table pgquorum.member (
  number smallint not null,
  name text collate "C" not null,
  zone text collate "C" not null,
  spare boolean not null default false,
  retired boolean not null default false,
  change text collate "C",
  lost_at timestamptz,
  constraint member_pkey primary key (number),
  constraint member_change check (change in ('leaving', 'lost'))
);
comment on table pgquorum.member is
  'The numbers of the nodes in the topology, for statements that join or lock them. A number is never used twice.';
comment on column pgquorum.member.spare is 'The node does not use this number yet.';
comment on column pgquorum.member.retired is 'The node does not use this number any more.';
comment on column pgquorum.member.lost_at is
  'Set when the node was removed, or has lost commits that other nodes have. Since then, no database knows which'
  ' transactions were committed under this number.';
comment on column pgquorum.member.change is
  'leaving: the node is being removed. lost: an operator has declared that it will not come back.';

create view pgquorum.learner as
  select m.number, m.name, (n.learners ->> m.name)::timestamptz as since
  from pgquorum.member m join pgquorum.node n on n.learners ? m.name;
comment on view pgquorum.learner is 'The numbers of the learners: nodes that serve reads, and for which nothing waits.';

-- Not an advisory lock: every role that may connect could take it.
create table pgquorum.member_lock (
  nothing boolean not null,
  constraint member_lock_pkey primary key (nothing)
);
comment on table pgquorum.member_lock is
  'Always empty. Transactions that rely on the list of members take a shared lock on it. Changes of the list take an'
  ' exclusive lock.';

create function pgquorum.lock_members() returns trigger
  language plpgsql set search_path = pg_catalog, pg_temp as $$
begin
  lock table pgquorum.member_lock in exclusive mode;
  return null;
end
$$;
comment on function pgquorum.lock_members() is
  'Makes a change of the members wait for the transactions that rely on them.';
create trigger member_lock before insert or update or delete on pgquorum.member
  for each statement execute function pgquorum.lock_members();

-- Is this the database that the other nodes remember?
--
-- A database that was restored, cloned or promoted has lost the end of its history. Under its old number it would draw
-- counters that other nodes already know from other writes. So after each start of the server a replicator asks the
-- other nodes first, and only then confirms the start (libs/core/src/membership/identity/identity.ts).
-- ---------------------------------------------------------------------------------------------------------------------

create table pgquorum.nonce (
  nonce uuid not null,
  lsn bigint not null default (pg_current_wal_insert_lsn() - '0/0'::pg_lsn)::bigint,
  at timestamptz not null default clock_timestamp(),
  mirrored boolean not null default false,
  constraint nonce_pkey primary key (nonce)
);
comment on table pgquorum.nonce is
  'Random values that this node gave to the others. A database that lacks the latest one is an older copy of the node.';
comment on column pgquorum.nonce.lsn is 'The end of the WAL when the nonce was drawn. It orders the nonces.';
comment on column pgquorum.nonce.mirrored is
  'At that time, commits and the readers of failover slots waited for a standby.';

create table pgquorum.remembered (
  name text collate "C" not null,
  number smallint not null,
  nonce uuid not null,
  lsn bigint not null,
  at timestamptz not null default clock_timestamp(),
  constraint remembered_pkey primary key (name)
) with (fillfactor = 50);
comment on table pgquorum.remembered is 'For each other node: its latest nonce, and the end of its WAL at that time.';

-- These are sequences, because all sessions see a new value of a sequence at once, and a rollback does not undo it.
create sequence pgquorum.unconfirmed_us as bigint minvalue 0 start 0 cache 1;
comment on sequence pgquorum.unconfirmed_us is
  'The first start of the server with unconfirmed writes, in microseconds since 1970. If it is 0 or the confirmed'
  ' start, there are no such writes.';
create sequence pgquorum.unconfirmed_lsn as bigint minvalue 0 start 0 cache 1;
comment on sequence pgquorum.unconfirmed_lsn is 'The end of the WAL before the first of these writes.';
create sequence pgquorum.unconfirmed_dot as bigint minvalue 0 start 0 cache 1;
comment on sequence pgquorum.unconfirmed_dot is
  'The last counter that was drawn before the first of these writes. The start of the server alone does not tell which'
  ' writes these are: a standby was started long before it is promoted.';

create function pgquorum.server_start_us() returns bigint
  language sql stable set search_path = pg_catalog, pg_temp
  return (extract(epoch from pg_postmaster_start_time()) * 1000000)::bigint;
comment on function pgquorum.server_start_us() is 'When this server was started, in microseconds since 1970.';

-- Writes do not wait for the confirmation, but they leave the node only after it. A new timeline is visible locally, so
-- in that case the first write already gets the spare number.
--
-- Values that an earlier start has recorded are kept. The caller's statement may be older than the confirmation. It may
-- then record a start that is already confirmed, which has no effect.
create function pgquorum.unconfirmed_number(
  number smallint, spare smallint, timeline text, confirmed timestamptz
) returns smallint
  language plpgsql volatile security definer set search_path = pg_catalog, pg_temp as $$
declare
  here constant bigint := pgquorum.server_start_us();
  last_confirmed constant bigint := coalesce((extract(epoch from confirmed) * 1000000)::bigint, 0);
begin
  if exists (select from pgquorum.node n where n.pg_upgrade is not null) then
    raise exception 'this node is prepared for pg_upgrade and accepts no writes' using errcode = '25006',
      hint = 'Write to another node. To open this one again, run pgquorum prepare-pg-upgrade with --cancel.';
  end if;
  if (select last_value in (0, last_confirmed) from pgquorum.unconfirmed_us) and here <> last_confirmed then
    -- The block always ends with an error. That releases its lock at once, also when the statement is cancelled. What
    -- was set in the sequences stays.
    begin
      perform pg_advisory_xact_lock(hashtextextended('pgquorum unconfirmed writes', 0));
      if (select last_value in (0, last_confirmed) from pgquorum.unconfirmed_us) then
        perform setval('pgquorum.unconfirmed_lsn', (pg_current_wal_insert_lsn() - '0/0'::pg_lsn)::bigint);
        -- Every write asks for its number before it draws a counter.
        perform setval('pgquorum.unconfirmed_dot', case when d.is_called then d.last_value else 0 end)
          from pgquorum.dot d;
        perform setval('pgquorum.unconfirmed_us', here);
      end if;
      raise exception 'noted' using errcode = 'PQ000';
    exception when sqlstate 'PQ000' then null;
    end;
  end if;
  if timeline = substr(pg_walfile_name(pg_current_wal_insert_lsn()), 1, 8) then return number; end if;
  if spare is null then
    raise exception 'this server was promoted or restored, and the node has no spare number for new writes'
      using errcode = 'PQ012', hint = 'Start a replicator that reaches all nodes. It assigns a new number.';
  end if;
  return spare;
end
$$;
comment on function pgquorum.unconfirmed_number(smallint, smallint, text, timestamptz) is
  'The number for a write while the start of the server is not confirmed. Notes where such writes began. Raises an'
  ' error while the node is prepared for pg_upgrade.';
revoke execute on function pgquorum.unconfirmed_number(smallint, smallint, text, timestamptz) from public;

-- The number for each write
--
-- Every write needs it. A query would cost a fifth of what it takes to version a single row, so a sequence caches it.
-- Sequences are not transactional. So whoever changes the row of pgquorum.node empties the cache while the row is
-- locked, and only what is committed is cached.
-- ---------------------------------------------------------------------------------------------------------------------

create sequence pgquorum.number_cache as bigint minvalue 0 start 0 cache 1;
comment on sequence pgquorum.number_cache is
  'The low 16 bits are the number for writes. The bits above are the low 47 bits of the server start for which it is'
  ' valid, in microseconds since 1970. 0 = empty: use pgquorum.identity. 1 = this node is a learner.';

create function pgquorum.number_cache_value(here pgquorum.node, started timestamptz) returns bigint
  language sql immutable set search_path = pg_catalog, pg_temp
  return case when (here).learners ? (here).name then 1
    else (((date_part('epoch', started) * 1000000)::bigint & 140737488355327) << 16) | (here).number end;
comment on function pgquorum.number_cache_value(pgquorum.node, timestamptz) is
  'What pgquorum.number_cache holds for this node and this start of the server.';

create function pgquorum.fill_number_cache() returns boolean
  language plpgsql set search_path = pg_catalog, pg_temp as $$
declare
  here pgquorum.node;
begin
  -- Waits for a transaction that is changing the row, and keeps others from changing it until the end of this one.
  select n.* into here from pgquorum.node n for share;
  if here.pg_upgrade is not null then return false; end if;
  -- While the node changes its number, the new number is known, and so is where the unconfirmed writes began.
  if here.started is distinct from pg_postmaster_start_time() and here.former is null then return false; end if;
  if pg_sequence_last_value('pgquorum.number_cache')
    is distinct from pgquorum.number_cache_value(here, pg_postmaster_start_time()) then
    perform setval('pgquorum.number_cache', pgquorum.number_cache_value(here, pg_postmaster_start_time()));
  end if;
  return true;
end
$$;
comment on function pgquorum.fill_number_cache() is
  'Caches the number of this node. False when the start of the server is not confirmed.';

create function pgquorum.empty_number_cache() returns trigger
  language plpgsql set search_path = pg_catalog, pg_temp as $$
begin
  perform setval('pgquorum.number_cache', (new.learners ? new.name)::integer);
  return null;
end
$$;
comment on function pgquorum.empty_number_cache() is
  'Runs when the node gets another number or role, is prepared for pg_upgrade, or its start is no longer confirmed.';
create trigger node_number_cache after update of number, started, pg_upgrade, learners on pgquorum.node
  for each row when (new.number <> old.number or new.started is null or new.pg_upgrade is not null
    or (new.learners ? new.name) <> (old.learners ? old.name))
  execute function pgquorum.empty_number_cache();

-- The cache is read first: a transaction with an older snapshot still sees the former number in pgquorum.node.
create view pgquorum.identity as
  select case
      when pg_sequence_last_value('pgquorum.number_cache') >> 16 = (pgquorum.server_start_us() & 140737488355327)
        then (pg_sequence_last_value('pgquorum.number_cache') & 65535)::smallint
      when n.started = pg_postmaster_start_time() and n.pg_upgrade is null then n.number
      else pgquorum.unconfirmed_number(n.number, n.spare, n.timeline, n.started)
    end as number, n.floors
  from pgquorum.node n;
comment on view pgquorum.identity is
  'The number for a write that is made now. Everything that draws a counter reads it here.';

-- Clocks
-- ---------------------------------------------------------------------------------------------------------------------

create function pgquorum.now_hlc() returns bigint
  language sql volatile parallel safe
  return (date_part('epoch', clock_timestamp()) * (1000 * 65536))::bigint;
comment on function pgquorum.now_hlc() is
  'The time of the server as an hlc: the milliseconds since 1970, followed by 16 bits for their fraction.';

-- The start of the transaction will not do: it may wait long for a lock or a token before it writes. Any session can
-- change the setting, so zero and the clock limit it. A gateway sets it on the further nodes of a transaction.
create function pgquorum.transaction_hlc() returns bigint
  language sql volatile
  return set_config('pgquorum.transaction_hlc',
    greatest(0, least(nullif(current_setting('pgquorum.transaction_hlc', true), '')::bigint, pgquorum.now_hlc()))::text,
    true)::bigint;
comment on function pgquorum.transaction_hlc() is
  'The time of the first write of this transaction. All its rows compete with it, so that they win or lose together.';

create function pgquorum.clock_includes(clock jsonb, part jsonb) returns boolean
  language sql immutable strict parallel safe
  return not exists (
    select from jsonb_each_text(part) p where p.value::bigint > coalesce((clock ->> p.key)::bigint, 0)
  );
comment on function pgquorum.clock_includes(jsonb, jsonb) is
  'Whether `clock` has seen every write that `part` has seen.';

create function pgquorum.clock_join(a jsonb, b jsonb) returns jsonb
  language sql immutable strict parallel safe
  return a || coalesce((
    select jsonb_object_agg(p.key, p.value::bigint) from jsonb_each_text(b) p
    where p.value::bigint > coalesce((a ->> p.key)::bigint, 0)
  ), '{}');
comment on function pgquorum.clock_join(jsonb, jsonb) is 'The clock that has seen what either of the two has seen.';

create table pgquorum.clock_view (
  only_row boolean not null default true,
  found jsonb not null,
  at timestamptz not null,
  constraint clock_view_pkey primary key (only_row),
  constraint clock_view_only_row check (only_row)
) with (fillfactor = 50);
comment on table pgquorum.clock_view is
  'How far the clocks of the nodes are apart, as a replicator of this node has measured it.';
comment on column pgquorum.clock_view.found is
  'Node number to [offset, round trip] in milliseconds. Only the differences between two offsets mean anything.';
