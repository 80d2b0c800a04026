/**
 * The changes that simulated nodes send to each other, and faults that can be planted. The faults break the simulation
 * around the production code, to test that the checks notice them.
 */
import type { DataChange } from '#core/model/changes/change.ts';
import type { ModelState } from './model.ts';

export const faults = [
  'whole-states-without-losers',
  'losers-stay-open',
  'advances-unpublished',
  'requests-forgotten',
  'request-lost-by-reread',
  'requests-lost-by-copy',
  'message-lost',
  'tombstones-deleted-before-all-agree',
  'horizon-ignored',
  'clock-in-place-of-base',
  'last-base-in-place-of-first',
  'only-the-last-row-message',
  'delta-after-key-change',
  'loser-stored-in-part',
  'operation-merged-early',
  'parked-counts-for-purging',
  'parked-counts-for-quorum',
  'fetch-only-from-origin',
  'fetch-from-replica-that-is-behind',
] as const;
export type Fault = (typeof faults)[number];

export const keyOf = (change: DataChange): string => change.key[0]!;

/** A change that was sent, with the state that the model has for it. */
export interface Sent {
  readonly change: DataChange;
  /** Null for a conflict record. */
  readonly model: ModelState | null;
  /** The change is an operation on the CRDT fields of a key with open conflicts. It replaces no write. */
  readonly omitsLosers?: boolean;
}
