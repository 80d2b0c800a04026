/**
 * Makes a node the schema node, for a statement, a migration, a join or an operator.
 *
 * Invariant: at most one node accepts schema changes, and that node has all earlier ones. So a move takes two
 * decisions. After the first decision there is no schema node. The second follows when the old schema node has stored
 * the first decision, and the new schema node has caught up with the old one. If a move ends in between, the next move
 * completes it. Of two moves at once, one fails at a decision, and begins again.
 *
 * A failover of the writer is the exception: it names the new schema node in one decision, without the old one. A
 * change that only the old one has is then late, and no other node ever runs it (docs/internals/writer.md).
 */
import {
  followedNumber,
  isLearner,
  lastSchemaNode,
  schemaChangesOf,
  schemaChangesRevision,
  schemaCutsOf,
} from '../../topology/index.ts';
import type { NodeAddress } from '../../platform/config/settings.ts';
import { hasCode, PgquorumError } from '../../platform/errors/error.ts';
import { retry, until } from '../../platform/loops.ts';
import { awaitAll } from '../../postgres/await-all.ts';
import { locks } from '../../postgres/locks.ts';
import type { Session } from '../../postgres/sessions.pg.ts';
import { logsOf, reachedOn, readSchemaNumber } from '../../replication/index.pg.ts';
import { drain } from '../../replication/index.ts';
import { lockOwnersSql, refused, SchemaCluster } from './cluster.pg.ts';
import { placeSchemaNode } from './place.pg.ts';

interface Move {
  readonly node: string;
  /** Further schemas to replicate. */
  readonly added?: readonly string[];
  readonly by?: string | undefined;
}

/** The node that last was the schema node. If there is none, the oldest node. */
export function defaultSchemaNode({ topology, names }: SchemaCluster): string {
  const last = lastSchemaNode(schemaChangesOf(topology));
  return names.find((name) => name === last) ?? names.find((name) => !isLearner(topology, name))!;
}

/** Returns the schema node. If there is none, a node becomes it. */
export async function settleSchemaNode(nodes: readonly NodeAddress[]): Promise<string> {
  await using cluster = await SchemaCluster.open(nodes);
  const node = defaultSchemaNode(cluster);
  await ensureSchemaNode(cluster, { node });
  return node;
}

/** Makes `to` the schema node, if `from` still is that: after a move of the writer, or before a demotion. */
export async function replaceSchemaNode(
  nodes: readonly { readonly address: NodeAddress }[],
  { from, to }: Readonly<Record<'from' | 'to', string>>,
  stop: AbortSignal,
): Promise<void> {
  const addresses = nodes.map(({ address }) => address);
  await using cluster = await SchemaCluster.open(addresses, { waiting: { withinMs: 30_000, stop } });
  if (lastSchemaNode(schemaChangesOf(cluster.topology)) === from) await moveSchemaNode(cluster, { node: to });
}

/** Like `moveSchemaNode`, but needs no decision if the node is the schema node already. */
export async function ensureSchemaNode(cluster: SchemaCluster, move: Move): Promise<void> {
  if (schemaChangesOf(cluster.topology)?.node === move.node) {
    const client = await cluster.sessions.onIfUp(move.node);
    if ((await client?.query('select where pgquorum_ddl.has_role()'))?.rowCount === 1) return;
  }
  await moveSchemaNode(cluster, move);
}

export const moveSchemaNode = (cluster: SchemaCluster, move: Move): Promise<void> =>
  retry(() => tryMove(cluster, move), {
    ...cluster.waiting,
    on: (cause) => hasCode(cause, 'version_mismatch'),
    onRetry: () => cluster.refresh(),
  });

/** The last schema change that is not late. A node that has just returned may not know the cuts $1 itself. */
const lastInTimeSql = `select coalesce(max(s.number), 0)::float8 as last from pgquorum.schema_change s
  where not exists (select from jsonb_to_recordset($1) c (number bigint, revision bigint)
    where s.number > c.number and s.revision < c.revision)`;

async function tryMove(cluster: SchemaCluster, { node, by, ...move }: Move): Promise<void> {
  const before = schemaChangesOf(cluster.topology);
  if (before === null && move.added === undefined)
    throw refused('schema changes are not replicated: run pgquorum schema-changes on <schema>');
  cluster.requireFull(node);
  const from = cluster.names.find((name) => name === lastSchemaNode(before));
  const live = await (from === undefined
    ? cluster.sessions.onAll('one of them may have more schema changes')
    : cluster.sessions.onLive());
  const old = live.find(({ name }) => name === from);
  if (from !== undefined && old === undefined)
    throw refused(
      `the schema node ${from} is down, and may have changes that no other node has: start it, or remove it as lost`,
    );
  const target = live.find(({ name }) => name === node);
  if (target === undefined) throw refused(`node ${node} is down`);
  if ((await target.client.query('select where pgquorum.has_late_change()')).rowCount === 1)
    throw refused(`node ${node} has a late schema change, and must be removed: pgquorum status says more`);
  if (old === undefined) await cluster.place(live, placeSchemaNode);
  else if (old !== target) {
    await stepDown(cluster, old, by);
    await catchUp(cluster, { old, target });
  } else if (before!.node === null) await giveWay(cluster, old);

  // Other nodes count too, because the old schema node may have been restored from a backup.
  const cuts = JSON.stringify(schemaCutsOf(cluster.topology));
  const numbers = await awaitAll(
    live.map(({ client }) => client.query<{ last: number }>(lastInTimeSql, [cuts])),
  );
  const last = Math.max(...numbers.map(({ rows }) => rows[0]!.last));
  const down = cluster.names.filter((name) => !live.some((session) => session.name === name));
  if (last < followedNumber(cluster.topology) && down.length > 0)
    throw refused(
      `node ${down.join(', ')} is down, and may have schema change ${last + 1}: start it, or remove it`,
    );
  await cluster.wait(
    `node ${node} has not run schema change ${last} yet: pgquorum status says why`,
    async () => (await readSchemaNumber(target.client)) >= last,
  );
  const schemas = new Set([...(schemaChangesOf(cluster.topology)?.schemas ?? []), ...(move.added ?? [])]);
  await cluster.propose({ schemas: [...schemas].toSorted(), node }, by);
  await cluster.place([target], placeSchemaNode);
  await target.client.query('update pgquorum_ddl.answer set incarnation = pgquorum_ddl.incarnation()');
}

/** Transactions that ask for the schema node count too. Otherwise two nodes could replace each other for ever. */
const usersSql = `${lockOwnersSql('pgquorum_ddl.wants_role', 'ShareLock')}
  union ${lockOwnersSql('pgquorum_ddl.replicated_schema', 'RowShareLock')}`;

/** Returns when no node accepts schema changes. */
async function stepDown(cluster: SchemaCluster, old: Session, by: string | undefined): Promise<void> {
  const { schemas, node } = schemaChangesOf(cluster.topology)!;
  const isChanging = `a transaction on node ${old.name} is changing the schema`;
  await old.client.query(`select pg_try_advisory_lock_shared(${locks.schemaMove})`);
  if (node !== null) {
    await hasPermit(old);
    await cluster.outwait(old, usersSql, isChanging);
    await old.client.query('select pgquorum.send_new_sequences()');
    await cluster.propose({ schemas, node: null, from: old.name }, by);
    // The next decision must be based on this one, and not on that of another move.
    if (schemaChangesOf(cluster.topology)?.from !== old.name)
      throw new PgquorumError('version_mismatch', 'another node has become the schema node: repeat this');
  }
  await cluster.place([old], placeSchemaNode);
  await cluster.wait(isChanging, async () => !(await hasPermit(old)));
}

/** The other move may be stuck, or its process frozen. */
const giveWayMs = 15_000;

/**
 * Lets a move to another node finish. The old schema node has nothing to catch up with, so it would win every race for
 * the second decision, and stay the schema node for as long as it has statements.
 */
async function giveWay({ waiting, topology }: SchemaCluster, { client }: Session): Promise<void> {
  const isOverSql = `select where pg_try_advisory_xact_lock(${locks.schemaMove})
    or exists (select from pgquorum_ddl.replicated_schema s where s.revision > $1 and s.schema_node is not null)`;
  const isOver = async (): Promise<boolean> => {
    if ((await client.query(isOverSql, [schemaChangesRevision(topology)])).rowCount === 1) return true;
    await waiting.onObstacle?.('another node is fetching the role');
    return false;
  };
  await until(isOver, { ...waiting, everyMs: 100, withinMs: giveWayMs });
}

const rowsWithinMs = 5000;

async function catchUp(
  cluster: SchemaCluster,
  { old, target }: Record<'old' | 'target', Session<NodeAddress>>,
): Promise<void> {
  // A tool records its migration in a row after the statement, and the next tool reads that row. The history of schema
  // changes does not depend on rows, so the move goes on if they are late.
  const [from, to] = logsOf(await reachedOn([old, target]));
  await drain([from!], [to!], { withinMs: rowsWithinMs });
  // New sequences are divided among the nodes that the topology of the schema node has.
  const knowsSql = 'select from pgquorum.topology t where t.index >= $1';
  await cluster.wait(
    `node ${target.name} lacks decisions of the cluster: pgquorum status says why`,
    async () => (await target.client.query(knowsSql, [cluster.topology.index])).rowCount === 1,
  );
}

/** Whether statements have the permit on this node. Throws during a migration or a join, which take long. */
async function hasPermit({ name, client }: Session): Promise<boolean> {
  const { rows } = await client.query<{ isJoining: boolean; isAsked: boolean | null }>(
    `select pgquorum.is_joining() as "isJoining",
      (select q.is_asked from pgquorum.quiesce q where q.state <> 'closed') as "isAsked"`,
  );
  const { isJoining, isAsked } = rows[0]!;
  if (isJoining) throw refused(`a node is joining, and ${name} stays the schema node until it has joined`);
  if (isAsked === false)
    throw refused(
      `pgquorum migrate is running for node ${name}: wait until it has ended, or give it another --node`,
    );
  return isAsked !== null;
}
