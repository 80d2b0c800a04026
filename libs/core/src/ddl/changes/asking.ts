/**
 * The part of the script (script.ts) by which a statement gets what it needs: the role of the schema node, and the
 * permit to take something away. Pure.
 *
 * The statement cannot commit, so it asks with a lock and a sequence. The lock says what it wants, and lasts until its
 * transaction ends. The sequence wakes the replicator, which answers in asks.pg.ts. Asking assigns no transaction ID,
 * because `drop index concurrently` must begin without one.
 *
 * A statement is judged at its end, and asks then for what it still lacks. But by then it holds locks, which may block
 * the changes that it waits for. So `foresee` guesses at its start from the text. A wrong guess costs time or a retry,
 * and never lets a statement pass.
 */

export const pinned = 'set search_path = pg_catalog, pg_temp set standard_conforming_strings = on';

const objects = `-- A transaction that asks holds a share lock on one of these. Any role could take an advisory lock.
create table if not exists pgquorum_ddl.wants_role ();
create table if not exists pgquorum_ddl.wants_permit ();
create unlogged sequence if not exists pgquorum_ddl.asked;
create unlogged sequence if not exists pgquorum_ddl.answered;
-- The time, in seconds, when the locks of a transaction last kept it from getting the permit.
create unlogged sequence if not exists pgquorum_ddl.asked_too_late;

-- One row: why the replicator waits, why it has last given up, and in which incarnation it has last taken the role.
-- While the other nodes are closed and drained, "permit" says for whom: "statements" or "command". That is a copy from
-- pgquorum.quiesce, which this script must not read.
create table if not exists pgquorum_ddl.answer (obstacle text, refusal text, incarnation text, permit text);
alter table pgquorum_ddl.answer replica identity full;
insert into pgquorum_ddl.answer select where not exists (select from pgquorum_ddl.answer);

create or replace function pgquorum_ddl.incarnation() returns text language sql stable ${pinned} as $$
  select extract(epoch from pg_postmaster_start_time()) || ' ' || 'pgquorum_ddl.answer'::regclass::oid
$$;

-- A node may have been restored to a time when it had the role. So it takes the role again after each start.
create or replace function pgquorum_ddl.has_role() returns boolean language sql stable ${pinned} as $$
  select exists (select from pgquorum_ddl.replicated_schema s where s.is_here)
    and exists (select from pgquorum_ddl.answer a where a.incarnation = pgquorum_ddl.incarnation())
$$;

-- If this returns true, the role stays here until the transaction ends.
create or replace function pgquorum_ddl.keep_role() returns boolean language plpgsql ${pinned} as $$
begin
  if not pgquorum_ddl.has_role() then return false; end if;
  lock table pgquorum_ddl.replicated_schema in row share mode;
  if not pgquorum_ddl.has_role() then raise no_data_found; end if;
  return true;
exception when no_data_found then
  return false; -- the exception has released the lock
end
$$;`;

const waiting = `-- Whether this transaction blocks the work for which it waits.
create or replace function pgquorum_ddl.blocks(applications text) returns boolean language sql ${pinned} as $$
  select pg_stat_clear_snapshot();
  select exists (select from pg_locks l join pg_stat_activity a on a.pid = l.pid
    where case when not l.granted and l.relation is distinct from 'pgquorum_ddl.replicated_schema'::regclass
      and a.usename = pgquorum_ddl.role_of('as_pgquorum') and a.application_name ~ applications
    then pg_backend_pid() = any (pg_blocking_pids(l.pid)) end)
$$;

-- How long a statement may wait. 0: without limit.
create or replace function pgquorum_ddl.wait_ms() returns integer language plpgsql stable ${pinned} as $$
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
  language plpgsql ${pinned} as $$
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

create or replace function pgquorum_ddl.require_role() returns void language plpgsql ${pinned} as $$
begin
  if pgquorum_ddl.keep_role() then return; end if;
  lock table pgquorum_ddl.wants_role in share mode;
  perform pgquorum_ddl.ask('select pgquorum_ddl.keep_role()', 'make this node the schema node',
    '^pgquorum schema change');
end
$$;

-- Unlike call_pgquorum, this does not exclude other schema changes. They may have locked a table that the drain or this
-- statement needs.
create or replace function pgquorum_ddl.ask_for_permit(has_it text) returns void language plpgsql ${pinned} as $$
begin
  lock table pgquorum_ddl.wants_permit in share mode;
  perform pgquorum_ddl.ask(has_it, 'close the other nodes to writes', '^pgquorum (schema change|apply|parked|resync)');
end
$$;

-- Otherwise one forgotten transaction here could keep all other nodes closed.
create or replace function pgquorum_ddl.limit_lock_waits() returns void language plpgsql ${pinned} as $$
begin
  perform set_config('lock_timeout', pgquorum_ddl.wait_ms()::text, true) from pgquorum_ddl.answer a
    where a.permit = 'statements' and current_setting('lock_timeout') = '0';
end
$$;`;

export const word = String.raw`(?:"[^"]+"|[[:alpha:]_][\w$]*)`;
export const qualified = String.raw`${word}(?:\.${word})?`;

const foreseeing = String.raw`-- Finds an object as the caller would.
-- If there is none, returns only the schema in which it would be created.
create or replace function pgquorum_ddl.look_up(
  kind text, written text, is_created boolean, out id oid, out schema text
) language sql stable ${pinned} as $$
  select o.id, p.schema from parse_ident(written) w (parts),
    jsonb_array_elements_text(case when cardinality(w.parts) = 2 then to_jsonb(w.parts[1:1])
      when is_created then jsonb_build_array(pgquorum_ddl.noted('caller') #> '{path,0}')
      else to_jsonb(pg_my_temp_schema()::regnamespace::text) || (pgquorum_ddl.noted('caller') -> 'path') end
    ) with ordinality p (schema, place)
    left join pg_namespace n on n.nspname = p.schema::name,
    lateral (select w.parts[cardinality(w.parts)]::name) l (name),
    lateral (select case when kind in ('type', 'domain') then
        (select t.oid from pg_type t where t.typnamespace = n.oid and t.typname = l.name)
      when kind in ('function', 'procedure') then
        (select min(f.oid) from pg_proc f where f.pronamespace = n.oid and f.proname = l.name)
      else (select r.oid from pg_class r where r.relnamespace = n.oid and r.relname = l.name) end) o (id)
  order by o.id is null, p.schema = pg_my_temp_schema()::regnamespace::text and o.id is null, p.place limit 1
$$;

-- Whether the first parentheses of a constraint or an index name a column that the table has already.
create or replace function pgquorum_ddl.names_column(of_table oid, definition text) returns boolean
  language sql stable ${pinned} as $$
  select exists (select from regexp_matches(substring(definition from '\([^)]*'), '${word}', 'g') w (found)
    join pg_attribute a on a.attrelid = of_table and a.attname = (parse_ident(w.found[1]))[1]::name)
$$;

create or replace function pgquorum_ddl.has_default_partition(of_table oid) returns boolean
  language sql stable ${pinned} as $$
  select exists (select from pg_partitioned_table p where p.partrelid = of_table and p.partdefid <> 0)
$$;

-- Whether this transaction may have put rows into a table of the application, also a temporary or a keyless one.
create or replace function pgquorum_ddl.has_written() returns boolean language sql stable ${pinned} as $$
  select exists (select from pg_locks l join pg_class r on r.oid = l.relation and r.relkind in ('r', 'p')
    join pg_namespace n on n.oid = r.relnamespace and n.nspname not in ('pg_catalog', 'pgquorum', 'pgquorum_ddl')
    where l.pid = pg_backend_pid()
      and (l.mode = 'RowExclusiveLock' or l.mode = 'AccessExclusiveLock' and r.relpersistence = 't'))
$$;

-- Whether this transaction has used the replicated table, and has written to any table.
create or replace function pgquorum_ddl.may_have_copied(of_table oid) returns boolean
  language sql stable ${pinned} as $$
  select bool_or(l.relation = of_table) and pgquorum_ddl.has_written()
  from pg_locks l join pg_trigger g on g.tgrelid = l.relation and g.tgname = 'pgquorum_wait'
  where l.pid = pg_backend_pid()
$$;

-- Like foresee, for one action of ALTER TABLE.
create or replace function pgquorum_ddl.foresee_action(of_table oid, action text) returns text
  language sql stable ${pinned} as $$
  select case
    when action ~* '^drop constraint ' then case when k.contype = 'p' then 'permit'
      when k.oid is not null or action !~* ' if exists ' then 'role' end
    when action ~* '^add constraint ' and k.oid is not null or action ~* '^validate ' and k.convalidated then null
    when action ~* '^add (constraint|primary|unique|check|foreign|exclude)\M' then
      case when pgquorum_ddl.names_column(of_table, action) then 'permit' else 'role' end
    when action ~* '^add ' then case when a.attnum is not null then null
      when action ~* 'default \(?(\w+\(\)|current_)|^add (?!column \S*serial )\S+ .*serial\M| as identity'
        or action ~* 'not null' and action !~* 'default|generated' then 'permit' else 'role' end
    when action ~* '^(rename to|validate|detach) ' then 'permit'
    when action ~* '^attach ' then case when pgquorum_ddl.has_default_partition(of_table) then 'permit' else 'role' end
    when action !~* '^(drop|alter|rename) ' then null
    when a.attnum is null then case when action !~* ' if exists ' then 'role' end
    when action ~* ' set not null' then case when not a.attnotnull then 'permit' end
    when action ~* ' drop not null' then case when a.attnotnull then 'role' end
    when action ~* ' drop default' then case when a.atthasdef then 'role' end
    when action ~* '^(drop|rename) | type (?!set |drop )' then 'permit'
    else 'role' end
  from parse_ident(
    substring(action from '(?i)^\w+ (?:column |constraint )?(?:if (?:not )?exists )?(${word})')) w (parts)
  left join pg_attribute a on a.attrelid = of_table and a.attname = w.parts[1]::name
  left join pg_constraint k on k.conrelid = of_table and k.conname = w.parts[1]::name
$$;

-- Guesses whether the statements of a text need the role, the permit too, or nothing (null).
create or replace function pgquorum_ddl.foresee(sent text) returns text language plpgsql stable ${pinned} as $$
declare
  statement record;
  target record;
  temporary text[] := '{}';
  named text;
  need text;
  most text;
  copies boolean := sent ~* '\minsert\s[^;]*\mselect\M[^;]*\mfrom\M.*\mdrop\s+table\M';
begin
  for statement in
    select lower(m[1]) as verb, lower(m[2]) as manner, lower(m[3]) as kind, m[4] is not null as is_concurrent,
      m[5] is not null as is_optional, m[6] as name, m[7] as rest
    from pgquorum_ddl.statements_of(sent) t (sql), regexp_replace(t.sql, '\s+', ' ', 'g') s (sql),
      regexp_match(s.sql, '^ ?(create|alter|drop) (?:or replace )?(?:(unique|unlogged|materialized|temp\w*) )?'
        '(table|index|view|sequence|type|domain|function|procedure|trigger|policy|schema|extension) (concurrently )?'
        '(if (?:not )?exists )?(?:only )?(${qualified}) ?(.*)', 'i') m
    where m is not null
  loop
    named := statement.name;
    if statement.manner like 'temp%' then temporary := temporary || named; end if;
    if statement.kind in ('schema', 'extension') then
      named := (parse_ident(named))[1];
      if (case statement.verb || ' ' || statement.kind
        when 'create extension' then not exists (select from pg_extension e where e.extname = named::name)
        when 'create schema' then named <> 'authorization' and to_regnamespace(quote_ident(named)) is null
        when 'drop schema' then to_regnamespace(quote_ident(named)) is not null
          and named in (select s.name from pgquorum_ddl.replicated_schema s) end) then most := 'role'; end if;
      continue;
    elsif (statement.verb, statement.kind) = ('create', 'index') then
      named := substring(named || ' ' || statement.rest from '(?i)\mon (?:only )?(${qualified})');
      target := pgquorum_ddl.look_up('table', named, false);
      continue when exists (select from pg_index i join pg_class r on r.oid = i.indexrelid
        where i.indrelid = target.id and r.relname = (parse_ident(statement.name))[1]::name);
      need := case when statement.manner = 'unique' and not statement.is_concurrent
        and pgquorum_ddl.names_column(target.id, statement.rest) then 'permit' else 'role' end;
    elsif statement.kind in ('trigger', 'policy') then
      named := substring(statement.rest from '(?i)\mon (${qualified})');
      target := pgquorum_ddl.look_up('table', named, false);
      need := case when not statement.is_optional then 'role' end;
    elsif statement.verb = 'create' and statement.rest ~* '^partition of ' then
      continue when (pgquorum_ddl.look_up('table', named, true)).id is not null;
      named := substring(statement.rest from '(?i)^partition of (${qualified})');
      target := pgquorum_ddl.look_up('table', named, false);
      need := case when pgquorum_ddl.has_default_partition(target.id) then 'permit' else 'role' end;
    else
      target := pgquorum_ddl.look_up(statement.kind, named, statement.verb = 'create');
      need := case
        when statement.verb = 'create' then case when target.id is null then 'role' end
        -- Another node may have just created it.
        when target.id is null then case when not statement.is_optional then 'role' end
        when statement.verb = 'drop' then case when (select r.relispartition from pg_class r where r.oid = target.id)
          or copies then 'permit' else 'role' end
        -- "permit" sorts before "role".
        when statement.kind = 'table' then (select min(pgquorum_ddl.foresee_action(target.id, a))
          from regexp_split_to_table(statement.rest, ', ?(?=(add|drop|alter|validate) )', 'i') a)
        when statement.rest !~* ' if not exists ' then 'role' end;
    end if;
    continue when need is null or named = any (temporary)
      or not exists (select from pgquorum_ddl.replicated_schema s where s.name = target.schema);
    -- Rows that arrive after the copy would be dropped unseen. So the statement locks the table before it asks.
    if most is null and (statement.verb = 'drop' or statement.rest ~* '(^|, ?)drop (?!constraint )')
      and pgquorum_ddl.may_have_copied(target.id) then return null; end if;
    most := 'role';
    -- If the transaction has locked the table already, nothing is gained by asking before the judgement.
    if need = 'permit' and exists (select from pg_trigger g where g.tgrelid = target.id and g.tgname = 'pgquorum_wait')
      and not exists (select from pg_locks l
        where l.pid = pg_backend_pid() and l.relation = target.id and l.mode = 'AccessExclusiveLock')
    then return need; end if;
  end loop;
  return most;
end
$$;

create or replace function pgquorum_ddl.ask_ahead(sent text) returns void language plpgsql ${pinned} as $$
declare
  seen text := md5(statement_timestamp() || sent);
  need text;
begin
  if (pgquorum_ddl.noted('caller') ->> 'role' = pgquorum_ddl.role_of('as_migration_role')) is not true then
    -- These statements commit on their way. A refusal at their end would leave an invalid index.
    if sent ~* '\mindex\s+concurrently\M' and pgquorum_ddl.foresee(sent) is not null then
      perform pgquorum_ddl.require_right();
    end if;
    return;
  end if;
  if current_setting('pgquorum_ddl.foreseen', true) = seen then return; end if;
  perform set_config('pgquorum_ddl.foreseen', seen, true), set_config('pgquorum_ddl.no_permit', '', true);
  need := pgquorum_ddl.foresee(sent);
  if need is null then return; end if;
  if not pgquorum_ddl.keep_role() then
    perform pgquorum_ddl.require_role();
    need := pgquorum_ddl.foresee(sent); -- other changes may have arrived with the role
  end if;
  if current_setting('transaction_isolation') not like 'read %' then return; end if;
  -- A transaction that has asked too late is probably being repeated, and would fail in the same way.
  if need = 'permit' or need = 'role' and sent !~* '\mconcurrently\M'
    and abs(extract(epoch from clock_timestamp()) - pg_sequence_last_value('pgquorum_ddl.asked_too_late')) < 600
  then
    begin
      perform pgquorum_ddl.ask_for_permit('select a.permit is not null from pgquorum_ddl.answer a');
      perform pgquorum_ddl.limit_lock_waits();
    exception when lock_not_available then
      -- The guess may be wrong. If it is right, the statement fails at its end with this message.
      perform set_config('pgquorum_ddl.no_permit', sqlerrm, true);
    end;
  end if;
end
$$;`;

export const askingSql = [objects, waiting, foreseeing].join('\n\n');
