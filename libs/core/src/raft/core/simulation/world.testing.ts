/**
 * A Raft group in one process, driven by chance. Messages get lost, arrive twice and out of order; links fail in one
 * direction; nodes crash between any two steps and lose what was not written durably; servers come back with an old
 * backup; members come and go meanwhile. Nodes that wait after a start resume unconfirmed, also several at once.
 * laws.testing.ts checks every step.
 */
import { isVoter, membersOf, noMembers, type MembershipChange, type MembershipStep } from '../membership.ts';
import { laterOf, type Entry, type Snapshot } from '../message.ts';
import type { NodeId } from '../quorum.ts';
import { Raft } from '../raft.ts';
import { Recovery, type Envelope } from '../recovery.ts';
import { raftDefaults, type RaftSettings } from '../settings.ts';
import { blank, Disk } from './disk.testing.ts';
import { Laws } from './laws.testing.ts';

export interface Chance {
  /** Returns a whole number from 0 to `limit - 1`. */
  below(limit: number): number;
  chance(percent: number): boolean;
}

interface Process {
  readonly raft: Raft;
  readonly recovery: Recovery;
  /** The state machine after the last entry that was applied. Its data is a checksum of all data, in order. */
  state: Snapshot;
}

class Node {
  readonly id: NodeId;
  readonly disk: Disk;
  running: Process | undefined;
  /** The node's server has restarted since the node last took part in the group. */
  mayHaveLost = false;
  hasLost = false;
  resumes = false;
  /** The index up to which this node's committed entries have been checked. */
  checked = 0;

  constructor(id: NodeId, disk: Disk) {
    this.id = id;
    this.disk = disk;
  }
}

const nodesMax = 7;
const encode = (sum: number): Uint8Array => Buffer.from(String(sum));
const sumIn = ({ data }: Snapshot): number => Number(Buffer.from(data).toString());

export class World {
  readonly #random: Chance;
  readonly #asks: boolean;
  readonly #settings: RaftSettings;
  readonly #resumes: boolean;
  readonly #first = new Laws();
  /**
   * If a node resumes while some node has lost writes, committed entries may be lost. So the invariants are checked
   * separately from the term of that node on.
   */
  #afterLoss: { readonly term: number; readonly laws: Laws } | undefined;
  readonly #nodes: readonly Node[];
  #envelopes: Envelope[] = [];
  readonly #cut = new Set<string>();
  readonly #reads = new Map<string, ReadonlyMap<Laws, number>>();
  #proposed = 0;
  #isCalm = false;
  confirmedReads = 0;
  resumed = 0;

  /**
   * With `asks: false`, a node skips recovery (recovery.ts) after a restart of its server, even if it has lost writes.
   */
  constructor(random: Chance, { asks = true } = {}) {
    this.#random = random;
    this.#asks = asks;
    this.#resumes = random.chance(50);
    const isStrict = random.chance(70);
    this.#settings = {
      ...raftDefaults,
      electionTicks: 5,
      preVote: isStrict || random.chance(50),
      checkQuorum: isStrict,
      stepDownOnRemoval: isStrict || random.chance(50),
      appendEntriesMax: 1 + random.below(5),
      appendBytesMax: 1 + random.below(60),
      inFlightMessagesMax: 1 + random.below(4),
      inFlightBytesMax: 1_000,
      applyBytesMax: 1 + random.below(100),
    };
    const voters = Array.from({ length: 1 + random.below(5) }, (_, at) => at + 1);
    const membership = { ...noMembers, voters };
    const snapshot = { index: 1, term: 1, membership, data: encode(0) };
    this.#nodes = Array.from({ length: nodesMax }, (_, at) => {
      const isFirst = voters.includes(at + 1);
      return new Node(at + 1, new Disk(isFirst ? { ...blank, snapshot, base: snapshot } : blank));
    });
    for (const node of this.#nodes) this.#start(node);
  }

  get committed(): number {
    return this.#laws.committed;
  }

  get #laws(): Laws {
    return this.#afterLoss !== undefined && this.#afterLoss.laws.committed > 0
      ? this.#afterLoss.laws
      : this.#first;
  }

  #lawsOf(term: number): Laws {
    return this.#afterLoss !== undefined && term >= this.#afterLoss.term ? this.#afterLoss.laws : this.#first;
  }

  run(steps: number): void {
    for (let step = 0; step < steps; step += 1) this.#step();
  }

  /** Without faults the group must find a leader, and bring all members to the same state. */
  recover(): void {
    if (!this.#settings.checkQuorum) return;
    this.#cut.clear();
    this.#isCalm = true;
    for (const node of this.#nodes) if (node.running === undefined) this.#start(node);
    const proposed = this.#proposed;
    for (let round = 0; round < 400; round += 1) {
      for (const node of this.#nodes) {
        this.#tick(node.running!);
        this.#drain(node);
      }
      for (let sent = 0; sent < 2_000 && this.#envelopes.length > 0; sent += 1)
        this.#deliver(this.#envelopes.shift()!);
      const leader = this.#nodes.find(({ running }) => running!.raft.softState.role === 'leader')?.running!
        .raft;
      if (leader === undefined) continue;
      // The caller of the core must report the outcome of each snapshot. Reporting a failure makes the leader retry.
      for (const id of round % 20 === 0 ? leader.followers.keys() : []) leader.reportSnapshot(id, false);
      const { committed } = this.#lawsOf(leader.hardState.term);
      const isNew = (entry: Entry): boolean =>
        entry.kind === 'data' && entry.index <= committed && Number(String(entry.data).slice(1)) > proposed;
      const hasDecided = this.#nodes[leader.id - 1]!.disk.written.entries.some(isNew);
      if (!hasDecided) this.#propose(this.#nodes[leader.id - 1]!);
      const members = membersOf(leader.membership).map((id) => this.#nodes[id - 1]!.running!.raft);
      if (hasDecided && members.every(({ applied }) => applied === committed)) return;
    }
    if (this.#waitsForRemoved() || this.#waitsForLost()) return;
    throw new Error(`the group does not recover: ${this.#nodes.map(shown).join('; ')}`);
  }

  /**
   * Whether the group is stuck because of a removed leader. A leader that removes itself steps down when it has applied
   * the removal. If the others have not learned that the removal is committed, they still need its vote, and do not get
   * it if its log is longer than theirs. etcd's library has the same limit. So a leader must hand over before it is
   * removed, but the random changes of this simulation do not do that.
   */
  #waitsForRemoved(): boolean {
    const views = this.#nodes.map(({ id, running }) => ({ id, membership: running!.raft.membership }));
    const removed = views.filter(
      ({ id, membership }) => membership.voters.length > 0 && !isVoter(membership, id),
    );
    return removed.some(({ id }) => views.some(({ membership }) => isVoter(membership, id)));
  }

  /**
   * Whether a restarted node waits for an entry that it may have confirmed, but that no voter has any more. That entry
   * may have been committed, so the group must not continue without it.
   */
  #waitsForLost(): boolean {
    const voters = this.#nodes.filter(({ id, running }) => isVoter(running!.raft.membership, id));
    const last = voters.map(({ disk }) => disk.last).reduce(laterOf, blank.base);
    return this.#nodes.some(({ disk }) => laterOf(last, disk.written.floor) !== last);
  }

  #step(): void {
    const random = this.#random;
    const node = this.#nodes[random.below(nodesMax)]!;
    const dice = random.below(1_000);
    if (node.running === undefined) {
      if (dice < 150) this.#start(node);
      return;
    }
    const { raft } = node.running;
    node.resumes = this.#resumes && random.chance(50);
    if (dice < 180) this.#tick(node.running);
    else if (dice < 820) this.#deliverAny();
    else if (dice < 890) this.#propose(node);
    else if (dice < 900) raft.proposeMembership(this.#change());
    else if (dice < 930) this.#read(raft);
    else if (dice < 938) this.#crash(node);
    else if (dice < 950) this.#cut.add(`${node.id}->${1 + random.below(nodesMax)}`);
    else if (dice < 953) this.#cut.clear();
    else if (dice < 960) raft.transferLeader(1 + random.below(nodesMax));
    else if (dice < 965) raft.forgetLeader();
    else if (dice < 970) raft.reportUnreachable(1 + random.below(nodesMax));
    else if (dice < 975) raft.reportSnapshot(1 + random.below(nodesMax), random.chance(50));
    else if (dice < 980) {
      if (!node.running.recovery.isWaiting) raft.campaign();
    } else this.#compact(node);
    // Sometimes the node is not drained, so that several steps are written together.
    if (random.chance(80)) this.#drain(node);
  }

  #tick({ raft, recovery }: Process): void {
    if (recovery.isWaiting) recovery.ask(raft);
    else raft.tick();
  }

  #start(node: Node): void {
    const { disk, id } = node;
    const state = disk.written.snapshot;
    const raft = new Raft({
      id,
      settings: this.#settings,
      stored: disk.stored(),
      latestSnapshot: () => node.running?.state,
      chooseElectionTicks: (ticks) => ticks + this.#random.below(ticks),
    });
    const chance = (): number => this.#random.below(2 ** 30) / 2 ** 30;
    const mayHaveLost = this.#asks && node.mayHaveLost;
    const recovery = new Recovery({ id, starts: disk.written.starts, mayHaveLost, chance });
    node.running = { raft, recovery, state };
  }

  /** Sometimes only the process ends, and sometimes the whole server. */
  #crash(node: Node): void {
    node.running = undefined;
    if (this.#random.chance(50)) return;
    node.disk.crash();
    node.mayHaveLost = true;
    if (this.#random.chance(50) || !this.#mayLose(node)) return;
    const writesMax = this.#random.chance(50) ? node.disk.backups : 1;
    node.disk.loseWrites(1 + this.#random.below(writesMax));
    node.hasLost = true;
  }

  /**
   * Whether this node may lose writes now. Recovery requires that no two nodes lose writes at the same time. A node
   * must also not lose what it has decided alone, because no other node knows of it.
   */
  #mayLose({ disk }: Node): boolean {
    for (const node of this.#nodes) node.hasLost &&= node.mayHaveLost || !node.disk.isComplete;
    return this.#afterLoss === undefined && disk.backups > 0 && this.#nodes.every(({ hasLost }) => !hasLost);
  }

  #mayCrash(): boolean {
    return !this.#isCalm && this.#random.below(500) === 0;
  }

  /** Does everything that the core asks for. The node may crash in between. */
  #drain(node: Node): void {
    if (node.running?.recovery.isWaiting) this.#wait(node);
    while (node.running?.recovery.isWaiting === false) {
      const { running, disk, id } = node;
      const { raft, recovery } = running;
      if (!raft.hasReady() && !recovery.hasOutgoing()) return;
      const ready = raft.ready();
      if (this.#mayCrash()) return this.#crash(node);
      disk.write(ready);
      disk.writeStarts(recovery.starts);
      if (raft.past.voters.some((voters) => voters.length === 1)) disk.deleteBackups();
      if (this.#mayCrash()) return this.#crash(node);
      this.#check(node, ready);
      this.#envelopes.push(...recovery.take(ready.messages));
      running.state = ready.snapshot ?? running.state;
      for (const entry of ready.committed) {
        running.state = this.#apply(running, entry);
        this.#lawsOf(entry.term).statesAgree(id, entry.index, sumIn(running.state));
      }
      raft.advance();
    }
  }

  /**
   * Runs the recovery of a restarted node. It answers other nodes, and takes part again when enough have answered it.
   */
  #wait(node: Node): void {
    const { disk, running } = node;
    const { raft, recovery } = running!;
    disk.writeStarts(recovery.starts);
    this.#envelopes.push(...recovery.take([]));
    const confirmed = recovery.recovered(raft);
    const recovered =
      confirmed ?? (node.resumes && this.#afterLoss === undefined ? recovery.resumed(raft) : undefined);
    if (recovered === undefined) return;
    if (confirmed === undefined) {
      this.resumed += 1;
      if (this.#nodes.some(({ hasLost }) => hasLost))
        this.#afterLoss = { term: recovered.hardState.term, laws: new Laws() };
    }
    disk.recover(recovered);
    node.mayHaveLost = false;
    this.#start(node);
  }

  #apply({ raft, state }: Process, entry: Entry): Snapshot {
    const { index, term } = entry;
    const membership = entry.kind === 'membership' ? raft.applyMembership(entry.change) : state.membership;
    const bytes = entry.kind === 'data' ? [...entry.data] : [];
    const data = encode(bytes.reduce((sum, byte) => (sum * 31 + byte) % 1e9, sumIn(state)));
    return { index, term, membership, data };
  }

  #check(node: Node, ready: ReturnType<Raft['ready']>): void {
    const { id, disk, running } = node;
    const { softState, hardState, reads } = ready;
    this.#first.oneVotePerTerm(id, disk.written);
    this.#first.logsMatch(id, ready, disk.written);
    const commit = hardState?.commit ?? node.checked;
    const laws = this.#lawsOf(running!.raft.past.committed.term);
    laws.committedStays(id, disk.written, Math.min(node.checked, commit), commit);
    node.checked = commit;
    if (softState?.role === 'leader') {
      const { term } = running!.raft.hardState;
      this.#first.oneLeaderPerTerm(id, term);
      this.#lawsOf(term).leaderIsComplete(id, term, disk.written);
    }
    for (const { request, index } of reads) {
      const before = this.#reads.get(request)!.get(laws) ?? 0;
      if (index < before)
        throw new Error(`a read sees entries up to ${index}, but ${before} was committed before it`);
      this.confirmedReads += 1;
    }
  }

  #read(raft: Raft): void {
    const request = String(this.#reads.size);
    const all = [this.#first, this.#lawsOf(Infinity)];
    this.#reads.set(request, new Map(all.map((laws) => [laws, laws.committed])));
    raft.readIndex(request);
  }

  #propose({ running }: Node): void {
    this.#proposed += 1;
    running!.raft.propose(Buffer.from(`#${this.#proposed}`));
  }

  #change(): MembershipChange {
    const random = this.#random;
    const kinds = ['voter', 'voter', 'learner', 'remove'] as const;
    const step = (): MembershipStep => ({ kind: kinds[random.below(4)]!, node: 1 + random.below(nodesMax) });
    const context = new Uint8Array();
    if (random.chance(40)) return { way: 'single', steps: [step()], context };
    const ways = ['auto', 'joint', 'joint-explicit'] as const;
    return { way: ways[random.below(3)]!, steps: Array.from({ length: random.below(4) }, step), context };
  }

  #compact({ running, disk }: Node): void {
    const { raft, state } = running!;
    const { written } = disk;
    if (state.index <= written.snapshot.index) return;
    const until = Math.max(written.base.index, state.index - this.#random.below(5));
    disk.compact(state, until);
    raft.compact(until);
  }

  #deliverAny(): void {
    if (this.#envelopes.length === 0) return;
    const at = this.#random.below(Math.min(this.#envelopes.length, 20));
    const envelope = this.#envelopes[at]!;
    // Some messages stay in the queue and arrive twice. Some are lost.
    if (!this.#random.chance(5)) this.#envelopes.splice(at, 1);
    if (!this.#random.chance(5)) this.#deliver(envelope);
  }

  #deliver(envelope: Envelope): void {
    const node = this.#nodes[envelope.to - 1]!;
    if (node.running === undefined || this.#cut.has(`${envelope.from}->${envelope.to}`)) return;
    node.running.recovery.receive(envelope, node.running.raft);
    this.#drain(node);
  }
}

function shown({ id, running }: Node): string {
  const { softState, hardState, membership, applied } = running!.raft;
  const place = `${softState.role} of ${softState.leader ?? 0} in ${hardState.term}`;
  return `${id} ${place}, applied ${applied}, ${JSON.stringify(membership)}`;
}
