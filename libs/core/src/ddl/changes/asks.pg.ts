/**
 * The loop `schema` of a replicator. It serves the statements that wait on its node (script/asking.sql): it makes this
 * node the schema node, and holds the permit for as long as a transaction wants it.
 *
 * No promise depends on this loop. A statement checks for itself that it is on the schema node and has the permit, and
 * locks both. The statement also decides how long to wait: the loop gives up when nobody asks any more.
 */
import type pg from 'pg';
import { every, retry, until, type Schedule } from '../../platform/loops.ts';
import type { Logger } from '../../platform/observability/logger.ts';
import { isUnreachable } from '../../postgres/classify.ts';
import type { ClusterNode } from '../../postgres/cluster-node.ts';
import { withConnection } from '../../postgres/connect.pg.ts';
import { locks } from '../../postgres/locks.ts';
import { detailOf } from '../../postgres/sqlstate.ts';
import { WorkChecks } from '../../postgres/work-checks.pg.ts';
import { lockOwnersSql, SchemaCluster, type Waiting } from './cluster.pg.ts';
import { quiesceForStatements } from './quiesce.pg.ts';
import { moveSchemaNode } from './schema-node.pg.ts';
import { withoutLearners } from '../../topology/index.ts';
import { readTopology } from '../../topology/index.pg.ts';

/** `role`: to become the schema node. The script and a label of the metrics have this name for it. */
type Need = 'role' | 'permit';

export interface AsksOptions {
  readonly node: ClusterNode;
  readonly nodes: readonly ClusterNode[];
  readonly logger: Logger;
  readonly onAnswered: (need: Need, outcome: 'granted' | 'refused') => void;
}

const ticketSql = (name: string): string => `pg_sequence_last_value(to_regclass('pgquorum_ddl.${name}'))`;
/** A standby cannot read unlogged sequences. */
const isAskedSql = `case when not pg_is_in_recovery() then
  ${ticketSql('asked')} <> coalesce(${ticketSql('answered')}, 0) end`;
const isWantedSql = (need: Need): string =>
  `exists (${lockOwnersSql(`pgquorum_ddl.wants_${need}`, 'ShareLock')})`;

const answerWithinMs = 20_000;
/** Statements that follow each other more closely than this often share one permit. */
const watchEveryMs = 100;

export async function serveSchemaAsks(options: AsksOptions, schedule: Schedule): Promise<void> {
  const { address } = options.node;
  await using checks = WorkChecks.on(address);
  await every(schedule, async () => {
    if (!(await checks.isAny(isAskedSql))) return;
    const connection = { application: 'pgquorum schema asks', answerWithinMs };
    await withConnection(address, connection, async (client) => {
      // Several replicators may serve this node. The timeout frees the lock of one that is frozen.
      const { rowCount } =
        await client.query(`select set_config('idle_session_timeout', '${answerWithinMs}', false)
        where pg_try_advisory_lock(${locks.schemaAsks})`);
      if (rowCount === 1) await serve(client, options, schedule.signal);
    });
    return watchEveryMs; // a statement whose node has become the schema node may ask for the permit next
  });
}

async function serve(client: pg.Client, options: AsksOptions, stop: AbortSignal): Promise<void> {
  const { node, logger, onAnswered } = options;
  const read = async <T>(sql: string): Promise<T> =>
    (await client.query<{ value: T }>(`select ${sql} as value`)).rows[0]!.value;
  // A statement takes its lock before it draws its ticket, so they are read in the opposite order.
  const ticket = await read<string>(`${ticketSql('asked')}::text`);
  const need = await read<Need | null>(`case when ${isWantedSql('permit')} then 'permit'
    when ${isWantedSql('role')} and not pgquorum_ddl.has_role() then 'role' end`);
  let isAnswered = false;
  const answer = async (refusal: string | null): Promise<void> => {
    if (isAnswered) return;
    isAnswered = true;
    await client.query('update pgquorum_ddl.answer set obstacle = null, refusal = $1', [refusal]);
    await client.query(`select setval('pgquorum_ddl.answered', $1)`, [ticket]);
    if (need !== null) onAnswered(need, refusal === null ? 'granted' : 'refused');
  };
  if (need === null) return answer(null);

  const unwanted = new AbortController();
  const watching = until(() => read<boolean>(`not ${isWantedSql(need)}`), {
    everyMs: watchEveryMs,
    stop: AbortSignal.any([stop, unwanted.signal]),
  }).then(
    () => unwanted.abort(),
    (cause: unknown) => unwanted.abort(cause),
  );
  const waiting: Waiting = {
    withinMs: Infinity,
    stop: unwanted.signal,
    onObstacle: (text) =>
      client.query('update pgquorum_ddl.answer set obstacle = $1 where obstacle is distinct from $1', [text]),
  };
  const attempt = async (): Promise<void> => {
    const nodes = withoutLearners(await readTopology(client), options.nodes);
    const peers = nodes.flatMap(({ name }) => (name === node.name ? [] : name));
    await waiting.onObstacle!(`the answer of node ${peers.join(' or ')} is outstanding`);
    const addresses = nodes.map(({ address }) => address);
    await using cluster = await SchemaCluster.open(addresses, { waiting, answerWithinMs });
    if (need === 'role') await moveSchemaNode(cluster, { node: node.name }).then(() => answer(null));
    else await quiesceForStatements(cluster, node.name, () => answer(null).then(() => watching));
  };
  try {
    // The error of a lost connection names no node. The second attempt names it, or succeeds without it.
    await retry(attempt, {
      on: (cause) => isUnreachable(cause) && !isAnswered && !unwanted.signal.aborted,
      attempts: 2,
    });
    logger.info({ need }, 'served a schema change');
  } catch (cause) {
    logger.warn({ err: cause, need }, 'could not serve a schema change');
    // If this replicator stops, the next one serves the statement.
    if (!stop.aborted) await answer(detailOf(cause));
  } finally {
    unwanted.abort();
    await watching;
  }
}
