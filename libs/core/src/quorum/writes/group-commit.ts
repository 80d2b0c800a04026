/**
 * Commits writes on one node. Writes that wait for the node at the same time share a transaction
 * (quorum/replica/group-queue.ts), if they are of the same kind and in the same collection.
 *
 * Each collection has its own queue. A queue takes at most half of the node's sessions for groups, half for requests
 * that run alone, and a quarter for requests that wait for locked rows. If the whole table is locked, the writes fail
 * with `table_busy`, and the router finds another node.
 */
import { retry, type RetryPolicy } from '../../platform/loops.ts';
import { inSpan, traced, type Span } from '../../platform/observability/tracing.ts';
import { randomHex } from '../../platform/runtime.ts';
import { isKind } from '../../postgres/classify.ts';
import { expectAll } from '../replica/expected-topology.ts';
import { classifyGroupFailure, GroupQueue, lastDeadline, type Grouped } from '../replica/group-queue.ts';
import type { Replica } from '../replica/port.ts';
import { bytesOf, type WriteGroup, type KeyItem, type WritePart } from '../replica/writes.ts';
import { CommitDelay } from './commit-delay.ts';

/** Commits one kind of write. Requests share a transaction only if they use the same `GroupWrite` object. */
export interface GroupWrite<T extends KeyItem, R> {
  commitOn(replica: Replica, group: WriteGroup<T>): Promise<R>;
}

export interface NodeWrite<T extends KeyItem, R> extends Pick<
  WriteGroup<T>,
  'collection' | 'expected' | 'deadline' | 'progress'
> {
  readonly write: GroupWrite<T, R>;
  readonly part: WritePart<T>;
  /** Resolves when the request is answered. If set, later writes may be delayed until then (commit-delay.ts). */
  readonly answered?: Promise<void> | undefined;
}

type Queued = NodeWrite<KeyItem, unknown> & Grouped & { readonly span: Span | undefined };
type Queue = GroupQueue<Queued, unknown>;

/** Repeats a transaction after a deadlock with another writer. The failed try was rolled back. */
const afterDeadlocks: RetryPolicy = { on: (cause) => isKind(cause, 'deadlock'), attempts: 5 };

export class GroupCommit {
  readonly #queues = new WeakMap<Replica, Map<string, Queue>>();
  readonly #delays = new Map<string, CommitDelay>();

  /** Resolves with the outcome of the whole transaction, which may have keys of other requests too. */
  commit<T extends KeyItem, R>(replica: Replica, write: NodeWrite<T, R>): Promise<R> {
    const about = () => ({
      'pgquorum.node': replica.node.name,
      'pgquorum.collection': write.collection.name,
      'pgquorum.keys': write.part.items.length,
    });
    // The queue runs the transactions of other requests too, so its work belongs to no single trace.
    return traced('commit', about, (span) => inSpan(undefined, () => this.#enqueue(replica, write, span)));
  }

  async #enqueue<T extends KeyItem, R>(
    replica: Replica,
    write: NodeWrite<T, R>,
    span: Span | undefined,
  ): Promise<R> {
    const {
      collection: { name },
      part,
      progress,
    } = write;
    let delay = this.#delays.get(name);
    if (delay === undefined)
      this.#delays.set(name, (delay = new CommitDelay(() => this.#delays.delete(name))));
    await delay.admit(write.answered);
    let queues = this.#queues.get(replica);
    if (queues === undefined) this.#queues.set(replica, (queues = new Map()));
    let queue = queues.get(name);
    if (queue === undefined) queues.set(name, (queue = queueFor(replica)));
    try {
      return (await queue.run({
        ...write,
        span,
        keys: part.items.map(({ id }) => id),
        bytes: part.items.reduce((sum, item) => sum + bytesOf(item), 0),
        inDoubt: () => {
          progress.commitSent = true;
        },
      })) as R;
    } finally {
      if (queue.isIdle && queues.get(name) === queue) queues.delete(name);
    }
  }
}

function queueFor(replica: Replica): Queue {
  const half = Math.max(1, replica.node.connectionsMax >> 1);
  return new GroupQueue({
    groupsMax: half,
    aloneMax: half,
    mayShare: (request, other) => request.write === other.write && request.collection === other.collection,
    runGroup: (group, lockTimeoutMs) => commitTogether(replica, group, { lockTimeoutMs, isShort: true }),
    runAlone: (request, lockTimeoutMs) =>
      retry(() => commitTogether(replica, [request], { lockTimeoutMs, isShort: false }), afterDeadlocks),
    classify: classifyGroupFailure,
    node: replica.node,
  });
}

async function commitTogether(
  replica: Replica,
  group: readonly Queued[],
  limits: Pick<WriteGroup<KeyItem>, 'lockTimeoutMs' | 'isShort'>,
): Promise<unknown> {
  const first = group[0]!;
  let id: string | undefined;
  for (const { span } of group)
    span?.note({ 'pgquorum.group.id': (id ??= randomHex(8)), 'pgquorum.group.requests': group.length });
  const progress = group.length === 1 ? first.progress : { ...first.progress, commitSent: false };
  try {
    return await first.write.commitOn(replica, {
      collection: first.collection,
      parts: group.map(({ part }) => part),
      expected: expectAll(group.flatMap(({ expected }) => expected)),
      deadline: lastDeadline(group),
      progress,
      ...limits,
    });
  } catch (cause) {
    for (const request of group) request.progress.commitSent = progress.commitSent;
    throw cause;
  }
}
