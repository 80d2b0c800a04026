-- The sandbox runs a statement as pgquorum's role or as the migration role: it refreshes a view that this role owns.

create or replace function pgquorum_ddl.run_pending(of_view text)
  returns boolean language plpgsql :PINNED as $$
declare
  next pgquorum_ddl.pending;
begin
  select * into next from pgquorum_ddl.pending p where p.view = of_view;
  if not found then return false; end if;
  -- REASSIGN OWNED, or a restore without owners, may have given a view to a superuser.
  if current_user not in (:'OWN_ROLE', :'MIGRATION_ROLE') then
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

create or replace function pgquorum_ddl.role_of(of_view text) returns name language sql stable :PINNED as $$
  select pg_get_userbyid(r.relowner) from pg_class r
  where r.relname = of_view::name and r.relnamespace = 'pgquorum_ddl'::regnamespace
$$;

create or replace function pgquorum_ddl.call_pgquorum(statement text) returns void
  language plpgsql :PINNED as $$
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
