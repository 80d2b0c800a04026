/**
 * Writes on one node. Those that wait for it at the same time share transactions (group-queue.ts),
 * if they do the same in the same collection.
 *
 * Each collection has its own queue. It takes at most half of the node's sessions for groups, half for requests that
 * run alone, and a quarter for those that wait for locked rows. If the whole table is locked, they fail with
 * `table_busy`, and the router finds another node.
 */
import { poolMax } from '../../postgres/driver/fields.pg.ts';
import type { Node } from '../../cluster/nodes/node.pg.ts';
import type { CollectionRow } from '../../collections/catalog.pg.ts';
import { isIndexedInWrites, sentAs } from '../../collections/definition.ts';
import type { ErrorCode } from '../../platform/errors/codes.ts';
import { isPgquorumError } from '../../platform/errors/error.ts';
import { retry, type RetryPolicy } from '../../platform/loops.ts';
import { isKind, isNodeFailure } from '../../postgres/classify.ts';
import type { Deadline } from '../../postgres/deadline.ts';
import { remainingMs } from '../../postgres/session.pg.ts';
import { sqlStateOf, hasCondition, isCondition } from '../../postgres/sqlstate.ts';
import type { CommitProgress } from '../../postgres/transaction.pg.ts';
import { expectAll } from '../routing/expected-topology.pg.ts';
import { GroupQueue, lastDeadline, type Failure, type Grouped } from './group-queue.ts';
import type { KeyItem, WriteItem } from './item.ts';
import {
  deleteOn,
  upsertOn,
  type CommitChecks,
  type NodeOutcome,
  type WriteOptions,
  type WritePart,
} from './transaction.pg.ts';
import { Waves } from './waves.ts';

/** The kind of a write. Only requests with the same object share a transaction. */
export interface WriteKind<T extends KeyItem, R = NodeOutcome> {
  readonly writeOn: (
    node: Node,
    collection: CollectionRow,
    options: Omit<WriteOptions<T>, 'table'>,
  ) => Promise<R>;
  readonly bytesOf: (item: T) => number;
  /**
   * Whether the write depends on the row as it is. Then the coordinator first gets what a majority has of the row.
   * Other writes are checked afterwards (beaten-writes.pg.ts).
   */
  readonly readsRows?: (collection: CollectionRow) => boolean;
}

/** An earlier write that the coordinator lacks would become a conflict, and the resolver might prefer it. */
const hasResolver = ({ definition }: CollectionRow): boolean => definition.conflicts.strategy === 'custom';

/** An upsert keeps the other columns of an attached table, and CRDT fields unless the row was deleted. */
const keepsParts = ({ definition: { attached, conflicts } }: CollectionRow): boolean =>
  attached !== undefined || Object.keys(conflicts.crdt ?? {}).length > 0;

export const upserting: WriteKind<WriteItem> = {
  writeOn: async (node, { table, definition }, options) => {
    const { vectorType, conflicts } = definition;
    const vectorOid = await node.vectorOid(sentAs[vectorType]);
    return upsertOn({ ...options, table, vectorOid, vectorType, models: conflicts.models });
  },
  bytesOf: ({ embedding, metadata }) => (embedding?.length ?? 0) + (metadata?.length ?? 0),
  readsRows: (collection) => keepsParts(collection) || hasResolver(collection),
};
export const deleting: WriteKind<KeyItem> = {
  writeOn: (_node, { table }, options) => deleteOn({ ...options, table }),
  readsRows: hasResolver,
  bytesOf: () => 0,
};

export interface NodeWrite<T extends KeyItem, R = NodeOutcome> {
  readonly verb: WriteKind<T, R>;
  readonly collection: CollectionRow;
  readonly part: WritePart<T>;
  readonly expected: CommitChecks['expected'];
  readonly deadline: Deadline;
  readonly progress: CommitProgress;
  /** Resolves when the request is answered. Set if later writes may wait for that (waves.ts). */
  readonly answered?: Promise<void> | undefined;
}

type Queued = NodeWrite<KeyItem, unknown> & Grouped;
type Queue = GroupQueue<Queued, unknown>;

/** The statement timeout of groups, so that one request's slow triggers do not delay the others for long. */
const groupStatementMs = 1000;
/** If a group begins later than this by the node's clock, the node was frozen or its clock was set. */
const groupBeginsWithinMs = 1000;
/**
 * Without a vector index on the table, a transaction costs more than its rows, and more sessions would only mean
 * smaller groups. A second one helps only if a group takes long, because the node is far away or its disk is slow.
 */
export const cheapGroups = { groupsMax: 2, apartMs: 10 };

const transientTries = 5;

export class SharedWrites {
  readonly #queues = new WeakMap<Node, Map<string, Queue>>();
  readonly #waves = new Map<string, Waves>();

  /** Resolves with the outcome of the whole transaction, which may have keys of other requests too. */
  async write<T extends KeyItem, R>(node: Node, write: NodeWrite<T, R>): Promise<R> {
    const { name } = write.collection;
    let waves = this.#waves.get(name);
    if (waves === undefined) this.#waves.set(name, (waves = new Waves(() => this.#waves.delete(name))));
    await waves.turn(write.answered);
    let queues = this.#queues.get(node);
    if (queues === undefined) this.#queues.set(node, (queues = new Map()));
    let queue = queues.get(name);
    if (queue === undefined) queues.set(name, (queue = queueFor(node, write.collection)));
    const { verb, part, progress } = write;
    try {
      return (await queue.run({
        ...(write as unknown as NodeWrite<KeyItem, unknown>),
        keys: part.items.map(({ id }) => id),
        bytes: part.items.reduce((sum, item) => sum + verb.bytesOf(item), 0),
        inDoubt: () => {
          progress.commitSent = true;
        },
      })) as R;
    } finally {
      if (queue.isIdle && queues.get(name) === queue) queues.delete(name);
    }
  }
}

function queueFor(node: Node, { definition }: CollectionRow): Queue {
  const half = Math.max(1, poolMax(node.pool) >> 1);
  return new GroupQueue({
    ...(!isIndexedInWrites(definition) && half > 1 ? cheapGroups : { groupsMax: half, apartMs: 0 }),
    aloneMax: half,
    mayShare: (one, other) => one.verb === other.verb && one.collection === other.collection,
    runGroup: (group, lockTimeoutMs) => runGroup(node, group, lockTimeoutMs),
    runAlone: (one, lockTimeoutMs) =>
      retry(() => runOn(node, [one], { ...one, lockTimeoutMs, isGroup: false }), afterRaces),
    classify: classifyGroupFailure,
    node,
  });
}

/** Errors of the session, not of a write. */
const sessionCodes: readonly ErrorCode[] = ['node_unreachable', 'overloaded', 'timeout', 'table_busy'];

/** Disk, memory or a configured limit did not suffice. One of the requests may have needed too much. */
const outOfResources = ['disk_full', 'out_of_memory', 'configuration_limit_exceeded'] as const;

/** For a GroupQueue whose groups run on a node. */
export function classifyGroupFailure(cause: unknown): Failure {
  // This was thrown before the commit, and concerns the write of a single request.
  if (isPgquorumError(cause) && !sessionCodes.includes(cause.code)) return 'own';
  const sqlstate = sqlStateOf(cause);
  if (sqlstate === null || (isNodeFailure(cause) && !isCondition(sqlstate, ...outOfResources))) return 'all';
  if (isCondition(sqlstate, 'lock_not_available')) return 'locked';
  return isKind(cause, 'deadlock', 'later-model') || isCondition(sqlstate, 'query_canceled')
    ? 'again'
    : 'own';
}

async function runGroup(node: Node, group: readonly Queued[], lockTimeoutMs: number): Promise<unknown> {
  const limits = { lockTimeoutMs, isGroup: true };
  const [first, ...others] = group;
  if (others.length === 0) return runOn(node, group, { ...first!, ...limits });
  const progress: CommitProgress = { ...first!.progress, commitSent: false };
  try {
    return await runOn(node, group, {
      deadline: lastDeadline(group),
      progress,
      ...limits,
    });
  } catch (cause) {
    for (const one of group) one.progress.commitSent = progress.commitSent;
    throw cause;
  }
}

interface RunOptions extends Pick<Queued, 'deadline' | 'progress'> {
  readonly lockTimeoutMs: number;
  /** A group's transaction must be short, even with one request. Only then may its commit be sent with the writes. */
  readonly isGroup: boolean;
}

async function runOn(
  node: Node,
  group: readonly Queued[],
  { deadline, progress, lockTimeoutMs, isGroup }: RunOptions,
): Promise<unknown> {
  const { verb, collection } = group[0]!;
  const use = { collection: collection.name, access: 'write' } as const;
  await node.locks.checkKnown(use, deadline);
  try {
    return await node.run(deadline, (client) =>
      verb.writeOn(node, collection, {
        client,
        parts: group.map(({ part }) => part),
        expected: expectAll(group.flatMap(({ expected }) => expected)),
        timeoutMs: Math.min(remainingMs(deadline), isGroup ? groupStatementMs : Infinity),
        progress,
        lockTimeoutMs,
        notBeforeMs: Math.max(...group.map(({ part }) => part.request.notBeforeMs ?? 0)),
        ...(isGroup ? beginsSoon(node) : {}),
      }),
    );
  } catch (cause) {
    if (hasCondition(cause, 'lock_not_available')) await node.locks.check(use, deadline);
    throw cause;
  }
}

const beginsSoon = ({ nowMs }: Node): { readonly beginsBeforeMs?: number } =>
  nowMs === null ? {} : { beginsBeforeMs: nowMs + groupBeginsWithinMs };

/**
 * Repeats a transaction after a deadlock with another writer, or after another transaction wrote a later model. The
 * failed try was rolled back.
 */
const afterRaces: RetryPolicy = {
  on: (cause) => isKind(cause, 'deadlock', 'later-model'),
  attempts: transientTries,
};
