/**
 * Keeps users' triggers from counting twice for one request. Two tries of a request merge as one write of their row,
 * but the increments of their triggers would add up. So a node rolls back a request's write that changes a counter, or
 * whose triggers change CRDT fields, unless the write has a valid try id (pgquorum.may_count). That is a random uuid.
 * A fence on a node names the only try id that is valid there for a key (pgquorum.request_fence).
 *
 * Invariant: of all writes that a request makes of one key, at most one commits with a try id.
 * - The first try takes a try id without asking. It is valid on each node that has no fence for the key.
 * - Any other try first sets a fence on all nodes, which makes earlier try ids invalid. Each node answers whether the
 *   request has written the key. A majority is not enough, because the first try commits on a single node.
 * - A try fences its own node before the others. So of two concurrent tries, one fences the other, or finds its write.
 * - A request that writes a key again, because its first write has lost, gets no try id.
 *
 * A node finds a try by the version that it has written. So a try stays unnoticed if a trigger has skipped its row, or
 * if only a lost node had that row. Decisions about conflicts have no idempotency key, and need no try id.
 */
import type { RoutedNode } from '../../nodes/index.ts';
import { PgquorumError } from '../../platform/errors/error.ts';
import { randomId } from '../../platform/runtime.ts';
import { awaitAll } from '../../postgres/await-all.ts';
import { hasCondition } from '../../postgres/sqlstate.ts';
import type { KeyItem } from '../replica/writes.ts';
import { cannotAnswer } from '../routing/router.ts';
import { findEarlierTries } from './earlier-tries.ts';
import type { ItemStates } from './item-states.ts';
import type { Attempt, RoutedAttempt } from './write-kind.ts';

/** Commits with `send` (step 3). If the node refuses the items because triggers count, repeats that with a try id. */
export async function commitCountingOnce(
  states: ItemStates,
  attempt: RoutedAttempt,
  items: readonly KeyItem[],
  send: (states: ItemStates, attempt: RoutedAttempt, items: readonly KeyItem[]) => Promise<KeyItem[]>,
): Promise<KeyItem[]> {
  const { counting, collection, request } = attempt;
  const commitWith = (tryId: string, sent: readonly KeyItem[]): Promise<KeyItem[]> =>
    send(states, { ...attempt, request: { ...request, tryId } }, sent).catch((cause: unknown) => {
      throw hasCondition(cause, 'may_not_count') ? otherTryCounts() : cause;
    });
  if (isFirstTry(attempt) && counting.has(collection.name)) return commitWith(randomId(), items);
  try {
    return await send(states, attempt, items);
  } catch (cause) {
    if (!hasCondition(cause, 'may_not_count')) throw cause;
    counting.add(collection.name);
    if (isFirstTry(attempt)) return commitWith(randomId(), items);
    if (!mayFence(attempt)) throw cause;
  }
  const { tryId, written } = await fenceOtherTries(attempt, items);
  await findEarlierTries(states, items, attempt);
  const left = states.uncommitted(items);
  if (left.some(({ id }) => written.has(id))) throw otherTryCounts();
  return left.length === 0 ? [] : commitWith(tryId, left);
}

const isFirstTry = ({ keyed, request }: Attempt): boolean =>
  (keyed === null || keyed.isRetry === false) &&
  request.mayBeCommitted !== true &&
  request.mustNotCount !== true;

/** The nodes can find the earlier tries only of a request with an idempotency key. */
const mayFence = ({ request }: Attempt): boolean => request.bodyHash !== null && request.lost === undefined;

interface Fenced {
  /** Valid only on the node that was fenced first. */
  readonly tryId: string;
  /** The keys that another try has written, by id. The try id must not be used for them. */
  readonly written: ReadonlySet<string>;
}

async function fenceOtherTries(
  { router: { nodes, replicas }, request, collection, deadline, node: writer }: RoutedAttempt,
  items: readonly KeyItem[],
): Promise<Fenced> {
  const others = nodes.counted.filter((node) => node !== writer);
  const down = others.find(({ isUp }) => !isUp);
  if (down !== undefined) throw cannotTell(down);
  const tryId = randomId();
  const fence = { tryId, collection: collection.name, ids: items.map(({ id }) => id) };
  const setOn = async (node: RoutedNode): Promise<readonly string[]> => {
    const written = await replicas
      .of(node)
      .fenceTries({ request, deadline }, fence)
      .catch((cause: unknown) => {
        throw cannotAnswer(node, cause) ? cannotTell(node, cause) : cause;
      });
    if (written === null) throw cannotTell(node);
    return written;
  };
  const onWriter = await setOn(writer);
  const onOthers = await awaitAll(others.map(setOn));
  return { tryId, written: new Set([...onWriter, ...onOthers.flat()]) };
}

const cannotTell = ({ name }: RoutedNode, cause?: unknown): PgquorumError =>
  new PgquorumError(
    'write_outcome_unknown',
    `a trigger counts this write, and node ${name} cannot tell whether it has an earlier try; repeat it when ` +
      'that node is back or removed (a first try with Idempotency-Retry: false does not need it)',
    { cause },
  );

const otherTryCounts = (): PgquorumError =>
  new PgquorumError(
    'write_outcome_unknown',
    'a trigger counts this write, and another try may have committed it',
  );
