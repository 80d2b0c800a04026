/** The checks of a node before pgquorum is uninstalled. Each throws `uninstall_refused` with a remedy. */
import type pg from 'pg';
import { editionTablePattern } from '#core/tables/vector-index.ts';
import { isOwnTriggerSql } from '#core/tables/guard-trigger.ts';
import type { Session } from '#core/postgres/sessions.pg.ts';
import { loadMigrations } from '#core/postgres/migrate.pg.ts';
import { describeChange, type ChangedTable } from '#core/tables/changed-table.ts';
import { presentNodes, type Topology } from '#core/topology/index.ts';
import { readReconciled } from '#core/ddl/index.pg.ts';
import { refusedUnlessForced, uninstallRefused } from './databases.pg.ts';

/** Checks that the node has every collection in full, and that nothing is changing the cluster. */
export async function requireComplete({ name, client }: Session, topology: Topology): Promise<void> {
  const changing = presentNodes(topology).find(({ joining, change }) => joining !== null || change !== null);
  if (changing !== undefined)
    throw refusedUnlessForced(
      'busy',
      `node ${changing.name} is ${changing.change === null ? 'joining' : 'being removed'}: wait until that has ended`,
    );
  // A job may have left a table half done, for example without its vector index.
  const { rows: jobs } = await client.query<{ id: string; kind: string }>(
    `select j.id, j.kind from pgquorum.job j where j.state in ('waiting', 'running') order by j.created_at limit 1`,
  );
  if (jobs[0] !== undefined)
    throw refusedUnlessForced(
      'busy',
      `the job ${jobs[0].id} (${jobs[0].kind}) of node ${name} has not ended: wait for it, or cancel it`,
    );
  for (const decided of topology.collections.values())
    if ((await readReconciled(client, decided.name)).revision < decided.revision)
      throw refusedUnlessForced(
        'behind',
        `node ${name} lacks the last change of collection ${decided.name}: pgquorum status says why`,
      );
  const { rows: changed } = await client.query<ChangedTable>('select t.* from pgquorum.changed_table t');
  if (changed[0] !== undefined) throw refusedUnlessForced('table_changed', describeChange(name, changed[0]));
  await requireAllShards(client, name);
}

async function requireAllShards(client: pg.Client, node: string): Promise<void> {
  const { rows } = await client.query<{ name: string; shards: number; held: number; factor: string }>(
    `select c.name, c.shards, h.held, c.definition ->> 'replicationFactor' as factor from pgquorum.collection c,
      lateral (select count(*)::int as held from pgquorum.shard_role r
        where r.collection = c.name and r.role = 'replica') h
     where h.held < c.shards order by c.name limit 1`,
  );
  if (rows[0] === undefined) return;
  const { name, shards, held, factor } = rows[0];
  throw refusedUnlessForced(
    'partial',
    `node ${node} holds only ${held} of the ${shards} shards of collection ${name}: remove nodes until the cluster ` +
      `has ${factor}, which moves all shards there, or export the collection and drop it`,
  );
}

/**
 * Objects outside our schema that depend on an object in it, and tables in it that are not ours. Dependencies of the
 * kinds `a` and `i` are parts of their object, such as indexes, or entries of publications.
 */
const dependentsSql = String.raw`with own as (
    select d.classid, d.objid from pg_depend d
    where d.refclassid = 'pg_namespace'::regclass and d.refobjid = 'pgquorum'::regnamespace
    union all select 'pg_type'::regclass, t.oid from pg_type t where t.typnamespace = 'pgquorum'::regnamespace
  )
  select pg_describe_object(d.classid, d.objid, d.objsubid) as name
  from own o join pg_depend d on d.refclassid = o.classid and d.refobjid = o.objid and d.deptype = 'n'
  where (pg_identify_object_as_address(d.classid, d.objid, d.objsubid)).object_names[1] !~ '^pgquorum(\.|$)'
    and d.classid <> 'pg_publication_rel'::regclass
    and not exists (select from pg_trigger g where d.classid = 'pg_trigger'::regclass and g.oid = d.objid
      and ${isOwnTriggerSql})
  union
  select pg_describe_object('pg_class'::regclass, r.oid, 0) from pg_class r
  where r.relnamespace = 'pgquorum'::regnamespace and r.relkind in ('r', 'p', 'm') and r.relname <> all($1)
    and r.relname !~ '${editionTablePattern}'
    and not exists (select from pgquorum.collection c where r.relname = ('version_' || c.name)::name)
  order by 1`;

/** Throws if dropping the schema pgquorum would also drop objects of users. No option overrides this check. */
export async function refuseDependents({ name, client }: Session): Promise<void> {
  const ownTables = (await loadMigrations()).flatMap(({ sql }) =>
    [...sql.matchAll(/^create (?:unlogged )?table pgquorum\.(\w+)/gm)].map(([, table]) => table!),
  );
  const { rows } = await client.query<{ name: string }>(dependentsSql, [['migration', ...ownTables]]);
  if (rows.length === 0) return;
  throw uninstallRefused(
    'dependents',
    `on node ${name}, these objects would be dropped with the schema pgquorum: ` +
      `${rows.map((row) => row.name).join(', ')}; change, move or drop them`,
  );
}
