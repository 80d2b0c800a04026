/** A request to write: its options, its identity, and its results. Pure. */
import { createHash } from 'node:crypto';
import type { RoutedNodes } from '../../nodes/index.ts';
import { keyedRequestId } from '../../model/versioning/request-id.ts';
import type { VersionView } from '../../model/versioning/version-view.ts';
import type { ShardNumber } from '../../model/versioning/version.ts';
import type { Consistency } from '../../platform/config/choices.ts';
import type { PgquorumError } from '../../platform/errors/error.ts';
import { randomId } from '../../platform/runtime.ts';
import type { RequestIdentity } from '../replica/writes.ts';
import type { LevelContext } from './acknowledgement.ts';
import type { WriteOrderOptions } from './write-order.ts';

export interface WriteContext extends LevelContext, WriteOrderOptions {
  /** Set for a request with an idempotency key: the caller, and the body that was sent. */
  readonly keyed: {
    readonly principal: string;
    readonly idempotencyKey: string;
    readonly verb: string;
    readonly body: string | Uint8Array;
    /** Whether the request may have been sent before. Undefined if the caller does not say. */
    readonly isRetry?: boolean | undefined;
  } | null;
  /** Set for a write without an idempotency key that is tried more than once. All tries then count as one write. */
  readonly requestId?: string;
  /** True if `requestId` was tried before. */
  readonly isRepeat?: boolean;
}

export type ItemResult =
  | {
      readonly id: string;
      readonly shard: ShardNumber;
      readonly version: VersionView;
      /**
       * The dot of a patch's operation on CRDT fields. The operation has its own dot, apart from that of the row's
       * version.
       */
      readonly operation?: { readonly origin: string; readonly counter: string };
      readonly coordinator: string;
      readonly acks: readonly string[];
      /** The level that was reached, if it is lower than the requested one. */
      readonly reached?: Consistency;
      /** The text is longer than the model of the embedder reads. */
      readonly truncated?: true;
    }
  | { readonly id: string | null; readonly error: PgquorumError };

export type Written = Exclude<ItemResult, { readonly error: PgquorumError }>;

export const isNotFound = (result: object | { readonly error: PgquorumError }): boolean =>
  'error' in result && result.error.code === 'vector_not_found';

/**
 * Whether all nodes are asked about the idempotency key before anything is written. If the caller does not say whether
 * the request is a retry, it counts as one in three cases: the process has no zone, the collection is leased, or a
 * repeat is harmful (see `RepeatRisk`). In the last two cases, a second write would break a guarantee.
 */
export const countsAsRetry = (
  { keyed, collection }: WriteContext,
  nodes: RoutedNodes,
  isRepeatHarmful: boolean,
): boolean =>
  keyed !== null &&
  (keyed.isRetry ?? (!nodes.hasZone || collection.writers !== undefined || isRepeatHarmful));

/** The context for another try of the same request. */
export const asRetry = (context: WriteContext): WriteContext => ({
  ...context,
  isRepeat: context.requestId !== undefined,
  keyed: context.keyed && { ...context.keyed, isRetry: true },
});

/**
 * Derives the id of a request. Each repeat has the same id, whichever node takes it. The same idempotency key from two
 * callers gives two ids.
 */
export function identify({ keyed, collection, requestId, isRepeat }: WriteContext): RequestIdentity {
  if (keyed === null)
    return { id: requestId ?? randomId(), bodyHash: null, ...(isRepeat && { mustNotCount: true }) };
  const keyId = keyedRequestId(hashOf([keyed.principal, collection.name].join('\0'), keyed.idempotencyKey));
  const bodyHash = hashOf(keyed.verb, keyed.body).toString('hex');
  return { id: idWithBody(keyId, bodyHash), keyId, bodyHash };
}

export const idWithBody = (keyId: string, bodyHash: string): string =>
  keyedRequestId(hashOf(keyId, bodyHash));

export const hashOf = (first: string, second: string | Uint8Array): Buffer =>
  createHash('sha256').update(first).update('\0').update(second).digest();
