/** The leader's knowledge of all members, kept in step with the membership. Pure. */
import { membersOf, type Membership } from './membership.ts';
import type { NodeId } from './quorum.ts';
import { Progress, type FlightLimits } from './progress.ts';

export type Followers = Map<NodeId, Progress>;

/** Nodes in `removed` begin anew if they are members again. */
export function followMembers(
  followers: Followers,
  { membership, removed }: { readonly membership: Membership; readonly removed: ReadonlySet<NodeId> },
  { lastIndex, limits }: { readonly lastIndex: number; readonly limits: FlightLimits },
): void {
  const members = membersOf(membership);
  for (const node of followers.keys())
    if (removed.has(node) || !members.includes(node)) followers.delete(node);
  for (const node of members)
    if (!followers.has(node))
      // It counts as active, or the leader could step down before the node had a chance to answer.
      followers.set(node, new Progress({ next: Math.max(lastIndex, 1), isActive: true, limits }));
}
