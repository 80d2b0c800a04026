/**
 * Decides when an increment that came with a request may be folded into a node's total for the counter (its cell). That
 * is allowed once every node would recognize a repeat of the request. Pure.
 *
 * A snapshot of a node is the clock of everything that the node had seen of a key, committed, at one moment. A request
 * with the dots `at` is stable, and may be folded on node `me`, if for every other member p there is a snapshot of p
 * for which both are true:
 * 1. p had seen all of `at`. Operations and apply both lock the key's row and version. So whatever p commits to the key
 *    after the snapshot is made with knowledge of the request, and p refuses a repeat.
 * 2. `me` has seen everything that p had seen of p's own dots. So everything that p committed before the snapshot,
 *    perhaps this same request, is in the state that `me` folds, and in `at`. Dots of other members that p had seen
 *    need no check, because those members have snapshots of their own. Dots of all other node numbers (of removed
 *    nodes, or of nodes that now use their spare number) must have been seen by `me` too.
 *
 * Only the clocks of the key are compared, under its lock; never times, positions or progress. The progress of an edge
 * includes changes that it has parked or stored as dead letters, commit times are not in commit order, and wall clocks
 * are set back. None of these proves that a dot was seen.
 *
 * The rule would break if a member forgot what it had seen. After a restore from a backup, or a failover to a standby
 * that lagged, it could accept a request again that others have folded meanwhile. So snapshots are valid only as long
 * as the connection that they were taken on, and a member that has lost writes gets a new node number. Until that node
 * has received the lost writes again, it must not receive repeats of older requests; snapshots cannot prevent that.
 */
import { covers, type Clock } from '../../model/clocks/clock.ts';
import type { Dots } from '../../model/crdt/dots.ts';
import { lowestOrigin } from '../../model/crdt/fold.ts';
import { incarnationsOf, type CrdtState } from '../../model/crdt/state.ts';
import type { NodeNumber } from '../../model/clocks/dot.ts';

/** Member -> what it had seen of the key when the snapshot was taken. */
export type Snapshots = ReadonlyMap<NodeNumber, Clock>;

/**
 * Condition 2 above. A snapshot is used once, when this node has caught up with it. Requests that it does not cover
 * need a later snapshot.
 */
export function isCaughtUpWith(mine: Clock, snapshots: Snapshots): boolean {
  for (const [member, seen] of snapshots) {
    for (const node in seen) {
      const origin = Number(node) as NodeNumber;
      if (origin !== member && snapshots.has(origin)) continue;
      if (!covers(mine, { origin, counter: seen[node]! })) return false;
    }
  }
  return true;
}

/** Condition 1 above. */
export function isSeenByAll(at: Dots, snapshots: Snapshots): boolean {
  for (const seen of snapshots.values())
    for (const origin in at)
      if (!covers(seen, { origin: Number(origin) as NodeNumber, counter: at[origin]! })) return false;
  return true;
}

/**
 * Whether a key holds anything that `me` may have to fold, now or after other nodes have reported more. A request that
 * is in two incarnations of the key is not folded until one of the incarnations is gone.
 */
export function hasUnfolded(state: CrdtState, me: NodeNumber): boolean {
  return Object.values(incarnationsOf(state)).some(({ k }) =>
    Object.values(k ?? {}).some(({ at }) => lowestOrigin(at) === me),
  );
}
