/**
 * What other roles can do to harm pgquorum in a database: rights on the tables of collections, and locks that they
 * hold. Pure, except for the SQL that reads it.
 */
import { quoteName } from '../../postgres/identifier.ts';
import type { Finding } from './preflight-facts.ts';
import { bySuperuser, finding, type Reached } from './preflight-server.ts';

/** $1: the names of the tables of the collections. */
export const othersSql = `select
  (select coalesce(jsonb_agg(
        jsonb_build_object('role', r.rolname, 'table', c.oid::regclass::text, 'right', x.privilege_type)
        order by c.oid, r.rolname, x.privilege_type
      ), '[]')
    from unnest($1::text[]) t(name) join pg_class c on c.oid = to_regclass(t.name),
      aclexplode(c.relacl) x left join pg_roles r on r.oid = x.grantee
    where x.privilege_type in ('TRIGGER', 'REFERENCES')
      and (x.grantee = 0 or not pg_has_role(x.grantee, c.relowner, 'member'))) as grants,
  coalesce((
    select has_schema_privilege('public', n.oid, 'create') from pg_namespace n where n.nspname = 'public'
  ), false) as "publicMayCreate",
  (select coalesce(jsonb_agg(distinct jsonb_build_object('pid', h.pid, 'role', h.usename)), '[]')
    from pg_locks w join pg_stat_activity a on a.pid = w.pid and a.usename = current_user,
      unnest(pg_blocking_pids(w.pid)) b(pid) join pg_stat_activity h on h.pid = b.pid
    where w.locktype = 'advisory' and not w.granted and h.usename <> current_user) as lockers`;

const harm: Readonly<Record<string, string>> = {
  TRIGGER:
    'pgquorum refuses to write to a table with a trigger of such a role, because the trigger would run with ' +
    "pgquorum's privileges",
  REFERENCES: 'a foreign key of such a role can refuse deletes, and its triggers run in sessions of pgquorum',
};

export function othersRule(look: Reached): Finding[] {
  const { grants, publicMayCreate, lockers } = look.facts.others;
  return [
    ...grants.map(({ role, table, right }) =>
      finding(look, `grant_${right.toLowerCase()}`, 'warning', {
        seen: `${role === null ? 'every role' : `role ${role}`} has the privilege ${right} on table ${table}`,
        why: harm[right]!,
        fix: bySuperuser(
          `revoke ${right.toLowerCase()} on ${table} from ${role === null ? 'public' : quoteName(role)}`,
        ),
      }),
    ),
    ...(publicMayCreate
      ? [
          finding(look, 'public_schema', 'warning', {
            seen: 'every role may create objects in schema public',
            why:
              'functions that others create there can hide the functions of pgvector, and run with the privileges ' +
              'of pgquorum',
            fix: bySuperuser('revoke create on schema public from public'),
          }),
        ]
      : []),
    ...lockers.map(({ pid, role }) =>
      finding(look, 'foreign_lock', 'warning', {
        seen: `session ${pid} of role ${role} holds an advisory lock for which pgquorum waits`,
        why: 'changes of collections and nodes wait for it',
        fix: bySuperuser(`select pg_terminate_backend(${pid})`),
      }),
    ),
  ];
}
