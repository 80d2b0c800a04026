/**
 * Plans the incoming writes of one key, of which some may lack their rows (model/changes/delta.ts), and finds the rows
 * that the plan needs. The apply transaction and the simulation both use this code. Pure.
 */
import type { RowDelta, WriteChange } from '../../../model/changes/change.ts';
import { deltaStep, fillDelta, lacksRow, type DeltaStep } from '../../../model/changes/delta.ts';
import { covers, join, sameClock } from '../../../model/clocks/clock.ts';
import { dotText } from '../../../model/clocks/dot.ts';
import type { KeyState, KnownRequests } from '../../../model/versioning/merge.ts';
import type { PurgeHorizon } from '../../../model/versioning/purge.ts';
import type { NeededRow } from '../target/outcomes.ts';
import { planKey, recordedVersions, type KeyPlan, type ReceivedState, type RowSource } from './plan.ts';
import { columnsOf, stampIn } from '../../../model/columns/state.ts';
import type { Version } from '../../../model/versioning/version.ts';
import { planMerge, type Merging, type PendingMerge } from './plan-merge.ts';

export interface StoredKey {
  readonly state: KeyState<RowSource>;
  /** Whether the table has the row. */
  readonly present: boolean;
  readonly requests: KnownRequests;
  readonly horizon: PurgeHorizon;
  /** Whether the shard is being copied to this node. */
  readonly copying: boolean;
  /** Set if the table has counters or merged columns. */
  readonly merging?: Merging | null;
}

export interface WritesPlan {
  readonly plan: KeyPlan;
  /**
   * The row of each write, or null if it has none or the row is unknown. An undefined value in a row stands for the
   * value in the local row.
   */
  readonly rows: readonly (RowDelta | null)[];
  /** The writes whose rows are missing. If there are any, the plan must not be executed. */
  readonly needed: readonly NeededRow[];
  /** If set, `withMerge` must complete the plan. */
  readonly merge?: PendingMerge;
}

export function planWrites(stored: StoredKey, writes: readonly WriteChange[]): WritesPlan {
  const { state, requests, horizon, merging } = stored;
  const planOf = (received: readonly ReceivedState[]): Pick<WritesPlan, 'plan' | 'merge'> =>
    merging
      ? planMerge({ ...stored, merging }, received)
      : { plan: planKey(state, received, requests, horizon) };
  if (!writes.some(lacksRow))
    return { ...planOf(writes.map(receivedOf)), rows: writes.map(({ row }) => row), needed: [] };
  const { steps, rows } = followBases(stored, writes);
  const isOpen = (at: number): boolean => steps[at] === 'wait' || steps[at] === 'fetch';
  // An operation on CRDT fields does not carry the losers that its `seen` covers. If it were merged before these losers
  // arrive, they would count as seen and never be recorded.
  const isEarly = (at: number): boolean => writes[at]!.base?.seen !== undefined && isOpen(at);
  // A write with the step `skip` is merged too, unless it was purged. It changes no row, but it may show that an open
  // loser was only a retry of the same request.
  const isPurged = (at: number): boolean =>
    steps[at] === 'skip' && covers(horizon.clock, writes[at]!.version.dot);
  const received = writes.flatMap((write, at) =>
    isPurged(at) || isEarly(at) ? [] : [receivedOf(write, at)],
  );
  const planned = planOf(received);
  const { plan, merge } = planned;
  const unknown = [plan.winner, ...recordedVersions(plan), ...(merge?.versions ?? [])].flatMap((stamped) =>
    stamped?.row.kind === 'incoming' && !stamped.version.deleted && rows[stamped.row.at] === null
      ? [stamped.row.at]
      : [],
  );
  if (unknown.length === 0 && !writes.some((_, at) => isEarly(at))) return { ...planned, rows, needed: [] };
  const needed = writes.flatMap((change, at) =>
    isOpen(at) || unknown.includes(at) ? [{ change, baseUnseen: steps[at] === 'wait' }] : [],
  );
  return { plan, rows, needed };
}

/**
 * Finds the row of each write from the write's base version, in the order of the writes. A base may be the local
 * winner, or an earlier one of these writes.
 */
function followBases(
  { state, present, horizon, copying, merging }: StoredKey,
  writes: readonly WriteChange[],
): { steps: (DeltaStep | null)[]; rows: (RowDelta | null)[] } {
  const winner = state.winner?.version;
  const live = present && winner?.deleted === false ? winner.dot : null;
  const places = new Map<string, number>();
  const steps: (DeltaStep | null)[] = [];
  const rows: (RowDelta | null)[] = [];
  let { seen } = state;
  for (const [at, write] of writes.entries()) {
    const { base, delta, version } = write;
    let step = lacksRow(write) ? deltaStep(write, { live, seen, purged: horizon.clock, copying }) : null;
    let row: RowDelta | null = step === 'keep' ? (delta ?? null) : write.row;
    const before = delta !== undefined && base ? places.get(dotText(base.dot)) : undefined;
    if (step === 'fetch' && before !== undefined) {
      const baseRow = rows[before]!;
      row = baseRow === null ? null : fillDelta(delta!, baseRow);
      if (row !== null) step = 'keep';
      else if (steps[before] === 'wait') step = 'wait';
    }
    if (
      merging &&
      live &&
      delta &&
      (step === 'fetch' || step === 'wait') &&
      hasLeftOut(winner!, version, delta, merging)
    ) {
      step = 'keep';
      row = delta;
    }
    if (step !== 'skip') {
      if (base?.seen === undefined) places.set(dotText(version.dot), at);
      if (base?.seen === undefined || step === 'keep') seen = join(seen, write.seen ?? version.clock);
    }
    steps.push(step);
    rows.push(row);
  }
  return { steps, rows };
}

/** Whether the local row has the values that a delta has left out, because the same writes have set them. */
function hasLeftOut(
  local: Version,
  incoming: Version,
  { table, values }: RowDelta,
  { derived = [] }: Merging,
): boolean {
  const ours = columnsOf(local);
  const theirs = columnsOf(incoming);
  return table.columns.every(
    ({ name }, at) =>
      values[at] !== undefined || (stampIn(ours, name) === stampIn(theirs, name) && !derived.includes(name)),
  );
}

const receivedOf = (write: WriteChange, at: number): ReceivedState => ({
  winner: { version: write.version, row: { kind: 'incoming', at } },
  seen: write.seen ?? write.version.clock,
  losers: write.losers.map(({ loser }) => ({ version: loser, row: { kind: 'record', dot: loser.dot } })),
  requests: write.requests,
  // If the origin had no losers, an operation on CRDT fields lacks only its row, and is merged like any other state.
  isOperation: write.base?.seen !== undefined && !sameClock(write.base.seen, write.version.clock),
});
