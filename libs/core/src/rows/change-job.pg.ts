/**
 * A delete or patch by filter that is too large for one request. The job writes like a gateway does, with connections
 * of its own.
 *
 * The keys of a batch are stored in the checkpoint before they are written, and the batch's idempotency key is the id
 * of the job plus the first key. So after a crash the same batch is repeated, and no row is changed or counted twice.
 */
import { PostgresLeaseNetwork } from '../leases/index.pg.ts';
import { RenewedLeases } from '../leases/index.ts';
import { Nodes } from '../nodes/index.pg.ts';
import { ShardPlacement, type PlacementSettings } from '../topology/index.ts';
import { defineJob, type JobHandle, type JobNode, type JobRequest, type JobWork } from '../jobs/job.ts';
import { BatchSize } from '../platform/batch-size.ts';
import { PgquorumError } from '../platform/errors/error.ts';
import { failpoint } from '../platform/faults/failpoint.ts';
import type { Logger } from '../platform/observability/logger.ts';
import { parseLossless } from '../platform/requests/lossless-json.ts';
import { deadlineIn } from '../postgres/deadline.ts';
import { CollectionDirectory } from '../ddl/index.pg.ts';
import { Fencing, LevelReader, QuorumReplicator, WriteExecutor, type WriteContext } from '../quorum/index.ts';
import { ReplicaRouter, ReplicaStates } from '../quorum/index.pg.ts';
import { splitTenant } from './filters/tenant-filter.ts';
import { batchRows, RowChanger, type Batch } from './changer.pg.ts';
import type { RowChange } from './row-change.ts';
import { RowScanner } from './scanner.pg.ts';

interface RowsJob {
  readonly arguments: Pick<WriteContext, 'demand' | 'onTimeout'> & {
    readonly collection: string;
    /** The epoch of the collection, so that the job does not touch a later collection with the same name. */
    readonly epoch: number;
    readonly consistency: WriteContext['level'];
    /** The tenant that the filter is limited to. That tenant may read the job. */
    readonly tenant?: string | undefined;
  };
  /**
   * `change` has the filter and the patch. It is secret because they contain values of rows. It is JSON text, so that
   * long numbers keep their digits.
   */
  readonly secret: Pick<WriteContext, 'fence'> & { readonly change: string; readonly caller: string };
  readonly unit: 'rows';
  /** The keys of the current batch, whose rows may or may not have been written. `count` does not include them. */
  readonly checkpoint: Batch & { readonly count: number; readonly total: number };
  readonly result: { readonly count: number };
}

export const deleteRowsJob = defineJob<RowsJob>({ kind: 'delete-rows', unit: 'rows' });
export const patchRowsJob = defineJob<RowsJob>({ kind: 'patch-rows', unit: 'rows' });

export const changeJobRequest = (
  { collection: { name, epoch }, level, demand, onTimeout, fence, deadline: { caller } }: WriteContext,
  change: RowChange,
): JobRequest =>
  (change.metadata === null ? deleteRowsJob : patchRowsJob).request(
    {
      collection: name,
      epoch,
      consistency: level,
      ...(Object.values(demand ?? {}).some(Boolean) && { demand }),
      onTimeout,
      tenant: splitTenant(change.filter).tenant ?? undefined,
    },
    { change: JSON.stringify(change), fence, caller: caller?.tenant ?? caller?.principal ?? '' },
  );

/**
 * Limits the size of a batch, because other writers of its rows must wait until the batch commits. Batches of patches
 * stay small, because their rows may have to be sent to the replicas.
 */
const batchLimits = ({ metadata }: RowChange) => ({
  first: batchRows,
  max: metadata === null ? 10_000 : batchRows,
  aimMs: 1000,
});
const batchTimeoutMs = 120_000;
const countTimeoutMs = 3_600_000;

interface WorkOptions {
  readonly settings: PlacementSettings & { readonly cluster: string };
  readonly logger: Logger;
  /** Called for each batch that is written. */
  readonly onChanged: (job: { collection: string; action: 'delete' | 'patch' }, count: number) => void;
}

export const changeRowsWork =
  (options: WorkOptions): JobWork<RowsJob> =>
  async (job, { nodes }) => {
    await using parts = openParts(nodes, options);
    // A node is not used until it has answered a probe.
    await parts.router.nodes.probeNow(deadlineIn(batchTimeoutMs, job.signal));
    return await changeRows(job, parts, options);
  };

async function changeRows(
  job: JobHandle<RowsJob>,
  { router, scanner, changer }: ReturnType<typeof openParts>,
  { onChanged }: WorkOptions,
): Promise<RowsJob['result']> {
  const { collection: name, epoch, consistency: level, demand, onTimeout } = job.arguments;
  const change = parseLossless(job.secret.change) as RowChange;
  const context = async (timeoutMs = batchTimeoutMs): Promise<WriteContext> => {
    const deadline = deadlineIn(timeoutMs, job.signal);
    const collection = await router.directory.getToWrite(name, deadline);
    if (collection.epoch !== epoch)
      throw new PgquorumError('collection_not_found', `collection ${name} was dropped while the job ran`);
    return {
      collection,
      deadline,
      level,
      demand,
      onTimeout,
      keyed: null,
      coordinator: 'primary',
      fence: job.secret.fence,
    };
  };
  const write = async (ids: readonly string[]): Promise<number> => {
    const keyed = {
      principal: 'job',
      idempotencyKey: `${job.id} ${ids[0]}`,
      verb: 'change',
      body: '',
      isRetry: true,
    };
    return (await changer.write({ ...(await context()), keyed }, change, ids)).count;
  };
  let at = job.checkpoint;
  if (at === null) {
    const { collection, deadline } = await context(countTimeoutMs);
    const total = await scanner.count({ collection, deadline, filter: change.filter });
    at = { count: 0, total, ...(await changer.find(await context(), change, null)) };
  }
  for (const size = new BatchSize(batchLimits(change)); ;) {
    await job.report({ done: at.count, total: Math.max(at.count, at.total), unit: 'rows' }, at);
    const { ids } = at;
    const written: number = ids.length === 0 ? 0 : await size.run(() => write(ids), ids.length);
    failpoint('rows-changed');
    onChanged({ collection: name, action: change.metadata === null ? 'delete' : 'patch' }, written);
    const count: number = at.count + written;
    if (at.next === null) {
      await job.report(
        { done: count, total: count, unit: 'rows' },
        { count, total: count, ids: [], next: null },
      );
      return { count };
    }
    at = { count, total: at.total, ...(await changer.find(await context(), change, at.next, size.keys)) };
  }
}

function openParts(members: readonly JobNode[], { settings, logger }: WorkOptions) {
  const nodes = new Nodes(members, { poolMax: 2, application: 'pgquorum rows' });
  const placement = new ShardPlacement(nodes.all, settings);
  nodes.onChange(() => placement.place(nodes.all));
  const states = new ReplicaStates({ nodes, logger, sessionsMax: 1 });
  const router = new ReplicaRouter({ nodes, states, placement, directory: new CollectionDirectory(nodes) });
  const leases = new RenewedLeases(
    new PostgresLeaseNetwork(settings.cluster, () => nodes.all.map(({ address }) => address)),
  );
  const replicator = new QuorumReplicator({ router, logger, fencing: new Fencing(leases.reader) });
  const scanner = new RowScanner(router);
  const changer = new RowChanger({
    scanner,
    executor: new WriteExecutor({ router, replicator }),
    levels: new LevelReader({ router, replicator }),
  });
  return {
    router,
    scanner,
    changer,
    async [Symbol.asyncDispose]() {
      await Promise.all([states.close(), leases.close()]);
      await nodes.close();
    },
  };
}
