/**
 * Pauses schema changes during a join. A joining node gets a copy of the schema first, and the history of schema
 * changes a little later. So no schema change may run while it joins. pgquorum.check_statement refuses schema changes
 * while the topology has a joining node. Until the node is registered, the advisory lock that this file takes has the
 * same effect.
 */
import type pg from 'pg';
import { newestTopology, readTopology } from '../../topology/index.pg.ts';
import { followedNumber, nodeNamed, schemaChangesOf } from '../../topology/index.ts';
import { PgquorumError } from '../../platform/errors/error.ts';
import { until } from '../../platform/loops.ts';
import type { ClusterNode } from '../../postgres/cluster-node.ts';
import { locks } from '../../postgres/locks.ts';
import { Sessions } from '../../postgres/sessions.pg.ts';
import { readSchemaNumber } from '../../replication/index.pg.ts';
import { settleSchemaNode } from '../../ddl/index.pg.ts';

export interface SchemaPauseOptions {
  readonly joiner: string;
  readonly nodes: readonly ClusterNode[];
  readonly signal: AbortSignal;
}

const connection = { application: 'pgquorum joining', answerWithinMs: 30_000 };
const polling = { everyMs: 200, withinMs: 300_000 };

/**
 * Blocks schema changes, waits until all nodes have run the last one, and then calls `register`, which checks the
 * database and makes it a node.
 */
export async function withoutSchemaChanges<T>(
  { joiner, nodes, signal }: SchemaPauseOptions,
  register: () => Promise<T>,
): Promise<T> {
  if (schemaChangesOf(await newestTopology(nodes)) === null) return register();
  const wait = async (what: string, isDone: () => Promise<boolean>): Promise<void> => {
    if (await until(isDone, { ...polling, signal })) return;
    signal.throwIfAborted();
    throw new PgquorumError('not_ready', `${what}: add the node again later`);
  };
  await using sessions = new Sessions(nodes, connection);
  let schemaNode = '';
  // Poll for the lock instead of waiting for it. A waiting lock request would make the next statement of a running
  // migration fail. The role does not leave a node on which the lock is held.
  const lockSql = `select where case when pgquorum_ddl.keep_role() then pg_try_advisory_lock(${locks.joining}) end`;
  await wait('a migration or another join is running', async () => {
    schemaNode = await settleSchemaNode(nodes.map(({ address }) => address));
    return (await (await sessions.on(schemaNode)).query(lockSql)).rowCount === 1;
  });
  const origin = await sessions.on(schemaNode);
  const last = await readSchemaNumber(origin);
  for (const { name, client } of await sessions.onAll())
    await wait(`node ${name} has not run schema change ${last}`, () => hasFollowed(client, last));
  // The copy of the schema would lack an index that is not valid yet.
  for (const { name, client } of await sessions.onAll())
    await wait(
      `node ${name} is still building an index`,
      async () => (await client.query('select from pgquorum.index_build')).rowCount === 0,
    );
  const result = await register();
  await wait(
    `node ${schemaNode} does not know of node ${joiner}`,
    async () => nodeNamed(await readTopology(origin), joiner) !== undefined,
  );
  return result;
}

const hasFollowed = async (client: pg.Client, last: number): Promise<boolean> =>
  (await readSchemaNumber(client)) >= last && followedNumber(await readTopology(client)) >= last;

/** Waits a little until the schema node knows that the node has joined, so that a migration can follow at once. */
export async function schemaChangesResumed({ joiner, nodes, signal }: SchemaPauseOptions): Promise<void> {
  const node = schemaChangesOf(await newestTopology(nodes))?.node;
  if (node == null) return;
  await using sessions = new Sessions(
    nodes.filter(({ name }) => name === node),
    connection,
  );
  const joiningSql = `select from pgquorum.topology_node n where n.name = $1 and n.state = 'joining'`;
  const isKnown = async (): Promise<boolean> => {
    const [origin] = await sessions.onLive();
    return (await origin?.client.query(joiningSql, [joiner]))?.rowCount !== 1;
  };
  await until(isKnown, { ...polling, withinMs: 30_000, signal });
}
