/**
 * The apply transaction: merges changes of other nodes into the tables of this node. `ApplyRequest` lists its callers.
 *
 * Most changes replace exactly the version that this node has. They need no merge, and take the fast path
 * (fast-path.pg.ts). All other batches take the slow path, which is `applyOnce` in this file:
 *
 *   1. Lock the rows and versions of the keys, and read their local states.
 *   2. Merge the changes into these states, in memory (model/versioning/merge.ts). This finds the conflicts.
 *   3. Write the rows and versions that win, and a conflict record for each write that loses.
 *   4. Commit.
 *
 * This file owns the order of these steps, and the retries. A `CollectionWork` has the statements for one collection.
 *
 * Invariant: a row, its version and its conflict records change together or not at all. So a row is never overwritten
 * without the record that the merge has planned for it. Applying a change again leaves its key as it is, so a caller
 * may repeat any request. The progress and the caller's own statements are then written again.
 */
import { collectionEpochOf } from '../../../tables/epoch.ts';
import { keyText, type DataChange, type KeyTexts } from '../../../model/changes/change.ts';
import { hasCode, PgquorumError } from '../../../platform/errors/error.ts';
import { failpoint } from '../../../platform/faults/failpoint.ts';
import { textArray } from '../../../postgres/binary-array.ts';
import { holdPipeline } from '../../../postgres/driver/pipeline.pg.ts';
import { flushSql } from '../../../postgres/flush.pg.ts';
import { hasCondition } from '../../../postgres/sqlstate.ts';
import { beginRefusable, commitUnlessRefused, rollBack } from '../../../postgres/transaction.pg.ts';
import {
  AttemptUnfit,
  ConcurrentLocalWrite,
  CopyRefused,
  RowsStillReferenced,
  ShardRolesChanged,
  type ApplyCounts,
} from '../target/outcomes.ts';
import type { ApplySession } from '../target/session.pg.ts';
import { withAddedColumns, type TargetTable } from '../target/target-table.ts';
import { lookUpNamedObjects } from '../target/target.pg.ts';
import { refuseUnconfirmedDots } from '../target/unconfirmed.pg.ts';
import { causedRows } from './caused-changes.ts';
import { CollectionWork, mergeAndPlanWrites, type HorizonIgnored } from './collection-work.pg.ts';
import { applyOnFastPath } from './fast-path.pg.ts';
import { readEpoch } from './local-states.pg.ts';
import { versionRows } from './prefer-row.pg.ts';
import type { RowWriting } from './row-writes.pg.ts';
import { writeProgress, type ProgressWrite } from './write-progress.pg.ts';

export type ApplyRequest = LogRequest | CopyRequest | DeliveryRequest | RetryRequest | NestedRequest;

interface OwnTransaction {
  readonly changes: readonly DataChange[];
  /** The applier yields to users. If it waits this long for a lock, it fails, and the caller starts over. */
  readonly lockTimeoutMs: number;
}

/** The usual case: changes from the change log of another node (lanes/lane.pg.ts). */
export interface LogRequest extends OwnTransaction {
  readonly kind: 'log';
  /** The position in the log, to be committed with the changes. Null if a later transaction stores it. */
  readonly progress: ProgressWrite | null;
  /**
   * If true, the commit does not wait for the disk, because the log still has the changes (lanes/early-commits.ts).
   * After any other commit, everything that the transaction wrote or found here is durable.
   */
  readonly flushedLater: boolean;
  /**
   * Set if earlier transactions of the log must commit first. It is called when the rows are written, and resolves when
   * this transaction may commit. If it rejects, this transaction is rolled back.
   */
  readonly turn?: (() => Promise<void>) | undefined;
}

/** Whole states of keys, copied from another node (copy/node-sink.pg.ts). */
interface CopyRequest extends OwnTransaction {
  readonly kind: 'copy';
  /** True if the source has all data, and this node is new or has lost some. See `whereHorizonIsIgnored`. */
  readonly mayLackData: boolean;
}

/**
 * Whole states of keys that do not wait for the change log. A gateway sends them to reach a consistency level
 * (quorum/replica/postgres/state-delivery.pg.ts), and recovery sends those of a decided transaction (redo.pg.ts).
 */
interface DeliveryRequest extends OwnTransaction {
  readonly kind: 'delivery';
  /** What to do with a write of a collection that was dropped since. All other requests skip it. */
  readonly ifDropped: 'skip' | 'refuse';
  /** Checks, for example, that this node holds the shards. */
  readonly sendStatements: SendStatements;
}

/** Changes that could not be applied when they arrived: parked changes and dead letters. */
export interface RetryRequest extends OwnTransaction {
  readonly kind: 'retry';
  /** All other requests use `wait`. */
  readonly actions: ForeignKeyActions;
  /** Deletes the changes from the table in which they have waited. */
  readonly sendStatements: SendStatements;
}

/**
 * A part of the caller's transaction, which replays a schema change or resolves a clash. The caller has turned
 * `pgquorum.apply` on. The changes are applied in a savepoint.
 */
interface NestedRequest {
  readonly kind: 'nested';
  readonly changes: readonly DataChange[];
}

/**
 * Sends statements of the caller, which commit or fail with the changes. It must send all of them before it awaits any,
 * because the commit may be sent right after the call.
 */
export type SendStatements = (session: ApplySession) => Promise<unknown>;

/**
 * What to do if a foreign key, for example with `on delete cascade`, changes rows that are not in the request.
 * - wait: write nothing and fail, because the changes of those rows must come first.
 * - version: let the foreign key act, and record the result as writes of this node.
 */
export type ForeignKeyActions = 'wait' | 'version';

/** Applies all changes of the request, or none of them. */
export async function applyTransaction(session: ApplySession, request: ApplyRequest): Promise<ApplyCounts> {
  const fastOutcome = await tryFastPath(session, request);
  if (fastOutcome !== 'unfit' && fastOutcome !== 'refused') return fastOutcome;
  const counts = await applyOnSlowPath(session, request);
  return { ...counts, path: fastOutcome === 'refused' ? 'refused' : 'slow' };
}

/** Returns `unfit` if the request cannot take the fast path, and `refused` if the server has refused its commit. */
async function tryFastPath(
  session: ApplySession,
  request: ApplyRequest,
): Promise<ApplyCounts | 'unfit' | 'refused'> {
  switch (request.kind) {
    case 'log': {
      const { changes, lockTimeoutMs, flushedLater, progress, turn } = request;
      return applyOnFastPath(session, {
        changes,
        lockTimeoutMs,
        flushedLater,
        writeProgress: progress === null ? undefined : () => writeProgress(session, progress),
        turn,
      });
    }
    case 'copy': {
      // A repair does not wait until its target is confirmed. Only the slow path calls `refuseUnconfirmedDots`.
      if (!session.isConfirmed) return 'unfit';
      const { changes, lockTimeoutMs } = request;
      return applyOnFastPath(session, { changes, lockTimeoutMs, flushedLater: false });
    }
    case 'delivery':
    case 'retry':
      // These requests bring statements of the caller, which the driver may refuse to send. Only the slow path checks
      // that before it sends the commit (`hasDriverAccepted`). The fast path would commit the changes without them.
      return 'unfit';
    case 'nested':
      // The fast path always commits.
      return 'unfit';
  }
}

/** How often a transaction is repeated because this node has gained or lost shards since the session last read them. */
const roleRetriesMax = 3;

/** Begins with the cheapest way to write rows. If the table refuses it, repeats the transaction in another way. */
async function applyOnSlowPath(session: ApplySession, request: ApplyRequest): Promise<ApplyCounts> {
  let writing: RowWriting = 'copy';
  let violation: unknown;
  let roleRetries = 0;
  for (;;) {
    try {
      return await applyOnce(session, request, writing);
    } catch (cause) {
      const remedy: RowWriting | null =
        request.changes.length > 1 ? writingAfterViolation(cause, writing) : null;
      if (cause instanceof CopyRefused && writing === 'copy') {
        writing = 'upsert';
      } else if (remedy !== null) {
        writing = remedy;
        violation = cause;
      } else if (cause instanceof AttemptUnfit) {
        // The remedy is not possible for these rows. The caller needs to know which constraint they violate.
        throw violation;
      } else if (cause instanceof ShardRolesChanged && roleRetries < roleRetriesMax) {
        roleRetries += 1;
      } else {
        throw cause;
      }
    } finally {
      // An attempt may have turned the replication origin off, so that its writes reach other nodes.
      await session.restoreOrigin();
    }
  }
}

/**
 * Several rows may violate a constraint only because of the order in which they are written. Returns a way to write
 * them in which that order does not matter, or null if there is none left to try.
 */
function writingAfterViolation(cause: unknown, tried: RowWriting): RowWriting | null {
  if (tried === 'together') return null;
  // Rows may have exchanged unique values. `replace` frees all old values before it writes the new ones.
  if (tried !== 'replace' && hasCondition(cause, 'unique_violation', 'exclusion_violation')) return 'replace';
  // Rows may refer to each other. `together` writes all tables in one statement.
  if (hasCondition(cause, 'foreign_key_violation')) return 'together';
  return null;
}

/** One transaction on the slow path. */
interface Attempt {
  readonly session: ApplySession;
  readonly request: ApplyRequest;
  readonly writing: RowWriting;
  /** One for each collection that has changes. */
  readonly works: readonly CollectionWork[];
}

async function applyOnce(
  session: ApplySession,
  request: ApplyRequest,
  writing: RowWriting,
): Promise<ApplyCounts> {
  const works = await groupByCollection(session, request, writing);
  const attempt: Attempt = { session, request, writing, works };
  try {
    await lockAndReadStates(attempt);
    const counts = await mergeChanges(attempt);
    const state = await writeMergedStates(attempt, counts);
    if (state === 'open') {
      await versionCausedChanges(attempt);
      await commitInTurn(attempt);
    }
    return counts;
  } catch (cause) {
    await rollBackTransaction(attempt);
    if (hasCondition(cause, 'commit_refused'))
      throw new ConcurrentLocalWrite('rows or versions changed while planning', { cause });
    throw cause;
  }
}

// Before the transaction: find the tables

async function groupByCollection(
  session: ApplySession,
  request: ApplyRequest,
  writing: RowWriting,
): Promise<CollectionWork[]> {
  const skipsDropped = !refusesDropped(request);
  const horizonIgnored = whereHorizonIsIgnored(request);
  const works: CollectionWork[] = [];
  for (const [collection, received] of Map.groupBy(request.changes, (change) => change.collection)) {
    const table = skipsDropped
      ? await findTableUnlessDropped(session, collection, received)
      : await session.catalog.table(collection);
    if (table === null) continue;

    // A dropped collection of the same name may have had other columns, keys and shards, so its changes must not be
    // compared with this table. The definition may be out of date: step 1 checks the epoch again under its locks.
    const live = skipsDropped
      ? received.filter((change) => epochOf(change) >= BigInt(table.epoch))
      : received;
    if (live.length === 0) continue;

    const changes = live.map((change) => fillAddedColumns(table, change));
    works.push(new CollectionWork(session, table, changes, { writing, horizonIgnored }));

    // Values that refer to database objects travel as names, because OIDs differ between nodes.
    if (table.columns.some((column) => column.named !== null)) {
      const rows = changes.flatMap((change) =>
        change.kind === 'write' && change.row !== null ? [change.row] : [],
      );
      await lookUpNamedObjects(session.client, table, rows);
    }
  }
  return works;
}

const refusesDropped = (request: ApplyRequest): boolean =>
  request.kind === 'delivery' && request.ifDropped === 'refuse';

/**
 * All replicas have merged the writes under the purge horizon of a shard. If such a write arrives and its key has no
 * version here, the row was deleted and its tombstone purged. The write is then kept as a conflict of the kind
 * `returned`, and the row stays deleted. That conclusion is wrong if this node may never have received the write.
 */
function whereHorizonIsIgnored(request: ApplyRequest): HorizonIgnored {
  if (request.kind === 'copy' && request.mayLackData) return 'everywhere';
  if (request.kind === 'delivery') return 'in-joining-shards';
  return 'nowhere';
}

/**
 * Returns null if the collection was dropped and all changes belong to the dropped one. Throws `schema_drift` if the
 * collection does not exist here yet.
 */
async function findTableUnlessDropped(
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

/** The epoch tells apart collections that have had the same name. A later collection has a greater one. */
const epochOf = (change: DataChange): bigint =>
  collectionEpochOf(change.kind === 'write' ? change.version : change.record.loser);

/** A row may have been written before a schema change added columns to its table. */
function fillAddedColumns(table: TargetTable, change: DataChange): DataChange {
  if (change.kind !== 'write' || change.row === null) return change;
  const row = withAddedColumns(table, change.row);
  return row === change.row ? change : { ...change, row };
}

// Step 1: lock and read

/**
 * Begins the transaction, and reads the local state of each key: its version, the writes that it has seen, and its open
 * conflicts. The statements are sent at once, and the server runs them in order. They follow these rules:
 * - Rows are locked before versions, and versions in key order, as in a user's statement. Rows are locked in key order
 *   too, but a user may lock them in any order. So a deadlock is possible, and the applier yields (`lockTimeoutMs`).
 * - If a key has no row, its version (a tombstone) is not locked here. Otherwise a user could insert the row and wait
 *   for our lock on the version, while our own insert in step 3 waits for that row. So a user can still write such a
 *   key after we have read it. Step 3 detects that.
 * - One statement takes the locks and a later one reads. A locking statement may return rows from its older snapshot.
 */
async function lockAndReadStates(attempt: Attempt): Promise<void> {
  const { session, request, works } = attempt;
  await awaitStatements([
    beginTransaction(attempt),
    session.setCommitTime(),
    ...works.map((work) => work.lockAndReadStates()),
  ]);
  // Edges start only after the node is confirmed.
  if (!session.isConfirmed && request.kind !== 'log')
    await refuseUnconfirmedDots(
      session,
      works.flatMap((work) => work.seenClocks()),
    );
  const dropped = works.find((work) => work.hasDropped);
  if (dropped !== undefined && refusesDropped(request))
    throw new PgquorumError(
      'schema_drift',
      `the write was made in a collection ${dropped.collection} that is dropped`,
    );
}

function beginTransaction({ session, request }: Attempt): Promise<unknown> {
  if (request.kind === 'nested') return session.client.query('savepoint apply');
  return beginRefusable(session.client, {
    lock_timeout: String(request.lockTimeoutMs),
    // The changes bring their versions, so the triggers of the collection must not give them new ones.
    'pgquorum.apply': 'on',
    synchronous_commit: isFlushedLater(request) ? 'off' : 'on',
  });
}

const isFlushedLater = (request: ApplyRequest): boolean => request.kind === 'log' && request.flushedLater;

// Step 2: merge

/**
 * Merges the changes of each key into its local state with `mergeStates` (merge.ts). Each work keeps the difference to
 * the local state as its plan (plan.ts). Nothing is written yet. There are three cases for an incoming write:
 * - This node has already seen the write. It is skipped.
 * - The write has seen the local version. It replaces that version, and supersedes the losers that it has seen too.
 * - Neither has seen the other. This is a conflict: the greater version wins, and the other one is the loser.
 *
 * Each new loser gets a conflict record with its version and its whole row. The record of a losing delete has no row.
 * If the local row loses, it is read now, before step 3 overwrites it. Every node that gets both writes chooses the
 * same winner, and derives a record with the same id. In a table with counters or merged columns, the two rows may be
 * combined instead (plan-merge.ts).
 *
 * Throws `RowsNeeded` if a change has only some columns, and this node lacks the row on which it builds.
 */
async function mergeChanges({ works }: Attempt): Promise<ApplyCounts> {
  const counts: ApplyCounts = { written: 0, skipped: 0, conflicts: 0, found: [], vanished: 0 };
  await mergeAndPlanWrites(works, counts);
  return counts;
}

// Step 3: write

/** The statements that were sent without waiting for their answers. */
type Pipeline = Promise<unknown>[];

/**
 * When the commit may be sent:
 * - with-writes: in the same pipeline, which saves a round trip. No answer is checked before the commit. So everything
 *   that can go wrong must make a statement fail, or refuse the commit. The transaction is then rolled back.
 * - after-answers: in step 4.
 *
 * A statement refuses the commit by calling pgquorum.refuse_commit. The commit was prepared in a portal when the
 * transaction began, and that function replaces it with an empty query. Unlike an error, this leaves no entry in the
 * server's log (postgres/refusal.ts).
 */
type CommitTiming = 'with-writes' | 'after-answers';

/** Sends all writes in one pipeline, and waits for their answers. Returns the state of the transaction. */
async function writeMergedStates(attempt: Attempt, counts: ApplyCounts): Promise<'committed' | 'open'> {
  const { session, request, works } = attempt;
  const pipeline: Pipeline = [];
  let timing: CommitTiming;

  const releasePipeline = holdPipeline(session.client);
  try {
    timing = sendPlannedWrites(attempt, pipeline);
    sendBookkeeping(attempt, counts, pipeline);
    if (request.kind === 'log' && request.turn !== undefined) timing = 'after-answers';
    if (timing === 'with-writes') {
      const isComplete = await hasDriverAccepted(pipeline);
      if (isComplete) pipeline.push(commitTransaction(attempt));
      else timing = 'after-answers';
    }
  } catch (cause) {
    releasePipeline();
    // The statements before the failure are on their way, and must end before the rollback.
    await Promise.allSettled(pipeline);
    throw cause;
  }
  releasePipeline();

  if (timing === 'with-writes' && works.length > 0) failpoint('apply-commit-sent');
  await awaitStatements(pipeline);
  return timing === 'with-writes' ? 'committed' : 'open';
}

/**
 * Sends the deletes of all collections. Then sends, for each collection: the winning rows, their versions, the new
 * records for pgquorum.conflict, and the updates that close the records of superseded losers.
 *
 * Versions are written by compare-and-set against what step 1 has read. If a local write was committed in between, the
 * statement refuses the commit. The caller then gets `ConcurrentLocalWrite`, and repeats the request.
 *
 * The commit waits for the answers if a delete, a foreign key or a user's trigger may have changed further rows.
 */
function sendPlannedWrites({ works, writing }: Attempt, pipeline: Pipeline): CommitTiming {
  let timing: CommitTiming = 'with-writes';
  if (writing === 'together') {
    // This statement has both the deletes and the rows, so `sendWrites` leaves the rows out.
    const hasRows = CollectionWork.writeTogether(works, pipeline);
    if (hasRows) timing = 'after-answers';
  } else {
    for (const work of works) {
      const hasDeletes = work.sendDeletes(pipeline);
      if (hasDeletes) timing = 'after-answers';
    }
  }
  for (const work of works) {
    const mayCommitAtOnce = work.sendWrites(pipeline);
    if (!mayCommitAtOnce) timing = 'after-answers';
  }
  return timing;
}

/** Sends what must commit together with the changes. */
function sendBookkeeping({ session, request }: Attempt, counts: ApplyCounts, pipeline: Pipeline): void {
  if (request.kind === 'log' && request.progress !== null && request.turn === undefined)
    pipeline.push(writeProgress(session, request.progress));

  // A commit without writes does not wait for the disk. But the changes were skipped because this node has versions
  // that may not be on disk yet (lanes/early-commits.ts). So flush explicitly.
  const hasSkippedAll = counts.written === 0 && counts.skipped > 0;
  if (hasSkippedAll && !isFlushedLater(request)) pipeline.push(session.client.query(flushSql));

  if (request.kind === 'delivery' || request.kind === 'retry') pipeline.push(request.sendStatements(session));
}

/**
 * Returns false if the driver refused to send a statement. The server does not know of it and would commit the others.
 * The driver reports this within one turn of the event loop.
 */
async function hasDriverAccepted(pipeline: Pipeline): Promise<boolean> {
  let isAccepted = true;
  for (const statement of pipeline) {
    statement.catch(() => {
      isAccepted = false;
    });
  }
  await new Promise((resolve) => setImmediate(resolve));
  return isAccepted;
}

/**
 * Waits for all statements, then throws the first error. No statement of a failed transaction may still be running when
 * it is rolled back.
 */
async function awaitStatements(pipeline: Pipeline): Promise<void> {
  const results = await Promise.allSettled(pipeline);
  const errors = results
    .filter((result) => result.status === 'rejected')
    .map((result) => result.reason as unknown);
  // After the first error all further statements fail with 25P02. Prefer an error that names the cause.
  const cause = errors.find((error) => !hasCondition(error, 'in_failed_sql_transaction')) ?? errors[0];
  if (cause !== undefined) throw cause;
}

// Step 4: commit, unless the commit was sent with the writes

/**
 * Foreign keys may have changed rows that were not in the plan (caused-changes.ts). No row may change without its
 * version, so either these rows get new versions, or the transaction fails.
 */
async function versionCausedChanges({ session, request, works }: Attempt): Promise<void> {
  const touchedRowReports = works.flatMap((work) => work.touchedRowReports);
  if (touchedRowReports.length === 0) return;
  const plannedKeys = new Map(works.map((work) => [work.collection, work.written()]));
  const causedKeys = causedRows(touchedRowReports, plannedKeys);
  if (causedKeys.size === 0) return;

  const actions = request.kind === 'retry' ? request.actions : 'wait';
  for (const [collection, keys] of causedKeys) {
    const mustWait = actions === 'wait' || (await hasParkedChanges(session, collection, keys));
    if (mustWait)
      throw new RowsStillReferenced(
        `${keys.length} rows of ${collection} refer to the rows of the change, and a foreign key would change them`,
      );
  }

  // Applied changes are not sent on to other nodes. But these are writes of this node, which the others need.
  await session.publishLaterWrites();
  for (const [collection, keys] of causedKeys) {
    const table = await session.catalog.table(collection);
    await versionRows(session.client, table, keys);
  }
}

async function hasParkedChanges(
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

async function commitInTurn(attempt: Attempt): Promise<void> {
  const { session, request } = attempt;
  if (request.kind === 'log' && request.turn !== undefined) {
    await request.turn();
    // The progress is written only now, because the earlier transactions write the same row of pgquorum.progress.
    if (request.progress !== null) await writeProgress(session, request.progress);
  }
  await commitTransaction(attempt);
}

function commitTransaction({ session, request }: Attempt): Promise<unknown> {
  if (request.kind === 'nested') return session.client.query('release savepoint apply');
  return commitUnlessRefused(session.client);
}

function rollBackTransaction({ session, request }: Attempt): Promise<unknown> {
  if (request.kind === 'nested')
    return session.client.query('rollback to savepoint apply; release savepoint apply');
  return rollBack(session.client);
}
