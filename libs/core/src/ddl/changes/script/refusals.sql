-- Refuses statements for what only the caller's session shows: its temporary objects, and the text that it has sent.
-- migrations/000020_schema_checks.sql has most other refusals.

create or replace function pgquorum_ddl.refuse(what text, way_out text) returns void
  language plpgsql :PINNED as $$
begin
  raise exception 'pgquorum cannot replicate this schema change: %', what using errcode = 'PQ065', hint = way_out;
end
$$;

-- The statements of a text, without their comments and strings.
create or replace function pgquorum_ddl.statements_of(sent text) returns setof text
  language sql immutable :PINNED as $$
  -- The first group is a quoted name, which may look like a comment or a string.
  select string_to_table(regexp_replace(sent,
    '("[^"]*")|--[^\n]*|/\*(?:[^*]|\*+[^*/])*\*+/|''[^'']*''|\m[eE]''(?:[^''\\]|\\.|'''')*''|'
    '\$\w*\$(?:[^$]|\$[^[:alpha:]_$])*\$\w*\$', '\1', 'g'), ';')
$$;

-- The other nodes lack the temporary objects. The catalog shows which objects depend on one. But it keeps no trace of
-- "like", of "%type", of the expression after "using", or of the objects of a "grant". So this also reads the text.
create or replace function pgquorum_ddl.refuse_temporary(tag text, sent text)
  returns void language plpgsql :PINNED as $$
declare
  used text;
begin
  if pg_my_temp_schema() = 0 then return; end if;
  with recursive temporary (catalog, id) as (
    select d.classid, d.objid from pg_depend d
    where d.refclassid = 'pg_namespace'::regclass and d.refobjid = pg_my_temp_schema()
    union select d.classid, d.objid from temporary t
    join pg_depend d on d.refclassid = t.catalog and d.refobjid = t.id and d.deptype = 'i'
  ) select pg_describe_object(t.catalog, t.id, 0) into used
  from temporary t join pg_depend d on d.refclassid = t.catalog and d.refobjid = t.id and d.deptype in ('n', 'a'),
    pg_identify_object(d.classid, d.objid, 0) o, pg_identify_object_as_address(d.classid, d.objid, 0) a
  where coalesce(o.schema, quote_ident(pgquorum_ddl.schema_of(o.type, a.object_names, a.object_args)))
    in (select quote_ident(r.name) from pgquorum_ddl.replicated_schema r);
  if used is null and tag in ('CREATE TABLE', 'ALTER TABLE') then
    select 'object ' || u.name[1] into used from pgquorum_ddl.statements_of(sent) s (sql),
      regexp_match(s.sql, '^\s*(create|alter)\s+(?:unlogged\s+)?table\s+(?:if\s+(?:not\s+)?exists\s+)?(?:only\s+)?'
        '(:QUALIFIED_NAME)(.*)', 'i') m,
      regexp_matches(m[3], '(?:[(,]\s*like\s+|\m(?=pg_temp\.))(:QUALIFIED_NAME)', 'gi') u (name)
    where (pgquorum_ddl.look_up('table', m[2], lower(m[1]) = 'create')).schema
        in (select r.name from pgquorum_ddl.replicated_schema r)
      and starts_with((pgquorum_ddl.look_up('table', u.name[1], false)).schema, 'pg_temp');
  elsif used is null and tag in ('CREATE FUNCTION', 'CREATE PROCEDURE', 'GRANT', 'REVOKE') then
    select 'object ' || u.name[1] into used from pgquorum_ddl.statements_of(sent) s (sql),
      regexp_matches(
        case when tag like 'CREATE %' then s.sql else substring(s.sql from '(?i)\mon\M(.*)\m(?:to|from)\M') end,
        '(:QUALIFIED_NAME)' || case when tag like 'CREATE %' then '\.:NAME%type' else '' end, 'gi') u (name)
    where s.sql ~* ('^\s*' || split_part(tag, ' ', 1))
      and starts_with((pgquorum_ddl.look_up('table', u.name[1], false)).schema, 'pg_temp');
  end if;
  if used is not null then
    perform pgquorum_ddl.refuse('it uses the temporary ' || used,
      'The other nodes lack it. Use an ordinary object, and drop it afterwards.');
  end if;
end
$$;

-- Postgres keeps only the value of a bound, so this reads the text.
create or replace function pgquorum_ddl.refuse_computed_bounds(tag text, sent text)
  returns void language plpgsql :PINNED as $$
begin
  if tag not in ('CREATE TABLE', 'ALTER TABLE') or sent !~* '\mfor\s+values\M' then return; end if;
  perform pgquorum_ddl.refuse(format('each node would compute its own bound of a partition from %s', w.part[1]),
    'Write the bound as a constant. In PL/pgSQL, put it into the statement with format().')
  from pgquorum_ddl.statements_of(sent) s (sql), regexp_matches(
    regexp_replace(substring(lower(s.sql) from '\mfor\s+values\M(.*)'), '\mpartition\s+by\M.*', ''),
    '(\w+)\s*(\()?', 'g') w (part)
  where w.part[1] ~ '^(current_\w+|localtime(stamp)?|(session_)?user)$' or w.part[2] is not null and exists (
    -- The built-in stable functions with arguments depend only on settings that the other nodes get.
    select from pg_proc f where f.proname = w.part[1]::name
      and (f.provolatile = 'v' or f.provolatile = 's' and (f.oid >= 16384 or f.pronargs = 0)));
end
$$;

-- A statement on the parent also changes the rows of its children, and its triggers cannot tell them apart.
create or replace function pgquorum_ddl.refuse_children(objects jsonb) returns void
  language plpgsql :PINNED as $$
begin
  perform pgquorum_ddl.refuse(
    format('table %s would inherit from the replicated table %s', r.oid::regclass, i.inhparent::regclass),
    'Use CREATE TABLE ... (LIKE ...) for the same columns, or a partitioned table.')
  from jsonb_array_elements(objects) o join pg_class r on r.oid = (o ->> 'id')::oid and not r.relispartition
  join pg_inherits i on i.inhrelid = r.oid join pg_trigger g on g.tgrelid = i.inhparent and g.tgname = 'pgquorum_insert'
  where o ->> 'catalog' = 'pg_class';
end
$$;

-- The other nodes get only a few settings of the session, such as the search path.
create or replace function pgquorum_ddl.refuse_current_settings(tag text, sent text)
  returns void language plpgsql :PINNED as $$
begin
  if tag !~ '^(CREATE|ALTER) (FUNCTION|PROCEDURE|ROUTINE)$' or sent !~* '\mcurrent\M' then return; end if;
  perform pgquorum_ddl.refuse(format('each node would take its own value of %s', m.name[1]),
    'Write the value instead of FROM CURRENT.')
  from pgquorum_ddl.statements_of(sent) s (sql),
    regexp_matches(s.sql, '\mset\s+"?([\w.]+)"?\s+from\s+current\M', 'gi') m (name)
  where lower(m.name[1]) <> 'search_path';
end
$$;

-- A default or the query of a materialized view may call a function that writes to a collection. Those writes are
-- replicated, and the other nodes would make them a second time. Returns a number that each such write raises. It is
-- null if another event trigger may write as well, because that one does not run on the other nodes.
create or replace function pgquorum_ddl.count_writes(tag text) returns jsonb
  language plpgsql :PINNED as $$
begin
  if tag not in ('ALTER TABLE', 'CREATE MATERIALIZED VIEW')
    or exists (select from pg_event_trigger t where t.evtname !~ '^pgquorum_' and t.evtenabled <> 'D')
  then return null; end if;
  return (select to_jsonb(sum(pg_stat_get_xact_tuples_inserted(r.oid) + pg_stat_get_xact_tuples_updated(r.oid)))
    from pg_class r where r.relnamespace = 'pgquorum'::regnamespace and r.relkind = 'r' and r.relname ~ '^version_');
end
$$;
