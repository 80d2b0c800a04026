/**
 * The job `index` replaces the indexes of a collection after its definition has changed, on one node after the other.
 * Indexes that are no longer in the definition are dropped. This file also has the lock that all jobs take before they
 * change indexes.
 */
import type pg from 'pg';
import { readCollection } from '../../tables/catalog.pg.ts';
import { tableNameOf } from '../../tables/definition.ts';
import type { IndexPart } from '../../tables/indexes.ts';
import { PgquorumError } from '../../platform/errors/error.ts';
import { until } from '../../platform/loops.ts';
import { defineJob, jobWaits, type JobWork } from '../../jobs/job.ts';
import { isStatementError, isTemporary } from '../../postgres/classify.ts';
import { quoteTable } from '../../postgres/identifier.ts';
import { locks } from '../../postgres/locks.ts';
import { collectionNamed } from '../../topology/index.ts';
import { newestTopology } from '../../topology/index.pg.ts';
import { readIndexProgress } from '../indexes/progress.pg.ts';
import { reconcileIndexes } from '../indexes/reconcile.pg.ts';
import { changedIndex } from '../indexes/wanted.ts';
import { failedOn, withCurrentNodes, waitForOthers, type OpenNode } from './nodes.pg.ts';

export interface IndexJob {
  readonly arguments: IndexArguments;
  readonly unit: 'indexes';
  readonly checkpoint: Done;
  readonly result: IndexArguments & { readonly nodes: readonly string[] };
}
export const indexJob = defineJob<IndexJob>({ kind: 'index', unit: 'indexes' });

export interface IndexArguments {
  readonly collection: string;
  readonly parts: readonly IndexPart[];
}

interface Done {
  /** `<node> <part>` of each index that is finished. */
  readonly done: readonly string[];
}

export const indexWork: JobWork<IndexJob> = async (job, { nodes }) => {
  const { collection: name, parts } = job.arguments;
  const decided = collectionNamed(await newestTopology(nodes), name);
  return withCurrentNodes({ nodes, decided, signal: job.signal }, async (open) => {
    let { done }: Done = job.checkpoint ?? { done: [] };
    const progress = (share: number) => ({
      done: done.length + share,
      total: nodes.length * parts.length,
      unit: 'indexes' as const,
    });
    await job.report(progress(0));
    for (const openNode of open)
      for (const part of parts) {
        const { client, node } = openNode;
        const place = `${openNode.name} ${part}`;
        if (done.includes(place)) continue;
        const report = (share: number): Promise<void> => job.report(progress(share));
        // Wait until the asynchronous vector index is built. Only then may the pgvector index that it replaces be
        // dropped.
        if (part === 'embedding') await awaitIndexer(openNode, name, { signal: job.signal, report });
        await changeIndexes(
          openNode,
          name,
          done.length === 0 ? '' : `; completed on ${done.join(', ')}`,
          async () => {
            const collection = await readCollection(client, name);
            if (collection === null) throw new PgquorumError('collection_not_found', `collection ${name}`);
            const wanted = changedIndex(collection, { part, job: job.id });
            const table = tableNameOf(collection.table);
            const hasBuilt = await reconcileIndexes(client, table, wanted, {
              monitor: { node: node.address, onProgress: report },
            });
            // The planner has no statistics for the expressions of a new index until the table is analyzed.
            if (hasBuilt && part === 'ranges') await client.query(`analyze ${quoteTable(table)}`);
          },
        );
        done = [...done, place];
        await job.report(progress(0), { done });
      }
    waitForOthers(nodes, open);
    return { collection: name, parts, nodes: open.map((node) => node.name) };
  });
};

/** Waits up to ten seconds for the asynchronous index. After that the job lets other jobs run, and is retried later. */
async function awaitIndexer(
  { name: node, client }: OpenNode,
  collection: string,
  { signal, report }: { readonly signal: AbortSignal; readonly report: (share: number) => Promise<void> },
): Promise<void> {
  const isBuilt = async (): Promise<boolean> => {
    const found = await readIndexProgress(client, collection);
    if (found.isBuilt) return true;
    if (found.problem !== null)
      throw jobWaits(`${node}: its replicator tries again to build the vector index: ${found.problem}`);
    await report(Math.round(1000 * found.share) / 1000);
    return false;
  };
  if (!(await until(isBuilt, { everyMs: 500, withinMs: 10_000, signal })))
    throw jobWaits(`${node}: its replicator builds the vector index`);
}

/**
 * Runs `work` while no other job changes indexes of the collection on this node. After an error the lock is held until
 * the caller closes the connection. `note` ends the message of the error, and says what other nodes have done.
 */
export async function changeIndexes(
  { name: node, client }: OpenNode,
  collection: string,
  note: string,
  work: () => Promise<unknown>,
): Promise<void> {
  try {
    if (await tryLockIndexes(client, collection)) {
      await work();
      await client.query(`select pg_advisory_unlock(${locks.indexes('$1::text')})`, [collection]);
      return;
    }
  } catch (cause) {
    const code = isStatementError(cause) && !isTemporary(cause) ? 'ddl_failed' : 'replicas_unavailable';
    throw new PgquorumError(code, `${failedOn(node, cause)}${note}`, { cause });
  }
  throw jobWaits(`${node}: another job builds indexes of the collection`);
}

/**
 * Tries the advisory lock on the indexes, and never waits for it. The owner's concurrent index build waits for all
 * running statements, so it would deadlock with a statement that waits for this lock.
 */
async function tryLockIndexes(client: pg.Client, collection: string): Promise<boolean> {
  const { rows } = await client.query<{ locked: boolean }>(
    `select pg_try_advisory_lock(${locks.indexes('$1::text')}) as locked`,
    [collection],
  );
  return rows[0]!.locked;
}
