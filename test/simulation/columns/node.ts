/**
 * A node with one table whose columns merge. Local writes and apply are production code. The table has a counter, two
 * columns that a constraint ties together, a plain column, and a long column that the log omits if it is unchanged.
 */
import { numericBytes, numericText } from '#core/changelog/encoding/json-value.ts';
import type { DataChange, RowDelta, TableImage, WriteChange } from '#core/model/changes/change.ts';
import type { ConflictRecord } from '#core/model/changes/change.ts';
import { advances, conflictChange } from '#core/model/changes/conflict-record.ts';
import { sameClock, type Clock } from '#core/model/clocks/clock.ts';
import { dotText, type Dot, type HlcValue, type NodeNumber } from '#core/model/clocks/dot.ts';
import { afterUpdate, withColumns } from '#core/model/columns/state.ts';
import { writeLocally } from '#core/model/versioning/local-write.ts';
import { absentState, noRequests, type KeyState, type Stamped } from '#core/model/versioning/merge.ts';
import { noHorizon } from '#core/model/versioning/purge.ts';
import type { ShardNumber, Version } from '#core/model/versioning/version.ts';
import { chosenValues, withMerge, type Merging } from '#core/replication/apply/transaction/plan-merge.ts';
import { planWrites } from '#core/replication/apply/transaction/plan-writes.ts';
import type { RowSource } from '#core/replication/apply/transaction/plan.ts';

export const columns = ['count', 'left', 'right', 'plain', 'long'] as const;
export type Column = (typeof columns)[number];
export type Row = Readonly<Record<Column, string>>;

const table: TableImage = {
  collection: 'simulated',
  columns: ['id', ...columns].map((name) => ({
    name,
    type: name === 'count' ? 'numeric' : 'text',
    isKey: name === 'id',
  })),
};
const place = { collection: table.collection, key: ['k'], shard: 0 as ShardNumber };

const valuesOf = (row: Row): Buffer[] => [
  Buffer.from('k'),
  ...columns.map((name) => (name === 'count' ? numericBytes(row.count) : Buffer.from(row[name]))),
];

const rowFrom = ({ values }: RowDelta, stored: Row | null): Row =>
  Object.fromEntries(
    columns.map((name, at) => {
      const value = values[at + 1];
      return [name, !value ? stored![name] : name === 'count' ? numericText(value) : value.toString()];
    }),
  ) as Row;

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
  /** The transactions that this node has published. */
  log: DataChange[][] = [];
  merges = 0;
  readonly #merging: Merging;

  constructor(number: number, rules: Pick<Merging['rules'], 'groups' | 'mergesRows'>) {
    this.number = number as NodeNumber;
    this.#merging = {
      rules: { counters: ['count'], updatedAt: null, ...rules },
      digits: new Map(),
      columns,
      keepsSiblings: false,
    };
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
  write(row: Row | null, now: HlcValue): Version {
    const before = this.stored;
    const write = { node: this.number, now, deleted: row === null, request: null, purgeHorizon: noHorizon };
    const { state, sequence } = writeLocally(this.#state, {
      ...write,
      drawn: this.sequence + 1,
      row: { kind: 'local' },
    });
    this.sequence = sequence;
    let { version } = state.winner;
    if (before?.row && row) {
      const set = columns.filter((name) => row[name] !== before.row![name]);
      const add = { count: String(BigInt(row.count) - BigInt(before.row.count)) };
      version = { ...version, crdt: withColumns(null, afterUpdate(before.version, version, { set, add })) };
    }
    this.stored = { version, seen: state.seen, row };
    this.log.push([this.#changeSince(before), ...this.#close(this.open.map(({ loser }) => loser.dot))]);
    return version;
  }

  #changeSince(before: Stored | null): WriteChange {
    const whole = { ...this.whole(), losers: [], base: before && { dot: before.version.dot } };
    const { row } = this.stored!;
    if (row === null || before?.row?.long !== row.long) return whole;
    return { ...whole, row: null, delta: { table, values: [...valuesOf(row).slice(0, -1), undefined] } };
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
      requests: [],
    };
  }

  #close(dots: readonly Dot[]): DataChange[] {
    return dots.map((dot) => this.#keep({ ...this.records.get(dotText(dot))!, state: 'superseded' }));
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
        requests: noRequests,
        horizon: noHorizon,
        copying: false,
        merging: this.#merging,
      },
      writes,
    );
    if (planned.needed.length > 0) return false;
    const { merge } = planned;
    let { plan, rows } = planned;
    if (merge !== undefined) {
      const chosen = chosenValues(merge, rows);
      const row = chosen && { table, values: valuesOf(rowFrom(chosen, before?.row ?? null)) };
      const dot = { origin: this.number, counter: (this.sequence += 1) };
      const made = withMerge({ plan, merge }, writes, { row, dot, floor: 0n as HlcValue });
      plan = made.plan;
      rows = [...rows, made.row];
      this.merges += 1;
    }
    const rowOf = ({ version, row }: Stamped<RowSource>): Row | null =>
      version.deleted
        ? null
        : row.kind === 'incoming'
          ? rowFrom(rows[row.at]!, before?.row ?? null)
          : before!.row;
    if (plan.winner !== null)
      this.stored = { version: plan.winner.version, seen: plan.seen!, row: rowOf(plan.winner) };
    else if (plan.seen !== null) this.stored = { ...before!, seen: plan.seen };
    const published = [
      ...(merge === undefined ? [] : [this.#changeSince(before)]),
      ...plan.newLosers.map(({ kind, loser, winner }) =>
        this.#keep({
          ...place,
          id: dotText(loser.version.dot),
          kind,
          loser: loser.version,
          row: JSON.stringify(rowOf(loser)),
          winner,
          state: 'open',
          stateHlc: winner.hlc,
          stateOrigin: winner.dot.origin,
          decidedBy: 'merge',
          reason: '',
        }),
      ),
      ...this.#close(plan.superseded),
    ];
    for (const change of changes)
      for (const record of change.kind === 'write' ? change.losers : [change.record]) this.#keep(record);
    if (published.length > 0) this.log.push(published);
    return true;
  }
}
