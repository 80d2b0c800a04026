/** Attaches tables in a test cluster. The job runs with the same code as in replicators. */
import { attachCollection, type AttachOutcome } from '#features/attach/table/attach.pg.ts';
import { attachJob } from '#features/attach/table/attach-progress.ts';
import { attachWork, type AttachJobOptions } from '#features/attach/table/attach-job.pg.ts';
import { attachRequest, parseAttach } from '#core/ddl/existing/attach-request.ts';
import { runJob } from '#core/jobs/run-job.pg.ts';
import type { Job } from '#core/jobs/job.ts';
import { readJob, startJob } from '#core/jobs/job-store.pg.ts';
import { createLogger } from '#core/platform/observability/logger.ts';
import { parseWith } from '#core/platform/requests/fields.ts';
import type { Cluster } from '../../harness/cluster.ts';
import { pgBin } from '../../support/pg-bin.ts';

export const attach = (cluster: Cluster, name: string, body: object): Promise<AttachOutcome> =>
  attachCollection({
    nodes: cluster.numbered.map((node) => node.address),
    name,
    pgBin,
    request: parseAttach(parseWith(attachRequest, body), { shards: 8, strategy: 'lww' }),
  });

/** Starts the job on the first node. */
export async function startAttachJob(cluster: Cluster, name: string): Promise<string> {
  const client = await cluster.session(0);
  const job = await startJob(client, { kind: attachJob.kind, arguments: { collection: name } });
  await client.end();
  return job.id;
}

/** Runs the job once, until it ends or `stop` aborts. */
export async function runAttachJob(
  cluster: Cluster,
  id: string,
  options: Partial<AttachJobOptions> & { readonly stop?: AbortSignal } = {},
): Promise<Job> {
  const logger = createLogger({ app: 'test', level: 'silent' });
  const { name } = cluster;
  const works = attachJob.runBy(attachWork({ cluster: name, logger, stallMs: 60_000, ...options }));
  await runJob(
    { id, home: cluster.numbered[0]!, nodes: cluster.numbered, works, logger },
    options.stop ?? new AbortController().signal,
  );
  const client = await cluster.session(0);
  const job = await readJob(client, id);
  await client.end();
  return job!;
}

/** Runs the attach, the backfill and the verification. Fails unless the job is done. */
export async function attachAll(
  cluster: Cluster,
  name: string,
  body: object,
): Promise<{ outcome: AttachOutcome; result: unknown }> {
  const outcome = await attach(cluster, name, body);
  const job = await runAttachJob(cluster, await startAttachJob(cluster, name));
  if (job.state !== 'done') throw new Error(`the job is ${job.state}: ${JSON.stringify(job.error)}`);
  return { outcome, result: job.result };
}

/** All rows of a table as text, sorted. */
export async function rowsOf(cluster: Cluster, place: number, table: string): Promise<string[]> {
  const rows = await cluster.query<{ line: string }>(
    place,
    `select t::text as line from ${table} t order by t::text collate "C"`,
  );
  return rows.map(({ line }) => line);
}
