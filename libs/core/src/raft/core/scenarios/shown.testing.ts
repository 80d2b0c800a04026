/** Prints messages, entries and states in the words of etcd's scenario files. */
import { isVoter, type Membership, type MembershipChange, type MembershipStep } from '../membership.ts';
import type { Entry, HardState, Message, Proposal, Snapshot } from '../message.ts';
import type { NodeId } from '../quorum.ts';
import type { Progress } from '../progress.ts';
import type { Raft, Ready, RaftRole } from '../raft.ts';
import { numberOf } from './scenario-file.testing.ts';

const roles: Readonly<Record<RaftRole, string>> = {
  follower: 'StateFollower',
  'pre-candidate': 'StatePreCandidate',
  candidate: 'StateCandidate',
  leader: 'StateLeader',
};

const steps: readonly (readonly [sign: string, kind: MembershipStep['kind']])[] = [
  ['v', 'voter'],
  ['l', 'learner'],
  ['r', 'remove'],
  ['u', 'update'],
];

/** Reads "v1 l2 r3 u4". */
export function parseSteps(text: string): MembershipStep[] {
  const words = text.split(' ').filter((word) => word !== '');
  return words.map((word) => {
    const kind = steps.find(([sign]) => sign === word[0])?.[1];
    if (kind === undefined) throw new Error(`unknown input: ${word}`);
    return { kind, node: numberOf(word.slice(1)) };
  });
}

const shownSteps = ({ steps: taken }: MembershipChange): string =>
  taken.map(({ kind, node }) => `${steps.find(([, stepKind]) => stepKind === kind)![0]}${node}`).join(' ');

const decoder = new TextDecoder();

function shownProposal(proposal: Proposal): string {
  if (proposal.kind === 'refused') return 'EntryNormal ""';
  if (proposal.kind === 'data') return `EntryNormal ${JSON.stringify(decoder.decode(proposal.data))}`;
  const type = proposal.change.way === 'single' ? 'EntryConfChange' : 'EntryConfChangeV2';
  return `${type} ${shownSteps(proposal.change)}`.trimEnd();
}

const shownEntry = (entry: Entry): string => `${entry.term}/${entry.index} ${shownProposal(entry)}`;
export const shownEntries = (entries: readonly Entry[]): string =>
  entries.map((entry) => `${shownEntry(entry)}\n`).join('');

const list = (nodes: readonly NodeId[]): string => `[${nodes.join(' ')}]`;

function shownSnapshot({
  index,
  term,
  membership: { voters, outgoing, learners, nextLearners, ...rest },
}: Snapshot) {
  const sets = `Voters:${list(voters)} VotersOutgoing:${list(outgoing)} Learners:${list(learners)}`;
  const next = `LearnersNext:${list(nextLearners)} AutoLeave:${rest.leavesJointItself}`;
  return `Index:${index} Term:${term} ConfState:${sets} ${next}`;
}

/** The type of the message, the log position that it refers to, and the rest of its line. */
function shownBody(message: Message): [type: string, log: string, rest: string] {
  switch (message.kind) {
    case 'append': {
      const { previous, commit, entries } = message;
      return [
        'MsgApp',
        `${previous.term}/${previous.index}`,
        shownCommit(commit) + inBrackets(entries.map(shownEntry)),
      ];
    }
    case 'appended':
      return ['MsgAppResp', `0/${message.index}`, ''];
    case 'append-refused':
      return [
        'MsgAppResp',
        `${message.hint.term}/${message.index}`,
        ` Rejected (Hint: ${message.hint.index})`,
      ];
    case 'snapshot':
      return [
        'MsgSnap',
        '0/0',
        message.snapshot.index === 0 ? '' : `\n  Snapshot: ${shownSnapshot(message.snapshot)}`,
      ];
    case 'heartbeat':
      return ['MsgHeartbeat', '0/0', shownCommit(message.commit)];
    case 'heartbeat-answer':
      return ['MsgHeartbeatResp', '0/0', ''];
    case 'ask-vote':
      return [message.isPreVote ? 'MsgPreVote' : 'MsgVote', `${message.last.term}/${message.last.index}`, ''];
    case 'vote': {
      const type = message.isPreVote ? 'MsgPreVoteResp' : 'MsgVoteResp';
      return [type, '0/0', message.isGranted ? '' : ' Rejected (Hint: 0)'];
    }
    case 'take-over':
      return ['MsgTimeoutNow', '0/0', ''];
    case 'transfer':
      return ['MsgTransferLeader', '0/0', ''];
    case 'propose':
      return [
        'MsgProp',
        '0/0',
        inBrackets(message.proposals.map((proposal) => `0/0 ${shownProposal(proposal)}`)),
      ];
    case 'read':
      return ['MsgReadIndex', '0/0', inBrackets([`0/0 EntryNormal ${JSON.stringify(message.request)}`])];
    case 'read-answer': {
      const entry = `0/0 EntryNormal ${JSON.stringify(message.request)}`;
      return ['MsgReadIndexResp', `0/${message.index}`, inBrackets([entry])];
    }
  }
}

const shownCommit = (commit: number): string => (commit === 0 ? '' : ` Commit:${commit}`);

function inBrackets(entries: readonly string[]): string {
  if (entries.length < 2) return entries.map((entry) => ` Entries:[${entry}]`).join('');
  return ` Entries:[${entries.map((entry) => `\n  ${entry}`).join('')}\n]`;
}

export const typeOf = (message: Message): string => shownBody(message)[0];

/** etcd prints a request to transfer the leadership with the next leader as its sender. */
export const senderOf = (message: Message): NodeId =>
  message.kind === 'transfer' ? message.target : message.from;

export function shownMessage(message: Message): string {
  const [type, log, rest] = shownBody(message);
  const hex = (node: NodeId): string => node.toString(16);
  return `${hex(senderOf(message))}->${hex(message.to)} ${type} Term:${message.term} Log:${log}${rest}`;
}

function shownHardState({ term, vote, commit }: HardState): string {
  return `Term:${term}${vote === undefined ? '' : ` Vote:${vote}`} Commit:${commit}`;
}

export function shownReady(ready: Ready): string {
  const { softState, hardState, reads, entries, snapshot, committed, messages, mustSync } = ready;
  const parts = [
    softState === undefined ? '' : `Lead:${softState.leader ?? 0} State:${roles[softState.role]}\n`,
    hardState === undefined ? '' : `HardState ${shownHardState(hardState)}\n`,
    reads.length === 0 ? '' : `ReadStates ${JSON.stringify(reads)}\n`,
    entries.length === 0 ? '' : `Entries:\n${shownEntries(entries)}`,
    snapshot === undefined ? '' : `Snapshot ${shownSnapshot(snapshot)}\n`,
    committed.length === 0 ? '' : `CommittedEntries:\n${shownEntries(committed)}`,
    messages.length === 0
      ? ''
      : `Messages:\n${messages.map((message) => `${shownMessage(message)}\n`).join('')}`,
  ].join('');
  return parts === '' ? '<empty Ready>' : `Ready MustSync=${mustSync}:\n${parts}`;
}

export function shownSoftState(raft: Raft): string {
  const { role, leader } = raft.softState;
  const vote = isVoter(raft.membership, raft.id) ? '(Voter)' : '(Non-Voter)';
  return `${raft.id}: ${roles[role]} ${vote} Term:${raft.hardState.term} Lead:${leader ?? 0}\n`;
}

const modes = { probe: 'StateProbe', replicate: 'StateReplicate', snapshot: 'StateSnapshot' } as const;

export function shownFollowers(followers: ReadonlyMap<NodeId, Progress>, { learners }: Membership): string {
  const shown = ([node, follower]: readonly [NodeId, Progress]): string =>
    [
      `${node}: ${modes[follower.mode]} match=${follower.matched} next=${follower.next}`,
      learners.includes(node) ? ' learner' : '',
      follower.isPaused ? ' paused' : '',
      follower.pendingSnapshot > 0 ? ` pendingSnap=${follower.pendingSnapshot}` : '',
      follower.isActive ? '' : ' inactive',
      follower.inFlight > 0 ? ` inflight=${follower.inFlight}${follower.isFull ? '[full]' : ''}` : '',
      '\n',
    ].join('');
  return [...followers]
    .toSorted(([a], [b]) => a - b)
    .map(shown)
    .join('');
}

const set = (nodes: readonly NodeId[]): string => `(${nodes.map((node) => node.toString(16)).join(' ')})`;

export function shownMembership(membership: Membership): string {
  const { voters, outgoing, learners, nextLearners, leavesJointItself } = membership;
  return [
    `voters=${set(voters)}${outgoing.length === 0 ? '' : `&&${set(outgoing)}`}`,
    learners.length === 0 ? '' : ` learners=${set(learners)}`,
    nextLearners.length === 0 ? '' : ` learners_next=${set(nextLearners)}`,
    leavesJointItself ? ' autoleave' : '',
  ].join('');
}
