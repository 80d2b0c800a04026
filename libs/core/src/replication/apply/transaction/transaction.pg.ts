/**
 * The apply transaction. These rules keep it correct:
 * - A row and its version change together or not at all. Versions are written by compare-and-set against what the plan
 *   was made from. If the number of written versions is wrong, a local write was committed in between: the statement
 *   refuses the commit, everything is rolled back, and the transaction is repeated.
 * - Rows are locked before versions, and both in key order, as users' statements lock them. The version of a tombstone
 *   is never locked before its row exists: a user's insert would hold the row and wait for our lock, while we wait for
 *   the row.
 * - The applier yields to users: it has a short lock_timeout, then starts over.
 * - The commit is sent together with the writes. So no answer may need a check on this side before the commit:
 *   everything that can go wrong must make a statement fail, or refuse the commit.
 * - One statement takes the locks and a later one reads. A locking statement may return rows from its older snapshot.
 */
import type pg from 'pg';
import { keyText, type DataChange, type KeyTexts } from '../../../model/changes/change.ts';
import { hasCode, PgquorumError } from '../../../platform/errors/error.ts';
import { isConnectionError } from '../../../postgres/classify.ts';
import { flushSql } from '../../../postgres/flush.pg.ts';
import { failpoint } from '../../../platform/faults/failpoint.ts';
import { rollBack, beginRefusable, commitUnlessRefused } from '../../../postgres/transaction.pg.ts';
import { versionRows } from './prefer-row.pg.ts';
import { causedRows } from './caused-changes.ts';
import {
  AttemptUnfit,
  ConcurrentLocalWrite,
  CopyRefused,
  RowsStillReferenced,
  ShardRolesChanged,
  type ApplyCounts,
} from '../target/outcomes.ts';
import type { RowWriting } from './row-writes.pg.ts';
import type { ApplySession } from '../target/session.pg.ts';
import type { Watermark } from '../reached.ts';
import { findNamed } from '../target/target.pg.ts';
import { withAddedColumns, type TargetTable } from '../target/target-table.ts';
import type { NodeLock } from '../../../postgres/node-lock.pg.ts';
import { quoteText } from '../../../postgres/identifier.ts';
import { hasCondition } from '../../../postgres/sqlstate.ts';
import { hold } from '../../../postgres/driver/pipeline.pg.ts';
import { progressAloneSql, progressIfSql, progressSql } from './statements.ts';
import { int4Array, int8Array, textArray } from '../../../postgres/binary-array.ts';
import { CollectionWork, prepareAll } from './collection-work.pg.ts';
import { collectionEpochOf } from '../../../collections/epoch.ts';
import { applyOnFastPath } from './fast-path.pg.ts';
import { readEpoch } from './local-states.pg.ts';

export interface ProgressWrite {
  readonly origin: number;
  readonly log: string;
  readonly watermarks: readonly Watermark[];
}

export interface ApplyRequest {
  readonly changes: readonly DataChange[];
  readonly progress: ProgressWrite | null;
  /** Further statements in the same transaction, for example to delete parked changes. */
  readonly also?: (session: ApplySession) => Promise<unknown>;
  readonly lockTimeoutMs: number;
  /**
   * What to do if a foreign key would change other rows along with the written ones. `wait` (default): write nothing,
   * because the changes of those rows must come first. `version`: let the foreign key act, and record the result as
   * writes of this node.
   */
  readonly actions?: 'wait' | 'version';
  /**
   * The changes are whole states, copied from a complete holder of the shard to a node that is new or may lack data.
   * They are merged as they are. Without this flag, a version that is under the purge horizon and absent here counts as
   * purged, and is kept as a `returned` conflict.
   */
  readonly copied?: boolean;
  /**
   * Like `copied`, but only for shards that this node is joining. The node has not yet merged all writes under the
   * purge horizon of such a shard, so an absent version must not count as purged.
   */
  readonly whole?: boolean;
  /** Fails with `schema_drift` instead of skipping changes of a dropped collection. */
  readonly refusesDropped?: boolean;
  /**
   * The commit does not wait for the disk: see early-commits.ts. Without this flag, everything that the transaction
   * wrote or found here is durable when the call returns.
   */
  readonly flushedLater?: boolean;
  /**
   * Set if other transactions must commit first. The function is called when the rows are written, and resolves when
   * this transaction may commit. If it rejects, this transaction is rolled back. `progress` is written only after it
   * has resolved, because the earlier transactions write the same row of pgquorum.progress.
   */
  readonly turn?: () => Promise<void>;
  /** The caller has a transaction open, with `pgquorum.apply` on. The changes are applied in a savepoint of it. */
  readonly within?: boolean;
}

/**
 * How often the transaction is repeated after ShardRolesChanged. Each attempt starts with the shard roles that the
 * previous attempt read.
 */
const roleRetriesMax = 3;

/** Tries the fast path (fast-path.pg.ts). If the batch cannot take it, uses the slow path: lock, read, plan, write. */
export async function applyTransaction(session: ApplySession, request: ApplyRequest): Promise<ApplyCounts> {
  const { changes, progress, lockTimeoutMs, turn } = request;
  // With `also`, skip the fast path. The driver may fail to send a statement of `also`. The server would not notice
  // that, and would commit the other statements.
  const fast =
    request.also !== undefined || request.within === true
      ? 'unfit'
      : await applyOnFastPath(session, {
          changes,
          lockTimeoutMs,
          flushedLater: request.flushedLater === true,
          writeProgress: progress === null ? undefined : () => writeProgress(session, progress),
          turn,
        });
  if (typeof fast !== 'string') return fast;
  return { ...(await applyAfterReading(session, request)), path: fast === 'refused' ? 'refused' : 'slow' };
}

async function applyAfterReading(session: ApplySession, request: ApplyRequest): Promise<ApplyCounts> {
  const hasSeveral = request.changes.length > 1;
  let refusal: unknown;
  for (let retries = 0, writing: RowWriting = 'copy'; ;) {
    try {
      return await applyOnce(session, request, writing);
    } catch (cause) {
      if (cause instanceof CopyRefused && writing === 'copy') writing = 'upsert';
      else if (
        hasCondition(cause, ...valueTaken) &&
        writing !== 'replace' &&
        writing !== 'together' &&
        hasSeveral
      )
        [writing, refusal] = ['replace', cause];
      else if (hasCondition(cause, 'foreign_key_violation') && writing !== 'together' && hasSeveral)
        [writing, refusal] = ['together', cause];
      else if (cause instanceof AttemptUnfit) throw refusal;
      else if (cause instanceof ShardRolesChanged && retries < roleRetriesMax) retries += 1;
      else throw cause;
    } finally {
      await session.restoreOrigin();
    }
  }
}

/** Writes the progress of an edge that has nothing to apply, in one statement that does not wait for the disk. */
export async function writeProgressAlone(session: ApplySession, progress: ProgressWrite): Promise<void> {
  await checkWritten(progress, session.run('progress alone', progressAloneSql, valuesOf(progress)));
}

/**
 * Like `writeProgressAlone`, on the session that holds the lock of the edge. Returns false if the server has refused,
 * or the lock is no longer valid. The statements are one message, so they are one transaction, and no other statement
 * comes between them.
 */
export async function tryProgress(
  lock: NodeLock,
  { origin, log, watermarks }: ProgressWrite,
): Promise<boolean> {
  const arrays = (['stream', 'position', 'commitLsn', 'commitTimeMs', 'changes'] as const).map(
    (field) =>
      `{${watermarks.map(({ [field]: one }) => (typeof one === 'bigint' ? one : Math.round(one))).join()}}`,
  );
  const values = [String(origin), quoteText(log), ...arrays.map((array) => quoteText(array))];
  const text = progressIfSql(lock.validKeySql).replace(
    /\$(\d)/g,
    (_, place: string) => values[Number(place) - 1]!,
  );
  try {
    const results = await lock.query(`set local lock_timeout = 100; ${text}`);
    return (results as unknown as pg.QueryResult[]).at(-1)!.rowCount !== 0;
  } catch (cause) {
    if (isConnectionError(cause)) throw cause;
    return false;
  }
}

/**
 * The errors that mean that another row has the unique value which a row needs. A later write of the batch may change
 * that other row.
 */
const valueTaken = ['unique_violation', 'exclusion_violation'] as const;

async function applyOnce(
  session: ApplySession,
  request: ApplyRequest,
  writing: RowWriting,
): Promise<ApplyCounts> {
  const counts: ApplyCounts = { written: 0, skipped: 0, conflicts: 0, found: [], vanished: 0 };
  const { progress, turn } = request;
  const works = await worksOf(session, request, writing);
  const started = begin(session, request);
  try {
    // All statements are sent at once. The server runs them in order, so the locks are taken before the reads.
    await all([started, session.setCommitTime(), ...works.map((work) => work.read())]);
    const dropped = works.find((work) => work.hasDropped);
    if (request.refusesDropped === true && dropped !== undefined)
      throw new PgquorumError(
        'schema_drift',
        `the write was made in a collection ${dropped.collection} that is dropped`,
      );
    await prepareAll(works, counts);
    const sent: Promise<unknown>[] = [];
    let checked: boolean;
    // Send the commit with the writes, to save a round trip. If a write fails, the commit becomes a rollback.
    const letGo = hold(session.client);
    try {
      const mustCheck =
        writing === 'together'
          ? CollectionWork.writeTogether(works, sent)
          : works.map((work) => work.remove(sent)).some(Boolean);
      checked = works.map((work) => work.send(sent)).every(Boolean) && !mustCheck && turn === undefined;
      if (progress !== null && turn === undefined) sent.push(writeProgress(session, progress));
      // A commit without writes does not wait for the disk. But the changes were skipped because this node has versions
      // that may not be on disk yet (early-commits.ts). So flush explicitly.
      if (counts.written === 0 && counts.skipped > 0 && request.flushedLater !== true)
        sent.push(session.client.query(flushSql));
      // `also` must send all its statements before it awaits any of them: the commit may be sent right after.
      if (request.also) sent.push(request.also(session));
      checked &&= await allLeft(sent);
      if (checked) sent.push(commit(session, request));
    } catch (cause) {
      letGo();
      await Promise.allSettled(sent); // statements before the failed one were sent already
      throw cause;
    }
    letGo();
    if (checked && works.length > 0) failpoint('apply-commit-sent');
    await all(sent);
    if (!checked) {
      await versionCaused(session, works, request.actions ?? 'wait');
      await commitInTurn(session, request);
    }
    return counts;
  } catch (cause) {
    await undo(session, request);
    throw hasCondition(cause, 'commit_refused')
      ? new ConcurrentLocalWrite('rows or versions changed while planning', { cause })
      : cause;
  }
}

function begin({ client }: ApplySession, request: ApplyRequest): Promise<unknown> {
  if (request.within === true) return client.query('savepoint apply');
  return beginRefusable(client, {
    lock_timeout: String(request.lockTimeoutMs),
    'pgquorum.apply': 'on',
    synchronous_commit: request.flushedLater === true ? 'off' : 'on',
  });
}

const commit = ({ client }: ApplySession, { within }: ApplyRequest): Promise<unknown> =>
  within === true ? client.query('release savepoint apply') : commitUnlessRefused(client);

const undo = ({ client }: ApplySession, { within }: ApplyRequest): Promise<unknown> =>
  within === true ? client.query('rollback to savepoint apply; release savepoint apply') : rollBack(client);

/** Commits a transaction whose writes have succeeded. */
async function commitInTurn(session: ApplySession, request: ApplyRequest): Promise<void> {
  const { turn, progress } = request;
  await turn?.();
  if (turn !== undefined && progress !== null) await writeProgress(session, progress);
  await commit(session, request);
}

/** Gives versions to rows that foreign keys changed along with the written rows: see caused-changes.ts. */
async function versionCaused(
  session: ApplySession,
  works: readonly CollectionWork[],
  actions: NonNullable<ApplyRequest['actions']>,
): Promise<void> {
  const watched = works.flatMap((work) => work.watched);
  if (watched.length === 0) return;
  const caused = causedRows(watched, new Map(works.map((work) => [work.collection, work.written()])));
  for (const [collection, keys] of caused) {
    if (actions === 'wait' || (await anyParked(session, collection, keys)))
      throw new RowsStillReferenced(
        `${keys.length} rows of ${collection} refer to the rows of the change, and a foreign key would change them`,
      );
  }
  if (caused.size > 0) await session.publish();
  for (const [collection, keys] of caused) {
    await versionRows(session.client, await session.catalog.table(collection), keys);
  }
}

/** Whether changes of these rows are parked here. */
async function anyParked(
  session: ApplySession,
  collection: string,
  keys: readonly KeyTexts[],
): Promise<boolean> {
  const parked = await session.run(
    'parked',
    'select from pgquorum.parked where collection = $1 and key = any($2::text[]) limit 1',
    [collection, textArray(keys.map(keyText))],
  );
  return parked.rows.length > 0;
}

async function worksOf(
  session: ApplySession,
  request: ApplyRequest,
  writing: RowWriting,
): Promise<CollectionWork[]> {
  const works: CollectionWork[] = [];
  const skipsDropped = request.refusesDropped !== true;
  for (const [collection, given] of Map.groupBy(request.changes, (change) => change.collection)) {
    const table = await (skipsDropped
      ? findTable(session, collection, given)
      : session.catalog.table(collection));
    if (table === null) continue;
    // A dropped collection may have had other columns, keys and shards, so its changes must not be compared with this
    // table. The definition may be out of date: CollectionWork checks the epoch again under its locks.
    const live = skipsDropped ? given.filter((change) => epochOf(change) >= BigInt(table.epoch)) : given;
    const changes = live.map((change) => {
      if (change.kind !== 'write' || change.row === null) return change;
      const row = withAddedColumns(table, change.row);
      return row === change.row ? change : { ...change, row };
    });
    if (changes.length === 0) continue;
    works.push(
      new CollectionWork(session, table, changes, {
        writing,
        copied: request.copied ?? false,
        whole: request.whole ?? false,
      }),
    );
    const rows = changes.flatMap((one) => (one.kind === 'write' && one.row !== null ? [one.row] : []));
    if (table.columns.some(({ named }) => named !== null)) await findNamed(session.client, table, rows);
  }
  return works;
}

/**
 * Returns null if the collection was dropped and all changes belong to the dropped one. Throws `schema_drift` if the
 * collection does not exist here yet.
 */
async function findTable(
  session: ApplySession,
  collection: string,
  changes: readonly DataChange[],
): Promise<TargetTable | null> {
  try {
    return await session.catalog.table(collection);
  } catch (cause) {
    if (!hasCode(cause, 'schema_drift')) throw cause;
    const epoch = await readEpoch(session, collection);
    if (changes.every((change) => epochOf(change) < epoch)) return null;
    throw cause;
  }
}

const epochOf = (change: DataChange): bigint =>
  collectionEpochOf(change.kind === 'write' ? change.version : change.record.loser);

/**
 * Returns false if the driver refused to send a statement. The server does not know of it and would commit the others.
 * The driver reports this within one turn of the event loop.
 */
async function allLeft(sent: readonly Promise<unknown>[]): Promise<boolean> {
  let left = true;
  for (const one of sent) one.catch(() => (left = false));
  await new Promise((resolve) => setImmediate(resolve));
  return left;
}

/**
 * Waits for all statements, then throws the first error. No statement of a failed transaction may still be running when
 * it is rolled back.
 */
async function all(work: readonly Promise<unknown>[]): Promise<void> {
  const results = await Promise.allSettled(work);
  const failed = results
    .filter((result) => result.status === 'rejected')
    .map((result) => result.reason as unknown);
  // After the first error all further statements fail with 25P02. Prefer an error that names the cause.
  const cause = failed.find((reason) => !hasCondition(reason, 'in_failed_sql_transaction')) ?? failed[0];
  if (cause !== undefined) throw cause;
}

export const writeProgress = (session: ApplySession, progress: ProgressWrite): Promise<void> =>
  checkWritten(progress, session.run('progress', progressSql, valuesOf(progress)));

const valuesOf = ({ origin, log, watermarks }: ProgressWrite): unknown[] => [
  origin,
  log,
  int4Array(watermarks.map((watermark) => watermark.stream)),
  int8Array(watermarks.map((watermark) => watermark.position)),
  int8Array(watermarks.map((watermark) => watermark.commitLsn)),
  int8Array(watermarks.map((watermark) => Math.round(watermark.commitTimeMs))),
  int8Array(watermarks.map((watermark) => watermark.changes)),
];

async function checkWritten(
  { watermarks }: ProgressWrite,
  writing: Promise<{ readonly rowCount: number | null }>,
): Promise<void> {
  if ((await writing).rowCount !== watermarks.length)
    throw new PgquorumError('invariant_broken', 'the replication progress could not be stored');
}
