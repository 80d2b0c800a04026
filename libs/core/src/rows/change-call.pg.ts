/**
 * A request that deletes or patches by filter. If a short scan finds all matching rows and they fit in one batch, the
 * request changes them. Otherwise it writes nothing, and starts a job.
 *
 * The "plan" of a request is the list of keys to change, or the job to start. With an idempotency key, the plan is
 * stored as the request's record (../writes/records.ts), and reaches the consistency level before a row is written or
 * the job starts. So a repeat gets the first answer, and does not touch rows that have begun to match since. Every
 * request is treated as a possible retry, because a repeat that missed the stored plan would change other rows.
 */
import { insertRecords, readRecords } from '../changelog/index.pg.ts';
import { onFirst } from '../nodes/index.pg.ts';
import { jobView, type JobView } from '../jobs/job.ts';
import { startJob } from '../jobs/job-store.pg.ts';
import type { RequestRecord } from '../model/changes/change.ts';
import { PgquorumError } from '../platform/errors/error.ts';
import { randomId } from '../platform/runtime.ts';
import { keyReused } from '../postgres/request-error.ts';
import { transaction } from '../postgres/transaction.pg.ts';
import type { JobBoard } from '../health/index.pg.ts';
import type { ReplicaRouter } from '../quorum/index.pg.ts';
import {
  asRetry,
  findRecords,
  homesOf,
  identify,
  keyIdOf,
  recordTooLate,
  replicateRecord,
  storeRecord,
  type QuorumReplicator,
  type Stored,
  type WriteContext,
} from '../quorum/index.ts';
import { changeJobRequest } from './change-job.pg.ts';
import { batchRows, type ChangedRows, type RowChanger } from './changer.pg.ts';
import type { RowChange } from './row-change.ts';

/** A request scans at most this many pages before it leaves the work to a job. */
const pagesMax = 5;

interface JobPlan {
  readonly job: string;
  /** The node that is to run the job. */
  readonly home: string;
}

type Plan = { readonly ids: readonly string[] } | JobPlan;

/**
 * Picks the plan that most of the answering nodes have. If few nodes answer, this may be the wrong plan. The request
 * then just fails, because only one plan can reach a majority.
 */
function commonestPlan(records: readonly RequestRecord[]): RequestRecord | undefined {
  const plans = records.filter(({ kind, content }) => kind === 'plan' && content !== null);
  const copies = [...Map.groupBy(plans, ({ content }) => content).values()];
  return copies.toSorted((a, b) => b.length - a.length || a[0]!.atMs! - b[0]!.atMs!)[0]?.[0];
}

export interface ChangeCallParts {
  readonly router: ReplicaRouter;
  readonly replicator: QuorumReplicator;
  readonly changer: RowChanger;
  readonly jobs: JobBoard;
}

export class ChangeCalls {
  readonly #parts: ChangeCallParts;

  constructor(parts: ChangeCallParts) {
    this.#parts = parts;
  }

  async run(context: WriteContext, change: RowChange): Promise<ChangedRows | { readonly job: JobView }> {
    const { replicator, changer, jobs } = this.#parts;
    const impossible = replicator.whyImpossible(context);
    if (impossible !== null) throw impossible;
    await replicator.checkFence(context);
    const write = (ids: readonly string[]) => changer.write(asRetry(context), change, ids);
    if (context.keyed === null) {
      const ids = await this.#findAll(context, change);
      return ids === null ? { job: await jobs.start(changeJobRequest(context, change)) } : write(ids);
    }
    const record = await this.#agreeOnPlan(context, change);
    const plan = JSON.parse(record.content!) as Plan;
    if ('ids' in plan) return write(plan.ids);
    return {
      job: (await this.#startOnce(context, change, { ...plan, record })) ?? (await jobs.get(plan.job)),
    };
  }

  /**
   * Finds or stores the plan on which all tries agree, and returns its record. Throws if the idempotency key was used
   * with another body.
   */
  async #agreeOnPlan(context: WriteContext, change: RowChange): Promise<RequestRecord> {
    const { router, jobs } = this.#parts;
    const { collection, deadline, level, onTimeout } = context;
    const identity = identify(context);
    const key = { request: keyIdOf(identity), bodyHash: identity.bodyHash! };
    const earlier = commonestPlan(await findRecords(router.replicas, key, { level, deadline }));
    let stored: Stored | undefined = earlier && { record: earlier, acked: [] };
    if (stored === undefined) {
      const ids = await this.#findAll(context, change);
      const [home] = ids === null ? await jobs.homes() : [];
      if (ids === null && home === undefined)
        throw new PgquorumError('replicas_unavailable', 'no node could start the job');
      const plan: Plan = ids === null ? { job: randomId(), home: home!.name } : { ids };
      const homes = homesOf(router, collection, { id: key.request });
      stored = await storeRecord(router.replicas, homes, deadline, {
        ...key,
        kind: 'plan',
        name: '',
        content: JSON.stringify(plan),
      });
      if (stored.record.bodyHash !== key.bodyHash) throw new PgquorumError(...keyReused);
    }
    const reached = await replicateRecord(router.replicas, stored, { level, deadline });
    if (reached !== level && onTimeout === 'fail') throw recordTooLate(level);
    return stored.record;
  }

  /**
   * Starts the job. Returns null if an earlier try has started it. A request record named `started` stores this fact,
   * because the job itself is deleted when it is old.
   */
  async #startOnce(
    context: WriteContext,
    change: RowChange,
    { job, home, record }: JobPlan & { readonly record: RequestRecord },
  ): Promise<JobView | null> {
    const started = { ...record, name: 'started', content: null, atMs: null };
    const node = this.#parts.router.nodes.byName(home);
    // The jobs of a removed node are gone with it.
    if (node === undefined) return null;
    return onFirst([node], context.deadline, (client) =>
      transaction(client, async () => {
        await client.query('select pgquorum.lock_request($1)', [record.request]);
        if ((await readRecords(client, [started])).length > 0) return null;
        await insertRecords(client, [started], { isOrigin: true });
        return jobView(await startJob(client, changeJobRequest(context, change), job), home);
      }),
    );
  }

  /**
   * Returns the ids of all matching rows, or null if there is too much work for one request, so that a job must do it.
   */
  async #findAll(context: WriteContext, change: RowChange): Promise<string[] | null> {
    const ids: string[] = [];
    let after: string | null = null;
    for (let pages = 0; pages < pagesMax; pages += 1) {
      const batch = await this.#parts.changer.find(context, change, after);
      if (ids.push(...batch.ids) > batchRows) break;
      if (batch.next === null) return ids;
      after = batch.next;
    }
    return null;
  }
}
