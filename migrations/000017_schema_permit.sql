-- The permit to take something away: the other nodes are closed to writes, and all their writes have arrived.

create table pgquorum.quiesce (
  id uuid not null,
  state text collate "C" not null,
  closed_for integer,
  is_asked boolean,
  holder integer,
  last_change bigint,
  expires_at timestamptz,
  since timestamptz not null default clock_timestamp(),
  absent text collate "C",
  merge text collate "C",
  positions jsonb,
  highest jsonb,
  constraint quiesce_pkey primary key (id),
  constraint quiesce_state check (state in ('closing', 'quiesced', 'closed'))
);
create unique index quiesce_one_permit on pgquorum.quiesce ((true)) where state <> 'closed';
comment on table pgquorum.quiesce is
  'The permit to take something away. On the schema node the state is closing, and then quiesced. On the other nodes'
  ' it is closed.';
comment on column pgquorum.quiesce.closed_for is 'On the other nodes: the member that has the permit.';
comment on column pgquorum.quiesce.is_asked is
  'On the schema node: true if statements have asked for the permit, false for "pgquorum migrate".';
comment on column pgquorum.quiesce.last_change is 'On the schema node: the last schema change before the permit.';
comment on column pgquorum.quiesce.holder is
  'On the schema node: the server process that renews this row.';

comment on column pgquorum.quiesce.absent is 'On the schema node: the nodes that are down, and so are not closed.';
comment on column pgquorum.quiesce.merge is 'On the schema node: the option --merge of the command.';
comment on column pgquorum.quiesce.positions is 'On the schema node: where each sequence stood when the command began.';
comment on column pgquorum.quiesce.highest is 'Like positions, with the highest position that any node had.';

create table pgquorum.keyless_table (
  permit uuid not null,
  relation oid not null,
  filled_on text[] collate "C",
  constraint keyless_table_pkey primary key (permit, relation)
);
comment on table pgquorum.keyless_table is
  'While there is a permit: the tables that are no collections, and have rows on other nodes than this one.';
comment on column pgquorum.keyless_table.filled_on is
  'The nodes that have rows of their own. Null if the table was a collection, so that they have copies.';

create sequence pgquorum.closed as smallint minvalue 0 start 0;
comment on sequence pgquorum.closed is
  '0: this node is open. 1: only transactions that have written may continue. 2: it is closed. Unlike a row, this is'
  ' the same in every snapshot.';

-- Not an advisory lock: any role could take that exclusively, and so stop all writers.
create table pgquorum.open_gate ();
comment on table pgquorum.open_gate is
  'Transactions that have begun to write while the node was open share a lock on this table. Closing waits for them.';

create function pgquorum.wait_while_closed() returns trigger
  language plpgsql security definer set search_path = pg_catalog, pg_temp as $$
begin
  if current_setting('pgquorum.apply', true) = 'on' and session_user = current_user then return null; end if;
  if pg_sequence_last_value('pgquorum.closed') = 1 then
    perform from pg_locks l where l.pid = pg_backend_pid() and l.relation = 'pgquorum.open_gate'::regclass
      and l.mode = 'RowShareLock';
    if found then return null; end if;
  end if;
  -- The statement has its lock on the table already. So it cannot outwait a change of this table.
  while pg_sequence_last_value('pgquorum.closed') > 0 loop
    perform pg_stat_clear_snapshot();
    exit when exists (select from pg_stat_activity a where a.usename = current_user and a.wait_event_type = 'Lock'
      and a.application_name ~ '^pgquorum' and pg_backend_pid() = any (pg_blocking_pids(a.pid))
      -- An index build can wait, unless a schema change waits for it. An old snapshot would not show that.
      and (a.application_name !~ '^pgquorum index build' or current_setting('transaction_isolation') <> 'read committed'
        or exists (select from pgquorum.index_build b where b.is_awaited)));
    perform pg_sleep(0.05);
  end loop;
  if coalesce(pg_sequence_last_value('pgquorum.closed'), 0) = 0 then
    lock table pgquorum.open_gate in row share mode;
    if coalesce(pg_sequence_last_value('pgquorum.closed'), 0) = 0 then return null; end if;
  end if;
  raise exception 'could not write to table % because a migration changes the schema', tg_relid::regclass
    using errcode = '40001', hint = 'Run the transaction again.';
end
$$;
comment on function pgquorum.wait_while_closed() is 'Makes writers wait while a schema change has closed this node.';
revoke execute on function pgquorum.wait_while_closed() from public;

create function pgquorum.place_wait_triggers() returns void
  language plpgsql set search_path = pg_catalog, pg_temp as $$
declare
  one record;
begin
  for one in
    select coalesce(w.oid, g.tgrelid)::regclass as relation, w.oid is not null as is_wanted
    from (select distinct r.oid from pgquorum.collection c cross join unnest(pgquorum.tree_of(c.relation)) t (oid)
      join pg_class r on r.oid = t.oid and (r.oid = c.relation or pg_has_role(r.relowner, 'usage'))
      where c.table_schema in (select s.name from pgquorum_ddl.replicated_schema s)) w
    full join (select g.tgrelid from pg_trigger g where g.tgname = 'pgquorum_wait' and g.tgparentid = 0
      and g.tgfoid = 'pgquorum.wait_while_closed'::regproc) g on g.tgrelid = w.oid
    -- A table that has lost its key stays closed, because its rows may still be replaced.
    where g.tgrelid is null or w.oid is null and coalesce(pg_sequence_last_value('pgquorum.closed'), 0) = 0 order by 1
  loop
    -- Another session may do the same while this one waits for the table.
    execute format(case when one.is_wanted then
      'create or replace trigger pgquorum_wait before insert or update or delete or truncate on %1$s
        for each statement execute function pgquorum.wait_while_closed();
      alter table %1$s enable always trigger pgquorum_wait'
    else 'drop trigger if exists pgquorum_wait on %s' end, one.relation);
  end loop;
end
$$;
comment on function pgquorum.place_wait_triggers() is
  'Puts wait_while_closed on the collections of replicated schemas, and on no other table.';

create function pgquorum.await_permit() returns boolean
  language plpgsql set search_path = pg_catalog, pg_temp as $$
declare
  -- The other nodes open only after the row is deleted, which waits for this transaction.
  has_it constant text := 'select true from pgquorum.quiesce q where q.state = ''quiesced'' for key share';
  failure text := current_setting('pgquorum_ddl.no_permit', true);
begin
  perform pgquorum_ddl.require_role();
  if current_setting('transaction_isolation') not like 'read %' then
    -- This snapshot would show neither a new permit nor the rows of its drain.
    perform from pgquorum.quiesce q where q.state = 'quiesced' and not q.is_asked for key share;
    return found;
  end if;
  if failure <> '' then raise lock_not_available using message = failure; end if;
  perform pgquorum_ddl.ask_for_permit(has_it);
  return true;
end
$$;
comment on function pgquorum.await_permit() is
  'Asks for the permit, and keeps it until the transaction ends. False if the isolation level does not allow that.';

create function pgquorum.require_quiesced(reason text) returns void
  language plpgsql set search_path = pg_catalog, pg_temp as $$
declare
  hint text;
begin
  if not pgquorum.await_permit() then
    raise exception 'this schema change needs the isolation level read committed, because %', reason
      using errcode = 'PQ064', detail = 'Other nodes may be writing rows that this transaction cannot see.',
      hint = 'Run the transaction again with that level, or run your tool like this: pgquorum migrate -- <command>';
  end if;
  perform setval('pgquorum_ddl.asked_too_late', 1);
exception when serialization_failure or lock_not_available then
  get stacked diagnostics hint = pg_exception_hint;
  perform setval('pgquorum_ddl.asked_too_late', extract(epoch from clock_timestamp())::bigint)
    where sqlstate = '40001' or sqlerrm like '%cannot apply changes%';
  raise exception using errcode = sqlstate, message = sqlerrm, hint = coalesce(nullif(hint, ''), 'Try again.'),
    detail = format('The statement needs that, because %s.', reason);
end
$$;
comment on function pgquorum.require_quiesced(text) is
  'Returns when the other nodes are closed and drained. The statement may have run already: then it has locked its'
  ' table, and the drain succeeds only if no change of that table was on its way.';

create function pgquorum.require_all_nodes(of_table regclass) returns void
  language plpgsql set search_path = pg_catalog, pg_temp as $$
begin
  perform pgquorum.require_quiesced(format('it changes the primary key of %s, which has rows', of_table));
  perform pgquorum.refuse_schema_change(
    format('it changes the primary key of %s, of which node %s may have rows, and is down', of_table, q.absent),
    'Start the node or remove it, and repeat the command.') from pgquorum.quiesce q where q.absent is not null;
end
$$;
comment on function pgquorum.require_all_nodes(regclass) is 'Raises an error unless all other nodes are closed.';

create function pgquorum.ask_for_local_rows(of_table regclass) returns void
  language plpgsql set search_path = pg_catalog, pg_temp as $$
begin
  -- A tool that is still building its table should not have to wait for all nodes.
  if pgquorum.is_just_made(of_table, 0) or exists (
    select from pgquorum.schema_change c join pgquorum.node n on n.name = c.node
    where c.made_at > clock_timestamp() - interval '1 hour' and c.tag in ('CREATE TABLE', 'CREATE SCHEMA')
      and c.fingerprint ? of_table::text
  ) then return; end if;
  perform pgquorum.require_quiesced(format('other nodes may have rows of their own in %s', of_table));
end
$$;
comment on function pgquorum.ask_for_local_rows(regclass) is
  'Gets the permit, which fills pgquorum.keyless_table. A table that this node has created within an hour needs none.';

create function pgquorum.end_permit(of_id uuid) returns boolean
  language plpgsql set search_path = pg_catalog, pg_temp as $$
declare
  permit pgquorum.quiesce;
  has_script boolean := to_regnamespace('pgquorum_ddl') is not null;
begin
  -- A statement that has seen the permit at its start locks the row only at its end.
  perform from pgquorum.quiesce q where q.id = of_id and q.is_asked and q.state = 'quiesced';
  if found and has_script then lock table pgquorum_ddl.wants_permit in exclusive mode; end if;
  -- Sending the sequences needs this lock. A transaction may take it before or after it has locked the permit, so wait
  -- for neither while holding the other.
  loop
    begin
      select * into permit from pgquorum.quiesce q where q.id = of_id for update;
      exit when permit.positions is null or pg_try_advisory_xact_lock(hashtextextended('pgquorum collections', 0));
      raise no_data_found;
    exception when no_data_found then
      perform pg_sleep(0.05);
    end;
  end loop;
  delete from pgquorum.keyless_table k where k.permit = of_id;
  delete from pgquorum.quiesce q where q.id = of_id;
  if permit.positions is not null and has_script then
    perform pgquorum.send_sequences(array(
      select s.seqrelid from jsonb_each_text(pgquorum.sequence_positions()) p
      join pg_sequence s on s.seqrelid = p.key::oid
      where p.value::numeric > coalesce((permit.positions ->> p.key)::numeric, s.seqstart - 1)));
  end if;
  if permit.state = 'quiesced' and has_script then update pgquorum_ddl.answer set permit = null; end if;
  return not permit.is_asked
    or exists (select from pgquorum.schema_change c where c.number > permit.last_change and c.tag = 'SET MERGE');
end
$$;
comment on function pgquorum.end_permit(uuid) is
  'Ends a permit. The other nodes open when they have its last schema change. True if the caller must renew triggers.';

revoke execute on function pgquorum.place_wait_triggers, pgquorum.await_permit, pgquorum.require_quiesced,
  pgquorum.require_all_nodes, pgquorum.ask_for_local_rows, pgquorum.end_permit from public;
