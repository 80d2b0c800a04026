/**
 * Runs the jobs of one node, a limited number at a time. Any number of runners may serve the same node, because the
 * lock of each job has one owner (run-job.pg.ts). A frozen owner keeps its lock. So each runner also watches the jobs
 * of other runners, and ends the session of an owner that has fallen silent.
 */
import type pg from 'pg';
import type { Logger } from '../platform/observability/logger.ts';
import { every, type Schedule } from '../platform/loops.ts';
import { locks } from '../postgres/locks.ts';
import { Sessions } from '../postgres/sessions.pg.ts';
import { SilentOwner } from '../postgres/lock-owners.pg.ts';
import { WorkChecks } from '../postgres/work-checks.pg.ts';
import type { ClusterNode } from '../postgres/cluster-node.ts';
import type { JobWorks } from './job.ts';
import { runJob } from './run-job.pg.ts';

const candidatesMax = 200;
const openJobsSql = `exists (select from pgquorum.job j where j.state in ('waiting', 'running'))`;
/**
 * The owner of a job's lock counts as frozen if it sends no statement during this many polls. A live owner regularly
 * queries whether its job was cancelled.
 */
const silentPollsMax = 20;
const watchedMax = 50;
const servedMax = 1000;
/** The maximum number of running jobs of the kinds in `awaited`. */
const awaitedMax = 10;

export interface RunnerOptions {
  readonly home: ClusterNode;
  readonly nodes: readonly ClusterNode[];
  /** The kinds of jobs that this runner can run. Jobs of other kinds wait for another runner. */
  readonly works: JobWorks;
  readonly atOnceMax: number;
  /**
   * Kinds of jobs for which other jobs may wait. They have a limit of their own, because the jobs that wait for them
   * could otherwise use up `atOnceMax` and block them.
   */
  readonly awaited?: readonly string[];
  /**
   * Kinds of jobs that applications start, in any number. They run one at a time beside the others, so that they cannot
   * keep a backup or a repair from running.
   */
  readonly ofApplications?: readonly string[];
  readonly logger: Logger;
}

/** Runs until the signal aborts. The next runner continues the jobs from their checkpoints. */
export async function runJobs(options: RunnerOptions, schedule: Schedule): Promise<void> {
  const { home, works, atOnceMax, awaited = [], ofApplications = [], logger } = options;
  const groups = [
    {
      kinds: Object.keys(works).filter((kind) => !awaited.includes(kind) && !ofApplications.includes(kind)),
      max: atOnceMax,
      running: new Set<string>(),
    },
    { kinds: awaited, max: awaitedMax, running: new Set<string>() },
    { kinds: ofApplications, max: 1, running: new Set<string>() },
  ];
  await using checks = WorkChecks.on(home.address);
  await using sessions = new Sessions([home], { application: 'pgquorum jobs', answerWithinMs: 10_000 });
  const stop = new AbortController();
  const ending = AbortSignal.any([schedule.signal, stop.signal]);
  const running = new Map<string, Promise<void>>();
  const others = new OthersJobs(options);
  /** The callers whose jobs have run, the most recent at the end. `findJobs` prefers the jobs of other callers. */
  let served: string[] = [];
  try {
    await every(schedule, async () => {
      if (!(await checks.isAny(openJobsSql))) return sessions.close();
      const client = await sessions.on(home.name);
      for (const group of groups)
        for (const { id, caller } of await findJobs(client, group, [...running.keys()], served)) {
          if (caller !== null)
            served = [...served.filter((otherCaller) => otherCaller !== caller), caller].slice(-servedMax);
          group.running.add(id);
          const run = runJob({ ...options, id }, ending)
            .catch((cause: unknown) =>
              logger.warn({ job: id, err: cause }, 'a job could not be run and will be retried'),
            )
            .finally(() => {
              group.running.delete(id);
              running.delete(id);
            });
          running.set(id, run);
        }
      await others.poll(client, [...running.keys()]);
    });
  } finally {
    stop.abort();
    await Promise.all(running.values());
  }
}

/**
 * Watches jobs that other runners hold. If a runner has frozen, this ends its session, so that any runner can take the
 * job.
 */
class OthersJobs {
  readonly #options: RunnerOptions;
  #owners = new Map<string, SilentOwner>();

  constructor(options: RunnerOptions) {
    this.#options = options;
  }

  async poll(client: pg.Client, own: readonly string[]): Promise<void> {
    const { works, logger } = this.#options;
    const { rows } = await client.query<{ id: string; key: string }>({
      name: 'running jobs',
      text: `select j.id, ${locks.job('j.id')}::text as key from pgquorum.job j where j.state = 'running'
        and j.kind = any($1::text[]) and j.id <> all($2::uuid[]) order by j.created_at, j.id limit ${watchedMax}`,
      values: [Object.keys(works), own],
    });
    this.#owners = new Map(
      rows.map(({ id }) => [id, this.#owners.get(id) ?? new SilentOwner(silentPollsMax)]),
    );
    for (const { id, key } of rows)
      if (await this.#owners.get(id)!.poll(client, key))
        logger.warn(
          { job: id },
          'the replicator that runs a job no longer responds: its session is terminated',
        );
  }
}

interface Group {
  readonly kinds: readonly string[];
  readonly max: number;
  readonly running: ReadonlySet<string>;
}

/**
 * Finds jobs that are due and that nobody runs: waiting jobs, and jobs in state `running` whose lock is free. The locks
 * that this query takes are released at its end.
 *
 * Callers are served round-robin, so that nobody waits behind all jobs of another caller. The field `caller` in a job's
 * secret says who started the job.
 */
async function findJobs(
  client: pg.Client,
  { kinds, max, running }: Group,
  without: readonly string[],
  served: readonly string[],
): Promise<{ id: string; caller: string | null }[]> {
  const limit = max - running.size;
  if (limit <= 0 || kinds.length === 0) return [];
  const { rows } = await client.query<{ id: string; caller: string | null }>({
    name: 'due jobs',
    text: `with due as materialized (
       select j.id, j.secret ->> 'caller' as caller from pgquorum.job j
       where j.state in ('waiting', 'running') and (j.state = 'running' or j.due_at <= clock_timestamp())
       and j.kind = any($1::text[]) and j.id <> all($2::uuid[])
       order by array_position($4::text[], j.secret ->> 'caller') nulls first, j.created_at, j.id
       limit ${candidatesMax})
     select d.id, d.caller from due d where pg_try_advisory_xact_lock(${locks.job('d.id')}) limit $3`,
    values: [kinds, without, limit, served],
  });
  return rows;
}
