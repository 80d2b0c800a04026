/** Serves the operations on conflict records. */
import { Controller, Inject, Module } from '@nestjs/common';
import { api, type Input, type Result } from '#api/catalog.ts';
import { parseFence } from '#core/cluster/topology/lease-names.ts';
import { ConflictStore } from '#core/data/conflicts/conflict-store.pg.ts';
import {
  conflictFilter,
  conflictQuery,
  type BulkDecisionArguments,
  type BulkDecision,
} from '#core/data/conflicts/query.ts';
import { RecordTransactions } from '#core/data/conflicts/record-transaction.pg.ts';
import { ResolveCalls } from '#core/data/conflicts/resolve-call.pg.ts';
import { ConflictRestorer } from '#core/data/conflicts/restorer.pg.ts';
import { bulkDecisionJob } from '#core/data/conflicts/bulk-decision.pg.ts';
import { JobBoard } from '#core/data/jobs/board.pg.ts';
import { ReplicaRouter } from '#core/data/routing/replica-router.pg.ts';
import { defaultTimeoutMs } from '#core/data/writes/options.ts';
import { QuorumReplicator } from '#core/data/writes/quorum-replicator.pg.ts';
import type { JobView } from '#core/jobs/job.ts';
import { PgquorumError } from '#core/platform/errors/error.ts';
import { invalid } from '#core/platform/requests/fields.ts';
import { deadlineIn } from '#core/postgres/session.pg.ts';
import { provide, settingsToken } from '../core.module.ts';
import type { Call } from '../serving/caller.ts';
import { Serves } from '../serving/decorators.ts';

@Controller()
export class ConflictsController {
  constructor(
    @Inject(ConflictStore) private readonly store: ConflictStore,
    @Inject(ConflictRestorer) private readonly restorer: ConflictRestorer,
    @Inject(ResolveCalls) private readonly resolver: ResolveCalls,
    @Inject(JobBoard) private readonly jobs: JobBoard,
  ) {}

  @Serves(api.listConflicts)
  list(query: Input<'listConflicts'>): Promise<Result<'listConflicts'>> {
    return this.store.list(conflictQuery(query), deadlineIn(defaultTimeoutMs));
  }

  @Serves(api.countConflicts)
  count(filter: Input<'countConflicts'>): Promise<Result<'countConflicts'>> {
    return this.store.count(conflictFilter(filter), deadlineIn(defaultTimeoutMs));
  }

  @Serves(api.getConflict)
  async get({ id }: Input<'getConflict'>, { rights }: Call): Promise<Result<'getConflict'>> {
    const found = await this.store.get(id, deadlineIn(defaultTimeoutMs));
    if (found.current === null || rights.has('vectors:read', found.collection)) return found;
    const { version, deleted } = found.current;
    return { ...found, current: { version, deleted } };
  }

  @Serves(api.restoreConflict)
  restore(input: Input<'restoreConflict'>, call: Call): Promise<Result<'restoreConflict'>> {
    return this.restorer.restore(decisionCall(input, call));
  }

  @Serves(api.resolveConflict)
  resolve(input: Input<'resolveConflict'>, call: Call): Promise<Result<'resolveConflict'>> {
    const { metadata, embedding, deleted } = input;
    return this.resolver.resolve({
      ...decisionCall(input, call),
      resolution: { metadata, embedding, deleted },
    });
  }

  @Serves(api.restoreConflicts)
  restoreMany(selection: Input<'restoreConflicts'>, call: Call): Promise<Result<'restoreConflicts'>> {
    return this.#decideMany('restore', selection, call);
  }

  @Serves(api.resolveConflicts)
  resolveMany(selection: Input<'resolveConflicts'>, call: Call): Promise<Result<'resolveConflicts'>> {
    return this.#decideMany('resolve', selection, call);
  }

  /** Checks the caller's rights here, because the body names the collection. */
  async #decideMany(
    action: BulkDecision['action'],
    { state = 'open', ...selection }: Input<'restoreConflicts'>,
    { rights }: Call,
  ): Promise<{ job: JobView }> {
    if (action === 'resolve' && state !== 'open') throw invalid('state: only open conflicts can be resolved');
    if (!rights.has(needed, selection.collection))
      throw new PgquorumError('permission_denied', `needs ${needed} on ${selection.collection}`);
    const asked: BulkDecisionArguments = { action, state, ...selection };
    return { job: await this.jobs.start(bulkDecisionJob.request(asked)) };
  }
}

const needed = 'conflicts:write';

const decisionCall = (
  { id, ifMatch, lease, consistency, timeoutMs, onTimeout = 'fail' }: Input<'restoreConflict'>,
  call: Call,
) => ({
  id,
  ifMatch: ifMatch ?? null,
  deadline: deadlineIn(timeoutMs ?? call.timeoutMs ?? defaultTimeoutMs, call.signal),
  level: consistency,
  onTimeout,
  fence: lease === undefined ? undefined : parseFence(lease),
});

@Module({
  controllers: [ConflictsController],
  providers: [
    provide(
      RecordTransactions,
      [ReplicaRouter, QuorumReplicator, settingsToken],
      (router, replicator, { consistencyLevel: level }) =>
        new RecordTransactions({ router, replicator, level }),
    ),
    provide(ConflictRestorer, [RecordTransactions], (transactions) => new ConflictRestorer(transactions)),
    provide(ResolveCalls, [RecordTransactions], (transactions) => new ResolveCalls(transactions)),
  ],
})
export class ConflictsModule {}
