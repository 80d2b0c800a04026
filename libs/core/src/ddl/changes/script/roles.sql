-- Checks the migration role, and gives it and pgquorum's role the rights that they need.

do $$
declare
  wanted name;
begin
  if :MIGRATION_ROLE_REACHES_SUPERUSER then
    raise exception 'the migration role must not be a superuser, nor a member of one or of a role for server files';
  end if;
  -- Without a superuser, only a member of these roles can give them the views of the sandbox, and refresh them.
  foreach wanted in array array[:'OWN_ROLE', :'MIGRATION_ROLE'] loop
    if not pg_has_role(wanted, 'usage') then execute format('grant %I to %I', wanted, current_user); end if;
  end loop;
  -- Before the check of its owner, so that nobody can create it in between.
  create schema if not exists pgquorum_ddl;
  if exists (select from pg_namespace n where n.nspname = 'pgquorum_ddl'
      and not pg_has_role(n.nspowner, current_user, 'member')) then
    raise exception 'the schema pgquorum_ddl belongs to another role: drop it, and run this script again';
  end if;
  if not pg_has_role(:'OWN_ROLE', :'MIGRATION_ROLE', 'usage') then
    grant :"MIGRATION_ROLE" to :"OWN_ROLE";
  end if;
  -- A provider may refuse the grant, and give the right in another way. "pgquorum schema-changes on" tries it.
  begin
    if not has_parameter_privilege(:'OWN_ROLE', 'session_replication_role', 'set') then
      grant set on parameter session_replication_role to :"OWN_ROLE";
    end if;
  exception when insufficient_privilege then raise warning using message = sqlerrm;
  end;
end
$$;

-- The migration role gets the same rights on every node. A statement that succeeds on one node must succeed on all
-- others, whoever has created their databases.
do $$
declare
  own constant name := :'OWN_ROLE';
  application constant name := :'MIGRATION_ROLE';
  home pg_namespace := (select n from pg_namespace n where n.nspname = 'public');
  collection regclass;
begin
\if :GIVES_DATABASE
  if (select pg_get_userbyid(d.datdba) from pg_database d where d.datname = current_database()) = own
    and not exists (select from pg_tables t where t.schemaname !~ '^(pg_|information_schema$|pgquorum)')
  then
    execute format('alter database %I owner to %I', current_database(), application);
    execute format('grant all on database %I to %I', current_database(), own);
  end if;
\endif
  execute format('grant connect, create, temporary on database %I to %I', current_database(), application);
  -- pgquorum grants this itself for the collections that it creates later.
  for collection in select r.oid from pg_class r join pg_trigger g on g.tgrelid = r.oid and g.tgname = 'pgquorum_insert'
    where r.relnamespace = home.oid and pg_get_userbyid(r.relowner) = own and own <> application
  loop
    execute format('grant :APPLICATION_PRIVILEGES on %s to %I', collection, application);
  end loop;
  -- The owner of a schema may drop all that is in it. So public keeps its owner if other roles have objects there.
  if not pg_has_role(application, home.nspowner, 'usage') and pg_has_role(home.nspowner, 'usage') and not exists (
    select from (select r.tableoid, r.oid, r.relowner from pg_class r where r.relnamespace = home.oid and r.reltype <> 0
      union all select f.tableoid, f.oid, f.proowner from pg_proc f where f.pronamespace = home.oid
      union all select t.tableoid, t.oid, t.typowner from pg_type t where t.typnamespace = home.oid
    ) o (catalog, id, owner) where pg_get_userbyid(o.owner) not in (own, application)
      and not exists (select from pg_depend d
        where (d.classid, d.objid) = (o.catalog, o.id) and d.deptype in ('e', 'i'))
  ) then
    execute format('alter schema public owner to %I', application);
    execute format('grant usage, create on schema public to %s with grant option', home.nspowner::regrole);
  end if;
end
$$;
