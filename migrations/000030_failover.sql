-- What a failover does about late commits: those that the old writer has made, and the next one lacks when it opens.
-- docs/internals/writer.md explains the fence, the ceiling and the cut.

-- The fence
--
-- A transaction reads the sequence below shortly before it commits. Postgres then keeps a lock on the sequence until
-- the transaction has ended. So whoever raises the sequence, and then finds no such lock, knows that no transaction can
-- commit under the old value. Nobody waits for a lock, and an open transaction need not be terminated.
-- ---------------------------------------------------------------------------------------------------------------------

create sequence pgquorum.writer_fence;
comment on sequence pgquorum.writer_fence is
  'The highest epoch of the writer lease whose holder has fenced this node. No transaction of the SQL port with a lower'
  ' epoch can commit here.';

create function pgquorum.read_fence() returns bigint
  language sql volatile
  return coalesce(pg_sequence_last_value('pgquorum.writer_fence'), 0);
comment on function pgquorum.read_fence() is 'Reads the fence. pgquorum.raise_fence reports the caller until it ends.';

create function pgquorum.raise_fence(epoch bigint) returns text
  language plpgsql set search_path = pg_catalog, pg_temp as $$
begin
  if epoch > pgquorum.read_fence() then
    -- Two holders may do this at once, and the fence must not go down.
    lock table pgquorum.writer_note in share row exclusive mode;
    perform setval('pgquorum.writer_fence', greatest(epoch, pgquorum.read_fence()));
  end if;
  return (
    select case when count(l.pid) > 0 then 'busy' when count(*) > 0 then 'prepared' else 'clear' end
    from pg_locks l join pg_database d on d.oid = l.database and d.datname = current_database()
    where l.relation = 'pgquorum.writer_fence'::regclass and l.mode = 'RowExclusiveLock'
      and l.pid is distinct from pg_backend_pid()
  );
end
$$;
comment on function pgquorum.raise_fence(bigint) is
  'For the holder of the writer lease. Says whether transactions that have passed the fence before can still commit:'
  ' running ones (busy), only prepared ones (prepared), or none (clear).';

create function pgquorum.require_fence(expected bigint) returns boolean
  language plpgsql set search_path = pg_catalog, pg_temp as $$
begin
  if pgquorum.read_fence() <> expected then
    raise exception 'the writer has been replaced' using errcode = 'PQ081';
  end if;
  return true;
end
$$;
comment on function pgquorum.require_fence(bigint) is
  'For an edge that stores its progress, and has not recorded the transactions of the SQL port before it.';

-- The mark
-- ---------------------------------------------------------------------------------------------------------------------

-- Truncating the table would block the commits of the port for a moment.
create table pgquorum.port_commit (epoch bigint not null, is_deferred boolean not null) with (vacuum_truncate = off);
-- Without a primary key, a publication of all tables would refuse deletes.
alter table pgquorum.port_commit replica identity full;
comment on table pgquorum.port_commit is
  'Always empty. Each transaction of the SQL port that writes on the writer inserts a row, and deletes it again. So the'
  ' change log says under which epoch of the writer lease it was made.';
alter publication pgquorum add table pgquorum.port_commit;
alter publication pgquorum_thin add table pgquorum.port_commit;

-- A move closes the port, but lets its transactions finish. So this does not test pgquorum.writer_open.
create function pgquorum.may_commit(epoch bigint) returns boolean
  language sql volatile
  return pgquorum.read_fence() <= epoch
    and pg_sequence_last_value('pgquorum.writer_until') >= date_part('epoch', clock_timestamp()) * 1000;
comment on function pgquorum.may_commit(bigint) is 'Whether a transaction of the SQL port may still commit here.';

create function pgquorum.check_port_commit() returns trigger
  language plpgsql security definer set search_path = pg_catalog, pg_temp as $$
begin
  if pgquorum.may_commit(new.epoch) is not true then perform pgquorum.refuse_port_write(); end if;
  return null;
end
$$;
comment on function pgquorum.check_port_commit() is 'Lets a transaction of the SQL port pass the fence.';
create constraint trigger check_at_commit after insert on pgquorum.port_commit deferrable initially deferred
  for each row when (new.is_deferred) execute function pgquorum.check_port_commit();
create trigger check_at_once after insert on pgquorum.port_commit
  for each row when (not new.is_deferred) execute function pgquorum.check_port_commit();
alter table pgquorum.port_commit enable always trigger check_at_commit, enable always trigger check_at_once;

-- A sequential scan would make all serializable transactions conflict with each other.
create function pgquorum.mark_port_commit(epoch bigint) returns text
  language plpgsql set search_path = pg_catalog, pg_temp set enable_seqscan = off set jit = off as $$
declare
  place tid;
begin
  -- A schema change is recorded in a security-restricted operation, where Postgres allows no deferred trigger.
  insert into pgquorum.port_commit
    values (epoch, current_setting('pgquorum_ddl.following', true) is distinct from 'true') returning ctid into place;
  delete from pgquorum.port_commit c where c.ctid = place;
  return set_config('pgquorum.is_marked', 'on', true);
end
$$;
comment on function pgquorum.mark_port_commit(bigint) is 'Marks this transaction as one of the SQL port.';

-- The ceiling
--
-- These three sequences hold milliseconds since 1970. The replicator of the writer sets the first two from what the
-- cluster has decided.
-- ---------------------------------------------------------------------------------------------------------------------

create unlogged sequence pgquorum.writer_ceiling minvalue 0;
comment on sequence pgquorum.writer_ceiling is 'All timestamps that the SQL port writes on this node are below this.';
create unlogged sequence pgquorum.writer_floor minvalue 0;
comment on sequence pgquorum.writer_floor is
  'No timestamp that the SQL port writes on this node is below this. It is the ceiling of the earlier writers whose'
  ' late commits may still arrive, or 0.';
create unlogged sequence pgquorum.writer_wanted minvalue 0;
comment on sequence pgquorum.writer_wanted is 'A transaction waits until the ceiling is above this.';

-- Every write of the port calls it. So it has no queries, and keeps the search path that the trigger has set.
create function pgquorum.writer_hlc(least_hlc bigint) returns bigint
  language plpgsql as $$
declare
  epoch bigint := current_setting('pgquorum.writer_epoch');
  hlc bigint := greatest(least_hlc, pg_sequence_last_value('pgquorum.writer_floor') << 16);
  ignored text;
begin
  while hlc >> 16 >= coalesce(pg_sequence_last_value('pgquorum.writer_ceiling'), 0) loop
    if not pgquorum.is_open_writer(epoch) then perform pgquorum.refuse_port_write(); end if;
    perform setval('pgquorum.writer_wanted', greatest(hlc >> 16, pg_sequence_last_value('pgquorum.writer_wanted')));
    perform pg_sleep(0.005);
  end loop;
  if current_setting('pgquorum.is_marked', true) is distinct from 'on' then
    ignored := pgquorum.mark_port_commit(epoch);
  end if;
  return hlc;
end
$$;
comment on function pgquorum.writer_hlc(bigint) is
  'The timestamp for a write of the SQL port: at least the floor. Waits until the ceiling is above it.';

create function pgquorum.allowed_hlc(least_hlc bigint) returns bigint
  language sql volatile
  return case when current_setting('pgquorum.writer_epoch', true) <> '' then pgquorum.writer_hlc(least_hlc)
    else least_hlc end;
comment on function pgquorum.allowed_hlc(bigint) is
  'Like pgquorum.writer_hlc in a transaction of the SQL port on the writer. In all others, the argument itself.';

create function pgquorum.hlc_above(after_replaced bigint, of_transaction bigint) returns bigint
  language sql volatile
  return case when after_replaced > of_transaction then pgquorum.allowed_hlc(after_replaced) else of_transaction end;
comment on function pgquorum.hlc_above(bigint, bigint) is
  'The timestamp of a version that replaces another one. The old one may be far ahead, if a wrong clock has made it.';

-- The cut
-- ---------------------------------------------------------------------------------------------------------------------

create function pgquorum.writer_setting() returns jsonb
  language sql stable
  return (select p.value -> 'value' from pgquorum.topology_part p where p.kind = 'settings' and p.name = 'writer');
comment on function pgquorum.writer_setting() is 'See WriterSetting in libs/core/src/writer/rules/terms.ts.';

create view pgquorum.cut as
  select c.node, c.number, c.epoch, c.successor, c.position, c."ceilingMs" as ceiling_ms, c.state,
    c."isUnknown" as is_unknown
  from jsonb_to_recordset(pgquorum.writer_setting() -> 'cuts') c (node text, number smallint, epoch bigint,
    successor text, position bigint, "ceilingMs" bigint, state text, "isUnknown" boolean);
comment on view pgquorum.cut is
  'For each of the last failovers: how far the successor had the log of the old writer when it opened.';

create function pgquorum.late_from(of_origin bigint, of_epoch bigint) returns bigint
  language sql volatile set search_path = pg_catalog, pg_temp
  return coalesce(
    (select min(c.position) from pgquorum.cut c where c.number = of_origin and c.epoch > of_epoch),
    case when pgquorum.read_fence() > greatest(of_epoch, (pgquorum.writer_setting() #>> '{last,epoch}')::bigint)
      then 0 else 9223372036854775807 end
  );
comment on function pgquorum.late_from(bigint, bigint) is
  'Transactions that the SQL port has made on the origin under this epoch may be late from this position on. It is 0'
  ' while a failover has not decided its cut.';

create table pgquorum.late_change (
  origin smallint not null,
  position bigint not null,
  counter bigint not null,
  collection text collate "C" not null,
  key text collate "C" not null,
  epoch bigint not null,
  commit_time timestamptz not null,
  collection_epoch bigint not null,
  deleted boolean not null,
  row_values json,
  omitted jsonb not null
);
-- A key may be too long for an index.
create unique index late_change_once on pgquorum.late_change
  (origin, position, counter, collection, hashtextextended(key, 0));
create index late_change_key on pgquorum.late_change (collection, hashtextextended(key, 0));
alter table pgquorum.late_change replica identity full;
comment on table pgquorum.late_change is
  'The writes of the SQL port that this node has read after their writer was replaced. They are applied like all'
  ' others. Kept until an operator dismisses them. Not replicated.';
comment on column pgquorum.late_change.position is 'Where the origin committed the transaction, in its WAL.';
comment on column pgquorum.late_change.omitted is 'The names of the columns that row_values lacks.';
comment on column pgquorum.late_change.epoch is 'The epoch of the writer lease under which it was made.';

create view pgquorum.late_row as
  select l.origin, l.position, l.counter, l.collection, l.key, l.commit_time, l.collection_epoch, l.deleted,
    l.row_values, l.omitted, c.node, c.successor, c.epoch as cut_epoch
  from pgquorum.late_change l, lateral (
    select c.* from pgquorum.cut c where c.number = l.origin and c.epoch > l.epoch and c.position <= l.position
    order by c.epoch limit 1
  ) c;
comment on view pgquorum.late_row is 'The rows of pgquorum.late_change that lie beyond a cut, and are not dismissed.';

-- Schema changes of the old writer
-- ---------------------------------------------------------------------------------------------------------------------

create function pgquorum.is_late_change(number bigint, revision bigint) returns boolean
  language sql stable
  return exists (
    select from jsonb_to_recordset(pgquorum.writer_setting() -> 'schemaCuts') c (number bigint, revision bigint)
    where is_late_change.number > c.number and is_late_change.revision < c.revision
  );
comment on function pgquorum.is_late_change(bigint, bigint) is
  'Whether a failover has taken the role from the schema node before the next one had this change of it.';

-- A node cannot run any change after a late one. So only its last change is tested.
create function pgquorum.has_late_change() returns boolean
  language sql stable
  return coalesce((
    select pgquorum.is_late_change(s.number, s.revision) from pgquorum.schema_change s order by s.number desc limit 1
  ), false);
comment on function pgquorum.has_late_change() is 'If true, this node has left the history of the schema for ever.';

create function pgquorum.check_schema_fence(change pgquorum.schema_change, is_origin boolean) returns void
  language plpgsql set search_path = pg_catalog, pg_temp as $$
declare
  setting jsonb := pgquorum.writer_setting();
  fence bigint;
  is_held boolean := pgquorum.is_late_change(change.number, change.revision) or pgquorum.has_late_change();
begin
  if not is_held and setting #>> array['terms', change.node, 'epoch'] is not null then
    fence := pgquorum.read_fence();
    -- The fence holds until the next writer has opened. It does not hold for a node that has got the lease since.
    is_held := fence > coalesce((setting #>> '{last,epoch}')::bigint, 0) and not exists (
      select from pgquorum.lease l, pgquorum.node n
      where l.resource = 'pgquorum:writer' and l.epoch > fence and l.holder in (n.name, change.node)
    );
  end if;
  if is_held then
    raise exception 'a failover takes the role of the schema node from node %', change.node
      using errcode = case when is_origin then '55P03' else 'PQ066' end,
        hint = 'Run the statement again on the next writer, or through the SQL port.';
  end if;
end
$$;
comment on function pgquorum.check_schema_fence(pgquorum.schema_change, boolean) is
  'Keeps the number of schema changes on this node from growing while a failover counts them, and refuses late ones.';

revoke execute on function pgquorum.read_fence(), pgquorum.raise_fence(bigint), pgquorum.require_fence(bigint),
  pgquorum.may_commit(bigint), pgquorum.check_port_commit(), pgquorum.mark_port_commit(bigint),
  pgquorum.writer_hlc(bigint), pgquorum.late_from(bigint, bigint),
  pgquorum.check_schema_fence(pgquorum.schema_change, boolean) from public;
