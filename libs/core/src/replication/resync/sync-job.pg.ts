/**
 * The job `sync`: a node copies the states of all keys from all other nodes, although no missed changes are known. The
 * change logs continue as before. The copying is a normal resync, done by the replicator that serves the node. The job
 * starts and watches it; cancelling the job does not stop the resync.
 */
import type pg from 'pg';
import { PgquorumError } from '../../platform/errors/error.ts';
import { until } from '../../platform/loops.ts';
import { monotonicMs } from '../../platform/runtime.ts';
import { defineJob, jobWaits, type JobHandle, type JobNode, type JobWork } from '../../jobs/job.ts';
import { isUnreachable } from '../../postgres/classify.ts';
import { withConnection } from '../../postgres/connect.pg.ts';
import { beginResync } from '../../changelog/index.pg.ts';

export interface SyncJob {
  readonly arguments: { readonly node: string };
  readonly unit: 'keys';
  readonly checkpoint: Checkpoint;
  readonly result: { readonly node: string; readonly from: readonly string[] };
}
export const syncJob = defineJob<SyncJob>({ kind: 'sync', unit: 'keys' });

interface Checkpoint {
  /** The numbers of the nodes to copy from. */
  readonly origins: readonly number[];
}

const pollEveryMs = 500;
/** How often to check whether the origins are reachable. */
const askEveryMs = 5000;
const connection = { application: 'pgquorum sync', answerWithinMs: 30_000 };

export const syncWork =
  (): JobWork<SyncJob> =>
  async (job, { nodes }) => {
    const { node: name } = job.arguments;
    const node = nodes.find((candidate) => candidate.name === name);
    if (node === undefined) throw new PgquorumError('node_not_found', `node ${name}`);
    return withConnection(node.address, connection, async (client) => {
      const { origins } = job.checkpoint ?? (await begin(client, job));
      await finished(
        client,
        nodes.filter(({ number }) => origins.includes(number)),
        job,
      );
      return {
        node: name,
        from: nodes.filter((peer) => origins.includes(peer.number)).map((peer) => peer.name),
      };
    });
  };

/** Begins a resync on each edge into the node. An edge that is already in a resync copies everything anyway. */
async function begin(client: pg.Client, job: JobHandle<SyncJob>): Promise<Checkpoint> {
  const { rows } = await client.query<{ origin: number; log: string }>(
    `select origin, log from pgquorum.full_source where state <> 'creating' order by origin`,
  );
  for (const { origin, log } of rows)
    await beginResync(client, {
      origin,
      log,
      reason: 'a sync was requested',
      phase: 'copying',
      synced: null,
    });
  const checkpoint = { origins: rows.map((row) => row.origin) };
  await job.report({ done: 0, unit: 'keys' }, checkpoint);
  return checkpoint;
}

async function finished(
  client: pg.Client,
  origins: readonly JobNode[],
  job: JobHandle<SyncJob>,
): Promise<void> {
  const most = { done: 0, total: 0 };
  let askAtMs = 0;
  const areCopied = async (): Promise<boolean> => {
    const { rows } = await client.query<{ left: number[]; done: number; total: number }>(
      `select coalesce(array_agg(s.origin::int), '{}') as left, coalesce(sum(r.copied), 0)::float8 as done,
        coalesce(sum(r.total), 0)::float8 as total
       from pgquorum.source s join pgquorum.resync r using (origin, log) where s.state = 'resync'
       and s.origin = any($1::smallint[])`,
      [origins.map(({ number }) => number)],
    );
    const { left, done, total } = rows[0]!;
    if (left.length === 0) return true;
    // The sums shrink when an edge finishes, so report their maximum.
    most.done = Math.max(most.done, done);
    most.total = Math.max(most.total, total, most.done);
    await job.report({ ...most, unit: 'keys' });
    if (monotonicMs() >= askAtMs) {
      await refuseUnreachable(origins.filter(({ number }) => left.includes(number)));
      askAtMs = monotonicMs() + askEveryMs;
    }
    return false;
  };
  await until(areCopied, { everyMs: pollEveryMs, signal: job.signal });
}

/**
 * If none of the origins is reachable, ends this run of the job, which runs again later. A run that kept waiting would
 * block other jobs, perhaps one that it is waiting for.
 */
async function refuseUnreachable(origins: readonly JobNode[]): Promise<void> {
  const asked = await Promise.allSettled(
    origins.map(({ name, address }) =>
      withConnection({ ...address, name }, connection, () => Promise.resolve()),
    ),
  );
  if (asked.every((outcome) => outcome.status === 'rejected' && isUnreachable(outcome.reason)))
    throw jobWaits(
      `${origins.map(({ name }) => name).join(', ')} cannot be reached: the copy continues when the connection ` +
        'is back',
    );
}
