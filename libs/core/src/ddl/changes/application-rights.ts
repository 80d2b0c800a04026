/**
 * The part of the script (script.ts) that gives the migration role the same rights on every node. A statement that
 * succeeds on one node must succeed on all others, whoever has created their databases. Pure.
 */
import { applicationPrivileges } from '../../tables/install.ts';
import { quoteTextInBody } from '../../postgres/identifier.ts';

export interface ScriptRoles {
  /** The role as which pgquorum logs in. */
  readonly ownRole: string;
  /** The role that owns the application's tables, and runs its migrations. */
  readonly migrationRole: string;
  /** If set, the migration role becomes the owner of an empty database that pgquorum's role owns. */
  readonly givesDatabase?: boolean;
}

const giveDatabase = `
  if (select pg_get_userbyid(d.datdba) from pg_database d where d.datname = current_database()) = own
    and not exists (select from pg_tables t where t.schemaname !~ '^(pg_|information_schema$|pgquorum)')
  then
    execute format('alter database %I owner to %I', current_database(), application);
    execute format('grant all on database %I to %I', current_database(), own);
  end if;`;

export const applicationRightsSql = ({ ownRole, migrationRole, givesDatabase }: ScriptRoles): string =>
  `do $$
declare
  own constant name := ${quoteTextInBody(ownRole)};
  application constant name := ${quoteTextInBody(migrationRole)};
  home pg_namespace := (select n from pg_namespace n where n.nspname = 'public');
  collection regclass;
begin${givesDatabase === true ? giveDatabase : ''}
  execute format('grant connect, create, temporary on database %I to %I', current_database(), application);
  -- pgquorum grants this itself for the collections that it creates later.
  for collection in select r.oid from pg_class r join pg_trigger g on g.tgrelid = r.oid and g.tgname = 'pgquorum_insert'
    where r.relnamespace = home.oid and pg_get_userbyid(r.relowner) = own and own <> application
  loop
    execute format('grant ${applicationPrivileges} on %s to %I', collection, application);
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
$$;`;
