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
import { dotText, sameDot, type Dot } from '../../../model/clocks/dot.ts';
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
import { PgquorumError } from '../../../platform/errors/error.ts';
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
  const { tries = [], ...found } = planKey({ ...state, losers: [] }, bare, requests, horizon);
  const byUsers = received
    .map(({ winner }) => winner!.version)
    .filter((version) => !isMerge(version) && !isDerived(version));
  const open = merging.keepsSiblings ? [] : state.losers.map(({ version }) => version);
  // Increments may build on each try of an insert. They count only if the merged row names that try as a rival.
  const rivals = tries.filter(
    ({ version: { dot, deleted } }) =>
      merging.rules.counters.length > 0 &&
      !deleted &&
      !received.some(({ winner, seen }) => covers(seen, dot) && !sameDot(winner!.version.dot, dot)),
  );
  // Leave out losers that a later write of the batch has seen. Either that write includes the loser's changes, or the
  // node that made the write has the loser's conflict record.
  const losers = found.newLosers
    .map(({ loser }) => loser)
    .filter(({ version }) => !found.superseded.some((dot) => sameDot(dot, version.dot)))
    .concat(rivals)
    .toSorted((a, b) => compareVersions(b.version, a.version));
  if (losers.length === 0)
    return { plan: { ...found, superseded: replaced(open, byUsers, []), newLosers: [] } };
  const versions = [found.winner ?? state.winner!, ...losers];
  const winner = versions[0]!.version;
  const merge = mergeColumns(
    versions.map(({ version }) => version),
    merging.columns,
    merging.rules,
    rivals.map(({ version }) => version),
  );
  const newLosers = [...merge.conflicts].map(([at, lost]) => {
    const { version, row } = versions[at]!;
    const other = versions[at === merge.from ? Number(at === 0) : merge.from]!.version;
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
  // A version has one record for each list of lost columns. They are closed together.
  const staying = open.filter((loser) => !isReplaced(loser));
  return open.map(({ dot }) => dot).filter((dot) => !staying.some((loser) => sameDot(loser.dot, dot)));
}

/**
 * The merged row, before the amounts are added to its counters. A value that is undefined stands for the value in the
 * local row. Null if the merge is a delete.
 *
 * `local` has the columns of the local table. An incoming row lacks a column if its origin has not added it yet, or has
 * dropped it. The merged row lacks that column only if it would take the value from such a row.
 */
export function chosenValues(
  merge: PendingMerge,
  rows: readonly (RowDelta | null)[],
  local: TableImage,
): RowDelta | null {
  if (merge.versions[merge.from]!.version.deleted) return null;
  const sources = merge.versions.map(({ row }) => (row.kind === 'incoming' ? rows[row.at]! : null));
  const incoming = sources.filter((row) => row !== null);
  const values = new Map<string, RowDelta['values'][number]>();
  for (const { name } of local.columns) {
    // Any incoming row has the key, which saves reading it.
    const source = sources[sourceIn(merge, name)] ?? (merge.columns.includes(name) ? undefined : incoming[0]);
    const place = source?.table.columns.findIndex((column) => column.name === name);
    if (place !== -1) values.set(name, source?.values[place!]);
    else if (merge.amounts.has(name))
      throw new PgquorumError('schema_drift', `the table on the origin of the change has no counter ${name}`);
  }
  // Rows share a statement only if they share their image.
  const isChosen = ({ name }: ColumnImage): boolean => values.has(name);
  const table = [...incoming.map((row) => row.table), local].find(
    ({ columns }) => columns.length === values.size && columns.every(isChosen),
  ) ?? { ...local, columns: local.columns.filter(isChosen) };
  return { table, values: table.columns.map(({ name }) => values.get(name)) };
}

export interface Drawn {
  readonly dot: Dot;
}

/**
 * Makes the merge the winner of the plan, as a further write of the batch. `row` is the result of `chosenValues`, with
 * the current value filled in for each counter to which the merge adds an amount.
 */
export function withMerge(
  { plan, merge }: { readonly plan: KeyPlan; readonly merge: PendingMerge },
  writes: readonly WriteChange[],
  { row, dot }: Drawn & { readonly row: RowDelta | null },
): { readonly plan: KeyPlan; readonly write: WriteChange; readonly row: RowDelta | null } {
  const greatest = merge.versions[0]!.version;
  const next = hlcAfter(greatest.hlc);
  const state = { ...merge.state, of: dotText(dot), merged: dotText(dot) };
  const version: Version = {
    ...greatest,
    hlc: next,
    dot,
    clock: { ...merge.seen, [dot.origin]: dot.counter },
    deleted: row === null,
    request: null,
    // A tombstone needs the state too. Without it, the merge would count as a new delete by a user.
    crdt: withColumns(null, state),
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
