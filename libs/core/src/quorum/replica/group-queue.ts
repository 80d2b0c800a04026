/**
 * Lets requests for the same node share transactions.
 *
 * A group is a set of requests that share one transaction. If no group runs, one starts at the end of this turn of the
 * event loop, with all requests of that turn. Later requests form the next group. It starts when the running group has
 * ended, or in another session if that group takes long.
 *
 * - Requests with a common key go one after the other, in the order in which they came, and never together.
 * - If a group fails, its two halves run again, and so on. In the end, only the request at fault fails.
 * - No transaction waits long for a lock. If a group gives up, each of its requests runs again alone. Requests that
 *   time out on the lock again are retried in a few separate sessions, until their deadlines. So a locked row holds up
 *   only its own requests, and requests for a locked table do not occupy the sessions that other collections need.
 * - A caller that stops waiting does not affect the other requests of its group.
 */
import type { ErrorCode } from '../../platform/errors/codes.ts';
import { isPgquorumError, type PgquorumError } from '../../platform/errors/error.ts';
import { Shares } from '../../platform/requests/shares.ts';
import { afterThisTurn, clearTimer, monotonicMs, setTimer, type Timer } from '../../platform/runtime.ts';
import { isKind, isNodeFailure } from '../../postgres/classify.ts';
import { timeOver, isOver, remainingMs, type Deadline } from '../../postgres/deadline.ts';
import { sqlStateOf, isCondition } from '../../postgres/sqlstate.ts';

export interface Grouped {
  /** The keys of the request, without duplicates. */
  readonly keys: readonly string[];
  readonly bytes: number;
  readonly deadline: Deadline;
  /** Called when the caller stops waiting while its group is running. The request may still be committed. */
  readonly inDoubt: () => void;
}

/**
 * The reason why a group has failed:
 * - `all`: any other group would have failed too.
 * - `own`: one of its requests has caused the error.
 * - `locked`: it did not get a lock in time.
 * - `again`: it took too long, or had a conflict with another transaction.
 */
export type Failure = 'all' | 'own' | 'locked' | 'again';

export interface GroupQueueOptions<W extends Grouped, R> {
  /** How many groups may run at once. */
  readonly groupsMax: number;
  /**
   * A second group starts only if the first has run for this long, and each further one waits longer. A transaction
   * costs as much as several rows, so more sessions mostly mean smaller groups. More sessions help only if groups take
   * long: the node is far away, its disk is slow, or each row costs much. Default: 10.
   */
  readonly apartMs?: number;
  /** The limit for requests that run alone, because they are too large for a group or their group has failed. */
  readonly aloneMax: number;
  readonly mayShare: (one: W, other: W) => boolean;
  /** Runs the requests in one transaction, whose result they all get. If it rejects, all or none were committed. */
  readonly runGroup: (group: readonly W[], lockTimeoutMs: number) => Promise<R>;
  readonly runAlone: (one: W, lockTimeoutMs: number) => Promise<R>;
  readonly classify: (cause: unknown) => Failure;
  /** A request waits in this queue as long as it would wait for a connection to the node, and gets the same error. */
  readonly node: { readonly connectionWaitMs: number; allBusy(): PgquorumError };
}

/** The latest deadline in a group. A caller that stops waiting must not end the transaction of the others. */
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
  /** The number of its keys for which an earlier request is still unfinished. */
  blockedBy: number;
  /** `shared`: in a group with others, whose transaction does not end with this request's deadline. */
  state: 'waiting' | 'shared' | 'single' | 'left';
  stopWatch: (() => void) | null;
}

/** Limits of a group. */
const groupMax = { keys: 1000, bytes: 8 * 1024 * 1024 };
/** Requests beyond these limits run alone. They would gain little from a group, and would delay its other requests. */
const sharedMax = { keys: 100, bytes: 1024 * 1024 };

/** `long` is for requests that have already timed out on a lock, and for large ones, which are expensive to repeat. */
const lockTimeoutMs = { short: 100, long: 500 };

const isLarge = ({ keys, bytes }: Grouped): boolean =>
  keys.length > sharedMax.keys || bytes > sharedMax.bytes;

/** A queue of requests that run alone. */
interface SoloQueue<W, R> {
  readonly waiting: Entry<W, R>[];
  readonly runningMax: number;
  /**
   * The running requests of each caller. They only decide whose request goes next: `Node.run` is what limits each
   * caller to its share of the connections.
   */
  readonly running: Shares;
}

export class GroupQueue<W extends Grouped, R> {
  readonly #options: GroupQueueOptions<W, R>;
  /** For each key, its requests in order. The first one may run. */
  readonly #chains = new Map<string, Entry<W, R>[]>();
  /** Requests that may run, in the order in which they became ready. */
  #ready: Entry<W, R>[] = [];
  readonly #alone: SoloQueue<W, R>;
  /** Requests that have run into a lock timeout. */
  readonly #locked: SoloQueue<W, R>;
  /** Halves of groups that failed. */
  readonly #halves: Entry<W, R>[][] = [];
  /** The groups that run, in the order in which they began. */
  readonly #groups: { readonly beganMs: number }[] = [];
  #isStarting = false;
  #apartTimer: Timer | undefined;

  constructor(options: GroupQueueOptions<W, R>) {
    this.#options = options;
    this.#alone = { waiting: [], running: new Shares(1), runningMax: options.aloneMax };
    this.#locked = { waiting: [], running: new Shares(1), runningMax: Math.ceil(options.aloneMax / 2) };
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
    (isLarge(entry.work) ? this.#alone.waiting : this.#ready).push(entry);
  }

  /**
   * Starts the timers of a request. The request fails at its deadline, when its caller stops waiting, or if no session
   * becomes free soon. The last limit does not apply while it waits for a lock, or for earlier requests with the same
   * keys.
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
    const timer = setTimer(leave, remainingMs(deadline));
    const giveUp = (): void => {
      if (entry.state === 'waiting' && entry.blockedBy === 0 && !this.#locked.waiting.includes(entry))
        this.#leaveNow(entry, this.#options.node.allBusy());
    };
    const sessionTimer = setTimer(giveUp, this.#options.node.connectionWaitMs);
    deadline.signal?.addEventListener('abort', leave, { once: true });
    entry.stopWatch = () => {
      clearTimer(timer);
      clearTimer(sessionTimer);
      deadline.signal?.removeEventListener('abort', leave);
    };
  }

  #leave(entry: Entry<W, R>, reason: PgquorumError): void {
    entry.stopWatch?.();
    entry.state = 'left';
    entry.failed(reason);
  }

  /**
   * Fails a request, and removes it from the lists at once because its data may be large. Must not be called while a
   * loop runs over the lists.
   */
  #leaveNow(entry: Entry<W, R>, reason: PgquorumError): void {
    this.#leave(entry, reason);
    for (const list of [this.#ready, this.#alone.waiting, this.#locked.waiting]) {
      const at = list.indexOf(entry);
      if (at === -1) continue;
      list.splice(at, 1);
      this.#release(entry);
      this.#start();
    }
  }

  /** Starts the ready requests, after the process has read all requests that have arrived. */
  #start(): void {
    if (this.#isStarting) return;
    this.#isStarting = true;
    afterThisTurn(() => {
      this.#isStarting = false;
      this.#startGroups();
      this.#startAlone(this.#alone);
      this.#startAlone(this.#locked);
    });
  }

  #startGroups(): void {
    const { groupsMax, apartMs = 10 } = this.#options;
    clearTimer(this.#apartTimer);
    while (this.#groups.length < groupsMax && this.#halves.length + this.#ready.length > 0) {
      const waitMs =
        (this.#groups.at(-1)?.beganMs ?? -Infinity) + apartMs * this.#groups.length ** 2 - monotonicMs();
      if (waitMs > 0) {
        this.#apartTimer = setTimer(() => this.#start(), waitMs);
        return;
      }
      const group = this.#halves.shift()?.filter((entry) => !this.#isLeft(entry)) ?? this.#nextGroup();
      if (group.length > 0) void this.#runGroup(group);
    }
  }

  #startAlone(queue: SoloQueue<W, R>): void {
    for (;;) {
      const entry = queue.running.next(queue.waiting, ({ work }) => work.deadline.caller, queue.runningMax);
      if (entry === undefined) break;
      queue.waiting.splice(queue.waiting.indexOf(entry), 1);
      if (!this.#isLeft(entry)) void this.#runAlone(entry, queue);
    }
  }

  /** Whether the caller has stopped waiting. If so, the request ends, and the next ones with its keys may run. */
  #isLeft(entry: Entry<W, R>): boolean {
    if (entry.state !== 'left' && !isOver(entry.work.deadline)) return false;
    if (entry.state !== 'left') this.#leave(entry, timeOver(entry.work.deadline));
    this.#release(entry);
    this.#start();
    return true;
  }

  /** Returns the first ready request, and those that can share its transaction. */
  #nextGroup(): Entry<W, R>[] {
    const group: Entry<W, R>[] = [];
    const rest: Entry<W, R>[] = [];
    let keys = 0;
    let bytes = 0;
    // The list may grow during this loop: #isLeft can make further requests ready.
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
    const { runGroup, classify } = this.#options;
    for (const entry of group) entry.state = group.length === 1 ? 'single' : 'shared';
    const running = { beganMs: monotonicMs() };
    this.#groups.push(running);
    try {
      const result = await runGroup(
        group.map(({ work }) => work),
        lockTimeoutMs.short,
      );
      for (const entry of group) this.#end(entry, () => entry.done(result));
    } catch (cause) {
      const meaning = classify(cause);
      if (meaning === 'all' || (meaning === 'own' && group.length === 1))
        for (const entry of group) this.#end(entry, () => entry.failed(cause));
      else if (meaning !== 'own') this.#alone.waiting.push(...this.#waitAgain(group));
      else {
        const middle = Math.ceil(group.length / 2);
        this.#halves.push(this.#waitAgain(group.slice(0, middle)), this.#waitAgain(group.slice(middle)));
      }
    } finally {
      this.#groups.splice(this.#groups.indexOf(running), 1);
      this.#start();
    }
  }

  #waitAgain(entries: readonly Entry<W, R>[]): Entry<W, R>[] {
    for (const entry of entries) {
      if (entry.state === 'left') continue;
      entry.state = 'waiting';
      this.#watch(entry);
    }
    return [...entries];
  }

  async #runAlone(entry: Entry<W, R>, queue: SoloQueue<W, R>): Promise<void> {
    const { runAlone, classify } = this.#options;
    const waitMs = queue === this.#locked || isLarge(entry.work) ? lockTimeoutMs.long : lockTimeoutMs.short;
    const beganMs = monotonicMs();
    entry.state = 'single';
    const leave = queue.running.take(entry.work.deadline.caller);
    try {
      const result = await runAlone(entry.work, waitMs);
      this.#end(entry, () => entry.done(result));
    } catch (cause) {
      // A lock error that comes before the lock timeout is due to `nowait` in a user's trigger, and is not retried.
      if (classify(cause) === 'locked' && monotonicMs() - beganMs >= waitMs)
        this.#locked.waiting.push(...this.#waitAgain([entry]));
      else this.#end(entry, () => entry.failed(cause));
    } finally {
      leave();
      this.#start();
    }
  }

  #end(entry: Entry<W, R>, respond: () => void): void {
    entry.stopWatch?.();
    this.#release(entry);
    if (entry.state !== 'left') respond();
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

/** Errors of the session, not of a write. */
const sessionCodes: readonly ErrorCode[] = ['node_unreachable', 'overloaded', 'timeout', 'table_busy'];

/** Disk, memory or a configured limit did not suffice. One of the requests may have needed too much. */
const outOfResources = ['disk_full', 'out_of_memory', 'configuration_limit_exceeded'] as const;

/** For a GroupQueue whose groups run on a node. */
export function classifyGroupFailure(cause: unknown): Failure {
  // Our own errors, except those of the session, are thrown before the commit, and concern the write of a single
  // request.
  if (isPgquorumError(cause) && !sessionCodes.includes(cause.code)) return 'own';
  const sqlstate = sqlStateOf(cause);
  if (sqlstate === null || (isNodeFailure(cause) && !isCondition(sqlstate, ...outOfResources))) return 'all';
  if (isCondition(sqlstate, 'lock_not_available')) return 'locked';
  return isKind(cause, 'deadlock') || isCondition(sqlstate, 'query_canceled') ? 'again' : 'own';
}
