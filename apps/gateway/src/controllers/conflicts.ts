/** Serves the operations on conflict records. */
import { Controller, Inject, Module } from '@nestjs/common';
import { api, type Input, type Result } from '#api/catalog.ts';
import { parseFence } from '#core/topology/index.ts';
import { checkTenant, plainId, prefixOf, storedId } from '#core/tables/tenants.ts';
import { Aliases, CollectionDirectory } from '#core/ddl/index.pg.ts';
import {
  bulkDecisionJob,
  ConflictRestorer,
  ConflictStore,
  RecordTransactions,
  ResolveCalls,
} from '#core/conflicts/index.pg.ts';
import { JobBoard } from '#core/health/index.pg.ts';
import { ReplicaRouter } from '#core/quorum/index.pg.ts';
import {
  conflictFilter,
  conflictQuery,
  plainConflict,
  type BulkDecision,
  type BulkDecisionArguments,
  type ConflictFilter,
} from '#core/conflicts/index.ts';
import { defaultTimeoutMs, WriteExecutor } from '#core/quorum/index.ts';
import { throwPlain } from '#core/rows/index.ts';
import type { JobView } from '#core/jobs/job.ts';
import { hasCode, PgquorumError } from '#core/platform/errors/error.ts';
import { invalid } from '#core/platform/requests/fields.ts';
import { deadlineIn } from '#core/postgres/deadline.ts';
import { provide, SETTINGS } from '#host/gateway/core.module.ts';
import { deadlineOf, type Call } from '#host/gateway/serving/caller.ts';
import { Serves } from '#host/gateway/serving/decorators.ts';

@Controller()
export class ConflictsController {
  constructor(
    @Inject(Aliases) private readonly aliases: Aliases,
    @Inject(ConflictStore) private readonly store: ConflictStore,
    @Inject(ConflictRestorer) private readonly restorer: ConflictRestorer,
    @Inject(ResolveCalls) private readonly resolver: ResolveCalls,
    @Inject(JobBoard) private readonly jobs: JobBoard,
    @Inject(CollectionDirectory) private readonly directory: CollectionDirectory,
  ) {}

  @Serves(api.listConflicts)
  async list(query: Input<'listConflicts'>, { tenant }: Call): Promise<Result<'listConflicts'>> {
    const page = await this.store.list(
      conflictQuery(await this.#limited(query, tenant)),
      deadlineIn(defaultTimeoutMs),
    );
    return { ...page, items: page.items.map((conflict) => plainConflict(tenant, conflict)) };
  }

  @Serves(api.countConflicts)
  async count(filter: Input<'countConflicts'>, { tenant }: Call): Promise<Result<'countConflicts'>> {
    return this.store.count(
      conflictFilter(await this.#limited(filter, tenant)),
      deadlineIn(defaultTimeoutMs),
    );
  }

  @Serves(api.getConflict)
  async get({ id }: Input<'getConflict'>, { rights, tenant }: Call): Promise<Result<'getConflict'>> {
    const found = plainConflict(tenant, await this.store.get(id, deadlineIn(defaultTimeoutMs)));
    if (found.current === null || rights.has('vectors:read', found.collection)) return found;
    const { version, deleted } = found.current;
    return { ...found, current: { version, deleted } };
  }

  @Serves(api.restoreConflict)
  restore(input: Input<'restoreConflict'>, call: Call): Promise<Result<'restoreConflict'>> {
    return decided(call, this.restorer.restore(decisionCall(input, call)));
  }

  @Serves(api.resolveConflict)
  resolve(input: Input<'resolveConflict'>, call: Call): Promise<Result<'resolveConflict'>> {
    const { metadata, embedding, deleted } = input;
    return decided(
      call,
      this.resolver.resolve({
        ...decisionCall(input, call),
        resolution: { metadata, embedding, deleted },
      }),
    );
  }

  @Serves(api.restoreConflicts)
  restoreMany(selection: Input<'restoreConflicts'>, call: Call): Promise<Result<'restoreConflicts'>> {
    return this.#decideMany('restore', selection, call);
  }

  @Serves(api.resolveConflicts)
  resolveMany(selection: Input<'resolveConflicts'>, call: Call): Promise<Result<'resolveConflicts'>> {
    return this.#decideMany('resolve', selection, call);
  }

  /** Looks up a conflict record for guard.ts, which needs its collection and key to check the caller's rights. */
  async find(id: string): Promise<{ collection: string; key: string; hasTenants: boolean }> {
    const deadline = deadlineIn(defaultTimeoutMs);
    const { collection, key } = await this.store.get(id, deadline);
    const hasTenants = await this.directory.get(collection, deadline).then(
      ({ definition }) => definition.tenant !== undefined,
      (cause: unknown) => {
        if (hasCode(cause, 'collection_not_found')) return false;
        throw cause;
      },
    );
    return { collection, key, hasTenants };
  }

  /** Limits a selection of records to the keys of the tenant. */
  async #limited<T extends Partial<ConflictFilter>>(selection: T, tenant: string | null): Promise<T> {
    if (tenant === null) return selection;
    const { collection: name, key } = selection;
    if (name == null) throw invalid('collection: is required for a tenant');
    const collection = await this.directory.get(name, deadlineIn(defaultTimeoutMs));
    checkTenant(collection, tenant);
    const { table } = collection;
    return {
      ...selection,
      tenant,
      keyPrefix: prefixOf(table, tenant),
      ...(key != null && { key: storedId(table, tenant, key) }),
    };
  }

  /**
   * Starts a job that restores or resolves many conflicts. It checks the caller's rights itself, because the collection
   * is named in the body, which guard.ts does not see.
   */
  async #decideMany(
    action: BulkDecision['action'],
    { state = 'open', ...selection }: Input<'restoreConflicts'>,
    { rights, tenant }: Call,
  ): Promise<{ job: JobView }> {
    if (action === 'resolve' && state !== 'open') throw invalid('state: only open conflicts can be resolved');
    const collection = this.aliases.resolve(selection.collection);
    if (!rights.has(needed, collection))
      throw new PgquorumError('permission_denied', `needs ${needed} on ${selection.collection}`);
    const asked: BulkDecisionArguments = {
      action,
      state,
      ...(await this.#limited({ ...selection, collection }, tenant)),
    };
    return { job: await this.jobs.start(bulkDecisionJob.request(asked)) };
  }
}

const needed = 'conflicts:write';

async function decided<T extends { readonly key: string }>(
  { tenant }: Call,
  deciding: Promise<T>,
): Promise<T> {
  const result = await deciding.catch(throwPlain(tenant));
  return { ...result, key: plainId(tenant, result.key) };
}

const decisionCall = (
  { id, ifMatch, lease, consistency, copies, zones, timeoutMs, onTimeout = 'fail' }: Input<'restoreConflict'>,
  call: Call,
) => ({
  id,
  ifMatch: ifMatch ?? null,
  deadline: deadlineOf(call, timeoutMs ?? call.timeoutMs ?? defaultTimeoutMs),
  level: consistency,
  demand: { copies, zones },
  onTimeout,
  fence: lease === undefined ? undefined : parseFence(lease),
});

@Module({
  controllers: [ConflictsController],
  providers: [
    provide(
      RecordTransactions,
      [ReplicaRouter, WriteExecutor, SETTINGS],
      (router, executor, { consistencyLevel: level }) => new RecordTransactions({ router, executor, level }),
    ),
    provide(ConflictRestorer, [RecordTransactions], (transactions) => new ConflictRestorer(transactions)),
    provide(ResolveCalls, [RecordTransactions], (transactions) => new ResolveCalls(transactions)),
  ],
})
export class ConflictsModule {}
