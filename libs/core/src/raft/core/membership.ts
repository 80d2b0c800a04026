/**
 * Who belongs to a Raft group, and how that changes.
 *
 * One voter at a time can come or go in a single step, because majorities before and after it always share a node.
 * Larger changes go through a **joint** membership. In it the old voters (`outgoing`) and the new ones (`voters`) must
 * both agree, until the group leaves it. Pure.
 */
import type { VoterSets, NodeId } from './quorum.ts';

/** The lists are sorted, and no node is both a voter and a learner. */
export interface Membership {
  readonly voters: readonly NodeId[];
  /** The voters before the change. Empty if the membership is not joint. */
  readonly outgoing: readonly NodeId[];
  /** Learners receive all entries and have no vote. */
  readonly learners: readonly NodeId[];
  /** Nodes that still vote as outgoing voters, and become learners when the group leaves the joint membership. */
  readonly nextLearners: readonly NodeId[];
  /** The leader itself ends the joint membership as soon as it is applied. */
  readonly leavesJointItself: boolean;
}

export interface MembershipStep {
  /** `update` does not change the membership. A program can use it to announce new data about the node. */
  readonly kind: 'voter' | 'learner' | 'remove' | 'update';
  /** A program that decides to skip a step sets this to 0. */
  readonly node: NodeId;
}

export interface MembershipChange {
  /** No steps: leave the joint membership. */
  readonly steps: readonly MembershipStep[];
  /**
   * Whether the change passes through a joint membership, in which both the old and the new voters must agree:
   * - `single`: one step, never joint.
   * - `auto`: joint only if there are several steps; the leader then leaves the joint membership itself.
   * - `joint`: always joint; the leader then leaves the joint membership itself.
   * - `joint-explicit`: always joint, until a change without steps is proposed.
   */
  readonly way: 'single' | 'auto' | 'joint' | 'joint-explicit';
  /** Opaque bytes for the program that proposes the change. Raft does not read them. */
  readonly context: Uint8Array;
}

export type MembershipProblem =
  | 'already-joint'
  | 'not-joint'
  | 'joint-without-voters'
  | 'single-while-joint'
  | 'several-voters-at-once'
  | 'no-voters-left';

export type ChangedMembership =
  | {
      readonly kind: 'changed';
      readonly membership: Membership;
      /** Nodes that a step of the change has removed, even if a later step added them again. */
      readonly removed: ReadonlySet<NodeId>;
    }
  | { readonly kind: 'impossible'; readonly problem: MembershipProblem };

export const noMembers: Membership = {
  voters: [],
  outgoing: [],
  learners: [],
  nextLearners: [],
  leavesJointItself: false,
};

export const isJoint = ({ outgoing }: Membership): boolean => outgoing.length > 0;
export const voterSets = ({ voters, outgoing }: Membership): VoterSets => [voters, outgoing];
export const votersOf = ({ voters, outgoing }: Membership): NodeId[] => sorted([...voters, ...outgoing]);
/** All voters and learners. `nextLearners` are included, because they are among the outgoing voters. */
export const membersOf = (membership: Membership): NodeId[] =>
  sorted([...votersOf(membership), ...membership.learners]);
export const isMember = (membership: Membership, node: NodeId): boolean =>
  membersOf(membership).includes(node);
export const isVoter = (membership: Membership, node: NodeId): boolean => votersOf(membership).includes(node);

const sorted = (nodes: Iterable<NodeId>): NodeId[] => [...new Set(nodes)].toSorted((a, b) => a - b);

const impossible = (problem: MembershipProblem): ChangedMembership => ({ kind: 'impossible', problem });

export function changeMembership(from: Membership, { steps, way }: MembershipChange): ChangedMembership {
  if (way === 'joint' || way === 'joint-explicit' || steps.length > 1)
    return enterJoint(from, steps, way !== 'joint-explicit');
  return steps.length === 0 ? leaveJoint(from) : changeSingly(from, steps);
}

/** Applies steps that together add or remove at most one voter. */
export function changeSingly(from: Membership, steps: readonly MembershipStep[]): ChangedMembership {
  if (isJoint(from)) return impossible('single-while-joint');
  const changed = applySteps(from, steps);
  if (changed.kind === 'impossible') return changed;
  const { voters } = changed.membership;
  const differing = [
    ...voters.filter((node) => !from.voters.includes(node)),
    ...from.voters.filter((node) => !voters.includes(node)),
  ];
  return differing.length > 1 ? impossible('several-voters-at-once') : changed;
}

export function enterJoint(
  from: Membership,
  steps: readonly MembershipStep[],
  leavesJointItself: boolean,
): ChangedMembership {
  if (isJoint(from)) return impossible('already-joint');
  if (from.voters.length === 0) return impossible('joint-without-voters');
  return applySteps({ ...from, outgoing: from.voters, leavesJointItself }, steps);
}

export function leaveJoint(from: Membership): ChangedMembership {
  if (!isJoint(from)) return impossible('not-joint');
  const membership: Membership = {
    ...noMembers,
    voters: from.voters,
    learners: sorted([...from.learners, ...from.nextLearners]),
  };
  const removed = from.outgoing.filter((node) => !isMember(membership, node));
  return { kind: 'changed', membership, removed: new Set(removed) };
}

function applySteps(from: Membership, steps: readonly MembershipStep[]): ChangedMembership {
  const voters = new Set(from.voters);
  const learners = new Set(from.learners);
  const nextLearners = new Set(from.nextLearners);
  const removed = new Set<NodeId>();
  const outgoing = new Set(from.outgoing);
  const takeOut = (node: NodeId): boolean =>
    [voters, learners, nextLearners].map((set) => set.delete(node)).includes(true);

  for (const { kind, node } of steps) {
    if (node === 0 || kind === 'update') continue;
    if (kind === 'learner' && learners.has(node)) continue;
    const wasIn = takeOut(node);
    if (kind === 'voter') voters.add(node);
    // A node that is still an outgoing voter cannot be a learner yet.
    else if (kind === 'learner') (outgoing.has(node) ? nextLearners : learners).add(node);
    else if (wasIn && !outgoing.has(node)) removed.add(node);
  }
  if (voters.size === 0) return impossible('no-voters-left');
  const membership = {
    ...from,
    voters: sorted(voters),
    learners: sorted(learners),
    nextLearners: sorted(nextLearners),
  };
  return { kind: 'changed', membership, removed };
}
