/**
 * Applies a batch of changes to a node although some of them may fail. Temporary errors are retried. After that the
 * batch is divided until the failing change is alone and all others are applied. The caller decides what happens to a
 * change that still fails. Used by lanes, parked changes, copies of states, and replays.
 */
import { setTimeout as sleep } from 'node:timers/promises';
import { backoffMs } from '../../../platform/backoff.ts';
import type { NodeAddress } from '../../../platform/config/settings.ts';
import type { Logger } from '../../../platform/observability/logger.ts';
import { jittered } from '../../../platform/turns.ts';
import type { Failure } from './failure.ts';
import { failureOf } from './failure-of.pg.ts';
import type { UnversionedRows } from '../target/outcomes.ts';
import { halves } from './parts.ts';
import type { ApplySession } from '../target/session.pg.ts';
import { stampRows } from '../target/stamp.pg.ts';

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
  /** Applies all items in one transaction, or none. `whole`: these are all items of the batch, not a part of it. */
  readonly apply: (items: readonly T[], whole: boolean) => Promise<unknown>;
  /** Called when the connection is lost, before the next attempt. If omitted, the call rejects. */
  readonly reconnect?: (cause: unknown) => Promise<void>;
  /** How often the whole batch is retried after a temporary error, such as a lock of another session. */
  readonly retries: number;
  /** How to divide a batch. Default: into halves. If it returns a single part, the items are not divided further. */
  readonly partsOf?: (items: readonly T[], obstacle: Obstacle) => readonly (readonly T[])[];
  /** Called for items that cannot be applied, before anything else is tried. */
  readonly left: (items: readonly T[], obstacle: Obstacle, cause: unknown) => Promise<unknown> | void;
}

/**
 * Parts of a batch get fewer retries: each one may wait for a lock, and a key that is locked for long is found quickly.
 */
const retriesOfPart = 1;
/** The number of retries if a referenced row is missing. Another session may be writing it right now. */
const retriesForMissingRow = 2;
const retryBackoff = { firstMs: 5, maxMs: 1000 };

/** Returns true if everything was applied in one transaction. */
export async function applyInParts<T>(
  items: readonly T[],
  how: ApplyInPartsOptions<T>,
  whole = true,
): Promise<boolean> {
  const retries = whole ? how.retries : Math.min(how.retries, retriesOfPart);
  const retriesOf = {
    retry: retries,
    'wait-for-other': Math.min(retries, retriesForMissingRow),
    operator: 0,
    poison: 0,
  };
  let unversioned: UnversionedRows | null = null;
  let catalogReloaded = false;
  for (let attempt = 0; ; attempt += 1) {
    items = (await how.choose?.(items)) ?? items;
    if (items.length === 0 || how.signal?.aborted === true) return false;
    try {
      if (unversioned !== null) await stampRows(how.node, unversioned, how.logger);
      unversioned = null;
      await how.apply(items, whole);
      return true;
    } catch (cause) {
      const failure = await failureOf(how.session(), cause);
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
        return false;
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
  await applyInParts(items, { ...how, partsOf: (some) => [some], left });
  return found[0] ?? null;
}
