/**
 * Lets requests for the same node share transactions.
 *
 * If no group runs, a request goes at the end of this turn of the event loop, with all others that came in the same
 * turn. Those that have to wait go together when the group has ended, or in another session if it takes long.
 *
 * - Requests with a common key go one after the other, in the order in which they came, and never together.
 * - If a group fails, its two halves run again, and so on. In the end, whoever is the reason fails alone.
 * - Groups are short: they must give up soon if they wait for a lock. Then each of their requests runs again by itself,
 *   in sessions for such requests, for as long as it has time. So a locked row holds up only its own requests.
 * - A caller who leaves does not disturb the group.
 */
import type { PgquorumError } from '../../platform/errors/error.ts';
import { timeOver, type Deadline } from '../../postgres/deadline.ts';
import { isOver, remainingMs } from '../../postgres/session.pg.ts';

export interface Grouped {
  /** All different. */
  readonly keys: readonly string[];
  readonly bytes: number;
  readonly deadline: Deadline;
  /** Called when the caller leaves while a group is running: the group may still be committed. */
  readonly inDoubt: () => void;
}

export interface GroupQueueOptions<W extends Grouped, R> {
  /** How many groups may run at once. */
  readonly groupsMax: number;
  /** A group begins beside others only when all of them have been running for so long. */
  readonly apartMs: number;
  /** How many requests may run at once that are too large for a group, or that had to wait for a lock. */
  readonly aloneMax: number;
  readonly mayShare: (one: W, other: W) => boolean;
  /** Runs them in one transaction. All of them get its result. If it rejects, nothing was committed, or all of it. */
  readonly runGroup: (group: readonly W[]) => Promise<R>;
  readonly runAlone: (one: W) => Promise<R>;
  /**
   * What a failure means. `all`: it does not depend on who is in the group. `again`: the group took too long, or met
   * other transactions; its requests should run again without the limits of a group. `own`: one of them is the reason.
   */
  readonly judge: (cause: unknown) => 'all' | 'again' | 'own';
  /** The error for a request that finds no free session for two seconds. */
  readonly allBusy: () => PgquorumError;
}

/** The latest deadline of a group. Callers who leave do not end the transaction of the others. */
export function lastDeadline([first, ...others]: readonly Grouped[]): Deadline {
  if (others.length === 0) return first!.deadline;
  const { atMs, timeoutMs } = others.reduce(
    (last, { deadline }) => (deadline.atMs > last.atMs ? deadline : last),
    first!.deadline,
  );
  return { atMs, timeoutMs };
}

interface Entry<W, R> {
  readonly work: W;
  readonly done: (result: R) => void;
  readonly failed: (cause: unknown) => void;
  /** For how many of its keys earlier requests are not done yet. */
  blockedBy: number;
  /** `shared`: in a group with others, whose transaction does not end with this request's deadline. */
  state: 'waiting' | 'shared' | 'single' | 'left';
  stopWatch: (() => void) | null;
}

/** Limits of a group. */
const groupMax = { keys: 1000, bytes: 8 * 1024 * 1024 };
/** Requests beyond these limits run alone. Sharing would gain them little, and delay the others. */
const sharedMax = { keys: 100, bytes: 1024 * 1024 };

/** As long as a request without this queue would wait for a connection. */
const sessionWaitMs = 2000;

export class GroupQueue<W extends Grouped, R> {
  readonly #options: GroupQueueOptions<W, R>;
  /** For each key, its requests in order. The first one may run. */
  readonly #chains = new Map<string, Entry<W, R>[]>();
  /** Requests that may run, in the order in which they became so. */
  #ready: Entry<W, R>[] = [];
  #alone: Entry<W, R>[] = [];
  /** Halves of groups that failed. */
  readonly #halves: Entry<W, R>[][] = [];
  /** The groups that run, in the order in which they began. */
  readonly #groups: { readonly beganMs: number }[] = [];
  #singles = 0;
  #isStarting = false;
  #apartTimer: NodeJS.Timeout | undefined;

  constructor(options: GroupQueueOptions<W, R>) {
    this.#options = options;
  }

  get isIdle(): boolean {
    return this.#chains.size === 0;
  }

  run(work: W): Promise<R> {
    return new Promise((done, failed) => {
      const entry: Entry<W, R> = { work, done, failed, blockedBy: 0, state: 'waiting', stopWatch: null };
      for (const key of work.keys) {
        const chain = this.#chains.get(key);
        if (chain === undefined) this.#chains.set(key, [entry]);
        else {
          chain.push(entry);
          entry.blockedBy += 1;
        }
      }
      if (entry.blockedBy === 0) this.#admit(entry);
      this.#watch(entry);
      this.#start();
    });
  }

  #admit(entry: Entry<W, R>): void {
    const { keys, bytes } = entry.work;
    const isLarge = keys.length > sharedMax.keys || bytes > sharedMax.bytes;
    (isLarge ? this.#alone : this.#ready).push(entry);
  }

  /**
   * From now on the request ends with its deadline, or when its caller leaves. It also ends if no session becomes free
   * soon. It may wait longer for earlier requests with its keys.
   */
  #watch(entry: Entry<W, R>): void {
    const { deadline, inDoubt } = entry.work;
    entry.stopWatch?.();
    if (isOver(deadline)) return this.#leave(entry, timeOver(deadline));
    const leave = (): void => {
      if (entry.state === 'single') return; // its session ends by itself
      if (entry.state === 'shared') inDoubt();
      this.#leaveNow(entry, timeOver(deadline));
    };
    const timer = setTimeout(leave, remainingMs(deadline));
    const giveUp = (): void => {
      if (entry.state === 'waiting' && entry.blockedBy === 0) this.#leaveNow(entry, this.#options.allBusy());
    };
    const patience = setTimeout(giveUp, sessionWaitMs);
    deadline.signal?.addEventListener('abort', leave, { once: true });
    entry.stopWatch = () => {
      clearTimeout(timer);
      clearTimeout(patience);
      deadline.signal?.removeEventListener('abort', leave);
    };
  }

  #leave(entry: Entry<W, R>, reason: PgquorumError): void {
    entry.stopWatch?.();
    entry.state = 'left';
    entry.failed(reason);
  }

  /** Leaves outside of the loops over the lists. What waits is forgotten at once, because it may be large. */
  #leaveNow(entry: Entry<W, R>, reason: PgquorumError): void {
    this.#leave(entry, reason);
    for (const list of [this.#ready, this.#alone]) {
      const at = list.indexOf(entry);
      if (at === -1) continue;
      list.splice(at, 1);
      this.#release(entry);
      this.#start();
    }
  }

  /** Starts what may run, after the process has read all requests that have arrived. */
  #start(): void {
    if (this.#isStarting) return;
    this.#isStarting = true;
    setImmediate(() => {
      this.#isStarting = false;
      this.#startGroups();
      this.#startAlone();
    });
  }

  #startGroups(): void {
    const { groupsMax, apartMs } = this.#options;
    clearTimeout(this.#apartTimer);
    while (this.#groups.length < groupsMax && this.#halves.length + this.#ready.length > 0) {
      const waitMs = (this.#groups.at(-1)?.beganMs ?? -Infinity) + apartMs - performance.now();
      if (waitMs > 0) {
        this.#apartTimer = setTimeout(() => this.#start(), waitMs);
        return;
      }
      const group = this.#halves.shift()?.filter((entry) => !this.#isLeft(entry)) ?? this.#nextGroup();
      if (group.length > 0) void this.#runGroup(group);
    }
  }

  #startAlone(): void {
    while (this.#singles < this.#options.aloneMax) {
      const entry = this.#alone.shift();
      if (entry === undefined) break;
      if (!this.#isLeft(entry)) void this.#runAlone(entry);
    }
  }

  /** Whether nobody waits for the request any more. Then it is over, and the next ones with its keys may run. */
  #isLeft(entry: Entry<W, R>): boolean {
    if (entry.state !== 'left' && !isOver(entry.work.deadline)) return false;
    if (entry.state !== 'left') this.#leave(entry, timeOver(entry.work.deadline));
    this.#release(entry);
    this.#start();
    return true;
  }

  /** Returns the first request that is ready, and those that can go with it. */
  #nextGroup(): Entry<W, R>[] {
    const group: Entry<W, R>[] = [];
    const rest: Entry<W, R>[] = [];
    let keys = 0;
    let bytes = 0;
    // The list may grow meanwhile: see #isLeft.
    for (let at = 0; at < this.#ready.length; at += 1) {
      const entry = this.#ready[at]!;
      if (this.#isLeft(entry)) continue;
      const { work } = entry;
      const fits =
        group.length === 0 ||
        (keys + work.keys.length <= groupMax.keys &&
          bytes + work.bytes <= groupMax.bytes &&
          this.#options.mayShare(group[0]!.work, work));
      if (!fits) {
        rest.push(entry);
        continue;
      }
      group.push(entry);
      keys += work.keys.length;
      bytes += work.bytes;
    }
    this.#ready = rest;
    return group;
  }

  async #runGroup(group: readonly Entry<W, R>[]): Promise<void> {
    const { runGroup, judge } = this.#options;
    for (const entry of group) entry.state = group.length === 1 ? 'single' : 'shared';
    const running = { beganMs: performance.now() };
    this.#groups.push(running);
    try {
      const result = await runGroup(group.map(({ work }) => work));
      for (const entry of group) this.#end(entry, () => entry.done(result));
    } catch (cause) {
      const meaning = judge(cause);
      if (meaning === 'all' || (meaning === 'own' && group.length === 1))
        for (const entry of group) this.#end(entry, () => entry.failed(cause));
      else this.#again(group, meaning);
    } finally {
      this.#groups.splice(this.#groups.indexOf(running), 1);
      this.#start();
    }
  }

  #again(group: readonly Entry<W, R>[], meaning: 'again' | 'own'): void {
    for (const entry of group) {
      if (entry.state === 'left') continue;
      entry.state = 'waiting';
      this.#watch(entry);
    }
    const middle = Math.ceil(group.length / 2);
    if (meaning === 'again') this.#alone.push(...group);
    else this.#halves.push(group.slice(0, middle), group.slice(middle));
  }

  async #runAlone(entry: Entry<W, R>): Promise<void> {
    entry.state = 'single';
    this.#singles += 1;
    try {
      const result = await this.#options.runAlone(entry.work);
      this.#end(entry, () => entry.done(result));
    } catch (cause) {
      this.#end(entry, () => entry.failed(cause));
    } finally {
      this.#singles -= 1;
      this.#start();
    }
  }

  #end(entry: Entry<W, R>, tell: () => void): void {
    entry.stopWatch?.();
    this.#release(entry);
    if (entry.state !== 'left') tell();
  }

  /** Lets the next requests with the same keys run. */
  #release({ work }: Entry<W, R>): void {
    for (const key of work.keys) {
      const chain = this.#chains.get(key)!;
      chain.shift();
      const next = chain[0];
      if (next === undefined) this.#chains.delete(key);
      else {
        next.blockedBy -= 1;
        if (next.blockedBy > 0) continue;
        if (next.state === 'waiting') this.#watch(next);
        this.#admit(next);
      }
    }
  }
}
