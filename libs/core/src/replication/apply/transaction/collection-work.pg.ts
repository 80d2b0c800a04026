/**
 * Everything that an apply transaction does for one collection: lock, read, plan, write. The order of the statements
 * matters: see transaction.pg.ts.
 */
import { isOfDropped } from '../../../tables/epoch.ts';
import {
  keyText,
  type ConflictChange,
  type ConflictRecord,
  type DataChange,
  type RowDelta,
  type RowImage,
  type TableImage,
} from '../../../model/changes/change.ts';
import { recordToJson } from '../../../model/changes/conflict-record.ts';
import { isWholeRow } from '../../../model/changes/delta.ts';
import { covers, type Clock } from '../../../model/clocks/clock.ts';
import { dotText, sameDot, type Dot } from '../../../model/clocks/dot.ts';
import { ownColumns } from '../../../model/columns/state.ts';
import {
  absentState,
  isOperation,
  noRequests,
  type KeyState,
  type Stamped,
} from '../../../model/versioning/merge.ts';
import { noHorizon } from '../../../model/versioning/purge.ts';
import { PgquorumError } from '../../../platform/errors/error.ts';
import { failpoint } from '../../../platform/faults/failpoint.ts';
import { int2Array, int8Array, jsonbArray, textArray, uuidArray } from '../../../postgres/binary-array.ts';
import { quoteText } from '../../../postgres/identifier.ts';
import { awaitAll } from '../../../postgres/await-all.ts';
import { hasCondition } from '../../../postgres/sqlstate.ts';
import { CollectionStatements } from '../target/collection-statements.pg.ts';
import {
  AttemptUnfit,
  ConcurrentLocalWrite,
  RowsNeeded,
  type ApplyCounts,
  type NeededRow,
} from '../target/outcomes.ts';
import type { ApplySession } from '../target/session.pg.ts';
import { checkHeld, checkSkipped } from '../target/shard-roles.ts';
import {
  checkMissing,
  imageWith,
  missingColumns,
  withAddedColumns,
  type TargetColumn,
  type TargetTable,
} from '../target/target-table.ts';
import { matchColumns } from '../target/target.pg.ts';
import type { WatchedStatement, WrittenKeys } from './caused-changes.ts';
import { completeRows } from './kept-values.pg.ts';
import { isKeptApart, mostAdvanced, requestsOf, type KeyWork, type Planned } from './key-work.ts';
import { LocalStates } from './local-states.pg.ts';
import { LoserRows } from './loser-rows.pg.ts';
import { planWrites } from './plan-writes.ts';
import { isAlwaysPublished, isNothing, recordedVersions, type RowSource } from './plan.ts';
import { copyKeysMin, freeAssignments, RowWrites, type RowWriting } from './row-writes.pg.ts';
import * as sql from './statements.ts';
import { holdingSql, keyOrderSql } from './statements.ts';
import { writeTogether } from './together.pg.ts';
import { writeVersions } from './version-writes.pg.ts';
import { completeMerges } from './merges.pg.ts';

/** Decides what to write in all collections of a transaction. Throws RowsNeeded if changes lack their rows. */
export async function mergeAndPlanWrites(
  works: readonly CollectionWork[],
  counts: ApplyCounts,
): Promise<void> {
  const needed: NeededRow[] = [];
  for (const work of works) needed.push(...(await work.decide()));
  if (needed.length > 0) throw new RowsNeeded(needed);
  const disturbed = works.some((work) => work.mayChangeOtherRows);
  for (const work of works) await work.prepare(counts, { disturbed });
}

/** In which shards a write under the purge horizon is merged, although this node has no version of its key. */
export type HorizonIgnored = 'nowhere' | 'in-joining-shards' | 'everywhere';

export class CollectionWork {
  private readonly statements: CollectionStatements;
  private readonly local: LocalStates;
  private readonly keys = new Map<string, KeyWork>();
  private readonly conflictChanges: ConflictChange[] = [];
  /** Shards of skipped changes: this node does not hold them. */
  private readonly skippedShards: ReadonlySet<number>;
  private readonly passedCount: number;
  private readonly copying: boolean;
  private readonly writes: RowWriting;
  private readonly horizonIgnored: HorizonIgnored;
  private readonly lacking: IncompleteRows;
  /** The key order of the batch. Null if rows must not be written with `copy`. */
  private order: KeyOrder | null = null;
  /**
   * Rows that the statements of this collection touched. Filled only if triggers or foreign keys may write further
   * rows.
   */
  readonly touchedRowReports: WatchedStatement[] = [];
  /** Whether writes were skipped because they belong to a dropped collection. */
  hasDropped = false;
  /** The rows of versions that lost a conflict earlier and win now. They are rebuilt from the conflict records. */
  private readonly returning = new Map<KeyWork, RowImage>();
  /** The winning deltas that are written as an update of only their columns, not as a whole row. */
  private readonly deltas = new Map<KeyWork, RowDelta>();
  /** Assignments that give rows temporary unique values before the rows are written. Null if that is not needed. */
  private freeing: string | null = null;
  /** The closed records of `unrecordedTries`. They count as no conflicts, and stay on this node. */
  private tries: readonly ConflictRecord[] = [];
  private writing: {
    readonly planned: readonly Planned[];
    readonly winners: readonly Planned[];
    readonly records: readonly ConflictRecord[];
  } = { planned: [], winners: [], records: [] };

  constructor(
    session: ApplySession,
    table: TargetTable,
    changes: readonly DataChange[],
    { writing, horizonIgnored }: { readonly writing: RowWriting; readonly horizonIgnored: HorizonIgnored },
  ) {
    this.statements = new CollectionStatements(session, table);
    this.local = new LocalStates(this.statements);
    this.copying = writing === 'copy' && table.copyable;
    this.writes = writing;
    this.horizonIgnored = horizonIgnored;
    this.lacking = new IncompleteRows(this.statements);
    const { applied, skipped } = session.roles.split(table.collection, changes);
    this.skippedShards = skipped;
    this.passedCount = changes.length - applied.length;
    for (const change of applied) {
      if (change.kind === 'conflict') {
        this.conflictChanges.push(change);
        continue;
      }
      const row = change.delta ?? change.row;
      if (row !== null) this.lacking.note(row.table); // finds schema drift before anything is locked
      const text = keyText(change.key);
      const known = this.keys.get(text);
      if (known === undefined)
        this.keys.set(text, { key: change.key, shard: change.shard, writes: [change] });
      else known.writes.push(change);
    }
  }

  async lockAndReadStates(): Promise<void> {
    const ordered = this.copying && this.keys.size >= copyKeysMin;
    const [epoch, order] = await awaitAll([
      this.local.read(
        this.keys,
        new Set([...this.skippedShards, ...this.conflictChanges.map(({ shard }) => shard)]),
      ),
      ordered ? readKeyOrder(this.statements, [...this.keys.values()]) : Promise.resolve(null),
    ]);
    const { collection } = this.statements.table;
    checkSkipped(collection, this.local.roles, this.skippedShards);
    this.skipDropped(epoch);
    checkHeld(collection, this.local.roles, [...this.keys.values(), ...this.conflictChanges]);
    await this.local.check(this.keys);
    // Do not use `copy` if users' triggers may change the rows: only the other statements check for such changes.
    if (!this.local.userTriggers) this.order = order;
  }

  /** The clock `seen` of each local and each incoming state. */
  seenClocks(): Clock[] {
    const writes = [...this.keys.values()].flatMap((work) => work.writes);
    return [...this.local.versions.values(), ...writes].map(({ seen, version }) => seen ?? version.clock);
  }

  /** Skips changes that were written to a dropped collection of the same name. */
  private skipDropped(epoch: bigint): void {
    const { collection } = this;
    for (const [text, work] of this.keys) {
      const writes = work.writes.filter((write) => !isOfDropped(write.version, collection, epoch));
      this.hasDropped ||= writes.length < work.writes.length;
      if (writes.length === 0) this.keys.delete(text);
      else work.writes.splice(0, Infinity, ...writes);
    }
    const conflicts = this.conflictChanges.filter(
      ({ record }) => !isOfDropped(record.loser, collection, epoch),
    );
    this.conflictChanges.splice(0, Infinity, ...conflicts);
  }

  private plan(): Planned[] {
    const planned: Planned[] = [];
    for (const [text, work] of this.keys) {
      const local = this.local.versions.get(text);
      const losers = (this.local.openLosers.get(text) ?? []).map((record): Stamped<RowSource> => ({
        version: record.loser,
        row: { kind: 'record', dot: record.loser.dot },
      }));
      const state: KeyState<RowSource> =
        local === undefined
          ? absentState // a conflict record may arrive before the first write of its key
          : { winner: { version: local.version, row: { kind: 'local' } }, seen: local.seen, losers };
      const copying = this.local.roles.get(work.shard) === 'joining';
      const isIgnored =
        this.horizonIgnored === 'everywhere' || (this.horizonIgnored === 'in-joining-shards' && copying);
      const horizon = isIgnored ? noHorizon : (this.local.horizons.get(work.shard) ?? noHorizon);
      const requests = this.local.requests.get(text) ?? noRequests;
      const present = this.local.present.has(text);
      const { merging } = this.local;
      const outcome = planWrites({ state, present, requests, horizon, copying, merging }, work.writes);
      if (!isNothing(outcome.plan) || outcome.needed.length > 0)
        planned.push({ ...outcome, work, local, horizon });
    }
    return this.order === null ? planned : inOrder(this.order, planned, ({ work }) => work.key);
  }

  /** Decides what to write. Returns the changes that cannot be applied without their whole rows. */
  async decide(): Promise<readonly NeededRow[]> {
    let planned = this.plan();
    // Read the stored requests only if there is a new loser with a request id. Only such a loser can be a retry of an
    // earlier request.
    const maybeRepeated = planned.some(({ plan }) =>
      plan.newLosers.some(({ loser }) => loser.version.request !== null),
    );
    if (maybeRepeated && (await this.local.readRequests([...this.keys.values()]))) planned = this.plan();
    const undone = planned.filter(({ plan }) =>
      plan.newLosers.some((newLoser) => isOperation(newLoser.loser.version)),
    );
    if (
      undone.length > 0 &&
      (await this.local.readRequestClocks(undone.map(({ work }) => keyText(work.key))))
    )
      planned = this.plan();
    const needed = planned.flatMap((plannedKey) => plannedKey.needed);
    if (needed.length === 0) planned = await completeMerges(this.statements, planned);
    this.writing = {
      planned,
      winners: planned.filter((plannedKey) => plannedKey.plan.winner !== null),
      records: [],
    };
    if (!needed.some(({ baseUnseen }) => baseUnseen) || !(await this.local.isBeingCopied())) return needed;
    return needed.map(({ change }) => ({ change, baseUnseen: false }));
  }

  /** Whether a trigger or a foreign key may change or delete rows, in any collection, before they are written. */
  get mayChangeOtherRows(): boolean {
    const { userTriggers, acting } = this.local;
    return userTriggers || (acting && this.writing.winners.some(({ plan }) => plan.winner!.version.deleted));
  }

  /**
   * Reads the rows that the writes need. `disturbed` is true if any collection of the transaction has
   * `mayChangeOtherRows`.
   */
  async prepare(counts: ApplyCounts, { disturbed }: { readonly disturbed: boolean }): Promise<void> {
    const { planned, winners } = this.writing;
    const needsWholeRows = disturbed || this.writes === 'replace' || this.writes === 'together';
    await this.fillRows(planned, { keeping: !needsWholeRows && !this.lacking.any });
    counts.vanished += this.local.vanished;
    counts.written += winners.length;
    for (const { isOwn } of winners) if (isOwn) counts.merged = (counts.merged ?? 0) + 1;
    counts.skipped += this.passedCount + this.keys.size - winners.length;
    await this.lacking.check(winners);
    const { session, table } = this.statements;
    if (this.writes === 'replace' && this.local.acting) this.freeing = await freeAssignments(session, table);
    await this.readReturning(winners);
    const made = await this.newRecords(planned);
    const records = made.filter(({ kind }) => kind !== 'replaced');
    this.tries = made.filter(({ kind }) => kind === 'replaced');
    counts.conflicts += records.length;
    counts.found.push(...records);
    this.writing = { planned, winners, records };
  }

  /**
   * Replaces the deltas that the plans need by whole rows. With `keeping`, a winning delta is kept and written as an
   * update. That is safe only if nothing changes or deletes its row before the update.
   */
  private async fillRows(
    planned: readonly Planned[],
    { keeping }: { readonly keeping: boolean },
  ): Promise<void> {
    const setRow = (work: KeyWork, at: number, row: RowImage): void => {
      work.writes[at] = { ...work.writes[at]!, row: withAddedColumns(this.statements.table, row) };
    };
    const partial: { work: KeyWork; key: KeyWork['key']; at: number; row: RowDelta }[] = [];
    for (const { work, plan, rows } of planned) {
      if (work.writes.every(({ delta }) => delta === undefined)) continue;
      for (const stamped of [plan.winner, ...recordedVersions(plan)]) {
        if (stamped?.row.kind !== 'incoming' || stamped.version.deleted) continue;
        const { at } = stamped.row;
        const row = rows[at]!;
        if (isWholeRow(row)) setRow(work, at, row);
        else if (keeping && stamped === plan.winner) this.deltas.set(work, row);
        else partial.push({ work, key: work.key, at, row });
      }
    }
    if (partial.length === 0) return;
    const whole = await completeRows(this.statements, partial);
    const left = partial.filter((delta) => !whole.has(delta));
    // No other node has the row of a merge that was just made here, so ask for the rows from which it is made. If these
    // are whole already, they count towards the size of the batch, and the local values need no limit of their own.
    const merges = new Set(planned.flatMap(({ work, isOwn }) => (isOwn ? [work.writes.at(-1)] : [])));
    const needed = new Set(
      left.flatMap(({ work, at }) =>
        merges.has(work.writes[at])
          ? work.writes.slice(0, at).filter(({ row, delta }) => row === null && delta !== undefined)
          : [work.writes[at]!],
      ),
    );
    if (needed.size > 0) throw new RowsNeeded([...needed].map((change) => ({ change, baseUnseen: false })));
    const merged = await completeRows(this.statements, left, Number.MAX_SAFE_INTEGER);
    if (merged.size < left.length) throw new ConcurrentLocalWrite('the row of a merge is gone');
    for (const [{ work, at }, row] of [...whole, ...merged]) setRow(work, at, row);
  }

  private async readReturning(winners: readonly Planned[]): Promise<void> {
    for (const { work, plan } of winners) {
      const { version, row } = plan.winner!;
      if (version.deleted || row.kind === 'incoming') continue;
      const records = [
        ...(this.local.openLosers.get(keyText(work.key)) ?? []),
        ...work.writes.flatMap(({ losers }) => losers),
      ];
      const { session, table } = this.statements;
      this.returning.set(work, await returningRow(session, table, { dot: version.dot, records }));
    }
  }

  get collection(): string {
    return this.statements.table.collection;
  }

  /** The keys whose rows this transaction writes. */
  written(): WrittenKeys {
    const of = (deleted: boolean): Set<string> =>
      new Set(
        this.writing.winners
          .filter(({ plan }) => plan.winner!.version.deleted === deleted)
          .map(({ work }) => keyText(work.key)),
      );
    return { removed: of(true), upserted: of(false) };
  }

  /**
   * Deletes rows. Call it for all collections before any row is written: if a foreign key's action changes a row that
   * this transaction also writes, the written row must remain. Returns whether there are rows to delete.
   */
  sendDeletes(sent: Promise<unknown>[]): boolean {
    const { gone } = this;
    if (gone.length === 0) return false;
    this.watch('remove', sent, () => sent.push(this.rows.remove(gone)));
    return true;
  }

  /**
   * Deletes and writes the rows of all collections in one statement. Call it instead of `sendDeletes`. Returns
   * whether there are any rows.
   */
  static writeTogether(works: readonly CollectionWork[], sent: Promise<unknown>[]): boolean {
    const tables = works.map((work) => ({
      statements: work.statements,
      gone: work.gone,
      images: work.writing.winners.flatMap((winner) => work.imageOf(winner) ?? []),
    }));
    if (tables.every(({ gone, images }) => gone.length + images.length === 0)) return false;
    const first = works[0]!;
    first.watch('together', sent, () => sent.push(...writeTogether(first.statements.session, tables)), {
      userTriggers: works.some(({ local }) => local.userTriggers),
      acting: works.some(({ local }) => local.acting),
    });
    return true;
  }

  private get gone(): KeyWork['key'][] {
    return this.writing.winners.flatMap(({ work, plan }) =>
      plan.winner!.version.deleted && this.local.present.has(keyText(work.key)) ? [work.key] : [],
    );
  }

  /** The whole row to write. Null for a delete and for a delta. */
  private imageOf({ work, plan }: Planned): RowImage | null {
    const { version, row } = plan.winner!;
    if (version.deleted || this.deltas.has(work)) return null;
    return row.kind === 'incoming' ? work.writes[row.at]!.row! : this.returning.get(work)!;
  }

  /** Makes the triggers report which rows `write` touches. */
  private watch(
    kind: WatchedStatement['kind'],
    sent: Promise<unknown>[],
    write: () => unknown,
    { userTriggers, acting }: Pick<LocalStates, 'userTriggers' | 'acting'> = this.local,
  ): void {
    if (!userTriggers && !acting) return void write();
    const { session, table } = this.statements;
    // Run deferred triggers now. At commit it would be too late to see which rows they write.
    if (userTriggers) sent.push(session.run('immediate', 'set constraints all immediate', []));
    sent.push(session.run('watch', sql.watchSql, []));
    write();
    const report = session.run<{ touched: string }>('touched', sql.touchedSql, []);
    sent.push(
      report.then(({ rows }) =>
        this.touchedRowReports.push({ collection: table.collection, kind, acting, report: rows[0]!.touched }),
      ),
    );
  }

  /**
   * Sends all writing statements at once. One of them rejects with `commit_refused` if a version has changed since it
   * was read. Returns true if the commit can be sent at once, because a statement fails whenever the transaction must
   * not commit. Returns false if the answers must be checked before the commit.
   */
  sendWrites(sent: Promise<unknown>[]): boolean {
    const { planned, winners, records } = this.writing;
    if (this.isPublished) sent.push(this.statements.session.publishLaterWrites());
    if (this.freeing !== null) this.free(this.freeing, sent);
    if (this.writes !== 'together') this.watch('write', sent, () => this.writeRows(winners, sent));
    this.checkDeferrable(sent);
    if (winners.length > 0) failpoint('apply-rows-written');
    writeVersions(this.statements, planned, sent, { copying: this.order !== null });
    if (planned.length > 0) failpoint('apply-versions-written');
    const published = records.filter(isAlwaysPublished);
    // Other nodes must also receive the new conflict records of siblings: see upsertConflictsSql.
    if (published.length > 0 || (records.length > 0 && this.statements.table.keepsSiblings))
      sent.push(this.statements.session.publishLaterWrites());
    const merged = mostAdvanced([...records, ...this.received, ...this.tries]);
    if (merged.length > 0)
      sent.push(
        this.statements.run('conflicts', sql.upsertConflictsSql(this.statements.table), [
          JSON.stringify(merged.map(recordToJson)),
          uuidArray(records.map(({ id }) => id)),
          uuidArray(this.maybeLost(records)),
          uuidArray(this.tries.map(({ id }) => id)),
          uuidArray(published.map(({ id }) => id)),
        ]),
      );
    this.supersede(planned, sent);
    this.rememberRequests(planned, sent);
    return !this.local.userTriggers && !this.local.acting;
  }

  /**
   * Whether the transaction must be sent to other nodes: it writes a merged row, or a conflict record that other nodes
   * cannot derive.
   */
  private get isPublished(): boolean {
    return (
      this.local.merging !== null &&
      this.writing.planned.some(
        ({ isOwn, plan }) => isOwn ?? plan.newLosers.length + plan.superseded.length > 0,
      )
    );
  }

  /**
   * The conflict records from other nodes. In a table with counters or merged columns, this includes the records that
   * came with whole states.
   */
  private get received(): ConflictRecord[] {
    const planned = this.local.merging === null ? [] : [...this.keys.values()];
    return [
      ...this.conflictChanges.map(({ record }) => record),
      ...planned.flatMap(({ writes }) => writes.flatMap(({ losers }) => losers)),
    ];
  }

  /**
   * Checks the deferrable unique constraints. Postgres checks them with a trigger, which does not fire under
   * session_replication_role = replica. This check misses a conflicting row that is not committed yet. But the missed
   * row is later replicated to the origin of the applied row, which then records the clash.
   */
  private checkDeferrable(sent: Promise<unknown>[]): void {
    const { session, table } = this.statements;
    if (!session.replicaRole || table.deferrable.length === 0) return;
    const keys = this.writing.winners.flatMap(({ work, plan }) =>
      plan.winner!.version.deleted ? [] : [work.key],
    );
    if (keys.length > 0)
      sent.push(session.client.query(sql.checkDeferrableSql(table), this.statements.keyArrays(keys)));
  }

  private free(assignments: string, sent: Promise<unknown>[]): void {
    const { session, table } = this.statements;
    const keys = this.writing.winners.flatMap(({ work, plan }) =>
      plan.winner!.version.deleted || !this.local.present.has(keyText(work.key)) ? [] : [work.key],
    );
    if (keys.length === 0) return;
    this.watch('write', sent, () => {
      const freed = session.client.query(
        sql.freeRowsSql(table, assignments),
        this.statements.keyArrays(keys),
      );
      sent.push(
        freed.catch((cause: unknown) => {
          // A constraint refuses the temporary values, so the rows still block one another.
          throw hasCondition(cause, 'any_integrity_constraint_violation')
            ? new AttemptUnfit('a constraint refuses other values', { cause })
            : cause;
        }),
      );
    });
  }

  /**
   * The ids of the conflict records that may count as lost writes. Leaves out records that came with a copied state,
   * because the source node has counted them already.
   */
  private maybeLost(records: readonly ConflictRecord[]): string[] {
    const isReceived = ({ id, key }: ConflictRecord): boolean =>
      this.keys.get(keyText(key))!.writes.some(({ losers }) => losers.some((loser) => loser.id === id));
    return records
      .filter(
        (record) => record.kind !== 'delete-delete' && record.kind !== 'returned' && !isReceived(record),
      )
      .map(({ id }) => id);
  }

  private async newRecords(planned: readonly Planned[]): Promise<ConflictRecord[]> {
    const losing = planned.filter(({ plan }) => recordedVersions(plan).length > 0);
    if (losing.length === 0) return [];
    return new LoserRows(this.statements.session, this.statements.table, losing).records();
  }

  private get rows(): RowWrites {
    const { userTriggers, acting, hasUpdateRule } = this.local;
    const inPlace = hasUpdateRule ? 'update' : 'upsert';
    return new RowWrites(this.statements, {
      userTriggers,
      // Do not replace rows if foreign keys act: deleting a row, even for a moment, would change the rows that refer to
      // it.
      overwrite: this.writes === 'replace' && !acting ? 'replace' : inPlace,
    });
  }

  private writeRows(winners: readonly Planned[], sent: Promise<unknown>[]): void {
    const images: RowImage[] = [];
    const fresh: RowImage[] = [];
    for (const winner of winners) {
      const image = this.imageOf(winner);
      const absent = this.order !== null && !this.local.present.has(keyText(winner.work.key));
      if (image !== null) (absent ? fresh : images).push(image);
    }
    const deltas = [...this.deltas.values()];
    this.rows.renumberAll([...deltas, ...images], this.local, sent);
    // Updates come first, because an update may free a unique value that a new row needs.
    this.rows.updateAll(deltas, sent);
    this.rows.copyAll(fresh, sent);
    this.rows.upsertAll(images, sent);
  }

  private supersede(planned: readonly Planned[], sent: Promise<unknown>[]): void {
    for (const { work, plan, local } of planned) {
      const idsOf = (dots: readonly Dot[]): string[] =>
        (this.local.openLosers.get(keyText(work.key)) ?? [])
          .filter((record) => dots.some((dot) => sameDot(dot, record.loser.dot)))
          .filter(({ kind }) => kind !== 'clash' || this.local.merging === null)
          .map((record) => record.id);
      const withdrawn = idsOf(plan.withdrawn);
      if (withdrawn.length > 0)
        sent.push(this.statements.session.run('withdraw', sql.withdrawSql, [uuidArray(withdrawn)]));
      const ids = idsOf(plan.superseded);
      if (ids.length === 0) continue;
      const by = plan.winner?.version ?? local!.version;
      const [name, text] =
        this.local.merging === null
          ? ['supersede', sql.supersedeSql]
          : ['supersede merged', sql.supersedeMergedSql];
      sent.push(this.statements.session.run(name, text, [uuidArray(ids), String(by.hlc), by.dot.origin]));
    }
  }

  private rememberRequests(planned: readonly Planned[], sent: Promise<unknown>[]): void {
    const written = new Map(planned.map(({ work, plan }) => [work, plan.winner?.version]));
    const requests = [...this.keys].flatMap(([text, work]) => {
      const current = written.get(work) ?? this.local.versions.get(text)?.version;
      return requestsOf(work.writes)
        .filter(({ write }) => isKeptApart(write, current?.dot))
        .map((request) => ({
          ...request,
          isSuperseded: current !== undefined && !covers(current.clock, request.write.dot),
        }));
    });
    if (requests.length === 0) return;
    sent.push(
      this.statements.session.run('remember', sql.rememberRequestsSql, [
        this.statements.table.collection,
        textArray(requests.map((request) => request.key)),
        uuidArray(requests.map(({ write }) => write.request)),
        int2Array(requests.map(({ write }) => write.dot.origin)),
        int8Array(requests.map(({ write }) => write.dot.counter)),
        int8Array(requests.map(({ write }) => write.hlc)),
        jsonbArray(
          requests.map(({ write }) => (write.clock === undefined ? null : JSON.stringify(write.clock))),
        ),
        requests.flatMap(({ isSuperseded }, at) => (isSuperseded ? [at + 1] : [])),
      ]),
    );
  }
}

/*
 * Sorts the keys of a batch as the table's key sorts them. Only the server knows this order: it depends on types and
 * collations.
 */

/** Key text -> position in key order. */
export type KeyOrder = ReadonlyMap<string, number>;

async function readKeyOrder(statements: CollectionStatements, works: readonly KeyWork[]): Promise<KeyOrder> {
  const found = await statements.run(
    'order',
    keyOrderSql(statements.table),
    statements.keyArrays(works.map((work) => work.key)),
  );
  const places = String(found.rows[0]!['places']).split(' ');
  return new Map(places.map((at, place) => [keyText(works[Number(at)]!.key), place]));
}

function inOrder<T>(order: KeyOrder, items: readonly T[], keyOf: (item: T) => readonly string[]): T[] {
  return items
    .map((item) => ({ item, place: order.get(keyText(keyOf(item)))! }))
    .sort((a, b) => a.place - b.place)
    .map(({ item }) => item);
}

/**
 * Handles rows from an origin whose table lacks a column that exists here. The column gets its default, as it would on
 * the origin. But that default must not overwrite a value that is already stored here. The writer did not know of the
 * column and did not mean to reset it, and no conflict record would keep the value.
 */
class IncompleteRows {
  readonly #statements: CollectionStatements;
  readonly #known = new Map<TableImage, readonly TargetColumn[]>();

  constructor(statements: CollectionStatements) {
    this.#statements = statements;
  }

  /** Whether any incoming row lacks a column. */
  get any(): boolean {
    return this.#known.values().some((missing) => missing.length > 0);
  }

  /** Throws `schema_drift` if rows with these columns cannot be written here. */
  note(image: TableImage): void {
    if (this.#known.has(image)) return;
    const { table } = this.#statements;
    const columns = matchColumns(table, image);
    checkMissing(table, columns);
    this.#known.set(image, missingColumns(table, columns));
  }

  /**
   * Throws `schema_drift` if a winner would overwrite a stored value in a column that it lacks. Call this while the
   * rows are locked. A value that loses a conflict may be overwritten, because the conflict record keeps it.
   */
  async check(winners: readonly Planned[]): Promise<void> {
    if (!this.any) return;
    const keys = new Map<readonly TargetColumn[], (readonly string[])[]>();
    for (const { work, local, plan } of winners) {
      const { row, version } = plan.winner!;
      if (local === undefined || local.version.deleted || version.deleted || row.kind !== 'incoming')
        continue;
      const image = work.writes[row.at]!.row!.table;
      this.note(image); // a merged row may have other columns than the incoming rows
      const missing = this.#known.get(image)!;
      const loss = plan.newLosers.find(({ loser }) => sameDot(loser.version.dot, local.version.dot));
      const isRecorded = ({ name }: TargetColumn): boolean =>
        loss !== undefined && (ownColumns(loss.loser.version)?.lost?.includes(name) ?? true);
      if (missing.every(isRecorded)) continue;
      keys.set(missing, [...(keys.get(missing) ?? []), work.key]);
    }
    for (const [missing, group] of keys) await this.#checkKeys(missing, group);
  }

  async #checkKeys(missing: readonly TargetColumn[], keys: readonly (readonly string[])[]): Promise<void> {
    const { session, table } = this.#statements;
    const { rowCount } = await session.client.query(
      holdingSql(table, missing),
      this.#statements.keyArrays(keys),
    );
    if ((rowCount ?? 0) > 0)
      throw new PgquorumError(
        'schema_drift',
        `the table on the origin of the change has no column ${missing.map(({ name }) => name).join(', ')}, but ` +
          `${table.schema}.${table.table} on this node has values in it`,
      );
  }
}

/**
 * Rebuilds the row of a version that had lost before and wins now. This happens if the former winner is superseded by a
 * version that sorts below both the former winner and the loser, for example after a table was created again on its
 * node. The row is stored as text in the conflict record.
 */
async function returningRow(
  session: ApplySession,
  table: TargetTable,
  { dot, records }: { readonly dot: Dot; readonly records: readonly ConflictRecord[] },
): Promise<RowImage> {
  const text = records.find(({ loser }) => sameDot(loser.dot, dot))?.row;
  if (typeof text !== 'string')
    throw new PgquorumError('invariant_broken', `version ${dotText(dot)} wins, but its row is missing`);
  const texts = JSON.parse(text) as Readonly<Record<string, string | null>>;
  const columns = table.columns.filter(({ name, generated }) => !generated && Object.hasOwn(texts, name));
  const values = columns.map(({ name, sqlType, send, named }) =>
    named === null
      ? `${send}(($1::jsonb ->> ${quoteText(name)})::${sqlType})`
      : `convert_to($1::jsonb ->> ${quoteText(name)}, 'UTF8')`,
  );
  const { rows } = await session.client.query<(Buffer | null)[]>({
    text: `select ${values.join(', ')}`,
    values: [text],
    rowMode: 'array',
  });
  return { table: imageWith(table, columns), values: rows[0]! };
}
