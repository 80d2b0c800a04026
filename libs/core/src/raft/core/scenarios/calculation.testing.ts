/** Runs the commands of etcd's scenario files about changes of membership, and about majorities. */
import { followMembers, type Followers } from '../progress.ts';
import {
  changeSingly,
  enterJoint,
  leaveJoint,
  noMembers,
  type ChangedMembership,
  type MembershipProblem,
} from '../membership.ts';
import { committedIndex, voteResult, type VoterSets, type NodeId } from '../quorum.ts';
import { booleanOf, numberOf, type Command } from './scenario-file.testing.ts';
import { parseSteps, shownFollowers, shownMembership } from './shown.testing.ts';

const problems: Readonly<Record<MembershipProblem, string>> = {
  'already-joint': 'config is already joint',
  'not-joint': "can't leave a non-joint config",
  'joint-without-voters': "can't make a zero-voter config joint",
  'single-while-joint': "can't apply simple config change in joint config",
  'several-voters-at-once': 'more than one voter changed without entering joint config',
  'no-voters-left': 'removed all voters',
};

export class MembershipCalculation {
  #membership = noMembers;
  readonly #followers: Followers = new Map();
  #lastIndex = -1;

  run({ name, args, input }: Command): string {
    this.#lastIndex += 1;
    const steps = parseSteps(input);
    const joins = args.some(({ key, values }) => key === 'autoleave' && booleanOf(values[0]));
    let changed: ChangedMembership;
    if (name === 'simple') changed = changeSingly(this.#membership, steps);
    else if (name === 'enter-joint') changed = enterJoint(this.#membership, steps, joins);
    else if (name !== 'leave-joint') return 'unknown command';
    else if (steps.length > 0) return 'this command takes no input';
    else changed = leaveJoint(this.#membership);
    if (changed.kind === 'impossible') return problems[changed.problem];
    this.#membership = changed.membership;
    const limits = { messagesMax: 10, bytesMax: Infinity };
    followMembers(this.#followers, changed, { lastIndex: this.#lastIndex, limits });
    return `${shownMembership(this.#membership)}\n${shownFollowers(this.#followers, this.#membership)}`;
  }
}

const results = { won: 'VoteWon', lost: 'VoteLost', pending: 'VotePending' } as const;
const unsaid = '_';
const shownIndex = (index: number): string => (index === Infinity ? '∞' : String(index));

/**
 * Runs the commands `committed` and `vote`. `cfg` and `cfgj` list the voters. `idx` or `votes` lists their answers in
 * the same order.
 */
export function calculateMajority({ name, args }: Command): string {
  const valuesOf = (key: string): readonly string[] =>
    args.filter((argument) => argument.key === key).flatMap(({ values }) => values);
  const sets = ['cfg', 'cfgj'].map((key) =>
    valuesOf(key)
      .filter((value) => value !== 'zero')
      .map(numberOf),
  );
  const voters = [...new Set(sets.flat())];
  const said = valuesOf(name === 'vote' ? 'votes' : 'idx');
  if (said.length !== voters.length) {
    const known = voters.toSorted((a, b) => a - b).map((node) => `${node}:{}`);
    const numbers = said.map((answer) => ({ [unsaid]: '0', n: '1', y: '2' })[answer] ?? answer);
    return `error: mismatched input (explicit or _) for voters map[${known.join(' ')}]: [${numbers.join(' ')}]`;
  }
  const spoken = voters.flatMap((node, at) => (said[at] === unsaid ? [] : [[node, said[at]!] as const]));
  if (name === 'vote') return shownVote(sets, new Map(spoken.map(([node, vote]) => [node, vote === 'y'])));
  if (name === 'committed')
    return shownCommitted(sets, new Map(spoken.map(([node, index]) => [node, numberOf(index)])));
  return 'unknown command';
}

function shownVote(sets: VoterSets, votes: ReadonlyMap<NodeId, boolean>): string {
  const result = voteResult(sets, votes);
  const mirrored = voteResult(sets.toReversed(), votes);
  return mirrored === result ? results[result] : `${results[mirrored]} <-- via symmetry\n${results[result]}`;
}

/** The result must not depend on how it is computed. If it does, the other results are printed too. */
function shownCommitted(sets: VoterSets, indexes: ReadonlyMap<NodeId, number>): string {
  const of = (others: VoterSets): number => committedIndex(others, (node) => indexes.get(node));
  const result = of(sets);
  const [voters, outgoing] = sets;
  const ways: (readonly [string, number])[] = [['symmetry', of(sets.toReversed())]];
  if (outgoing!.length === 0) {
    const isHad = (index: number): boolean =>
      2 * voters!.filter((node) => (indexes.get(node) ?? 0) >= index).length > voters!.length;
    const counted = voters!.length === 0 ? Infinity : Math.max(0, ...[...indexes.values()].filter(isHad));
    ways.push(['alternative computation', counted], ['self-joint quorum', of([voters!, voters!])]);
  }
  const others = ways.filter(([, index]) => index !== result);
  const shown = others.map(([way, index]) => `${shownIndex(index)} <-- via ${way}\n`).join('');
  return `${shownIndexes(sets, indexes)}${shown}${shownIndex(result)}`;
}

/** One line for each voter, with a bar that is longer for a higher index. */
function shownIndexes(sets: VoterSets, indexes: ReadonlyMap<NodeId, number>): string {
  const voters = [...new Set(sets.flat())].toSorted((a, b) => a - b);
  if (voters.length === 0) return '<empty majority quorum>';
  const indexOf = (node: NodeId): number => indexes.get(node) ?? 0;
  const lines = voters.map((node) => {
    const behind = voters.filter((other) => indexOf(other) < indexOf(node)).length;
    const bar = indexes.has(node) ? `${'x'.repeat(behind)}>` : '?';
    const index = String(indexOf(node)).padStart(5);
    return `${bar.padEnd(voters.length + 1)} ${index}    (id=${node.toString(16)})\n`;
  });
  return `${' '.repeat(voters.length)}    idx\n${lines.join('')}`;
}
