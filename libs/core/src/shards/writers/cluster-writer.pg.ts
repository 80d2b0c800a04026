/**
 * One node's part in the writer lease: it queues for the lease, opens, hands over and closes. The loop `writer`
 * (writer.pg.ts) calls `poll`.
 *
 * Three things open under the lease, and none waits for another: the SQL port (pgquorum.writer_open), the locking
 * transactions, and each leased collection that every node holds. Invariant: after a poll, nothing is open under a
 * lease that this process does not hold.
 */
import type pg from 'pg';
import { ControlConnections, sendProposal } from '../../cluster/control/index.pg.ts';
import type { LeaseStore, WriterLease } from '../../cluster/leases/index.ts';
import { livenessOf, nodeNamed, downNodes, type Lease, type Topology } from '../../cluster/topology/index.ts';
import { groupText, writerLease, writerSetting } from '../../collections/writers.ts';
import { isPgquorumError, PgquorumError } from '../../platform/errors/error.ts';
import { PendingWork } from '../../platform/pending-work.ts';
import { monotonicMs, pause, randomId, wallClockText } from '../../platform/runtime.ts';
import { readSchemaNumber } from '../../replication/index.pg.ts';
import {
  followerGroups,
  isHandedOver,
  revisionText,
  shardsOf,
  writerCandidates,
  type LeaseGroup,
} from './desired.ts';
import { failOver } from './failover.pg.ts';
import { openShards, transferLease, type WriterOptions } from './handover.pg.ts';
import { advanceSequencesSql, closePortSql, moveWriterTo } from './move.pg.ts';
import {
  hasStrandedChange,
  positionsIn,
  ownPositions,
  spreadWrites,
  type PositionContext,
} from './positions.pg.ts';
import {
  withKnownEnd,
  withOpened,
  withTerm,
  writerSettingOf,
  type Positions,
  type WriterSetting,
} from './terms.ts';

export const closeWriterSql = `${closePortSql};
  delete from pgquorum.shard_writer o where o.resource = '${writerLease}'`;

/** The state of the node, as the loop has read it. */
export interface WriterPoll {
  readonly topology: Topology;
  readonly lease: Lease | undefined;
  /** The node is current in its leases, and has all that it has confirmed. */
  readonly isAble: boolean;
  /** The end of the node's log. */
  readonly position: number;
  /** By the clock of the server. */
  readonly nowMs: number;
  /** Whether the node has reconciled the collection of this group. */
  readonly has: (group: LeaseGroup) => boolean;
}

interface Claim {
  readonly giveUp: AbortController;
  /** The epoch of the lease when the claim was made. An earlier process for this node may hold that lease. */
  readonly after: number;
  own?: WriterLease;
  grantedAtMs?: number;
}

/** The time in which this process holds the lease with one epoch. */
interface Tenure {
  readonly lease: Lease;
  readonly claim: Claim;
  readonly sinceMs: number;
  readonly stop: AbortController;
  /** The running tasks, by name. */
  readonly tasks: Map<
    string,
    { readonly done: Promise<void>; readonly stop: AbortController; readonly needs: readonly string[] }
  >;
  readonly failures: Map<
    string,
    { readonly reason: string; readonly sinceMs: number; readonly retryAtMs: number }
  >;
  /** The groups whose acknowledged writes the node has, by their `groupText`. */
  readonly groups: Map<string, { readonly name: string; isOpen: boolean }>;
  /** Where the earlier terms end. Set once the node has their commits. */
  ends?: Positions;
  /** The node will not pass the lease on in a moment, so the groups may open. */
  isStaying?: boolean;
  mustSpread?: boolean;
  /** `#spread` begins again when `state` changes: the last schema change, and which nodes are up or have failed. */
  spread?: { readonly state: string; isDone: boolean };
  isOpen?: boolean;
  problem?: string | null;
  /** How often the writer has closed for the move that is asked for now, and how often it has tried. */
  closings?: number;
  attempts?: number;
}

/**
 * A node waits `perRank` for each better node before it asks for the lease. After its start, it leaves a free lease to
 * the best node for `atStart`, because the replicators start at different times.
 */
const headStartMs = { perRank: 300, atStart: 5000 };
/** The pause after a failure is long for a hand-over, because each attempt may end the sessions of the SQL port. */
const retryPauseMs = { handOver: 5000, other: 300 };
/** A move is given up when it has closed the writer this often in vain, or has failed this often. */
const moveMax = { closings: 2, attempts: 4 };
const proposeAgainMs = 2000;
/** Each opening of a group takes connections. */
const tasksMax = 5;
/** With a `groupText`, this is the name of the task that opens the group. */
const opening = 'open ';

const problemSql = `insert into pgquorum.writer_note (epoch, problem) values ($1, $2)
  on conflict (only_row) do update set epoch = excluded.epoch, problem = excluded.problem`;
const isHandedSql = 'select from pgquorum.writer_note w where w.generation = $1 and $2 = any (w.handed)';

export class ClusterWriter {
  readonly #options: WriterOptions;
  readonly #client: pg.Client;
  readonly #store: LeaseStore;
  readonly #wake: () => void;
  readonly #connections = new ControlConnections([], { application: 'pgquorum writer' });
  readonly #beganMs = monotonicMs();
  readonly #closing = new PendingWork();
  #now!: WriterPoll;
  #claim: Claim | undefined;
  #tenure: Tenure | undefined;
  #wantedSinceMs: number | undefined;
  #proposed = { revision: -1, atMs: 0 };
  #busyUntilMs = 0;

  constructor(options: WriterOptions, parts: { client: pg.Client; store: LeaseStore; wake: () => void }) {
    this.#options = options;
    this.#client = parts.client;
    this.#store = parts.store;
    this.#wake = parts.wake;
  }

  /** False as soon as the lease may have ended, also if the node does not know that. */
  get isOpen(): boolean {
    return this.#tenure?.isOpen === true && this.#holds(this.#tenure);
  }

  get isHolder(): boolean {
    return this.#tenure !== undefined;
  }

  /** Whether the writer may change in a moment, so that the loop should poll often. */
  get isBusy(): boolean {
    return monotonicMs() < this.#busyUntilMs;
  }

  async poll(now: WriterPoll): Promise<void> {
    this.#now = now;
    const { lease } = now;
    if (this.#tenure !== undefined && !this.#holds(this.#tenure)) {
      this.#tenure.claim.giveUp.abort();
      this.#stopTasks();
      await this.#client.query(closeWriterSql);
    }
    const claim = this.#claim;
    const isGranted = lease?.holder === this.#options.node.name && lease.epoch > (claim?.after ?? Infinity);
    if (isGranted && !claim!.giveUp.signal.aborted) {
      const maps = { tasks: new Map(), failures: new Map(), groups: new Map() };
      this.#tenure ??= { lease, claim: claim!, sinceMs: monotonicMs(), stop: new AbortController(), ...maps };
    }
    // A node that does not learn of its own lease cannot open, and would keep all others from it.
    if (this.#tenure === undefined && monotonicMs() > (claim?.grantedAtMs ?? Infinity) + this.#options.ttlMs)
      claim!.giveUp.abort();
    await (this.#tenure === undefined ? this.#queue() : this.#work(this.#tenure));
    if (this.#tenure?.tasks.size === 0 || this.#claim === undefined)
      this.#closing.add(this.#connections.closeUnused(''));
  }

  /** Stops all work. The caller closes the writer on the node. */
  async stop(): Promise<void> {
    this.#claim?.giveUp.abort();
    this.#stopTasks();
    this.#closing.add(this.#connections[Symbol.asyncDispose]());
    await this.#closing.ended();
    await this.#connections[Symbol.asyncDispose]();
  }

  #stopTasks(): void {
    this.#tenure?.stop.abort();
    for (const { done } of this.#tenure?.tasks.values() ?? []) this.#closing.add(done);
    this.#tenure = undefined;
  }

  /** The node has the lease some round trips before the store reports it. That time is not spent waiting. */
  #holds({ lease, claim: { own, giveUp }, sinceMs }: Tenure): boolean {
    if (this.#now.lease?.epoch !== lease.epoch || giveUp.signal.aborted) return false;
    if (own === undefined) return monotonicMs() < sinceMs + this.#options.ttlMs;
    return own.isHeld && own.epoch === String(lease.epoch);
  }

  #isUp(name: string): boolean {
    return this.#options.canServe(name, []);
  }

  /** Nodes queue as soon as the holder is in doubt, so that they are ready when its lease ends. */
  async #queue(): Promise<void> {
    const { topology, lease, isAble, position } = this.#now;
    const { name } = this.#options.node;
    const { move, last } = writerSettingOf(topology);
    const candidates = writerCandidates(topology, lease);
    const holder = nodeNamed(topology, lease?.holder ?? '');
    const isAsked = move?.node === name && move.epoch === lease?.epoch;
    const isLeaving = lease !== undefined && !candidates.includes(lease.holder);
    const isInDoubt =
      holder === undefined ||
      holder.name === name ||
      !this.#isUp(holder.name) ||
      livenessOf(topology, holder) !== 'up' ||
      (last?.epoch ?? 0) < lease!.generation!.epoch;
    if (!isAble || !candidates.includes(name) || !(isAsked || isLeaving || isInDoubt)) {
      this.#wantedSinceMs = undefined;
      this.#busyUntilMs = 0;
      const own = isAble ? nodeNamed(topology, name) : undefined;
      const ended = own && withKnownEnd(writerSettingOf(topology), { ...own, position });
      if (ended != null) await this.#propose(ended);
      return this.#claim?.giveUp.abort();
    }
    const nowMs = monotonicMs();
    this.#wantedSinceMs ??= nowMs;
    this.#busyUntilMs = isAsked ? Infinity : this.#wantedSinceMs + 3 * this.#options.ttlMs;
    if (isAsked || isLeaving) await this.#beginTerm(lease!);
    const rank = candidates.filter((other) => other === name || this.#isUp(other)).indexOf(name);
    const isFirst = isAsked || rank === 0 || holder?.name === name;
    const leavesIt = (lease === undefined || lease.epoch === last?.epoch) && this.#isUp(last?.node ?? name);
    const dueMs = Math.max(
      this.#wantedSinceMs + rank * headStartMs.perRank,
      leavesIt ? this.#beganMs + headStartMs.atStart : 0,
    );
    if (this.#claim === undefined && (isFirst || nowMs >= dueMs)) void this.#acquire(lease?.epoch ?? 0);
  }

  async #acquire(after: number): Promise<void> {
    const { node, nodes, logger } = this.#options;
    const claim: Claim = (this.#claim = { giveUp: new AbortController(), after });
    const { signal } = claim.giveUp;
    for (const { name, address } of nodes.filter((other) => this.#isUp(other.name)))
      this.#connections
        .on(address)
        .then((client) => (name === node.name && after > 0 ? client.query(advanceSequencesSql) : null))
        .catch((err: unknown) => logger.debug({ err }, 'the node cannot prepare to become the writer'));
    try {
      const outcome = await this.#store.acquire(writerLease, { signal });
      if (outcome.kind === 'held') return;
      const own = (claim.own = outcome.lease);
      claim.grantedAtMs = monotonicMs();
      this.#wake();
      const over = AbortSignal.any([signal, own.signal]);
      if (!over.aborted)
        await new Promise((resolve) => over.addEventListener('abort', resolve, { once: true }));
      void own.release();
    } catch (err) {
      if (!signal.aborted)
        logger.warn({ err }, 'the node cannot ask for the writer lease, and will try again');
      await pause(proposeAgainMs, signal);
    } finally {
      claim.giveUp.abort();
      this.#claim = this.#wantedSinceMs = undefined;
      this.#wake();
    }
  }

  /** Returns whether the cluster has recorded that this node may write from now on. */
  async #beginTerm({ epoch }: Lease): Promise<boolean> {
    const { topology, position } = this.#now;
    const { name, number } = nodeNamed(topology, this.#options.node.name)!;
    const setting = writerSettingOf(topology);
    if (setting.terms[name]?.epoch === epoch && setting.terms[name].number === number) return true;
    await this.#propose(withTerm(setting, { name, number, position, epoch }));
    return false;
  }

  /** Does not wait for the decision. A later poll sees it, or proposes again. */
  async #propose(value: WriterSetting): Promise<void> {
    const revision = this.#now.topology.settings.get(writerSetting)?.revision ?? 0;
    if (revision === this.#proposed.revision && monotonicMs() < this.#proposed.atMs + proposeAgainMs) return;
    this.#proposed = { revision, atMs: monotonicMs() };
    const id = randomId();
    const command = { kind: 'set', name: writerSetting, revision, value };
    await sendProposal(this.#client, id, { id, by: 'pgquorum', at: wallClockText(), command });
  }

  async #work(tenure: Tenure): Promise<void> {
    const { topology, isAble } = this.#now;
    const { lease, claim, tasks } = tenure;
    const { name } = this.#options.node;
    const setting = writerSettingOf(topology);
    const isFit = writerCandidates(topology, lease).includes(name);
    const isRecorded = setting.last?.epoch === lease.epoch;
    this.#busyUntilMs = isRecorded ? 0 : tenure.sinceMs + this.#options.ttlMs;
    // A task begins again if a node fails, because a statement on that node would wait for long.
    for (const { needs, stop } of tasks.values())
      if (!needs.every((other) => this.#isUp(other))) stop.abort();
    if (!isAble || nodeNamed(topology, name) === undefined || (!isFit && tenure.ends === undefined))
      return claim.giveUp.abort();
    // This begins with the time of the poll, so a statement that arrives late extends nothing.
    const leftMs = claim.own?.remainingMs ?? tenure.sinceMs + this.#options.ttlMs - monotonicMs();
    await this.#client.query(`select setval('pgquorum.writer_until', $1)`, [
      Math.floor(this.#now.nowMs + leftMs),
    ]);
    if (tasks.has('hand over') || tasks.has('pass the lease on')) return;
    if (tenure.ends === undefined)
      this.#start(tenure, 'catch up', (context) => this.#catchUp(tenure, context));
    const hasTerm = isHandedOver(lease) || (await this.#beginTerm(lease));
    const isOpening = await this.#openGroups(tenure);
    // After a hand-over the groups open in a moment, and the first sessions would find them closed.
    const waitsForGroups = isOpening && isHandedOver(lease) && monotonicMs() < tenure.sinceMs + 500;
    if (tenure.ends !== undefined && hasTerm && tenure.isOpen !== true && !waitsForGroups) {
      if (setting.last !== null && setting.last.node !== name)
        await this.#client.query('select pgquorum.note_outdated_views()');
      await this.#client.query(`select setval('pgquorum.writer_open', $1)`, [lease.epoch]);
      tenure.isOpen = true;
      this.#options.logger.info({ epoch: lease.epoch }, 'this node is now the writer');
    }
    if (tenure.isOpen === true && !isRecorded)
      return this.#propose(withOpened(setting, { node: name, epoch: lease.epoch }, tenure.ends!));
    if (tenure.isOpen === true) await this.#spread(tenure);
    const asked = setting.move?.epoch === lease.epoch ? setting.move.node : undefined;
    if (asked === undefined && isFit) tenure.closings = tenure.attempts = 0;
    if ((tenure.closings ?? 0) >= moveMax.closings || (tenure.attempts ?? 0) >= moveMax.attempts)
      return isFit ? this.#propose({ ...setting, move: null }) : claim.giveUp.abort();
    const to = this.#waiting(tenure).find(
      (other) => (other === asked || !isFit) && setting.terms[other]?.epoch === lease.epoch,
    );
    if (to === undefined) return;
    if (tenure.ends === undefined) this.#pass(tenure, to);
    else if (isRecorded && !isOpening)
      this.#start(tenure, 'hand over', (context) => this.#handOver(tenure, context, to));
  }

  /** Passes on the last writes of a failed writer, or of any failed node whose schema change would hold up commits. */
  async #spread(tenure: Tenure): Promise<void> {
    // One lost probe is not enough: the node's own log brings a schema change in order with its rows.
    const failed = downNodes(this.#now.topology).filter((name) => !this.#isUp(name));
    const number = failed.length > 0 ? await readSchemaNumber(this.#client) : 0;
    const task = 'copy the last writes';
    const running = tenure.tasks.get(task);
    if (running !== undefined) {
      // Without the node that has returned, a comparison would copy its new writes ahead of their transactions.
      if (this.#options.nodes.some(({ name }) => this.#isUp(name) && !running.needs.includes(name)))
        running.stop.abort();
      return;
    }
    const state = [number, ...failed, ...this.#options.nodes.map(({ name }) => this.#isUp(name))].join();
    if (state !== tenure.spread?.state) {
      tenure.spread = { state, isDone: number === 0 && tenure.mustSpread !== true };
      tenure.failures.delete(task);
    }
    const { spread } = tenure;
    if (spread.isDone) return;
    this.#start(tenure, task, async (context) => {
      tenure.mustSpread ||= await hasStrandedChange(context, failed);
      if (tenure.mustSpread) await spreadWrites(context);
      tenure.mustSpread = false;
      spread.isDone = true;
    });
  }

  /** The nodes to which the lease can be transferred now, the best one first. */
  #waiting({ claim }: Tenure): string[] {
    const { topology, lease } = this.#now;
    if (claim.own === undefined || lease === undefined) return [];
    return writerCandidates(topology, lease).filter(
      (name) =>
        name !== lease.holder && this.#isUp(name) && lease.waiting.some(({ holder }) => holder === name),
    );
  }

  async #catchUp(tenure: Tenure, context: PositionContext): Promise<void> {
    const { lease } = tenure;
    const onWaiting = (reason: string): Promise<void> => this.#note(tenure, reason);
    const current = (): Topology => this.#now.topology;
    const outcome = isHandedOver(lease)
      ? { ends: positionsIn(await ownPositions(context)), isAnyAway: false }
      : await failOver({
          ...context,
          get topology() {
            return current();
          },
          epoch: lease.epoch,
          waiting: () => this.#waiting(tenure),
          onWaiting,
        });
    if ('to' in outcome) return this.#pass(tenure, outcome.to);
    await (
      await this.#connections.on(context.node.address)
    )
      .query(advanceSequencesSql)
      .catch((err: unknown) =>
        context.logger.warn(
          { err },
          'the sequences are not advanced: new numbers are unique, but may be lower',
        ),
      );
    await this.#note(tenure, null);
    tenure.ends = outcome.ends;
    tenure.mustSpread = outcome.isAnyAway;
  }

  /** Stores what the writer waits for, where health and the request to move the writer find it. */
  async #note(tenure: Tenure, problem: string | null): Promise<void> {
    tenure.isStaying = true;
    if (tenure.problem === problem || tenure.stop.signal.aborted) return;
    tenure.problem = problem;
    if (problem !== null) this.#options.logger.warn({ reason: problem }, 'the writer waits');
    await this.#client.query(problemSql, [tenure.lease.epoch, problem]);
  }

  /** Gives the lease away without a hand-over, so the next holder begins a writer generation. */
  #pass(tenure: Tenure, to: string): void {
    this.#start(tenure, 'pass the lease on', async ({ logger }) => {
      logger.info({ to }, 'passing the writer lease on');
      await transferLease(tenure.claim.own!, to, { isOrderly: false });
    });
  }

  async #handOver(tenure: Tenure, context: PositionContext, to: string): Promise<void> {
    tenure.attempts = (tenure.attempts ?? 0) + 1;
    await moveWriterTo(context, {
      target: context.nodes.find(({ name }) => name === to)!,
      generation: tenure.lease.generation!.epoch,
      groups: followerGroups(context.topology).filter((group) => tenure.groups.has(groupText(group))),
      onClosing: () => {
        if (!this.#waiting(tenure).includes(to))
          throw new PgquorumError('not_ready', `${to} no longer waits for the writer lease`);
        tenure.isOpen = false;
        tenure.closings = (tenure.closings ?? 0) + 1;
        for (const group of tenure.groups.values()) group.isOpen = false;
      },
      transfer: () => transferLease(tenure.claim.own!, to),
    });
  }

  /** Opens and closes the groups that follow the writer. Returns whether one is being opened. */
  async #openGroups(tenure: Tenure): Promise<boolean> {
    const { lease, claim, groups, tasks } = tenure;
    const wanted = new Map(followerGroups(this.#now.topology).map((group) => [groupText(group), group]));
    for (const [name, { stop }] of tasks)
      if (name.startsWith(opening) && !wanted.has(name.slice(opening.length))) stop.abort();
    for (const [text, { name }] of groups) {
      if (wanted.has(text)) continue;
      const sql = 'delete from pgquorum.shard_writer o where o.collection = $1 and o.resource = $2';
      groups.delete(text);
      await this.#client.query(sql, [name, writerLease]);
    }
    // A merge must begin after a majority knows the writer generation (handover.pg.ts).
    if (!isHandedOver(lease) && (claim.own === undefined || tenure.isStaying !== true)) return false;
    for (const [text, group] of wanted) {
      if (groups.get(text)?.isOpen === true || !this.#now.has(group)) continue;
      if (group.kind === 'writes' && tasks.size >= tasksMax) continue;
      this.#start(tenure, opening + text, async (context) => {
        const handed = await this.#client.query(isHandedSql, [lease.generation!.epoch, revisionText(group)]);
        const sources = context.nodes.filter(
          ({ name }) => name !== context.node.name && this.#options.canServe(name, group.collections),
        );
        const hasWrites = groups.has(text) || handed.rows.length > 0;
        const shards = shardsOf(group).map((shard) => ({ shard, lease, hasWrites }));
        // The connection of the loop keeps this statement before the one that closes the writer.
        await openShards({ ...context, group }, shards, { sources, client: this.#client });
        groups.set(text, { name: group.name, isOpen: true });
      });
    }
    return [...tasks.keys()].some((name) => name.startsWith(opening));
  }

  #start(tenure: Tenure, name: string, work: (context: PositionContext) => Promise<void>): void {
    const { tasks, failures } = tenure;
    if (tasks.has(name) || monotonicMs() < (failures.get(name)?.retryAtMs ?? 0)) return;
    const { logger, nodes } = this.#options;
    const isUp = (other: string): boolean => this.#isUp(other);
    const stop = new AbortController();
    const signal = AbortSignal.any([tenure.stop.signal, stop.signal]);
    const needs = nodes.map((node) => node.name).filter(isUp);
    const sinceMs = failures.get(name)?.sinceMs ?? monotonicMs();
    const onFailure = async (err: unknown): Promise<void> => {
      if (signal.aborted) return;
      const reason = isPgquorumError(err) ? err.detail : String(err);
      const level = failures.get(name)?.reason === reason ? 'debug' : 'warn';
      logger[level]({ err }, `the writer cannot ${name} yet, and will try again`);
      // These two may compare all tables, so their pauses grow. Anti-entropy makes the copy in the end.
      const failingMs = monotonicMs() - sinceMs;
      const grownMs =
        { 'copy the last writes': failingMs, 'catch up': Math.min(failingMs / 4, 5000) }[name] ?? 0;
      const pauseMs = grownMs + (name === 'hand over' ? retryPauseMs.handOver : retryPauseMs.other);
      failures.set(name, { reason, sinceMs, retryAtMs: monotonicMs() + pauseMs });
      if (name === 'catch up' || name === 'hand over') await this.#note(tenure, reason);
    };
    const { topology } = this.#now;
    const done = work({ ...this.#options, topology, connections: this.#connections, isUp, signal })
      .then(() => void failures.delete(name), onFailure)
      .catch((err: unknown) => logger.warn({ err }, 'the writer cannot store what it waits for'))
      .finally(() => {
        tasks.delete(name);
        this.#wake();
      });
    tasks.set(name, { done, stop, needs });
  }
}
