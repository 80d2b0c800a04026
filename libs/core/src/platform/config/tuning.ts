/**
 * Limits and intervals that users cannot set. The programs receive them with their settings, so that a test can start a
 * program with other values instead of waiting an hour or writing a million rows.
 */

export const tuningFor = (settings: {
  readonly wholeTransactionBytesMax: number;
  readonly failureTimeoutMs: number;
}) => ({
  /** How many requests may wait in a queue of a gateway, and for how long. Then they fail with `overloaded`. */
  requestsWaitingMax: 1024,
  requestsWaitMs: 5000,
  /** How long a new session of the SQL port waits for a node. */
  sqlLoginWaitMs: 25_000 + settings.failureTimeoutMs,
  /** If the SQL port holds a commit for longer, it warns the client, and health reports it. */
  sqlCommitLateMs: 5000,
  /** The keys for JWTs are fetched again before the first age. If that fails, they serve until the second. */
  keySetFreshMs: 600_000,
  keySetKeptMs: 6 * 3_600_000,
  /** The shortest time between two fetches of these keys. */
  keySetPauseMs: 15_000,
  /** How often health and readiness try a new login to each node. */
  loginCheckMs: 10_000,
  /** Health reports a transaction that is in doubt for longer. */
  transactionInDoubtMaxMs: 30_000,
  /** How many closed conflict records a node keeps. */
  conflictsKeptMax: 1_000_000,
  /** The fastest that a resync or a move copies. Operators slow it down with the bandwidth limits. */
  resyncKeysPerS: 200_000,
  /** The shortest time between two verifications of a shard. */
  verifyIntervalMs: 3_600_000,
  /** How often the leader measures the load of the nodes, in the rebalance mode `load`. */
  loadCheckIntervalMs: 300_000,
  /** How often to look for vector indexes that a vacuum may have split. */
  indexCheckIntervalMs: 60_000,
  /**
   * How much of one transaction capture holds in memory. Beyond that, it reads the rows again from the table. It must
   * hold every transaction that is to be applied whole, and it counts more bytes for a row than an applier does.
   */
  transactionBytesMax: 8 * settings.wholeTransactionBytesMax,
});

export type Tuning = Readonly<ReturnType<typeof tuningFor>>;
