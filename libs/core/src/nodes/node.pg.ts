/**
 * One node as a gateway uses it: a connection pool, and whether the node can be reached. The node counts as up until a
 * connection or a probe fails, and again after probes succeed (breaker.ts). While it is down, only probes ask it.
 * Probes use their own connections, so that a busy pool does not look like a dead node.
 *
 * Traffic to a far node (one with a long round trip) costs money, and a new connection to it takes six round trips. So
 * while nothing happens in the process and the cluster (nodes.pg.ts), a far node counts as idle and is probed less
 * often. And while no request uses its pool, the probes go through that pool. This keeps one connection ready for the
 * next request, and the probes need no connection of their own. A replicator has no requests, so its near nodes are
 * idle too. It probes an idle far node on its Raft connection (borrowed-session.pg.ts), and does not probe an idle node
 * that is not a peer.
 */
import type pg from 'pg';
import type { ChangedTable } from '../tables/changed-table.ts';
import { sentTypes, typeSql, type SentType } from '../tables/definition.ts';
import { takeSample, type ClockSample } from '../model/clock-drift.ts';
import type { NodeNumber } from '../model/clocks/dot.ts';
import { toCommonMoment } from '../platform/common-moment.ts';
import type { NodeAddress } from '../platform/config/settings.ts';
import { PgquorumError } from '../platform/errors/error.ts';
import { traced } from '../platform/observability/tracing.ts';
import { largeShare } from '../platform/requests/shares.ts';
import { AdmissionQueue, type Leave } from '../platform/requests/admission-queue.ts';
import {
  clearTimer,
  monotonicMs,
  setTimer,
  toWallClockMs,
  wallClockMs,
  type Timer,
} from '../platform/runtime.ts';
import {
  isPoolExhausted,
  isConnectionError,
  isDriverTimeout,
  isNodeFailure,
  isStalePlan,
} from '../postgres/classify.ts';
import type { ClusterNode } from '../postgres/cluster-node.ts';
import { connectionProblem, createPool, type Server } from '../postgres/connect.pg.ts';
import { ConnectionBudget, detectLostClient } from '../postgres/connection-budget.pg.ts';
import { statusConnections } from '../postgres/connection-shares.ts';
import { timeOver, isOver, remainingMs, type Deadline } from '../postgres/deadline.ts';
import { destroySocket, poolMax as poolMaxOf } from '../postgres/driver/fields.pg.ts';
import type { Prepared, Querying } from '../postgres/driver/statements.pg.ts';
import { quoteName, quoteText } from '../postgres/identifier.ts';
import { goneSilent, withSession, type SessionOptions } from '../postgres/session.pg.ts';
import type { Loan } from '../postgres/sessions.pg.ts';
import { hasCondition } from '../postgres/sqlstate.ts';
import type { LentConnection, StatusSession } from '../postgres/status-session.ts';
import { answerTimeoutMs, connectTimeoutMs, sessionTimeoutMs } from '../postgres/timeouts.ts';
import type { Unwritable } from '../postgres/unwritable.pg.ts';
import { BorrowedSession } from './borrowed-session.pg.ts';
import { Breaker, type BreakerState } from './breaker.ts';
import { Probe, type ProbeAnswer, type Probed } from './probe.pg.ts';
import { withEach, withFirst, type Asked, type RoutedNode, type TableUse } from './routed-node.ts';
import { StalledCommits } from './stalled-commits.pg.ts';
import { TableLocks } from './table-locks.pg.ts';

const probeUpMs = 1000;
const probeDownMs = 200;
const probeIdleMs = 4000;
/** A node is idle after this time without a request, a failed probe, or a change that a probe shows. */
export const idleAfterMs = { far: 5000, near: 15_000 };
/**
 * A node is far if at least `probes` probes were answered, and even the quickest took at least `ms`. Only the quickest
 * counts, so that a busy near node does not look far.
 */
const far = { ms: 20, probes: 5 };
/** A pool counts as unused after this time without a request. */
const unusedMs = 5000;
/** How long a status query waits for the previous one, plus the round trips. Then it takes another connection. */
const turnMs = 250;
const probeTimeoutMs = 2000;
/**
 * How long a request waits for a probe if the node counts as down. A server that was restarted answers or refuses
 * within this time.
 */
const trialMs = 25;
/** A node counts as silent if requests wait for a connection and a probe has waited this long for its answer. */
const silentMsMin = 800;
/**
 * For this long after a node was marked as down, it may in fact be up (`isInDoubt`). A probe on a silent connection
 * takes most of this time.
 */
const momentMs = 3000;
/** How long a node counts as late after another node had to answer a read for it. */
const lateMs = 1000;
/** How long a disk counts as full after a statement has failed because of it. Smaller writes may still succeed. */
const diskFullForMs = 30_000;

/** `joining` is null while it is unknown. Such a node may still be empty, or it may hold data that others rely on. */
export type KnownNode = Omit<ClusterNode, 'joining'> & { readonly joining: boolean | null };

export interface TimedSample extends ClockSample {
  readonly atMs: number;
}

export interface NodeOptions {
  /** Connections to the node, without those for probes and status. */
  readonly poolMax: number;
  /**
   * How many of the `poolMax` connections may be used at once for work other than requests (connection-budget.pg.ts).
   * With 0, the connections of that work do not count towards `poolMax`.
   */
  readonly othersMax?: number;
  /** The name of the application that the servers see. */
  readonly application: string;
  readonly probeEveryMs?: number | undefined;
  /** The process serves requests. One connection to a far node stays open, and probes ask how fresh the node is. */
  readonly staysReady?: boolean | undefined;
  /** Returns a connection of other work, such as Raft, that status queries may borrow while the node is idle. */
  readonly lend?: ((address: NodeAddress) => LentConnection | undefined) | undefined;
  /** The process writes to no collection through this node, so it needs no `changedTables`. */
  readonly onlyWatches?: boolean | undefined;
  /** Returns the time since the last request, failed probe or change on any node. */
  readonly idleMs?: () => number;
  /** While this is true, the node is not probed as long as it counts as up. */
  readonly isUnwatched?: () => boolean;
  /** Called for each request, and if a probe fails or finds a change. */
  readonly onActivity?: () => void;
  /** Called when a probe has read the clock of the node. */
  readonly onClock?: (sample: TimedSample) => void;
  /** Called for each answer to a probe. `wasAway`: before this probe, the node did not answer or could not write. */
  readonly onAnswer: (
    node: Node,
    answer: ProbeAnswer,
    probe: { wasAway: boolean; askedAtMs: number; hasPositions: boolean },
  ) => void;
}

interface RunOptions extends Pick<SessionOptions, 'bytesMax'> {
  /** Called when the work starts, with a function that cuts it off. */
  readonly onStart?: (cut: () => void) => void;
}

export class Node implements RoutedNode, StatusSession {
  readonly name: string;
  readonly number: NodeNumber;
  readonly spare: NodeNumber | null;
  /** Connections that are opened with this address count towards the limit of the pool. */
  readonly address: NodeAddress & Server;
  readonly pool: pg.Pool;
  readonly connections: ConnectionBudget;
  /** A few connections for probes and status only, so that their queries never wait for other work. */
  readonly statusPool: pg.Pool;
  readonly commits: StalledCommits;
  readonly locks: TableLocks;
  readonly #callers: AdmissionQueue;
  readonly #inflight = new Set<() => void>();
  readonly #breaker = new Breaker();
  #asking: Promise<void> | null = null;
  #askedAtMs = 0;
  /** Null until the node has answered. */
  #joining: boolean | null;
  #leaving = false;
  #unwritable: Unwritable | null = null;
  /** `Nodes` sets this from the newest topology, so it is known even while the node is down. */
  isLearner = false;
  #changed: readonly ChangedTable[] = [];
  #closed = false;
  #lateUntilMs = 0;
  /** When the node was last found to be down, or unable to write. */
  #lostAtMs = -Infinity;
  #diskFull = { sinceMs: 0, untilMs: 0 };
  #timer: Timer | undefined;
  #clock: TimedSample | null = null;
  #problem: string | null = null;
  #typeOids: Promise<Readonly<Record<SentType, number>>> | undefined;

  readonly #options: NodeOptions;
  readonly #borrowed: BorrowedSession;
  readonly #probes: Probe;
  /** How many probes were answered since the last failed one, and the duration of the quickest. */
  #answered = { count: 0, leastMs: Infinity };
  #requestedAtMs = -Infinity;
  #changedAtMs = Infinity;
  /** True while a probe uses a connection of the request pool. */
  #isLent = false;
  #hasLoan = false;
  /** Resolves when the most recent status query has ended. The next one waits for it (`useStatus`). */
  #turn: Promise<unknown> = Promise.resolve();

  constructor(node: KnownNode, options: NodeOptions) {
    const { poolMax, othersMax = 0, application } = options;
    this.#options = options;
    this.#probes = new Probe({
      checksTables: options.onlyWatches !== true,
      servesReads: options.staysReady === true,
    });
    this.name = node.name;
    this.number = node.number;
    this.spare = node.spare;
    this.#joining = node.joining;
    this.pool = createPool(node.address, {
      application,
      max: poolMax,
      pipeline: true,
      byKey: true,
      patience: 'brief',
    });
    this.connections = new ConnectionBudget({ pool: this.pool, othersMax });
    this.#callers = callersOf(this);
    this.address = othersMax === 0 ? node.address : { ...node.address, places: this.connections };
    this.statusPool = createPool(node.address, {
      application: `${application} status`,
      max: statusConnections,
      patience: 'brief',
      answerWithinMs: probeTimeoutMs,
      // A gateway is asked for its status at intervals, so it keeps these connections longer. Other processes rarely
      // need a second status connection, and close it soon.
      ...(options.staysReady === true ? {} : { idleMs: probeIdleMs + 2 * probeUpMs }),
    });
    // Probe an idle node at once when a pool loses its last connection. The server may have stopped, or the pool has
    // only closed an old connection.
    for (const pool of [this.pool, this.statusPool])
      pool.on('remove', () => this.isIdle && pool.totalCount === 0 && this.#schedule(0));
    this.#borrowed = new BorrowedSession({
      server: node.address,
      lend: () => this.#toBorrow(),
      useOwn: (work) => borrow(this.statusPool, work),
      answerWithinMs: probeTimeoutMs,
      onEnd: () => this.isIdle && this.#schedule(0),
    });
    this.commits = new StalledCommits(this.address);
    this.pool.on('connect', detectLostClient);
    this.locks = new TableLocks(node.address, this.statusPool);
    this.#schedule();
  }

  get zone(): string {
    return this.address.zone;
  }

  /** The clock of the node, from the last successful probe. */
  get clock(): TimedSample | null {
    return this.#clock;
  }

  /** The time that the clock of the node shows now, estimated from `clock`. */
  get nowMs(): number | null {
    return this.#clock === null ? null : toWallClockMs(monotonicMs()) + this.#clock.offsetMs;
  }

  /** Collections whose table was dropped, renamed or replaced on this node, from the last successful probe. */
  get changedTables(): readonly ChangedTable[] {
    return this.#changed;
  }

  /** The error of the last probe. Null if it succeeded. */
  get problem(): string | null {
    return this.#problem;
  }

  /** When this process found the node to be down, in ms since 1970. Undefined while the node is up. */
  get lostAtMs(): number | undefined {
    return this.isUp || this.#lostAtMs < 0 ? undefined : toWallClockMs(this.#lostAtMs);
  }

  /** Since when statements fail because the disk is full, in ms since 1970. Undefined if none has failed lately. */
  get diskFullSinceMs(): number | undefined {
    return monotonicMs() < this.#diskFull.untilMs ? this.#diskFull.sinceMs : undefined;
  }

  get isFar(): boolean {
    return this.#answered.count >= far.probes && this.#answered.leastMs >= far.ms;
  }

  get isIdle(): boolean {
    const { onlyWatches, idleMs } = this.#options;
    const afterMs = this.isFar ? idleAfterMs.far : onlyWatches === true ? idleAfterMs.near : Infinity;
    return this.isUp && (idleMs?.() ?? 0) > afterMs;
  }

  /** True while the node is not probed. Its known state may then be out of date. */
  get isDormant(): boolean {
    return this.isIdle && this.#options.isUnwatched?.() === true;
  }

  get changedAtMs(): number {
    return this.#changedAtMs;
  }

  /** Probes at once, instead of after the long probe interval of an idle node. */
  wake(): void {
    this.#schedule(0);
  }

  /**
   * Runs status queries one after the other. Their callers poll at the same moments, and would otherwise each need a
   * connection.
   */
  useStatus<T>(work: (client: Querying) => Promise<T>): Promise<T> {
    const using = endsWithin(this.#turn, turnMs + 2 * this.#roundTripMs).then(() => this.#borrowed.use(work));
    this.#turn = using.catch(() => undefined); // the caller gets the error
    return using;
  }

  /**
   * Returns the connection that a status query may borrow. When the node stops being idle, this opens a status
   * connection again, and queries borrow only until that one is open.
   */
  #toBorrow(): LentConnection | undefined {
    const lent = this.isUp && this.isFar && !this.#closed ? this.#options.lend?.(this.address) : undefined;
    if (lent === undefined || (lent.isIdle && this.isIdle)) return lent;
    if (this.statusPool.totalCount === 0)
      borrow(this.statusPool, () => Promise.resolve()).catch(() => undefined); // the next call tries again
    return this.statusPool.idleCount === 0 ? lent : undefined;
  }

  get #roundTripMs(): number {
    return this.#answered.count === 0 ? 0 : this.#answered.leastMs;
  }

  get isUp(): boolean {
    return this.#breaker.state === 'closed';
  }

  /** Why the node cannot write although it is up, from the last probe. */
  get unwritable(): Unwritable | null {
    return this.isUp ? this.#unwritable : null;
  }

  get takesWrites(): boolean {
    return this.isUp && this.#unwritable === null && !this.isLearner;
  }

  /**
   * True if the node was marked as down only a moment ago, or may be up again. One lost or silent connection does not
   * prove that the node is down, even if it is the connection of a probe.
   */
  get isInDoubt(): boolean {
    const { state } = this.#breaker;
    if (state === 'open' || this.unwritable === 'commits_hang')
      return monotonicMs() - this.#lostAtMs < sessionTimeoutMs(this.address, momentMs);
    return state !== 'closed';
  }

  get breaker(): BreakerState {
    return this.isUp && (this.commits.isStalled || this.#unwritable === 'commits_hang')
      ? 'stalled'
      : this.#breaker.state;
  }

  /** True for a moment after another node had to answer a read because this node was late. */
  get isLate(): boolean {
    return monotonicMs() < this.#lateUntilMs;
  }

  /** Marks the node as late for `lateMs`. Meanwhile, reads that any node can answer go to other nodes first. */
  noticeLate(): void {
    this.#lateUntilMs = monotonicMs() + lateMs;
  }

  /** How long the current probe has been waiting for its answer. */
  get silentMs(): number {
    return this.#asking === null ? 0 : monotonicMs() - this.#askedAtMs;
  }

  get #isSilent(): boolean {
    return this.silentMs > answerTimeoutMs(this.address, silentMsMin);
  }

  /**
   * True while the node joins or leaves, so that requests avoid it. A joining node would answer without an error, but
   * its data is incomplete. A leaving node must hand over its data, and writes that go to other nodes need no handover.
   */
  get isAside(): boolean {
    return this.#joining !== false || this.#leaving;
  }

  /**
   * True if the node is still copying its data and is not a replica yet. False if the node cannot be asked, because it
   * may have finished joining.
   */
  get isJoining(): boolean {
    return this.isUp && this.#joining === true;
  }

  /**
   * Runs `work` on a connection to this node. After an error for which `isNodeFailure` is true, the caller should ask
   * another node.
   */
  run<T>(deadline: Deadline, work: (client: pg.PoolClient) => Promise<T>, options?: RunOptions): Promise<T> {
    const about = () => ({ 'db.system.name': 'postgresql', 'pgquorum.node': this.name });
    return traced('query', about, () => this.#run(deadline, work, options));
  }

  async #run<T>(
    deadline: Deadline,
    work: (client: pg.PoolClient) => Promise<T>,
    { bytesMax, onStart }: RunOptions = {},
  ): Promise<T> {
    if (this.#closed) throw new PgquorumError('node_unreachable', `node ${this.name} was removed`);
    this.#requestedAtMs = monotonicMs();
    this.#options.onActivity?.();
    if (this.#isLent) await this.isProbed(Math.min(2 * this.#roundTripMs, remainingMs(deadline)));
    if (this.#breaker.rejectsRequests) await this.#requireUp();
    const options = {
      pool: this.pool,
      deadline,
      onLost: (cut: () => void) => {
        onStart?.(cut);
        return this.whenLost(cut);
      },
      isSilent: () => this.#isSilent,
      onCut: () => this.connections.cutOff(),
      bytesMax,
    };
    const leave = deadline.caller === undefined ? undefined : await this.#enter(deadline, options.onLost);
    try {
      return await withSession(options, work).catch((cause: unknown) => {
        // A table was altered. The server refused the statement before it did anything, so run it again on another
        // connection.
        if (!isStalePlan(cause)) throw cause;
        return withSession(options, work);
      });
    } catch (cause) {
      if (isConnectionError(cause) && !hasCondition(cause, 'too_many_connections')) this.noticeLoss();
      if (hasCondition(cause, 'disk_full'))
        this.#diskFull = {
          sinceMs: this.diskFullSinceMs ?? wallClockMs(),
          untilMs: monotonicMs() + diskFullForMs,
        };
      throw cause;
    } finally {
      leave?.();
    }
  }

  /**
   * Waits in the admission queue until the caller may ask the pool for a connection. The queue limits each caller's
   * share, whereas the pool serves in the order of arrival.
   */
  async #enter(deadline: Deadline, onLost: (cut: () => void) => () => void): Promise<Leave> {
    const leave = this.#callers.enterNow(deadline.caller);
    if (leave !== null) return leave;
    const over = new AbortController();
    const stop = onLost(() => over.abort(goneSilent()));
    const timer = setTimer(() => over.abort(timeOver(deadline)), remainingMs(deadline));
    try {
      const signal = AbortSignal.any([over.signal, ...(deadline.signal ? [deadline.signal] : [])]);
      return await this.#callers.enter(signal, deadline.caller);
    } catch {
      throw over.signal.reason ?? (isOver(deadline) ? timeOver(deadline) : this.allBusy());
    } finally {
      clearTimer(timer);
      stop();
    }
  }

  /**
   * Lends an open connection to a far node, for work that would otherwise open its own. Returns null if none is free.
   * The connection is cut when the node is found to be down. There is one loan at a time, because the borrower may keep
   * the connection for long while it waits for locks.
   */
  async lend(): Promise<Loan | null> {
    // With an empty pool, this call must not count as a request. Probes open a connection in the pool only while no
    // request uses the pool.
    if (!this.isFar || this.pool.totalCount === 0) return null;
    this.#requestedAtMs = monotonicMs();
    if (this.#isLent) await this.isProbed(2 * this.#roundTripMs);
    if (this.#hasLoan || !this.takesWrites || this.pool.idleCount <= this.pool.waitingCount) return null;
    this.#hasLoan = true;
    // The connection may have ended just now. The caller then opens its own, and learns the reason.
    const client = await this.pool.connect().catch(() => null);
    this.#hasLoan = client !== null;
    if (client === null) return null;
    const stop = this.whenLost(() => destroySocket(client));
    let isBack = false;
    const giveBack = (): void => {
      if (isBack) return;
      isBack = true;
      this.#hasLoan = false;
      stop();
      client.off('end', giveBack);
      client.release();
    };
    client.once('end', giveBack);
    return { client: client as pg.PoolClient & pg.Client, giveBack };
  }

  /** Like `run`, for work that only reads a collection. If its table is locked, this gives up with `table_busy`. */
  async read<T>(
    use: TableUse,
    deadline: Deadline,
    work: (client: pg.PoolClient) => Promise<T>,
    limits?: Pick<SessionOptions, 'bytesMax'>,
  ): Promise<T> {
    await this.locks.checkKnown(use, deadline);
    let busy: PgquorumError | undefined;
    let leave: (() => void) | undefined;
    const stop = this.locks.watch(use, (error) => {
      busy = error;
      leave?.();
    });
    try {
      return await this.run(deadline, work, { ...limits, onStart: (cut) => (leave = cut) });
    } catch (cause) {
      throw busy ?? cause;
    } finally {
      stop();
    }
  }

  /** The requests that wait for a connection. */
  get waitingCount(): number {
    return this.#callers.waiting + this.pool.waitingCount;
  }

  get connectionsMax(): number {
    return poolMaxOf(this.pool);
  }

  /** How long a request waits for a connection. By then a probe has shown whether the node is silent. */
  get connectionWaitMs(): number {
    return connectTimeoutMs(this.address, 'brief');
  }

  /**
   * The error for a request that has got no connection in time. A silent node is reported as unreachable, not as
   * overloaded, so that the request goes to another node.
   */
  allBusy(): PgquorumError {
    return this.#isSilent
      ? new PgquorumError('node_unreachable', `node ${this.name} no longer answers`)
      : new PgquorumError('overloaded', `all connections to node ${this.name} are busy`);
  }

  /** Returns the OID of a vector type on this node. Binary arrays contain the type of their elements. */
  async vectorOid(type: SentType): Promise<number> {
    const oids = sentTypes.map(
      (name) => `${quoteText(typeSql[name])}::regtype::oid::int as ${quoteName(name)}`,
    );
    this.#typeOids ??= this.statusPool.query<Record<SentType, number>>(`select ${oids.join(', ')}`).then(
      (result) => result.rows[0]!,
      (cause: unknown) => {
        this.#typeOids = undefined;
        if (isConnectionError(cause)) this.noticeLoss();
        throw isPoolExhausted(cause) ? this.allBusy() : cause;
      },
    );
    return (await this.#typeOids)[type];
  }

  /** After a lost connection, a probe decides at once whether the node or only the connection failed. */
  noticeLoss(): void {
    if (this.isUp) this.#lostAtMs = monotonicMs();
    this.#breaker.lost();
    this.#schedule(0);
  }

  /** Calls `cut` when the node is found to be down. Returns a function that unregisters `cut`. */
  whenLost(cut: () => void): () => void {
    this.#inflight.add(cut);
    return () => this.#inflight.delete(cut);
  }

  /**
   * Sends a probe together with `update`. A failure does not count against the node, because the update may have caused
   * it. The next probe then comes as planned.
   */
  async probeWith(update: Prepared): Promise<boolean> {
    const probed = await this.useStatus((client) => this.#probes.ask(client, this.isIdle, update));
    this.#accept(probed);
    // Wait a full probe interval. A probe at the usual aligned time could come just before the next update, which
    // brings a probe of its own.
    this.#askIn(this.#pauseMs);
    return probed.hasUpdated;
  }

  /** Sends a new probe, even if an earlier one is still running. */
  async probeNow(): Promise<void> {
    if (!this.#closed) await this.#probe((work) => borrow(this.statusPool, work));
  }

  /**
   * Throws if the node is still down. Waits briefly for a probe first, so that the first request after a restart finds
   * the node up.
   */
  async #requireUp(): Promise<void> {
    if (this.#breaker.state === 'open') await this.isProbed(trialMs);
    if (this.#breaker.rejectsRequests)
      throw new PgquorumError('node_unreachable', `node ${this.name} does not answer`);
  }

  /**
   * Returns whether a probe ends within this time, with any result. If not, the node seems to hang, because a running
   * server answers and a stopped one refuses.
   */
  isProbed(withinMs: number): Promise<boolean> {
    return endsWithin(this.#ask(), withinMs);
  }

  get #pauseMs(): number {
    const { probeEveryMs = probeUpMs } = this.#options;
    if (!this.isUp) return probeDownMs;
    return this.isIdle ? Math.max(probeEveryMs, probeIdleMs) : probeEveryMs;
  }

  #schedule(afterMs = this.#pauseMs): void {
    this.#askIn(toCommonMoment(afterMs, wallClockMs()));
  }

  #askIn(ms: number): void {
    if (this.#closed) return;
    clearTimer(this.#timer);
    this.#timer = setTimer(() => (this.isDormant ? this.#schedule() : void this.#ask()), ms);
    this.#timer.unref();
  }

  /** Starts a probe, or returns the one that is running. */
  #ask(): Promise<void> {
    if (this.#asking !== null) return this.#asking;
    this.#askedAtMs = monotonicMs();
    const use: Use = (work) => (this.#mayLend ? this.#lend(work) : this.useStatus(work));
    this.#asking = this.#probe(use).finally(() => {
      this.#asking = null;
    });
    return this.#asking;
  }

  get #mayLend(): boolean {
    const { idleCount, totalCount } = this.pool;
    const isUnused = idleCount === totalCount && monotonicMs() - this.#requestedAtMs > unusedMs;
    return this.#options.staysReady === true && this.isUp && this.isFar && isUnused;
  }

  /** Runs a probe on a connection of the request pool. Those connections have no timeout, so a timer enforces one. */
  async #lend<T>(work: (client: Querying) => Promise<T>): Promise<T> {
    let timer: Timer | undefined;
    this.#isLent = true;
    try {
      return await borrow(this.pool, (client) => {
        timer = setTimer(() => destroySocket(client), answerTimeoutMs(this.address, probeTimeoutMs));
        return work(client);
      });
    } finally {
      clearTimer(timer);
      this.#isLent = false;
    }
  }

  /** Sends one probe. Its duration excludes the time to connect, which takes many round trips even on a fast node. */
  async #probe(use: Use): Promise<void> {
    try {
      this.#accept(await use((client) => this.#probes.ask(client, this.isIdle)));
    } catch (cause) {
      this.#problem = connectionProblem(cause);
      // Forget the measured round trip, because the address may lead to another region after a failover.
      this.#answered = { count: 0, leastMs: Infinity };
      this.#options.onActivity?.();
      // The error "too many connections" shows that the server is running.
      if (!hasCondition(cause, 'too_many_connections')) {
        if (this.isUp) this.#lostAtMs = monotonicMs();
        this.#breaker.failed(monotonicMs());
        this.#cutInflight();
      }
    }
    this.#schedule();
  }

  #accept({ answer, askedAtMs: beganMs, hasChanged, hasPositions }: Probed): void {
    const { count, leastMs } = this.#answered;
    this.#answered = { count: count + 1, leastMs: Math.min(leastMs, monotonicMs() - beganMs) };
    if (hasChanged) {
      this.#changedAtMs = monotonicMs();
      this.#options.onActivity?.();
    }
    this.#joining = answer.joining;
    this.#leaving = answer.leaving;
    this.#changed = answer.changedTables ?? [];
    const was = this.#unwritable;
    this.#unwritable = answer.unwritable;
    if (was === null && this.unwritable !== null) this.#lostAtMs = monotonicMs();
    if (was === 'disk_full' && answer.unwritable === null) this.#diskFull.untilMs = 0;
    // Report the answer before the node counts as up, so that routing knows what the node has missed before it sends
    // requests there.
    if (!this.#closed)
      this.#options.onAnswer(this, answer, {
        wasAway: this.#breaker.rejectsRequests || was !== null,
        askedAtMs: beganMs,
        hasPositions,
      });
    const atMs = monotonicMs();
    this.#clock = { ...takeSample(answer.nowMs, toWallClockMs(beganMs), toWallClockMs(atMs)), atMs };
    this.#options.onClock?.(this.#clock);
    this.#problem = null;
    this.#breaker.answered({ atMs, tookMs: atMs - beganMs });
    if (this.#breaker.rejectsRequests) this.#cutInflight();
  }

  /**
   * Cuts off everything that still waits for this node, because no answer will come. The work continues on other nodes.
   */
  #cutInflight(): void {
    for (const cut of this.#inflight) cut();
  }

  /** Stops the probes and closes the pools. Waits for work that is still running. */
  async close(): Promise<void> {
    if (this.#closed) return;
    this.#closed = true;
    clearTimer(this.#timer);
    this.commits.close();
    await Promise.all([this.pool.end(), this.statusPool.end()]);
  }
}

/**
 * The admission queue in front of the pool. Callers wait in it as long as they would wait for the pool. Its length has
 * no limit, because the gateway limits the number of callers.
 */
const callersOf = (node: { readonly pool: pg.Pool; readonly connectionWaitMs: number }): AdmissionQueue =>
  new AdmissionQueue({
    get runningMax() {
      return Math.max(1, poolMaxOf(node.pool));
    },
    share: largeShare,
    waitingMax: Infinity,
    get waitMs() {
      return node.connectionWaitMs;
    },
  });

type Use = StatusSession['useStatus'];

/**
 * Runs `work` on a connection of the pool. An error closes the connection, unless it is a timeout and the server still
 * answers on that connection. The first statement on a new connection is far slower, so reconnecting after each timeout
 * would keep a busy server busy.
 */
async function borrow<T>(pool: pg.Pool, work: (client: pg.PoolClient) => Promise<T>): Promise<T> {
  const client = await pool.connect();
  try {
    const result = await work(client);
    client.release();
    return result;
  } catch (cause) {
    if (!isDriverTimeout(cause)) client.release(true);
    else
      client.query('').then(
        () => client.release(),
        () => client.release(true),
      );
    throw cause;
  }
}

async function endsWithin(work: Promise<unknown>, withinMs: number): Promise<boolean> {
  const over = Promise.withResolvers<boolean>();
  const timer = setTimer(() => over.resolve(false), withinMs);
  return Promise.race([work.then(() => true), over.promise]).finally(() => clearTimer(timer));
}

/** `withFirst` for work that needs a connection. */
export const onFirst = <T>(
  nodes: readonly Node[],
  deadline: Deadline,
  work: (client: pg.PoolClient, node: Node) => Promise<T>,
  isForOthers = isNodeFailure,
): Promise<T> => withFirst(nodes, (node) => node.run(deadline, (client) => work(client, node)), isForOthers);

/** `withEach` for work that needs a connection. */
export const askEach = <T>(
  nodes: readonly Node[],
  withinMs: number,
  ask: (client: pg.PoolClient) => Promise<T>,
): Promise<Asked<Node, T>[]> => withEach(nodes, withinMs, (node, deadline) => node.run(deadline, ask));
