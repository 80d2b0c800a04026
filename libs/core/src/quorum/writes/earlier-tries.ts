/**
 * At QUORUM and ALL, keeps one try of a repeated request from undoing writes that came after the request was
 * acknowledged. During a network partition, a retry may not see the earlier try. Then the request is written twice, and
 * either write may have the later time.
 */
import type { RoutedNodes } from '../../nodes/index.ts';
import { sameDot } from '../../model/clocks/dot.ts';
import { everyReplica, type ReplicaLists } from '../../model/consistency.ts';
import { PgquorumError } from '../../platform/errors/error.ts';
import { monotonicMs, pause, wallClockMs } from '../../platform/runtime.ts';
import { remainingMs } from '../../postgres/deadline.ts';
import { replicaLists } from '../replica/expected-topology.ts';
import type { Replicas } from '../replica/port.ts';
import type { KeyItem, RequestIdentity } from '../replica/writes.ts';
import type { CommittedWrite, LevelContext } from './acknowledgement.ts';
import { askFates } from './lost-writes.ts';
import type { QuorumReplicator } from './quorum-replicator.ts';

type Context = LevelContext & { readonly keyed: { readonly isRetry?: boolean | undefined } | null };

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
  const times = nodes.all.map(({ nowMs }) => nowMs ?? 0);
  const latestMs = Math.min(Math.max(...times), wallClockMs() + aheadMsMax);
  return { ...request, notBeforeMs: Math.max(latestMs, request.notBeforeMs ?? 0) };
}

interface Repeat extends LevelContext {
  readonly router: { readonly replicas: Replicas };
  readonly replicator: QuorumReplicator;
  readonly request: RequestIdentity;
}

/** A difference of the clocks up to this is waited out without asking the replicas. */
const shortSpreadMs = 1000;

/**
 * Must precede the acknowledgement of earlier tries that a repeat has found. A further try with the time of the fastest
 * clock may be hidden on another replica, and would win against the next writes of slower nodes. So either a majority
 * gets all tries, or the repeat waits until the slowest clock has passed that time. Returns an error if neither works.
 */
export async function outlastHiddenTries(
  repeat: Repeat,
  found: readonly CommittedWrite[],
): Promise<PgquorumError | null> {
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
  const ranges = nodes.all.flatMap(({ nowMs, clock }) =>
    nowMs === null || clock === null
      ? []
      : { fromMs: nowMs - clock.roundTripMs / 2, toMs: nowMs + clock.roundTripMs / 2 },
  );
  return Math.max(...ranges.map(({ fromMs }) => fromMs)) - Math.min(...ranges.map(({ toMs }) => toMs));
}

/** Returns whether all replicas have named their tries of the request, and a majority now has these. */
async function replicateOtherTries(repeat: Repeat, found: readonly CommittedWrite[]): Promise<boolean> {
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
