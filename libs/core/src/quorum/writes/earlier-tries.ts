/**
 * Finds the earlier tries of a repeated request, so that their writes take the place of new ones (step 2 of
 * coordination.ts). A second write would undo the writes that came after the request was acknowledged.
 *
 * Invariant: beyond ONE, all tries of a request together take effect at most once. During a network partition, a retry
 * may not see a try that was never acknowledged. Then the request is written twice, and either write may have the later
 * time. `afterEarlierTries` and `outlastHiddenTries` keep such a write from undoing later ones.
 */
import type { RoutedNodes } from '../../nodes/index.ts';
import { sameDot } from '../../model/clocks/dot.ts';
import { everyReplica, type ReplicaLists } from '../../model/consistency.ts';
import { PgquorumError } from '../../platform/errors/error.ts';
import { monotonicMs, pause, wallClockMs } from '../../platform/runtime.ts';
import { remainingMs } from '../../postgres/deadline.ts';
import { replicaLists } from '../replica/expected-topology.ts';
import type { KeyItem, RequestIdentity } from '../replica/writes.ts';
import type { CommittedWrite, LevelContext } from './acknowledgement.ts';
import type { ItemStates } from './item-states.ts';
import { askFates } from './lost-writes.ts';
import { countsAsRetry } from './request.ts';
import type { Attempt } from './write-kind.ts';

type Context = LevelContext & { readonly keyed: { readonly isRetry?: boolean | undefined } | null };

export const hasIdempotencyKey = ({ request }: Attempt): boolean => request.bodyHash !== null;

export function mayBeRetry(states: ItemStates): boolean {
  const isRepeatHarmful = states.items.some((item) => states.repeatRiskOf(item) !== 'none');
  return countsAsRetry(states.attempt, states.attempt.router.nodes, isRepeatHarmful);
}

/**
 * Step 2. Asks the nodes what they have written for the idempotency key. Beyond ONE, a retry writes only after a
 * majority has answered, so it cannot miss a try that was acknowledged. A write that is found takes the place of a
 * new one. It still goes through step 4, because its own try may have ended before that.
 */
export async function findEarlierTries(
  states: ItemStates,
  items: readonly KeyItem[],
  attempt = states.attempt,
): Promise<void> {
  if (items.length === 0 || !hasIdempotencyKey(attempt)) return;
  // This lookup would report a lost try again. It is off for all items, because the first round has looked them all
  // up. The coordinator still looks for other tries when it commits (`request.lost`).
  if (states.lostTries.size > 0) return;
  const outcomes = await states.writeKind.findEarlierTries?.(attempt, items);
  if (outcomes !== undefined) states.recordOutcomes(outcomes);
}

/**
 * Returns the sets of replicas to ask for an earlier try, which may have been acknowledged. The request writes only
 * after a majority of each set has answered. Empty at ONE, and if the caller says that this is the first try.
 */
export function replicasToAsk(context: Context, nodes: RoutedNodes, items: readonly KeyItem[]): ReplicaLists {
  return context.keyed?.isRetry === false || context.level === 'one' ? [] : replicasOf(context, nodes, items);
}

export function replicasOf(
  context: LevelContext,
  nodes: RoutedNodes,
  items: readonly KeyItem[],
): ReplicaLists {
  const shards = new Set(items.map(({ shard }) => shard));
  return [...shards].flatMap((shard) => replicaLists(context.collection, shard, nodes));
}

/** The request id that the replicas must store with a write, so that a retry finds the write on any majority. */
export const requestToRemember = ({ id, bodyHash }: RequestIdentity): string | undefined =>
  bodyHash === null ? undefined : id;

/** How far a try's timestamp may be ahead of the local clock. Limits the harm of a node whose clock is far off. */
const aheadMsMax = 60_000;

/**
 * Gives a retry a timestamp that is not before the time of the node whose clock is furthest ahead. An earlier try may
 * be committed on a node that is cut off. If the retry had an earlier timestamp, later writes could lose against the
 * earlier try when that node is back.
 */
export function afterEarlierTries(
  context: Context,
  nodes: RoutedNodes,
  request: RequestIdentity,
): RequestIdentity {
  if (context.keyed?.isRetry !== true && request.mayBeCommitted !== true) return request;
  const times = nodes.full.map(({ nowMs }) => nowMs ?? 0);
  const latestMs = Math.min(Math.max(...times), wallClockMs() + aheadMsMax);
  return { ...request, notBeforeMs: Math.max(latestMs, request.notBeforeMs ?? 0) };
}

/** A difference of the clocks up to this is waited out without asking the replicas. */
const shortSpreadMs = 1000;

/** The start of step 4 for earlier tries that were found. It does nothing while the clocks agree. */
export async function outlastHiddenTries(states: ItemStates): Promise<void> {
  const found = states
    .itemsIn('committed')
    .map(({ state }) => state.commit)
    .filter(({ write, isOperation }) => write.kind === 'found' && !isOperation);
  if (found.length === 0) return;
  const writes = found.map(({ write }) => write);
  const error = await outlast(states.attempt, writes);
  if (error === null) return;
  for (const commit of found) states.set(commit.write.id, { kind: 'failed', commit, error });
}

/**
 * Must precede the acknowledgement of earlier tries that a repeat has found. A further try with the time of the fastest
 * clock may be hidden on another replica, and would win against the next writes of slower nodes. So either a majority
 * gets all tries, or the repeat waits until the slowest clock has passed that time. Returns an error if neither works.
 */
async function outlast(repeat: Attempt, found: readonly CommittedWrite[]): Promise<PgquorumError | null> {
  const { router, level, collection, deadline } = repeat;
  // In a leased collection, the writer generation orders the tries.
  if (level === 'one' || collection.writers !== undefined) return null;
  const spreadMs = spreadOfClocks(router.replicas.nodes);
  if (spreadMs <= 0) return null;
  const untilMs = monotonicMs() + spreadMs;
  if (spreadMs > shortSpreadMs && (await replicateOtherTries(repeat, found))) return null;
  const waitMs = untilMs - monotonicMs();
  if (waitMs < remainingMs(deadline)) {
    await pause(waitMs, deadline.signal);
    if (deadline.signal?.aborted !== true) return null;
  }
  return new PgquorumError(
    'write_outcome_unknown',
    `an earlier try of this request is committed, but another one could undo later writes, because the clocks of the ` +
      `nodes differ by ${Math.ceil(spreadMs)} ms; repeat it with a longer timeout, or when all replicas answer`,
  );
}

/** The part of the difference between the fastest and the slowest clock that the round trips cannot explain. */
function spreadOfClocks(nodes: RoutedNodes): number {
  const ranges = nodes.full.flatMap(({ nowMs, clock }) =>
    nowMs === null || clock === null
      ? []
      : { fromMs: nowMs - clock.roundTripMs / 2, toMs: nowMs + clock.roundTripMs / 2 },
  );
  return Math.max(...ranges.map(({ fromMs }) => fromMs)) - Math.min(...ranges.map(({ toMs }) => toMs));
}

/** Returns whether all replicas have named their tries of the request, and a majority now has these. */
async function replicateOtherTries(repeat: Attempt, found: readonly CommittedWrite[]): Promise<boolean> {
  const { router, replicator, request, deadline } = repeat;
  const asked = found.map(({ id, shard, dots }) => ({ id, shard, dot: dots[0]! }));
  const withinMs = Math.min(shortSpreadMs, remainingMs(deadline));
  const answers = await askFates(router.replicas, repeat, asked, { request: request.id, withinMs });
  if (!everyReplica(replicasOf(repeat, router.replicas.nodes, found)).every((name) => answers.has(name)))
    return false;
  for (const [coordinator, fates] of answers) {
    const others = found.flatMap((write, at) => {
      const dots = fates[at]!.won.filter((dot) => !write.dots.some((known) => sameDot(known, dot)));
      return dots.length === 0 ? [] : { ...write, dots, coordinator };
    });
    if (others.length === 0) continue;
    const results = await replicator.replicate(repeat, others, { request: requestToRemember(request) });
    if (results.values().some(({ reached }) => reached === 'one')) return false;
  }
  return true;
}
