/** Makes the id of a request. Each repeat has the same id, whichever node takes it. Pure. */
import { createHash } from 'node:crypto';
import { keyedRequestId } from '../../model/versioning/request.ts';

export interface KeyedRequest {
  /** The caller. The same key from two callers means two requests. */
  readonly principal: string;
  readonly collection: string;
  readonly idempotencyKey: string;
}

/** From sha256(principal, collection, key). */
export const requestIdOf = ({ principal, collection, idempotencyKey }: KeyedRequest): string =>
  keyedRequestId(
    createHash('sha256').update([principal, collection, idempotencyKey].join('\0'), 'utf8').digest(),
  );

export const bodyHash = (verb: string, body: string | Uint8Array): string =>
  createHash('sha256').update(verb).update('\0').update(body).digest('hex');
