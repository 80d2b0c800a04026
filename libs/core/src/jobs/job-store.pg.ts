/**
 * Stores and reads the jobs of one node, in pgquorum.job. A running job belongs to the owner of its advisory lock
 * (run-job.pg.ts). Cancelling a job does not need that lock.
 */
import type pg from 'pg';
import { PgquorumError } from '../platform/errors/error.ts';
import { isFinished, type Job, type JobQuery, type JobRequest } from './job.ts';
import { expiryNowSql } from '../postgres/expiry.ts';

type Client = Pick<pg.ClientBase, 'query'>;

const rowsPerStep = 1000;

const time = (column: string): string =>
  `to_char(j.${column} at time zone 'UTC', 'YYYY-MM-DD"T"HH24:MI:SS.US"Z"')`;

/**
 * The columns of `pgquorum.job j` as a Job. Leaves out the part of the progress that only runners use (run-job.pg.ts).
 */
export const jobColumns = `j.id, j.kind, j.arguments, j.state, j.cancel_requested as "cancelRequested",
  j.progress - 'furthest' as progress, j.result, j.error, j.failures,
  ${time('created_at')} as "createdAt", ${time('updated_at')} as "updatedAt"`;

/**
 * Starts a job. The node of `client` stores the job, and is called its home. Without `id`, the job gets a random id.
 */
export async function startJob(
  client: Client,
  { kind, arguments: args, unit, secret, rollsBack }: JobRequest,
  id?: string,
): Promise<Job> {
  const { rows } = await client.query<Job>(
    `insert into pgquorum.job as j (kind, arguments, progress, secret, on_cancel, id)
      values ($1, $2::jsonb, $3::jsonb, $4::jsonb, $5, coalesce($6, gen_random_uuid())) returning ${jobColumns}`,
    [
      kind,
      JSON.stringify(args ?? null),
      JSON.stringify({ done: 0, total: null, unit: unit ?? 'steps' }),
      secret === undefined ? null : JSON.stringify(secret),
      rollsBack === true ? 'rollback' : 'ends',
      id ?? null,
    ],
  );
  return rows[0]!;
}

export async function readJob(client: Client, id: string): Promise<Job | null> {
  const { rows } = await client.query<Job>(`select ${jobColumns} from pgquorum.job j where j.id = $1`, [id]);
  return rows[0] ?? null;
}

/** Lists jobs, newest first. Returns up to `limit` + 1 jobs, so that the caller sees whether another page follows. */
export async function listJobs(client: Client, query: JobQuery): Promise<Job[]> {
  const { state, kind, after, limit } = query;
  const { rows } = await client.query<Job>(
    `select ${jobColumns} from pgquorum.job j
     where ($1::text is null or j.state = $1) and ($2::text is null or j.kind = $2)
       and ($3::timestamptz is null or j.created_at < $3 or (j.created_at = $3 and j.id > $4::uuid))
     order by j.created_at desc, j.id limit $5`,
    [state, kind, after?.createdAt ?? null, after?.id ?? null, limit + 1],
  );
  return rows;
}

/**
 * Cancels a job. A waiting job is cancelled at once, unless it must first undo what it has done. A running job is told
 * to end. Returns null if there is no such job. Throws if the job has already ended in another way, or cannot be
 * cancelled any more.
 */
export async function cancelJob(client: Client, id: string): Promise<Job | null> {
  const { rows } = await client.query<Job>(
    `update pgquorum.job j set cancel_requested = true, updated_at = clock_timestamp(),
      due_at = case when j.state = 'waiting' then clock_timestamp() else j.due_at end,
       failures = 0, failing_since = null, state = case when j.state = 'waiting'
       and j.on_cancel = 'ends' then 'cancelled' else j.state end
     where j.id = $1 and j.state in ('waiting', 'running') and j.on_cancel <> 'refused' returning ${jobColumns}`,
    [id],
  );
  const found = rows[0] ?? (await readJob(client, id));
  if (found !== null && isFinished(found.state) && found.state !== 'cancelled')
    throw new PgquorumError('job_not_cancellable', `job ${id} is ${found.state}`);
  if (found !== null && rows.length === 0 && !isFinished(found.state))
    throw new PgquorumError('job_not_cancellable', `job ${id} has begun a step that cannot be undone`);
  return found;
}

export interface JobRetention {
  readonly keptMs: number;
  readonly keptMax: number;
}

/** Deletes ended jobs that are too old or too many, in small steps. Returns the number of deleted jobs. */
export async function pruneJobs(client: Client, { keptMs, keptMax }: JobRetention): Promise<number> {
  for (let gone = 0; ;) {
    const step = await client.query(
      `delete from pgquorum.job d where d.state in ('done', 'failed', 'cancelled') and d.id = any(array(
         select j.id from pgquorum.job j where j.state in ('done', 'failed', 'cancelled')
           and ((j.updated_at, j.id) <=
           (select f.updated_at, f.id from pgquorum.job f where f.state in ('done', 'failed', 'cancelled')
           order by f.updated_at desc, f.id desc offset $2 limit 1)
             or j.updated_at < ${expiryNowSql()} - $1 * interval '1 millisecond')
         order by j.updated_at, j.id limit ${rowsPerStep}))`,
      [keptMs, keptMax],
    );
    gone += step.rowCount ?? 0;
    if ((step.rowCount ?? 0) < rowsPerStep) return gone;
  }
}
