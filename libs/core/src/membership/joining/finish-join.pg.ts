/**
 * Watches a node that joins, and finishes the join. When the node has copied the data of all its peers, its vector
 * indexes are built, which is much faster than adding row by row to an index. When the node also has what was written
 * in the meantime, it becomes a node like the others. If the process is killed, the next one does the remaining steps.
 * Of several processes, only one builds the indexes.
 *
 * The indexes are built concurrently, although that takes longer. A plain build locks the table, so the node could not
 * apply changes for all that time, and the other nodes would have to keep them.
 *
 * The purge horizons are copied last. Below a horizon, an absent key counts as purged. That conclusion would be wrong
 * while the node is still copying its data.
 */
import type pg from 'pg';
import { copyRecords } from '../../changelog/index.pg.ts';
import { fullNodeNamed, shardMaps, type Topology } from '../../topology/index.ts';
import { listCollections, type CollectionRow } from '../../tables/catalog.pg.ts';
import { tableNameOf } from '../../tables/definition.ts';
import { Sessions } from '../../postgres/sessions.pg.ts';
import {
  additionsOf,
  createAddition,
  deferredIndexes,
  readIndexProgress,
  reconcileIndexes,
  vectorIndexesOf,
  type Addition,
} from '../../ddl/index.pg.ts';
import { monotonicMs } from '../../platform/runtime.ts';
import { wantedIndexes } from '../../ddl/index.ts';
import { PgquorumError } from '../../platform/errors/error.ts';
import { emitEvent } from '../../jobs/events/log.pg.ts';
import { failpoint } from '../../platform/faults/failpoint.ts';
import { startJob } from '../../jobs/job-store.pg.ts';
import type { Logger } from '../../platform/observability/logger.ts';
import { until, type Schedule } from '../../platform/loops.ts';
import { isLockConflict, isStatementError, isUnreachable } from '../../postgres/classify.ts';
import { quoteTable } from '../../postgres/identifier.ts';
import { withConnection } from '../../postgres/connect.pg.ts';
import { NodeLock } from '../../postgres/node-lock.pg.ts';
import { transaction } from '../../postgres/transaction.pg.ts';
import { takeShardsJob } from '../../rebalancing/index.ts';
import type { ClusterNode } from '../../postgres/cluster-node.ts';
import { newestTopology, readTopology, storeTopology } from '../../topology/index.pg.ts';
import { hasApplied } from '../../replication/index.pg.ts';

export interface FinishJoinOptions {
  readonly node: ClusterNode;
  readonly others: readonly ClusterNode[];
  readonly logger: Logger;
}

/** Runs until the signal aborts or an error occurs. */
export async function runFinishJoin(
  options: FinishJoinOptions,
  { everyMs, signal, healthy }: Schedule,
): Promise<void> {
  // There is no deadline for answers, because building an index may take hours.
  const connection = { application: 'pgquorum joining', signal };
  try {
    await withConnection(options.node.address, connection, async (client) => {
      healthy?.();
      const isJoined = async (): Promise<boolean> => {
        const place = await readPlace(client);
        if (place === 'copied') await finishAlone(options, client, signal);
        return place === 'joined';
      };
      await until(isJoined, { everyMs, signal });
    });
    await untilAborted(signal);
  } catch (cause) {
    if (!signal.aborted) throw cause;
  }
}

/**
 * Waits until the signal aborts. After the join there is nothing left to do: an active node does not join again while a
 * process serves it.
 */
const untilAborted = (signal: AbortSignal): Promise<void> =>
  new Promise((resolve) => {
    if (signal.aborted) resolve();
    else signal.addEventListener('abort', () => resolve(), { once: true });
  });

/**
 * A condition on pgquorum.node n: the node is still copying data. While another node is being removed as lost, this
 * node must still copy the writes of the lost node that the others have.
 */
const copyingSql = `(n.edges_index < 0
  or exists (select from pgquorum.source s where s.log <> 'capture' and s.state <> 'ready')
  or exists (select from pgquorum.member m where not m.spare and not m.retired and m.change = 'lost'))`;

async function readPlace(client: pg.Client): Promise<'joined' | 'copying' | 'copied'> {
  const { rows } = await client.query<{ joining: boolean; copying: boolean }>(
    `select n.joining_since is not null as joining, ${copyingSql} as copying from pgquorum.node n`,
  );
  if (!rows[0]!.joining) return 'joined';
  return rows[0]!.copying ? 'copying' : 'copied';
}

async function finishAlone(
  { node, others, logger }: FinishJoinOptions,
  client: pg.Client,
  signal: AbortSignal,
): Promise<void> {
  const lock = await NodeLock.take(node.address, 'finish join', signal);
  if (lock === null) return;
  try {
    failpoint('join-copied');
    for (const collection of await listCollections(client))
      for (const index of wantedIndexes(collection)) {
        if (!(await reconcileIndexes(client, tableNameOf(collection.table), [index]))) continue;
        logger.info({ index: index.name }, 'created an index');
        failpoint('join-index-built');
      }
    await makeAdditions({ others, logger }, client);
    await awaitVectorIndexes(client, signal);
    // Skip a node that is down. When that node is back, it sends its remaining changes here, as to all other nodes.
    await Promise.all(
      others.map((other) =>
        takeRest(other, node, signal).catch((cause: unknown) => {
          if (!isUnreachable(cause)) throw cause;
        }),
      ),
    );
    await takeHorizons(client, [node, ...others]);
    failpoint('join-horizons-taken');
    await lock.check();
    const done = await endJoining(client, node.name);
    if (done.rowCount === 0) return;
    await emitEvent(client, 'replica-status', {
      replica: done.rows[0]!.number,
      status: 'active',
      was: 'joining',
    });
    logger.info('the node has joined');
  } finally {
    await lock.release();
  }
}

/**
 * Waits until the node has applied the changes of `other`, and copies the request records of `other`. Each record must
 * be on a majority of all nodes, and edges bring only the records of direct peers.
 */
async function takeRest(other: ClusterNode, node: ClusterNode, signal: AbortSignal): Promise<void> {
  await hasApplied(other, [node], signal);
  await using sessions = new Sessions([other, node], {
    application: 'pgquorum joining',
    answerWithinMs: 30_000,
  });
  await copyRecords(await sessions.on(other.name), await sessions.on(node.name), signal);
}

const indexesWithinMs = 3_600_000;

/** Waits a limited time for the asynchronous vector indexes. Without them, searches are slow but still correct. */
async function awaitVectorIndexes(client: pg.Client, signal: AbortSignal): Promise<void> {
  const deadline = { atMs: monotonicMs() + indexesWithinMs };
  for (const { name, definition } of await listCollections(client)) {
    const isOver = async (): Promise<boolean> => {
      const { isBuilt, problem } = await readIndexProgress(client, name);
      return isBuilt || problem !== null;
    };
    if (definition.index.type === 'async') await until(isOver, { everyMs: 500, deadline, signal });
  }
}

/**
 * Ends the join. The same transaction starts the job that moves shards to the node, for collections that are not
 * complete on every node. So a crash cannot come between the two.
 */
async function endJoining(client: pg.Client, name: string): Promise<pg.QueryResult<{ number: number }>> {
  return transaction(client, async () => {
    // Lock the row first. A transaction that makes this node copy its data again (retire.pg.ts) locks it too. So the
    // next statement sees that new copy, and does not end the join.
    await client.query('select from pgquorum.node for update');
    const done = await client.query<{ number: number }>(
      `update pgquorum.node n set joining_since = null where n.joining_since is not null and not ${copyingSql}
        returning n.number`,
    );
    if (done.rowCount === 1) await startTakingShards(client, await readTopology(client), name);
    return done;
  });
}

export async function startTakingShards(client: pg.Client, topology: Topology, name: string): Promise<void> {
  const node = fullNodeNamed(topology, name);
  if (shardMaps(topology).size > 0 && node !== undefined && node.withoutShards === undefined)
    await startJob(client, takeShardsJob.request({ nodes: [name] }));
}

/**
 * Copies the purge horizons from the topology. A horizon is stored on every member before it is decided, and nothing
 * below it is purged before that. This node is a member, so it already has the horizons that were raised since its
 * registration. The topology has the older ones.
 */
export async function takeHorizons(client: pg.Client, nodes: readonly ClusterNode[]): Promise<void> {
  await storeTopology(client, await newestTopology(nodes));
  await client.query(
    `insert into pgquorum.horizon as h (collection, shard, hlc, clock, epoch)
     select t.collection, t.shard, t.hlc, t.clock, t.epoch from pgquorum.topology_horizon t
     on conflict (collection, shard) do update set clock = pgquorum.clock_join(h.clock, excluded.clock),
     hlc = greatest(h.hlc, excluded.hlc), epoch = greatest(h.epoch, excluded.epoch)`,
  );
}

async function fromAny<T>(others: readonly ClusterNode[], read: (peer: pg.Client) => Promise<T>): Promise<T> {
  let failure: unknown = new PgquorumError('not_ready', 'no other node can be reached');
  for (const { address } of others) {
    try {
      return await withConnection(address, { application: 'pgquorum joining', answerWithinMs: 30_000 }, read);
    } catch (cause) {
      failure = cause;
    }
  }
  throw failure;
}

/**
 * Returns the vector indexes of attached tables. For each table it takes the indexes of the first node that has any,
 * because the owner may have left them out on some nodes.
 */
async function vectorIndexes(
  others: readonly ClusterNode[],
  attached: readonly CollectionRow[],
): Promise<Addition[]> {
  if (attached.length === 0) return [];
  const asked = await Promise.allSettled(
    others.map((other) =>
      fromAny([other], (peer) => transaction(peer, () => vectorIndexesOf(peer, attached))),
    ),
  );
  const answers = asked.flatMap((outcome) =>
    outcome.status === 'fulfilled' ? [Map.groupBy(outcome.value, ({ table }) => quoteTable(table))] : [],
  );
  if (answers.length === 0) throw asked.find((outcome) => outcome.status === 'rejected')!.reason;
  const tables = new Set(answers.flatMap((answer) => [...answer.keys()]));
  return [...tables].flatMap((table) => answers.find((answer) => answer.has(table))!.get(table)!);
}

/**
 * Creates on the joining node the objects, such as indexes, that users have added to pgquorum's tables on other nodes.
 * Also creates the vector indexes of attached tables. If an object cannot be created, the error is logged, and the join
 * continues.
 */
async function makeAdditions(
  { others, logger }: Pick<FinishJoinOptions, 'others' | 'logger'>,
  client: pg.Client,
): Promise<void> {
  const collections = await listCollections(client);
  const own = collections.filter(({ definition }) => definition.attached === undefined);
  const attached = collections.filter(({ definition }) => definition.attached !== undefined);
  const additions = await fromAny(others, (peer) => transaction(peer, () => additionsOf(peer, own)));
  additions.push(...(await vectorIndexes(others, attached)));
  for (const addition of additions) {
    const { kind, table, name, statement } = addition;
    // If the table is being attached at the moment, the attach job builds the index.
    if ((await deferredIndexes(client, table)).some((index) => index.name === name)) continue;
    try {
      if ((await createAddition(client, addition)) && kind === 'index') failpoint('join-index-built');
    } catch (cause) {
      // After a deadlock or a lock timeout, the loop starts again and repeats the statement.
      if (!isStatementError(cause) || isLockConflict(cause)) throw cause;
      logger.error(
        { err: cause, table: quoteTable(table), statement },
        'this statement failed here, although the other nodes have the object: run it by hand',
      );
    }
  }
}
