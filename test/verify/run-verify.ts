/** Runs a verification directly, without a job runner. */
import type { JobHandle } from '#core/jobs/job.ts';
import type { Report } from '#core/replication/verify/report.ts';
import {
  verifyWork,
  type VerifyJob,
  type VerifyWorkOptions,
} from '#core/replication/verify/verify-job.pg.ts';
import { listeningLogger } from '#testing/logger.ts';
import type { Cluster } from '../harness/cluster.ts';

export interface RunVerify extends Partial<VerifyWorkOptions> {
  readonly checkpoint?: unknown;
  readonly signal?: AbortSignal;
  readonly onReport?: (done: number, checkpoint: unknown) => void;
}

export async function runVerify(
  cluster: Cluster,
  request: Readonly<Record<string, unknown>>,
  { checkpoint = null, signal = new AbortController().signal, onReport, ...options }: RunVerify = {},
): Promise<Report> {
  const job: JobHandle<VerifyJob> = {
    id: '00000000-0000-0000-0000-000000000000',
    arguments: request,
    checkpoint: checkpoint as VerifyJob['checkpoint'] | null,
    signal,
    secret: undefined,
    isRollback: false,
    reportLast: () => Promise.reject(new Error('a verification has no irrevocable step')),
    report: (progress, kept) => {
      signal.throwIfAborted();
      // The checkpoint in the form in which the database returns it.
      onReport?.(progress.done, kept === undefined ? undefined : JSON.parse(JSON.stringify(kept)));
      return Promise.resolve();
    },
  };
  const work = verifyWork({ cluster: cluster.name, logger: listeningLogger().logger, ...options });
  const { numbered: nodes } = cluster;
  return work(job, { home: nodes[0]!, nodes });
}

/** Sets the progress of replication as if all logs were read to their ends, without applying any change. */
export async function pretendCaughtUp(cluster: Cluster): Promise<void> {
  await cluster.everywhere(
    `insert into pgquorum.progress (origin, log, position, commit_lsn)
      select s.origin, s.log, 9000000000000000, 9000000000000000
      from pgquorum.source s
     on conflict (origin, log) do update set position = excluded.position`,
  );
}
