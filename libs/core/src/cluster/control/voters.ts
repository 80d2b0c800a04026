/** Who should vote in the Raft group, and the next step towards that. The leader takes one step at a time. Pure. */
import type { Membership } from '../consensus/core/membership.ts';
import { type Topology, presentNodes, type TopologyNode } from './topology.ts';

/** More voters make decisions slower, and hardly safer. */
export const votersMax = 7;

/** Member numbers. The zones take turns, and within a zone the older nodes come first. */
export function wantedVoters(topology: Topology): number[] {
  const staying = presentNodes(topology).filter(({ change }) => change === null);
  const able = staying.filter(({ role, joining }) => role !== 'learner' && joining === null);
  const candidates = able.length > 0 ? able : staying;
  const turnOf = (node: TopologyNode): number =>
    candidates.filter(({ zone, member }) => zone === node.zone && member < node.member).length;
  return candidates
    .toSorted((a, b) => turnOf(a) - turnOf(b) || a.member - b.member)
    .slice(0, votersMax)
    .map(({ member }) => member);
}

export interface VoterStep {
  readonly kind: 'learner' | 'voter' | 'remove';
  readonly member: number;
}

/**
 * Returns null if nothing can be done now. Every node begins as a learner, and votes only when it has caught up. A
 * voter gives up its vote only if most of the remaining voters have caught up. So no step costs the majority.
 */
export function nextVoterStep(
  topology: Topology,
  { voters, learners }: Pick<Membership, 'voters' | 'learners'>,
  isCaughtUp: (member: number) => boolean,
): VoterStep | null {
  const present = presentNodes(topology).map(({ member }) => member);
  const wanted = wantedVoters(topology);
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
