/**
 * A node of a Raft group: gives the core (core/raft.ts) time, randomness, storage, transport and a state machine.
 *
 * A single loop does everything in order. Messages, ticks and calls that arrive meanwhile are queued, and their results
 * go into one write. If the storage or the state machine fails, the node stops: nobody knows what is written then.
 */
import { createHash } from 'node:crypto';
import { PgquorumError } from '../platform/errors/error.ts';
import { until } from '../platform/loops.ts';
import {
  clearTimer,
  monotonicMs,
  random,
  randomHex,
  randomId,
  setRepeatingTimer,
  setTimer,
} from '../platform/runtime.ts';
import { membersOf, noMembers, type Membership, type MembershipStep } from './core/membership.ts';
import { eraOf, placeOf, type Entry, type LogPosition, type Snapshot } from './core/message.ts';
import type { NodeId } from './core/quorum.ts';
import { Raft, type Outcome, type Ready } from './core/raft.ts';
import { Recovery, type Starts } from './core/recovery.ts';
import {
  coreSettings,
  electionTicks,
  raftNodeDefaults,
  type RaftNodeSettings,
  tickMs,
} from './raft-node-settings.ts';
import {
  nothingStored,
  type RaftStorage,
  type StoredRaft,
  type RaftTransport,
  type StateMachine,
} from './ports.ts';
import { Ticker } from './ticker.ts';

export interface RaftNodeOptions<S extends StateMachine> {
  /** The node's id in the group, above 0. A node that has lost its storage must get a new id. */
  readonly id: NodeId;
  readonly stateMachine: S;
  readonly storage: RaftStorage;
  readonly transport: RaftTransport;
  /**
   * The first voters of a new group, the same on each of them. Omit it for a node that is added later or restarts: both
   * find the voters by themselves.
   */
  readonly voters?: readonly NodeId[];
  readonly settings?: Partial<RaftNodeSettings>;
  /** How long the messages of an election are on their way. The default is 0. */
  readonly travelMs?: () => number;
  /** Called when the node learns of another leader or other members. */
  readonly onChange?: () => void;
  /** Called when a node has answered a heartbeat of this one. */
  readonly onAnswer?: (node: NodeId) => void;
  /** Called once if the node stops because of an error. */
  readonly onFailure?: (cause: Error) => void;
}

/** A node that may have lost its last writes, while too few of the others have answered it (core/recovery.ts). */
export interface Waiting {
  /** Another node knows of a start, a term or an entry that this node has lost. */
  readonly isContradicted: boolean;
  /** Set if this node and the nodes that have answered are a majority. Only then can the node `resume`. */
  readonly majority: {
    /** Since when they are a majority, by `monotonicMs()`. */
    readonly sinceMs: number;
    /** The index of the last entry that any node of this majority has. */
    readonly index: number;
  } | null;
}

const keyBytes = 16;
const termBytes = 8;
const refused = Symbol('refused');
const unknown = Symbol('unknown');

/** A call that waits for its proposal. */
interface Pending {
  /** The key of the proposal. Several calls may have the same one. */
  readonly name: string;
  /** The term of the last attempt. Undefined if the core has not accepted the proposal yet. */
  term: number | undefined;
  readonly propose: () => void;
}

/**
 * Prefixes a command with the key that identifies the proposal, and with the term. A command counts only in the
 * term for which it was proposed. So when an entry of a later term is applied, an earlier proposal that was not applied
 * is lost for certain, and can be proposed again. If the old proposal still reaches the log in a later term, every node
 * ignores it.
 */
function wrap(key: Buffer, term: number, command: Uint8Array): Buffer {
  const terms = Buffer.alloc(termBytes);
  terms.writeDoubleLE(term);
  return Buffer.concat([key, terms, command]);
}
const termOf = (data: Uint8Array): number =>
  new DataView(data.buffer, data.byteOffset).getFloat64(keyBytes, true);

export class RaftNode<S extends StateMachine> implements AsyncDisposable {
  readonly id: NodeId;
  readonly stateMachine: S;
  readonly #options: RaftNodeOptions<S>;
  readonly #settings: RaftNodeSettings;
  readonly #waiters = new Waiters();
  readonly #stopping = new AbortController();
  /** The events that the core has not seen yet. */
  #inputs: ((raft: Raft) => void)[] = [];
  #wake: () => void = () => undefined;
  #raft: Raft | undefined;
  #recovery: Recovery;
  #writtenStarts: Starts = {};
  #running: Promise<void> | undefined;
  readonly #ticker: Ticker;
  /** The last applied position, and the membership at it. */
  #applied: LogPosition & { readonly membership: Membership } = { index: 0, term: 0, membership: noMembers };
  #snapshot: Snapshot | undefined;
  /** The size of the commands that were applied after the snapshot. */
  #bytesSinceSnapshot = 0;
  #needsSnapshot = false;
  readonly #pending = new Set<Pending>();
  #reads: { readonly request: string; readonly index: number }[] = [];
  /** How many ticks each follower has been waiting for a snapshot. */
  readonly #snapshotTicks = new Map<NodeId, number>();
  readonly #heardAt = new Map<NodeId, number>();
  #lastLeader: NodeId | undefined;
  #majority: Waiting['majority'] = null;
  #resumes = false;

  constructor(options: RaftNodeOptions<S>) {
    this.#options = options;
    this.#settings = { ...raftNodeDefaults, ...options.settings };
    this.#ticker = new Ticker(
      this.#settings,
      (input) => this.#do(input),
      (raft) => this.#tick(raft),
      options.travelMs,
    );
    this.id = options.id;
    this.#recovery = this.#recoveryOf(nothingStored);
    this.stateMachine = options.stateMachine;
  }

  get isLeader(): boolean {
    return this.#raft?.softState.role === 'leader';
  }

  get leaderId(): NodeId | undefined {
    return this.#raft?.softState.leader;
  }

  get term(): number {
    return this.#raft?.hardState.term ?? 0;
  }

  /** The last entry that the state machine has. */
  get appliedIndex(): number {
    return placeOf(this.#applied);
  }

  /**
   * The state of the recovery while the node waits for answers after a restart. Null while it takes part in the group.
   */
  get waiting(): Waiting | null {
    const { isWaiting, isContradicted } = this.#recovery;
    return isWaiting ? { isContradicted, majority: this.#majority } : null;
  }

  /**
   * Lets a waiting node take part without further answers, as soon as it and those who have answered are a majority.
   * The group begins a new era. Lost entries that only the missing voters have do not come back.
   */
  resume(): void {
    this.#do(() => (this.#resumes = true));
  }

  /** On the leader: whether `node` has sent a message lately, and has all entries that the leader has applied. */
  isCaughtUp(node: NodeId): boolean {
    const heardMs = monotonicMs() - (this.#heardAt.get(node) ?? -Infinity);
    const matched = this.#raft?.followers.get(node)?.matched ?? -1;
    return (
      node === this.id || (heardMs < this.#settings.electionTimeoutMinMs && matched >= this.#applied.index)
    );
  }

  /** Asks for votes now instead of after the election timeout, unless this node knows a leader. */
  campaign(): void {
    this.#do((raft) => {
      if (this.#recovery.isWaiting) this.#recovery.ask(raft);
      else if (raft.softState.leader === undefined) raft.campaign();
    });
  }

  /** The membership after the last entry that this node has applied. */
  get membership(): Membership {
    return this.#applied.membership;
  }

  /**
   * Resolves when the state machine has the last snapshot. It may lack later entries until there is a leader. If the
   * storage may have lost something, the node takes no part until the others have answered it (core/recovery.ts).
   */
  async start(): Promise<void> {
    const { storage, transport, stateMachine } = this.#options;
    const stored = await this.#initialized((await storage.open()) ?? nothingStored);
    if (stored.snapshot.index > 0) await stateMachine.restore(stored.snapshot.data);
    this.#snapshot = stored.snapshot;
    this.#applied = stored.snapshot;
    this.#recovery = this.#recoveryOf(stored);
    this.#writtenStarts = stored.starts;
    await transport.start((envelope) => {
      this.#heardAt.set(envelope.from, monotonicMs());
      if (envelope.kind === 'message' && envelope.message.kind === 'heartbeat-answer')
        this.#options.onAnswer?.(envelope.from);
      this.#do((raft) => {
        this.#ticker.beforeReceive(raft, envelope.from);
        this.#recovery.receive(envelope, raft);
      });
    });
    this.#ticker.start();
    this.#running = this.#run(stored);
  }

  /** Calls that wait are rejected with `shutting_down`. */
  async stop(): Promise<void> {
    this.#end(new PgquorumError('shutting_down', `Raft node ${this.id} has stopped`));
    await this.#running;
    await this.#options.transport.stop();
    await this.#options.storage.close();
  }

  async [Symbol.asyncDispose](): Promise<void> {
    await this.stop();
  }

  /**
   * Resolves with what `apply` returned on this node. If it rejects with `write_outcome_unknown`, the command may still
   * be applied later.
   *
   * With `isRepeatable`, equal commands share one entry of the log until the leader has applied it. Use it if a caller
   * proposes again when it gets no answer. Otherwise a slow group gets more entries the slower it is.
   */
  async propose(
    command: Uint8Array,
    { isRepeatable = false } = {},
  ): Promise<Awaited<ReturnType<S['apply']>>> {
    const key = isRepeatable
      ? createHash('sha256').update(command).digest().subarray(0, keyBytes)
      : Buffer.from(randomId().replaceAll('-', ''), 'hex');
    const result = await this.#proposed(key, (raft) => raft.propose(wrap(key, raft.hardState.term, command)));
    return result as Awaited<ReturnType<S['apply']>>;
  }

  /**
   * Resolves when the state machine of this node has everything that was committed before this call. Reading the local
   * state machine is then as up to date as reading on the leader.
   */
  async readIndex(): Promise<number> {
    const request = randomHex(keyBytes);
    const ask = (): void => this.#do((raft) => raft.readIndex(request));
    ask();
    // Repeat the request, because no answer comes if a message is lost or the leader changes.
    const asking = setRepeatingTimer(ask, this.#settings.electionTimeoutMinMs);
    try {
      return await this.#wait<number>(request, 'no leader has confirmed the read');
    } finally {
      clearTimer(asking);
    }
  }

  async waitForLeader(): Promise<NodeId> {
    return this.leaderId ?? this.#wait<NodeId>('leader', 'the Raft group has no leader');
  }

  /** Resolves when this node follows the new leader, or is the new leader. */
  async transferLeadership(to: NodeId): Promise<void> {
    if (this.leaderId === to) return;
    this.#do((raft) => raft.transferLeader(to));
    await this.#wait(`leader ${to}`, `Raft node ${to} has not taken over the leadership`);
  }

  /** A learner receives everything and has no vote. Add it again without `isLearner` when it has caught up. */
  async addNode(node: NodeId, { isLearner = false } = {}): Promise<void> {
    await this.#change({ kind: isLearner ? 'learner' : 'voter', node });
  }

  /**
   * If `node` is the leader, it hands over the leadership first. Otherwise the others could need its vote to elect a
   * new leader, before they know that it is no longer a member.
   */
  async removeNode(node: NodeId): Promise<void> {
    if ((await this.waitForLeader()) === node) {
      const successor = this.membership.voters.find((voter) => voter !== node);
      if (successor === undefined)
        throw new PgquorumError('last_node', `node ${node} is the only voter of its Raft group`);
      await this.transferLeadership(successor);
    }
    await this.#change({ kind: 'remove', node });
  }

  async #change(step: MembershipStep): Promise<void> {
    const isAccepted = async (): Promise<boolean> => {
      const context = Buffer.from(randomHex(keyBytes), 'hex');
      const change = { way: 'single', steps: [step], context } as const;
      return (await this.#proposed(context, (raft) => raft.proposeMembership(change))) !== refused;
    };
    const { heartbeatIntervalMs: everyMs, requestTimeoutMs: withinMs } = this.#settings;
    if (!(await until(isAccepted, { everyMs, withinMs })))
      throw new PgquorumError('membership_busy', 'another change of the Raft group is not finished');
  }

  /** Proposes again only when it is certain that the previous attempt had no effect. */
  async #proposed(key: Buffer, propose: (raft: Raft) => Outcome): Promise<unknown> {
    const name = key.toString('hex');
    const attempt = (): void =>
      this.#do((raft) => {
        if (!this.#pending.has(pending)) return;
        const { term } = raft.hardState;
        pending.term = propose(raft) === 'done' ? term : undefined;
        if (pending.term === undefined) setTimer(attempt, tickMs(this.#settings));
      });
    const pending: Pending = { name, term: undefined, propose: attempt };
    const late = (): PgquorumError =>
      pending.term === undefined
        ? new PgquorumError('timeout', 'the Raft group has no leader that takes proposals')
        : new PgquorumError('write_outcome_unknown', 'the Raft group has not confirmed the proposal in time');
    this.#pending.add(pending);
    try {
      attempt();
      const result = await this.#waiters.wait(name, this.#settings.requestTimeoutMs, late);
      if (result === unknown) throw late();
      return result;
    } finally {
      this.#pending.delete(pending);
    }
  }

  #proposeLostAgain(term: number): void {
    for (const pending of this.#pending)
      if (pending.term !== undefined && pending.term < term) pending.propose();
  }

  #wait<T>(name: string, problem: string): Promise<T> {
    return this.#waiters.wait(
      name,
      this.#settings.requestTimeoutMs,
      () => new PgquorumError('timeout', problem),
    );
  }

  #do(input: (raft: Raft) => void): void {
    this.#inputs.push(input);
    this.#wake();
  }

  #end(cause: Error): void {
    this.#ticker.stop();
    this.#stopping.abort();
    this.#waiters.fail(cause);
    this.#wake();
  }

  /** The first voters begin with the same snapshot, so that nobody has to send it. */
  async #initialized(stored: StoredRaft): Promise<StoredRaft> {
    const { voters, storage, stateMachine } = this.#options;
    if (voters === undefined || stored.hardState !== undefined) return stored;
    const position = { index: 1, term: 1 };
    const membership = { ...noMembers, voters: voters.toSorted((a, b) => a - b) };
    const snapshot = { ...position, membership, data: await stateMachine.snapshot() };
    const hardState = { term: 1, vote: undefined, commit: 1 };
    await storage.write({ hardState, snapshot, base: position });
    return { ...stored, hardState, snapshot, base: position };
  }

  #recoveryOf({ starts, mayHaveLost }: StoredRaft): Recovery {
    return new Recovery({ id: this.id, starts, mayHaveLost, chance: random });
  }

  #core(stored: StoredRaft): Raft {
    const settings = this.#settings;
    return new Raft({
      id: this.id,
      settings: { ...coreSettings(settings), identityBytes: keyBytes + termBytes },
      stored: {
        ...stored,
        committed: Math.max(stored.hardState?.commit ?? 0, stored.snapshot.index),
        applied: stored.snapshot.index,
        membership: stored.snapshot.membership,
      },
      latestSnapshot: () => this.#snapshotForAll(),
      chooseElectionTicks: () => electionTicks(settings, random()),
    });
  }

  /**
   * Returns the snapshot only if it lists all members, because a node ignores a snapshot that does not list it.
   * Otherwise this requests a new snapshot, and the leader asks again later.
   */
  #snapshotForAll(): Snapshot | undefined {
    const known = membersOf(this.#snapshot?.membership ?? noMembers);
    const hasAll = membersOf(this.membership).every((node) => known.includes(node));
    this.#needsSnapshot ||= !hasAll;
    return hasAll ? this.#snapshot : undefined;
  }

  #tick(raft: Raft): void {
    if (this.#recovery.isWaiting) return this.#recovery.ask(raft);
    raft.tick();
    for (const [node, { mode }] of raft.followers) {
      const ticks = mode === 'snapshot' ? (this.#snapshotTicks.get(node) ?? 0) + 1 : 0;
      this.#snapshotTicks.set(node, ticks);
      // After two election timeouts, assume that the snapshot was lost. If it is only slow, a second one does no harm.
      if (ticks > 0 && ticks % (2 * coreSettings(this.#settings).electionTicks) === 0)
        raft.reportSnapshot(node, false);
    }
  }

  async #run(stored: StoredRaft): Promise<void> {
    try {
      const raft = this.#core(stored.mayHaveLost ? await this.#recovered(stored) : stored);
      this.#raft = raft;
      while (!this.#stopping.signal.aborted) {
        const next = this.#takeInputs(raft);
        if (raft.hasReady() || this.#recovery.hasOutgoing()) await this.#handleReady(raft);
        else await next;
      }
    } catch (cause) {
      const failure = cause instanceof Error ? cause : new Error(String(cause));
      this.#end(failure);
      this.#options.onFailure?.(failure);
    }
  }

  /** The returned promise resolves when there are new inputs. */
  #takeInputs(raft: Raft): Promise<void> {
    const next = new Promise<void>((resolve) => (this.#wake = resolve));
    const inputs = this.#inputs;
    this.#inputs = [];
    for (const input of inputs) input(raft);
    return next;
  }

  /**
   * Runs the recovery (core/recovery.ts): waits until enough voters have answered this node, and meanwhile answers
   * other restarted nodes.
   */
  async #recovered(stored: StoredRaft): Promise<StoredRaft> {
    const { storage, transport } = this.#options;
    const raft = this.#core(stored);
    while (!this.#stopping.signal.aborted) {
      const next = this.#takeInputs(raft);
      const recovery = this.#recovery;
      const resumed = recovery.resumed(raft);
      const { sinceMs = monotonicMs() } = this.#majority ?? {};
      this.#majority = resumed === undefined ? null : { sinceMs, index: placeOf(resumed.floor) };
      const recovered = recovery.recovered(raft) ?? (this.#resumes ? resumed : undefined);
      if (recovered !== undefined || recovery.hasOutgoing())
        await storage.write({ starts: recovery.starts, ...recovered });
      transport.send(recovery.take([]));
      if (recovered !== undefined) {
        const complete = { ...stored, ...recovered, starts: recovery.starts, mayHaveLost: false };
        this.#recovery = this.#recoveryOf(complete);
        return complete;
      }
      await next;
    }
    return stored;
  }

  async #handleReady(raft: Raft): Promise<void> {
    const ready = raft.ready();
    const { membership } = this;
    await this.#write(raft, ready);
    this.#options.transport.send(this.#recovery.take(ready.messages));
    if (ready.snapshot !== undefined) {
      await this.stateMachine.restore(ready.snapshot.data);
      this.#snapshot = ready.snapshot;
      this.#applied = ready.snapshot;
      // A snapshot does not show which commands it contains, so the outcome of pending proposals is unknown.
      for (const { name, term } of this.#pending)
        if (term !== undefined) this.#waiters.resolve(name, unknown);
    }
    for (const entry of ready.committed) await this.#apply(raft, entry);
    this.#reads.push(...ready.reads);
    this.#answerReads();
    raft.advance();
    const { leader } = raft.softState;
    if (leader !== undefined) {
      this.#waiters.resolve('leader', leader);
      this.#waiters.resolve(`leader ${leader}`, leader);
    }
    if (leader !== this.#lastLeader || membership !== this.membership) this.#options.onChange?.();
    this.#lastLeader = leader;
    await this.#compactIfDue(raft);
  }

  /**
   * Stores what `ready` has returned. A new commit index alone is not written, because a node can learn it again.
   * Before it confirms a read or answers a restarted node, the node writes even if nothing has changed. If another
   * process has taken over this node, that write fails, and so does the read.
   */
  async #write(raft: Raft, { mustSync, entries, snapshot, reads, messages }: Ready): Promise<void> {
    const { starts } = this.#recovery;
    const confirms =
      reads.length > 0 || this.#recovery.hasOutgoing() || messages.some(({ kind }) => kind === 'read-answer');
    if (!mustSync && snapshot === undefined && !confirms) return;
    const [first] = entries;
    await this.#options.storage.write({
      hardState: raft.hardState,
      entries,
      ...(starts === this.#writtenStarts ? {} : { starts }),
      ...(first === undefined ? {} : { replaceFrom: first.index }),
      ...(snapshot === undefined ? {} : { snapshot, base: snapshot, replaceFrom: snapshot.index + 1 }),
    });
    this.#writtenStarts = starts;
  }

  async #apply(raft: Raft, entry: Entry): Promise<void> {
    const { index, term } = entry;
    if (term > this.#applied.term) this.#proposeLostAgain(term);
    const leaps = eraOf(term) - eraOf(this.#applied.term);
    if (leaps > 0) await this.stateMachine.beginEra?.(placeOf(entry), leaps);
    let { membership } = this.#applied;
    if (entry.kind === 'membership') {
      membership = raft.applyMembership(entry.change);
      this.#answer(entry.change.context, undefined);
    } else if (entry.kind === 'refused') this.#answer(entry.context, refused);
    else if (entry.data.length > 0 && termOf(entry.data) === term) {
      const command = entry.data.subarray(keyBytes + termBytes);
      this.#bytesSinceSnapshot += command.length;
      this.#answer(entry.data, await this.stateMachine.apply(command, placeOf(entry)));
    }
    this.#applied = { index, term, membership };
  }

  /** The proposal begins with its key. Only the nodes that have proposed it wait for the answer. */
  #answer(proposal: Uint8Array, result: unknown): void {
    this.#waiters.resolve(Buffer.from(proposal.subarray(0, keyBytes)).toString('hex'), result);
  }

  #answerReads(): void {
    const { index: applied, term } = this.#applied;
    for (const { request, index } of this.#reads)
      if (index <= applied) this.#waiters.resolve(request, placeOf({ index, term }));
    this.#reads = this.#reads.filter(({ index }) => index > applied);
  }

  /**
   * Takes a snapshot and compacts the log. Recent entries stay, so that followers that are a little behind need no
   * snapshot.
   */
  async #compactIfDue(raft: Raft): Promise<void> {
    const { snapshotThreshold, snapshotBytes } = this.#settings;
    const { index } = this.#applied;
    const old = this.#snapshot?.index ?? 0;
    // A node that returns from an earlier era may need a snapshot of the present era.
    const isDue = this.#needsSnapshot || eraOf(this.#applied.term) > eraOf(this.#snapshot?.term ?? 0);
    const isLarge = this.#bytesSinceSnapshot >= snapshotBytes;
    if (index === old || (index - old < snapshotThreshold && !isDue && !isLarge)) return;
    const base = Math.max(index - snapshotThreshold, isLarge ? old : 0);
    const snapshot = { ...this.#applied, data: await this.stateMachine.snapshot() };
    await this.#options.storage.write({ snapshot, base: raft.compact(base) });
    this.#bytesSinceSnapshot = 0;
    this.#snapshot = snapshot;
    this.#needsSnapshot = false;
  }
}

interface Waiter {
  readonly resolve: (value: unknown) => void;
  readonly reject: (cause: Error) => void;
}

/** Callers that wait for something with a name, each for a limited time. */
class Waiters {
  readonly #waiting = new Map<string, Set<Waiter>>();
  #failure: Error | undefined;

  /** Rejects with `late()` after `withinMs`, and with the cause of `fail`. */
  wait<T>(name: string, withinMs: number, late: () => Error): Promise<T> {
    return new Promise<T>((resolve, reject) => {
      if (this.#failure !== undefined) return reject(this.#failure);
      const leave = (): void => {
        clearTimer(timer);
        const waiting = this.#waiting.get(name);
        waiting?.delete(waiter);
        if (waiting?.size === 0) this.#waiting.delete(name);
      };
      const waiter: Waiter = {
        resolve: (value) => {
          leave();
          resolve(value as T);
        },
        reject: (cause) => {
          leave();
          reject(cause);
        },
      };
      const timer = setTimer(() => waiter.reject(late()), withinMs);
      const waiting = this.#waiting.get(name) ?? new Set();
      this.#waiting.set(name, waiting.add(waiter));
    });
  }

  resolve(name: string, value: unknown): void {
    for (const { resolve } of this.#waiting.get(name) ?? []) resolve(value);
  }

  /** Rejects all current and future waiters with this error. */
  fail(cause: Error): void {
    this.#failure ??= cause;
    for (const waiting of this.#waiting.values()) for (const { reject } of waiting) reject(this.#failure);
  }
}
