/**
 * The loop `embedder` of a replicator. It keeps the queue of its node complete, and free of stale entries. If rows wait
 * in the queue and nobody has the embedder lease, the loop takes the lease and embeds for the whole cluster
 * (holder.pg.ts). While no row waits, the loop has no connection of its own.
 */
import type pg from 'pg';
import { holdIfNeeded } from '#core/leases/index.pg.ts';
import { listCollections, type CollectionRow } from '#core/tables/catalog.pg.ts';
import { unknownEndpoint } from '#core/tables/embedder.ts';
import { isPgquorumError } from '#core/platform/errors/error.ts';
import { every, until, type Schedule } from '#core/platform/loops.ts';
import { isLockConflict, isStatementError } from '#core/postgres/classify.ts';
import { withConnection } from '#core/postgres/connect.pg.ts';
import { NodeLock } from '#core/postgres/node-lock.pg.ts';
import { awaitAll } from '#core/postgres/await-all.ts';
import { WorkChecks } from '#core/postgres/work-checks.pg.ts';
import { confirmEmbedders, failedOn } from '#core/ddl/index.pg.ts';
import { Holder, type HolderOptions } from './holder.pg.ts';
import {
  checkEntries,
  deleteOldOffers,
  dueSql,
  hasOldOffersSql,
  isPendingSql,
  hasColumns,
  prepareSession,
  queueConnection,
  scanBatch,
  setProblem,
  unscannedSql,
  mayDeriveSql,
} from './queue.pg.ts';

export const embedderLease = 'pgquorum:embedder';

export interface EmbedderOptions extends HolderOptions {
  readonly cluster: string;
  readonly ttlMs: number;
}

/**
 * SQL: whether rows are due, and this node may take the embedder lease. A joining node may not, because it lacks rows.
 * Nor may a learner, or a node that is not allowed to write embeddings (`mayDeriveSql`).
 */
const needsHolderSql = `(cardinality(${dueSql}) > 0
  and exists (select from pgquorum.node n
    where n.joining_since is null and not n.learners ? n.name and ${mayDeriveSql}))`;

/**
 * SQL: the collections that should be checked: an entry of the queue has waited for some time or has failed, and so may
 * be stale; an offer is old; or an embedder is pending.
 */
const doubtedSql = `array(select c.name from pgquorum.collection c where c.definition ?| '{embedder,nextEmbedder}'
  and (exists (select from pgquorum.embedding_queue q where q.collection = c.name and q.error is not null)
    or (select min(q.since) from pgquorum.embedding_queue q where q.collection = c.name and q.error is null)
      < statement_timestamp() - interval '5 seconds'
    or ${hasOldOffersSql} or ${isPendingSql}))`;

const checkEveryMs = 10_000;
/** One collection is scanned or checked for at most this time. Then the loop goes on to the next collection. */
const turn = { everyMs: 0, withinMs: 500 };

export function runEmbedder(options: EmbedderOptions, schedule: Schedule): Promise<void> {
  const { address } = options.node;
  return NodeLock.hold(address, 'embedder', schedule, async (lock) => {
    await using checks = WorkChecks.on(address);
    const ended = new AbortController();
    const own = { ...schedule, signal: AbortSignal.any([schedule.signal, ended.signal]) };
    const lost = lock.whenLost();
    const loops = [hold, scan, check].map((loop) => loop(options, checks, own));
    try {
      await Promise.race([lost, ...loops]);
    } finally {
      ended.abort();
      await Promise.allSettled(loops);
    }
    await awaitAll(loops);
  });
}

function hold(options: EmbedderOptions, checks: WorkChecks, schedule: Schedule): Promise<void> {
  const { signal } = schedule;
  const needed = { resource: embedderLease, checks, neededSql: needsHolderSql, signal };
  return every(schedule, async () => {
    if (options.embedders.known.length === 0) return;
    const ended = await holdIfNeeded(options, needed, async (lease) => {
      await using holder = new Holder(options);
      return await holder.run({ ...schedule, signal: AbortSignal.any([signal, lease.signal]) });
    });
    // After a failure, wait longer, so that another replicator can take the lease first.
    return ended === 'failing' ? 5 * schedule.everyMs : undefined;
  });
}

function scan(options: EmbedderOptions, checks: WorkChecks, schedule: Schedule): Promise<void> {
  return every(schedule, async () => {
    const names = await checks.ask<string[]>(unscannedSql);
    const goesOn = await forEach(options, names, async (client, { name, table }) => {
      const isDone = async (): Promise<boolean> => {
        await scanBatch(client, table);
        return (await client.query(`select where $1 <> all (${unscannedSql})`, [name])).rowCount === 1;
      };
      await until(isDone, turn);
    });
    return names.length === 0 ? schedule.everyMs : goesOn ? 0 : 5 * schedule.everyMs;
  });
}

function check(options: EmbedderOptions, checks: WorkChecks, schedule: Schedule): Promise<void> {
  const { known } = options.embedders;
  const reached = new Map<string, string>();
  return every({ ...schedule, everyMs: checkEveryMs }, async () => {
    await forEach(options, await checks.ask<string[]>(doubtedSql), async (client, { name, table }) => {
      if (known.length === 0) {
        const { detail } = unknownEndpoint(table.embedded!.columns[0]!.embedder.endpoint, known);
        await setProblem(client, name, `the replicator of ${options.node.name}: ${detail}`);
      }
      const isAtEnd = async (): Promise<boolean> => {
        const last = await checkEntries(client, table, reached.get(name) ?? '');
        reached.set(name, last ?? '');
        return last === null;
      };
      await until(isAtEnd, turn);
      await deleteOldOffers(client, name);
      if (table.embedded!.columns.some(({ embedder }) => embedder.isPending))
        await setProblem(client, name, await whyStillPending(options, name));
    });
  });
}

/** Starts the pending embedders of a collection, because the process that has added them may have failed. */
async function whyStillPending({ nodes }: EmbedderOptions, name: string): Promise<string | null> {
  try {
    await confirmEmbedders({ nodes: nodes.map(({ address }) => address), name });
    return null;
  } catch (cause) {
    if (isLockConflict(cause))
      return `the embedder cannot start while a transaction keeps ${name} locked on a node`;
    if (!isPgquorumError(cause)) throw cause;
    return cause.detail;
  }
}

/**
 * Runs `work` for each named collection. An error in one collection does not hold up the others. Returns whether the
 * work has succeeded for at least one.
 */
async function forEach(
  { node }: EmbedderOptions,
  names: readonly string[],
  work: (client: pg.Client, collection: CollectionRow) => Promise<void>,
): Promise<boolean> {
  if (names.length === 0) return false;
  return withConnection(node.address, queueConnection, async (client) => {
    await prepareSession(client);
    let hasSucceeded = false;
    for (const collection of await listCollections(client)) {
      const { name, table } = collection;
      if (!names.includes(name) || table.embedded === undefined) continue;
      try {
        if (await hasColumns(client, table)) hasSucceeded = await work(client, collection).then(() => true);
        else
          await setProblem(
            client,
            name,
            `a column of the embedder was dropped or changed on node ${node.name}`,
          );
      } catch (cause) {
        if (!isStatementError(cause)) throw cause;
        if (!isLockConflict(cause))
          await setProblem(client, name, failedOn(node.name, cause)).catch(unlessRefused);
      }
    }
    return hasSucceeded;
  });
}

/** Ignores the error of a statement. The server may be full or read-only, which the health check reports. */
function unlessRefused(cause: unknown): void {
  if (!isStatementError(cause)) throw cause;
}
