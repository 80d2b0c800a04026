/**
 * Applies a batch of changes to a node although some of them may fail. Temporary errors are retried. After that the
 * batch is divided until the failing change is alone and all others are applied. The caller decides what happens to a
 * change that still fails. Used by lanes, parked changes, copies of states, and replays.
 */
import type { DataChange } from '../../../model/changes/change.ts';
import { backoffMs } from '../../../platform/backoff.ts';
import type { NodeAddress } from '../../../platform/config/settings.ts';
import { isPgquorumError } from '../../../platform/errors/error.ts';
import type { Logger } from '../../../platform/observability/logger.ts';
import { jittered, monotonicMs, sleep } from '../../../platform/runtime.ts';
import { isStalePlan } from '../../../postgres/classify.ts';
import { sqlStateOf, isCondition } from '../../../postgres/sqlstate.ts';
import type { UnversionedRows } from '../target/outcomes.ts';
import type { ApplySession } from '../target/session.pg.ts';
import { stampRows } from '../target/stamp.pg.ts';
import { classifyFailure, type Failure } from './failure.ts';

/** The reason why a change could not be applied. */
export type Obstacle = Extract<Failure, { code: string }>;

export interface ApplyInPartsOptions<T> {
  readonly node: NodeAddress;
  readonly logger: Logger;
  /** When it aborts, changes that are not applied yet are dropped. */
  readonly signal?: AbortSignal;
  /** The session that `apply` uses. */
  readonly session: () => ApplySession | null;
  /** Called before each attempt. Returns the items that must still be applied. */
  readonly choose?: (items: readonly T[]) => Promise<readonly T[]>;
  /** Applies all items in one transaction, or none. */
  readonly apply: (items: readonly T[]) => Promise<unknown>;
  /** Called when the connection is lost, before the next attempt. If omitted, the call rejects. */
  readonly reconnect?: (cause: unknown) => Promise<void>;
  /** How often the whole batch is retried after a temporary error, such as a lock of another session. */
  readonly retries: number;
  /** How to divide a batch. Default: into halves. If it returns a single part, the items are not divided further. */
  readonly partsOf?: (items: readonly T[], obstacle: Obstacle) => readonly (readonly T[])[];
  /** Called for items that cannot be applied and are not divided further. The remaining items wait for this call. */
  readonly left: (items: readonly T[], obstacle: Obstacle, cause: unknown) => Promise<unknown> | void;
}

/**
 * The number of retries for a part of a divided batch. It is lower than for the whole batch: each retry may wait for a
 * lock, which delays finding the key that stays locked.
 */
const retriesOfPart = 1;
/** The number of retries if a referenced row is missing. Another session may be writing it right now. */
const retriesForMissingRow = 2;
const retryBackoff = { firstMs: 5, maxMs: 1000 };

/** `whole`: the items are a whole batch, not a part of one. */
export async function applyInParts<T>(
  items: readonly T[],
  how: ApplyInPartsOptions<T>,
  whole = true,
): Promise<void> {
  const retries = whole ? how.retries : Math.min(how.retries, retriesOfPart);
  const retriesOf = {
    retry: retries,
    'wait-for-other': Math.min(retries, retriesForMissingRow),
    'needs-row': 0,
    'too-slow': 0,
    operator: 0,
    poison: 0,
  };
  let unversioned: UnversionedRows | null = null;
  let catalogReloaded = false;
  for (let attempt = 0; ; attempt += 1) {
    items = (await how.choose?.(items)) ?? items;
    if (items.length === 0 || how.signal?.aborted === true) return;
    const began = monotonicMs();
    try {
      if (unversioned !== null) await stampRows(how.node, unversioned, how.logger);
      unversioned = null;
      await how.apply(items);
      return;
    } catch (cause) {
      const failure = await failureOf(how.session(), cause, monotonicMs() - began);
      if (failure.kind === 'connection' && how.reconnect !== undefined) {
        await how.reconnect(cause);
        attempt = -1;
      } else if (failure.kind === 'connection' || failure.kind === 'fatal') throw cause;
      else if (failure.kind === 'unversioned') unversioned = failure.rows;
      else if (failure.kind === 'operator' && !catalogReloaded) {
        // The table may have been altered since this session read its definition.
        how.session()?.catalog.forgetAll();
        catalogReloaded = true;
      } else if (attempt < retriesOf[failure.kind]) await sleep(jittered(backoffMs(retryBackoff, attempt)));
      else {
        const parts = (how.partsOf ?? halves)(items, failure);
        if (parts.length < 2) await how.left(items, failure, cause);
        else for (const part of parts) await applyInParts(part, how, false);
        return;
      }
    }
  }
}

/** Applies all items in one transaction. Returns null on success, otherwise the reason why it failed. */
export async function applyTogether<T>(
  items: readonly T[],
  how: Omit<ApplyInPartsOptions<T>, 'partsOf' | 'left'>,
): Promise<Obstacle | null> {
  const found: Obstacle[] = [];
  const left = (_: readonly T[], obstacle: Obstacle): void => void found.push(obstacle);
  await applyInParts(items, { ...how, partsOf: (part) => [part], left });
  return found[0] ?? null;
}

/* The functions below divide changes that cannot be applied together. */

interface Item {
  readonly change: DataChange;
}

/** Returns the changes that write rows, then those that delete rows. Empty parts are left out. */
export function deletesLast<T extends Item>(items: readonly T[]): readonly (readonly T[])[] {
  const removes = ({ change }: T): boolean => change.kind === 'write' && change.version.deleted;
  const parts = [items.filter((item) => !removes(item)), items.filter(removes)];
  return parts.filter((part) => part.length > 0);
}

/**
 * Divides by collection, so that one collection does not block another. Within one collection deletes come last,
 * because the other changes may update rows that still refer to the deleted rows.
 */
function splitByCollection<T extends Item>(items: readonly T[]): readonly (readonly T[])[] {
  const collections = [...Map.groupBy(items, ({ change }) => change.collection).values()];
  return collections.length > 1 ? collections : deletesLast(items);
}

export function splitBatch<T extends Item>(items: readonly T[]): readonly (readonly T[])[] {
  const kinds = splitByCollection(items);
  return kinds.length > 1 ? kinds : halves(items);
}

/** A single item is not divided. */
export function halves<T>(items: readonly T[]): readonly (readonly T[])[] {
  const middle = items.length >> 1;
  return middle === 0 ? [items] : [items.slice(0, middle), items.slice(middle)];
}

/**
 * Classifies an error that was thrown while changes were applied. Unless the connection is lost, the error concerns one
 * collection and pauses only that one, even if the cause is a bug in pgquorum.
 *
 * A trigger or a foreign table may report that another connection was lost, with the same SQLSTATE as for a loss of our
 * connection. Only a query on our connection can distinguish the two. Two more cases count as a lost connection, so
 * that the session is replaced: the session began while the database was read-only, or it prepared statements before
 * their table was altered.
 */
export async function failureOf(session: ApplySession | null, error: unknown, tookMs = 0): Promise<Failure> {
  const failure = classifyFailure(error);
  // A statement timeout has the same SQLSTATE as a cancel request. Only the duration distinguishes them.
  if (failure.kind === 'retry' && isCondition(failure.sqlstate, 'query_canceled'))
    return tookMs >= (session?.statementMsMax ?? Infinity) ? { ...failure, kind: 'too-slow' } : failure;
  if (failure.kind === 'fatal') {
    const message = error instanceof Error ? error.message : String(error);
    return {
      kind: 'operator',
      code: isPgquorumError(error) ? error.code : 'internal',
      sqlstate: null,
      message,
    };
  }
  if (isStalePlan(error)) return { kind: 'connection' };
  const sqlstate = sqlStateOf(error);
  if (sqlstate === null || session === null) return failure;
  if (failure.kind !== 'connection' && !isCondition(sqlstate, 'read_only_sql_transaction')) return failure;
  try {
    const { rows } = await session.client.query<{ read_only: string }>(
      `select current_setting('transaction_read_only') as read_only`,
    );
    if (isCondition(sqlstate, 'read_only_sql_transaction'))
      return rows[0]!.read_only === 'on' ? { kind: 'connection' } : failure;
  } catch {
    return { kind: 'connection' };
  }
  return { kind: 'retry', code: 'internal', sqlstate, message: (error as Error).message };
}
