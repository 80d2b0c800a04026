-- On the schema node: decides whether a statement is refused, or needs the permit.

create function pgquorum.is_joining() returns boolean
  language sql set search_path = pg_catalog, pg_temp as $$
  select not pg_try_advisory_xact_lock_shared(hashtextextended('pgquorum joining', 0))
    or exists (select from pgquorum.topology_node n where n.state = 'joining')
$$;
comment on function pgquorum.is_joining() is
  'If false, no node begins to join in this transaction (libs/core/src/membership/joining/schema-pause.pg.ts).';

create function pgquorum.check_statement(event jsonb, made jsonb) returns void
  language plpgsql set search_path = pg_catalog, pg_temp as $$
declare
  tag text := event ->> 'tag';
begin
  if pgquorum.is_joining() then
    raise exception 'schema changes are replicated, and a node is joining' using errcode = 'PQ063',
      hint = 'Try again when it has joined, or remove it: pgquorum status shows it.';
  end if;
  if event ->> 'context' <> '' and not starts_with(event ->> 'context', 'SQL statement "') then
    perform pgquorum.refuse_schema_change('Postgres does not tell the text of the statement',
      'Run it by itself, or in PL/pgSQL with lc_messages in English.');
  elsif tag like '% FOREIGN %' or tag = 'DROP OWNED' then
    perform pgquorum.refuse_schema_change(tag || ' depends on objects that each node has for itself',
      'Keep such objects in a schema that is not replicated.');
  elsif event -> 'objects' @> '[{"type": "extension", "names": ["vector"]}]' then
    perform pgquorum.refuse_schema_change('it drops the extension vector, which pgquorum needs',
      'Drop the tables instead.');
  elsif tag not in ('GRANT', 'REVOKE') and exists (
    select from jsonb_array_elements(event -> 'objects') o where o -> 'isNamed' = 'true'
      and o ->> 'schema' not in (select s.name from pgquorum_ddl.replicated_schema s)
      and made -> (o ->> 'schema') is null
  ) then
    perform pgquorum.refuse_schema_change('it also changes temporary objects, or a schema that is not replicated',
      'Use one statement for each schema, and do not move objects between them.');
  end if;
  if tag = 'ALTER DOMAIN' or tag = 'ALTER TYPE' and not exists (
    select from jsonb_array_elements(event -> 'objects') o join pg_type t on t.oid = (o ->> 'id')::oid
    where t.typtype = 'e' and concat(event ->> 'query', event ->> 'context') !~* '[[:<:]]rename[[:>:]]'
  ) then
    perform pgquorum.require_quiesced('it changes a type');
  end if;
end
$$;
comment on function pgquorum.check_statement(jsonb, jsonb) is 'The refusals that do not depend on a table.';

create function pgquorum.check_constants(statement text) returns void
  language plpgsql set search_path = pg_catalog, pg_temp set datestyle = 'ISO, YMD' as $$
declare
  word text := lower(substring(statement from '(?i)''[-+:.0-9[:space:]{[("]*(now|today|tomorrow|yesterday)[[:>:]]'));
begin
  if word is null then return; end if;
  -- The word may be part of a text, or of another statement. So look for its value in the newest definitions.
  perform pgquorum.refuse_schema_change(format('each node would store another value for %L', word),
    'In quotes, this word becomes a constant at once. Call the function now or current_date, or write the time itself.')
  from (
    select pg_get_expr(f.adbin, f.adrelid) from pg_attrdef f where age(f.xmin) <= 0
    union all select pg_get_constraintdef(k.oid) from pg_constraint k where age(k.xmin) <= 0
    union all select pg_get_indexdef(i.indexrelid) from pg_index i where age(i.xmin) <= 0
    union all select pg_get_ruledef(w.oid) from pg_rewrite w where age(w.xmin) <= 0
    union all select pg_get_triggerdef(g.oid) from pg_trigger g where age(g.xmin) <= 0
    union all select pg_get_expr(r.relpartbound, r.oid) from pg_class r where age(r.xmin) <= 0
    union all select t.typdefault from pg_type t where age(t.xmin) <= 0
    union all select concat(pg_get_expr(p.polqual, p.polrelid), pg_get_expr(p.polwithcheck, p.polrelid))
      from pg_policy p where age(p.xmin) <= 0
    union all select concat(pg_get_function_arguments(p.oid), pg_get_function_sqlbody(p.oid))
      from pg_proc p where age(p.xmin) <= 0
  ) d (definition), unnest(array[current_date - 1, current_date, current_date + 1]::text[] || localtime::text) v (value)
  where strpos(d.definition, v.value) > 0 and strpos(statement, v.value) = 0;
end
$$;
comment on function pgquorum.check_constants(text) is
  'Refuses a definition in which Postgres has replaced a word such as ''now'' by the time of this transaction.';

create function pgquorum.check_dependents(event jsonb) returns void
  language plpgsql set search_path = pg_catalog, pg_temp as $$
declare
  -- The changed types, and the row types of changed tables, that something else is made of.
  changed oid[] := array(
    select t.oid from jsonb_array_elements(event -> 'objects') o join pg_type t on t.oid in (
      (o ->> 'id')::oid, (select r.reltype from pg_class r where r.oid = (o ->> 'id')::oid))
    where event ->> 'tag' in ('ALTER TYPE', 'ALTER DOMAIN', 'ALTER TABLE') and t.typtype in ('c', 'd')
      and exists (select from pg_depend d where d.refclassid = 'pg_type'::regclass and d.refobjid in (t.oid, t.typarray)
        and d.deptype = 'n'));
  one record;
begin
  for one in select c.relation, a.attname, a.atttypid::regtype as type
    from pgquorum.collection c join pg_attribute a on a.attrelid = c.relation and a.atttypid >= 16384
    where changed <> '{}' and exists (select from pgquorum.types_inside(a.atttypid) i where i.type = any (changed))
  loop
    perform pgquorum.refuse_schema_change(
      format('column %I of %s then has a type that Postgres cannot send or receive reliably', one.attname,
        one.relation), 'Use text.') where pgquorum.is_unreadable(one.type);
    perform pgquorum.require_quiesced(format('it may change the type of a column of %s', one.relation));
    continue when not exists (select from pg_constraint k where k.contypid = any (changed) and not k.convalidated);
    -- Every update sends the whole row, and the other nodes check each value that they receive.
    begin
      execute format('select count(%I::text::%s) from %s', one.attname, one.type, one.relation);
    exception when check_violation then
      perform pgquorum.refuse_schema_change(
        format('values in column %I of %s violate the constraint, so no node could receive them', one.attname,
          one.relation), 'Correct these rows first.');
    end;
  end loop;
  if event ->> 'tag' = 'DROP INDEX' then
    perform pgquorum.refuse_schema_change(format('table %s %s', c.relation, w.reason), 'Change the table first.')
      from pgquorum.collection c join pg_class r on r.oid = c.relation and r.relreplident = 'i',
        pgquorum.why_unfit_identity(r.oid) w (reason)
      where w.reason is not null
        and c.table_schema in (select o ->> 'schema' from jsonb_array_elements(event -> 'objects') o);
  end if;
end
$$;
comment on function pgquorum.check_dependents(jsonb) is
  'Refuses a statement that harms a collection without naming its table.';

create function pgquorum.why_quiesce(of_table oid, event jsonb) returns text
  language plpgsql set search_path = pg_catalog, pg_temp as $$
declare
  before jsonb := event -> 'before' -> of_table::text;
  after jsonb := pgquorum_ddl.outline(of_table);
  is_altered boolean := event ->> 'tag' = 'ALTER TABLE' or before is not null;
begin
  if pgquorum.is_just_made(of_table, 0) then return null; end if;
  if is_altered and before is null or before -> 'name' <> after -> 'name' then
    return format('renames table %s', of_table::regclass);
  end if;
  if event -> 'rewritten' = 'true' then return format('retypes a column of %s', of_table::regclass); end if;
  return (select min(found.reason) || ' of ' || of_table::regclass from (
    select format('drops column %I', o #>> '{names,2}') from jsonb_array_elements(event -> 'objects') o
    where o ? 'names' and o ->> 'type' = 'table column' and (o ->> 'id')::oid = of_table
      and not pgquorum.is_just_made(of_table, (o ->> 'part')::integer)
    union all
    select case
      when b is null and pgquorum.has_made_values(of_table, a.attnum) then 'computes a value for each row in column '
      when a.attnotnull and (b -> 'notNull' = 'false' or b is null and not a.atthasdef) then 'constrains column '
      when pgquorum.is_just_made(of_table, a.attnum) and b -> 'type' = c.value -> 'type' then null
      when b -> 'name' <> c.value -> 'name' then 'renames a column to '
      when b -> 'type' <> c.value -> 'type' then 'retypes column '
    end || quote_ident(a.attname)
    from jsonb_each(after -> 'columns') c join pg_attribute a on a.attrelid = of_table and a.attnum = c.key::smallint,
      lateral (select before -> 'columns' -> c.key) was (b)
    where is_altered
    union all
    -- A row that was written without a new column gets null there, or the value that all rows here got.
    select format('adds the constraint %I', k.name) from (
      select k.conname, k.contype, k.conkey from pg_constraint k
      where is_altered and k.conrelid = of_table and k.contype in ('p', 'u', 'x', 'c', 'f')
        and before -> 'constraints' -> k.oid::text is distinct from to_jsonb(k.convalidated)
        and (k.contype = 'u' and before -> 'indexes' ? k.conindid::text) is not true
      union all
      select r.relname, 'u', i.indkey::smallint[] from jsonb_array_elements(event -> 'objects') o
      join pg_index i on i.indexrelid = (o ->> 'id')::oid join pg_class r on r.oid = i.indexrelid
      where event ->> 'tag' = 'CREATE INDEX' and i.indrelid = of_table and i.indisunique
    ) k (name, kind, columns) where (
      select case k.kind when 'c' then bool_and(pgquorum.is_just_made(of_table, a.attnum))
        else bool_or(pgquorum.is_just_made(of_table, a.attnum) and not a.atthasmissing and a.attgenerated = '') end
      from pg_attribute a where a.attrelid = of_table and a.attnum = any (k.columns)) is not true
  ) found (reason));
end
$$;
comment on function pgquorum.why_quiesce(oid, jsonb) is
  'Why a row that another node has written before this change might not fit the table after it. Null if the change'
  ' only adds.';

create function pgquorum.check_foreign_keys(of_table oid, before jsonb) returns void
  language plpgsql set search_path = pg_catalog, pg_temp as $$
declare
  is_retyped boolean := exists (select from jsonb_each(pgquorum_ddl.outline(of_table) -> 'columns') c
    where c.value -> 'type' <> before -> 'columns' -> c.key -> 'type');
  one record;
begin
  for one in select k.conname, k.conrelid::regclass as child, k.confrelid::regclass as parent from pg_constraint k
    where k.contype = 'f' and k.convalidated and k.conparentid = 0
      and (k.conrelid = of_table and before -> 'constraints' -> k.oid::text is distinct from 'true'
        or k.confrelid = of_table and is_retyped and age(k.xmin) <= 0)
      and pgquorum.is_replicated(k.conrelid) and not pgquorum.is_replicated(k.confrelid)
  loop
    continue when not pgquorum.has_rows(one.child) or not pgquorum.has_rows(one.parent);
    perform pgquorum.refuse_schema_change(
      format('the other nodes would check foreign key %I without the rows of %s, which are not replicated',
        one.conname, one.parent),
      format('Give %s a primary key first, or leave the foreign key NOT VALID.', one.parent));
  end loop;
end
$$;
comment on function pgquorum.check_foreign_keys(oid, jsonb) is
  'Refuses a statement that has checked replicated rows against those of a local table.';

create function pgquorum.checks_rows(of_table oid, event jsonb) returns boolean
  language sql stable set search_path = pg_catalog, pg_temp as $$
  select event -> 'rewritten' = 'true' or exists (
    select from pg_attribute a, lateral (select t.before -> 'columns' -> a.attnum::text) was (b)
    where t.before is not null and a.attrelid = of_table and a.attnum > 0 and a.attnotnull
      and (b -> 'notNull' = 'false' or b is null and not a.atthasdef and a.attidentity = '')
    union all select from pg_constraint k
    where t.before is not null and k.conrelid = of_table and k.contype in ('u', 'x', 'c', 'f') and k.convalidated
      and t.before -> 'constraints' -> k.oid::text is distinct from 'true'
    union all select from jsonb_array_elements(event -> 'objects') o join pg_index i on i.indexrelid = (o ->> 'id')::oid
    where event ->> 'tag' = 'CREATE INDEX' and i.indrelid = of_table and i.indisunique
  ) from (select event -> 'before' -> of_table::text) t (before)
$$;
comment on function pgquorum.checks_rows(oid, jsonb) is
  'Whether a statement has checked or converted the rows of a table, so that it could fail for other rows.';

create function pgquorum.check_local_rows(of_table regclass) returns void
  language plpgsql set search_path = pg_catalog, pg_temp as $$
begin
  perform pgquorum.ask_for_local_rows(of_table);
  -- With --merge, the operator has said what becomes of these rows.
  perform pgquorum.refuse_schema_change(
    format('it checks the rows of the local table %s, and might fail for those on %s', of_table,
      array_to_string(k.filled_on, ', ')),
    format('Empty the table there, or first replicate it: pgquorum attach %s --fix', of_table))
  from pgquorum.keyless_table k join pgquorum.quiesce q on q.id = k.permit and q.merge is null
  where k.relation = of_table and k.filled_on is not null;
end
$$;
comment on function pgquorum.check_local_rows(regclass) is
  'Refuses a statement that checks the rows of a local table, if another node has rows of its own in it.';

create function pgquorum.check_reruns(of_table regclass, is_new boolean) returns void
  language plpgsql set search_path = pg_catalog, pg_temp as $$
declare
  one record;
begin
  perform pgquorum.refuse_schema_change(
    format('trigger %I would run again on each node, and could change the rows of %s there', g.tgname, of_table),
    'Write ENABLE TRIGGER, so that it runs only where a row is written. Or make it an AFTER trigger.')
  from pg_trigger g
  -- The bits say: for each row, before, insert or update.
  where g.tgrelid = of_table and g.tgenabled in ('A', 'R') and g.tgtype & 3 = 3 and g.tgtype & 20 <> 0
    and (is_new or age(g.xmin) <= 0 and g.tgparentid = 0) and g.tgname !~ '^[!~]?pgquorum';
  for one in
    select k.conname, concat(pg_get_constraintdef(k.oid), ' ', f.code)
      ~* '[[:<:]](current_setting|current_user|current_role|session_user)[[:>:]]' as reads_session
    from pg_constraint k, lateral (
      select count(*), string_agg(concat(p.prosrc, pg_get_function_sqlbody(p.oid)), ' ')
      from regexp_matches(k.conbin::text, ':(?:op)?funcid ([0-9]+)', 'g') m (id)
      join pg_proc p on p.oid = m.id[1]::oid and p.provolatile <> 'i') f (count, code)
    where k.conrelid = of_table and k.contype = 'c' and (is_new or age(k.xmin) <= 0 and k.conislocal)
      and (f.count > 0 or k.conbin::text ~ 'SQLVALUEFUNCTION')
  loop
    perform pgquorum.refuse_schema_change(
      format('constraint %I of %s reads the session, which the other nodes lack', one.conname, of_table),
      'Check that in a trigger or a policy. They run only where a row is written.') where one.reads_session;
    raise warning 'constraint % of % is not immutable, and each node checks it again, later and in its own time zone',
      quote_ident(one.conname), of_table
      using hint = 'A row that fails there becomes a dead letter. If that can happen, check it in a trigger instead.';
  end loop;
end
$$;
comment on function pgquorum.check_reruns(regclass, boolean) is
  'Judges the new triggers and constraints of a collection that also run for replicated rows. is_new: all of them.';

revoke execute on function pgquorum.is_joining, pgquorum.check_dependents, pgquorum.check_foreign_keys,
  pgquorum.check_local_rows, pgquorum.check_reruns from public;
