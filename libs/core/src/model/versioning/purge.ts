/**
 * Decides when a tombstone is no longer needed, and what happens to versions that arrive later. Pure.
 *
 * Each shard has a purge horizon on each node: a clock that only grows. A key is purged if it has nothing but a
 * tombstone, and the horizon covers everything that the key has seen. A purged key counts as absent, whether its
 * tombstone still exists or not. Deleting the tombstone only frees space.
 *
 * Invariant: when the horizon of any node is raised to a clock,
 * 1. every replica of the shard has merged every write that the clock covers, and
 * 2. every write that not all replicas have merged was made by a node that had merged all that the clock covers.
 *
 * Rule 1 means: if a version arrives that the horizon covers, but the key's clock `seen` does not, then the version was
 * merged here before, lost to a tombstone, and was purged with it. The version is not applied, because that would bring
 * a deleted row back. Its row is kept as a conflict record of the kind `returned`, which an API call can restore.
 *
 * Rule 2 means: no write that is concurrent with the tombstone can still arrive. Such a write would conflict with the
 * tombstone on one node, and find no tombstone on another.
 *
 * A tombstone is deleted only after the horizon was raised on every replica. Otherwise a node without the tombstone
 * could make a write that has not seen it. That write would be in conflict with the tombstone on nodes whose horizon is
 * not raised yet.
 *
 * The rounds of `nextRound` ensure both rules. The rules would break if a replica is left out (even one that is down,
 * joining, leaving or not cleaned), if changes that were set aside (parked changes, dead letters) count as merged, or
 * if a replica has forgotten what it had merged. So a node that was restored, or that copies its data from others,
 * adopts the horizon of the other nodes only when it has all their data. States that are copied to such a node are
 * merged without `admit`.
 */
import { covers, emptyClock, includes, join, type Clock } from '../clocks/clock.ts';
import { versionsOf, type KeyState, type Stamped } from './merge.ts';
import type { HlcValue, NodeNumber } from '../clocks/dot.ts';

/** The purge horizon of one shard on one node. It only grows. */
export interface PurgeHorizon {
  readonly clock: Clock;
  /**
   * Greater than the hlc of every deleted tombstone. New writes to absent keys get at least this hlc, so they are
   * greater than purged versions that may return.
   */
  readonly hlc: HlcValue;
}

export const noHorizon: PurgeHorizon = Object.freeze({ clock: Object.freeze({}), hlc: 0n as HlcValue });

/**
 * Whether the key counts as absent: it has only a tombstone, and the purge horizon covers all that the key has seen.
 */
export const isPurged = (
  { winner, seen, losers }: KeyState<unknown>,
  { clock }: Pick<PurgeHorizon, 'clock'>,
): boolean => winner !== null && winner.version.deleted && losers.length === 0 && includes(clock, seen);

/**
 * Raises the horizon to a clock that `nextRound` returned. `states` are the states of the shard's keys on this node.
 */
export function raiseHorizon(
  horizon: PurgeHorizon,
  clock: Clock,
  states: Iterable<KeyState<unknown>>,
): PurgeHorizon {
  let { hlc } = horizon;
  for (const state of states)
    if (isPurged(state, { clock }) && state.winner!.version.hlc >= hlc)
      hlc = ((state.winner!.version.hlc as bigint) + 1n) as HlcValue;
  return { clock: join(horizon.clock, clock), hlc };
}

/** What one node that holds the shard reports in a purge round. */
export interface ReplicaReport {
  /**
   * For each origin, the counter up to which this replica has merged every write to the shard. Parked changes and dead
   * letters do not count as merged.
   */
  readonly merged: Clock;
  /**
   * The write counter that the reporting node has reached, read after `merged`. Later writes of this node get greater
   * counters, and no transaction with a smaller one is still open.
   */
  readonly counter: number;
}

export interface PurgeRounds {
  /**
   * The write counter of each replica, read after that replica had merged everything in `done`. The next round begins
   * when every replica has merged the writes up to these counters.
   */
  readonly asked: Clock;
  readonly askedAtMs: number;
  /** The counters of retired node numbers that tombstones had seen when `asked` was read, if any. */
  readonly retired?: Clock;
  /** The write counters of the previous round, up to which all replicas have merged. Null in the first round. */
  readonly done: Clock | null;
}

/**
 * Advances the purge rounds of a shard. A round ends when every replica has merged the counters that were read at its
 * beginning (`asked`). Then the horizon can be raised on all replicas to the counters of the previous round (`done`).
 * This is safe because all replicas have merged the writes up to `asked`, and each later write was made by a replica
 * that had already merged `done`.
 *
 * `reports` contains every replica, with undefined for one that did not answer. If the set of replicas has changed, the
 * rounds start again. A round takes at least `graceMs`, so tombstones are kept for at least that time.
 *
 * Nobody reports a counter for the number of a removed node, or for the former number of a restored one. A tombstone
 * that has seen a write of such a number would stay for ever. So the counters in `retired` pass through the same
 * rounds. Those numbers write no more. Each round compares the replicas, so all of them have every write of those
 * numbers that was not lost with its node. A lost write below such a counter counts as purged, even if the old disk of
 * its node is restored later.
 */
export function nextRound(
  rounds: PurgeRounds | null,
  reports: ReadonlyMap<NodeNumber, ReplicaReport | undefined>,
  time: { readonly nowMs: number; readonly graceMs: number },
  retired: Clock = emptyClock,
): { readonly rounds: PurgeRounds | null; readonly raiseTo: Clock | null } {
  const counters: Record<string, number> = {};
  for (const [replica, report] of reports) {
    if (report === undefined) return { rounds, raiseTo: null };
    counters[replica as number] = report.counter;
  }
  const asks = {
    asked: counters,
    askedAtMs: time.nowMs,
    ...(Object.keys(retired).length > 0 && { retired }),
  };
  if (rounds === null || !sameHolders(rounds.asked, counters))
    return { rounds: { ...asks, done: null }, raiseTo: null };
  const over =
    Math.abs(time.nowMs - rounds.askedAtMs) >= time.graceMs &&
    [...reports.values()].every((report) => includes(report!.merged, rounds.asked));
  if (!over) return { rounds, raiseTo: null };
  return { rounds: { ...asks, done: { ...rounds.retired, ...rounds.asked } }, raiseTo: rounds.done };
}

const sameHolders = (a: Clock, b: Clock): boolean =>
  Object.keys(a).length === Object.keys(b).length &&
  Object.keys(a).every((replica) => Object.hasOwn(b, replica));

export interface Admitted<R> {
  /** The state into which `states` are merged: the local state, or an empty one if the key is purged. */
  readonly local: KeyState<R>;
  /** The states that may be merged. */
  readonly states: readonly KeyState<R>[];
  /**
   * Arriving rows whose versions were already purged. They become conflict records of the kind `returned`. Tombstones
   * are left out, since they have no row.
   */
  readonly returned: readonly Stamped<R>[];
}

/**
 * Decides which of the states that arrive for a key may be merged. The states come from a change log, or from a node
 * that was away. This node has already merged every version that the purge horizon covers. Either the key's clock
 * `seen` still covers it, or the key was purged since. In the second case the version must not count as new, even if
 * the key has been written again. Do not use this for states that are copied to a new node: that node has merged
 * nothing yet.
 */
export function admit<R>(
  local: KeyState<R>,
  incoming: readonly KeyState<R>[],
  horizon: PurgeHorizon,
): Admitted<R> {
  const purged = isPurged(local, horizon);
  const states: KeyState<R>[] = [];
  const returned: Stamped<R>[] = [];
  let { seen } = local;
  for (const state of incoming) {
    const dot = state.winner?.version.dot;
    if (dot === undefined || !covers(horizon.clock, dot)) {
      states.push(state);
      seen = join(seen, state.seen);
    } else if (covers(seen, dot)) {
      // The key has seen this version. Ignore the state if the key is purged, or if all its dots are known. Otherwise
      // the state contains a new operation on CRDT fields, and must be merged.
      if (purged || includes(join(horizon.clock, seen), state.seen)) continue;
      states.push(state);
      seen = join(seen, state.seen);
    } else {
      // The greatest version of the state was purged, and so were the versions that lost to it.
      for (const stamped of versionsOf(state)) if (!stamped.version.deleted) returned.push(stamped);
    }
  }
  return { local: purged ? { winner: null, seen: {}, losers: [] } : local, states, returned };
}
