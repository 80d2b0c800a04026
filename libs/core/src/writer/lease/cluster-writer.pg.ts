/**
 * Does what the state of this node in the writer lease asks for (states.ts): it bids for the lease, proposes, opens and
 * closes the SQL port, and runs the task of the state. The loop `writer` (writer.pg.ts) calls `poll`.
 *
 * Invariant: after a poll, nothing is open under a lease that this process does not hold.
 */
import type pg from 'pg';
import { ControlConnections, sendProposal } from '../../topology/index.pg.ts';
import type { LeaseStore, WriterLease } from '../../leases/index.ts';
import { lastSchemaNode, schemaChangesOf, type Command, type Lease } from '../../topology/index.ts';
import { writerLease, writerSetting } from '../../tables/writers.ts';
import { PgquorumError } from '../../platform/errors/error.ts';
import { PendingWork } from '../../platform/pending-work.ts';
import { monotonicMs, pause, randomId, wallClockText } from '../../platform/runtime.ts';
import { replaceSchemaNode } from '../../ddl/index.pg.ts';
import { forgetLateSql, reviewCuts } from '../failover/cuts.pg.ts';
import { floorOf } from '../rules/cuts.ts';
import { followerGroups, isHandedOver, type LeaseGroup } from '../rules/desired.ts';
import { failOver } from '../failover/failover.pg.ts';
import { withoutFailover } from '../failover/failover.ts';
import { Followers } from '../failover/followers.pg.ts';
import { transferLease, type WriterOptions } from '../failover/handover.pg.ts';
import { advanceSequencesSql, closePortSql, moveWriterTo } from '../failover/move.pg.ts';
import { ownPositions, positionsIn, type PositionContext } from '../failover/positions.pg.ts';
import { Spread } from '../failover/spread.pg.ts';
import {
  hasBid,
  holds,
  isBusy,
  isHolding,
  nextCeiling,
  nextState,
  proposalOf,
  standby,
  waitingOf,
  type Bid,
  type HoldingState,
  type Outcome,
  type Sight,
} from '../failover/states.ts';
import { Tasks, usualPauseMs } from '../failover/tasks.ts';
import { writerSettingOf } from '../rules/terms.ts';

export const closeWriterSql = `${closePortSql};
  delete from pgquorum.shard_writer o where o.resource = '${writerLease}'`;

/** The state of the node, as the loop has read it. */
export interface WriterPoll extends Pick<Sight, 'topology' | 'lease' | 'isAble' | 'position'> {
  /** By the clock of the server. */
  readonly clockMs: number;
  /** Whether the node has reconciled the collection of this group. */
  readonly has: (group: LeaseGroup) => boolean;
}

/** The process keeps this while it holds the lease with one epoch, and discards it afterwards. */
interface Held {
  readonly tasks: Tasks;
  readonly followers: Followers;
  /** After a hand-over: the previous writer, until the schema role has followed. */
  previous: string | undefined;
  /** Set when the port first opens. */
  spread?: Spread;
  isPortOpen: boolean;
  /** The last note. It is set once the node knows that it will not pass the lease on in a moment. */
  note?: string;
  outcome?: { readonly of: HoldingState; readonly value: Outcome };
}

const proposeAgainMs = 2000;
const reviewEveryMs = 1000;

const renewSql = `select setval('pgquorum.writer_until', $1), setval('pgquorum.writer_ceiling', $2),
  setval('pgquorum.writer_floor', $3), coalesce(pg_sequence_last_value('pgquorum.writer_wanted'), 0)::float8 as wanted`;
const openSql = `select setval('pgquorum.writer_wanted', 0), setval('pgquorum.writer_open', $1)`;
const noteSql = `insert into pgquorum.writer_note (epoch, problem, awaited) values ($1, $2, $3)
  on conflict (only_row) do update set epoch = excluded.epoch, problem = excluded.problem, awaited = excluded.awaited`;

export class ClusterWriter {
  readonly #options: WriterOptions;
  readonly #client: pg.Client;
  readonly #store: LeaseStore;
  readonly #wake: () => void;
  readonly #connections = new ControlConnections([], { application: 'pgquorum writer' });
  readonly #startedMs = monotonicMs();
  readonly #closing = new PendingWork();
  #state = standby;
  #now!: WriterPoll;
  #bid: { readonly giveUp: AbortController; granted?: { own: WriterLease; atMs: number } } | undefined;
  #held: Held | undefined;
  #proposed = { revision: -1, atMs: 0 };
  #reviewed = { revision: -1, atMs: 0 };

  constructor(options: WriterOptions, parts: { client: pg.Client; store: LeaseStore; wake: () => void }) {
    this.#options = options;
    this.#client = parts.client;
    this.#store = parts.store;
    this.#wake = parts.wake;
  }

  /** False as soon as the lease may have ended, also if the node does not know that. */
  get isOpen(): boolean {
    return this.#held?.isPortOpen === true && isHolding(this.#state) && holds(this.#state, this.#sight());
  }

  get isHolder(): boolean {
    return isHolding(this.#state);
  }

  get isBusy(): boolean {
    return isBusy(this.#state, this.#sight());
  }

  async poll(now: WriterPoll): Promise<void> {
    this.#now = now;
    const sight = this.#sight();
    const state = nextState(this.#state, sight);
    if (state !== this.#state) this.#wake();
    this.#state = state;
    if (!hasBid(state)) this.#bid?.giveUp.abort();
    if (state.kind === 'bidding' && this.#bid === undefined) void this.#acquire(state.after > 0);
    if (isHolding(state)) await this.#hold(state, (this.#held ??= this.#beginHolding()));
    else if (this.#endHolding()) await this.#client.query(closeWriterSql);
    const proposal = proposalOf(state, sight);
    await (proposal === null ? this.#review() : this.#propose(proposal));
    if (this.#held?.tasks.names.length === 0 || this.#bid === undefined)
      this.#closing.add(this.#connections.closeUnused(''));
  }

  /** Stops all work. The caller closes the writer on the node. */
  async stop(): Promise<void> {
    this.#state = standby;
    this.#bid?.giveUp.abort();
    this.#endHolding();
    this.#closing.add(this.#connections[Symbol.asyncDispose]());
    await this.#closing.ended();
    await this.#connections[Symbol.asyncDispose]();
  }

  #up(): string[] {
    return this.#options.nodes.flatMap(({ name }) => (this.#options.canServe(name, []) ? name : []));
  }

  #sight(): Sight {
    const { granted } = this.#bid ?? {};
    const bid: Bid =
      granted === undefined
        ? { kind: this.#bid === undefined ? 'none' : 'asked' }
        : {
            kind: 'granted',
            epoch: Number(granted.own.epoch),
            atMs: granted.atMs,
            isHeld: granted.own.isHeld,
          };
    return {
      ...this.#now,
      node: this.#options.node.name,
      up: this.#up(),
      bid,
      outcome: this.#held?.outcome?.of === this.#state ? this.#held.outcome.value : undefined,
      areFollowersOpening: this.#held?.followers.areOpening === true,
      nowMs: monotonicMs(),
      startedMs: this.#startedMs,
      ttlMs: this.#options.ttlMs,
    };
  }

  async #acquire(isTakeover: boolean): Promise<void> {
    const { node, nodes, logger } = this.#options;
    const giveUp = new AbortController();
    const { signal } = giveUp;
    this.#bid = { giveUp };
    for (const { name, address } of nodes.filter((other) => this.#up().includes(other.name)))
      this.#connections
        .on(address)
        .then((client) => (name === node.name && isTakeover ? client.query(advanceSequencesSql) : null))
        .catch((err: unknown) => logger.debug({ err }, 'the node cannot prepare to become the writer'));
    try {
      const outcome = await this.#store.acquire(writerLease, { signal });
      if (outcome.kind === 'held') return;
      const own = outcome.lease;
      this.#bid.granted = { own, atMs: monotonicMs() };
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
      this.#bid = undefined;
      this.#wake();
    }
  }

  get #revision(): number {
    return this.#now.topology.settings.get(writerSetting)?.revision ?? 0;
  }

  /** Does not wait for the decision. A later poll sees it, or proposes again. */
  async #propose(proposal: { readonly command: Command }): Promise<void> {
    if (this.#revision === this.#proposed.revision && monotonicMs() < this.#proposed.atMs + proposeAgainMs)
      return;
    this.#proposed = { revision: this.#revision, atMs: monotonicMs() };
    const id = randomId();
    await sendProposal(this.#client, id, { id, by: 'pgquorum', at: wallClockText(), ...proposal });
  }

  /** A review waits while the writer changes, because its proposal would compete with that of the next writer. */
  async #review(): Promise<void> {
    const { topology, lease, isAble } = this.#now;
    const isNew = this.#revision !== this.#reviewed.revision;
    if (!isAble || writerSettingOf(topology).last?.epoch !== lease?.epoch) return;
    if (!isNew && monotonicMs() < this.#reviewed.atMs + reviewEveryMs) return;
    this.#reviewed = { revision: this.#revision, atMs: monotonicMs() };
    if (isNew) await this.#client.query(forgetLateSql);
    const command = await reviewCuts(this.#client, topology, this.#options.node.name);
    if (command !== null) await this.#propose({ command });
  }

  #beginHolding(): Held {
    const { topology, lease } = this.#now;
    const tasks = new Tasks({ logger: this.#options.logger, up: () => this.#up(), onEnd: this.#wake });
    const previous = isHandedOver(lease!) ? writerSettingOf(topology).last?.node : undefined;
    return { tasks, followers: new Followers(tasks, this.#client), previous, isPortOpen: false };
  }

  /** Returns whether this process held the lease. */
  #endHolding(): boolean {
    const held = this.#held;
    this.#held = undefined;
    if (held !== undefined) this.#closing.add(held.tasks.stopAll());
    return held !== undefined;
  }

  async #hold(state: HoldingState, held: Held): Promise<void> {
    const { topology, has } = this.#now;
    const lease = this.#now.lease!;
    const isUp = (name: string): boolean => this.#options.canServe(name, []);
    const context = { ...this.#options, topology, connections: this.#connections, isUp };
    held.tasks.stopIfNodeFailed();
    await this.#renew(state, held, lease);
    if (state.kind !== 'catching up') held.tasks.reset('catch up');
    if (state.kind === 'passing' || state.kind === 'handing over')
      return this.#transfer(state, held, context);
    if (state.kind === 'catching up' && held.outcome?.of !== state)
      held.tasks.start({
        name: 'catch up',
        work: async (signal) => {
          held.outcome = { of: state, value: await this.#catchUp(held, { ...context, signal }) };
        },
        // It may compare all tables, so its pauses grow.
        pauseMs: (failingMs) => Math.min(failingMs / 4, 5000) + usualPauseMs,
        onFailure: (reason) => this.#note(held, state.epoch, reason),
      });
    // A merge must begin after a majority knows the writer generation (handover.pg.ts).
    const isStaying = isHandedOver(lease) || (this.#bid?.granted !== undefined && held.note !== undefined);
    // The writes of a leased collection would win against commits for which the operator wants to wait.
    const waits =
      state.kind === 'catching up' && !isHandedOver(lease) && writerSettingOf(topology).failover === 'wait';
    await held.followers.reconcile(
      context,
      lease,
      (group) => isStaying && has(group) && !(waits && group.kind === 'writes'),
    );
    if (state.kind !== 'open') return;
    if (!held.isPortOpen) await this.#open(held, lease);
    await (held.spread ??= new Spread(held.tasks, state.takeover.isAnyAway)).poll(context, this.#client);
    const from = held.previous;
    if (
      from === undefined ||
      lease.ceiling === undefined ||
      lastSchemaNode(schemaChangesOf(topology)) !== from
    )
      return;
    const work = async (signal: AbortSignal): Promise<void> => {
      await replaceSchemaNode(context.nodes, { from, to: context.node.name }, signal);
      held.previous = undefined;
    };
    held.tasks.start({
      name: 'fetch the schema role',
      work,
      pauseMs: (failingMs) => failingMs + usualPauseMs,
    });
  }

  /** Tells the triggers until when the lease lasts, and between which timestamps they may write. */
  async #renew({ sinceMs }: HoldingState, { tasks, isPortOpen }: Held, lease: Lease): Promise<void> {
    const { topology, clockMs } = this.#now;
    const own = this.#bid?.granted?.own;
    // This begins with the time of the poll, so a statement that arrives late extends nothing.
    const untilMs = Math.floor(clockMs + (own?.remainingMs ?? sinceMs + this.#options.ttlMs - monotonicMs()));
    const values = [untilMs, lease.ceiling?.ms ?? 0, floorOf(writerSettingOf(topology))];
    const { rows } = await this.#client.query<{ wanted: number }>(renewSql, values);
    const ceilingMs = isPortOpen ? nextCeiling(lease, clockMs, rows[0]!.wanted) : null;
    if (ceilingMs !== null && own !== undefined)
      tasks.start({ name: 'raise the ceiling', work: () => own.raiseCeiling(ceilingMs) });
  }

  async #open(held: Held, { epoch }: Lease): Promise<void> {
    await this.#client.query(openSql, [epoch]);
    held.isPortOpen = true;
    this.#options.logger.info({ epoch }, 'this node is now the writer');
  }

  #transfer(
    state: Extract<HoldingState, { kind: 'passing' | 'handing over' }>,
    held: Held,
    context: Omit<PositionContext, 'signal'>,
  ): void {
    // The lease may have been passed on or lost while this poll waited for the server. The next poll sees that.
    const own = this.#bid?.granted?.own;
    if (own === undefined || held.outcome?.of === state) return;
    const end = (value: Outcome): void => void (held.outcome = { of: state, value });
    const { to } = state;
    let hasClosed = false;
    const pass = (): Promise<void> => {
      context.logger.info({ to }, 'passing the writer lease on');
      return transferLease(own, to, { isOrderly: false });
    };
    const handOver = (signal: AbortSignal): Promise<void> =>
      moveWriterTo(
        { ...context, signal },
        {
          target: context.nodes.find(({ name }) => name === to)!,
          generation: this.#now.lease!.generation!.epoch,
          groups: followerGroups(context.topology).filter((group) => held.followers.has(group)),
          onClosing: () => {
            if (!waitingOf(this.#sight()).includes(to))
              throw new PgquorumError('not_ready', `${to} no longer waits for the writer lease`);
            hasClosed = true;
            held.isPortOpen = false;
            held.followers.noteClosed();
          },
          transfer: () => transferLease(own, to),
        },
      );
    const work = (signal: AbortSignal): Promise<void> =>
      (state.kind === 'passing' ? pass() : handOver(signal)).then(
        () => end({ kind: 'transferred' }),
        (cause: unknown) => {
          end({ kind: 'not transferred', hasClosed });
          throw cause;
        },
      );
    held.tasks.start(
      state.kind === 'passing'
        ? { name: 'pass the lease on', work }
        : { name: 'hand over', work, onFailure: (reason) => this.#note(held, state.epoch, reason) },
    );
  }

  async #catchUp(held: Held, context: PositionContext): Promise<Outcome> {
    const lease = this.#now.lease!;
    const onWaiting = (reason: string, awaited?: string) => this.#note(held, lease.epoch, reason, awaited);
    const outcome: Outcome = isHandedOver(lease)
      ? {
          kind: 'open',
          takeover: withoutFailover(lease, positionsIn(await ownPositions(context))),
        }
      : await failOver(context, { lease, sight: () => this.#sight(), onWaiting });
    if (outcome.kind === 'pass') return outcome;
    const client = await this.#connections.on(context.node.address);
    await client
      .query(advanceSequencesSql)
      .catch((err: unknown) =>
        context.logger.warn(
          { err },
          'the sequences are not advanced: new numbers are unique, but may be lower',
        ),
      );
    const { last } = writerSettingOf(context.topology);
    if (last !== null && last.node !== context.node.name)
      await client.query('select pgquorum.note_outdated_views()');
    await this.#note(held, lease.epoch, null);
    return outcome;
  }

  /** Stores what the writer waits for, where health, the SQL port and the request to move the writer find it. */
  async #note(
    held: Held,
    epoch: number,
    problem: string | null,
    awaited: string | null = null,
  ): Promise<void> {
    const note = JSON.stringify([problem, awaited]);
    if (held.note === note || held !== this.#held) return;
    held.note = note;
    if (problem !== null) this.#options.logger.warn({ reason: problem }, 'the writer waits');
    await this.#client.query(noteSql, [epoch, problem, awaited]);
  }
}
