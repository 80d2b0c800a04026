/**
 * Transactions with an idempotency key. They use request records, as other writes do (../writes/records.ts). The record
 * `commit` is written together with the rows, and has the answer.
 *
 * A node may commit and fail before any other node has the record. If a transaction is sent in a single request, the
 * versions of its rows name its idempotency key, so a second try counts as the same write. An open transaction gets its
 * key only with the commit, and a second try may write other rows. So an open transaction first stores the record
 * `attempt` on a majority. This record names the nodes on which the transaction is about to commit. A later try on
 * other nodes commits only after a node of the attempt has confirmed that the attempt will never commit, by storing the
 * record `abort`. Tries that share a node wait for each other there (pgquorum.lock_request).
 *
 * A single request also needs an `attempt` if users' triggers count, because the increments of two tries would add up.
 */
import { withFirst, type RoutedNode } from '#core/nodes/index.ts';
import type { TransactionKey } from '#core/topology/index.ts';
import type { RequestRecord } from '#core/model/changes/change.ts';
import type { Consistency } from '#core/platform/config/choices.ts';
import { hasRetryCode } from '#core/platform/errors/error.ts';
import { parseLossless } from '#core/platform/requests/lossless-json.ts';
import { isNodeFailure } from '#core/postgres/classify.ts';
import type { Deadline } from '#core/postgres/deadline.ts';
import { hasCondition } from '#core/postgres/sqlstate.ts';
import {
  findRecords,
  isMajorityUp,
  replicateRecord,
  storeRecord,
  type Replicas,
  type Router,
} from '#core/quorum/index.ts';
import { aborted } from './errors.ts';
import { commitContent, isComplete, type Committed, type KeyAtLevel } from './outcome.ts';
import type { TransactionReplicas } from './port.ts';
import type { TransactionParts } from './transaction.ts';

export interface KeyedPlan {
  readonly uuid: string;
  readonly key: KeyAtLevel;
  readonly deadline: Deadline;
}

const recordOf = (
  { request, bodyHash }: TransactionKey,
  kind: RequestRecord['kind'],
  name: string,
  content: string | null = null,
): RequestRecord => ({ request, bodyHash, kind, name, content, atMs: null });

const contentOf = ({ kind, content }: RequestRecord): Committed[] =>
  kind === 'commit' && content !== null ? [parseLossless(content) as Committed] : [];

const find = (replicas: Replicas, key: KeyAtLevel, deadline: Deadline): Promise<RequestRecord[]> =>
  findRecords(replicas, key, {
    level: key.level,
    deadline,
    isFinal: (record) => contentOf(record).some(isComplete),
  });

/**
 * Returns the commit among the records, or null. A commit that a replicator has redone from the Raft log has a record
 * without a complete answer.
 */
function committedOf(records: readonly RequestRecord[], key: KeyAtLevel): Committed | null {
  const answers = records.flatMap(contentOf);
  const answered = answers.find(isComplete) ?? answers[0];
  const record = records.find(({ kind }) => kind === 'commit');
  return (
    answered ?? (record ? { id: record.name.split(' ')[0]!, level: null, rows: [], redone: [], key } : null)
  );
}

/** Finds the transaction that has committed with this key. */
export const findByKey = async (
  replicas: Replicas,
  key: KeyAtLevel,
  deadline: Deadline,
): Promise<Committed | null> => committedOf(await find(replicas, key, deadline), key);

/**
 * Like `findByKey`, for an open transaction that is about to commit on these nodes. If it returns null, no other
 * transaction with the key commits without using one of these nodes. Of two attempts, at least one sees the other,
 * because each stores its record before it reads the others.
 */
export async function attemptKey(
  { router: { nodes, replicas }, replicas: transactions }: TransactionParts,
  { uuid, key, deadline }: KeyedPlan,
  writers: readonly RoutedNode[],
): Promise<Committed | null> {
  const level = key.level === 'one' ? 'one' : 'quorum';
  // Fail at once without a majority, so that the transaction does not hold its locks while it waits for nodes.
  if (level !== 'one' && !isMajorityUp(nodes))
    throw aborted('node', 'an idempotency key needs a majority of the nodes, but fewer are up');
  const names = writers.map(({ name }) => name);
  const stored = await storeRecord(
    replicas,
    nodes.fullOrder(),
    deadline,
    recordOf(key, 'attempt', uuid, names.join(' ')),
  );
  if ((await replicateRecord(replicas, stored, { level, deadline })) !== level)
    throw aborted('node', 'too few nodes have stored the idempotency key in time');
  const records = await find(replicas, key, deadline);
  let committed = committedOf(records, key);
  const ended = new Set([uuid, ...records.flatMap(({ kind, name }) => (kind === 'abort' ? [name] : []))]);
  for (const { kind, name, content } of records) {
    const others = kind === 'attempt' && content ? content.split(' ') : [];
    if (committed !== null || ended.has(name) || others.some((other) => names.includes(other))) continue;
    // Skip an attempt whose nodes were all removed from the cluster. A commit that only they had is lost.
    const members = others.flatMap((other) => nodes.byName(other) ?? []);
    if (members.length === 0) continue;
    committed = await endAttempt(transactions, members, { uuid: name, key, deadline });
    ended.add(name);
  }
  return committed;
}

/**
 * Asks one node of an earlier attempt whether the attempt has committed. If not, returns null, and the node stores
 * `abort` so that the attempt never commits.
 */
async function endAttempt(
  replicas: TransactionReplicas,
  writers: readonly RoutedNode[],
  { uuid, key, deadline }: KeyedPlan,
): Promise<Committed | null> {
  try {
    const abort = recordOf(key, 'abort', uuid);
    return committedOf(
      await withFirst(writers, (node) => replicas.of(node).endAttempt(abort, deadline)),
      key,
    );
  } catch (cause) {
    const isSilent = isNodeFailure(cause) || hasRetryCode(cause);
    if (!isSilent && !hasCondition(cause, 'lock_not_available')) throw cause;
    const names = writers.map(({ name }) => name).join(', ');
    throw aborted(
      'node',
      `an earlier transaction may have committed this idempotency key on ${names}`,
      cause,
    );
  }
}

/**
 * Stores the record `abort` for an attempt that has certainly not committed. Later tries then need not ask its nodes,
 * which may be down.
 */
export const abortAttempt = (
  { nodes, replicas }: Router,
  { uuid, key, deadline }: KeyedPlan,
): Promise<unknown> => storeRecord(replicas, nodes.fullOrder(), deadline, recordOf(key, 'abort', uuid));

/** Replicates the record of a committed transaction. Returns the level that the record has reached. */
export async function replicateCommit(
  { nodes, replicas }: Router,
  committed: Committed & { readonly key: KeyAtLevel },
  { level, deadline }: { readonly level: Consistency; readonly deadline: Deadline },
): Promise<Consistency> {
  const { id, key, visibleOn } = committed;
  const record = recordOf(key, 'commit', id.split('.')[0]!, commitContent(committed));
  // A transaction without any operation has used no node, so its record is not stored anywhere yet.
  const stored =
    visibleOn?.length === 0 && committed.rows.length === 0
      ? await storeRecord(replicas, nodes.fullOrder(), deadline, record)
      : { record, acked: visibleOn ?? [] };
  return replicateRecord(replicas, stored, { level, deadline });
}
