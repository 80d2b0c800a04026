/**
 * A request that deletes or patches by filter. If one batch is enough and is found soon, the request writes it.
 * Otherwise it writes nothing, and starts a job.
 *
 * The keys or the job are the plan of the request. With an idempotency key the plan is its record, which reaches the
 * level before anything is written (writes/records.pg.ts). So a repeat gets the first answer, and does not touch rows
 * that have begun to match since. Each request counts as a retry, because a repeat that finds no plan would change
 * other rows.
 */
import type { CollectionRow } from '../../collections/catalog.pg.ts';
import { checkTenantField, tenantFieldOf } from '../../collections/tenants.ts';
import { isFinished, type JobView } from '../../jobs/job.ts';
import { PgquorumError } from '../../platform/errors/error.ts';
import { invalid } from '../../platform/requests/fields.ts';
import { keyReused } from '../../postgres/request-error.ts';
import type { JobBoard } from '../jobs/board.pg.ts';
import type { ReplicaRouter } from '../routing/replica-router.pg.ts';
import { passesAll, type Filter } from '../search/filter.ts';
import { parseRowFilter } from '../search/filter-sql.ts';
import { checkPatched } from '../writes/attached.ts';
import { metadataText } from '../writes/item.ts';
import type { QuorumReplicator } from '../writes/quorum-replicator.pg.ts';
import {
  findRecords,
  recordTooLate,
  replicateRecord,
  storeRecord,
  type Stored,
} from '../writes/records.pg.ts';
import { keyIdOf } from '../writes/transaction.pg.ts';
import { homesOf } from '../writes/write-order.pg.ts';
import { asRetry, identify, type WriteContext } from '../writes/writer.pg.ts';
import { changeJobRequest } from './change-job.pg.ts';
import { batchRows, type ChangedRows, type RowChange, type RowChanger } from './changer.pg.ts';

/** A request looks at this many pages before it leaves the work to a job. */
const pagesMax = 5;

type Plan<Job> = { readonly ids: readonly string[] } | { readonly job: Job };

export interface ChangeRequest {
  readonly filter?: unknown;
  readonly all?: unknown;
  /** Undefined: the rows are deleted. */
  readonly metadata?: unknown;
}

export function parseChange(
  collection: CollectionRow,
  { filter: given, all, metadata }: ChangeRequest,
  tenant: string | null,
): RowChange {
  if (all !== undefined && typeof all !== 'boolean') throw invalid('all: must be true or false');
  const filter = parseRowFilter(collection, given, tenant);
  if (all !== true && passesAll((given ?? {}) as Filter))
    throw invalid(
      'filter: is missing or empty, so every row would match; if you mean all rows, send "all": true',
    );
  checkPatched(collection, { metadata });
  const tenantField = tenantFieldOf(collection.definition);
  if (tenantField !== undefined) checkTenantField(metadata, tenantField, tenant);
  return { filter, metadata: metadata === undefined ? null : metadataText(metadata) };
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
    const { replicator, changer } = this.#parts;
    await replicator.checkFence(context);
    const plan = await (context.keyed === null
      ? this.#plan(context, change)
      : this.#planOnce(context, change));
    return 'job' in plan ? plan : changer.write(asRetry(context), change, plan.ids);
  }

  async #plan(context: WriteContext, change: RowChange): Promise<Plan<JobView>> {
    const ids = await this.#findAll(context, change);
    return ids === null ? { job: await this.#parts.jobs.start(changeJobRequest(context, change)) } : { ids };
  }

  /** The plan that was stored first counts. Throws if the idempotency key was used with another body. */
  async #planOnce(context: WriteContext, change: RowChange): Promise<Plan<JobView>> {
    const { router, jobs } = this.#parts;
    const { collection, deadline, level, onTimeout } = context;
    const identity = identify(context);
    const key = { request: keyIdOf(identity), bodyHash: identity.bodyHash! };
    const records = await findRecords(router.nodes, key, { level, deadline, final: 'plan' });
    const earlier = records.find(({ kind, content }) => kind === 'plan' && content !== null);
    let stored: Stored | undefined = earlier && { record: earlier, holders: [] };
    let started: JobView | undefined;
    if (stored === undefined) {
      const own = await this.#plan(context, change);
      if ('job' in own) started = own.job;
      const content = JSON.stringify('job' in own ? { job: own.job.id } : own);
      const homes = homesOf(router, collection, { id: key.request });
      try {
        stored = await storeRecord(homes, deadline, { ...key, kind: 'plan', name: '', content });
      } finally {
        // The plan was not stored, or a repeat ran at the same time and was first.
        if (started && stored?.record.content !== content && !isFinished((await jobs.get(started.id)).state))
          await jobs.cancel(started.id);
      }
      if (stored.record.bodyHash !== key.bodyHash) throw new PgquorumError(...keyReused);
    }
    const reached = await replicateRecord(router.nodes, stored, { level, deadline });
    if (reached !== level && onTimeout === 'fail') throw recordTooLate(level);
    const plan = JSON.parse(stored.record.content!) as Plan<string>;
    return 'job' in plan ? { job: plan.job === started?.id ? started : await jobs.get(plan.job) } : plan;
  }

  /** Returns null if that is work for a job. */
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
