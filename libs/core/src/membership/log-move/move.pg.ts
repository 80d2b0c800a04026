/**
 * Moves a running cluster from the WAL to Kafka, edge by edge and without a resync.
 *
 * 1. The cluster decides the move. From then on, processes may have brokers in their settings.
 * 2. A replicator with brokers begins to feed the topic of its node. The peers still read the node's WAL.
 * 3. For each edge into its node, it notes the end of the origin's topic, and after that the end of the origin's WAL.
 * 4. When the edge has applied the WAL up to there, one transaction makes it continue at the noted end of the topic.
 * 5. The slot of the edge is dropped.
 *
 * Invariant: an edge misses no change. A commit before the noted end of the WAL was applied from the WAL. A later one
 * is in the topic after its noted end, or else the topic names another gap than the noted one, which begins a resync.
 * Some changes arrive both ways. That is harmless, as after any crash: their versions show that they are applied.
 *
 * Steps 2 and 4 are single transactions, and the others can be repeated. So the move continues after a crash. An edge
 * whose origin is down, or has no working feed, stays on the WAL meanwhile.
 */
import { requireConfirmedOn, storePosition, type PinnedPosition } from '../../changelog/index.pg.ts';
import { dropSlotsReadBy, TopologyStore } from '../../topology/index.pg.ts';
import { logMoveSetting, movesToKafka } from '../../topology/index.ts';
import { PgquorumError } from '../../platform/errors/error.ts';
import { until } from '../../platform/loops.ts';
import type { Logger } from '../../platform/observability/logger.ts';
import { pause } from '../../platform/runtime.ts';
import { awaitAll } from '../../postgres/await-all.ts';
import type { ClusterNode } from '../../postgres/cluster-node.ts';
import { withConnection } from '../../postgres/connect.pg.ts';
import type { Querying } from '../../postgres/driver/statements.pg.ts';
import { NodeLock } from '../../postgres/node-lock.pg.ts';
import { transaction } from '../../postgres/transaction.pg.ts';
import { edgesIndexSql, hasAppliedSql, hasReachedSql } from '../../replication/apply/reached.ts';

const connection = { application: 'pgquorum move-to-kafka', answerWithinMs: 30_000 };
const pollMs = 250;
const retryMs = 2000;
/** After an edge has moved, its replicator replaces the loop well within this time. */
const replacedWithinMs = 10_000;

/** Step 1. Safe to repeat. */
export async function decideMoveToKafka(
  nodes: ConstructorParameters<typeof TopologyStore>[0],
  by: string,
): Promise<void> {
  await using store = new TopologyStore(nodes);
  if (!movesToKafka(await store.read())) await store.set(logMoveSetting, () => 'kafka', by);
}

/** Whether some of these nodes feed a topic, while some edge still reads the WAL. */
export async function isLogMoving(nodes: readonly ClusterNode[]): Promise<boolean> {
  const readLogs = (client: Querying) => client.query<{ log: string }>('select log from pgquorum.source');
  const found = await awaitAll(nodes.map(({ address }) => withConnection(address, connection, readLogs)));
  const logs = new Set(found.flatMap(({ rows }) => rows.map(({ log }) => log)));
  return logs.has('capture') && logs.has('wal');
}

export const logIsMoving =
  'the move from the WAL to Kafka has not ended: pgquorum status says what it waits for';

/**
 * The feed finds this source without a slot, creates one, and begins the topic with a gap, as after a lost slot. The
 * `log_id` is not empty, because initialization would otherwise create the slot, without a gap.
 */
const beginFeedSql = `with moved as (
    update pgquorum.node n set log = 'kafka' where n.log = 'wal' and n.number = $1 and n.former is null
      and n.pg_upgrade is null returning n.number
  ), first as (
    insert into pgquorum.progress (origin, log, position) select number, 'capture', 0 from moved
  )
  insert into pgquorum.source (origin, log, state, log_id) select number, 'capture', 'creating', 'none' from moved`;

/** Step 2. Does nothing if the node has a feed. Edges that open into the node afterwards read Kafka at once. */
export async function beginFeed(node: ClusterNode): Promise<void> {
  await withConnection(node.address, connection, (client) => client.query(beginFeedSql, [node.number]));
}

export interface MovingEdgeOptions {
  readonly cluster: string;
  readonly origin: ClusterNode;
  readonly target: ClusterNode;
  /** The log that the edge reads now. */
  readonly log: string;
  readonly runEdge: (signal: AbortSignal) => Promise<void>;
  /** Returns the id and the end of the origin's topic. */
  readonly topicEnd: () => Promise<Pick<PinnedPosition, 'logId' | 'position'>>;
  readonly logger: Logger;
}

/** Where an edge leaves the WAL, and where it continues. */
interface Crossing {
  readonly lsn: string;
  /** The last decision about the edges of the origin. A thin edge must not move if it should have been full. */
  readonly edgesIndex: number;
  readonly topic: PinnedPosition;
}

/** Runs an edge of a cluster that has decided to move, and beside it steps 3 to 5. */
export async function runMovingEdge(options: MovingEdgeOptions, signal: AbortSignal): Promise<void> {
  const { cluster, origin, target, log, runEdge, logger } = options;
  const over = new AbortController();
  const stop = AbortSignal.any([signal, over.signal]);
  const found: { crossing?: Crossing } = {};
  const step = async (): Promise<void> => {
    // This runs at each start of the edge, because a restored origin may have its old slots again.
    if (log === 'kafka')
      return withConnection(origin.address, connection, (client) =>
        dropSlotsReadBy(client, cluster, target.name),
      );
    found.crossing = await reachCrossing(options, stop);
    over.abort();
  };
  // Not awaited: a broker or an origin that does not answer must not delay the end of the edge.
  void insist(step, logger, stop);
  try {
    await runEdge(stop);
  } catch (cause) {
    if (found.crossing === undefined) throw cause;
    logger.debug({ err: cause }, 'the edge was interrupted, to move it to Kafka');
  } finally {
    over.abort();
  }
  if (found.crossing === undefined || !(await cross(options, found.crossing, signal))) return;
  logger.info('the edge has moved from the WAL to Kafka');
  await pause(replacedWithinMs, signal);
}

/** Repeats the step until it succeeds or the signal aborts. Never rejects: a failure must not stop the edge. */
async function insist(step: () => Promise<void>, logger: Logger, stop: AbortSignal): Promise<void> {
  let logged = '';
  const isDone = async (): Promise<boolean> => {
    try {
      await step();
      return true;
    } catch (cause) {
      const { message } = cause as Error;
      if (!stop.aborted && message !== logged) logger.info({ reason: message }, 'the move to Kafka waits');
      logged = message;
      return false;
    }
  };
  await until(isDone, { everyMs: retryMs, stop });
}

const feedSql = `select s.gap, p.position::text from pgquorum.source s join pgquorum.progress p using (origin, log)
  where s.log = 'capture' and s.state = 'ready'`;
const walEndSql = `select (pg_current_wal_insert_lsn() - '0/0'::pg_lsn)::text as lsn, ${edgesIndexSql} as "edgesIndex"`;

/** Step 3. Resolves when the edge has passed the crossing, and the feed too, which shows that the feed works. */
function reachCrossing(
  { origin, target, topicEnd }: MovingEdgeOptions,
  signal: AbortSignal,
): Promise<Crossing> {
  return withConnection(origin.address, connection, async (onOrigin) => {
    await requireConfirmedOn(onOrigin, origin, signal);
    const readFeed = async (): Promise<{ gap: string; position: string }> => {
      const [feed] = (await onOrigin.query<{ gap: string; position: string }>(feedSql)).rows;
      if (feed === undefined)
        throw new PgquorumError('not_ready', `node ${origin.name} does not feed its topic yet`);
      return feed;
    };
    // The invariant depends on the order of these three.
    const { gap } = await readFeed();
    const end = await topicEnd();
    const { rows } = await onOrigin.query<Omit<Crossing, 'topic'>>(walEndSql);
    const crossing = { ...rows[0]!, topic: { ...end, gap, slot: null, publication: null } };
    const polling = { everyMs: pollMs, signal };
    await until(async () => BigInt((await readFeed()).position) >= BigInt(crossing.lsn), polling);
    await withConnection(target.address, connection, (onTarget) =>
      until(() => hasPassed(onTarget, origin, crossing), polling),
    );
    return crossing;
  });
}

const passedSql = `select from pgquorum.source s,
    (select $1::smallint as origin, $2::bigint as position, $3::bigint as index) b
  where s.origin = b.origin and s.log = 'wal' and ${hasReachedSql('s', 'b.position')} and ${hasAppliedSql('b')}`;

const hasPassed = async (
  client: Querying,
  origin: ClusterNode,
  { lsn, edgesIndex }: Crossing,
): Promise<boolean> => (await client.query(passedSql, [origin.number, lsn, edgesIndex])).rowCount === 1;

/** Keeps how far the origin's WAL is applied, so that barriers, waits and the lag do not go back. */
const crossSql = `with moved as (update pgquorum.source set log = 'kafka' where origin = $1 and log = 'wal')
  delete from pgquorum.progress where origin = $1 and log = 'wal'
  returning position::text, commit_time::text, changes::text`;
const keepReachedSql = `update pgquorum.progress set commit_lsn = $2, commit_time = $3, changes = $4
  where origin = $1 and log = 'kafka'`;

/** Step 4, under the lock of the edge. Returns false if the edge was closed or has begun a resync meanwhile. */
async function cross(
  { origin, target }: MovingEdgeOptions,
  crossing: Crossing,
  signal: AbortSignal,
): Promise<boolean> {
  if (signal.aborted) return false;
  const lock = await NodeLock.take(target.address, `edge wal ${origin.number}`, signal);
  if (lock === null) return false;
  return lock.connected(target.address, connection, (client) =>
    transaction(client, async () => {
      await client.query('select from pgquorum.source where origin = $1 for update', [origin.number]);
      if (!(await hasPassed(client, origin, crossing))) return false;
      const { rows } = await client.query<Record<'position' | 'commit_time' | 'changes', string>>(crossSql, [
        origin.number,
      ]);
      const { position, commit_time: commitTime, changes } = rows[0]!;
      await storePosition(client, { origin: origin.number, log: 'kafka' }, crossing.topic);
      await client.query(keepReachedSql, [origin.number, position, commitTime, changes]);
      return true;
    }),
  );
}
