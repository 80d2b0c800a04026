/**
 * Majorities. While the membership changes there are two sets of voters, and a decision needs a majority of each. While
 * the membership is not changing, the second set is empty. An empty set counts as agreeing with every decision. Pure.
 */

export type VoterSets = readonly (readonly NodeId[])[];

const majorityOf = (voters: readonly NodeId[]): number => Math.floor(voters.length / 2) + 1;

/** Returns the greatest index that a majority of each set has. Infinity if there are no voters. */
export function committedIndex(sets: VoterSets, indexOf: (node: NodeId) => number | undefined): number {
  const ofEach = sets.map((voters) => {
    if (voters.length === 0) return Infinity;
    const descending = voters.map((node) => indexOf(node) ?? 0).toSorted((a, b) => b - a);
    return descending[majorityOf(voters) - 1]!;
  });
  return Math.min(...ofEach);
}

export type VoteResult = 'won' | 'lost' | 'pending';

export function voteResult(sets: VoterSets, votes: ReadonlyMap<NodeId, boolean>): VoteResult {
  const results = sets.map((voters): VoteResult => {
    const granted = voters.filter((node) => votes.get(node) === true).length;
    const open = voters.filter((node) => !votes.has(node)).length;
    if (voters.length === 0 || granted >= majorityOf(voters)) return 'won';
    return granted + open >= majorityOf(voters) ? 'pending' : 'lost';
  });
  if (results.includes('lost')) return 'lost';
  return results.includes('pending') ? 'pending' : 'won';
}

/** The number of a node in its group, above 0. */
export type NodeId = number;
