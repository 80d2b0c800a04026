/** The time by which stored records expire. */
import { clockToleranceMs } from '../platform/cluster-clock.ts';
import { slowestClockMs } from '../platform/runtime.ts';

/**
 * SQL: the present, for a statement that deletes old records. It is stable, so an index can serve the comparison. The
 * text contains the time of the call, and must not be prepared or kept.
 */
export const expiryNowSql = (): string =>
  `least(statement_timestamp(), to_timestamp(${(slowestClockMs() + clockToleranceMs) / 1000}))`;
