-- What the event triggers read from the catalog and from the session.

-- What a table is like, as far as it decides whether a change only adds.
create or replace function pgquorum_ddl.outline(of_table oid) returns jsonb language sql stable :PINNED as $$
  select jsonb_build_object('name', r.relname, 'schema', r.relnamespace,
    'columns', (select coalesce(jsonb_object_agg(a.attnum, jsonb_build_object('name', a.attname,
        'notNull', a.attnotnull, 'type', array[a.atttypid::bigint, a.atttypmod, a.attcollation::bigint])), '{}')
      from pg_attribute a where a.attrelid = r.oid and a.attnum > 0 and not a.attisdropped),
    'constraints', (select jsonb_object_agg(k.oid, k.convalidated) from pg_constraint k where k.conrelid = r.oid),
    'indexes', (select jsonb_agg(i.indexrelid) from pg_index i where i.indrelid = r.oid),
    'isLogged', r.relpersistence = 'p',
    'hasKey', exists (select from pg_constraint k where k.conrelid = r.oid and k.contype = 'p'))
  from pg_class r where r.oid = of_table
$$;

-- The catalog does not say what a GRANT has changed.
create or replace function pgquorum_ddl.privileges() returns text language sql stable :PINNED as $$
  select md5(string_agg(p.acl, ' ' order by p.acl))
  from pgquorum_ddl.replicated_schema s join pg_namespace n on n.nspname = s.name::name, lateral (
    select n.oid || n.nspacl::text
    union all select r.oid || r.relacl::text from pg_class r where r.relnamespace = n.oid
    union all select r.oid || ' ' || a.attnum || a.attacl::text from pg_class r
      join pg_attribute a on a.attrelid = r.oid where r.relnamespace = n.oid and a.attacl is not null
    union all select f.oid || f.proacl::text from pg_proc f where f.pronamespace = n.oid
    union all select t.oid || t.typacl::text from pg_type t where t.typnamespace = n.oid
  ) p (acl)
$$;

create or replace function pgquorum_ddl.present_schemas() returns jsonb language sql stable :PINNED as $$
  select jsonb_object_agg(s.name, to_regnamespace(quote_ident(s.name))::oid) from pgquorum_ddl.replicated_schema s
$$;

create or replace function pgquorum_ddl.temporary_objects() returns text language sql stable :PINNED as $$
  select string_agg(o.name, ' ' order by o.name)
  from pg_depend d, pg_describe_object(d.classid, d.objid, 0) o (name)
  where d.refclassid = 'pg_namespace'::regclass and d.refobjid = pg_my_temp_schema()
$$;

-- If this is the same before and after a statement, it has changed nothing. Applications run such statements at each
-- start, on any node. Postgres itself reports nothing for most others, such as CREATE TABLE IF NOT EXISTS.
create or replace function pgquorum_ddl.stamp(tag text) returns jsonb language sql :PINNED as $$
  select case when tag in ('ALTER TABLE', 'ALTER TYPE') and current_setting('track_counts')::boolean then (
    select to_jsonb(sum(pg_stat_get_xact_tuples_inserted(r) + pg_stat_get_xact_tuples_updated(r)
      + pg_stat_get_xact_tuples_deleted(r)))
    from (select c.oid from pg_class c where c.oid < 16384 and c.relkind = 'r') catalog (r))
  when tag in ('CREATE FUNCTION', 'CREATE PROCEDURE') then (
    select to_jsonb(md5(string_agg(f::text, '' order by f.oid)))
    from pgquorum_ddl.replicated_schema s join pg_namespace n on n.nspname = s.name::name
    join pg_proc f on f.pronamespace = n.oid) end
$$;

create or replace function pgquorum_ddl.noted(what text) returns jsonb language sql stable :PINNED as $$
  select nullif(current_setting('pgquorum_ddl.' || what, true), '')::jsonb
$$;

-- Postgres does not mark the DROP statements of an extension's script. So this calls a function that only such a script
-- may call, and reads the answer from its error.
create or replace function pgquorum_ddl.is_in_extension_script() returns boolean language plpgsql :PINNED as $$
begin
  perform pg_extension_config_dump(0::regclass, '');
exception when feature_not_supported then return false;
  when undefined_table then return true;
end
$$;

-- The schema of an object that has none itself. That of a cast is the schema of one of its types: a temporary one if
-- it has such a type, or else a replicated one.
create or replace function pgquorum_ddl.schema_of(kind text, names text[], arguments text[]) returns text
  language sql stable :PINNED as $$
  select case when kind in ('schema', 'trigger', 'policy', 'rule', 'default value') then names[1]
    when kind = 'cast' then (
      select n.parts[1] from unnest(names || arguments) t (name), parse_ident(t.name, false) n (parts)
      where cardinality(n.parts) = 2
      order by n.parts[1] !~ '^pg_temp', n.parts[1] not in (select s.name from pgquorum_ddl.replicated_schema s)
      limit 1)
  end
$$;

-- Any role can set these settings, so they count only for pgquorum's role, or for the owner of this script. Each node
-- runs the script of an extension by itself.
create or replace function pgquorum_ddl.is_watching() returns boolean language plpgsql stable :PINNED as $$
declare
  own name;
begin
  if not exists (select from pgquorum_ddl.replicated_schema) then return false; end if;
  own := pgquorum_ddl.role_of('as_pgquorum');
  return to_regnamespace('pgquorum') is not null
    and (pgquorum_ddl.noted('caller') ->> 'role' = current_user and pgquorum_ddl.noted('moving') = 'true') is not true
    and (session_user = own and (current_setting('pgquorum.own_session', true) = 'on'
      or current_setting('application_name') = 'pgquorum by hand')) is not true
    and (pgquorum_ddl.noted('caller') ->> 'role' = own and pgquorum_ddl.noted('following') = 'true') is not true
    and not pgquorum_ddl.is_in_extension_script();
end
$$;

create or replace function pgquorum_ddl.require_right() returns void language plpgsql :PINNED as $$
declare
  wanted name := pgquorum_ddl.role_of('as_migration_role');
begin
  if (pgquorum_ddl.noted('caller') ->> 'role' = wanted) is not true then
    raise exception 'schema changes are replicated: run them as the migration role, %', wanted using errcode = '42501',
      hint = 'The other nodes run them as that role. Log in with it, or use SET ROLE.';
  end if;
  perform pgquorum_ddl.require_role();
  -- This fails if the schema node has changed since the snapshot of the transaction was taken.
  perform from pgquorum_ddl.replicated_schema for share;
end
$$;

create or replace function pgquorum_ddl.count_statement(counter regclass, context text) returns integer
  language plpgsql :PINNED as $$
declare
  span constant bigint := 1 << 20;
  first bigint := (hashtextextended(extract(epoch from statement_timestamp()) || context, 0) & ((1::bigint << 42) - 1))
    * span;
  last bigint := 0;
begin
  begin
    last := currval(counter);
  exception when object_not_in_prerequisite_state then null;
  end;
  return setval(counter, case when last between first and first + span - 2 then last else first end + 1) - first;
end
$$;
