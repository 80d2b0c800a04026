/**
 * Runs a transaction about one conflict record on the primary of its shard, or else on the next available replica. Its
 * writes are ordinary writes of that node, and have a consistency level like all others. Users' writes have priority:
 * if the transaction waits too long for a lock, it is rolled back and repeated.
 */
import type pg from 'pg';
import type { Node } from '../../nodes/index.pg.ts';
import { readCollection, type CollectionRow } from '../../tables/catalog.pg.ts';
import { generationOf } from '../../tables/writers.ts';
import { keyText } from '../../model/changes/change.ts';
import { completedRecordSql, type ConflictJson } from '../../model/changes/conflict-record.ts';
import {
  dotOf,
  versionView,
  type VersionColumns,
  type VersionView,
} from '../../model/versioning/version-view.ts';
import type { ShardNumber } from '../../model/versioning/version.ts';
import type { Consistency } from '../../platform/config/choices.ts';
import { PgquorumError } from '../../platform/errors/error.ts';
import { retry } from '../../platform/loops.ts';
import { randomId } from '../../platform/runtime.ts';
import { isLockConflict, isNodeFailure } from '../../postgres/classify.ts';
import { remainingMs, type Deadline } from '../../postgres/deadline.ts';
import { requestError } from '../../postgres/request-error.ts';
import { committing, begin, type CommitProgress } from '../../postgres/transaction.pg.ts';
import {
  catchUpAll,
  type CommittedWrite,
  type ExpectedTopology,
  type KeyItem,
  type LevelContext,
  type LevelOptions,
  type NodeAttempt,
  type WriteKind,
  type WriteExecutor,
} from '../../quorum/index.ts';
import { assertTopology, type ReplicaRouter } from '../../quorum/index.pg.ts';
import { checkConflictId } from './query.ts';

/**
 * Shorter than Postgres's deadlock_timeout of one second, so that a deadlock ends this transaction and not a user's.
 */
const lockTimeoutMs = 400;
const pauseMs = 30;

/** The result of restoring or resolving: the version that the key has now. */
export interface Decided {
  readonly version: VersionColumns;
  /** False if nothing was written, because the key already had this version. */
  readonly fresh: boolean;
}

type Work<T> = (client: pg.ClientBase, record: ConflictJson) => Promise<T>;

export interface RecordCall {
  readonly id: string;
  readonly deadline: Deadline;
  /** The consistency level. If undefined, the collection's level applies, or else the configured default. */
  readonly level: Consistency | undefined;
  readonly demand?: LevelContext['demand'];
  readonly onTimeout: LevelOptions['onTimeout'];
  readonly fence?: LevelContext['fence'];
}

/** The part of the answer that is about the write. */
export interface DecisionAnswer {
  readonly version: VersionView;
  readonly coordinator: string;
  readonly acks: readonly string[];
  /** The level that was reached, if it is lower than the requested one. */
  readonly reached?: Consistency;
  /** A read with this token sees the write. */
  readonly token: string;
}

interface RecordPlace {
  readonly collection: CollectionRow;
  readonly shard: ShardNumber;
  /** Text of the key. */
  readonly key: string;
}

interface Parts {
  readonly router: ReplicaRouter;
  readonly executor: WriteExecutor;
  readonly level: Consistency;
}

export class RecordTransactions {
  readonly #parts: Parts;

  /** `parts.level` applies if neither the call nor the collection names a consistency level. */
  constructor(parts: Parts) {
    this.#parts = parts;
  }

  /**
   * Runs `work` and replicates its write to the requested level. `work` gets the record unlocked, because rows and
   * versions must be locked before records.
   */
  async run<T extends Decided>(
    call: RecordCall,
    work: Work<T>,
  ): Promise<{ readonly done: T; readonly answer: DecisionAnswer }> {
    const id = checkConflictId(call.id);
    const place = await this.#find(id, call.deadline);
    if (place === null) throw new PgquorumError('conflict_not_found', `conflict ${id}`);
    const { executor, router } = this.#parts;
    const { collection, shard, key } = place;
    router.nodes.checkTables(collection.name);
    const { deadline, demand, onTimeout, fence } = call;
    const level = call.level ?? collection.definition.consistency ?? this.#parts.level;
    const context = {
      collection,
      deadline,
      level,
      demand,
      onTimeout,
      fence,
      keyed: null,
      coordinator: 'primary',
    } as const;
    let done: T | undefined;
    const kind = deciding(id, async (client, record) => (done = await work(client, record)));
    const { version, coordinator, acks, reached, token } = await executor.writeOne(
      context,
      { id: key, shard },
      kind,
    );
    return {
      done: done!,
      answer: { version, coordinator, acks, ...(reached === undefined ? {} : { reached }), token },
    };
  }

  async #find(id: string, deadline: Deadline): Promise<RecordPlace | null> {
    for (const node of this.#parts.router.nodes.fullOrder()) {
      try {
        const found = await node.run(deadline, async (client) => {
          const record = await readRecord(client, id, '');
          const collection = record && (await readCollection(client, record.collection));
          return (
            collection && {
              collection,
              shard: record.shard as ShardNumber,
              key: keyText(record.key_texts),
            }
          );
        });
        if (found !== null) return found;
      } catch (cause) {
        if (!isNodeFailure(cause)) throw requestError(cause);
      }
    }
    return null;
  }
}

/** Commits on the primary of the record's shard, or on the next replica that has the record. */
const deciding = (id: string, work: Work<Decided>): WriteKind<KeyItem> => ({
  // Two nodes must not decide one conflict in different ways. So all gateways try the nodes in the same order, even if
  // a node's commits hang.
  order: ({ nodes, placement }, collection, { shard }) =>
    nodes.inOrder(placement.replicasOf(collection, shard)),
  waitsForLock: () => true,
  async commit(attempt: NodeAttempt & { readonly node: Node }, items) {
    const { router, node, collection, deadline, progress, expected } = attempt;
    await catchUpAll(router, attempt, node, items);
    const onLock = () => node.locks.check({ collection: collection.name, access: 'write' }, deadline);
    const found = await node
      .run(deadline, (client) => retryOnLock(client, { id, deadline, progress, expected, onLock }, work))
      .catch((cause: unknown) => {
        if (!progress.commitSent) throw cause;
        throw new PgquorumError(
          'write_outcome_unknown',
          'the connection was lost during the commit; repeating the request is safe, unless a trigger counts its write',
          { cause },
        );
      });
    if (found === null) return new Map(); // this node does not have the record yet
    const item = items[0]!;
    const { version, fresh } = found.done;
    const write: CommittedWrite = {
      ...item,
      kind: fresh ? 'new' : 'found',
      dots: [dotOf(version)],
      coordinator: node.name,
      generation: generationOf(collection, item),
    };
    const shown = versionView(version, (number) => router.nodes.nameOf(number));
    const result = { ...item, version: shown, coordinator: node.name, acks: [node.name] };
    return new Map([[item.id, { write, result, onLoss: { kind: 'accept' } }]]);
  },
  explainRefusal: (_attempt, _items, cause) =>
    Promise.resolve(cause === null ? new PgquorumError('conflict_not_found', `conflict ${id}`) : null),
});

export async function readRecord(
  client: pg.ClientBase,
  id: string,
  suffix: '' | ' for update',
): Promise<ConflictJson | null> {
  const found = await client.query<{ record: ConflictJson }>(
    `select ${completedRecordSql('c')} as record from pgquorum.conflict c where c.id = $1${suffix}`,
    [id],
  );
  return found.rows[0]?.record ?? null;
}

interface Attempt {
  readonly id: string;
  readonly deadline: Deadline;
  readonly progress: CommitProgress;
  readonly expected: readonly ExpectedTopology[];
  /** Called after a lock timeout. Rejects if there should be no further attempt. */
  readonly onLock?: () => Promise<void>;
}

/** Repeats the transaction until it gets its locks. Returns null if the record is not on this node. */
export function retryOnLock<T>(
  client: pg.ClientBase,
  attempt: Attempt,
  work: Work<T>,
): Promise<{ done: T } | null> {
  // Leave the abort signal out of the deadline. With it, a job that is stopped would report the last lock conflict as a
  // failure of this record.
  const deadline = { atMs: attempt.deadline.atMs };
  return retry(() => once(client, attempt, work), {
    on: isLockConflict,
    onRetry: attempt.onLock,
    everyMs: pauseMs,
    deadline,
    reserveMs: 0,
  });
}

const once = <T>(
  client: pg.ClientBase,
  { id, deadline, progress, expected }: Attempt,
  work: Work<T>,
): Promise<{ done: T } | null> =>
  committing(client, progress, async () => {
    // With `pgquorum.revive`, a deleted row that is restored gets the CRDT fields that it had when it was deleted.
    await begin(client, {
      settings: {
        'pgquorum.request': randomId(),
        'pgquorum.revive': 'on',
        lock_timeout: lockTimeoutMs,
        statement_timeout: Math.max(1, Math.ceil(remainingMs(deadline))),
      },
    });
    const record = await readRecord(client, id, '');
    if (record === null) return null;
    const { collection, shard } = record;
    if (!expected.some(({ kind }) => kind === 'replicas'))
      await assertTopology(client, { kind: 'replicas', collection, shards: [shard], epochs: [null] });
    for (const topology of expected) await assertTopology(client, topology);
    return { done: await work(client, record) };
  });
