/** Copies the objects of the attached schemas from an active node to a database that is about to join. */
import type pg from 'pg';
import { readTopology } from '../../topology/index.pg.ts';
import { schemaChangesOf } from '../../topology/index.ts';
import { listCollections } from '../../tables/catalog.pg.ts';
import { tableNameOf } from '../../tables/definition.ts';
import type { NodeAddress } from '../../platform/config/settings.ts';
import type { ClusterNode } from '../../postgres/cluster-node.ts';
import {
  createMissing,
  findLack,
  planSequences,
  readDatabases,
  separateSequences,
  sessionsOn,
} from '../../ddl/index.pg.ts';

export interface SchemasOptions {
  readonly joiner: NodeAddress;
  readonly nodes: readonly ClusterNode[];
  readonly pgBin?: string | undefined;
  readonly signal?: AbortSignal | undefined;
}

/**
 * Creates the objects on the joining database and returns null, or returns the problems that prevent this. If
 * `mayCreate` is false, only returns the problems, which may be none. Returns null too if no schema is attached.
 */
export async function createAttachedSchemas(
  { joiner, nodes, pgBin, signal }: SchemasOptions,
  mayCreate: boolean,
): Promise<string[] | null> {
  const model = (nodes.find(({ joining }) => joining !== true) ?? nodes[0]!).address;
  await using sessions = sessionsOn([
    model,
    ...nodes.map(({ address }) => address).filter((address) => address !== model),
    joiner,
  ]);
  const collections = await listCollections(await sessions.on(model.name));
  const marked = collections.filter(({ definition }) => definition.attached?.withSchema);
  // Include the schemas whose schema changes are replicated: a migration may have created one that has no table yet.
  const replicates = schemaChangesOf(await readTopology(await sessions.on(model.name)))?.schemas ?? [];
  const schemas = [...new Set([...marked.map(({ table }) => table.schema), ...replicates])];
  if (schemas.length === 0) return null;
  // In a replicated schema, the tables that pgquorum has created are copied like the others. Migrations may have given
  // them triggers and grants, and views and foreign keys may need them.
  const tablesOf = (isCopied: boolean) =>
    collections
      .filter(({ table }) => (table.attached !== undefined || replicates.includes(table.schema)) === isCopied)
      .map(({ table }) => tableNameOf(table));
  const all = await sessions.onAll();
  const places = [all[0]!, all.at(-1)!];
  const replicated = tablesOf(true);
  const sequences = {
    places: all,
    schemas,
    replicated,
    nodesEver: await countNodesEver(all[0]!.client, joiner.name),
  };
  const numbers = await planSequences(sequences);
  const [source, target] = await readDatabases(places, { schemas, own: tablesOf(false), pgBin, signal });
  const lack = await findLack(source!, { ...target!, client: places[1]!.client }, schemas);
  const found = [
    ...[...lack.refusals, ...numbers.refusals].map(({ reason, wayOut }) => `${reason}: ${wayOut}`),
    ...(lack.script.length === 0
      ? []
      : [`${joiner.name} lacks what the attached schemas need (as a superuser: ${lack.script.join('; ')})`]),
  ];
  if (found.length > 0 || !mayCreate) return found;
  await createMissing({ node: joiner, lack, source: places[0]!.client, replicated, isJoining: true, signal });
  await separateSequences(sequences);
  return null;
}

/** Counts the nodes that the cluster has had before the joining one, which may be registered already. */
export async function countNodesEver(client: pg.ClientBase, joiner: string): Promise<number> {
  const { rows } = await client.query(
    `select from pgquorum.topology_node n where n.role <> 'witness' and (n.name <> $1 or n.state = 'removed')`,
    [joiner],
  );
  return rows.length;
}
