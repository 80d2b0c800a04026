/**
 * A cutover changes something that writers depend on, at a moment when all nodes concerned have the same writes:
 *
 *     catch up -> fence -> drain -> compare -> commit -> release
 *
 * Moving a shard, handing over its writer, removing a node, a migration, a detach and pg_upgrade all use these steps.
 * They differ in which writers the fence stops, and in whether the fence stays if the process dies.
 *
 * Invariant: `commit` runs only inside the fence, and only if the targets have applied all that the origins had
 * committed when the fence was in place.
 */
import { PgquorumError } from '../../platform/errors/error.ts';
import {
  awaitBarriers,
  barriersOf,
  lagText,
  type Barrier,
  type Lag,
  type LogReplica,
  type Unapplied,
} from '../../replication/index.ts';

/** The usual drain: it waits until the targets have applied the logs of the origins. */
interface LogDrain extends Partial<Unapplied> {
  /** The nodes whose changes must be drained. If this is a function, it is called before each drain. */
  readonly origins: readonly LogReplica[] | (() => Promise<readonly LogReplica[]>);
  readonly targets: readonly LogReplica[];
  readonly signal?: AbortSignal | undefined;
  /** Called after each poll that finds targets behind. */
  readonly onLags?: (lags: readonly Lag[]) => unknown;
  /** Makes the error for targets that are behind. Default: `not_ready`. */
  readonly refuse?: (lags: readonly Lag[]) => Error;
}

/** A drain of the caller. It throws if the targets are still behind after this time. */
interface OwnDrain {
  readonly drain: (withinMs: number) => Promise<void>;
}

export type Cutover<T, Fenced> = Steps<T, Fenced> & (LogDrain | OwnDrain);

interface Steps<T, Fenced> {
  /**
   * The time limit for catching up before the fence stops the writers. Catching up first shortens the time for which
   * they wait. If unset, this step is skipped.
   */
  readonly catchUpMs?: number;
  /** The time limit for the drain, in which the targets apply the remaining changes while the writers wait. */
  readonly drainMs: number;
  /** How many times to drain inside the fence. Default: 1. See `drainsOfMerges`. */
  readonly drains?: number;
  /**
   * Stops the writers, runs `inside`, and releases the temporary parts of the fence. It may run `inside` more than
   * once.
   */
  readonly fence: (inside: (fenced: Fenced) => Promise<T>) => Promise<T>;
  /** Throws if the nodes differ although the logs are applied. */
  readonly compare?: () => Promise<void>;
  readonly commit: (fenced: Fenced, barriers: readonly Barrier[]) => Promise<T>;
}

export const notCaughtUp = (lags: readonly Lag[]): PgquorumError =>
  new PgquorumError('not_ready', lags.map(lagText).join(', '));

async function drainLogs(drain: LogDrain, withinMs: number): Promise<Barrier[]> {
  const { origins, targets, collections = [], keys, away, signal, onLags, refuse = notCaughtUp } = drain;
  const barriers = await barriersOf(typeof origins === 'function' ? await origins() : origins);
  if (barriers.length === 0) return barriers;
  const lags = await awaitBarriers(barriers, targets, { collections, keys, away, withinMs, signal, onLags });
  if (lags.length > 0) throw refuse(lags);
  return barriers;
}

export async function cutover<T, Fenced = void>(steps: Cutover<T, Fenced>): Promise<T> {
  const drainWithin = (withinMs: number): Promise<Barrier[]> =>
    'drain' in steps ? steps.drain(withinMs).then(() => []) : drainLogs(steps, withinMs);
  if (steps.catchUpMs !== undefined) await drainWithin(steps.catchUpMs);
  return steps.fence(async (fenced) => {
    for (let left = steps.drains ?? 1; left > 1; left--) await drainWithin(steps.drainMs);
    const barriers = await drainWithin(steps.drainMs);
    await steps.compare?.();
    return steps.commit(fenced, barriers);
  });
}

/** A fence that the cutover never releases, even after an error. The caller releases it in another way. */
export const lastingFence =
  (close: () => Promise<unknown>) =>
  async <T>(inside: () => Promise<T>): Promise<T> => {
    await close();
    return inside();
  };
