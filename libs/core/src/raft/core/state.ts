/** The state that a node has in every role, and its outgoing messages. Used by raft.ts and leader.ts. */
import type { RaftLog } from './log.ts';
import { changeMembership, isVoter, voterSets, noMembers, type Membership } from './membership.ts';
import { placeOf, type LogPosition, type Message, type MessageBody, type Snapshot } from './message.ts';
import type { VoterSets, NodeId } from './quorum.ts';
import type { RaftSettings } from './settings.ts';

/** A read that may be answered as soon as the state machine has applied `index`. */
export interface ConfirmedRead {
  readonly request: string;
  readonly index: number;
}

export const nothingStored = {
  base: { index: 0, term: 0 },
  entries: [],
  committed: 0,
  applied: 0,
  hardState: undefined,
  membership: noMembers,
};

/**
 * What a node reports to a restarted node (recovery.ts): upper limits for its votes and for the entries that it has
 * confirmed.
 */
export interface Past {
  readonly term: number;
  readonly last: LogPosition;
  readonly committed: LogPosition;
  /** The index (`placeOf`) of the last change of membership that the node has not applied, or 0. */
  readonly changedAt: number;
  /**
   * All sets of voters that may be in force, as far as the node knows. The voters before the last committed change are
   * among them, because a candidate may not know that the change is committed. Older sets of voters can decide nothing
   * any more.
   */
  readonly voters: VoterSets;
}

export class NodeState {
  term = 0;
  vote: NodeId | undefined;
  leader: NodeId | undefined;
  membership: Membership;
  /** The membership before the last change. It is empty after a snapshot, which stores only the present membership. */
  #earlierMembership = noMembers;
  messages: Message[] = [];
  /**
   * Votes and confirmations of entries. They may be sent only when what they promise is written. Some are addressed to
   * this node, so that its own vote and entries also count only after the write.
   */
  promises: Message[] = [];
  reads: ConfirmedRead[] = [];

  readonly id: NodeId;
  readonly settings: RaftSettings;
  readonly log: RaftLog;
  readonly latestSnapshot: () => Snapshot | undefined;

  constructor(options: {
    id: NodeId;
    settings: RaftSettings;
    log: RaftLog;
    membership: Membership;
    latestSnapshot: () => Snapshot | undefined;
  }) {
    this.id = options.id;
    this.settings = options.settings;
    this.log = options.log;
    this.membership = options.membership;
    this.latestSnapshot = options.latestSnapshot;
  }

  get isVoter(): boolean {
    return isVoter(this.membership, this.id);
  }

  get past(): Past {
    const { log, term } = this;
    let memberships = [this.#earlierMembership, this.membership];
    let changedAt = 0;
    for (const entry of log.slice(Math.max(log.applied + 1, log.firstIndex), log.last.index, {
      bytesMax: Infinity,
    })) {
      const changed = entry.kind === 'membership' && changeMembership(memberships.at(-1)!, entry.change);
      if (!changed || changed.kind !== 'changed') continue;
      memberships = [...memberships.slice(entry.index <= log.committed ? -1 : 0), changed.membership];
      changedAt = placeOf(entry);
    }
    const committed = log.lastCommitted;
    return { term, last: log.promised, committed, changedAt, voters: memberships.flatMap(voterSets) };
  }

  setMembership(membership: Membership, earlier = noMembers): void {
    this.membership = membership;
    this.#earlierMembership = earlier;
  }

  compact(index: number): LogPosition {
    this.#earlierMembership = noMembers;
    return this.log.compact(index);
  }

  send(to: NodeId, body: MessageBody, term = this.term): void {
    this.pass({ from: this.id, to, term, ...body });
  }

  /** Drops the unsent messages that are addressed to `to`. */
  unsend(to: NodeId): void {
    this.messages = this.messages.filter((message) => message.to !== to);
    this.promises = this.promises.filter((message) => message.to !== to);
  }

  pass(message: Message): void {
    const isPromise =
      message.kind === 'appended' || message.kind === 'append-refused' || message.kind === 'vote';
    (isPromise ? this.promises : this.messages).push(message);
  }
}
