-- A statement is judged at its end, and asks then for what it still lacks. But by then it holds locks, which may block
-- the changes that it waits for. So foresee guesses at its start from the text. A wrong guess costs time or a retry,
-- and never lets a statement pass.

-- Finds an object as the caller would.
-- If there is none, returns only the schema in which it would be created.
create or replace function pgquorum_ddl.look_up(
  kind text, written text, is_created boolean, out id oid, out schema text
) language sql stable :PINNED as $$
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
  language sql stable :PINNED as $$
  select exists (select from regexp_matches(substring(definition from '\([^)]*'), ':NAME', 'g') w (found)
    join pg_attribute a on a.attrelid = of_table and a.attname = (parse_ident(w.found[1]))[1]::name)
$$;

create or replace function pgquorum_ddl.has_default_partition(of_table oid) returns boolean
  language sql stable :PINNED as $$
  select exists (select from pg_partitioned_table p where p.partrelid = of_table and p.partdefid <> 0)
$$;

-- Whether this transaction may have put rows into a table of the application, also a temporary or a keyless one.
create or replace function pgquorum_ddl.has_written() returns boolean language sql stable :PINNED as $$
  select exists (select from pg_locks l join pg_class r on r.oid = l.relation and r.relkind in ('r', 'p')
    join pg_namespace n on n.oid = r.relnamespace and n.nspname not in ('pg_catalog', 'pgquorum', 'pgquorum_ddl')
    where l.pid = pg_backend_pid()
      and (l.mode = 'RowExclusiveLock' or l.mode = 'AccessExclusiveLock' and r.relpersistence = 't'))
$$;

-- Whether this transaction has used the replicated table, and has written to any table.
create or replace function pgquorum_ddl.may_have_copied(of_table oid) returns boolean
  language sql stable :PINNED as $$
  select bool_or(l.relation = of_table) and pgquorum_ddl.has_written()
  from pg_locks l join pg_trigger g on g.tgrelid = l.relation and g.tgname = 'pgquorum_wait'
  where l.pid = pg_backend_pid()
$$;

-- Like foresee, for one action of ALTER TABLE.
create or replace function pgquorum_ddl.foresee_action(of_table oid, action text) returns text
  language sql stable :PINNED as $$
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
    substring(action from '(?i)^\w+ (?:column |constraint )?(?:if (?:not )?exists )?(:NAME)')) w (parts)
  left join pg_attribute a on a.attrelid = of_table and a.attname = w.parts[1]::name
  left join pg_constraint k on k.conrelid = of_table and k.conname = w.parts[1]::name
$$;

-- Guesses what the statements of a text need: the schema node ("role"), the permit too ("permit"), or nothing (null).
create or replace function pgquorum_ddl.foresee(sent text) returns text language plpgsql stable :PINNED as $$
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
        '(if (?:not )?exists )?(?:only )?(:QUALIFIED_NAME) ?(.*)', 'i') m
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
      named := substring(named || ' ' || statement.rest from '(?i)\mon (?:only )?(:QUALIFIED_NAME)');
      target := pgquorum_ddl.look_up('table', named, false);
      continue when exists (select from pg_index i join pg_class r on r.oid = i.indexrelid
        where i.indrelid = target.id and r.relname = (parse_ident(statement.name))[1]::name);
      need := case when statement.manner = 'unique' and not statement.is_concurrent
        and pgquorum_ddl.names_column(target.id, statement.rest) then 'permit' else 'role' end;
    elsif statement.kind in ('trigger', 'policy') then
      named := substring(statement.rest from '(?i)\mon (:QUALIFIED_NAME)');
      target := pgquorum_ddl.look_up('table', named, false);
      need := case when not statement.is_optional then 'role' end;
    elsif statement.verb = 'create' and statement.rest ~* '^partition of ' then
      continue when (pgquorum_ddl.look_up('table', named, true)).id is not null;
      named := substring(statement.rest from '(?i)^partition of (:QUALIFIED_NAME)');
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

create or replace function pgquorum_ddl.ask_ahead(sent text) returns void language plpgsql :PINNED as $$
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
    need := pgquorum_ddl.foresee(sent); -- changes of the previous schema node may have arrived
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
$$;
