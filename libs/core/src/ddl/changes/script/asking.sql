-- A statement asks here for what it needs: that its node becomes the schema node, and the permit to take something
-- away. In wants_role, has_role, keep_role and require_role, "role" stands for being the schema node.
--
-- The statement cannot commit, so it asks with a lock and a sequence. The lock says what it wants, and lasts until its
-- transaction ends. The sequence wakes the replicator, which answers in asks.pg.ts. Asking assigns no transaction ID,
-- because DROP INDEX CONCURRENTLY must begin without one.

-- A transaction that asks holds a share lock on one of these. Any role could take an advisory lock.
create table if not exists pgquorum_ddl.wants_role ();
create table if not exists pgquorum_ddl.wants_permit ();
create unlogged sequence if not exists pgquorum_ddl.asked;
create unlogged sequence if not exists pgquorum_ddl.answered;
-- The time, in seconds, when the locks of a transaction last kept it from getting the permit.
create unlogged sequence if not exists pgquorum_ddl.asked_too_late;

-- One row: why the replicator waits, why it has last given up, and in which incarnation this node has last become the
-- schema node. While the other nodes are closed and drained, "permit" says for whom: "statements" or "command". That is
-- a copy from pgquorum.quiesce, which this script must not read.
create table if not exists pgquorum_ddl.answer (obstacle text, refusal text, incarnation text, permit text);
alter table pgquorum_ddl.answer replica identity full;
insert into pgquorum_ddl.answer select where not exists (select from pgquorum_ddl.answer);

create or replace function pgquorum_ddl.incarnation() returns text language sql stable :PINNED as $$
  select extract(epoch from pg_postmaster_start_time()) || ' ' || 'pgquorum_ddl.answer'::regclass::oid
$$;

-- A node may have been restored to a time when it was the schema node. So it must become that again after each start.
create or replace function pgquorum_ddl.has_role() returns boolean language sql stable :PINNED as $$
  select exists (select from pgquorum_ddl.replicated_schema s where s.is_here)
    and exists (select from pgquorum_ddl.answer a where a.incarnation = pgquorum_ddl.incarnation())
$$;

-- If this returns true, this node stays the schema node until the transaction ends.
create or replace function pgquorum_ddl.keep_role() returns boolean language plpgsql :PINNED as $$
begin
  if not pgquorum_ddl.has_role() then return false; end if;
  lock table pgquorum_ddl.replicated_schema in row share mode;
  if not pgquorum_ddl.has_role() then raise no_data_found; end if;
  return true;
exception when no_data_found then
  return false; -- the exception has released the lock
end
$$;

-- Whether this transaction blocks the work for which it waits.
create or replace function pgquorum_ddl.blocks(applications text) returns boolean language sql :PINNED as $$
  select pg_stat_clear_snapshot();
  select exists (select from pg_locks l join pg_stat_activity a on a.pid = l.pid
    where case when not l.granted and l.relation is distinct from 'pgquorum_ddl.replicated_schema'::regclass
      and a.usename = pgquorum_ddl.role_of('as_pgquorum') and a.application_name ~ applications
    then pg_backend_pid() = any (pg_blocking_pids(l.pid)) end)
$$;

-- How long a statement may wait. 0: without limit.
create or replace function pgquorum_ddl.wait_ms() returns integer language plpgsql stable :PINNED as $$
declare
  chosen text := nullif(current_setting('pgquorum.schema_wait_ms', true), '');
begin
  if chosen !~ '^[0-9]{1,9}$' then
    raise exception 'invalid value for parameter "pgquorum.schema_wait_ms": "%"', chosen using errcode = '22023',
      hint = 'Use a number of milliseconds with at most nine digits, or 0 for no limit.';
  end if;
  return coalesce(chosen::integer,
    nullif(extract(epoch from current_setting('lock_timeout')::interval) * 1000, 0), 30000);
end
$$;

-- Asks the replicator until the query "has_it" returns true. The caller holds the lock that says what it wants.
create or replace function pgquorum_ddl.ask(has_it text, purpose text, needed_applications text) returns void
  language plpgsql :PINNED as $$
declare
  began timestamptz := clock_timestamp();
  within_ms integer := nullif(pgquorum_ddl.wait_ms(), 0);
  ticket bigint;
  is_answered boolean;
  is_had boolean;
  answer pgquorum_ddl.answer;
begin
  loop
    is_answered := pg_sequence_last_value('pgquorum_ddl.answered') >= ticket;
    execute has_it into is_had;
    if is_had then return; end if;
    select * into answer from pgquorum_ddl.answer;
    if is_answered and current_setting('transaction_isolation') not like 'read %' then
      raise exception 'could not %: the snapshot of this transaction is too old', purpose using errcode = '40001',
        hint = 'Run the transaction again. If it fails again, use the isolation level read committed.';
    elsif is_answered and answer.refusal is not null then
      raise exception 'could not %: %', purpose, answer.refusal using errcode = 'lock_not_available';
    elsif pgquorum_ddl.blocks(needed_applications) then
      raise exception 'could not %: a change from another node waits for a lock of this transaction', purpose
        using errcode = '40001', hint = 'Run the transaction again. If it fails again, use pgquorum migrate.';
    elsif abs(extract(epoch from clock_timestamp() - began)) * 1000 > within_ms then
      raise exception 'could not % in time: %', purpose,
        coalesce(answer.obstacle, 'the replicator of this node has not answered') using errcode = 'lock_not_available',
        hint = 'Try again, or allow more time with: set pgquorum.schema_wait_ms';
    end if;
    if ticket is null or is_answered then ticket := nextval('pgquorum_ddl.asked'); end if;
    perform pg_sleep(0.02);
  end loop;
end
$$;

create or replace function pgquorum_ddl.require_role() returns void language plpgsql :PINNED as $$
begin
  if pgquorum_ddl.keep_role() then return; end if;
  lock table pgquorum_ddl.wants_role in share mode;
  perform pgquorum_ddl.ask('select pgquorum_ddl.keep_role()', 'make this node the schema node',
    '^pgquorum schema change');
end
$$;

-- Unlike call_pgquorum, this does not exclude other schema changes. They may have locked a table that the drain or this
-- statement needs.
create or replace function pgquorum_ddl.ask_for_permit(has_it text) returns void language plpgsql :PINNED as $$
begin
  lock table pgquorum_ddl.wants_permit in share mode;
  perform pgquorum_ddl.ask(has_it, 'close the other nodes to writes', '^pgquorum (schema change|apply|parked|resync)');
end
$$;

-- Otherwise one forgotten transaction here could keep all other nodes closed.
create or replace function pgquorum_ddl.limit_lock_waits() returns void language plpgsql :PINNED as $$
begin
  perform set_config('lock_timeout', pgquorum_ddl.wait_ms()::text, true) from pgquorum_ddl.answer a
    where a.permit = 'statements' and current_setting('lock_timeout') = '0';
end
$$;
