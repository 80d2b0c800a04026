-- Keeps pgvector through "drop schema public cascade". The application could not create the extension again, and open
-- sessions have the oids of its types in their prepared statements. Moving an extension runs no code of any role. This
-- also runs on the nodes that repeat the statement.
create or replace function pgquorum_ddl.keep_vector() returns event_trigger
  language plpgsql security definer :PINNED as $$
declare
  home text := (select e.extnamespace::regnamespace from pg_extension e where e.extname = 'vector');
  owner oid := (select n.nspowner from pg_namespace n where n.nspname = 'public');
  context text;
begin
  if owner is null or pgquorum_ddl.noted('moving') = 'true' then return; end if;
  get diagnostics context = pg_context;
  perform set_config('pgquorum_ddl.moving', 'true', true);
  if tg_event = 'ddl_command_end' and home = 'pgquorum_vector' then
    alter extension vector set schema public;
    drop schema pgquorum_vector;
  -- Postgres does not say yet which schema is dropped. If public stays, the extension returns at the end.
  elsif tg_event = 'ddl_command_start' and home = 'public' and to_regnamespace('pgquorum') is not null
    and concat(current_query(), ' ', context) ~* '\mpublic\M'
    and pg_has_role(pgquorum_ddl.noted('caller') ->> 'role', owner, 'usage')
  then
    begin
      create schema pgquorum_vector;
      grant usage on schema pgquorum_vector to public;
      alter extension vector set schema pgquorum_vector;
    exception when insufficient_privilege then
      null; -- on a managed server: pgquorum.check_statement refuses the statement if it drops the extension
    end;
  end if;
  perform set_config('pgquorum_ddl.moving', '', true);
end
$$;
