/**
 * Runs the schema changes that no change log will deliver to a node. They are read from pgquorum.schema_change on
 * another node. They run without the rows of their transactions: a resync copies those rows afterwards.
 *
 * If there is an edge from the node that made a schema change, the change is left to that edge: only that edge has the
 * rows that were written before and after it.
 */
import type pg from 'pg';
import { until } from '../../../platform/loops.ts';
import type { Logger } from '../../../platform/observability/logger.ts';
import type { ClusterNode } from '../../../postgres/cluster-node.ts';
import { withConnection } from '../../../postgres/connect.pg.ts';
import type { Querying } from '../../../postgres/driver/statements.pg.ts';
import {
  awaited,
  beginSchemaTransaction,
  failed,
  hasSchemaChange,
  openSchemaSession,
  parseSchemaChange,
  readSchemaNumber,
  runSchemaChange,
  type SchemaChangeRow,
} from './run.pg.ts';
import { shareSigningKeys } from './signature.pg.ts';
import { transaction } from '../../../postgres/transaction.pg.ts';
import { lockCollections } from '../../../tables/catalog.pg.ts';

export interface CatchUpOptions {
  readonly origin: ClusterNode;
  readonly target: ClusterNode;
  /** A session on the target. */
  readonly control: Querying;
  /**
   * Set by the writer after a failover: the nodes that are down. Their changes are not left to their edges. Nor is a
   * change that Kafka does not deliver soon, because a replicator may have failed before it has sent the change.
   */
  readonly away?: readonly string[];
  readonly logger: Logger;
  readonly signal: AbortSignal;
}

const connection = { application: 'pgquorum schema change', answerWithinMs: 60_000 };
const pageChanges = 100;
/**
 * How long to wait for another edge to deliver a schema change. After `withinMs` the wait ends with an error, which
 * health shows.
 */
const otherEdge = { everyMs: 50, withinMs: 15_000 };
const afterFailover = { everyMs: 50, withinMs: 2000 };

/** Returns when the target has the schema changes that the origin has, up to this number. */
export async function runMissedSchemaChanges(
  options: CatchUpOptions,
  upTo = Number.MAX_SAFE_INTEGER,
): Promise<void> {
  const { origin, control } = options;
  const { rows } = await control.query<{ isJoining: boolean }>(
    `select n.joining_since is not null as "isJoining" from pgquorum.node n
      where to_regnamespace('pgquorum_ddl') is not null and (n.joining_since is not null
        or exists (select from pgquorum.topology_part p where p.kind = 'settings' and p.name = 'schema-changes'))`,
  );
  if (rows[0] === undefined) return;
  const { isJoining } = rows[0];
  await withConnection(origin.address, connection, async (source) => {
    await shareSigningKeys(source, [control]);
    if (isJoining && (await readSchemaNumber(control)) === 0) await adoptHistory(source, options);
    const end = Math.min(upTo, await readSchemaNumber(source));
    for (let after = await readSchemaNumber(control); after < end; after += pageChanges)
      for (const change of await readPage(source, after))
        if (change.number <= end) await obtain(change, options);
  });
}

async function readPage(source: pg.Client, after: number): Promise<SchemaChangeRow[]> {
  const { rows } = await source.query<{ json: string }>(
    `select to_jsonb(s)::text as json from pgquorum.schema_change s where s.number > $1
      order by s.number limit ${pageChanges}`,
    [after],
  );
  return rows.map(({ json }) => parseSchemaChange(json));
}

/** The edge that delivers the schema changes of the node $1. A full node waits for no edge from a demoted node. */
const edgeSql = `select s.log from pgquorum.source s join pgquorum.member m on m.number = s.origin
  where m.name = $1 and s.log <> 'capture' and not m.retired and m.change is distinct from 'lost'
    and not (s.log = 'wal' and m.name = any ($2))
    and (select n.learners ? n.name or not n.learners ? m.name from pgquorum.node n)`;

/**
 * Returns when the target has this schema change. Waits if another edge will deliver the change; otherwise runs the
 * change on the target.
 */
export async function obtain(change: SchemaChangeRow, options: CatchUpOptions): Promise<void> {
  const { origin, target, control, away, logger, signal } = options;
  if (await hasSchemaChange(control, change)) return;
  const [edge] = (await control.query<{ log: string }>(edgeSql, [change.node, away ?? []])).rows;
  if (change.node !== origin.name && edge !== undefined) {
    const mayLack = away !== undefined && edge.log !== 'wal';
    const patience = mayLack ? afterFailover : otherEdge;
    if (await until(() => hasSchemaChange(control, change), { ...patience, signal })) return;
    if (!mayLack) throw awaited(change, `the edge from node ${change.node}`);
  }
  if ((await readSchemaNumber(control)) < change.number - 1)
    await runMissedSchemaChanges(options, change.number - 1);
  await awaitEarlierRows(change, options);
  const session = await openSchemaSession({ node: target.address });
  try {
    await beginSchemaTransaction(session.client);
    const hasRun = await runSchemaChange(session, target.address, change);
    await session.client.query('commit');
    if (hasRun) logger.info({ number: change.number }, 'ran a schema change that this node had missed');
  } finally {
    await session.close();
  }
}

/** On a learner: records that the edge has applied all rows before this schema change of another node. */
export const noteReached = (
  { number }: SchemaChangeRow,
  { origin, control }: CatchUpOptions,
): Promise<unknown> =>
  control.query(
    `update pgquorum.source s set schema_reached = $2 from pgquorum.node n
      where n.learners ? n.name and s.origin = $1 and s.schema_reached < $2`,
    [origin.number, number],
  );

/**
 * On a learner: a node other than $1 and $2 whose log has not arrived at the schema change $3. An edge in a resync has
 * no old rows, because it copies the present ones.
 */
const unreachedSql = `select t.name from pgquorum.node n, pgquorum.full_source s
  join pgquorum.topology_node t on t.number = s.origin and t.state <> 'lost' and t.liveness <> 'down'
  where n.learners ? n.name and t.name not in ($1, $2) and s.state = 'ready' and s.schema_reached < $3 limit 1`;

/**
 * A migration drains the logs into the full nodes before it changes a table, but not into a learner. A row of the old
 * form that arrived there afterwards would miss the change, such as `using price * 100`. So a learner runs a schema
 * change only when the logs of all other nodes have arrived at it.
 */
export async function awaitEarlierRows(change: SchemaChangeRow, options: CatchUpOptions): Promise<void> {
  const { origin, control, signal } = options;
  let unreached: string | undefined;
  const areApplied = async (): Promise<boolean> => {
    const { rows } = await control.query<{ name: string }>(unreachedSql, [
      origin.name,
      change.node,
      change.number,
    ]);
    unreached = rows[0]?.name;
    return unreached === undefined || hasSchemaChange(control, change);
  };
  if (!(await until(areApplied, { ...otherEdge, signal })))
    throw awaited(change, `the edge from node ${unreached}`);
}

/** Finds a table that differs from the fingerprint of its last schema change. Returns no row if all tables match. */
const differingSql = `select to_jsonb(s)::text as json, l.name from (
    select distinct on (f.key) f.key as name, f.value, s.number
    from pgquorum.schema_change s, jsonb_each_text(s.fingerprint) f order by f.key, s.number desc
  ) l join pgquorum.schema_change s on s.number = l.number
  where l.value is distinct from pgquorum.table_fingerprint(to_regclass(l.name)) limit 1`;

/**
 * Copies the history of schema changes to a joining node without running them, because that node was given a recent
 * copy of the schema. Fails if its tables do not match the result of that history.
 */
async function adoptHistory(source: pg.Client, { target }: CatchUpOptions): Promise<void> {
  await withConnection(target.address, connection, (client) =>
    transaction(client, async () => {
      await lockCollections(client);
      if ((await readSchemaNumber(client)) > 0) return;
      for (
        let after = 0, page;
        (page = await readPage(source, after)).length > 0;
        after = page.at(-1)!.number
      )
        await client.query(
          `insert into pgquorum.schema_change
            select * from jsonb_populate_recordset(null::pgquorum.schema_change, $1::jsonb)`,
          [JSON.stringify(page)],
        );
      const [differing] = (await client.query<{ json: string; name: string }>(differingSql)).rows;
      if (differing !== undefined)
        throw failed(
          parseSchemaChange(differing.json),
          `the table ${differing.name} of the joining node is not as this change has left it`,
        );
    }),
  );
}
