/**
 * Chooses the node for a session, and ends the sessions of a node that must no longer have any.
 *
 * Invariant: a route to the writer lasts only while a majority confirms its lease, and the node says that it is open
 * under this lease. Both must have been heard within the failure timeout. Durability does not depend on this: the
 * triggers and the waits check the writer themselves. But a deposed writer must not go on serving reads and locks.
 *
 * Nothing is polled while the port has no sessions.
 */
import { addAbortListener } from 'node:events';
import { ControlConnections } from '../../topology/index.pg.ts';
import { ReplicaWaits } from '../waits/replica-waits.pg.ts';
import type { LeaseReader } from '../../leases/index.ts';
import type { Nodes } from '../../nodes/index.pg.ts';
import type { Lease } from '../../topology/index.ts';
import { portSessionsApplication, writerLease } from '../../tables/writers.ts';
import type { Settings } from '../../platform/config/settings.ts';
import { PendingWork } from '../../platform/pending-work.ts';
import { clearTimer, monotonicMs, setTimer, type Timer } from '../../platform/runtime.ts';
import type { ClusterNode } from '../../postgres/cluster-node.ts';
import { connectionProblem } from '../../postgres/connect.pg.ts';
import { runPrepared } from '../../postgres/driver/statements.pg.ts';
import { requestWriter } from '../lease/requests.pg.ts';
import { SessionError } from './frames.ts';
import type { RouteKind } from './greeting.ts';

/** Why the sessions of a route end. After an orderly end, transactions get a moment to finish. */
export interface RouteEnd {
  readonly why: string;
  readonly isOrderly: boolean;
}

export interface Route {
  readonly kind: RouteKind;
  readonly node: ClusterNode;
  /** The epoch of the writer lease, or 0 on the nearest node. */
  readonly epoch: number;
  /** Counts the nodes that may become the writer. A shard that lacks its majority must not stop other commits. */
  readonly waits: ReplicaWaits;
  /** Counts the replicas of the node's shards too. */
  readonly shardWaits: ReplicaWaits;
  /** Asks the node once more, and ends the route if the writer has moved since the last poll. Never rejects. */
  readonly confirm: () => Promise<void>;
  /** Ends all sessions of the route, because its waits have failed for good. */
  readonly fail: (why: string) => void;
}

export interface RouteUser {
  readonly kind: RouteKind;
  readonly onEnd: (end: RouteEnd) => void;
}

interface OpenRoute extends Route {
  readonly generation: number | undefined;
  readonly started: string;
  readonly users: Set<RouteUser>;
  usedAtMs: number;
  end?: RouteEnd;
}

export interface RoutesOptions {
  readonly nodes: Nodes;
  readonly leases: LeaseReader;
  readonly settings: Pick<Settings, 'cluster' | 'failureTimeoutMs'>;
}

interface NodeState {
  readonly number: ClusterNode['number'];
  readonly open: number | null;
  readonly started: string;
  /** Set while the node waits for the last writer, as the operator has chosen. */
  readonly waiting: { readonly epoch: number; readonly awaited: string; readonly problem: string } | null;
}

/** The name of the connection tells a hand-over whether this gateway still has sessions on the writer. */
const stateSql = `select set_config('application_name', $3, false), n.number,
    pg_sequence_last_value('pgquorum.writer_open')::float8 as open,
    extract(epoch from pg_postmaster_start_time())::text as started,
    (select to_json(w) from pgquorum.writer_note w where w.awaited is not null) as waiting
  from pgquorum.node n where n.cluster = $1 and n.name = $2`;

const application = 'pgquorum sql port';
/** `waiting`: while sessions wait for a node. Polls of a far node then overlap. */
const pollMs = { usual: 250, waiting: 40, lease: 500 };
/** A route without sessions is kept for this time, for applications that connect for each request. */
const unusedMs = 30_000;

export class Routes implements AsyncDisposable {
  readonly #options: RoutesOptions;
  readonly #connections = new ControlConnections([], { application });
  readonly #routes = new Set<OpenRoute>();
  readonly #waiting = new Map<RouteUser, Pick<PromiseWithResolvers<OpenRoute>, 'resolve' | 'reject'>>();
  readonly #states = new Map<string, Polled<NodeState>>();
  readonly #lease: Polled<Lease | null>;
  readonly #request: Polled<void>;
  readonly #closing = new PendingWork();
  #timer: Timer | undefined;
  #polledAtMs = -Infinity;
  /** For the waits of the next route to the writer. */
  #ahead: ControlConnections | undefined;

  constructor(options: RoutesOptions) {
    this.#options = options;
    this.#lease = this.#polled(() => options.leases.get(writerLease));
    this.#request = this.#polled(() => requestWriter(options.nodes.all));
  }

  get waiting(): number {
    return this.#waiting.size;
  }

  /** The sentences that say why commits wait. */
  get problems(): string[] {
    return problemsOf([...this.#routes].flatMap(({ waits, shardWaits }) => [waits, shardWaits]));
  }

  /** Waits for a route. The user must dispose of the result when its session has ended. */
  async take(user: RouteUser, signal: AbortSignal): Promise<Route & Disposable> {
    signal.throwIfAborted();
    const { promise, resolve, reject } = Promise.withResolvers<OpenRoute>();
    using _listener = addAbortListener(
      signal,
      () => void (this.#waiting.delete(user) && reject(signal.reason)),
    );
    this.#waiting.set(user, { resolve, reject });
    this.#review();
    if (this.#waiting.has(user) || this.#timer === undefined) this.pollSoon();
    const route = await promise;
    const leave = (): void => {
      route.users.delete(user);
      route.usedAtMs = monotonicMs();
      if (route.end?.isOrderly === true && route.users.size === 0) void route.confirm();
    };
    return { ...route, [Symbol.dispose]: leave };
  }

  /** Says why a session has not got a route. */
  whyNone(kind: RouteKind): string {
    if (kind === 'nearest') return 'No node answers.';
    const lease = this.#lease.value;
    if (lease === undefined) return `The writer is unknown: ${this.#lease.problem}.`;
    if (lease === null)
      return 'No node is the writer. That needs a majority of the nodes, with their replicators.';
    const state = this.#stateOf(lease.holder);
    return state.value === undefined
      ? `The writer ${lease.holder} cannot be reached: ${state.problem}.`
      : `The writer ${lease.holder} is not open yet.`;
  }

  pollSoon(): void {
    this.#pollIn(Math.max(0, this.#polledAtMs + pollMs.waiting - monotonicMs()));
  }

  /** All users must have left. */
  async [Symbol.asyncDispose](): Promise<void> {
    clearTimer(this.#timer);
    this.#closeAhead();
    for (const route of this.#routes) this.#close(route);
    await Promise.all([this.#closing.ended(), this.#connections[Symbol.asyncDispose]()]);
  }

  #pollIn(ms: number): void {
    clearTimer(this.#timer);
    this.#timer = setTimer(() => this.#poll(), ms);
  }

  #poll(): void {
    this.#polledAtMs = monotonicMs();
    this.#timer = undefined;
    this.#review();
    const routes = [...this.#routes];
    const wanted = new Set(this.#waiting.keys().map(({ kind }) => kind));
    if (wanted.has('writer')) this.#connectAhead();
    else this.#closeAhead();
    if (routes.length === 0 && wanted.size === 0)
      return this.#closing.add(this.#connections[Symbol.asyncDispose]());
    const hasWriter = routes.some(({ kind }) => kind === 'writer');
    if (hasWriter || wanted.has('writer'))
      this.#lease.poll({ everyMs: wanted.has('writer') ? 0 : pollMs.lease });
    if (wanted.has('writer') && this.#lease.value === null) this.#request.poll({ everyMs: 5000 });
    for (const { name, isUp } of this.#options.nodes.all) {
      const isNeeded = (wanted.size > 0 && isUp) || routes.some(({ node }) => node.name === name);
      // A rare poll keeps a connection ready for the next writer.
      if (isNeeded || (hasWriter && isUp))
        this.#stateOf(name).poll({ everyMs: isNeeded ? 0 : unusedMs, atOnce: 8 });
    }
    this.#pollIn(wanted.size > 0 ? pollMs.waiting : pollMs.usual);
  }

  /** Connects while sessions wait for a writer. Otherwise their first commits would wait for these connections. */
  #connectAhead(): void {
    this.#ahead ??= new ControlConnections([], { application });
    // A wait connects again after a failure, and reports it.
    for (const { address, isUp } of this.#options.nodes.all)
      if (isUp) this.#ahead.on(address).catch(() => undefined);
  }

  #takeAhead(): ControlConnections | undefined {
    const connections = this.#ahead;
    this.#ahead = undefined;
    return connections;
  }

  #closeAhead(): void {
    const connections = this.#takeAhead();
    if (connections !== undefined) this.#closing.add(connections[Symbol.asyncDispose]());
  }

  /** Like the leases of replicators, an answer lasts at least three seconds, because machines can be busy. */
  #polled<T>(read: () => Promise<T>): Polled<T> {
    const validMs = Math.max(3000, this.#options.settings.failureTimeoutMs);
    return new Polled({ read, validMs, onValue: () => this.#review() });
  }

  #stateOf(name: string): Polled<NodeState> {
    const { nodes, settings } = this.#options;
    const read = async (): Promise<NodeState> => {
      const client = await this.#connections.on(nodes.byName(name)!.address);
      const hasSessions = this.#routes
        .values()
        .some(({ kind, node, users }) => kind === 'writer' && node.name === name && users.size > 0);
      const values = [settings.cluster, name, hasSessions ? portSessionsApplication : application];
      const statement = { name: 'port', text: stateSql, values };
      const [state] = (await runPrepared<NodeState>(client, statement)).rows;
      if (state !== undefined) return state;
      await this.#connections.close(name);
      throw new Error('another database is at its address');
    };
    if (!this.#states.has(name)) this.#states.set(name, this.#polled(read));
    return this.#states.get(name)!;
  }

  #review(): void {
    for (const route of this.#routes) {
      const end = this.#endOf(route);
      if (end !== undefined) endRoute(route, end);
      if (route.users.size === 0 && (route.end !== undefined || monotonicMs() > route.usedAtMs + unusedMs))
        this.#close(route);
    }
    for (const [user, { resolve, reject }] of this.#waiting) {
      const route = this.#find(user.kind);
      const refusal = route === undefined && user.kind === 'writer' ? this.#refusal() : undefined;
      if (route === undefined && refusal === undefined) continue;
      this.#waiting.delete(user);
      route?.users.add(user);
      if (route === undefined) reject(refusal);
      else resolve(route);
    }
  }

  /** A writer that waits for the last one may wait for hours. So sessions do not wait with it. */
  #refusal(): SessionError | undefined {
    const lease = this.#lease.value;
    const state = lease == null ? undefined : this.#stateOf(lease.holder);
    const waiting = state?.isRecent === true ? state.value?.waiting : null;
    if (waiting == null || waiting.epoch !== lease!.epoch) return undefined;
    return new SessionError({
      condition: 'cannot_connect_now',
      message: `there is no writer until node ${waiting.awaited} is back`,
      detail: `The cluster is set to wait for a failed writer, and ${waiting.problem}.`,
      hint: 'pgquorum status names the ways on.',
    });
  }

  #endOf({ kind, node: { name }, epoch, generation, started }: OpenRoute): RouteEnd | undefined {
    const abrupt = (why: string): RouteEnd => ({ why, isOrderly: false });
    const node = this.#options.nodes.byName(name);
    const state = this.#stateOf(name).value;
    if (node === undefined) return abrupt(`node ${name} was removed`);
    if (state === undefined) return abrupt(`node ${name} does not answer`);
    if (state.started !== started) return abrupt(`node ${name} has restarted`);
    if (kind === 'nearest')
      return node.isAside ? { why: `node ${name} is being removed`, isOrderly: true } : undefined;
    const lease = this.#lease.value;
    if (lease === undefined) return abrupt(`no majority confirms that node ${name} is the writer`);
    if (lease === null || lease.generation?.epoch !== generation)
      return abrupt(`node ${name} is no longer the writer`);
    // A crash of one backend keeps the start of the server, but resets the sequence.
    if (state.open === null) return abrupt(`node ${name} has crashed`);
    if (lease.epoch === epoch && state.open === epoch) return undefined;
    return { why: `the writer moves away from node ${name}`, isOrderly: true };
  }

  #find(kind: RouteKind): OpenRoute | undefined {
    const { nodes } = this.#options;
    const lease = kind === 'writer' ? this.#lease.value : null;
    const node =
      kind === 'writer'
        ? nodes.byName(lease?.holder ?? '')
        : nodes.anyOrder().find(({ isUp, isAside }) => isUp && !isAside);
    if (node === undefined) return undefined;
    const open = this.#routes
      .values()
      .find((route) => route.kind === kind && route.node.name === node.name && !route.end);
    if (open !== undefined) return open;
    const state = this.#stateOf(node.name);
    if (!state.isFresh || (lease && !(this.#lease.isFresh && state.value!.open === lease.epoch)))
      return undefined;
    // A restored node has a new number.
    const { number, started } = state.value!;
    const numbered = { name: node.name, address: node.address, number, spare: null };
    const server = { node: numbered, started, generation: lease?.generation?.epoch };
    const connections = kind === 'writer' ? this.#takeAhead() : undefined;
    const waiting = { ...server, nodes: () => nodes.all, application };
    const route: OpenRoute = {
      ...server,
      kind,
      epoch: lease?.epoch ?? 0,
      waits: new ReplicaWaits({ ...waiting, connections, ignoresShards: true }),
      shardWaits: new ReplicaWaits(waiting),
      confirm: () => state.ask(),
      fail: (why) => endRoute(route, { why, isOrderly: false }),
      users: new Set(),
      usedAtMs: monotonicMs(),
    };
    if (kind === 'writer') route.waits.prepare();
    this.#routes.add(route);
    return route;
  }

  #close(route: OpenRoute): void {
    this.#routes.delete(route);
    for (const waits of [route.waits, route.shardWaits]) this.#closing.add(waits[Symbol.asyncDispose]());
  }
}

/** Waits without a caller are left out, because their problems may be long over. */
export const problemsOf = (waits: readonly ReplicaWaits[]): string[] => [
  ...new Set(waits.flatMap(({ isWaiting, problems }) => (isWaiting ? problems : []))),
];

/** An abrupt end may follow an orderly one. */
function endRoute(route: OpenRoute, end: RouteEnd): void {
  if (route.end !== undefined && (end.isOrderly || !route.end.isOrderly)) return;
  route.end = end;
  for (const user of route.users) user.onEnd(end);
}

interface PolledOptions<T> {
  readonly read: () => Promise<T>;
  readonly validMs: number;
  readonly onValue: () => void;
}

/** The last answer to a question that is asked again and again. Its age counts from the time of the question. */
class Polled<T> {
  /** Why there is no value. */
  problem = 'no answer has come';
  readonly #options: PolledOptions<T>;
  #last: { readonly value: T; readonly askedAtMs: number } | undefined;
  #askedAtMs = -Infinity;
  #unanswered = 0;

  constructor(options: PolledOptions<T>) {
    this.#options = options;
  }

  /** Undefined if the last answer is too old. */
  get value(): T | undefined {
    return this.#ageMs < this.#options.validMs ? this.#last?.value : undefined;
  }

  /** Whether the value will last until further polls have renewed it. */
  get isFresh(): boolean {
    return this.#ageMs < this.#options.validMs / 2;
  }

  get isRecent(): boolean {
    return this.#ageMs < 1000;
  }

  get #ageMs(): number {
    return monotonicMs() - (this.#last?.askedAtMs ?? -Infinity);
  }

  poll({ everyMs, atOnce = 1 }: { readonly everyMs: number; readonly atOnce?: number }): void {
    if (this.#unanswered < atOnce && monotonicMs() >= this.#askedAtMs + everyMs) void this.ask();
  }

  async ask(): Promise<void> {
    const askedAtMs = (this.#askedAtMs = monotonicMs());
    this.#unanswered += 1;
    try {
      this.#last = { value: await this.#options.read(), askedAtMs };
      this.problem = 'no answer has come';
      this.#options.onValue();
    } catch (cause) {
      this.problem = connectionProblem(cause);
    } finally {
      this.#unanswered -= 1;
    }
  }
}
