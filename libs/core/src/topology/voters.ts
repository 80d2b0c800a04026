/** Who should vote in the Raft group, and the next step towards that. The leader takes one step at a time. Pure. */
import type { Membership } from '../raft/core/membership.ts';
import type { NodeCommand } from './node-commands.ts';
import { lastNodeChange, livenessOf, type Topology, presentNodes, type TopologyNode } from './topology.ts';

/** More voters make decisions slower, and hardly safer. */
export const votersMax = 7;

/**
 * Returns the member numbers of the nodes that should vote. If there are too many candidates, these rules choose, in
 * order of priority:
 * 1. A voter that is down gives way to a node that is up.
 * 2. The votes are spread evenly over the zones.
 * 3. Whoever votes now keeps its vote. So a node that returns changes nothing, unless its zone has too few votes.
 * 4. Older nodes come first.
 */
export function wantedVoters(topology: Topology, voters: readonly number[] = []): number[] {
  const staying = presentNodes(topology).filter(({ change }) => change === null);
  const able = staying.filter(({ role, joining }) => role !== 'learner' && joining === null);
  const candidates = able.length > 0 ? [...able] : [...staying];
  const chosen: TopologyNode[] = [];
  const votes = ({ member }: TopologyNode): number => Number(voters.includes(member));
  const inZone = ({ zone }: TopologyNode): number => chosen.filter((node) => node.zone === zone).length;
  const unfit = (node: TopologyNode): number => {
    const state = livenessOf(topology, node);
    return votes(node) === 1 ? Number(state === 'down') : 2 * Number(state !== 'up');
  };
  while (chosen.length < votersMax && candidates.length > 0) {
    candidates.sort(
      (a, b) => unfit(a) - unfit(b) || inZone(a) - inZone(b) || votes(b) - votes(a) || a.member - b.member,
    );
    chosen.push(candidates.shift()!);
  }
  return chosen.map(({ member }) => member);
}

export interface VoterStep {
  readonly kind: 'learner' | 'voter' | 'remove';
  readonly member: number;
}

/**
 * Returns the next change of the Raft membership, or null if none is possible now. Every node begins as a learner, and
 * votes only when it has caught up. A voter gives up its vote only if most of the remaining voters have caught up. So
 * the group keeps a working majority after each step.
 */
export function nextVoterStep(
  topology: Topology,
  { voters, learners }: Pick<Membership, 'voters' | 'learners'>,
  isCaughtUp: (member: number) => boolean,
): VoterStep | null {
  const present = presentNodes(topology).map(({ member }) => member);
  const wanted = wantedVoters(topology, voters);
  const canSpare = (member: number): boolean =>
    voters.filter((other) => other !== member && isCaughtUp(other)).length * 2 > voters.length - 1;
  const steps = (kind: VoterStep['kind'], members: readonly number[]): VoterStep[] =>
    members.map((member) => ({ kind, member }));
  const [step] = [
    ...steps(
      'learner',
      present.filter((member) => !voters.includes(member) && !learners.includes(member)),
    ),
    ...steps(
      'voter',
      learners.filter((member) => wanted.includes(member) && isCaughtUp(member)),
    ),
    ...steps(
      'learner',
      voters.filter((member) => !wanted.includes(member) && canSpare(member)),
    ),
    ...steps(
      'remove',
      learners.filter((member) => !present.includes(member)),
    ),
  ];
  return step ?? null;
}

/**
 * The command that changes `votes` of one node, so that the nodes that vote on leases approach the voters of the Raft
 * group. Null if both sets are the same. The leader proposes it when a majority of the voters has stored the topology
 * (`isKnownWidely`).
 */
export function nextVoteNote(topology: Topology, voters: readonly number[]): NodeCommand | null {
  const node = presentNodes(topology)
    .filter(({ member, votes }) => votes !== voters.includes(member))
    .toSorted((a, b) => Number(a.votes) - Number(b.votes))[0];
  if (node === undefined) return null;
  return { kind: 'note-vote', name: node.name, votes: !node.votes, after: lastNodeChange(topology) };
}

/** Sets the voters for leases all at once. Only for a Raft group that begins with these voters and without leases. */
export const withVoters = (topology: Topology, voters: readonly number[]): Topology => ({
  ...topology,
  nodes: new Map(
    [...topology.nodes].map(([key, node]) => [key, { ...node, votes: voters.includes(node.member) }]),
  ),
});
