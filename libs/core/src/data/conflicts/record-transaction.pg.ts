/**
 * Runs a transaction about one conflict record on the primary of its shard, or on the next replica that can. Its writes
 * are local writes with a consistency level, like all others. It yields to users' writes: if it waits too long for a
 * lock, it is rolled back and repeated.
 */
import type pg from 'pg';
import { keyText } from '../../model/changes/change.ts';
import { readCollection, type CollectionRow } from '../../collections/catalog.pg.ts';
import { PgquorumError } from '../../platform/errors/error.ts';
import { isLockConflict, isNodeFailure } from '../../postgres/classify.ts';
import type { Deadline } from '../../postgres/deadline.ts';
import { requestError } from '../../postgres/request-error.ts';
import { remainingMs } from '../../postgres/session.pg.ts';
import { committing, type CommitProgress, begin } from '../../postgres/transaction.pg.ts';
import type { Node } from '../../cluster/nodes/node.pg.ts';
import {
  dotOf,
  versionView,
  type VersionColumns,
  type VersionView,
} from '../../model/versioning/version-view.ts';
import type { ShardNumber } from '../../model/versioning/version.ts';
import type { Consistency } from '../../platform/config/levels.ts';
import { retry } from '../../platform/loops.ts';
import { randomId } from '../../platform/runtime.ts';
import { lineOf } from '../../collections/writers.ts';
import { assertTopology, type ExpectedTopology } from '../routing/expected-topology.pg.ts';
import type { ReplicaRouter } from '../routing/replica-router.pg.ts';
import { withAcks, type LevelOptions, type LevelContext } from '../writes/acknowledgement.ts';
import type { QuorumReplicator } from '../writes/quorum-replicator.pg.ts';
import { encodeToken } from '../writes/token.ts';
import { checkConflictId } from './query.ts';
import { completedRecordSql, type ConflictJson } from '../../model/changes/conflict-record.ts';

/**
 * Shorter than Postgres's deadlock_timeout of one second, so that a deadlock ends this transaction and not a user's.
 */
const lockTimeoutMs = 400;
const pauseMs = 30;

/** The result of restoring or resolving: the version that the key has now. */
export interface Decided {
  readonly version: VersionColumns;
  /** False if the key had this version before. */
  readonly fresh: boolean;
}

type Work<T> = (client: pg.ClientBase, record: ConflictJson) => Promise<T>;

export interface RecordCall {
  readonly id: string;
  readonly deadline: Deadline;
  /** Undefined: the level of the collection, or else the configured one. */
  readonly level: Consistency | undefined;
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
  readonly replicator: QuorumReplicator;
  readonly level: Consistency;
}

export class RecordTransactions {
  readonly #parts: Parts;

  /** `level` applies if neither the call nor the collection names one. */
  constructor(parts: Parts) {
    this.#parts = parts;
  }

  /**
   * Runs `work` and brings its write to the requested level. `work` gets the record unlocked, because rows and versions
   * must be locked before records.
   */
  async run<T extends Decided>(
    call: RecordCall,
    work: Work<T>,
  ): Promise<{ readonly done: T; readonly answer: DecisionAnswer }> {
    const id = checkConflictId(call.id);
    const place = await this.#find(id, call.deadline);
    if (place === null) throw new PgquorumError('conflict_not_found', `conflict ${id}`);
    const { replicator, router } = this.#parts;
    router.nodes.checkTables(place.collection.name);
    const context: LevelContext = {
      collection: place.collection,
      deadline: call.deadline,
      level: call.level ?? place.collection.definition.consistency ?? this.#parts.level,
      onTimeout: call.onTimeout,
      fence: call.fence,
    };
    await replicator.checkFence(context);
    const unreachable = await replicator.unreachable(context, place.shard);
    if (unreachable !== null) throw unreachable;
    const { done, node, collection } = await this.#commit(id, { context, place }, work);
    return { done, answer: await this.#replicate({ ...context, collection }, { place, done, node }) };
  }

  /** Commits on the primary of the record's shard, or on the next replica that has the record. */
  async #commit<T>(
    id: string,
    { context, place }: { readonly context: LevelContext; readonly place: RecordPlace },
    work: Work<T>,
  ): Promise<{ done: T; node: Node; collection: CollectionRow }> {
    const { router, replicator } = this.#parts;
    const { deadline } = context;
    const { shard, key } = place;
    let committed: { done: T; node: Node; collection: CollectionRow } | undefined;
    await router.run([place], {
      collection: context.collection,
      deadline,
      writes: true,
      // Two nodes must not decide one conflict in different ways.
      waitsForLock: true,
      order: (_, { collection }) => router.nodes.inOrder(router.placement.replicasOf(collection, shard)),
      work: async (node, items, { collection }) => {
        const current = { ...context, collection };
        await replicator.catchUpAll(current, node, [{ id: key, shard }]);
        const { expected } = replicator.committingOn(node, current, items);
        const progress: CommitProgress = { commitSent: false };
        const onLock = () => node.locks.check({ collection: collection.name, access: 'write' }, deadline);
        try {
          const found = await node.run(deadline, (client) =>
            retryOnLock(client, { id, deadline, progress, expected, onLock }, work),
          );
          if (found === null) return items; // this node does not have the record yet
          committed = { done: found.done, node, collection };
          return [];
        } catch (cause) {
          if (!progress.commitSent) throw cause;
          throw new PgquorumError(
            'write_outcome_unknown',
            'the connection was lost during the commit; repeating the request is safe',
            { cause },
          );
        }
      },
      failed: (_, cause, node) => {
        if (node !== null) throw requestError(cause);
        if (cause === null) throw new PgquorumError('conflict_not_found', `conflict ${id}`);
        throw cause;
      },
    });
    return committed!;
  }

  async #replicate(
    context: LevelContext,
    { place, done, node }: { readonly place: RecordPlace; readonly done: Decided; readonly node: Node },
  ): Promise<DecisionAnswer> {
    const { router, replicator } = this.#parts;
    const { key: id, shard } = place;
    const dot = dotOf(done.version);
    const written = {
      id,
      shard,
      dots: [dot],
      coordinator: node.name,
      fresh: done.fresh,
      line: lineOf(context.collection, place),
    };
    const acknowledged = (await replicator.replicate(context, [written])).get(id)!;
    const version = versionView(done.version, (number) => router.nodes.nameOf(number));
    const answer = withAcks({ ...context, keyed: null }, { id, version }, acknowledged);
    if ('error' in answer) throw answer.error;
    const { acks, reached } = answer;
    const token = encodeToken({
      collection: context.collection.name,
      writes: [{ id, dot }],
      positions: [],
    });
    return { version, coordinator: node.name, acks, ...(reached === undefined ? {} : { reached }), token };
  }

  async #find(id: string, deadline: Deadline): Promise<RecordPlace | null> {
    for (const node of this.#parts.router.nodes.anyOrder()) {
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
  // Without the signal: a job that is stopped must not take the last lock conflict for the fault of the record.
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
    // `pgquorum.revive`: a row that comes back gets the CRDT fields that it had when it was deleted.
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
    for (const one of expected) await assertTopology(client, one);
    return { done: await work(client, record) };
  });
