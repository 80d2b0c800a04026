-- Revokes all privileges and then grants the needed ones, because default privileges may have granted more.
do $$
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
grant insert, update, delete on pgquorum_ddl.replicated_schema, pgquorum_ddl.pending to :"OWN_ROLE";
grant update on pgquorum_ddl.wants_role, pgquorum_ddl.wants_permit, pgquorum_ddl.answer, pgquorum_ddl.asked,
  pgquorum_ddl.answered, pgquorum_ddl.asked_too_late to :"OWN_ROLE";
grant execute on function pgquorum_ddl.incarnation, pgquorum_ddl.has_role, pgquorum_ddl.keep_role, pgquorum_ddl.blocks,
  pgquorum_ddl.wait_ms, pgquorum_ddl.ask, pgquorum_ddl.ask_for_permit, pgquorum_ddl.require_role,
  pgquorum_ddl.has_written to :"OWN_ROLE";
-- Without a superuser, a new owner needs this right for a moment. Nobody else sees it before the commit.
grant create on schema pgquorum_ddl to public;
alter materialized view pgquorum_ddl.as_pgquorum owner to :"OWN_ROLE";
alter materialized view pgquorum_ddl.as_migration_role owner to :"MIGRATION_ROLE";
revoke create on schema pgquorum_ddl from public;
