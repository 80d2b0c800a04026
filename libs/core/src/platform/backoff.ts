/** The formula for all pauses that grow: between retries, between polls, and before a restart. Pure. */

export interface Backoff {
  readonly firstMs: number;
  readonly maxMs: number;
  /** The factor from one pause to the next. The default is 2. */
  readonly growth?: number;
}

/** The length of a pause that follows `pauses` earlier ones. */
export const backoffMs = ({ firstMs, maxMs, growth = 2 }: Backoff, pauses: number): number =>
  Math.min(maxMs, firstMs * growth ** pauses);

/** `backoffMs` as an SQL expression. The exponent is limited: an overflow is an error in SQL. */
export const backoffSql = ({ firstMs, maxMs, growth = 2 }: Backoff, pausesSql: string): string =>
  `least(${maxMs}, ${firstMs} * ${growth} ^ least(${pausesSql}, 100))::integer`;
