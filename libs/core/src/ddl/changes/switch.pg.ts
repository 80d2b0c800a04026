/** Switches the replication of schema changes on and off, and shows its state. */
import type pg from 'pg';
import { schemaChangesOf } from '../../topology/index.ts';
import type { NodeAddress } from '../../platform/config/settings.ts';
import { hasCode } from '../../platform/errors/error.ts';
import { retry } from '../../platform/loops.ts';
import { invalid } from '../../platform/requests/fields.ts';
import { quoteName } from '../../postgres/identifier.ts';
import type { Session } from '../../postgres/sessions.pg.ts';
import { awaitAll } from '../../postgres/await-all.ts';
import { readSchemaNumber, shareSigningKeys } from '../../replication/index.pg.ts';
import { refused, SchemaCluster } from './cluster.pg.ts';
import { hasScript, lacksScript, whyNoSchemaChanges } from './place.pg.ts';
import { defaultSchemaNode, ensureSchemaNode, moveSchemaNode } from './schema-node.pg.ts';

export interface SchemaChangesView {
  readonly schemas: readonly string[];
  readonly node: string | null;
  readonly nodes: readonly {
    readonly name: string;
    readonly migrationRole: string | null;
    readonly number: number;
    readonly isClosed: boolean;
  }[];
}

async function viewOf({ topology, sessions }: SchemaCluster): Promise<SchemaChangesView> {
  const { schemas = [], node = null } = schemaChangesOf(topology) ?? {};
  const nodes = await awaitAll(
    (await sessions.onLive()).map(async ({ name, client }) => ({
      name,
      migrationRole: (await rolesOn(client))?.migration ?? null,
      number: await readSchemaNumber(client),
      isClosed: (await client.query(`select from pgquorum.quiesce q where q.state = 'closed'`)).rowCount! > 0,
    })),
  );
  return { schemas, node, nodes };
}

export async function readSchemaChanges(nodes: readonly NodeAddress[]): Promise<SchemaChangesView> {
  await using cluster = await SchemaCluster.open(nodes, { withLearners: true });
  return await viewOf(cluster);
}

export interface WantedSchemaChanges {
  /** Schemas to replicate in addition to those that are replicated already. */
  readonly schemas?: readonly string[] | undefined;
  /** Default: the present schema node, or the oldest node. */
  readonly node?: string | undefined;
  readonly by?: string | undefined;
}

/** Switches on the replication of schema changes, or makes another node the schema node. Can be repeated. */
export async function replicateSchema(
  nodes: readonly NodeAddress[],
  wanted: WantedSchemaChanges,
): Promise<SchemaChangesView> {
  await using cluster = await SchemaCluster.open(nodes, { withLearners: true });
  const before = schemaChangesOf(cluster.topology);
  const node = wanted.node ?? defaultSchemaNode(cluster);
  cluster.requireFull(node);
  const added = [...new Set(wanted.schemas)].filter((name) => before?.schemas.includes(name) !== true);
  const schemas = [...(before?.schemas ?? []), ...added].toSorted();
  if (schemas.length === 0) throw invalid('schemas: name at least one');
  if (added.length > 0) await requireFit(cluster, added);
  if (before === null) await cluster.connectAll({ schemas, node }, wanted.by);
  const live = (await cluster.sessions.onLive()).map(({ client }) => client);
  await shareSigningKeys(await cluster.sessions.on(node), live);
  await (added.length > 0 ? moveSchemaNode : ensureSchemaNode)(cluster, { node, added, by: wanted.by });
  await cluster.reconcile();
  return await viewOf(cluster);
}

/** For a cluster that was just initialized, and may have no leader yet. Replicates the schema `public`. */
export const replicatePublic = (
  nodes: readonly NodeAddress[],
  { by, attempts }: { readonly by: string; readonly attempts: number },
): Promise<SchemaChangesView> =>
  retry(() => replicateSchema(nodes, { schemas: ['public'], by }), {
    on: (cause) => hasCode(cause, 'replicas_unavailable', 'node_unreachable', 'not_ready'),
    everyMs: 1000,
    attempts,
  });

/** Stops replicating schema changes. The tables stay collections. Earlier schema changes still reach all nodes. */
export async function stopSchemaChanges(nodes: readonly NodeAddress[], by?: string): Promise<void> {
  await using cluster = await SchemaCluster.open(nodes);
  if (schemaChangesOf(cluster.topology) !== null) await cluster.propose(null, by);
  await cluster.reconcile();
}

async function rolesOn(client: pg.Client): Promise<{ isOwn: boolean; migration: string | null } | null> {
  if (!(await hasScript(client))) return null;
  const { rows } = await client.query<{ isOwn: boolean; migration: string | null }>(
    `select pgquorum_ddl.role_of('as_pgquorum') = session_user as "isOwn",
      pgquorum_ddl.role_of('as_migration_role')::text as migration`,
  );
  return rows[0]!;
}

/** Throws unless the schemas are alike on all nodes, because a statement must have the same effect everywhere. */
async function requireFit({ sessions }: SchemaCluster, schemas: readonly string[]): Promise<void> {
  const system = schemas.find((name) => /^(pg_|pgquorum(_ddl)?$|information_schema$)/.test(name));
  if (system !== undefined) throw invalid(`schemas: ${system} is a system schema`);
  const all = await sessions.onAll('their tables must be compared');
  const [first, ...others] = await awaitAll(all.map((session) => describeNode(session, schemas)));
  for (const other of others) {
    if (other.role !== first!.role)
      throw refused(
        `the migration role is ${first!.role} on node ${first!.name}, and ${other.role} on ${other.name}`,
      );
    const tables = Object.keys({ ...first!.tables, ...other.tables });
    const differing = tables.filter((table) => first!.tables[table] !== other.tables[table]);
    if (differing.length > 0)
      throw refused(
        `these tables differ between nodes ${first!.name} and ${other.name} in their columns, constraints or owner, ` +
          `or one node lacks them: ${differing.slice(0, 10).join(', ')}; compare pg_dump --schema-only of both`,
      );
  }
}

async function describeNode(
  { name, client }: Session,
  schemas: readonly string[],
): Promise<{ name: string; role: string; tables: Readonly<Record<string, string>> }> {
  const unfit = await whyNoSchemaChanges(client, name);
  if (unfit !== null) throw unfit;
  const roles = await rolesOn(client);
  if (roles?.isOwn !== true || roles.migration === null) throw lacksScript(name);
  const lacking = await client.query<{ schema: string }>(
    `select s as schema from unnest($1::text[]) s
      where has_schema_privilege($2::name, to_regnamespace(quote_ident(s))::oid, 'create') is not true`,
    [schemas, roles.migration],
  );
  for (const { schema } of lacking.rows)
    throw refused(
      `on node ${name} the migration role cannot create tables in schema ${schema}: create the schema, and run ` +
        `grant usage, create on schema ${quoteName(schema)} to ${quoteName(roles.migration)}`,
    );
  const { rows } = await client.query<{ tables: Record<string, string> | null }>(
    `select jsonb_object_agg(format('%I.%I', n.nspname, r.relname),
        concat(pgquorum.table_fingerprint(r.oid), pg_get_userbyid(r.relowner))) as tables
      from pg_class r join pg_namespace n on n.oid = r.relnamespace
      where n.nspname = any($1) and r.relkind in ('r', 'p')`,
    [schemas],
  );
  return { name, role: roles.migration, tables: rows[0]!.tables ?? {} };
}
