/** The operations on conflict records. */
import { parseFence } from '#core/cluster/topology/lease-names.ts';
import {
  parseConflictFilter,
  parseConflictQuery,
  parseSettleMany,
  type SettleMany,
} from '#core/data/conflicts/query.ts';
import type { RecordCall } from '#core/data/conflicts/record-transaction.pg.ts';
import type { ResolveCalls, ResolveResult } from '#core/data/conflicts/resolve-call.pg.ts';
import type { ConflictRestorer, RestoreResult } from '#core/data/conflicts/restorer.pg.ts';
import type { ConflictCount, ConflictStore } from '#core/data/conflicts/conflict-store.pg.ts';
import type { ConflictView } from '#core/data/conflicts/view.ts';
import { settleConflictsJob } from '#core/data/conflicts/settle-many.pg.ts';
import { PgquorumError } from '#core/platform/errors/error.ts';
import type { JobBoard } from '#core/data/jobs/board.pg.ts';
import type { JobView } from '#core/jobs/job.ts';
import { deadlineIn } from '#core/postgres/session.pg.ts';
import { isObject } from '#core/platform/requests/fields.ts';
import { defaultTimeoutMs, parseLevelOptions } from '#core/data/writes/consistency.ts';
import type { Identity } from '../access/identity.ts';
import type { ReadCall, WriteCall } from './caller.ts';

export interface SettleCall extends ReadCall, Pick<WriteCall, 'lease'> {
  /** The version that the key must have, as it was sent. */
  readonly ifMatch: string | null;
}

export class ConflictOperations {
  readonly #store: ConflictStore;
  readonly #restorer: ConflictRestorer;
  readonly #resolver: ResolveCalls;

  readonly #jobs: JobBoard;

  constructor(parts: {
    store: ConflictStore;
    restorer: ConflictRestorer;
    resolver: ResolveCalls;
    jobs: JobBoard;
  }) {
    this.#jobs = parts.jobs;
    this.#store = parts.store;
    this.#restorer = parts.restorer;
    this.#resolver = parts.resolver;
  }

  list(query: Readonly<Record<string, unknown>>): Promise<{ items: ConflictView[]; nextCursor?: string }> {
    return this.#store.list(parseConflictQuery(query), deadlineIn(defaultTimeoutMs));
  }

  count(query: Readonly<Record<string, unknown>>): Promise<{ items: ConflictCount[]; total: number }> {
    return this.#store.count(parseConflictFilter(query), deadlineIn(defaultTimeoutMs));
  }

  get(id: string): Promise<ConflictView> {
    return this.#store.get(id, deadlineIn(defaultTimeoutMs));
  }

  restore(id: string, { ifMatch, ...call }: SettleCall): Promise<RestoreResult> {
    return this.#restorer.restore({ id, ifMatch, ...levelOf(call) });
  }

  resolve(id: string, body: unknown, { ifMatch, ...call }: SettleCall): Promise<ResolveResult> {
    return this.#resolver.resolve({ id, body, ifMatch, ...levelOf(call) });
  }

  /**
   * Restores or resolves all conflicts of a collection that match the body. Checks the caller's rights here, because
   * the body names the collection.
   */
  async settleMany(action: SettleMany['action'], body: unknown, { rights }: Identity): Promise<JobView> {
    const { filter } = parseSettleMany(isObject(body) ? { ...body, action } : body);
    const collection = filter.collection!;
    if (!rights.has(needed, collection))
      throw new PgquorumError('permission_denied', `needs ${needed} on ${collection}`);
    const given = Object.fromEntries(Object.entries(filter).filter(([, value]) => value !== null));
    return this.#jobs.start({
      kind: settleConflictsJob,
      arguments: { action, ...given },
      unit: 'conflicts',
    });
  }
}

const needed = 'conflicts:write';

function levelOf({ options, caller, lease }: Omit<SettleCall, 'ifMatch'>): Omit<RecordCall, 'id'> {
  const { timeoutMs, level, onTimeout } = parseLevelOptions(options);
  const fence = lease === undefined ? undefined : parseFence(lease);
  return { deadline: deadlineIn(timeoutMs, caller.signal), level, onTimeout, fence };
}
