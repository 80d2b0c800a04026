/**
 * The job `index` rebuilds indexes from the definition of a collection on all nodes, one node after the other and
 * concurrently. Searches use the old index until the new one is complete. Then the new index replaces the old one in a
 * short transaction. Indexes that are no longer in the definition are dropped.
 */
import type pg from 'pg';
import { buildIndex } from '../../collections/build-index.pg.ts';
import { readCollection, type CollectionRow } from '../../collections/catalog.pg.ts';
import { createIndex, indexName, nextIndexName, type IndexPart } from '../../collections/indexes.ts';
import { indexesHere } from '../../collections/indexes-here.pg.ts';
import { PgquorumError } from '../../platform/errors/error.ts';
import { defineJob, type JobWork } from '../../jobs/job.ts';
import { quoteName, quoteTable } from '../../postgres/identifier.ts';
import { locks } from '../../postgres/locks.ts';
import { transactionWith } from '../../postgres/transaction.pg.ts';
import { collectionNamed } from '../../cluster/topology/topology.ts';
import { newestTopology } from '../../cluster/control/store.pg.ts';
import { fullName } from './check.pg.ts';
import { indexFailure } from './index.pg.ts';
import { withCurrentNodes, waitForOthers } from './nodes.pg.ts';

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
  /** `<node> <part>` of the index that is complete but has not replaced the old one yet. */
  readonly built: string | null;
}

/** Users have to wait behind a lock request that waits, so it must not wait long. The job tries again. */
const lockTimeoutMs = 1000;

export const indexWork: JobWork<IndexJob> = async (job, { nodes }) => {
  const { collection: name, parts } = job.arguments;
  const decided = collectionNamed(await newestTopology(nodes), name);
  return withCurrentNodes({ nodes, decided, signal: job.signal }, async ({ open }) => {
    let { done, built }: Done = job.checkpoint ?? { done: [], built: null };
    const total = nodes.length * parts.length;
    const report = (): Promise<void> =>
      job.report({ done: done.length, total, unit: 'indexes' }, { done, built });
    for (const { name: node, client } of open)
      for (const part of parts) {
        const place = `${node} ${part}`;
        if (done.includes(place)) continue;
        try {
          await beAlone(client, { node, name });
          const collection = await readCollection(client, name);
          if (collection === null) throw new PgquorumError('collection_not_found', `collection ${name}`);
          if (built !== place) {
            built = (await build(client, collection, part)) ? place : null;
            await report();
          }
          if (built === place) await takePlace(client, collection, part);
        } catch (cause) {
          throw indexFailure(node, cause, done.length === 0 ? '' : `; completed on ${done.join(', ')}`);
        }
        done = [...done, place];
        built = null;
        await report();
      }
    waitForOthers(nodes, open);
    return { collection: name, parts, nodes: open.map((node) => node.name) };
  });
};

/**
 * Throws instead of waiting for the lock. A concurrent build waits for all sessions that are in a statement, also for
 * one that waits for this lock. The two would block each other.
 */
export async function beAlone(
  client: pg.Client,
  { node, name }: { node: string; name: string },
): Promise<void> {
  if (!(await isAlone(client, name)))
    throw new PgquorumError('replicas_unavailable', `${node}: another job builds indexes of the collection`);
}

/** Takes the lock if it is free. The session then keeps it. */
export async function isAlone(client: pg.Client, collection: string): Promise<boolean> {
  const { rows } = await client.query<{ alone: boolean }>(
    `select pg_try_advisory_lock(${locks.indexes('$1::text')}) as alone`,
    [collection],
  );
  return rows[0]!.alone;
}

const nextName = ({ table }: CollectionRow): string =>
  quoteTable({ schema: table.schema, name: nextIndexName(table) });
const placeName = ({ table }: CollectionRow, part: IndexPart): string =>
  quoteTable({ schema: table.schema, name: indexName(table, part) });

/** Returns false if the definition has no such index here. Then the old index is dropped too. */
async function build(client: pg.Client, collection: CollectionRow, part: IndexPart): Promise<boolean> {
  // Left over from a run that was interrupted. The definition may have changed since.
  await client.query(`drop index concurrently if exists ${nextName(collection)}`);
  const wanted = (await indexesHere(client, collection)).find((index) => index.part === part);
  if (wanted === undefined) {
    await client.query(`drop index concurrently if exists ${placeName(collection, part)}`);
    return false;
  }
  const { table } = collection;
  const next = { ...wanted, name: nextIndexName(table) };
  return buildIndex(client, {
    table: fullName(collection),
    schema: table.schema,
    name: next.name,
    statement: createIndex(table, next),
  });
}

const takePlace = (client: pg.Client, collection: CollectionRow, part: IndexPart): Promise<unknown> =>
  transactionWith(client, { settings: { lock_timeout: lockTimeoutMs } }, async () => {
    await client.query(`drop index if exists ${placeName(collection, part)}`);
    await client.query(
      `alter index ${nextName(collection)} rename to ${quoteName(indexName(collection.table, part))}`,
    );
  });
