/**
 * A node with its tables in memory that uses the production code: the logic of the triggers (local-write.ts) and of
 * apply (plan-writes.ts), and the rules for conflict records (model/changes/conflict-record.ts). Each method does what
 * a real node does in one statement or one apply transaction.
 */
import type { NeededRow } from '#core/replication/apply/target/outcomes.ts';
import { isKeptApart, requestsOf } from '#core/replication/apply/transaction/key-work.ts';
import { planWrites, type WritesPlan } from '#core/replication/apply/transaction/plan-writes.ts';
import type { RowSource } from '#core/replication/apply/transaction/plan.ts';
import type { ConflictRecord, ConflictState, DataChange, WriteChange } from '#core/model/changes/change.ts';
import { advances } from '#core/model/changes/conflict-record.ts';
import { covers, emptyClock, sameClock, type Clock } from '#core/model/clocks/clock.ts';
import type { CrdtFields } from '#core/model/crdt/field.ts';
import type { Operations } from '#core/model/crdt/operation.ts';
import { isPurged, noHorizon, raiseHorizon, type PurgeHorizon } from '#core/model/versioning/purge.ts';
import { operateLocally, writeLocally } from '#core/model/versioning/local-write.ts';
import {
  absentState,
  noRequests,
  isOperation,
  type KeyState,
  type KnownRequests,
  type RememberedRequest,
  type RequestWrite,
  type Stamped,
} from '#core/model/versioning/merge.ts';
import { compareVersions, type ShardNumber, type Version } from '#core/model/versioning/version.ts';
import { dotText, sameDot, type Dot, type HlcValue, type NodeNumber } from '#core/model/clocks/dot.ts';
import { keyOf, type Fault } from './message.ts';
import { allWide, collection, imageOf, rowFrom, type Row } from './rows.ts';
import type { ConflictEntry, WalEntry } from './wal.ts';

export const fieldTypes: CrdtFields = { count: 'pn-counter', tags: 'or-set' };
/** The key k1 has no CRDT fields. For such a key, a request is remembered only when its version is replaced. */
const hasFields = (key: string): boolean => key !== 'k1';

export interface StoredVersion {
  readonly version: Version;
  readonly seen: Clock;
}

export class SimNode {
  readonly number: NodeNumber;
  readonly rows = new Map<string, string>();
  readonly versions = new Map<string, StoredVersion>();
  readonly records = new Map<string, Map<string, ConflictRecord>>();
  readonly requests = new Map<string, Map<string, RequestWrite[]>>();
  skewMs = 0;
  horizon: PurgeHorizon = noHorizon;
  #sequence = 0;
  readonly #faults: ReadonlySet<Fault>;

  constructor(number: number, faults: ReadonlySet<Fault>) {
    this.number = number as NodeNumber;
    this.#faults = faults;
  }

  recordsOf(key: string): Map<string, ConflictRecord> {
    let records = this.records.get(key);
    if (records === undefined) this.records.set(key, (records = new Map()));
    return records;
  }

  /** Whether the node knows that the request has written the key. */
  remembers(key: string, request: string): boolean {
    return this.requestsOf(key).has(request) || this.versions.get(key)?.version.request === request;
  }

  requestsOf(key: string): Map<string, RequestWrite[]> {
    let requests = this.requests.get(key);
    if (requests === undefined) this.requests.set(key, (requests = new Map()));
    return requests;
  }

  openRecords(key: string): ConflictRecord[] {
    return [...this.recordsOf(key).values()].filter((record) => record.state === 'open');
  }

  /** The counter of the last write of this node. */
  get counter(): number {
    return this.#sequence;
  }

  #load(key: string): KeyState<RowSource> {
    const stored = this.versions.get(key);
    if (stored === undefined) return absentState;
    return {
      winner: { version: stored.version, row: { kind: 'local' } },
      seen: stored.seen,
      losers: this.openRecords(key).map((record) => ({
        version: record.loser,
        row: { kind: 'record', dot: record.loser.dot },
      })),
    };
  }

  /** The whole state of a key that has a version, as a re-read, a fetch or a repair finds it. */
  whole(key: string): WriteChange {
    const { version, seen } = this.versions.get(key)!;
    const row = this.rows.get(key);
    return {
      kind: 'write',
      collection,
      key: [key],
      shard: 0 as ShardNumber,
      version,
      row: row === undefined ? null : imageOf(key, row),
      seen: sameClock(seen, version.clock) ? null : seen,
      losers: this.#faults.has('whole-states-without-losers') ? [] : this.openRecords(key),
      requests: [],
    };
  }

  /**
   * Executes one local write, with a version as the triggers create it. A null `row` deletes. Returns the entries that
   * capture will find in the WAL.
   */
  write(
    key: string,
    write: {
      readonly row: Row;
      readonly request: string | null;
      readonly now: HlcValue;
      readonly incarnations?: 'kept';
      /** The wide columns that an update does not set. */
      readonly keeps?: number;
      /** The key that the row had before the update. */
      readonly movedFrom?: string;
    },
  ): WalEntry[] {
    const before = this.#load(key);
    const oldKey = write.movedFrom ?? (this.rows.has(key) ? key : null);
    this.#sequence += 1;
    const { state, superseded, sequence } = writeLocally<Row>(
      {
        winner: before.winner && { version: before.winner.version, row: null },
        seen: before.seen,
        losers: before.losers.map(({ version }) => ({ version, row: null })),
      },
      {
        node: this.number,
        now: write.now,
        drawn: this.#sequence,
        deleted: write.row === null,
        row: write.row,
        request: write.request,
        ...(hasFields(key) ? { incarnations: write.incarnations ?? 'new' } : {}),
        purgeHorizon: this.horizon,
      },
    );
    this.#sequence = sequence;
    this.#store(key, state.winner.version, state.seen, write.row);
    const { version } = state.winner;
    // Remember the request as the triggers do: at once if the key has CRDT fields, otherwise when its version is
    // replaced.
    const kept = version.crdt === null ? before.winner?.version : version;
    if (kept != null && kept.request !== null && kept.request !== (kept === version ? null : version.request))
      this.#hear(key, { ...kept, request: kept.request });
    const advanced = this.#faults.has('losers-stay-open')
      ? []
      : superseded.map((dot) => this.advance(key, dot, 'superseded', write.now));
    const { row, keeps = 0 } = write;
    return [
      ...(row === null ? [] : [{ kind: 'row', key, oldKey, row, keeps } as const]),
      { kind: 'version', key, version, seen: null, before: this.#before(before) },
      ...(this.#faults.has('advances-unpublished') ? [] : advanced),
    ];
  }

  #before({ winner, seen }: KeyState<RowSource>): StoredVersion | null {
    return winner && { version: winner.version, seen };
  }

  /** Executes operations on the fields of an existing row. Returns null if there is none. */
  operate(
    key: string,
    operations: Operations,
    now: HlcValue,
  ): { readonly dot: Dot; readonly entry: WalEntry } | null {
    const before = this.versions.get(key);
    if (before === undefined || !hasFields(key)) return null;
    this.#sequence += 1;
    const done = operateLocally<Row>(
      { winner: { version: before.version, row: null }, seen: before.seen, losers: [] },
      { node: this.number, now, drawn: this.#sequence, fields: fieldTypes, operations, request: null },
    );
    if (done === null) return null;
    this.#sequence = done.sequence;
    const after = { version: done.state.winner!.version, seen: done.state.seen };
    this.versions.set(key, after);
    const unopposed = this.openRecords(key).length === 0 ? done.dot.counter : null;
    return { dot: done.dot, entry: { kind: 'version', key, ...after, before, unopposed } };
  }

  /** Writes the row of a conflict record again. The row that it replaces gets a record itself. */
  restore(key: string, record: ConflictRecord, now: HlcValue): WalEntry[] {
    const old = this.versions.get(key)?.version ?? null;
    const replaced = this.rows.get(key) ?? null;
    const messages = this.write(key, { row: record.row, request: null, now, incarnations: 'kept' }).filter(
      (message) => message.kind !== 'conflict' || !sameDot(message.record.loser.dot, record.loser.dot),
    );
    if (old === null) return [...messages, this.advance(key, record.loser.dot, 'restored', now)];
    const id = dotText(old.dot);
    // This record is closed from the start, because the restoring write has seen the loser.
    if (!this.recordsOf(key).has(id)) {
      const kept: ConflictRecord = {
        ...this.#recordOf(key, {
          kind: 'replaced',
          loser: old,
          winner: this.versions.get(key)!.version,
          row: replaced,
        }),
        state: 'superseded',
        stateHlc: now,
        stateOrigin: this.number,
      };
      this.recordsOf(key).set(id, kept);
      messages.push({ kind: 'conflict', key, record: kept });
    }
    return [...messages, this.advance(key, record.loser.dot, 'restored', now)];
  }

  /** Writes a version that dominates all open conflicts, and closes their records permanently. */
  resolve(key: string, now: HlcValue): WalEntry[] {
    const dots = this.openRecords(key).map(({ loser }) => loser.dot);
    const row = this.rows.get(key) ?? `resolved at ${this.number}|short|short`;
    const written = this.write(key, { row, request: null, now, incarnations: 'kept', keeps: allWide });
    return [
      ...written.filter((message) => message.kind !== 'conflict'),
      ...dots.map((dot) => this.advance(key, dot, 'resolved', now)),
    ];
  }

  advance(key: string, dot: Dot, state: ConflictState, now: HlcValue): ConflictEntry {
    const old = this.recordsOf(key).get(dotText(dot))!;
    const record: ConflictRecord = { ...old, state, stateHlc: now, stateOrigin: this.number };
    this.#keep(key, record);
    return { kind: 'conflict', key, record };
  }

  raise(clock: Clock): void {
    this.horizon = raiseHorizon(
      this.horizon,
      clock,
      [...this.versions.keys()].map((key) => this.#load(key)),
    );
  }

  /** Deletes the tombstones that are no longer needed, and returns their keys. */
  purge(clock: Clock): string[] {
    const gone = [...this.versions.keys()].filter((key) => isPurged(this.#load(key), { clock }));
    for (const key of gone) this.versions.delete(key);
    return gone;
  }

  isWinner(key: string, dot: Dot): boolean {
    const stored = this.versions.get(key);
    return stored !== undefined && sameDot(stored.version.dot, dot);
  }

  isPurged(key: string): boolean {
    return isPurged(this.#load(key), this.horizon);
  }

  /**
   * Executes one apply transaction. Returns the records that this node publishes itself. If rows are needed, nothing is
   * written.
   */
  apply(changes: readonly DataChange[]): { needed: NeededRow[]; published: ConflictEntry[] } {
    const works = [...Map.groupBy(changes, keyOf)].map(([key, list]) => {
      const originals = list.filter((change) => change.kind === 'write');
      const writes = originals.map((write) => this.#mistaken(write));
      const heard = this.#faults.has('requests-forgotten') ? [] : requestsOf(writes);
      const planned = this.#plan(key, writes, heard);
      const needed = planned.needed.map((neededRow) => ({
        ...neededRow,
        change: originals[writes.indexOf(neededRow.change)]!,
      }));
      return { key, list, writes, heard, planned, needed };
    });
    const needed = works.flatMap((work) => work.needed);
    const published: ConflictEntry[] = [];
    if (needed.length > 0) return { needed, published };
    for (const { key, list, writes, heard, planned } of works) {
      const { version: before } = this.versions.get(key) ?? {};
      published.push(...this.#execute(key, planned, writes));
      const { version: after } = this.versions.get(key) ?? {};
      if (before?.request != null && before.request !== after?.request)
        this.#hear(key, { ...before, request: before.request });
      for (const { write } of heard) if (isKeptApart(write, after?.dot)) this.#hear(key, write);
      for (const change of list) if (change.kind === 'conflict') this.#keep(key, change.record);
    }
    return { needed, published };
  }

  /** Alters a change so that the production code makes a planted mistake. */
  #mistaken(write: WriteChange): WriteChange {
    if (this.#faults.has('requests-forgotten')) return { ...write, requests: [] };
    const key = keyOf(write);
    const { delta, base, version } = write;
    if (!this.rows.has(key)) return write;
    const winner = this.versions.get(key)!.version;
    if (
      this.#faults.has('operation-merged-early') &&
      base?.seen !== undefined &&
      sameDot(base.dot, winner.dot)
    )
      return { ...write, base: { ...base, seen: winner.clock } };
    if (delta === undefined) return write;
    if (this.#faults.has('clock-in-place-of-base') && covers(version.clock, winner.dot))
      return { ...write, base: { dot: winner.dot } };
    if (this.#faults.has('loser-stored-in-part') && compareVersions(version, winner) < 0)
      return { ...write, row: imageOf(key, rowFrom(delta, undefined)) };
    return write;
  }

  /**
   * Plans the writes in the same way as the real apply transaction. If a write seems to have lost, this plans again
   * with the stored requests that the incoming changes name. It uses all requests of the key only if an operation seems
   * to be undone.
   */
  #plan(
    key: string,
    writes: readonly WriteChange[],
    heard: readonly { readonly write: RememberedRequest }[],
  ): WritesPlan {
    const horizon = this.#faults.has('horizon-ignored') ? noHorizon : this.horizon;
    const stored = { state: this.#load(key), present: this.rows.has(key), horizon, copying: false };
    const planWith = (requests: KnownRequests): WritesPlan => planWrites({ ...stored, requests }, writes);
    const all = this.requestsOf(key);
    let planned = planWith(noRequests);
    if (planned.plan.newLosers.some(({ loser }) => loser.version.request !== null)) {
      const named = new Set(heard.map(({ write }) => write.request));
      planned = planWith(new Map([...all].filter(([request]) => named.has(request))));
    }
    return planned.plan.newLosers.some(({ loser }) => isOperation(loser.version)) ? planWith(all) : planned;
  }

  #execute(key: string, { plan, rows }: WritesPlan, writes: readonly WriteChange[]): ConflictEntry[] {
    const stored = this.rows.get(key);
    const rowOf = ({ version, row }: Stamped<RowSource>): Row => {
      if (version.deleted) return null;
      if (row.kind === 'local') return stored ?? null;
      if (row.kind === 'incoming') return rowFrom(rows[row.at]!, stored);
      const records = [...writes.flatMap(({ losers }) => losers), ...this.recordsOf(key).values()];
      return records.find(({ loser }) => sameDot(loser.dot, row.dot))!.row;
    };
    const found = plan.newLosers.map((newLoser) =>
      this.#recordOf(key, {
        kind: newLoser.kind,
        loser: newLoser.loser.version,
        winner: newLoser.winner,
        row: rowOf(newLoser.loser),
      }),
    );
    const row = plan.winner === null ? null : rowOf(plan.winner);
    const old = this.versions.get(key);
    if (plan.winner !== null)
      this.#store(key, plan.winner.version, plan.seen ?? old?.seen ?? emptyClock, row);
    else if (plan.seen !== null || plan.crdt !== undefined)
      this.versions.set(key, {
        version: plan.crdt === undefined ? old!.version : { ...old!.version, crdt: plan.crdt },
        seen: plan.seen ?? old!.seen,
      });
    for (const record of found) this.#keep(key, record);
    for (const dot of plan.withdrawn) this.recordsOf(key).delete(dotText(dot));
    for (const dot of plan.superseded) {
      const record = this.recordsOf(key).get(dotText(dot))!;
      this.#keep(key, { ...record, state: 'superseded' });
    }
    return plan.returned.map((returned) => this.#keepReturned(key, returned.version, rowOf(returned)));
  }

  /**
   * Keeps a version that arrived again after it was purged, in a closed record. The record is published, because other
   * nodes do not get that version.
   */
  #keepReturned(key: string, loser: Version, row: Row): ConflictEntry {
    const winner: Version = { ...loser, hlc: this.horizon.hlc };
    const record: ConflictRecord = {
      ...this.#recordOf(key, { kind: 'returned', loser, winner, row }),
      state: 'superseded',
    };
    this.#keep(key, record);
    return { kind: 'conflict', key, record };
  }

  #store(key: string, version: Version, seen: Clock, row: Row): void {
    this.versions.set(key, { version, seen });
    if (row === null) this.rows.delete(key);
    else this.rows.set(key, row);
  }

  #hear(key: string, { request, dot, hlc, clock }: RememberedRequest): void {
    const writes = this.requestsOf(key).get(request) ?? [];
    if (!writes.some((write) => sameDot(write.dot, dot)))
      this.requestsOf(key).set(request, [...writes, { dot, hlc, clock }]);
  }

  /** The requests that a copied state includes. */
  remembered(key: string): RememberedRequest[] {
    if (this.#faults.has('requests-lost-by-copy')) return [];
    return [...this.requestsOf(key)].flatMap(([request, writes]) =>
      writes.map((write) => ({ request, ...write })),
    );
  }

  #keep(key: string, record: ConflictRecord): void {
    const id = dotText(record.loser.dot);
    const old = this.recordsOf(key).get(id);
    if (old === undefined || advances(record, old)) this.recordsOf(key).set(id, record);
  }

  #recordOf(
    key: string,
    found: {
      readonly kind: ConflictRecord['kind'];
      readonly loser: Version;
      readonly winner: Version;
      readonly row: Row;
    },
  ): ConflictRecord {
    return {
      id: `${key} ${dotText(found.loser.dot)}`,
      collection,
      key: [key],
      shard: 0 as ShardNumber,
      kind: found.kind,
      loser: found.loser,
      row: found.row,
      winner: { dot: found.winner.dot, hlc: found.winner.hlc },
      state: 'open',
      stateHlc: found.winner.hlc,
      stateOrigin: found.winner.dot.origin,
      decidedBy: 'lww',
      reason: 'concurrent',
    };
  }
}
