/**
 * Gives the Raft core its ticks. A timer for each tick would be most of the work of an idle node. So while nothing is
 * about to happen, the timer fires once per heartbeat, together with the other regular work of the process. The ticks
 * that have passed are then given at once.
 */
import { toCommonMoment } from '../platform/common-moment.ts';
import { clearTimer, monotonicMs, random, setTimer, wallClockMs, type Timer } from '../platform/runtime.ts';
import { type RaftNodeSettings, tickMs, coreSettings } from './raft-node-settings.ts';
import type { Raft } from './core/raft.ts';
import type { NodeId } from './core/quorum.ts';

export class Ticker {
  readonly #settings: RaftNodeSettings;
  readonly #run: (input: (raft: Raft) => void) => void;
  readonly #tick: (raft: Raft) => void;
  readonly #travelMs: () => number;
  /** The time up to which ticks were given. */
  #givenMs = monotonicMs();
  #leaderHeardMs = -Infinity;
  #candidateTicks = 0;
  #timer: Timer | undefined;
  #isStopped = false;

  /**
   * `run` hands an input to the loop of the node, and `tick` is what one tick does there. `travelMs` returns how long
   * the messages of an election are on their way.
   */
  constructor(
    settings: RaftNodeSettings,
    run: (input: (raft: Raft) => void) => void,
    tick: (raft: Raft) => void,
    travelMs: () => number = () => 0,
  ) {
    this.#travelMs = travelMs;
    this.#settings = settings;
    this.#run = run;
    this.#tick = tick;
  }

  start(): void {
    this.#givenMs = monotonicMs();
    this.#wakeIn(tickMs(this.#settings));
  }

  stop(): void {
    this.#isStopped = true;
    clearTimer(this.#timer);
  }

  /**
   * Call this before a message is handled. It gives the ticks that are due, because ticks given after the message would
   * wrongly count as time without a message from the leader.
   */
  beforeReceive(raft: Raft, from: NodeId): void {
    if (raft.softState.role === 'leader') return;
    this.#giveDue(raft);
    if (from === raft.softState.leader) this.#leaderHeardMs = monotonicMs();
  }

  #wakeIn(ms: number): void {
    if (!this.#isStopped) this.#timer = setTimer(() => this.#run((raft) => this.#wake(raft)), ms);
  }

  #wake(raft: Raft): void {
    const { heartbeatIntervalMs, electionTimeoutMinMs } = this.#settings;
    const isLeader = raft.softState.role === 'leader';
    // A leader sends one heartbeat each time, however early or late the timer is.
    if (isLeader) this.#givenMs = -Infinity;
    this.#giveDue(raft);
    const silentMs = monotonicMs() - this.#leaderHeardMs;
    const isCalm = isLeader || silentMs + heartbeatIntervalMs < electionTimeoutMinMs;
    const nextTickMs = this.#givenMs + tickMs(this.#settings) - monotonicMs();
    this.#wakeIn(
      isCalm ? toCommonMoment(heartbeatIntervalMs, wallClockMs()) : Math.max(0, Math.ceil(nextTickMs)),
    );
  }

  /**
   * Gives at most the ticks of one heartbeat. A frozen process was not listening, so the time of a freeze must not
   * count towards the election timeout.
   */
  #giveDue(raft: Raft): void {
    const { heartbeatTicks, electionTicks } = coreSettings(this.#settings);
    const eachMs = tickMs(this.#settings);
    const due = Math.floor((monotonicMs() - this.#givenMs) / eachMs);
    this.#givenMs = due > heartbeatTicks + 1 ? monotonicMs() : this.#givenMs + due * eachMs;
    for (let tick = 0; tick < Math.min(due, heartbeatTicks); tick += 1) {
      this.#tick(raft);
      this.#retryElection(raft, electionTicks);
    }
  }

  /**
   * An election fails if two nodes split the votes, or if a voter heard the old leader later than this node did. The
   * core would wait another whole timeout. If the leader was lost recently, this method starts the next election
   * earlier.
   */
  #retryElection(raft: Raft, electionTicks: number): void {
    const { role } = raft.softState;
    this.#candidateTicks = role === 'candidate' || role === 'pre-candidate' ? this.#candidateTicks + 1 : 0;
    const isRecent = monotonicMs() - this.#leaderHeardMs < 2 * this.#settings.electionTimeoutMaxMs;
    if (!isRecent || this.#candidateTicks < electionTicks / 8) return;
    // Also wait for the travel time of the votes, because a new campaign discards those that are still on their way.
    const travelTicks = this.#travelMs() / tickMs(this.#settings);
    if (this.#candidateTicks < electionTicks / 8 + travelTicks || random() < 0.5) return;
    this.#candidateTicks = 0;
    raft.campaign();
  }
}
