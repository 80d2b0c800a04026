/**
 * The job `verify`: compares collections on all nodes, shard by shard, and repairs them if asked to. Its checkpoint
 * holds the next shard and the report so far, so another runner can continue there. A shard that was half done is
 * compared again; keys that were already repaired are equal then.
 */
import type { Limiters } from '../../platform/bandwidth/limiter.ts';
import { listCollections } from '../../tables/catalog.pg.ts';
import { noteComparedSql } from '../../tables/unversioned-writes.ts';
import { PgquorumError } from '../../platform/errors/error.ts';
import { defineJob, type JobHandle, type JobWork } from '../../jobs/job.ts';
import type { Logger } from '../../platform/observability/logger.ts';
import { withConnection } from '../../postgres/connect.pg.ts';
import { awaitAll } from '../../postgres/await-all.ts';
import type { ClusterNode } from '../../postgres/cluster-node.ts';
import { CollectionPass } from './collection-pass.pg.ts';
import { emptyReport, type Report } from './report.ts';
import { parseVerifyRequest, verifyArguments, type VerifyArguments } from './request.ts';

export interface VerifyJob {
  readonly arguments: VerifyArguments;
  readonly unit: 'shards';
  readonly checkpoint: Checkpoint;
  readonly result: VerifyArguments & Report;
}
export const verifyJob = defineJob<VerifyJob>({ kind: 'verify', unit: 'shards' });

interface Checkpoint {
  readonly collection: string;
  /** The next shard to compare. */
  readonly shard: number;
  /** When the first shard of the collection was read, by the clock of the node on which the job was started. */
  readonly began: string;
  /** Whether all nodes took part in the comparison of the collection's earlier shards. */
  readonly isWhole: boolean;
  /** The number of keys that still differ in the collections before this one. */
  readonly leftBefore: number;
  readonly done: number;
  readonly report: Report;
}

interface Target {
  readonly name: string;
  readonly shards: number;
}

export interface VerifyWorkOptions {
  readonly cluster: string;
  readonly logger: Logger;
  readonly catchUpMs?: number;
  readonly pageKeys?: number;
  readonly limiters?: Limiters;
}

/** Shards without differences are compared quickly, so the checkpoint is saved only after this many of them. */
const checkpointEvery = 16;

export const verifyWork =
  (options: VerifyWorkOptions): JobWork<VerifyJob> =>
  async (job, { home, nodes }) => {
    const request = parseVerifyRequest(
      job.arguments,
      nodes.map((node) => node.name),
    );
    const targets = await targetsOf(home, request.collection);
    const before = job.checkpoint;
    const report = before?.report ?? emptyReport();
    const total = targets.reduce((sum, target) => sum + target.shards, 0);
    const progress = { done: before?.done ?? 0, total, unit: 'shards' as const };
    for (const target of targets) {
      if (before !== null && target.name < before.collection) continue;
      const resumed = before?.collection === target.name ? before : null;
      const began = resumed?.began ?? (await timeOf(home));
      const first = resumed?.shard ?? 0;
      const wasWhole = resumed?.isWhole ?? true;
      const leftBefore = resumed?.leftBefore ?? leftIn(report);
      const all = { ...options, ...request, nodes, job };
      const at = { target, first, began, wasWhole, leftBefore, report, progress };
      const isWhole = await verifyCollection(all, at);
      if (isWhole && request.deep && leftIn(report) === leftBefore)
        await recordCompared(nodes, target.name, began);
    }
    return { ...verifyArguments(request), ...report };
  };

/** The number of keys that still differ, or are undecided. */
const leftIn = ({ byOutcome, inFlight }: Report): number =>
  byOutcome.found + byOutcome.refused + byOutcome.left + inFlight;

const connection = { application: 'pgquorum verify', answerWithinMs: 30_000 };

const timeOf = (node: ClusterNode): Promise<string> =>
  withConnection(node.address, connection, async (client) => {
    const { rows } = await client.query<{ now: string }>('select clock_timestamp()::text as now');
    return rows[0]!.now;
  });

const recordCompared = (nodes: readonly ClusterNode[], collection: string, began: string): Promise<unknown> =>
  awaitAll(
    nodes.map(({ address }) =>
      withConnection(address, connection, (client) => client.query(noteComparedSql, [collection, began])),
    ),
  );

async function targetsOf(home: ClusterNode, only: string | null): Promise<Target[]> {
  const collections = await withConnection(home.address, connection, listCollections);
  const found = collections.map(({ name, table }) => ({ name, shards: table.shards }));
  if (only === null) return found.toSorted((a, b) => (a.name < b.name ? -1 : 1));
  const named = found.find((target) => target.name === only);
  if (named === undefined) throw new PgquorumError('collection_not_found', `collection ${only}`);
  return [named];
}

/** Returns whether all nodes took part. */
async function verifyCollection(
  options: VerifyWorkOptions &
    Pick<ReturnType<typeof parseVerifyRequest>, 'deep' | 'repair'> & {
      readonly nodes: readonly ClusterNode[];
      readonly job: JobHandle<VerifyJob>;
    },
  at: {
    readonly target: Target;
    readonly first: number;
    readonly began: string;
    readonly wasWhole: boolean;
    readonly leftBefore: number;
    readonly report: Report;
    readonly progress: { done: number; readonly total: number; readonly unit: 'shards' };
  },
): Promise<boolean> {
  const { target, first, began, leftBefore, report, progress } = at;
  const { job } = options;
  await using pass = await CollectionPass.open(
    { ...options, collection: target.name, signal: job.signal },
    report,
  );
  const isWhole = at.wasWhole && pass.complete;
  const shards = Array.from({ length: target.shards - first }, (_, place) => first + place);
  await pass.digest(shards);
  for (const shard of shards) {
    job.signal.throwIfAborted();
    const { differences } = report;
    await pass.shard(shard);
    await pass.recordUnrepaired(shard);
    progress.done += 1;
    const keep =
      report.differences > differences || progress.done % checkpointEvery === 0 || shard === shards.at(-1);
    const checkpoint: Checkpoint = {
      collection: target.name,
      shard: shard + 1,
      began,
      isWhole,
      leftBefore,
      done: progress.done,
      report,
    };
    await job.report(progress, keep ? checkpoint : undefined);
  }
  return isWhole;
}
