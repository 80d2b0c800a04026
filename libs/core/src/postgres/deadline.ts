/** The time by which a request must be done. Times come from a monotonic clock that the caller reads. Pure. */
import { PgquorumError } from '../platform/errors/error.ts';
import type { Claimant } from '../platform/requests/shares.ts';

export interface Deadline {
  readonly atMs: number;
  readonly timeoutMs: number;
  /** Aborted when the caller is gone: the call was cancelled, or the connection closed. */
  readonly signal?: AbortSignal;
  /** For whom the work is done. It keeps to this caller's share of the connections. */
  readonly caller?: Claimant | undefined;
}

export const timeOver = (deadline: Deadline): PgquorumError =>
  new PgquorumError('timeout', `the request took longer than ${deadline.timeoutMs} ms`);
