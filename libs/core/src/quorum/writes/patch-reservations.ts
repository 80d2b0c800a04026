/**
 * Gives the patches of a row one writer at a time, and fences the writers before it. A patch writes the whole row. So
 * if two nodes patch a row without seeing each other's patch, the fields of the one with the lower timestamp are lost.
 *
 * Invariant: beyond ONE, no patch wins against an acknowledged patch without having seen it. The two phases are those
 * of Paxos, with timestamps as ballots:
 *
 * 1. Before the commit, a majority of the replicas stores a reservation: this writer may patch the key with a timestamp
 *    below a bound. They answer with the writes that they have seen, and with the bounds of other writers. The patch
 *    builds on these writes, and gets a timestamp above these bounds. The writer is one of the majority, and does its
 *    part in the transaction of the patch.
 * 2. After the commit, a majority must vote for the patch (patch-votes.ts). A replica votes against it if another
 *    writer has reserved a later timestamp there before the patch arrived.
 *
 * Any two majorities overlap. So each patch of another node has either seen the acknowledged one, or has a lower
 * timestamp, however late it commits or arrives. Clocks only suggest the bounds.
 *
 * The epoch of a version counts before its timestamp, and a locking transaction raises it. So a reservation also names
 * the writer generation of that epoch, and all later writers reserve and take at least the same one.
 *
 * Two writers would keep outvoting each other. So a gateway follows other gateways to a later replica of the shard,
 * for as long as they patch the row there. docs/internals/decisions.md says why this is not a lease. A gateway also
 * follows the claim of a transaction, to any replica (features/transactions).
 */
import { roundTripTo, type RoutedNode } from '../../nodes/index.ts';
import { emptyClock, includes, join, type Clock } from '../../model/clocks/clock.ts';
import { hasCode, PgquorumError } from '../../platform/errors/error.ts';
import { retry } from '../../platform/loops.ts';
import { monotonicMs, random, wallClockMs } from '../../platform/runtime.ts';
import { awaitAll } from '../../postgres/await-all.ts';
import { isKind, isNodeFailure } from '../../postgres/classify.ts';
import { expectedKeys } from '../replica/expected-topology.ts';
import {
  marginMs,
  ReservationMissed,
  type Grant,
  type ReservationRequest,
  type KeyItem,
  type ReservedItem,
} from '../replica/writes.ts';
import { TablesDiffer, type Router } from '../routing/router.ts';
import type { LevelContext } from './acknowledgement.ts';
import { askMajority, catchUp, laggingOf, type Lagging } from './catch-up.ts';
import { afterEarlierTries } from './earlier-tries.ts';
import type { NodeAttempt, Outcomes, Redirected } from './write-kind.ts';
import { isFitToWrite } from './write-order.ts';

/**
 * A patch should commit within this time, plus round trips. The first timestamp of the next writer may be as far ahead
 * of the clocks.
 */
const reservedMs = 1000;
/** A claim ends this much later than a reservation of the same age, so that its patch can pass that reservation. */
const claimLeadMs = 1000;
const pauseMsMax = 100;

const reservedMsOf = ({ nodes }: Router): number => reservedMs + 2 * Math.max(...nodes.full.map(roundTripTo));

export interface Reserved<T> {
  /** Its request has the lowest timestamp that the patches may get. */
  readonly attempt: NodeAttempt;
  readonly items: readonly (T & ReservedItem)[];
  /** The writer must have these writes before it commits, by id. */
  readonly needs: ReadonlyMap<string, Clock>;
  /** Copies these writes to the writer. */
  readonly catchUp: () => Promise<void>;
}

/** The answers of a majority, for keys that have the same replicas. */
export interface Granted {
  readonly lagging: Lagging;
  readonly byNode: ReadonlyMap<string, readonly Grant[]>;
}

class TooFewGrants extends PgquorumError {
  /** True if another try may succeed, for example because a node that has restarted is not confirmed yet. */
  readonly isTransient: boolean;

  constructor(failures: readonly unknown[]) {
    super('replicas_unavailable', 'too few replicas answered, so the patch was not made', {
      cause: failures[0],
    });
    this.isTransient = failures.length === 0 || failures.some(isNodeFailure);
  }
}

/** Reserves the keys for the node of the attempt, and calls `commit`. Repeats both after a missed reservation. */
export function commitReserved<T extends KeyItem>(
  attempt: NodeAttempt,
  items: readonly T[],
  commit: (reserved: Reserved<T>) => Promise<Outcomes>,
): Promise<Outcomes> {
  const { router, node, deadline } = attempt;
  const { nodes } = router;
  const lengthMs = reservedMsOf(router);
  let writer = node.number;
  let generation = 0;
  let notBeforeMs = afterEarlierTries(attempt, nodes, attempt.request).notBeforeMs ?? 0;
  let leastUntilMs = notBeforeMs + lengthMs;
  // The replicas whose rows the node cannot take. The next try looks for a majority without them.
  const differing = new Map<string, TablesDiffer>();

  const tryOnce = async (): Promise<Outcomes> => {
    const beganMs = monotonicMs();
    const untilMs = Math.ceil(
      Math.max((node.nowMs ?? wallClockMs()) + lengthMs, notBeforeMs + marginMs, leastUntilMs),
    );
    const leads = items.some(({ id }) => attempt.redirects.get(id)?.leads ?? true);
    const redirects = redirectsFrom(attempt, items[0]!);
    const yieldsToClaims = items.every(({ id }) => attempt.redirects.get(id)?.isToClaim === true)
      ? []
      : nodes.full.filter((other) => other !== node && isUsable(attempt, other)).map(({ number }) => number);
    const request = { writer, untilMs, generation, leads, yieldsTo: [...redirects.keys()], yieldsToClaims };
    const granted = await Promise.all(
      laggingOf(router, attempt, node, items).map((lagging) =>
        askForGrants(attempt, lagging, request, differing),
      ),
    );
    const grants = granted.flatMap(({ byNode }) => [...byNode.values()].flat());
    const isGranted = grants.every((grant) => grant.leader === null && grant.claimant === null);
    const aheadMs = Math.max(...grants.map((grant) => grant.untilMs)) - (node.nowMs ?? wallClockMs());
    if (isGranted && aheadMs > lengthMs + claimLeadMs / 2)
      grants.push(...(await askWriter(attempt, items, request)));
    if (grants.some(({ claimant }) => claimant !== null)) return redirectsToClaims(attempt, items, grants);
    const [leader] = grants.flatMap((grant) => grant.leader ?? []);
    if (leader !== undefined) return new Map(items.map(({ id }) => [id, redirects.get(leader)!]));

    notBeforeMs = Math.max(notBeforeMs, ...grants.map((grant) => grant.notBeforeMs));
    const ends = new Map<string, number>();
    const needs = new Map<string, Clock>();
    for (const grant of grants) {
      ends.set(grant.id, Math.min(ends.get(grant.id) ?? Infinity, grant.untilMs));
      needs.set(grant.id, join(needs.get(grant.id) ?? emptyClock, grant.seen));
    }
    generation = Math.max(generation, ...grants.map((grant) => grant.generation));
    if (Math.min(...ends.values()) <= notBeforeMs || generation > request.generation)
      throw new ReservationMissed({ writer, notBeforeMs, generation, lateMs: 0 });
    try {
      return await commit({
        attempt: { ...attempt, request: { ...attempt.request, notBeforeMs } },
        items: items.map((item) => ({
          ...item,
          reservation: { writer, leads, generation, untilMs: ends.get(item.id) ?? untilMs },
        })),
        needs,
        catchUp: () => catchUpWith(router, attempt, granted),
      });
    } catch (cause) {
      if (cause instanceof TablesDiffer && !differing.has(cause.source)) {
        differing.set(cause.source, cause);
        return tryOnce();
      }
      if (!(cause instanceof ReservationMissed)) throw cause;
      const { miss } = cause;
      writer = miss.writer;
      generation = Math.max(generation, miss.generation);
      notBeforeMs = Math.max(notBeforeMs, miss.notBeforeMs);
      // The next try may be as slow as this one.
      leastUntilMs = Math.max(leastUntilMs, miss.lateMs + lengthMs + (monotonicMs() - beganMs));
      throw cause;
    }
  };
  return retry(tryOnce, {
    on: (cause) => cause instanceof ReservationMissed || (cause instanceof TooFewGrants && cause.isTransient),
    everyMs: (pauses) => (pauses === 0 ? 0 : pauseMsMax * random()),
    deadline,
  });
}

const isUsable = ({ collection }: NodeAttempt, node: RoutedNode): boolean =>
  isFitToWrite(node) && !node.locks.stopsWrites(collection.name);

/**
 * A timestamp far ahead could pass a claim that only the writer knows so far. If the writer does not answer, the
 * commit reports the cause.
 */
function askWriter(
  attempt: NodeAttempt,
  items: readonly KeyItem[],
  request: ReservationRequest,
): Promise<readonly Grant[]> {
  const { router, node } = attempt;
  const keys = expectedKeys(attempt, items, router.nodes);
  return router.replicas
    .of(node)
    .reserve(keys, { ...request, yieldsTo: [] })
    .catch(() => []);
}

/** The items without a claim come back to the same node. */
function redirectsToClaims(
  { router, node, redirects }: NodeAttempt,
  items: readonly KeyItem[],
  grants: readonly Grant[],
): Outcomes {
  const outcomes = new Map<string, Redirected>(
    items.map(({ id }) => [id, redirects.get(id) ?? { target: node.name, leads: true }]),
  );
  for (const { id, claimant } of grants)
    if (claimant !== null)
      outcomes.set(id, { target: router.nodes.nameOf(claimant), leads: false, isToClaim: true });
  return outcomes;
}

/**
 * Says where the patches go if another gateway uses a later replica, by the number of that replica. If this gateway
 * cannot use it, they go to the next one, and the other gateway follows. Redirects lead only to later replicas, so all
 * gateways end at the same one.
 */
function redirectsFrom(attempt: NodeAttempt, { id, shard }: KeyItem): Map<number, Redirected> {
  const { router, collection, node } = attempt;
  const redirects = new Map<number, Redirected>();
  if (attempt.redirects.get(id)?.isToClaim === true) return redirects;
  // The target of the last redirect has failed, so another redirect could lead in a circle.
  if ((attempt.redirects.get(id)?.target ?? node.name) !== node.name) return redirects;
  const names = router.placement.replicasOf(collection, shard);
  const later = names.slice(names.indexOf(node.name) + 1).flatMap((name) => router.nodes.byName(name) ?? []);
  for (const [at, leader] of later.entries()) {
    const target = later.slice(at).find((other) => isUsable(attempt, other));
    if (target !== undefined) redirects.set(leader.number, { target: target.name, leads: target !== leader });
  }
  return redirects;
}

/** Calls `reserve` for the other replicas, until they are a majority together with the writer. */
async function collectGrants(
  router: Router,
  lagging: Lagging,
  reserve: (other: RoutedNode) => Promise<readonly Grant[]>,
): Promise<Granted> {
  const byNode = new Map<string, readonly Grant[]>();
  const failures: unknown[] = [];
  const ask = async (other: RoutedNode): Promise<void> => {
    try {
      byNode.set(other.name, await reserve(other));
    } catch (cause) {
      failures.push(cause);
      throw cause;
    }
  };
  const findStaleMap = (): unknown => failures.find((cause) => isKind(cause, 'stale-map'));
  if (await askMajority(router, lagging, ask, () => findStaleMap() !== undefined))
    return { lagging, byNode: new Map(byNode) };
  throw (
    findStaleMap() ??
    failures.find((cause) => hasCode(cause, 'table_busy') || cause instanceof TablesDiffer) ??
    new TooFewGrants(failures)
  );
}

async function askForGrants(
  attempt: NodeAttempt,
  lagging: Lagging,
  request: ReservationRequest,
  differing: ReadonlyMap<string, TablesDiffer>,
): Promise<Granted> {
  const { router, replicator, node, collection, deadline } = attempt;
  // A reservation for a node that cannot commit would only outvote the patches of other nodes.
  await node.locks.checkKnown({ collection: collection.name, access: 'write' }, deadline);
  const keys = expectedKeys(attempt, lagging.items, router.nodes);
  try {
    return await collectGrants(router, lagging, (other) => {
      if (differing.has(other.name)) throw differing.get(other.name)!;
      return router.replicas.of(other).reserve(keys, request);
    });
  } catch (cause) {
    if (!(cause instanceof TooFewGrants)) throw cause;
    throw (await replicator.whyUnreachable(attempt, lagging.items[0]!.shard)) ?? cause;
  }
}

/** A claim may get a later end and a higher generation than these. */
export type PatchClaimOptions = Required<
  Pick<ReservationRequest, 'untilMs' | 'generation' | 'isLocking' | 'includesEnded'>
>;

/**
 * Claims keys for the node of a transaction, on that node and on a majority. The topology is not checked, for the
 * reason that `keysBehind` gives.
 */
export function askForClaims(
  router: Router,
  context: LevelContext,
  lagging: Lagging,
  terms: PatchClaimOptions,
): Promise<Granted & { readonly generation: number }> {
  const { node, items } = lagging;
  const keys = { ...context, items, expected: null };
  let { generation } = terms;
  const tryOnce = async (): ReturnType<typeof askForClaims> => {
    const untilMs = Math.ceil(
      Math.max((node.nowMs ?? wallClockMs()) + reservedMsOf(router) + claimLeadMs, terms.untilMs),
    );
    const request = {
      ...terms,
      writer: node.number,
      untilMs,
      generation,
      leads: false,
      isClaim: true,
      yieldsTo: [],
    };
    const reserve = (replica: RoutedNode) => router.replicas.of(replica).reserve(keys, request);
    const [own, others] = await awaitAll([reserve(node), collectGrants(router, lagging, reserve)]);
    const byNode = new Map(others.byNode).set(node.name, own);
    generation = Math.max(generation, ...[...byNode.values()].flat().map((grant) => grant.generation));
    return generation > request.generation ? tryOnce() : { lagging, byNode, generation };
  };
  return retry(tryOnce, {
    on: (cause) => cause instanceof TooFewGrants && cause.isTransient,
    everyMs: pauseMsMax,
    deadline: context.deadline,
  });
}

/** The fastest majority usually has all that the granting replicas had seen. If not, these are asked themselves. */
export async function catchUpWith(
  router: Router,
  context: LevelContext,
  granted: readonly Granted[],
): Promise<void> {
  for (const { lagging, byNode } of granted) {
    const copied = await catchUp(router, context, lagging);
    const ahead = [...byNode].filter(([, grants]) =>
      grants.some(({ id, seen }) => !includes(copied.get(id) ?? emptyClock, seen)),
    );
    if (ahead.length > 0) await catchUp(router, context, { ...lagging, sets: ahead.map(([name]) => [name]) });
  }
}
