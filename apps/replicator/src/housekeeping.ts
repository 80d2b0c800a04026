/**
 * Regular maintenance of a node: deletes old records, restores missing publication tables, corrects sequences, keeps
 * the privileges that the database's owner needs for pg_dump, finds local tables with rows, and counts open conflicts.
 */
import type pg from 'pg';
import { reconcilePublication } from '#core/changelog/index.pg.ts';
import { followPartitions, repartitioned } from '#core/tables/partitions.pg.ts';
import { pruneMarkers } from '#core/two-phase/index.pg.ts';
import { reconcileDumpRights } from '#core/tables/dump-rights.pg.ts';
import { dropClosedSlots } from '#core/replication/index.pg.ts';
import { correctSequences, watchLocalTables } from '#core/ddl/index.pg.ts';
import { completeRecords, countOpenConflicts, pruneConflicts } from '#core/conflicts/index.pg.ts';
import { pruneRequests } from '#core/quorum/index.pg.ts';
import { pruneEvents } from '#core/jobs/events/log.pg.ts';
import { pruneJobs } from '#core/jobs/job-store.pg.ts';
import type { Logger } from '#core/platform/observability/logger.ts';
import { every, type Schedule } from '#core/platform/loops.ts';
import { monotonicMs } from '#core/platform/runtime.ts';
import { isConnectionError } from '#core/postgres/classify.ts';
import type { ClusterNode } from '#core/postgres/cluster-node.ts';
import { withConnection } from '#core/postgres/connect.pg.ts';
import type { Replication } from '#host/replicator/replication.ts';
import { endOversleptSessions, resetFutureTimes } from '#core/nodes/index.pg.ts';

const pruneEveryMs = 60_000;
/** The time between two rounds while the cluster is idle. */
const idleEveryMs = 20_000;
const connection = { application: 'pgquorum housekeeping', answerWithinMs: 60_000 };
const jobsKept = { keptMs: 7 * 86_400_000, keptMax: 10_000 };

export const runHousekeeping =
  (r: Replication) =>
  (schedule: Schedule, { name, address }: ClusterNode): Promise<void> =>
    withConnection(address, connection, (client) => {
      const logger = r.logger.child({ node: name });
      let prunedAt = -Infinity;
      let ranAt = -Infinity;
      schedule.healthy?.();
      return every(schedule, async () => {
        if (r.view.board.isIdle && monotonicMs() - ranAt < idleEveryMs) return;
        ranAt = monotonicMs();
        const sessions = await endOversleptSessions(client);
        if (sessions > 0)
          logger.warn({ sessions }, 'the clock has jumped: ended sessions that slept too long');
        // A machine may start with a wrong clock, so nothing expires before the other clocks are known.
        const knowsTime = r.view.nodes.clock.isKnown;
        if (knowsTime && monotonicMs() - prunedAt >= pruneEveryMs) {
          await pruneExpiredRecords(r, client, logger);
          const tables = await resetFutureTimes(client);
          if (tables.length > 0)
            logger.warn({ tables }, 'the clock was set back: reset times that lay in the future');
          prunedAt = monotonicMs();
        }
        await repairPublication(client, logger);
        await dropClosedSlots(client);
        for (const collection of await repartitioned(client))
          await adaptToPartitions(address, collection, logger);
        await advanceSequences(client, logger);
        await reconcileDumpRights(client);
        await findLocalRows(client, logger);
        const records = await completeRecords(client);
        if (records > 0) logger.info({ records }, 'added new columns of the table to its conflict records');
        await updateConflictMetrics(r, client, name);
      });
    });

async function pruneExpiredRecords(
  { settings }: Replication,
  client: pg.Client,
  logger: Logger,
): Promise<void> {
  const requests = await pruneRequests(client, settings.requestRetentionMs);
  const conflicts = await pruneConflicts(client, {
    keptMax: settings.conflictsKeptMax,
    keptMs: settings.conflictsKeptMs,
  });
  const events = await pruneEvents(client, settings.requestRetentionMs);
  const jobs = await pruneJobs(client, jobsKept);
  const markers = await pruneMarkers(client);
  if (requests + conflicts + events + jobs + markers > 0)
    logger.debug(
      { requests, conflicts, events, jobs, markers },
      'deleted expired requests, conflicts, events, jobs and markers of transactions',
    );
}

/** Adds missing tables to the publication. A locked table, or one with a new owner, must not stop the other work. */
async function repairPublication(client: pg.Client, logger: Logger): Promise<void> {
  try {
    const collections = await reconcilePublication(client);
    if (collections.length > 0)
      logger.warn(
        { collections },
        'tables were missing in the publication for a while: the other nodes copy them',
      );
  } catch (cause) {
    if (isConnectionError(cause)) throw cause;
    logger.error({ err: cause }, 'cannot add a table to the publication again');
  }
}

/**
 * Adapts a collection to the current partitions of its table. Uses a separate session, because the update may take
 * long.
 */
async function adaptToPartitions(
  address: ClusterNode['address'],
  collection: string,
  logger: Logger,
): Promise<void> {
  try {
    await withConnection(address, { application: 'pgquorum partitions' }, (client) =>
      followPartitions(client, collection),
    );
  } catch (cause) {
    logger.error({ err: cause, collection }, 'cannot follow the partitions of a table');
  }
}

/** Advances sequences that would return used numbers. A failure must not stop the rest of the maintenance. */
async function advanceSequences(client: pg.Client, logger: Logger): Promise<void> {
  try {
    for (const corrected of await correctSequences(client))
      logger.warn(
        { ...corrected },
        'a sequence would have given out numbers that are taken, and was moved on',
      );
  } catch (cause) {
    if (isConnectionError(cause)) throw cause;
    logger.error({ err: cause }, 'the sequences cannot be checked');
  }
}

/** This reads tables of users. A failure must not stop the rest of the maintenance. */
async function findLocalRows(client: pg.Client, logger: Logger): Promise<void> {
  try {
    await watchLocalTables(client);
  } catch (cause) {
    if (isConnectionError(cause)) throw cause;
    logger.error({ err: cause }, 'the local tables cannot be checked');
  }
}

async function updateConflictMetrics(
  { metrics }: Replication,
  client: pg.Client,
  node: string,
): Promise<void> {
  const { openConflicts } = metrics;
  const counted = new Map(
    (await countOpenConflicts(client)).map(({ collection, count }) => [collection, count]),
  );
  for (const { labels } of (await openConflicts.get()).values)
    if (labels.node === node && !counted.has(String(labels.collection))) openConflicts.remove(labels);
  for (const [collection, count] of counted) openConflicts.set({ node, collection }, count);
}
