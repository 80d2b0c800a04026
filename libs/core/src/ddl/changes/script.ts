/**
 * The script that an administrator runs once on each node, so that schema changes can be replicated. Pure.
 *
 * An event trigger runs in the session of whoever changes the schema, and its functions belong to a superuser, or on a
 * managed server to its administrator. So the functions follow these rules:
 * - They read only the system catalog and the tables of this script. pgquorum's role could replace one of its own
 *   tables with a view that runs code.
 * - They never call a function of another role. Instead they refresh a materialized view that the other role owns.
 *   Postgres runs the query of such a view as its owner, refuses temporary tables, deferred triggers, cursors and `set
 *   role` there, and undoes all settings afterwards. We refuse other temporary objects. So the code of that role can
 *   leave nothing in the session that the caller would run later.
 * - They decide only who may change what, and where. migrations/000015_schema_changes.sql does the rest.
 */
import { quoteName, quoteText, quoteTextInBody } from '../../postgres/identifier.ts';
import { reachesSuperuserSql } from '../../postgres/expressions.ts';
import { sqlState, type Condition } from '../../postgres/sqlstate.ts';
import { applicationRightsSql, type ScriptRoles } from './application-rights.ts';
import { askingSql, pinned } from './asking.ts';
import { refusalsSql } from './refusals.ts';

const checks = ({ ownRole, migrationRole }: ScriptRoles): string =>
  `do ${quoteText(`declare
  wanted name;
begin
  if ${reachesSuperuserSql(quoteText(migrationRole))} then
    raise exception 'the migration role must not be a superuser, nor a member of one or of a role for server files';
  end if;
  -- Without a superuser, only a member of these roles can give them the views below, and refresh them.
  foreach wanted in array array[${quoteText(ownRole)}, ${quoteText(migrationRole)}] loop
    if not pg_has_role(wanted, 'usage') then execute format('grant %I to %I', wanted, current_user); end if;
  end loop;
  -- Before the check of its owner, so that nobody can create it in between.
  create schema if not exists pgquorum_ddl;
  if exists (select from pg_namespace n where n.nspname = 'pgquorum_ddl'
      and not pg_has_role(n.nspowner, current_user, 'member')) then
    raise exception 'the schema pgquorum_ddl belongs to another role: drop it, and run this script again';
  end if;
  if not pg_has_role(${quoteText(ownRole)}, ${quoteText(migrationRole)}, 'usage') then
    grant ${quoteName(migrationRole)} to ${quoteName(ownRole)};
  end if;
  -- A provider may refuse the grant, and give the right in another way. "pgquorum schema-changes on" tries it.
  begin
    if not has_parameter_privilege(${quoteText(ownRole)}, 'session_replication_role', 'set') then
      grant set on parameter session_replication_role to ${quoteName(ownRole)};
    end if;
  exception when insufficient_privilege then raise warning using message = sqlerrm;
  end;
end`)};`;

const tables = `comment on schema pgquorum_ddl is 'The event triggers by which pgquorum replicates schema changes.';

-- pgquorum copies this from the topology.
create table if not exists pgquorum_ddl.replicated_schema (
  name text collate "C" primary key,
  schema_node text collate "C",
  is_here boolean not null,
  revision integer not null
);

-- The next refresh of a view below runs this statement. No row outlives its statement.
create unlogged table if not exists pgquorum_ddl.pending (
  view text collate "C" primary key,
  settings jsonb not null,
  statement text not null
);

-- These count the statements of one query string. A session's currval outlasts a rollback, and a setting does not.
create sequence if not exists pgquorum_ddl.outer_count minvalue 0;
create sequence if not exists pgquorum_ddl.inner_count minvalue 0;`;

const sandbox = (
  roles: ScriptRoles,
): string => `create or replace function pgquorum_ddl.run_pending(of_view text)
  returns boolean language plpgsql ${pinned} as $$
declare
  next pgquorum_ddl.pending;
begin
  select * into next from pgquorum_ddl.pending p where p.view = of_view;
  if not found then return false; end if;
  -- REASSIGN OWNED, or a restore without owners, may have given a view to a superuser.
  if current_user not in (${quoteTextInBody(roles.ownRole)}, ${quoteTextInBody(roles.migrationRole)}) then
    raise exception 'view pgquorum_ddl.% has another owner now', of_view using errcode = '42501',
      hint = 'Run the output of "pgquorum schema-changes script" again.';
  end if;
  perform set_config(s.key, s.value, true) from jsonb_each_text(next.settings) s;
  execute next.statement;
  return true;
end
$$;

drop materialized view if exists pgquorum_ddl.as_pgquorum, pgquorum_ddl.as_migration_role;
create materialized view pgquorum_ddl.as_pgquorum as select pgquorum_ddl.run_pending('as_pgquorum') with no data;
create materialized view pgquorum_ddl.as_migration_role as
  select pgquorum_ddl.run_pending('as_migration_role') with no data;

create or replace function pgquorum_ddl.role_of(of_view text) returns name language sql stable ${pinned} as $$
  select pg_get_userbyid(r.relowner) from pg_class r
  where r.relname = of_view::name and r.relnamespace = 'pgquorum_ddl'::regnamespace
$$;`;

const helpers = `-- What a table is like, as far as it decides whether a change only adds.
create or replace function pgquorum_ddl.outline(of_table oid) returns jsonb language sql stable ${pinned} as $$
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
create or replace function pgquorum_ddl.privileges() returns text language sql stable ${pinned} as $$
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

create or replace function pgquorum_ddl.present_schemas() returns jsonb language sql stable ${pinned} as $$
  select jsonb_object_agg(s.name, to_regnamespace(quote_ident(s.name))::oid) from pgquorum_ddl.replicated_schema s
$$;

create or replace function pgquorum_ddl.temporary_objects() returns text language sql stable ${pinned} as $$
  select string_agg(o.name, ' ' order by o.name)
  from pg_depend d, pg_describe_object(d.classid, d.objid, 0) o (name)
  where d.refclassid = 'pg_namespace'::regclass and d.refobjid = pg_my_temp_schema()
$$;

-- If this is the same before and after a statement, it has changed nothing. Applications run such statements at each
-- start, on any node. Postgres itself reports nothing for most others, such as CREATE TABLE IF NOT EXISTS.
create or replace function pgquorum_ddl.stamp(tag text) returns jsonb language sql ${pinned} as $$
  select case when tag in ('ALTER TABLE', 'ALTER TYPE') and current_setting('track_counts')::boolean then (
    select to_jsonb(sum(pg_stat_get_xact_tuples_inserted(r) + pg_stat_get_xact_tuples_updated(r)
      + pg_stat_get_xact_tuples_deleted(r)))
    from (select c.oid from pg_class c where c.oid < 16384 and c.relkind = 'r') catalog (r))
  when tag in ('CREATE FUNCTION', 'CREATE PROCEDURE') then (
    select to_jsonb(md5(string_agg(f::text, '' order by f.oid)))
    from pgquorum_ddl.replicated_schema s join pg_namespace n on n.nspname = s.name::name
    join pg_proc f on f.pronamespace = n.oid) end
$$;

create or replace function pgquorum_ddl.noted(what text) returns jsonb language sql stable ${pinned} as $$
  select nullif(current_setting('pgquorum_ddl.' || what, true), '')::jsonb
$$;

-- Postgres does not mark the DROP statements of an extension's script. So this calls a function that only such a script
-- may call, and reads the answer from its error.
create or replace function pgquorum_ddl.is_in_extension_script() returns boolean language plpgsql ${pinned} as $$
begin
  perform pg_extension_config_dump(0::regclass, '');
exception when feature_not_supported then return false;
  when undefined_table then return true;
end
$$;

-- The schema of an object that has none itself. That of a cast is the schema of one of its types: a temporary one if
-- it has such a type, or else a replicated one.
create or replace function pgquorum_ddl.schema_of(kind text, names text[], arguments text[]) returns text
  language sql stable ${pinned} as $$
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
create or replace function pgquorum_ddl.is_watching() returns boolean language plpgsql stable ${pinned} as $$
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

create or replace function pgquorum_ddl.require_right() returns void language plpgsql ${pinned} as $$
declare
  wanted name := pgquorum_ddl.role_of('as_migration_role');
begin
  if (pgquorum_ddl.noted('caller') ->> 'role' = wanted) is not true then
    raise exception 'schema changes are replicated: run them as the migration role, %', wanted using errcode = '42501',
      hint = 'The other nodes run them as that role. Log in with it, or use SET ROLE.';
  end if;
  perform pgquorum_ddl.require_role();
  -- This fails if the role has left since the snapshot of the transaction was taken.
  perform from pgquorum_ddl.replicated_schema for share;
end
$$;

create or replace function pgquorum_ddl.count_statement(counter regclass, context text) returns integer
  language plpgsql ${pinned} as $$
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
$$;`;

/**
 * Records the role and the search path of the caller. Only a function without `security definer` and `set` sees these
 * values. So this function cannot set a safe search path: it qualifies every name, and uses no operator. Its triggers
 * run right before those of the other functions, whose names sort later, so nobody can forge what it records.
 */
const noteCaller = `create or replace function pgquorum_ddl.note_caller() returns event_trigger language plpgsql as $$
begin
  perform pg_catalog.set_config('pgquorum_ddl.caller', pg_catalog.json_build_object(
    'role', current_user, 'path', pg_catalog.current_schemas(false),
    'strings', pg_catalog.current_setting('standard_conforming_strings'))::pg_catalog.text, true);
end
$$;`;

const definer = `returns event_trigger language plpgsql security definer ${pinned}`;

const ownErrors: readonly Condition[] = [
  'schema_change_during_join',
  'schema_change_needs_quiesce',
  'schema_change_refused',
  'insufficient_privilege',
  'lock_not_available',
  'serialization_failure',
];

/**
 * Ends a function of an event trigger. It raises our own errors again, because their context would show the client a
 * page of our calls, with the whole event as an argument. Unexpected errors keep their context.
 */
const withoutContext = `exception when ${ownErrors.map((name) => `sqlstate '${sqlState(name)}'`).join(' or ')} then
  declare
    detail text;
    hint text;
  begin
    get stacked diagnostics detail = pg_exception_detail, hint = pg_exception_hint;
    if hint = '' then raise using errcode = sqlstate, message = sqlerrm; end if;
    if detail = '' then raise using errcode = sqlstate, message = sqlerrm, hint = hint; end if;
    raise using errcode = sqlstate, message = sqlerrm, hint = hint, detail = detail;
  end;
end`;

const beforeCommand = String.raw`create or replace function pgquorum_ddl.before_command()
  ${definer} as $$
declare
  context text;
  one pg_sequence;
  last bigint;
  sequences jsonb := '{}';
begin
  if not pgquorum_ddl.is_watching() or tg_tag = 'REFRESH MATERIALIZED VIEW' then return; end if;
  get diagnostics context = pg_context;
  perform pgquorum_ddl.ask_ahead(case when context like e'%\n%' then
    split_part(substring(context from '^[^\n]*\nSQL statement "(.*)'), e'"\nPL/pgSQL', 1) else current_query() end);
  context := lower(case when context like e'%\n%' then context else current_query() end);
  perform set_config('pgquorum_ddl.dropped', '', true), set_config('pgquorum_ddl.rewritten', '', true);
  perform set_config('pgquorum_ddl.stamp', coalesce(pgquorum_ddl.stamp(tg_tag)::text, ''), true);
  perform set_config('pgquorum_ddl.writes', coalesce(pgquorum_ddl.count_writes(tg_tag)::text, ''), true);
  -- Postgres does not say yet which table it is about.
  perform set_config('pgquorum_ddl.before', case
    when tg_tag in ('GRANT', 'REVOKE') then to_jsonb(pgquorum_ddl.privileges())
    when tg_tag = 'ALTER SCHEMA' then pgquorum_ddl.present_schemas()
    when tg_tag like 'ALTER %' then (
      select jsonb_object_agg(r.oid, pgquorum_ddl.outline(r.oid))
      from pgquorum_ddl.replicated_schema s join pg_namespace n on n.nspname = s.name::name
      join pg_class r on r.relnamespace = n.oid and r.relkind in ('r', 'p', 'v', 'm', 'S')
      where strpos(context, lower(r.relname::text collate "default")) > 0 or r.relispartition and strpos(context,
        (select lower(t.relname::text collate "default") from pg_class t where t.oid = pg_partition_root(r.oid))) > 0)
    end::text, true);
  -- RESTART erases where a sequence stood, and the statement need not name the sequence.
  if tg_tag in ('ALTER SEQUENCE', 'ALTER TABLE') and context ~ '\m(restart|increment|start|cycle|m..value)\M' then
    for one in select q.* from pgquorum_ddl.replicated_schema s join pg_namespace n on n.nspname = s.name::name
      join pg_class r on r.relnamespace = n.oid and pg_has_role(r.relowner, 'usage')
      join pg_sequence q on q.seqrelid = r.oid
    loop
      execute format('select last_value from %s', one.seqrelid::regclass) into last;
      sequences := sequences || jsonb_build_object(one.seqrelid, to_jsonb(one) || jsonb_build_object('last', last));
    end loop;
  end if;
  perform set_config('pgquorum_ddl.sequences', sequences::text, true);
  if tg_tag = 'ALTER TABLE' and context ~ 'detach\s+partition\s[^;]*\sconcurrently' and exists (
    select from pg_partitioned_table p where pgquorum_ddl.noted('before') ? p.partrelid::text
  ) then
    perform pgquorum_ddl.refuse('it commits before it is complete', 'Leave out CONCURRENTLY.');
  end if;
${withoutContext}
$$;`;

/**
 * REINDEX stays on its node. It must not make an index valid whose creation has failed, because no other node has that
 * index. Postgres fires event triggers for REINDEX from version 17 on.
 */
const beforeReindex = String.raw`create or replace function pgquorum_ddl.before_reindex()
  ${definer} as $$
declare
  context text;
  invalid regclass;
begin
  if tg_tag <> 'REINDEX' or not pgquorum_ddl.is_watching() then return; end if;
  get diagnostics context = pg_context;
  select r.oid into invalid from regexp_matches(case when context like e'%\n%' then context else current_query() end,
      'reindex\s*(?:\([^)]*\)\s*)?(\w+)\s*(concurrently\M\s*)?'
      '((?:"[^"]+"|\w+)(?:\.(?:"[^"]+"|\w+))?)?', 'gi') m (part),
    pg_index i join pg_class r on r.oid = i.indexrelid join pg_class t on t.oid = i.indrelid
    join pg_namespace n on n.oid = r.relnamespace join pgquorum_ddl.replicated_schema s on s.name::name = n.nspname
    -- With CONCURRENTLY, Postgres skips the invalid indexes that the statement does not name.
    where not i.indisvalid and r.relkind = 'i' and (m.part[2] is null or lower(m.part[1]) = 'index')
      and case lower(m.part[1]) when 'database' then true
        when 'schema' then parse_ident(m.part[3])::name[] = array[n.nspname]
        when 'table' then parse_ident(m.part[3])::name[] <@ array[n.nspname, t.relname]
        when 'index' then parse_ident(m.part[3])::name[] <@ array[n.nspname, r.relname] end;
  if found then
    perform pgquorum_ddl.refuse(format('it makes index %s valid only on this node', invalid),
      'If its creation has failed, drop the index and create it again.'
      ' If it was created on another node, pgquorum builds it here.');
  end if;
${withoutContext}
$$;`;

const duringCommand = `create or replace function pgquorum_ddl.call_pgquorum(statement text) returns void
  language plpgsql ${pinned} as $$
declare
  temporary text := pgquorum_ddl.temporary_objects();
begin
  if exists (select from pg_prepared_xacts) and exists (select from pg_locks l join pg_database d on d.oid = l.database
    where l.pid is null and l.relation = 'pgquorum_ddl.pending'::regclass and d.datname = current_database())
  then
    raise exception 'schema changes run one after the other, and a prepared transaction has one'
      using errcode = 'lock_not_available', hint = 'Commit it or roll it back first. pg_prepared_xacts lists it.';
  end if;
  -- This waits for the transaction of any other schema change.
  insert into pgquorum_ddl.pending values ('as_pgquorum', '{"pgquorum_ddl.following": true}', statement);
  refresh materialized view pgquorum_ddl.as_pgquorum;
  -- The refresh refuses only temporary tables. A temporary domain "text" would run its check in the caller's next cast.
  if temporary is distinct from pgquorum_ddl.temporary_objects() then
    raise exception 'code that ran for this schema change has changed the temporary objects of the session'
      using errcode = '42501';
  end if;
  delete from pgquorum_ddl.pending p where p.view = 'as_pgquorum';
end
$$;

-- A statement that takes the primary key from a table puts a row here, so that the commit checks the table.
create unlogged table if not exists pgquorum_ddl.lost_key ();
create or replace function pgquorum_ddl.check_keys() returns trigger language plpgsql security definer ${pinned} as $$
begin
  delete from pgquorum_ddl.lost_key;
  perform pgquorum_ddl.call_pgquorum('select pgquorum.require_keys()');
  return null;
${withoutContext}
$$;
drop trigger if exists check_keys on pgquorum_ddl.lost_key;
create constraint trigger check_keys after insert on pgquorum_ddl.lost_key deferrable initially deferred
  for each row execute function pgquorum_ddl.check_keys();
alter table pgquorum_ddl.lost_key enable always trigger check_keys;

create or replace function pgquorum_ddl.note_dropped()
  ${definer} as $$
begin
  if not pgquorum_ddl.is_watching() then return; end if;
  perform set_config('pgquorum_ddl.dropped', jsonb_agg(jsonb_build_object('type', d.object_type, 'id', d.objid,
    'part', d.objsubid, 'names', d.address_names, 'isNamed', d.original, 'schema', coalesce(d.schema_name,
      pgquorum_ddl.schema_of(d.object_type, d.address_names, d.address_args))))::text, true)
  from pg_event_trigger_dropped_objects() d where d.original or not d.is_temporary;
end
$$;

create or replace function pgquorum_ddl.note_rewrite()
  ${definer} as $$
begin
  -- 4: a column gets another type.
  if pgquorum_ddl.is_watching() and pg_event_trigger_table_rewrite_reason() & 4 <> 0 then
    perform set_config('pgquorum_ddl.rewritten', 'true', true);
  end if;
end
$$;`;

const afterCommand = String.raw`create or replace function pgquorum_ddl.after_command()
  ${definer} as $$
declare
  context text;
  sent text;
  ordinal integer;
  schemas text[];
  objects jsonb;
  inside boolean;
  caller jsonb := pgquorum_ddl.noted('caller');
  stamp jsonb := pgquorum_ddl.noted('stamp');
begin
  if not pgquorum_ddl.is_watching() or tg_tag = 'REINDEX' then return; end if;
  -- A statement that has run this one must not take the stamp for its own.
  perform set_config('pgquorum_ddl.stamp', '', true);
  get diagnostics context = pg_context;
  if tg_tag = 'REFRESH MATERIALIZED VIEW' and context like '%pgquorum_ddl.call_pgquorum(%' then return; end if;
  context := coalesce(substring(context from '\n(.*)'), '');
  ordinal := pgquorum_ddl.count_statement(
    case context when '' then 'pgquorum_ddl.outer_count' else 'pgquorum_ddl.inner_count' end::regclass, context);
  if tg_tag = 'REFRESH MATERIALIZED VIEW' or stamp = pgquorum_ddl.stamp(tg_tag) then return; end if;
  schemas := array(select s.name from pgquorum_ddl.replicated_schema s);
  select coalesce(jsonb_agg(jsonb_build_object('type', c.object_type, 'tag', c.command_tag, 'id', c.objid,
      'catalog', c.classid::regclass, 'isNamed', true, 'schema', coalesce(c.schema_name,
      (select pgquorum_ddl.schema_of(c.object_type, a.object_names, a.object_args)
        from pg_identify_object_as_address(c.classid, c.objid, 0) a)))), '[]')
    into objects from pg_event_trigger_ddl_commands() c where not c.in_extension;
  objects := objects || coalesce(pgquorum_ddl.noted('dropped'), '[]');
  if tg_tag = 'ALTER SCHEMA' and exists (select from jsonb_each(pgquorum_ddl.present_schemas()) s
    where s.value <> pgquorum_ddl.noted('before') -> s.key)
  then
    perform pgquorum_ddl.refuse('it renames a replicated schema', 'First run: pgquorum schema-changes off');
  end if;
  -- The migration role may be named pgquorum, and "$user" in its search path then stands for our schema.
  if tg_tag like 'CREATE %' and caller ->> 'role' = pgquorum_ddl.role_of('as_migration_role')
    and 'pgquorum' = all (array[caller #>> '{path,0}', objects #>> '{0,schema}'])
  then
    perform pgquorum_ddl.refuse('it creates an object in schema pgquorum', 'Run: set search_path = public');
  end if;
  perform pgquorum_ddl.refuse_children(objects);
  inside := case
    when tg_tag = 'CREATE SCHEMA' and objects #>> '{0,schema}' = any (schemas) then true
    when tg_tag in ('GRANT', 'REVOKE') then
      pgquorum_ddl.noted('before') is distinct from to_jsonb(pgquorum_ddl.privileges())
    -- These belong to no schema. The administrator runs them on each node.
    when tg_tag in ('CREATE SCHEMA', 'CREATE EXTENSION', 'ALTER EXTENSION', 'ALTER DEFAULT PRIVILEGES') then
      objects <> '[]' and caller ->> 'role' = pgquorum_ddl.role_of('as_migration_role')
    else exists (select from jsonb_array_elements(objects) o where o ->> 'schema' = any (schemas)
      or o ->> 'catalog' = 'pg_class' and pgquorum_ddl.noted('before') ? (o ->> 'id')
      or o ->> 'tag' = 'CREATE TABLE' and exists (select from pg_class r join pg_namespace n on n.oid = r.relnamespace
        where r.oid = pg_partition_root((o ->> 'id')::oid) and n.nspname = any (schemas)))
  end;
  if inside is not true then
    if tg_tag not in ('GRANT', 'REVOKE') and objects @> '[{"isNamed": true, "schema": null}]'
      and caller ->> 'role' = pgquorum_ddl.role_of('as_migration_role')
    then
      raise warning '% is not replicated, and has changed only this node', tg_tag
        using hint = 'Its object belongs to no schema. Run the statement on each node that needs it.';
    end if;
    return;
  end if;
  sent := case context when '' then current_query()
    else split_part(substring(context from '^SQL statement "(.*)'), e'"\nPL/pgSQL', 1) end;
  perform pgquorum_ddl.refuse_temporary(tg_tag, sent), pgquorum_ddl.refuse_computed_bounds(tg_tag, sent);
  perform pgquorum_ddl.refuse_current_settings(tg_tag, sent);
  if pgquorum_ddl.count_writes(tg_tag) > pgquorum_ddl.noted('writes') then
    perform pgquorum_ddl.refuse('it calls a function that writes to a replicated table, and each node would call it',
      'Call the function in an UPDATE or INSERT. Create a materialized view WITH NO DATA, and then refresh it.');
  end if;
  perform pgquorum_ddl.require_right();
  perform pgquorum_ddl.call_pgquorum(format('select pgquorum.record_schema_change(%L)', jsonb_build_object(
    'tag', tg_tag, 'query', current_query(), 'context', context, 'ordinal', ordinal, 'objects', objects,
    'before', pgquorum_ddl.noted('before'), 'rewritten', pgquorum_ddl.noted('rewritten'),
    'sequences', pgquorum_ddl.noted('sequences'),
    'settings', (select jsonb_object_agg(s, current_setting(s)) from unnest(array['TimeZone', 'DateStyle',
      'IntervalStyle', 'timezone_abbreviations', 'array_nulls', 'transform_null_equals', 'extra_float_digits',
      'bytea_output']) s) || jsonb_build_object('standard_conforming_strings', caller -> 'strings', 'search_path', (
        select coalesce(string_agg(quote_ident(p), ', '), '') from jsonb_array_elements_text(caller -> 'path') p
        where p not like 'pg\_temp%')))));
  perform pgquorum_ddl.limit_lock_waits();
  -- SET CONSTRAINTS ALL IMMEDIATE must not bring the check forward.
  if exists (select from jsonb_array_elements(objects) o where o ->> 'type' = 'table constraint' and o ? 'names'
    and pgquorum_ddl.outline((select r.oid from pg_class r join pg_namespace n on n.oid = r.relnamespace
      where n.nspname = (o #>> '{names,0}')::name and r.relname = (o #>> '{names,1}')::name)) -> 'hasKey' = 'false')
  then
    set constraints pgquorum_ddl.check_keys deferred;
    insert into pgquorum_ddl.lost_key default values;
  end if;
${withoutContext}
$$;`;

/** The schema that holds pgvector while there is no schema public. */
export const vectorShelter = 'pgquorum_vector';

/**
 * Keeps pgvector through `drop schema public cascade`. The application could not create the extension again, and open
 * sessions have the oids of its types in their prepared statements. Moving an extension runs no code of any role. This
 * also runs on the nodes that repeat the statement.
 */
const keepVector = String.raw`create or replace function pgquorum_ddl.keep_vector() ${definer} as $$
declare
  home text := (select e.extnamespace::regnamespace from pg_extension e where e.extname = 'vector');
  owner oid := (select n.nspowner from pg_namespace n where n.nspname = 'public');
  context text;
begin
  if owner is null or pgquorum_ddl.noted('moving') = 'true' then return; end if;
  get diagnostics context = pg_context;
  perform set_config('pgquorum_ddl.moving', 'true', true);
  if tg_event = 'ddl_command_end' and home = '${vectorShelter}' then
    alter extension vector set schema public;
    drop schema ${vectorShelter};
  -- Postgres does not say yet which schema is dropped. If public stays, the extension returns at the end.
  elsif tg_event = 'ddl_command_start' and home = 'public' and to_regnamespace('pgquorum') is not null
    and concat(current_query(), ' ', context) ~* '\mpublic\M'
    and pg_has_role(pgquorum_ddl.noted('caller') ->> 'role', owner, 'usage')
  then
    begin
      create schema ${vectorShelter};
      grant usage on schema ${vectorShelter} to public;
      alter extension vector set schema ${vectorShelter};
    exception when insufficient_privilege then
      null; -- on a managed server: pgquorum.check_statement refuses the statement if it drops the extension
    end;
  end if;
  perform set_config('pgquorum_ddl.moving', '', true);
end
$$;`;

/** Revokes all privileges and then grants the needed ones, because default privileges may have granted more. */
const rights = ({ ownRole, migrationRole }: ScriptRoles): string => `do $$
declare
  grantee text;
begin
  for grantee in select 'public' union select a.grantee::regrole::text from pg_default_acl d, aclexplode(d.defaclacl) a
    where a.grantee not in (0, to_regrole(quote_ident(current_user)))
  loop
    execute format('revoke all on schema pgquorum_ddl from %1$s;
      revoke all on all tables in schema pgquorum_ddl from %1$s;
      revoke all on all sequences in schema pgquorum_ddl from %1$s;
      revoke all on all functions in schema pgquorum_ddl from %1$s', grantee);
  end loop;
end
$$;
-- pg_dump reads every table and sequence.
grant usage on schema pgquorum_ddl to public;
grant select on pgquorum_ddl.replicated_schema, pgquorum_ddl.pending, pgquorum_ddl.wants_role,
  pgquorum_ddl.wants_permit, pgquorum_ddl.answer, pgquorum_ddl.lost_key to public;
grant select on all sequences in schema pgquorum_ddl to public;
grant execute on function pgquorum_ddl.run_pending, pgquorum_ddl.role_of, pgquorum_ddl.outline to public;
grant insert, update, delete on pgquorum_ddl.replicated_schema, pgquorum_ddl.pending to ${quoteName(ownRole)};
grant update on pgquorum_ddl.wants_role, pgquorum_ddl.wants_permit, pgquorum_ddl.answer, pgquorum_ddl.asked,
  pgquorum_ddl.answered, pgquorum_ddl.asked_too_late to ${quoteName(ownRole)};
grant execute on function pgquorum_ddl.incarnation, pgquorum_ddl.has_role, pgquorum_ddl.keep_role, pgquorum_ddl.blocks,
  pgquorum_ddl.wait_ms, pgquorum_ddl.ask, pgquorum_ddl.ask_for_permit, pgquorum_ddl.require_role,
  pgquorum_ddl.has_written to ${quoteName(ownRole)};
-- Without a superuser, a new owner needs this right for a moment. Nobody else sees it before the commit.
grant create on schema pgquorum_ddl to public;
alter materialized view pgquorum_ddl.as_pgquorum owner to ${quoteName(ownRole)};
alter materialized view pgquorum_ddl.as_migration_role owner to ${quoteName(migrationRole)};
revoke create on schema pgquorum_ddl from public;`;

/** The triggers of one event run in the order of their names. */
const eventTriggers = [
  ['pgquorum_start_1', 'ddl_command_start', 'note_caller'],
  ['pgquorum_start_2', 'ddl_command_start', 'before_command'],
  ['pgquorum_start_3', 'ddl_command_start', 'before_reindex'],
  ['pgquorum_start_4', `ddl_command_start when tag in ('DROP SCHEMA')`, 'keep_vector'],
  ['pgquorum_drop_1', 'sql_drop', 'note_caller'],
  ['pgquorum_drop_2', 'sql_drop', 'note_dropped'],
  ['pgquorum_rewrite', 'table_rewrite', 'note_rewrite'],
  ['pgquorum_end_0', `ddl_command_end when tag in ('DROP SCHEMA', 'CREATE SCHEMA')`, 'keep_vector'],
  ['pgquorum_end_1', 'ddl_command_end', 'note_caller'],
  ['pgquorum_end_2', 'ddl_command_end', 'after_command'],
] as const;

/** Returns a row if the script has run in this database. */
export const hasScriptSql = `select from pg_event_trigger t where t.evtname = 'pgquorum_end_2' and t.evtenabled = 'A'`;

/** The script is one transaction, and can be run again, also with another migration role. */
export const schemaChangeScript = (roles: ScriptRoles): string =>
  [
    `-- Lets pgquorum replicate schema changes. Run this as a superuser in the database of each node.
-- On a managed server, run it as the administrator.
-- No schema is replicated until you run: pgquorum schema-changes on <schema>
-- To remove it: drop schema pgquorum_ddl cascade
begin;
set local search_path = pg_catalog, pg_temp;
set local standard_conforming_strings = on;
set local client_min_messages = warning;`,
    eventTriggers.map(([name]) => `drop event trigger if exists ${name};`).join('\n'),
    checks(roles),
    applicationRightsSql(roles),
    tables,
    sandbox(roles),
    helpers,
    askingSql,
    refusalsSql,
    noteCaller,
    beforeCommand,
    beforeReindex,
    duringCommand,
    afterCommand,
    keepVector,
    rights(roles),
    ...eventTriggers.map(
      ([
        name,
        event,
        run,
      ]) => `create event trigger ${name} on ${event} execute function pgquorum_ddl.${run}();
alter event trigger ${name} enable always;`,
    ),
    'commit;\n',
  ].join('\n\n');
