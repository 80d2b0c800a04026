import { expect, test } from '@jest/globals';
import { newNode } from '../node-commands.ts';
import { type Liveness, noTopology, type Topology } from '../topology.ts';
import { nextVoterStep, wantedVoters } from '../voters.ts';

/** A Raft group. Each letter of `zones` is the zone of a node. The nodes are numbered from 1. */
class Group {
  readonly #liveness = new Map<string, Liveness>();
  readonly #topology: Topology;
  #voters: number[];

  constructor(zones: string) {
    const nodes = zones
      .split('')
      .map((zone, at) =>
        newNode(
          { name: `n${at + 1}`, zone, weight: 1, url: '', role: 'voter' },
          { number: at + 1, spare: null },
        ),
      );
    const byMember = new Map(nodes.map((node) => [String(node.member), node]));
    this.#topology = { ...noTopology, liveness: this.#liveness, nodes: byMember };
    this.#voters = wantedVoters(this.#topology);
  }

  /** Sets the liveness of a node, and returns the steps with which the leader then changes the voters. */
  after(node: number, state: Liveness['state']): string[] {
    this.#liveness.set(String(node), { state, since: '', failures: 1 });
    const answers = (member: number): boolean =>
      ['up', 'returning'].includes(this.#liveness.get(String(member))?.state ?? 'up');
    for (const steps: string[] = []; steps.length < 20;) {
      const voters = this.#voters;
      const learners = [...this.#topology.nodes.keys()]
        .map(Number)
        .filter((candidate) => !voters.includes(candidate));
      const step = nextVoterStep(this.#topology, { voters, learners }, answers);
      if (step === null) return steps;
      const { kind, member } = step;
      this.#voters = kind === 'voter' ? [...voters, member] : voters.filter((voter) => voter !== member);
      steps.push(`${kind} ${member}`);
    }
    throw new Error('the voters do not come to rest');
  }
}

test('a voter that is down gives its vote to a node of its zone, and does not take it back', () => {
  const group = new Group('abcabcabc');
  expect(group.after(2, 'suspect')).toEqual([]);
  expect(group.after(2, 'down')).toEqual(['voter 8', 'learner 2']);
  expect(group.after(2, 'returning')).toEqual([]);
  expect(group.after(2, 'up')).toEqual([]);
  expect(group.after(8, 'down')).toEqual(['voter 2', 'learner 8']);
});

test('a vote that went to another zone stays there if the zones are as even as before', () => {
  const group = new Group('abcabcabc');
  expect(group.after(1, 'down')).toEqual(['voter 8', 'learner 1']);
  expect(group.after(1, 'up')).toEqual([]);
});

test('the only node of a zone votes again when it is up', () => {
  const group = new Group('aaaabbbbc');
  expect(group.after(9, 'down')).toEqual(['voter 4', 'learner 9']);
  expect(group.after(9, 'returning')).toEqual([]);
  expect(group.after(9, 'up')).toEqual(['voter 9', 'learner 4']);
});

test('a voter that is down keeps its vote while no other node is up to take it', () => {
  expect(new Group('abc').after(1, 'down')).toEqual([]);
  const group = new Group('aaaaaaaa');
  group.after(8, 'returning');
  expect(group.after(1, 'down')).toEqual([]);
  expect(group.after(8, 'up')).toEqual(['voter 8', 'learner 1']);
});
