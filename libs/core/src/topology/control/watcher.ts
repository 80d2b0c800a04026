/**
 * While its Raft member is the leader, the watcher proposes the changes of node liveness that liveness.ts detects. It
 * sends no statement of its own: it uses the answers to Raft's heartbeats, and the probes that its process sends
 * anyway.
 */
import type { Logger } from '../../platform/observability/logger.ts';
import { pauseTogether } from '../../platform/loops.ts';
import { monotonicMs } from '../../platform/runtime.ts';
import { membersOf } from '../../raft/core/membership.ts';
import type { RaftNode } from '../../raft/raft-node.ts';
import type { StateMachine } from '../../raft/ports.ts';
import type { Command } from '../decide.ts';
import { type LivenessSettings, LivenessWatch, type Verdict } from '../liveness.ts';
import { type Liveness, presentNodes, type Topology } from '../topology.ts';

export interface WatchOptions {
  readonly failureTimeoutMs: number;
  /**
   * Whether a node that has returned now has the changes and collections that it had missed. `since` is the time of its
   * return, and distinguishes this return from earlier ones. Not called for witnesses.
   */
  readonly hasCaughtUp: (name: string, since: string) => boolean;
}

export interface WatcherOptions extends WatchOptions, LivenessSettings {
  readonly raft: RaftNode<StateMachine>;
  readonly topology: () => Topology;
  /** Never rejects. */
  readonly propose: (command: Command) => Promise<void>;
  readonly logger: Logger | undefined;
}

export class Watcher {
  readonly #options: WatcherOptions;
  /** The members for which a change of liveness is being proposed. */
  readonly #deciding = new Set<number>();
  #leading: { readonly term: number; readonly watch: LivenessWatch } | undefined;

  constructor(options: WatcherOptions) {
    this.#options = options;
  }

  answered(member: number): void {
    this.#watch()?.answered(member, monotonicMs());
  }

  /** Runs until the signal aborts. */
  async run(signal: AbortSignal): Promise<void> {
    while (!signal.aborted) {
      this.#check();
      await pauseTogether(this.#options.heartbeatIntervalMs, signal);
    }
  }

  /** Undefined if this member does not lead. */
  #watch(): LivenessWatch | undefined {
    const { id, term, isLeader } = this.#options.raft;
    if (!isLeader) return undefined;
    if (this.#leading?.term !== term)
      this.#leading = { term, watch: new LivenessWatch(id, this.#options, monotonicMs()) };
    return this.#leading.watch;
  }

  #check(): void {
    const watch = this.#watch();
    if (watch === undefined) return;
    const { raft } = this.#options;
    const topology = this.#options.topology();
    const nodes = new Map(presentNodes(topology).map((node) => [node.member, node]));
    const hasCaughtUp = (member: number, { since }: Liveness): boolean => {
      const { name, role } = nodes.get(member)!;
      return (role === 'witness' || this.#options.hasCaughtUp(name, since)) && raft.isCaughtUp(member);
    };
    const members = membersOf(raft.membership).filter((member) => nodes.has(member));
    const group = { members, voters: raft.membership.voters, liveness: topology.liveness, hasCaughtUp };
    for (const verdict of watch.check(group, monotonicMs()))
      if (!this.#deciding.has(verdict.member)) void this.#decide(nodes.get(verdict.member)!.name, verdict);
  }

  async #decide(name: string, { member, was, state, silentMs, limitMs }: Verdict): Promise<void> {
    const { propose, logger } = this.#options;
    this.#deciding.add(member);
    logger?.[state === 'suspect' || state === 'down' ? 'warn' : 'info'](
      { peer: name, was, silentMs: Math.round(silentMs), limitMs: Math.round(limitMs) },
      `node ${name} is ${state}`,
    );
    await propose({ kind: 'note-liveness', name, state, was });
    this.#deciding.delete(member);
  }
}
