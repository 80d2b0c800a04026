/**
 * Plans the changes of one key in a table with counters or merged columns (model/versioning/merge-columns.ts). If
 * concurrent versions meet, the plan ends in a write of this node that has seen all these versions. The apply
 * transaction and the simulation both use this code. Pure.
 *
 * A merged write must not close the conflicts that it has found. So the conflict records of such a table are left out
 * when versions are merged. Instead, the records are published, and a record is closed by a user's write that has seen
 * its loser.
 */
import { numericBytes, numericText } from '../../../changelog/index.ts';
import type { ColumnImage, RowDelta, TableImage, WriteChange } from '../../../model/changes/change.ts';
import { covers, type Clock } from '../../../model/clocks/clock.ts';
import { dotText, sameDot, type Dot, type HlcValue } from '../../../model/clocks/dot.ts';
import { addDecimals } from '../../../model/columns/decimal.ts';
import {
  asLoser,
  mergeColumns,
  sourceIn,
  type Merge,
  type MergeRules,
} from '../../../model/versioning/merge-columns.ts';
import { isMerge, ownColumns, withColumns } from '../../../model/columns/state.ts';
import {
  conflictKind,
  type KeyState,
  type KnownRequests,
  type Stamped,
} from '../../../model/versioning/merge.ts';
import type { PurgeHorizon } from '../../../model/versioning/purge.ts';
import { compareVersions, type Version } from '../../../model/versioning/version.ts';
import { sqlState } from '../../../postgres/sqlstate.ts';
import { planKey, type KeyPlan, type ReceivedState, type RowSource } from './plan.ts';
import { hlcAfter, isDerived } from '../../../model/versioning/derived.ts';

export interface Merging {
  readonly rules: MergeRules;
  /** The columns that can be written, without the key. */
  readonly columns: readonly string[];
  /** For the columns of the type numeric: how many digits fit before the point. */
  readonly digits: ReadonlyMap<string, number>;
  /**
   * The columns that derived writes fill, such as embeddings. The merge state does not record derived writes, so it
   * cannot show whether two versions have the same value in these columns.
   */
  readonly derived?: readonly string[];
  /** If true, only an explicit call closes a conflict. */
  readonly keepsSiblings: boolean;
}

/** A planned merge that is not complete: it still needs its dot, and the values of the counters in the local row. */
export interface PendingMerge extends Merge, Pick<Merging, 'columns' | 'digits'> {
  readonly versions: readonly Stamped<RowSource>[];
  readonly seen: Clock;
}

interface MergingKey {
  readonly state: KeyState<RowSource>;
  readonly requests: KnownRequests;
  readonly horizon: PurgeHorizon;
  readonly merging: Merging;
}

export function planMerge(
  { state, requests, horizon, merging }: MergingKey,
  received: readonly ReceivedState[],
): { readonly plan: KeyPlan; readonly merge?: PendingMerge } {
  const bare = received.map((incoming) => ({ ...incoming, losers: [] }));
  const found = planKey({ ...state, losers: [] }, bare, requests, horizon);
  const byUsers = received
    .map(({ winner }) => winner!.version)
    .filter((version) => !isMerge(version) && !isDerived(version));
  const open = merging.keepsSiblings ? [] : state.losers.map(({ version }) => version);
  // Leave out losers that a later write of the batch has seen. Either that write includes the loser's changes, or the
  // node that made the write has the loser's conflict record.
  const losers = found.newLosers
    .map(({ loser }) => loser)
    .filter(({ version }) => !found.superseded.some((dot) => sameDot(dot, version.dot)))
    .toSorted((a, b) => compareVersions(b.version, a.version));
  if (losers.length === 0)
    return { plan: { ...found, superseded: replaced(open, byUsers, []), newLosers: [] } };
  const versions = [found.winner ?? state.winner!, ...losers];
  const winner = versions[0]!.version;
  const merge = mergeColumns(
    versions.map(({ version }) => version),
    merging.columns,
    merging.rules,
  );
  const newLosers = [...merge.conflicts].map(([at, lost]) => {
    const { version, row } = versions[at]!;
    const other = at === 0 ? losers[0]!.version : winner;
    return { kind: conflictKind(other, version), loser: { version: asLoser(version, lost), row }, winner };
  });
  const recorded = newLosers.map(({ loser }) => loser.version).filter((version) => !isMerge(version));
  const plan = { ...found, superseded: replaced(open, byUsers, recorded), newLosers };
  const seen = found.seen ?? state.seen;
  const { columns, digits } = merging;
  return merge.isNew ? { plan, merge: { ...merge, versions, seen, columns, digits } } : { plan };
}

/**
 * Returns the open losers that need no conflict record any more. A later write of the same node may have seen a loser
 * without knowing that it lost. If that write sets other columns, only the record still shows the lost columns. So a
 * record with lost columns is closed in only two ways: by the record of a later user's write that has lost these
 * columns too, or by the trigger on a node that has the record.
 */
function replaced(
  open: readonly Version[],
  byUsers: readonly Version[],
  recorded: readonly Version[],
): Dot[] {
  const isReplaced = (loser: Version): boolean => {
    const follows = ({ clock, dot }: Version): boolean =>
      covers(clock, loser.dot) && !sameDot(dot, loser.dot);
    const lost = ownColumns(loser)?.lost;
    if (lost === undefined) return byUsers.some(follows);
    return recorded
      .filter(follows)
      .some((version) => lost.every((column) => ownColumns(version)?.lost?.includes(column) ?? true));
  };
  return open.filter(isReplaced).map(({ dot }) => dot);
}

/** Returns the incoming row with the most columns. The merged row gets the same columns. */
function imageOf({ versions }: PendingMerge, rows: readonly (RowDelta | null)[]): RowDelta | null {
  const came = versions.flatMap(({ row }) => (row.kind === 'incoming' ? (rows[row.at] ?? []) : []));
  return came.reduce<RowDelta | null>((a, b) => (a && a.values.length >= b.values.length ? a : b), null);
}

/**
 * The merged row, before the amounts are added to its counters. A value that is undefined stands for the value in the
 * local row. Null if the merge is a delete.
 */
export function chosenValues(merge: PendingMerge, rows: readonly (RowDelta | null)[]): RowDelta | null {
  if (merge.versions[merge.from]!.version.deleted) return null;
  const widest = imageOf(merge, rows)!;
  const valueOf = ({ name }: ColumnImage, at: number): RowDelta['values'][number] => {
    const { row } = merge.versions[sourceIn(merge, name)]!;
    if (row.kind !== 'incoming') return merge.columns.includes(name) ? undefined : widest.values[at];
    const { table, values } = rows[row.at]!;
    const place = table.columns.findIndex((column) => column.name === name);
    return place < 0 ? widest.values[at] : values[place];
  };
  return { table: widest.table, values: widest.table.columns.map(valueOf) };
}

export interface Drawn {
  readonly dot: Dot;
  /** The lowest hlc that the write may have. */
  readonly floor: HlcValue;
}

/**
 * Makes the merge the winner of the plan, as a further write of the batch. `row` is the result of `chosenValues`, with
 * the current value filled in for each counter to which the merge adds an amount.
 */
export function withMerge(
  { plan, merge }: { readonly plan: KeyPlan; readonly merge: PendingMerge },
  writes: readonly WriteChange[],
  { row, dot, floor }: Drawn & { readonly row: RowDelta | null },
): { readonly plan: KeyPlan; readonly write: WriteChange; readonly row: RowDelta | null } {
  const greatest = merge.versions[0]!.version;
  // Do not use the current time as hlc: a delete or an insert that came after all merged versions must still win.
  const next = hlcAfter(greatest.hlc);
  const state = { ...merge.state, of: dotText(dot), merged: dotText(dot) };
  const version: Version = {
    ...greatest,
    hlc: floor > next ? floor : next,
    dot,
    clock: { ...merge.seen, [dot.origin]: dot.counter },
    deleted: row === null,
    request: null,
    crdt: row === null ? null : withColumns(null, state),
  };
  const delta = row && { table: row.table, values: row.values.map(adding(row.table, merge)) };
  const { kind, collection, key, shard } = writes[0]!;
  const change = { kind, collection, key, shard, version, row: null, seen: null, losers: [], requests: [] };
  return {
    plan: {
      ...plan,
      winner: { version, row: { kind: 'incoming', at: writes.length } },
      seen: version.clock,
      crdt: version.crdt,
      newLosers: plan.newLosers.map((newLoser) => ({ ...newLoser, winner: version })),
    },
    write: delta === null ? change : { ...change, delta },
    row: delta,
  };
}

/**
 * The sum of a counter does not fit its type. Has the SQLSTATE that the server would report, so the change becomes a
 * dead letter.
 */
class CounterOverflow extends Error {
  readonly code = sqlState('numeric_value_out_of_range');

  constructor(column: string) {
    super(`the sum of counter ${column} is out of range for its type: widen the column, and replay`);
  }
}

const integerBytes: Readonly<Record<string, number>> = { int2: 2, int4: 4, int8: 8 };

const adding =
  ({ columns }: TableImage, { amounts, digits }: PendingMerge) =>
  (value: RowDelta['values'][number], at: number): RowDelta['values'][number] => {
    const { name, type } = columns[at]!;
    const amount = amounts.get(name);
    if (amount === undefined || !value) return value;
    if (type === 'numeric') {
      const sum = addDecimals(numericText(value), amount);
      if (sum === 'NaN') return value;
      if (/^-?0*(\d*)/.exec(sum)![1]!.length > (digits.get(name) ?? Infinity))
        throw new CounterOverflow(name);
      return numericBytes(sum);
    }
    const bytes = integerBytes[type];
    if (bytes === undefined) return value; // the column was a counter before its type was changed
    const old = BigInt.asIntN(8 * bytes, BigInt(`0x${value.toString('hex')}`));
    const sum = BigInt(addDecimals(String(old), amount).replace(/\..*/, ''));
    if (sum !== BigInt.asIntN(8 * bytes, sum)) throw new CounterOverflow(name);
    const hex = BigInt.asUintN(8 * bytes, sum).toString(16);
    return Buffer.from(hex.padStart(2 * bytes, '0'), 'hex');
  };
