/**
 * Switches the replication of schema changes on and off, and moves the role of the schema node.
 *
 * Invariant: at most one node accepts schema changes, and that node has all earlier ones. So the role moves in two
 * decisions. After the first decision no node has the role. The second follows when the old schema node has stored the
 * first decision, and the new schema node has caught up with the old one.
 */
import type pg from 'pg';
import { TopologyStore } from '../../cluster/control/index.pg.ts';
import { edgesOn } from '../../cluster/edges/cluster.pg.ts';
import { edgesFor, openEdges } from '../../cluster/edges/index.ts';
import {
  nodeAddresses,
  nodeNamed,
  schemaChangesOf,
  schemaChangesRevision,
  schemaChangesSetting,
  type SchemaChanges,
  type Topology,
} from '../../cluster/topology/index.ts';
import type { NodeAddress } from '../../platform/config/settings.ts';
import { PgquorumError } from '../../platform/errors/error.ts';
import { retry, until } from '../../platform/loops.ts';
import { invalid } from '../../platform/requests/fields.ts';
import { isLockConflict } from '../../postgres/classify.ts';
import { quoteName } from '../../postgres/identifier.ts';
import { Sessions, type Session } from '../../postgres/sessions.pg.ts';
import { awaitAll } from '../../postgres/await-all.ts';
import { readSchemaNumber, shareSigningKeys } from '../../replication/index.pg.ts';
import { hasScript, lacksScript, placeSchemaChanges, whyNoSchemaChanges } from './place.pg.ts';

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

export const refused = (detail: string): PgquorumError => new PgquorumError('schema_change_refused', detail);

const waitMs = 30_000;

/** Sessions on the nodes with data, and the topology. */
export class SchemaCluster implements AsyncDisposable {
  readonly sessions: Sessions<NodeAddress>;
  readonly names: readonly string[];
  topology: Topology;
  readonly #store: TopologyStore;
  readonly #nodes: readonly NodeAddress[];

  private constructor(store: TopologyStore, topology: Topology, listed: readonly NodeAddress[]) {
    const nodes = nodeAddresses(topology, listed).filter(({ name }) => nodeNamed(topology, name));
    this.#store = store;
    this.#nodes = nodes;
    this.topology = topology;
    this.names = nodes.map(({ name }) => name);
    this.sessions = new Sessions(nodes, { application: 'pgquorum schema changes' });
  }

  static async open(listed: readonly NodeAddress[]): Promise<SchemaCluster> {
    const store = new TopologyStore(listed);
    try {
      return new SchemaCluster(store, await store.read(), listed);
    } catch (cause) {
      await store[Symbol.asyncDispose]();
      throw cause;
    }
  }

  async decide(value: SchemaChanges | null, by: string | undefined): Promise<void> {
    const revision = schemaChangesRevision(this.topology);
    this.topology = await this.#store.decide(
      { kind: 'set', name: schemaChangesSetting, revision, value },
      by,
    );
  }

  /** Opens the edges between all nodes. An edge that opens late copies the rows it missed, but not schema changes. */
  async connectAll(value: SchemaChanges, by: string | undefined): Promise<void> {
    const revision = schemaChangesRevision(this.topology);
    const needed = edgesFor(this.topology, { kind: 'set', name: schemaChangesSetting, revision, value });
    if (!(await openEdges(edgesOn(this.#nodes), needed, { withinMs: waitMs, by })))
      throw refused('the edges between all nodes have not opened in time: pgquorum status says why');
  }

  /**
   * Stores the settings for schema changes on the nodes. The replicators would do that too, but only a moment later.
   */
  async place(sessions: readonly Session[]): Promise<void> {
    await awaitAll(
      sessions.map(({ name, client }) =>
        retry(() => placeSchemaChanges(client, this.topology, name), {
          on: isLockConflict,
          everyMs: 200,
          withinMs: waitMs,
        }).catch((cause: unknown) => {
          if (!isLockConflict(cause)) throw cause;
          throw refused(`a long transaction on node ${name} is in the way: repeat this when it has ended`);
        }),
      ),
    );
  }

  async view(): Promise<SchemaChangesView> {
    const { schemas = [], node = null } = schemaChangesOf(this.topology) ?? {};
    const nodes = await awaitAll(
      (await this.sessions.onLive()).map(async ({ name, client }) => ({
        name,
        migrationRole: (await rolesOn(client))?.migration ?? null,
        number: await readSchemaNumber(client),
        isClosed:
          (await client.query(`select from pgquorum.quiesce q where q.state = 'closed'`)).rowCount! > 0,
      })),
    );
    return { schemas, node, nodes };
  }

  async [Symbol.asyncDispose](): Promise<void> {
    await this.sessions.close();
    await this.#store[Symbol.asyncDispose]();
  }
}

export async function readSchemaChanges(nodes: readonly NodeAddress[]): Promise<SchemaChangesView> {
  await using cluster = await SchemaCluster.open(nodes);
  return await cluster.view();
}

export interface WantedSchemaChanges {
  /** Schemas to replicate in addition to those that are replicated already. */
  readonly schemas?: readonly string[] | undefined;
  /** Default: the present schema node, or the oldest node. */
  readonly node?: string | undefined;
  readonly by?: string | undefined;
}

/** Switches on the replication of schema changes, or moves the role of the schema node. Can be repeated. */
export async function replicateSchema(
  nodes: readonly NodeAddress[],
  wanted: WantedSchemaChanges,
): Promise<SchemaChangesView> {
  await using cluster = await SchemaCluster.open(nodes);
  const before = schemaChangesOf(cluster.topology);
  const node = wanted.node ?? before?.node ?? before?.from ?? cluster.names[0]!;
  if (!cluster.names.includes(node)) throw new PgquorumError('node_not_found', `node ${node}`);
  const added = [...new Set(wanted.schemas)].filter((name) => before?.schemas.includes(name) !== true);
  const schemas = [...(before?.schemas ?? []), ...added].toSorted();
  if (schemas.length === 0) throw invalid('schemas: name at least one');
  if (added.length > 0) await requireFit(cluster, added);
  if (before === null) await cluster.connectAll({ schemas, node }, wanted.by);
  const live = (await cluster.sessions.onLive()).map(({ client }) => client);
  await shareSigningKeys(await cluster.sessions.on(node), live);
  if (before?.node !== node) await takeRole(cluster, { before, node, by: wanted.by });
  if (before?.node !== node || added.length > 0) await cluster.decide({ schemas, node }, wanted.by);
  await cluster.place(await cluster.sessions.onLive());
  return await cluster.view();
}

/** Stops replicating schema changes. The tables stay collections. Earlier schema changes still reach all nodes. */
export async function stopSchemaChanges(nodes: readonly NodeAddress[], by?: string): Promise<void> {
  await using cluster = await SchemaCluster.open(nodes);
  if (schemaChangesOf(cluster.topology) !== null) await cluster.decide(null, by);
  await cluster.place(await cluster.sessions.onLive());
}

/**
 * Prepares to make `node` the schema node. Returns when no node accepts schema changes, and `node` has all earlier
 * ones.
 */
async function takeRole(
  cluster: SchemaCluster,
  { before, node, by }: { before: SchemaChanges | null; node: string; by: string | undefined },
): Promise<void> {
  const from = before?.node ?? before?.from;
  const target = await cluster.sessions.on(node);
  const asked = await mayHaveLast(cluster, from);
  for (const { name, client } of asked)
    if (name === from && (await client.query('select from pgquorum.quiesce')).rowCount! > 0)
      throw refused(`a migration is running on node ${name}: move the role when it has ended`);
  if (before?.node != null)
    await cluster.decide({ schemas: before.schemas, node: null, from: before.node }, by);
  await cluster.place(asked);
  const last = Math.max(...(await awaitAll(asked.map(({ client }) => readSchemaNumber(client)))));
  if (
    !(await until(async () => (await readSchemaNumber(target)) >= last, { everyMs: 100, withinMs: waitMs }))
  )
    throw refused(
      `node ${node} has not run schema change ${last} yet, and no node is the schema node now: pgquorum status ` +
        'says why; repeat this, or choose another node',
    );
}

/** Returns sessions on the nodes that may have the last schema change. At least one of them has it. */
async function mayHaveLast({ names, sessions }: SchemaCluster, from: string | undefined): Promise<Session[]> {
  if (from === undefined || !names.includes(from))
    return sessions.onAll('one of them may have more schema changes');
  const found = (await sessions.onLive()).filter(({ name }) => name === from);
  if (found.length > 0) return found;
  throw refused(
    `the schema node ${from} is down, and may have changes that no other node has: start it, or remove it as lost`,
  );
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
