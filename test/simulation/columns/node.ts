/**
 * A node with one row of a table that has the drawn features. Local writes, derived writes and apply are production
 * code. Each method models one transaction. The features give the columns these roles:
 *
 * - `counters`: `count` is a counter.
 * - `unique`, `references`: a constraint ties `left` and `right` together.
 * - `embedder`: `embedding` is computed from `text`.
 * - `large`: the log omits `text` and `embedding` if they are unchanged.
 */
import { numericBytes, numericText } from '#core/changelog/encoding/json-value.ts';
import { mergeRulesOf } from '#core/tables/conflict-rules.ts';
import type { DataChange, RowDelta, TableImage, WriteChange } from '#core/model/changes/change.ts';
import type { ConflictRecord } from '#core/model/changes/change.ts';
import { advances, conflictChange, droppedTryRecord, lossId } from '#core/model/changes/conflict-record.ts';
import { sameClock, type Clock } from '#core/model/clocks/clock.ts';
import { sameDot, type Dot, type HlcValue, type NodeNumber } from '#core/model/clocks/dot.ts';
import { afterUpdate, withColumns } from '#core/model/columns/state.ts';
import { deriveLocally, writeLocally } from '#core/model/versioning/local-write.ts';
import {
  absentState,
  type KeyState,
  type RememberedRequest,
  type Stamped,
} from '#core/model/versioning/merge.ts';
import { noHorizon } from '#core/model/versioning/purge.ts';
import type { Epoch, ShardNumber, Version } from '#core/model/versioning/version.ts';
import { requestsOf } from '#core/replication/apply/transaction/key-work.ts';
import { chosenValues, withMerge, type Merging } from '#core/replication/apply/transaction/plan-merge.ts';
import { planWrites } from '#core/replication/apply/transaction/plan-writes.ts';
import {
  isAlwaysPublished,
  unrecordedTries,
  type RowSource,
} from '#core/replication/apply/transaction/plan.ts';
import type { Feature } from '../../harness/draw.ts';

/** The columns in which each write stores its own name. */
export const namedColumns = ['left', 'right', 'plain', 'text'] as const;
export const columns = ['count', ...namedColumns, 'embedding'] as const;
export type Column = (typeof columns)[number];
export type Row = Readonly<Record<Column, string | null>>;

export const embeddingOf = ({ text }: Row): string => `of ${text}`;

export const tiedColumns = (features: readonly Feature[]): Column[] =>
  features.includes('unique') || features.includes('references') ? ['left', 'right'] : [];

const embedderColumns: readonly Column[] = ['text', 'embedding'];

const table: TableImage = {
  collection: 'simulated',
  columns: ['id', ...columns].map((name) => ({
    name,
    type: name === 'count' ? 'numeric' : 'text',
    isKey: name === 'id',
  })),
};
const place = { collection: table.collection, key: ['k'], shard: 0 as ShardNumber };

const valuesOf = (row: Row): (Buffer | null)[] => [
  Buffer.from('k'),
  ...columns.map((name) => {
    const value = row[name];
    if (value === null) return null;
    return name === 'count' ? numericBytes(value) : Buffer.from(value);
  }),
];

const rowFrom = ({ values }: RowDelta, stored: Row | null): Row =>
  Object.fromEntries(
    columns.map((name, at) => {
      const value = values[at + 1];
      if (value === undefined) return [name, stored![name]];
      return [name, value && (name === 'count' ? numericText(value) : value.toString())];
    }),
  ) as Row;

function mergingOf(features: readonly Feature[]): Merging | null {
  const hasEmbedder = features.includes('embedder');
  const rules = mergeRulesOf(
    {
      strategy: 'lww',
      ...(features.includes('counters') && { counters: ['count'] }),
      ...(features.includes('merged') && { merge: 'columns' }),
    },
    { ties: [tiedColumns(features), hasEmbedder ? embedderColumns : []], updatedAt: null },
  );
  const derived = hasEmbedder ? ['embedding'] : [];
  return rules && { rules, columns, derived, digits: new Map(), keepsSiblings: false };
}

export interface Statement {
  /** The values that the statement assigns. Null deletes the row. */
  readonly values: Partial<Row> | null;
  /** The amount that it adds to the counter. */
  readonly amount?: bigint;
  /** The id of the gateway's request. */
  readonly request?: string;
  /** A transaction that has locked the row raises its epoch. */
  readonly hasLock?: boolean;
}

export interface Stored {
  readonly version: Version;
  readonly seen: Clock;
  readonly row: Row | null;
}

export class MergingNode {
  number: NodeNumber;
  sequence = 0;
  stored: Stored | null = null;
  records = new Map<string, ConflictRecord>();
  requests: readonly RememberedRequest[] = [];
  /** The transactions that this node has published. */
  log: DataChange[][] = [];
  merges = 0;
  skewMs = 0;
  /** The embedding that the embedder has offered to this node. An update that keeps its text stores it. */
  offer: string | null = null;
  readonly merging: Merging | null;
  readonly #largeColumns: readonly Column[];

  constructor(number: number, features: readonly Feature[]) {
    this.number = number as NodeNumber;
    this.merging = mergingOf(features);
    this.#largeColumns = features.includes('large') ? embedderColumns : [];
  }

  get row(): Row | null {
    return this.stored?.row ?? null;
  }

  get open(): ConflictRecord[] {
    return [...this.records.values()].filter(({ state }) => state === 'open');
  }

  get #state(): KeyState<RowSource> {
    if (this.stored === null) return absentState;
    const losers = this.open.map(({ loser }): Stamped<RowSource> => ({
      version: loser,
      row: { kind: 'record', dot: loser.dot },
    }));
    return {
      winner: { version: this.stored.version, row: { kind: 'local' } },
      seen: this.stored.seen,
      losers,
    };
  }

  /** An insert, an update or a delete, as the triggers do it. */
  write({ values, amount = 0n, request, hasLock }: Statement, now: HlcValue): Version {
    const before = this.stored;
    let row = values && ({ ...this.row, ...values } as Row);
    row &&= {
      ...row,
      count: String(BigInt(row.count!) + amount),
      embedding:
        row.text === this.row?.text
          ? (row.embedding ?? (this.offer === embeddingOf(row) ? this.offer : null))
          : null,
    };
    const write = {
      node: this.number,
      now,
      deleted: row === null,
      request: request ?? null,
      purgeHorizon: noHorizon,
    };
    const { state, sequence } = writeLocally(this.#state, {
      ...write,
      drawn: this.sequence + 1,
      row: { kind: 'local' },
    });
    this.sequence = sequence;
    let { version } = state.winner;
    if (hasLock) version = { ...version, epoch: (version.epoch + 1n) as Epoch };
    if (this.merging && before?.row && row) {
      const isFromOffer = (name: Column): boolean => name === 'embedding' && row.embedding !== null;
      const set = columns.filter((name) => row[name] !== before.row![name] && !isFromOffer(name));
      const add: Record<string, string> = amount === 0n ? {} : { count: String(amount) };
      version = { ...version, crdt: withColumns(null, afterUpdate(before.version, version, { set, add })) };
    }
    this.stored = { version, seen: state.seen, row };
    this.log.push([this.#changeSince(before), ...this.#close(this.open.map(({ loser }) => loser.dot))]);
    this.#remember([this.whole()]);
    return version;
  }

  /** Stores the embedding of the row's text. Returns false if the row needs none, or this node must not store it. */
  embed(): boolean {
    const before = this.stored;
    if (!before?.row || before.row.embedding !== null) return false;
    const state = deriveLocally(this.#state, {
      node: this.number,
      drawn: this.sequence + 1,
      row: { kind: 'local' },
    });
    if (state === null) return false;
    let { version } = state.winner!;
    this.sequence = version.dot.counter;
    if (this.merging)
      version = {
        ...version,
        crdt: withColumns(null, afterUpdate(before.version, version, { set: [], add: {} })),
      };
    this.stored = { version, seen: state.seen, row: { ...before.row, embedding: embeddingOf(before.row) } };
    // Capture reads the whole state again if the key has seen more than its version.
    this.log.push([sameClock(state.seen, version.clock) ? this.#changeSince(before) : this.whole()]);
    return true;
  }

  #changeSince(before: Stored | null): WriteChange {
    const whole = { ...this.whole(), losers: [], requests: [], base: before && { dot: before.version.dot } };
    const { row } = this;
    const omitted = this.#largeColumns.filter((name) => row?.[name] && row[name] === before?.row?.[name]);
    if (omitted.length === 0) return whole;
    const values = whole.row!.values.map((value, at) =>
      omitted.includes(columns[at - 1]!) ? undefined : value,
    );
    return { ...whole, row: null, delta: { table, values } };
  }

  /** The whole state of the row, as a resync, a repair or a fetch reads it. */
  whole(): WriteChange {
    const { version, seen, row } = this.stored!;
    return {
      ...place,
      kind: 'write',
      version,
      row: row && { table, values: valuesOf(row) },
      seen: sameClock(seen, version.clock) ? null : seen,
      losers: this.open,
      requests: this.requests,
    };
  }

  /** The changes that a resync copies: the whole state, and the records that a state does not carry. */
  copied(): DataChange[] {
    if (this.stored === null) return [];
    const records = [...this.records.values()].filter(
      ({ state }) => state !== 'open' || this.merging !== null,
    );
    return [this.whole(), ...records.map(conflictChange)];
  }

  #remember(writes: readonly WriteChange[]): void {
    for (const { write } of requestsOf(writes))
      if (!this.requests.some(({ dot }) => sameDot(dot, write.dot)))
        this.requests = [...this.requests, write];
  }

  #close(dots: readonly Dot[]): DataChange[] {
    return this.open
      .filter(({ loser }) => dots.some((dot) => sameDot(dot, loser.dot)))
      .map((record) => this.#keep({ ...record, state: 'superseded' }));
  }

  #keep(record: ConflictRecord): DataChange {
    const old = this.records.get(record.id);
    if (old === undefined || advances(record, old)) this.records.set(record.id, record);
    return conflictChange(record);
  }

  /** One apply transaction. Returns false if a row must be fetched. Nothing is written then. */
  apply(changes: readonly DataChange[]): boolean {
    const writes = changes.filter((change) => change.kind === 'write');
    const before = this.stored;
    const planned = planWrites(
      {
        state: this.#state,
        present: Boolean(before?.row),
        requests: Map.groupBy(this.requests, ({ request }) => request),
        horizon: noHorizon,
        copying: false,
        merging: this.merging,
      },
      writes,
    );
    if (planned.needed.length > 0) return false;
    this.#remember(writes);
    const { merge } = planned;
    let { plan, rows } = planned;
    if (merge !== undefined) {
      const chosen = chosenValues(merge, rows, table);
      const row = chosen && { table, values: valuesOf(rowFrom(chosen, before?.row ?? null)) };
      const dot = { origin: this.number, counter: (this.sequence += 1) };
      const made = withMerge({ plan, merge }, writes, { row, dot });
      plan = made.plan;
      rows = [...rows, made.row];
      this.merges += 1;
    }
    const carried = writes.flatMap(({ losers }) => losers);
    const rowOf = ({ version, row }: Stamped<RowSource>): Row | null => {
      if (version.deleted) return null;
      if (row.kind === 'local') return before!.row;
      if (row.kind === 'incoming') return rowFrom(rows[row.at]!, before?.row ?? null);
      return JSON.parse(
        [...carried, ...this.open].find(({ loser }) => sameDot(loser.dot, row.dot))!.row!,
      ) as Row;
    };
    if (plan.winner !== null)
      this.stored = { version: plan.winner.version, seen: plan.seen!, row: rowOf(plan.winner) };
    else if (plan.seen !== null) this.stored = { ...before!, seen: plan.seen };
    for (const dropped of unrecordedTries(plan)) {
      const row = rowOf(dropped)!;
      if (columns.some((name) => row[name] !== this.row?.[name]))
        this.#keep(droppedTryRecord(place, { ...dropped, row: JSON.stringify(row) }, this.stored!.version));
    }
    const found = plan.newLosers.map(({ kind, loser, winner }): ConflictRecord => ({
      ...place,
      id: lossId(place.collection, 'k', loser.version),
      kind,
      state: plan.superseded.some((dot) => sameDot(dot, loser.version.dot)) ? 'superseded' : 'open',
      loser: loser.version,
      row: JSON.stringify(rowOf(loser)),
      winner,
      stateHlc: winner.hlc,
      stateOrigin: winner.dot.origin,
      decidedBy: 'merge',
      reason: '',
    }));
    const written = [
      ...(merge === undefined ? [] : [this.#changeSince(before)]),
      ...this.#close(plan.superseded),
      ...found.map((record) => this.#keep(record)),
    ];
    for (const change of changes) if (change.kind === 'conflict') this.#keep(change.record);
    if (this.merging) for (const record of carried) this.#keep(record);
    // If whole rows win or lose, each node finds the same conflicts by itself.
    const published = this.merging ? written : found.filter(isAlwaysPublished).map(conflictChange);
    if (published.length > 0) this.log.push(published);
    return true;
  }
}
