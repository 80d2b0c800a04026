/**
 * Waits until some nodes have applied what others have committed, with any kind of log. All code that waits for change
 * logs uses this file: cutovers, moves, verification, purging, backups.
 *
 * Invariant: a drain waits for exactly those pairs of nodes that have an edge in the topology. An edge that is in the
 * topology, but not open yet, counts as behind. What a drain reports as applied is on disk.
 *
 * A drain never waits for changes that arrive after its barriers were reached. While several nodes write the same rows,
 * there may be no moment at which nothing is parked.
 */
import { backoffMs } from '../../platform/backoff.ts';
import { until } from '../../platform/loops.ts';
import { awaitAll } from '../../postgres/await-all.ts';

/** A position in the WAL of a node. Everything that was committed before the barrier was taken lies before it. */
export interface Barrier {
  readonly origin: { readonly name: string; readonly number: number };
  readonly position: string;
  /**
   * The index of the last topology decision that changed the edges of the origin. A node that has not executed that
   * decision is behind.
   */
  readonly index: number;
}

/** Changes that a node has received, but not applied, and changes that it has missed. */
export interface Unapplied {
  readonly collections: readonly string[];
  /** Texts of keys. Only the parked changes of these keys count. Default: those of all keys. */
  readonly keys?: readonly string[] | undefined;
  /**
   * Numbers of origins that cannot be reached. Missed changes of these origins do not count, because they cannot be
   * copied now.
   */
  readonly away?: readonly number[] | undefined;
}

/** The interface to the log positions of one node. log-replica.pg.ts implements it. */
export interface LogReplica {
  readonly name: string;
  readonly number: number;
  /**
   * Takes a barrier on this node. Also writes a heartbeat, because on an idle node nothing else would move positions
   * beyond the barrier.
   */
  barrier(): Promise<Barrier>;
  /** Returns those of the barriers that this node still has to reach. */
  lacking(barriers: readonly Barrier[]): Promise<Barrier[]>;
  /** Asks the edges from these origins to store their progress without the usual pause. */
  expedite(origins: readonly string[]): Promise<void>;
  /**
   * Parked changes have growing numbers. Returns the greatest number up to `upTo` that is still parked, or 0. Returns
   * Infinity while changes are missed, because their copy may park further changes.
   */
  lastUnapplied(which: Unapplied, upTo: number): Promise<number>;
  /** Resolves when all that is committed is on disk. */
  flush(): Promise<void>;
}

export interface DrainOptions extends Partial<Unapplied> {
  readonly withinMs: number;
  readonly signal?: AbortSignal | undefined;
  /** Called after each poll that finds targets behind. */
  readonly onLags?: ((lags: readonly Lag[]) => unknown) | undefined;
}

export interface Lag {
  /** Null: the target has reached all barriers, but has unapplied changes. */
  readonly origin: string | null;
  readonly target: string;
}

export const lagText = ({ origin, target }: Lag): string =>
  origin === null
    ? `${target} has changes that it cannot apply yet`
    : `${target} has not yet applied all changes of ${origin}`;

/** Usually the wait is short. Each unsuccessful check makes the next pause longer. */
const pollBackoff = { firstMs: 10, maxMs: 200, growth: 1.3 };
/** An edge is expedited for a second, so a longer wait expedites it again after this many checks. */
const expediteEvery = 8;

/**
 * In a table with merged columns (docs/guides/several-writers.md), a node may react to an incoming change with a write
 * of its own, and another node may react to that write. So such tables need this many drains until no write is on its
 * way.
 */
export const drainsOfMerges = 4;

export const barriersOf = (origins: readonly LogReplica[]): Promise<Barrier[]> =>
  awaitAll(origins.map((origin) => origin.barrier()));

/** Returns an empty list when the targets have applied all that the origins have committed until now. */
export const drain = async (
  origins: readonly LogReplica[],
  targets: readonly LogReplica[],
  options: DrainOptions,
): Promise<Lag[]> => awaitBarriers(await barriersOf(origins), targets, options);

/** Like `drain`, for barriers that were already taken. After the time limit, returns the targets that are behind. */
export async function awaitBarriers(
  barriers: readonly Barrier[],
  targets: readonly LogReplica[],
  { withinMs, signal, onLags, collections = [], ...unapplied }: DrainOptions,
): Promise<Lag[]> {
  let lags: Lag[] = [];
  const lagsOf = async (target: LogReplica, isUrged: boolean): Promise<Lag[]> => {
    const others = barriers.filter(({ origin }) => origin.number !== target.number);
    const origins =
      others.length === 0 ? [] : (await target.lacking(others)).map(({ origin }) => origin.name);
    if (origins.length > 0 && isUrged) await target.expedite(origins);
    return origins.map((origin) => ({ origin, target: target.name }));
  };
  /** The last parked change that each target must still apply. */
  const awaited = new Map<LogReplica, number>();
  const unappliedOn = async (target: LogReplica): Promise<Lag[]> => {
    const last = await target.lastUnapplied({ collections, ...unapplied }, awaited.get(target) ?? Infinity);
    awaited.set(target, last);
    return last > 0 ? [{ origin: null, target: target.name }] : [];
  };
  const isDrained = async (pauses: number): Promise<boolean> => {
    lags = (await awaitAll(targets.map((target) => lagsOf(target, pauses % expediteEvery === 0)))).flat();
    // A target falls behind again if a resync begins, which may park earlier writes.
    if (lags.length > 0) awaited.clear();
    else if (collections.length > 0) lags = (await awaitAll(targets.map(unappliedOn))).flat();
    if (lags.length > 0) await onLags?.(lags);
    return lags.length === 0;
  };
  signal?.throwIfAborted();
  const everyMs = (pauses: number): number => backoffMs(pollBackoff, pauses);
  if (await until(isDrained, { everyMs, withinMs, stop: signal }))
    // Flush, because an edge does not wait for the disk when it commits (apply/lanes/early-commits.ts), and callers
    // rely on the result to delete data elsewhere.
    await awaitAll(targets.map((target) => target.flush()));
  else signal?.throwIfAborted();
  return lags;
}
