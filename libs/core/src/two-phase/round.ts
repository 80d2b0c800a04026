/**
 * One round of recovery: ends the prepared transactions that their managers have abandoned, and redoes lost parts.
 *
 * Every step may be repeated, and any number of processes may run rounds at once. A round needs only the databases, and
 * for an abort a majority of the Raft group. A round also ends prepared transactions on a restarted node whose database
 * the peers have not confirmed yet. That is needed because a restored node cannot take its new node number before these
 * transactions have ended.
 */
import { failpoint } from '../platform/faults/failpoint.ts';
import type { Logger } from '../platform/observability/logger.ts';
import { random } from '../platform/runtime.ts';
import { isNodeFailure } from '../postgres/classify.ts';
import { deadlineIn, type Deadline } from '../postgres/deadline.ts';
import { sqlStateOf } from '../postgres/sqlstate.ts';
import { sessionTimeoutMs } from '../postgres/timeouts.ts';
import { classifyFailure } from '../replication/index.ts';
import { answersOf, type RoutedNode } from '../nodes/index.ts';
import type { Topology, SettleCommand } from '../topology/index.ts';
import { decideTransaction } from './decide.ts';
import {
  askMs,
  decisionsPerPage,
  type Decided,
  type DecisionReplica,
  type DecisionReplicas,
  type Ending,
  type Holdings,
  type Overview,
  type PartRedoer,
  type TransactionEvent,
} from './port.ts';
import { endingOf, sharesOf, progressOf, type DecidedPart, type PartProgress } from './part-progress.ts';

export interface RoundOptions {
  readonly replicas: DecisionReplicas;
  /** The name of a node that is treated as removed. */
  readonly gone?: string | undefined;
  /** Settles only this transaction, and does not leave its second phase to the transaction manager. */
  readonly only?: string | undefined;
  /** For metrics. Called whenever a part is ended or redone, or fails to settle. */
  readonly onEvent?: ((event: TransactionEvent) => void) | undefined;
  readonly signal?: AbortSignal | undefined;
  readonly logger?: Logger | undefined;
}

/** A page of decisions, and which of their parts the nodes had before this round redid any. */
export interface Page {
  readonly topology: Topology;
  readonly decisions: readonly Decided[];
  /** By the names of the nodes that have answered. */
  readonly holdings: ReadonlyMap<string, Holdings>;
  readonly progress: ReadonlyMap<DecidedPart, PartProgress>;
}

/**
 * A manager has this long, plus its round trips, from its prepare to the decision. Then recovery proposes an abort.
 */
const undecidedMs = 5000;
/** After the decision, a manager has this long for the second phase. Then recovery ends the prepared parts. */
const decidedMs = 1000;
const reason = 'its coordinator has not asked for the commit in time';

export class Round {
  /** Why something could not be done. The next round tries it again. */
  readonly failures: { readonly node: string; readonly cause: unknown }[] = [];
  /** The nodes that have answered. */
  readonly overviews: ReadonlyMap<RoutedNode, Overview>;
  readonly #options: RoundOptions;
  /** The node with the newest decisions, if it has any. */
  readonly #source: RoutedNode | undefined;
  /** Nodes on which an attempt has failed with a temporary error. This round skips their redos, to stay short. */
  readonly #busy = new Set<RoutedNode>();
  /** The events that the nodes do not have yet. */
  readonly #events: TransactionEvent[] = [];

  private constructor(options: RoundOptions, overviews: ReadonlyMap<RoutedNode, Overview>) {
    this.#options = options;
    this.overviews = overviews;
    const [newest] = [...overviews].toSorted(([, a], [, b]) => b.index - a.index);
    this.#source = newest?.[1].hasDecisions === true ? newest[0] : undefined;
  }

  static async begin(options: RoundOptions): Promise<Round> {
    const asked = options.replicas.nodes.all.filter(({ name }) => name !== options.gone);
    const overviews = await askUp(options.replicas, asked, (replica, deadline) =>
      replica.readOverview(deadline),
    );
    for (const [node, overview] of overviews)
      overviews.set(node, {
        ...overview,
        prepared: overview.prepared.filter(({ id }) => id === (options.only ?? id)),
      });
    return new Round(options, overviews);
  }

  /** Executes the decisions, and proposes an abort for each transaction that has been undecided for too long. */
  async endPrepared(): Promise<void> {
    const { replicas, signal, only } = this.#options;
    const prepared = [...this.overviews.values()].flatMap((overview) => overview.prepared);
    const undecided = await this.#execute(
      [...new Set(prepared.map(({ id }) => id))],
      only === undefined ? decidedMs : 0,
    );
    const limitMs = Math.max(
      ...[...this.overviews.keys()].map(({ address }) => sessionTimeoutMs(address, undecidedMs)),
    );
    for (const id of undecided) {
      if (!prepared.some((part) => part.id === id && part.ageMs >= limitMs)) continue;
      const command = { kind: 'abort-transaction', id, reason } as const;
      // Stop if the log does not decide. Without a majority, the remaining transactions would only time out too.
      if ((await decideTransaction(replicas, command, deadlineIn(limitMs, signal))) === null) return;
      await this.#execute([id], 0);
    }
  }

  /** Commits or rolls back the transactions that were decided at least `afterMs` ago. Returns the undecided ones. */
  async #execute(ids: readonly string[], afterMs: number): Promise<string[]> {
    if (ids.length === 0) return [];
    const answers = await askUp(this.#options.replicas, this.overviews.keys(), (replica, deadline) =>
      replica.readEvidence(ids, deadline),
    );
    const undecided: string[] = [];
    for (const [id, all] of Map.groupBy([...answers.values()].flat(), (evidence) => evidence.id)) {
      const how = endingOf(all);
      const ages = all.flatMap(({ decision }) => decision?.ageMs ?? []);
      if (how === null) undecided.push(id);
      else if (ages.length === 0 || Math.max(0, ...ages) >= afterMs) await this.#end(id, how);
    }
    await this.#emitEvents();
    return undecided;
  }

  async #end(id: string, how: Ending): Promise<void> {
    failpoint('recovery-decided');
    for (const [node, { prepared }] of this.overviews)
      for (const part of prepared.filter((candidate) => candidate.id === id))
        await this.#settle(node, id, async () => {
          if (!(await this.#on(node).endPrepared(part, how, this.#deadlineFor(node)))) return;
          this.#options.logger?.info(
            { transaction: id, node: node.name, how },
            'ended a prepared transaction',
          );
          this.#note({ happened: how === 'commit' ? 'committed' : 'aborted', transaction: id });
          failpoint('recovery-part-ended');
        });
  }

  /** The size of all write sets in the log. */
  async writeSetBytes(): Promise<number> {
    const source = this.#source;
    return source === undefined ? 0 : this.#on(source).readWriteSetBytes(this.#deadlineFor(source));
  }

  /**
   * Yields the decisions that may need work, oldest first. Redoes the lost parts of each page before it yields the
   * page.
   */
  async *pages(expiredIndex: number): AsyncGenerator<Page> {
    const source = this.#source;
    if (source === undefined) return;
    const { replicas, gone, signal, only } = this.#options;
    const reached = [...this.overviews.keys()].map(({ name }) => name);
    const wanted = { afterIndex: 0, expiredIndex, reached, gone: gone === undefined ? [] : [gone] };
    await using redoer = replicas.openRedoer();
    for (let isMore = true; isMore && signal?.aborted !== true;) {
      const decisions = await this.#on(source).readDecisions(wanted, this.#deadlineFor(source));
      if (decisions.length === 0) return;
      const page = await this.#survey(
        source,
        decisions.filter(({ id }) => id === (only ?? id)),
      );
      for (const [part, progress] of page.progress)
        if (progress.needsRedo) await this.#redo(redoer, page, part);
      await this.#emitEvents();
      yield page;
      wanted.afterIndex = decisions.at(-1)!.index;
      isMore = decisions.length === decisionsPerPage;
    }
  }

  async #survey(source: RoutedNode, decisions: readonly Decided[]): Promise<Page> {
    const topology = await this.#on(source).readPlacement(this.#deadlineFor(source));
    const ids = decisions.map(({ id }) => id);
    const answers = await askUp(this.#options.replicas, this.overviews.keys(), (replica, deadline) =>
      replica.readHoldings(ids, deadline),
    );
    const holdings = new Map([...answers].map(([{ name }, answer]) => [name, answer]));
    const progress = new Map<DecidedPart, PartProgress>();
    for (const part of decisions.flatMap(({ parts }) => parts)) {
      const traceOn = (name: string) => holdings.get(name)?.traceOf(part);
      progress.set(part, progressOf(topology, part, traceOn, this.#options.gone));
    }
    return { topology, decisions, holdings, progress };
  }

  async #redo(redoer: PartRedoer, { topology, holdings, progress }: Page, part: DecidedPart): Promise<void> {
    const { replicas, signal, logger } = this.#options;
    const source = this.#source!;
    // Skip restarted nodes whose database the peers have not confirmed yet. Such a node may have reused the dots
    // (version ids) of this part for other writes, and those writes must get new dots first.
    const targets = progress
      .get(part)!
      .lacking.flatMap(
        (name) => (holdings.get(name)?.isConfirmed === true && replicas.nodes.byName(name)) || [],
      )
      .filter((node) => !this.#busy.has(node));
    if (targets.length === 0 || signal?.aborted === true) return;
    const writeSet = await this.#on(source).readWriteSet(part, this.#deadlineFor(source));
    if (writeSet === null) return;
    const shares = sharesOf(topology, part);
    for (const node of targets)
      await this.#settle(node, part.id, async () => {
        await redoer.redo(node, writeSet, shares.get(node.name) ?? []);
        logger?.info(
          { transaction: part.id, of: part.node, node: node.name },
          'redid a part of a transaction',
        );
        this.#note({ happened: 'redone', transaction: part.id });
        failpoint('recovery-part-redone');
      });
  }

  /** Does not wait for the Raft log to decide. If the command gets lost, a later round proposes it again. */
  async propose(command: SettleCommand): Promise<void> {
    const running = [...this.overviews].filter(
      ([node, overview]) => overview.takesProposals && node.takesWrites,
    );
    const [node] = running[Math.floor(random() * running.length)] ?? [];
    if (node === undefined || command.finished.length + command.forgotten.length === 0) return;
    await this.#attempt(node, () => this.#on(node).propose(command, this.#deadlineFor(node)));
  }

  /** One attempt to settle a part. A failure becomes an event, from which the health report reads the reason. */
  #settle(node: RoutedNode, transaction: string, work: () => Promise<void>): Promise<void> {
    return this.#attempt(node, () =>
      work().catch((cause: unknown) => {
        const { message } = cause as Error;
        const sqlstate = sqlStateOf(cause);
        const problem = sqlstate === null ? message : `${message} (${sqlstate})`;
        if (!isNodeFailure(cause))
          this.#note({ happened: 'failed', transaction, replica: node.number, problem });
        throw cause;
      }),
    );
  }

  #note(event: TransactionEvent): void {
    this.#events.push(event);
    this.#options.onEvent?.(event);
  }

  /** Stores the events on all nodes, because a stream of events reads only one node. */
  async #emitEvents(): Promise<void> {
    const events = this.#events.splice(0);
    if (events.length === 0) return;
    const emitOn = (node: RoutedNode) =>
      this.#attempt(node, () => this.#on(node).emitEvents(events, this.#deadlineFor(node)));
    await Promise.all([...this.overviews.keys()].filter(({ takesWrites }) => takesWrites).map(emitOn));
  }

  /** A failure on one node must not stop the work on other nodes, so it is only recorded in `failures`. */
  async #attempt(node: RoutedNode, work: () => Promise<unknown>): Promise<void> {
    try {
      await work();
    } catch (cause) {
      this.failures.push({ node: node.name, cause });
      if (['connection', 'retry', 'too-slow'].includes(classifyFailure(cause).kind)) this.#busy.add(node);
    }
  }

  #on(node: RoutedNode): DecisionReplica {
    return this.#options.replicas.of(node);
  }

  #deadlineFor({ address }: RoutedNode): Deadline {
    return deadlineIn(sessionTimeoutMs(address, askMs), this.#options.signal);
  }
}

const askUp = <T>(
  replicas: DecisionReplicas,
  nodes: Iterable<RoutedNode>,
  ask: (replica: DecisionReplica, deadline: Deadline) => Promise<T>,
): Promise<Map<RoutedNode, T>> =>
  answersOf(nodes, askMs, (node, deadline) => ask(replicas.of(node), deadline));
