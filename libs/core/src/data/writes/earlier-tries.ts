/**
 * At QUORUM and ALL, keeps one try of a repeated request from undoing writes that came after the request was
 * acknowledged. During a network partition, a retry may not see the earlier try. Then the request is written twice, and
 * either write may have the later time.
 */
import type { RoutedNodes } from '../../cluster/nodes/index.ts';
import type { ReplicaLists } from '../../model/consistency.ts';
import { wallClockMs } from '../../platform/runtime.ts';
import { replicaLists } from '../../replica/expected-topology.ts';
import type { KeyItem, RequestIdentity } from '../../replica/writes.ts';
import type { LevelContext } from './acknowledgement.ts';

type Context = LevelContext & { readonly keyed: { readonly isRetry?: boolean | undefined } | null };

/**
 * Whether a try could undo later writes. False for a leased collection, where the epochs of the writers decide which
 * try wins (lost-writes.ts).
 */
const isAtRisk = ({ level, collection }: Context): boolean =>
  level !== 'one' && collection.writers === undefined;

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
  if ((context.keyed?.isRetry !== true && request.mayBeCommitted !== true) || !isAtRisk(context))
    return request;
  const times = nodes.all.map(({ nowMs }) => nowMs ?? 0);
  return { ...request, notBeforeMs: Math.min(Math.max(...times), wallClockMs() + aheadMsMax) };
}
