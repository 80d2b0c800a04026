/**
 * Decides whether a database is the one that the other nodes remember. Pure.
 *
 * Invariant: no two writes have the same dot (node number and counter). Counters only grow within one history of a
 * database. A database has lost the end of its history if it was restored from a backup, cloned, or promoted from a
 * standby that was behind. Such a database would reuse counters that other nodes already know from other writes. So it
 * must continue under another node number. What a server writes after its start leaves the node only after this check
 * has asked the peers that can be reached.
 *
 * Signs of another history:
 * - a peer remembers a nonce that the database lacks (a nonce is a random value that the node stores, and then sends to
 *   its peers);
 * - peers have read more of its WAL than it has recovered, or than there was at the first unconfirmed write;
 * - the timeline has changed;
 * - a peer knows its number as retired.
 *
 * The check cannot notice a loss that no answering peer knows of. So nonces are sent often, to the guardians of the
 * node (topology/edges.ts), and a guardian that has a nonce must answer. After a start, all nodes are asked.
 */

export interface LocalIdentity {
  readonly number: number;
  /** True if, since the last start of the server, the peers have confirmed that this is the database they know. */
  readonly confirmed: boolean;
  readonly timeline: string;
  readonly timelineNow: string;
  /**
   * For an unconfirmed node: where the WAL ended at the start of the server, as exactly as is known, and no later than
   * the first unconfirmed write. For a confirmed node: where the WAL ends now.
   */
  readonly sinceLsn: bigint;
  /** The nonces that peers remember and that the database has too. */
  readonly nonces: ReadonlySet<string>;
  /**
   * The LSN of the oldest nonce that the database still has; null if it has none. It deletes old nonces after all peers
   * have received newer ones.
   */
  readonly oldestNonceLsn: bigint | null;
}

/** What a peer remembers of the node. */
export interface Memory {
  readonly peer: string;
  /** Null if the peer has never received a nonce. */
  readonly remembered: {
    readonly number: number;
    readonly nonce: string;
    readonly lsn: bigint;
    readonly agoMs: number;
  } | null;
  /** How far the peer has read the WAL of the node. */
  readonly readLsn: bigint | null;
  readonly retired: boolean;
  /**
   * Whether the peer currently gets the node's nonces. The nonce of any other peer may be older than a backup, and
   * would then not reveal a restore.
   */
  readonly isGuardian: boolean;
}

export type Verdict =
  | { readonly kind: 'same' }
  /** The check cannot decide, because no guardian (a peer that gets the node's nonces) with a nonce answers. */
  | { readonly kind: 'unknown' }
  /** Another database has recently reported to the peers that it is this node. */
  | { readonly kind: 'other-alive'; readonly reason: string }
  /** The database has another history. `isComplete`: it has lost no write that its peers know of. */
  | { readonly kind: 'changed'; readonly reason: string; readonly isComplete?: true };

export function judge(
  local: LocalIdentity,
  memories: readonly Memory[],
  options: { readonly guardians: number; readonly aliveMs: number },
): Verdict {
  const alive = memories.some(
    ({ remembered }) =>
      remembered !== null && !local.nonces.has(remembered.nonce) && remembered.agoMs < options.aliveMs,
  );
  // Do not name the peers in the reason. They change from check to check, and each new reason is stored and logged.
  if (alive)
    return {
      kind: 'other-alive',
      reason: `another database identified itself as this node within the last ${options.aliveMs} ms`,
    };
  for (const memory of memories) {
    const reason = lacking(local, memory);
    if (reason !== null) return { kind: 'changed', reason };
  }
  // An unconfirmed database needs one guardian whose nonce it still has. A nonce that it has deleted proves nothing: a
  // node may have kept it from an earlier time as a guardian. It is also enough if all guardians answer: none of them
  // has a newer nonce, so no newer nonce was ever sent to them.
  const guardians = memories.filter(({ isGuardian }) => isGuardian);
  const canTell = guardians.some(
    ({ remembered }) => local.confirmed || (remembered !== null && local.nonces.has(remembered.nonce)),
  );
  if (!canTell && guardians.length < options.guardians) return { kind: 'unknown' };
  return !local.confirmed && local.timeline !== local.timelineNow
    ? {
        kind: 'changed',
        isComplete: true,
        reason:
          `its timeline changed from ${local.timeline} to ${local.timelineNow}: it was promoted, or recovered ` +
          'to a point in time',
      }
    : { kind: 'same' };
}

function lacking(local: LocalIdentity, { peer, remembered, readLsn, retired }: Memory): string | null {
  if (retired)
    return `on ${peer}, its number ${local.number} belongs to the earlier history of another database`;
  // Ignore a nonce that the peer remembers under another number. It belongs to a history which this database has
  // already left.
  const known = remembered?.number === local.number ? remembered : null;
  // The database deletes a nonce only after all peers have a newer one. If a peer still remembers a deleted nonce, the
  // peer itself was restored.
  const isForgotten =
    known !== null &&
    local.oldestNonceLsn !== null &&
    known.lsn < local.oldestNonceLsn &&
    known.lsn <= local.sinceLsn;
  if (known !== null && !local.nonces.has(known.nonce) && !isForgotten)
    return `${peer} remembers a nonce that this database does not have: the database was restored or cloned`;
  if (local.confirmed) return null;
  const read = [known?.lsn ?? null, readLsn].filter((lsn) => lsn !== null);
  return read.some((lsn) => lsn > local.sinceLsn)
    ? `${peer} has read more WAL than this database has: the database was restored, or has lost the end of its WAL`
    : null;
}

/** The texts of an identity problem that mean only "not confirmed yet", and not that the database is another one. */
export const unconfirmed = {
  restarted:
    'its server was restarted, and the other nodes have not yet confirmed that it still has the same database',
  alone: 'no other node can be reached to confirm that this is still the same database',
  prepared: 'it is prepared for pg_upgrade',
};
