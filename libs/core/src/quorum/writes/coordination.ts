/**
 * Takes one write request from its items to their results. It runs in the gateway. write-executor.ts calls it for every
 * kind of write (write-kind.ts): upserts, deletes, patches, changes by filter, and decisions about conflicts.
 *
 * An item is the write of one key. One replica of its shard, the coordinator, commits it without asking the others for
 * a vote. The gateway then waits until enough replicas have it (quorum-replicator.ts): at QUORUM, a majority. If two
 * writes of a key have not seen each other, all replicas choose the same winner, usually by timestamp.
 *
 * A client may send a request several times with one idempotency key. Each of these is a "try".
 *
 * Invariants:
 * - A commit is never undone. So an error does not always mean that nothing was written: `consistency_not_met` says
 *   that the write is committed, and `write_outcome_unknown` that it may take effect.
 * - Each item has its own state (item-states.ts) and result. But the items that go to one node are committed together,
 *   so an error that stops the router fails all of them.
 *
 * Usually an item goes from `unwritten` to `committed` to `acknowledged`, and this file has that path. Five protocols
 * branch off from it: earlier-tries.ts, lost-writes.ts, superseded-writes.ts, patch-reservations.ts with
 * patch-votes.ts, and counting-triggers.ts. docs/internals/quorum-write.md says why they are right together.
 */
import type { RoutedNode } from '../../nodes/index.ts';
import { hasDemand } from '../../model/consistency.ts';
import { isPgquorumError, PgquorumError } from '../../platform/errors/error.ts';
import { isKind } from '../../postgres/classify.ts';
import { requestError } from '../../postgres/request-error.ts';
import type { CommitProgress } from '../../postgres/transaction.pg.ts';
import { expectWriting } from '../replica/expected-topology.ts';
import type { Token } from '../replica/token.ts';
import type { KeyItem, UnchangedKey } from '../replica/writes.ts';
import { withAcks, type Acknowledgement } from './acknowledgement.ts';
import { commitCountingOnce } from './counting-triggers.ts';
import { demandOf } from './demands.ts';
import {
  afterEarlierTries,
  findEarlierTries,
  hasIdempotencyKey,
  mayBeRetry,
  outlastHiddenTries,
  requestToRemember,
} from './earlier-tries.ts';
import type { GroupWrite } from './group-commit.ts';
import { isRecorded, ItemStates, outcomeUnknown } from './item-states.ts';
import { verifyTries } from './lost-writes.ts';
import { replicateWithVotes } from './patch-votes.ts';
import type { ItemResult } from './request.ts';
import { checkAfterCommit, judgeContested, rewriteEndangered } from './superseded-writes.ts';
import type { Attempt, Committed, NodeAttempt, RoutedAttempt, WriteKind } from './write-kind.ts';
import { writeOrder } from './write-order.ts';
import { tokenOfWrites } from './write-token.ts';

export interface Coordinated {
  /** The result of each item, by id. */
  readonly results: ReadonlyMap<string, ItemResult>;
  /** With this token, a later read can wait for the writes. Null if no token can cover them all. */
  readonly token: Token | null;
  /** The written keys for which the caller must store a request record before it answers, by id. */
  readonly records: ReadonlyMap<string, UnchangedKey>;
  readonly commits: readonly Committed[];
}

/** Each step takes all items that are in its state, so that they share their round trips. */
export async function coordinate<T extends KeyItem>(
  attempt: Attempt,
  writeKind: WriteKind<T>,
  items: readonly T[],
): Promise<Coordinated> {
  const states = new ItemStates(attempt, writeKind, items);
  await checkPreconditions(states); // 1
  if (mayBeRetry(states)) await findEarlierTries(states, states.uncommitted()); // 2

  // Another round follows only after a redirect, or if step 5 has discarded a try, which then no longer counts. The
  // deadline is the last limit: after it, step 3 fails the items.
  let token: Token | null;
  do {
    await commitItems(states); // 3
    await outlastHiddenTries(states); // 4
    [, token] = await Promise.all([replicateAndVerify(states), makeToken(states)]); // 4, 5
  } while (states.uncommitted().length > 0);
  await replicateRecorded(states);

  const check = checkAfterCommit(states);
  if (check !== null && states.itemsIn('contested').length > 0) {
    await judgeContested(states, check); // 6
    const hasWrittenAgain = await rewriteEndangered(states, check, { commitItems, replicateAndVerify }); // 7
    if (hasWrittenAgain) token = await makeToken(states);
  }
  return collectResults(states, token);
}

/** Step 1. Nothing is written if the lease that the request names is over, or if too few replicas are up. */
async function checkPreconditions(states: ItemStates): Promise<void> {
  const { replicator } = states.attempt;
  await replicator.checkFence(states.attempt);
  for (const [shard, items] of Map.groupBy(states.items, (item) => item.shard)) {
    const error = await replicator.whyUnreachable(states.attempt, shard);
    if (error === null) continue;
    for (const { id } of items) states.refuse(id, error);
  }
}

/**
 * Step 3. Commits each item on the first of its replicas that can. If a node fails, the router takes its items to the
 * next node. That is safe even if the failed node has committed them: both writes have the same request id, and merge
 * as one. In a leased collection only one node may write a shard, so the router waits for the next such writer.
 */
async function commitItems(states: ItemStates): Promise<void> {
  const { router, collection, deadline } = states.attempt;
  const items = states.uncommitted();
  const orderNodes = states.writeKind.order ?? writeOrder;
  const preferred = new Map(states.attempt.preferred);
  for (const [id, { target }] of states.redirects) preferred.set(id, target);
  const options = { ...states.attempt, preferred };
  await router.run(items, {
    collection,
    deadline,
    writes: true,
    waitsForLock: items.some((item) => states.writeKind.waitsForLock?.(item)),
    order: (item, { collection: current, refusals }) =>
      orderNodes(router, current, item, refusals === 0 ? options : { ...options, refusals }),
    work: (node, routed, routing) => {
      // The router may have read a newer shard map. The later steps need it too.
      states.attempt = { ...states.attempt, collection: routing.collection };
      return commitOnNode(states, node, routed);
    },
    failed: (routed, cause, node) => giveUpItems(states, routed, cause, node),
  });
}

/** Returns the items that the node has left to the next one. If it throws, the router decides by the error. */
async function commitOnNode(
  states: ItemStates,
  node: RoutedNode,
  routed: readonly KeyItem[],
): Promise<KeyItem[]> {
  const { attempt } = states;
  // A commit that got no answer may have succeeded, and may have reached other nodes.
  const sentBefore = routed.filter(({ id }) => states.get(id).kind !== 'unwritten');
  await findEarlierTries(states, sentBefore, attempt);
  const items = states.uncommitted(routed);
  if (items.length === 0) return [];

  const request =
    states.lostTries.size > 0
      ? { ...attempt.request, lost: states.lostTries, mayBeCommitted: true }
      : { ...attempt.request, mayBeCommitted: sentBefore.length > 0 };
  // This calls `sendCommit` once, unless users' triggers count.
  return commitCountingOnce(states, { ...attempt, request, node }, items, sendCommit);
}

async function sendCommit(
  states: ItemStates,
  attempt: RoutedAttempt,
  items: readonly KeyItem[],
): Promise<KeyItem[]> {
  const { router, node, collection, level, fence } = attempt;
  // Record the expected topology before `commit` fetches missing writes, so that the node refuses the commit if the
  // topology changes meanwhile.
  const expected = expectWriting(collection, items, {
    level,
    ...demandOf(attempt),
    fence,
    nodes: router.nodes,
  });
  const progress: CommitProgress = { commitSent: false, onCommit: () => node.commits.sent() };
  try {
    const outcomes = await states.writeKind.commit(
      { ...attempt, expected, progress, redirects: states.redirects },
      items,
    );
    states.recordOutcomes(outcomes);
    return states.uncommitted(items).filter(({ id }) => !outcomes.has(id));
  } catch (cause) {
    if (!progress.commitSent) throw cause;
    for (const { id } of items) states.set(id, { kind: 'in-doubt' });
    // Without an idempotency key, an increment must not go to another node. This error stops the router.
    if (!hasIdempotencyKey(attempt) && items.some((item) => states.repeatRiskOf(item) === 'applied-twice'))
      throw outcomeUnknown(cause);
    throw cause;
  }
}

/** Commits the items in a transaction that other requests may share. `WriteKind.commit` calls it. */
export function commitInGroup<T extends KeyItem, R>(
  attempt: NodeAttempt,
  write: GroupWrite<T, R>,
  items: readonly T[],
  readsBack = false,
): Promise<R> {
  const { router, groups, node, collection, expected, deadline, progress, answered } = attempt;
  const { nodes } = router;
  const part = { request: afterEarlierTries(attempt, nodes, attempt.request), items, readsBack };
  return groups.commit(router.replicas.of(node), {
    write,
    collection,
    part,
    expected,
    deadline,
    progress,
    answered,
  });
}

/** `node` has refused the items. It is null if no node was left to ask. */
async function giveUpItems(
  states: ItemStates,
  items: readonly KeyItem[],
  cause: unknown,
  node: RoutedNode | null,
): Promise<void> {
  const unwritten: KeyItem[] = [];
  for (const item of items) {
    if (states.get(item.id).kind === 'unwritten') unwritten.push(item);
    else states.refuse(item.id, outcomeUnknown(cause));
  }
  if (unwritten.length === 0) return;
  const explained = await states.writeKind.explainRefusal?.(states.attempt, unwritten, cause, node);
  const error = explained ?? (await errorOfFailedWrite(states.attempt, cause, node));
  for (const { id } of unwritten) states.refuse(id, error);
}

/** Steps 4 and 5. Most items are `acknowledged` after step 4. */
async function replicateAndVerify(states: ItemStates): Promise<void> {
  if (states.writeKind.voting !== undefined) return replicateWithVotes(states, replicateItems);
  states.recordAcknowledgements(await replicateItems(states));
  if (states.itemsIn('unverified').length > 0) await verifyTries(states);
}

/**
 * Step 4. Waits until enough replicas have the committed writes, or until the deadline. If the change log does not
 * bring the writes in time, the replicator sends them.
 */
function replicateItems(states: ItemStates): Promise<Map<string, Acknowledgement>> {
  const { replicator, request } = states.attempt;
  const committed = states.itemsIn('committed');
  const writes = committed.map(({ state }) => state.commit.write);
  const areOperations = committed.every(({ state }) => state.commit.isOperation);
  return replicator.replicate(states.attempt, writes, {
    wantsWinners: checkAfterCommit(states) !== null,
    // The replicas must remember the request for step 2 of a retry. An operation on CRDT fields names it anyway.
    request: areOperations ? undefined : requestToRemember(request),
  });
}

/**
 * An item with a request record has skipped step 4, because an earlier try has brought it to its level. But this try
 * may ask for more copies or zones than that one.
 */
async function replicateRecorded(states: ItemStates): Promise<void> {
  if (!hasDemand(demandOf(states.attempt))) return;
  const recorded = states.itemsIn('acknowledged').filter(({ state }) => isRecorded(state.commit));
  const writes = recorded.map(({ state }) => state.commit.write);
  const acknowledgements = await states.attempt.replicator.replicate(
    { ...states.attempt, level: 'one' },
    writes,
  );
  for (const { item, state } of recorded) {
    const result = withAcks(states.attempt, state.result, acknowledgements.get(item.id)!);
    states.set(
      item.id,
      'error' in result ? { ...state, kind: 'failed', error: result.error } : { ...state, result },
    );
  }
}

function makeToken(states: ItemStates): Promise<Token | null> {
  const writes = states.commits().map(({ write }) => write);
  return tokenOfWrites(states.attempt, writes, states.attempt.router.replicas);
}

function collectResults(states: ItemStates, token: Token | null): Coordinated {
  const results = new Map<string, ItemResult>();
  const records = new Map<string, UnchangedKey>();
  for (const { id } of states.items) {
    const state = states.finalOf(id);
    results.set(id, state.kind === 'acknowledged' ? state.result : { id, error: state.error });
    if (state.commit?.record !== undefined) records.set(id, state.commit.record);
  }
  return { results, token, records, commits: states.commits() };
}

/** The error for the caller when no node has done the write. `node` is the one that refused it. */
export async function errorOfFailedWrite(
  { router, collection: { name }, deadline }: Attempt,
  cause: unknown,
  node: RoutedNode | null,
): Promise<PgquorumError> {
  if (node === null)
    return isPgquorumError(cause)
      ? cause
      : new PgquorumError('replicas_unavailable', 'no node with the shard accepts writes', { cause });
  // If the node cannot be asked whether the table was renamed or dropped, the statement's own error is reported.
  const changed = isKind(cause, 'stale-definition')
    ? await router.replicas
        .of(node)
        .findTableChange(name, deadline)
        .catch(() => null)
    : null;
  const known = changed ?? requestError(cause, name);
  return isPgquorumError(known)
    ? known
    : new PgquorumError('internal', `the write failed on node ${node.name}`, { cause });
}
