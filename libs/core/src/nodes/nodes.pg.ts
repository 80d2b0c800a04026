/**
 * The nodes as a process uses them. Each probe also reads the nodes of the topology. So new nodes are used and removed
 * nodes are closed without a restart. Work that was running on a removed node continues on another node.
 */
import { tableChanged } from '../tables/changed-table.ts';
import { counts } from '../model/consistency.ts';
import type { FoundNode } from '../model/node-numbers.ts';
import { programVersions, tooOld } from '../platform/config/versions.ts';
import { PgquorumError } from '../platform/errors/error.ts';
import { PendingWork } from '../platform/pending-work.ts';
import { followClock, monotonicMs } from '../platform/runtime.ts';
import type { ClusterNode, WaitingNode } from '../postgres/cluster-node.ts';
import { within, type Deadline } from '../postgres/deadline.ts';
import {
  edgeBetween,
  isLearner,
  isRemoved,
  isRemovedNumber,
  newestOf,
  nodeAddresses,
  nodeNamed,
  nodeNumbered,
  noTopology,
  witnessesOf,
  type NodeTopology,
  type TopologyNode,
} from '../topology/index.ts';
import { CatchingUp } from './catching-up.ts';
import { Freshness } from './freshness.ts';
import { Node, idleAfterMs, type KnownNode, type NodeOptions } from './node.pg.ts';
import type { ProbeAnswer } from './probe.pg.ts';
import { Revisions, type Committed } from './revisions.ts';
import { inOrderOf, type RoutedNodes } from './routed-node.ts';
import { ClusterClock } from '../platform/cluster-clock.ts';

export interface NodesOptions {
  /** Connections to each node, without those for probes and status. */
  readonly poolMax: number;
  /**
   * How many of the `poolMax` connections may be used at once for work other than requests (connection-budget.pg.ts).
   * With 0, the connections of that work do not count towards `poolMax`.
   */
  readonly othersMax?: number;
  readonly zone?: string | undefined;
  /** The name of the application that the servers see. */
  readonly application?: string;
  /** How often a node that is up is probed. The default finds a dead node within a second. */
  readonly probeEveryMs?: number;
  /** The process serves requests. It keeps a connection to each far node ready, and follows `freshness`. */
  readonly staysReady?: boolean;
  readonly lend?: NodeOptions['lend'];
  /** The process writes to no collection through these nodes. `checkTables` then finds nothing. */
  readonly onlyWatches?: boolean;
  /** Whether the process must keep probing this node while the node is idle. Default: true. */
  readonly watches?: (name: string, topology: NodeTopology) => boolean;
  /** Nodes that are listed in the settings, but could not join yet. */
  readonly waiting?: readonly WaitingNode[];
  /** The topology from which the caller has taken the nodes. */
  readonly topology?: NodeTopology;
  /** The clock to feed, if these nodes replace others. */
  readonly clock?: ClusterClock;
  /** Called if the cluster has a version that this program does not know. All nodes then count as down. */
  readonly onTooOld?: (cause: PgquorumError) => void;
}

const firstProbeMs = 500;
/** The clock of a silent node counts for this long. It must not outvote a correction of the other clocks for ever. */
const clockVotesMs = 600_000;

export class Nodes implements RoutedNodes<Node> {
  readonly clock: ClusterClock;
  /** Without `staysReady`, all replicas count as fresh. */
  readonly freshness = new Freshness({
    isUp: (name) => this.#isUp(name),
    senderNumber: (origin, target) =>
      this.byName(origin)?.isJoining === true || !this.#sendsWrites(origin, target)
        ? undefined
        : (this.#answers.get(origin) ?? this.byName(origin))?.number,
  });
  readonly #following: Disposable;
  #all: readonly Node[];
  #byName: ReadonlyMap<string, Node>;
  readonly #options: NodesOptions;
  /** Node -> the answer to its last probe. */
  readonly #answers = new Map<string, ProbeAnswer>();
  /** The topology that last changed `all` or `witnesses`. An older topology from a probe must not undo that change. */
  #followed: NodeTopology;
  #topology: NodeTopology;
  readonly #catchingUp = new CatchingUp((target, origin) => this.#sendsWrites(origin, target));
  readonly #revisions = new Revisions();
  /** Node -> when it last came back, and the highest topology index that any node was reconciled with at that time. */
  readonly #returns = new Map<string, { readonly since: string; readonly reconciled: number }>();
  readonly #listeners = new Set<() => void>();
  readonly #closing = new PendingWork();
  /** Nodes in the settings that could not join yet, and why. They are used as soon as the topology has them. */
  waiting: readonly WaitingNode[];
  #rotation = 0;
  #clusterVersion = 0;
  #activeAtMs = monotonicMs();

  constructor(nodes: readonly ClusterNode[], options: NodesOptions) {
    this.#options = options;
    this.clock = options.clock ?? new ClusterClock();
    this.#following = followClock(this.clock);
    this.waiting = options.waiting ?? [];
    this.#topology = this.#followed = options.topology ?? noTopology;
    this.#all = nodes.map((node) => this.#open({ joining: false, ...node }));
    this.#byName = new Map(this.#all.map((node) => [node.name, node]));
    this.#adoptRoles();
  }

  /** Returns whether a node has changed its role. */
  #adoptRoles(): boolean {
    const changed = this.#all.filter((node) => node.isLearner !== isLearner(this.#topology, node.name));
    for (const node of changed) node.isLearner = !node.isLearner;
    return changed.length > 0;
  }

  #sendsWrites(origin: string, target: string): boolean {
    return (
      this.byName(origin)?.isLearner !== true && edgeBetween(this.#topology, origin, target) !== undefined
    );
  }

  #open(node: KnownNode): Node {
    const { poolMax, othersMax = 0, application = 'pgquorum gateway', probeEveryMs } = this.#options;
    return new Node(node, {
      poolMax,
      othersMax,
      application,
      probeEveryMs,
      staysReady: this.#options.staysReady,
      lend: this.#options.lend,
      onlyWatches: this.#options.onlyWatches,
      idleMs: () => monotonicMs() - this.#activeAtMs,
      isUnwatched: () => this.#options.watches?.(node.name, this.#topology) === false,
      onActivity: () => this.#noteActivity(),
      onClock: (sample) => {
        // A dormant node is not probed, so its reading would not show that its clock was corrected.
        const probed = this.#all.filter(({ isDormant }) => !isDormant);
        const readings = probed.map(
          ({ name, clock }) =>
            [name, clock !== null && sample.atMs - clock.atMs < clockVotesMs ? clock : null] as const,
        );
        this.clock.note(new Map(readings), sample, sample.atMs);
      },
      onAnswer: (from, answer, { wasAway, askedAtMs, hasPositions }) => {
        if (!this.#all.includes(from)) return;
        if (answer.isClosed || isRemovedNumber(this.#topology, answer.number))
          throw new PgquorumError(
            'node_unreachable',
            'the database at its address belongs to a removed node',
          );
        this.#noteVersion(answer.clusterVersion);
        if (hasPositions || wasAway) this.#catchingUp.answered(from.name, answer, wasAway);
        // Idle nodes send no LSNs. So end the idle state while a node is behind: the LSNs of all nodes are needed to
        // see that it has caught up.
        else if (this.#all.some((peer) => peer.isUp && this.#catchingUp.isBehind(peer.name, this.#isUp)))
          this.#noteActivity();
        this.#revisions.answered(from.name, answer.revisions, {
          askedAtMs,
          atMs: monotonicMs(),
          wasAway,
        });
        this.#answers.set(from.name, answer);
        this.#reconcile();
        if (this.#options.staysReady === true)
          this.freshness.answered(from.name, answer, askedAtMs, [...this.#byName.keys()]);
      },
    });
  }

  #noteVersion(version: number): void {
    this.#clusterVersion = Math.max(this.#clusterVersion, version);
    if (this.#clusterVersion <= programVersions.newest) return;
    const cause = tooOld(`the cluster has version ${this.#clusterVersion}`);
    this.#options.onTooOld?.(cause);
    throw cause;
  }

  /** The highest cluster version that a probe has read. 0 before the first answer. */
  get clusterVersion(): number {
    return this.#clusterVersion;
  }

  #noteActivity(): void {
    const idle =
      monotonicMs() - this.#activeAtMs > idleAfterMs.far ? this.#all.filter((node) => node.isIdle) : [];
    this.#activeAtMs = monotonicMs();
    for (const node of idle) node.wake();
  }

  /** The current nodes. The array is replaced when nodes are added or removed, or change their role. */
  get all(): readonly Node[] {
    return this.#all;
  }

  get live(): readonly Node[] {
    return this.#all.filter((node) => node.isUp && !node.isAside);
  }

  /** The nodes that are no learners. */
  get full(): readonly Node[] {
    return this.#all.filter((node) => !node.isLearner);
  }

  /** The nodes that count for a consistency level. */
  get counted(): readonly Node[] {
    return this.all.filter(counts);
  }

  /** The nodes that are neither joining nor leaving. */
  get serving(): readonly Node[] {
    return this.all.filter((node) => !node.isAside);
  }

  /**
   * Throws `table_changed` if the table of the collection was replaced or dropped on a live full node. Then writes are
   * refused for all keys, on whichever node they would begin, because the operator has not decided yet which node's
   * rows to keep.
   */
  checkTables(collection: string): void {
    for (const node of this.live) {
      if (node.isLearner) continue;
      const changed = node.changedTables.find((table) => table.collection === collection);
      if (changed !== undefined) throw tableChanged(node.name, changed);
    }
  }

  byName(name: string): Node | undefined {
    return this.#byName.get(name);
  }

  /** Witnesses hold no data, so they are not in `all`. */
  get witnesses(): readonly TopologyNode[] {
    return witnessesOf(this.#topology);
  }

  /** Calls the listener whenever nodes or witnesses are added or removed, or change their role. */
  onChange(listener: () => void): void {
    this.#listeners.add(listener);
  }

  /** The newest topology that a probe has read. */
  get topology(): NodeTopology {
    return this.#topology;
  }

  /** Opens the nodes that the topology has added, and closes those that it has removed. */
  #reconcile(): void {
    const answers = [...this.#answers.values()];
    const witnesses = (): string => this.witnesses.map(({ member }) => member).join();
    const before = witnesses();
    const topology = newestOf([this.#followed, ...answers.map((answer) => answer.topology)]);
    this.#topology = topology;
    // A new node is not used until some node accepts its node number. Before that, its database may not be set up, and
    // all nodes would refuse a write that counts on the new node.
    const highest = Math.max(...answers.map(({ highestNumber }) => highestNumber));
    const listed = [...this.#all, ...this.waiting.filter(({ name }) => !this.#byName.has(name))];
    const fresh = nodeAddresses(
      topology,
      listed.map(({ address }) => address),
    ).flatMap((address) => {
      const node = nodeNamed(topology, address.name);
      if (node === undefined || node.member > highest || this.#byName.has(node.name)) return [];
      const { name, number, spare } = node as FoundNode;
      return this.#open({ name, number, spare, address, joining: null });
    });
    const gone = this.#all.filter(({ name }) => isRemoved(topology, name));
    const hasNewRoles = this.#adoptRoles();
    if (gone.length === 0 && fresh.length === 0 && witnesses() === before && !hasNewRoles) return;
    this.#followed = topology;
    this.#all = [...this.#all.filter((node) => !gone.includes(node)), ...fresh];
    this.#byName = new Map(this.#all.map((node) => [node.name, node]));
    this.#adoptRoles();
    for (const node of gone) {
      this.#catchingUp.forget(node.name);
      this.#revisions.forget(node.name);
      for (const known of [this.#answers, this.#returns]) known.delete(node.name);
      this.#closing.add(node.close());
    }
    for (const listener of this.#listeners) listener();
  }

  /**
   * Probes all nodes now. Used if another process has learned of a change earlier than this one. Does not wait for
   * nodes that count as down.
   */
  async probeNow(deadline: Deadline, unawaited: readonly Node[] = []): Promise<void> {
    const asked = this.#all.map((node) => ({
      waited: node.isUp && !unawaited.includes(node),
      answer: node.probeNow(),
    }));
    await within(deadline, Promise.all(asked.flatMap(({ waited, answer }) => (waited ? [answer] : []))));
  }

  /** Probes all nodes, and waits briefly for those that answer. */
  async probeBriefly(): Promise<void> {
    await Promise.all(this.#all.map((node) => node.isProbed(firstProbeMs)));
  }

  /**
   * Call this after changing a collection. Probes all nodes, and treats those that still lack the change as having
   * missed it. Does not wait for far nodes that are known to have the change.
   */
  async learnChange(collection: string, deadline: Deadline, committed?: Committed): Promise<void> {
    if (committed !== undefined) this.#revisions.committed(collection, committed, monotonicMs());
    const isKnown = ({ name, isFar, changedTables }: Node): boolean =>
      isFar &&
      committed?.nodes.includes(name) === true &&
      !changedTables.some((table) => table.collection === collection);
    await this.probeNow(deadline, this.#all.filter(isKnown));
    this.#revisions.changeEnded(collection);
  }

  /** Returns the name of the node with this node number. A node keeps its name when it changes its number. */
  nameOf(number: number): string {
    const node = this.#all.find((candidate) => candidate.number === number || candidate.spare === number);
    return (node ?? nodeNumbered(this.#topology, number))?.name ?? String(number);
  }

  /** Whether a probe has shown that a collection of this name exists, or has existed. */
  knowsCollection(name: string): boolean {
    return this.#revisions.knows(name);
  }

  /** Whether the node lacks the last revision of the collection. It must then get no requests for that collection. */
  lacks(node: Node, collection: string): boolean {
    return this.#revisions.lacks(node.name, collection);
  }

  /** Whether the last probes showed an older topology on this node than on another node. */
  missesDecisions(name: string): boolean {
    return (this.#answers.get(name)?.topology.index ?? Infinity) < this.#topology.index;
  }

  get writerName(): string | undefined {
    const leases = [...this.#answers.values()].flatMap(({ writer }) => writer ?? []);
    return leases.toSorted((a, b) => b.epoch - a.epoch)[0]?.holder;
  }

  /** Whether the recovery of transactions may have something to do. */
  get haveTransactions(): boolean {
    return [...this.#answers].some(([name, { hasTransactions }]) => hasTransactions && this.#isUp(name));
  }

  /** The node may lack writes that the others have, so requests go to it last. */
  isBehind(node: Node): boolean {
    return (
      this.#catchingUp.isBehind(node.name, this.#isUp) || this.#catchingUp.isIncomplete(node.name, this.#isUp)
    );
  }

  /**
   * Whether a node that has returned has caught up with the changes and the topology of the other nodes. `since`
   * identifies the return. The first call with a new `since` records how far the others are, and returns false.
   */
  hasCaughtUp(name: string, since: string): boolean {
    const own = this.#answers.get(name)?.reconciled;
    if (own === undefined || !this.#isUp(name)) return false;
    const back = this.#returns.get(name);
    if (back?.since === since) return own >= back.reconciled && !this.#catchingUp.isBehind(name, this.#isUp);
    this.#returns.set(name, {
      since,
      reconciled: Math.max(...[...this.#answers.values()].map(({ reconciled }) => reconciled)),
    });
    this.#catchingUp.cameBack(name);
    return false;
  }

  readonly #isUp = (name: string): boolean => this.byName(name)?.isUp === true;

  inOrder(names: readonly string[], choice: 'primary' | 'nearest' = 'primary'): Node[] {
    return inOrderOf<Node>(this, names, choice);
  }

  get hasZone(): boolean {
    return this.#options.zone !== undefined;
  }

  /** Whether the node is in the zone of this process. */
  isNear(node: Node): boolean {
    return node.zone === this.#options.zone;
  }

  /**
   * Returns a node of this zone that was skipped only because it was late a moment ago. If a read is late on a node of
   * another zone, the second read must go to this node, because all other zones may be cut off.
   */
  lateNear(first: Node, collection: string): Node | undefined {
    if (this.isNear(first)) return undefined;
    return this.live.find(
      (node) => this.isNear(node) && node.isLate && !this.isBehind(node) && !this.lacks(node, collection),
    );
  }

  /** Returns the first of these nodes that can write, even if it is behind, so all processes choose the same node. */
  firstUp(names: readonly string[]): Node | undefined {
    const up = names
      .flatMap((name) => this.byName(name) ?? [])
      .filter((node) => node.isUp && !node.isAside && !node.isLearner);
    return up.find((node) => node.takesWrites) ?? up[0];
  }

  /**
   * Returns all nodes, nearest first. Equally near nodes take turns. Late nodes come after the other nodes that are up.
   * With a collection, nodes that lack its last change are left out, and one whose table is locked counts as late.
   */
  anyOrder(collection?: string): Node[] {
    this.#rotation = (this.#rotation + 1) % Math.max(1, this.all.length);
    const rotated = [...this.all.slice(this.#rotation), ...this.all.slice(0, this.#rotation)];
    const ordered = this.inOrder(
      rotated.flatMap((node) => (collection !== undefined && this.lacks(node, collection) ? [] : node.name)),
      'nearest',
    );
    const isLate = (node: Node) =>
      node.isLate || (collection !== undefined && node.locks.stopsWrites(collection));
    const rank = (node: Node) => (node.isUp ? Number(isLate(node)) + Number(this.isBehind(node)) : 3);
    return ordered.some(isLate) ? ordered.toSorted((a, b) => rank(a) - rank(b)) : ordered;
  }

  /** Like `anyOrder`, for something that must be stored. */
  fullOrder(): Node[] {
    return this.anyOrder().filter((node) => !node.isLearner);
  }

  async close(): Promise<void> {
    this.#following[Symbol.dispose]();
    await Promise.all([...this.#all.map((node) => node.close()), this.#closing.ended()]);
  }
}
