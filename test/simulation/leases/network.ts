/** An in-memory implementation of leases/port.ts. A connection behaves like a TCP connection to Postgres. */
import type { LeaseLink, LeaseNetwork, LeaseQuery, Report } from '#core/leases/port.ts';
import type { LeaseCommand, SessionState } from '#core/topology/lease-state.ts';
import { isPgquorumError, PgquorumError } from '#core/platform/errors/error.ts';
import type { Backend, Database } from './database.ts';
import type { Prng } from '../prng.ts';
import type { Process, Time } from './time.ts';
import type { World } from './world.ts';

const connectWithinMs = 2000;
export const answerWithinMs = 5000;

const unreachable = new PgquorumError('node_unreachable', 'the connection is lost');
const lockTaken = new PgquorumError('lock_lost', 'an earlier connection still has the lock of the session');
const expected = [
  'replicas_unavailable',
  'lease_ttl_too_short',
  'lease_holder_unknown',
  'lease_lost',
  'fenced',
];

/** Returns undefined after the errors that a caller must expect while there are faults. */
export const unlessUnavailable = <T>(work: Promise<T>): Promise<T | undefined> =>
  work.catch((cause: unknown) => {
    if (isPgquorumError(cause) && expected.includes(cause.code)) return undefined;
    throw cause;
  });

interface Route {
  readonly usualMs: number;
  cutUntilMs: number;
  slow: { readonly untilMs: number; readonly byMs: number };
}

/** The network routes between processes and nodes. Each direction is a separate route. */
export class Routes {
  readonly #time: Time;
  readonly #random: Prng;
  readonly #routes = new Map<string, Route>();

  constructor(time: Time, random: Prng) {
    this.#time = time;
    this.#random = random;
  }

  of(from: string, to: string): Route {
    const name = `${from}>${to}`;
    if (!this.#routes.has(name))
      this.#routes.set(name, {
        usualMs: this.#random.between(1, 12),
        cutUntilMs: 0,
        slow: { untilMs: 0, byMs: 0 },
      });
    return this.#routes.get(name)!;
  }

  /** The arrival time of a message that is sent now. If the route is cut, TCP retransmits until the route is back. */
  arrivalMs({ usualMs, cutUntilMs, slow }: Route): number {
    const { nowMs } = this.#time;
    return (
      Math.max(nowMs, cutUntilMs) + usualMs + this.#random.below(6) + (nowMs < slow.untilMs ? slow.byMs : 0)
    );
  }

  send(from: string, to: string, arrive: () => void): void {
    this.#time.at(this.arrivalMs(this.of(from, to)), arrive);
  }

  /** Returns a function that sends messages on this route. They arrive in the order in which they were sent. */
  stream(from: string, to: string): (arrive: () => void) => void {
    const route = this.of(from, to);
    let lastMs = 0;
    return (arrive) => void this.#time.at((lastMs = Math.max(lastMs, this.arrivalMs(route))), arrive);
  }
}

export class Connection implements LeaseLink, Backend {
  readonly process: Process;
  readonly database: Database;
  holds: string | null = null;
  readonly shares: string[] = [];
  readonly #world: World;
  readonly #toServer: (arrive: () => void) => void;
  readonly #toClient: (arrive: () => void) => void;
  readonly #pending = new Set<(cause: Error) => void>();
  #onLost: (() => void) | undefined;
  #isClosed = false;
  #idleMs = Infinity;
  #cancelIdle: (() => void) | undefined;
  /** Whether the server's machine answers with a TCP reset after the backend has ended. */
  #resets = true;

  constructor(world: World, process: Process, database: Database) {
    this.#world = world;
    this.process = process;
    this.database = database;
    this.#toServer = world.routes.stream(process.name, database.name);
    this.#toClient = world.routes.stream(database.name, process.name);
    world.connections.add(this);
  }

  async open(onLost: () => void): Promise<this> {
    this.#toServer(() => this.database.isUp && this.database.backends.add(this));
    await this.#call(() => undefined, connectWithinMs);
    this.#onLost = onLost;
    return this;
  }

  async hold(session: string, ttlMs: number): Promise<void> {
    const isHeld = await this.#call(() => {
      this.#idleMs = ttlMs;
      return this.database.hold(this, session);
    });
    if (!isHeld) throw lockTaken;
  }

  read(question: LeaseQuery, topologyIndex: number): Promise<Report> {
    return this.#call(() => this.database.report(question, topologyIndex));
  }

  propose(command: LeaseCommand): Promise<void> {
    return this.#call(() => {
      const { time, random } = this.#world;
      const takenInMs = random.between(1, random.chance(3) ? 2000 : 5);
      time.after(takenInMs, () => this.database.member?.propose(command));
    });
  }

  seize(own: string): Promise<SessionState[]> {
    return this.#call(() => this.database.seize(this, own));
  }

  letGo(sessions: readonly string[]): Promise<void> {
    return this.#call(() => {
      for (const id of sessions) this.shares.splice(this.shares.indexOf(id), 1);
    });
  }

  close(): Promise<void> {
    this.endClient({ isReported: true });
    return Promise.resolve();
  }

  /**
   * Closes the client side of the connection. Without `isReported`, the server does not notice, and keeps the locks
   * until its idle timeout.
   */
  endClient({ isReported }: { readonly isReported: boolean }): void {
    if (this.#isClosed) return;
    this.#isClosed = true;
    this.#world.connections.delete(this);
    if (isReported) this.#toServer(() => this.#endServer(false));
    this.process.run(() => {
      for (const reject of this.#pending) reject(unreachable);
      this.#onLost?.();
    });
  }

  /** Closes the server side of the connection, because of a fault. */
  end({ isReported }: { readonly isReported: boolean }): void {
    if (this.holds !== null) this.#world.laws.lockTakenAway(this.holds);
    this.#resets = isReported || this.#world.random.chance(50);
    this.#endServer(isReported);
  }

  #endServer(isReported: boolean): void {
    this.#cancelIdle?.();
    this.holds = null;
    this.database.backends.delete(this);
    if (isReported) this.#toClient(() => this.process.run(() => this.endClient({ isReported: false })));
  }

  #call<T>(work: () => T, withinMs = answerWithinMs): Promise<T> {
    if (this.#isClosed) return Promise.reject(unreachable);
    const { promise, resolve, reject } = Promise.withResolvers<T>();
    const cancel = this.process.timers.after(withinMs, () => this.endClient({ isReported: true }));
    this.#pending.add(reject);
    this.#toServer(() => {
      if (!this.database.backends.has(this)) return this.#endServer(this.#resets);
      const answer = work();
      this.#cancelIdle?.();
      if (this.#idleMs < Infinity)
        this.#cancelIdle = this.#world.time.after(this.#idleMs, () => this.#endServer(true));
      this.#toClient(() =>
        this.process.run(() => {
          cancel();
          this.#pending.delete(reject);
          resolve(answer);
        }),
      );
    });
    return promise;
  }
}

/** Like PostgresLeaseNetwork, this network remembers the nodes of the newest topology that it has seen. */
export function memoryNetwork(world: World, process: Process): LeaseNetwork {
  let known = { index: 0, names: world.nodes.map(({ name }) => name) };
  const network: LeaseNetwork = {
    get seeds() {
      return known.names;
    },
    timers: process.timers,
    timeoutMs: (workMs) => workMs,
    newSession: () => world.laws.newSession(process),
    open: (name, onLost) => new Connection(world, process, world.named(name)).open(onLost),
  };
  return withLinks(network, (link) => ({
    read: async (question, topologyIndex) => {
      const report = await link.read(question, topologyIndex);
      const { topology } = report;
      if (topology !== null && topology.index > known.index)
        known = { index: topology.index, names: topology.nodes.map(({ name }) => name) };
      return report;
    },
  }));
}

/** The same network, with some methods of its links replaced. */
export const withLinks = (
  network: LeaseNetwork,
  replace: (link: LeaseLink, name: string) => Partial<LeaseLink>,
): LeaseNetwork => ({
  get seeds() {
    return network.seeds;
  },
  timers: network.timers,
  timeoutMs: (workMs) => network.timeoutMs(workMs),
  newSession: () => network.newSession(),
  open: async (name, onLost) => {
    const link = await network.open(name, onLost);
    return {
      hold: (session, ttlMs) => link.hold(session, ttlMs),
      read: (question, topologyIndex) => link.read(question, topologyIndex),
      propose: (command) => link.propose(command),
      seize: (own) => link.seize(own),
      letGo: (sessions) => link.letGo(sessions),
      close: () => link.close(),
      ...replace(link, name),
    };
  },
});
