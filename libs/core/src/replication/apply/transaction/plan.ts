/**
 * Merges incoming changes into the local state of one key, and plans what to write to the tables. transaction.pg.ts
 * executes the plan; the simulation tests run the same function. Pure.
 */
import type { ConflictRecord } from '../../../model/changes/change.ts';
import { sameCrdt, type CrdtState } from '../../../model/crdt/state.ts';
import { covers, join, sameClock, type Clock } from '../../../model/clocks/clock.ts';
import {
  conflictKind,
  droppedTries,
  isOperation,
  isSeenByWrite,
  mergeStates,
  versionsOf,
  type ConflictKind,
  type KeyState,
  type KnownRequests,
  type RememberedRequest,
  type RequestWrite,
  type Stamped,
} from '../../../model/versioning/merge.ts';
import { isDerived, sourceOf } from '../../../model/versioning/derived.ts';
import { admit, noHorizon, type PurgeHorizon } from '../../../model/versioning/purge.ts';
import type { Version } from '../../../model/versioning/version.ts';
import { sameDot, type Dot } from '../../../model/clocks/dot.ts';
import { ownColumns, withoutColumns } from '../../../model/columns/state.ts';

/** Where to find the row of a version after the merge. */
export type RowSource =
  | { readonly kind: 'local' }
  | { readonly kind: 'record'; readonly dot: Dot }
  | { readonly kind: 'incoming'; readonly at: number };

/** An incoming state of a key, and the requests of writes that the state no longer contains. */
export interface ReceivedState extends KeyState<RowSource> {
  readonly requests?: readonly RememberedRequest[];
  /** The state comes from an operation on CRDT fields and leaves out its losers. This node has seen all its writes. */
  readonly isOperation?: boolean;
}

export interface NewLoser {
  readonly kind: ConflictKind;
  readonly loser: Stamped<RowSource>;
  readonly winner: Version;
}

export interface KeyPlan {
  /** The new row and version. Null if the local winner stays. */
  readonly winner: Stamped<RowSource> | null;
  /** The new `seen` clock of the key. Null if neither `seen` nor the winner changes. */
  readonly seen: Clock | null;
  /** The new state of the CRDT fields. Undefined if it stays. */
  readonly crdt: CrdtState | undefined;
  readonly newLosers: readonly NewLoser[];
  /** Dots of open conflict records that a newer write has seen. */
  readonly superseded: readonly Dot[];
  /**
   * Dots of operations on CRDT fields that were recorded as undone, but count again because the row is not deleted
   * after all. Their open conflict records are deleted. The operations may be undone again later.
   */
  readonly withdrawn: readonly Dot[];
  /** Rows that were purged and have arrived again. They are not applied, but kept in conflict records. */
  readonly returned: readonly Stamped<RowSource>[];
  /** Writes that have given way to another try of their request. They are no conflicts. */
  readonly tries?: readonly Stamped<RowSource>[];
}

/**
 * The dropped tries whose rows have no conflict record. A patch keeps the values of earlier writes, which the other try
 * may lack. Nodes that get the resulting state cannot tell that a try was dropped. So each node that drops one keeps
 * its row in a closed record, unless the table has the same row.
 */
export const unrecordedTries = ({ tries = [], newLosers }: KeyPlan): Stamped<RowSource>[] =>
  tries.filter(
    ({ row, version }) =>
      row.kind !== 'record' &&
      !version.deleted &&
      !newLosers.some(({ loser }) => sameDot(loser.version.dot, version.dot)),
  );

/** The versions whose rows the plan stores in conflict records. */
export const recordedVersions = (plan: KeyPlan): Stamped<RowSource>[] => [
  ...plan.newLosers.map(({ loser }) => loser),
  ...plan.returned,
  ...unrecordedTries(plan),
];

/**
 * Whether other nodes must receive a new record in any table, because they may not come to the same result. This holds
 * for a purged version that has arrived again, and for `withoutLateEmbeddings`.
 */
export const isAlwaysPublished = ({ kind, state, loser }: ConflictRecord): boolean =>
  kind === 'returned' || (state === 'superseded' && isDerived(loser));

/** True if nothing has to be written for the key. */
export const isNothing = (plan: KeyPlan): boolean =>
  plan.winner === null &&
  plan.seen === null &&
  plan.crdt === undefined &&
  plan.newLosers.length === 0 &&
  plan.superseded.length === 0 &&
  plan.withdrawn.length === 0 &&
  plan.returned.length === 0;

const nothing: KeyPlan = Object.freeze({
  winner: null,
  seen: null,
  crdt: undefined,
  newLosers: [],
  superseded: [],
  withdrawn: [],
  returned: [],
});

/**
 * Merges `incoming` into `local`, in order, and leaves out what was purged. A loser that appears and is superseded
 * within one call is still reported: concurrent writes leave a record even if the write that has seen both arrives in
 * the same batch.
 */
export function planKey(
  stored: KeyState<RowSource>,
  received: readonly ReceivedState[],
  requests: KnownRequests,
  horizon: PurgeHorizon = noHorizon,
): KeyPlan {
  const { local, states: incoming, returned } = admit(stored, received, horizon);
  let state = local;
  const found: NewLoser[] = [];
  const tries: Stamped<RowSource>[] = [];
  const known = withRequests(requests, [local, ...incoming], received);
  for (const incomingState of incoming) {
    const next =
      (incomingState as ReceivedState).isOperation === true
        ? holdingWritesOf(state, incomingState)
        : incomingState;
    const fast = planFast(state, next);
    const merged = fast ?? mergeStates(state, next, known);
    if (fast === null) {
      addLosers(merged, local.losers, found);
      tries.push(...droppedTries(state, next, known));
    }
    state = fast ?? withoutLateEmbeddings(merged, state);
  }
  if (state === local || state.winner === null)
    return returned.length === 0 ? nothing : { ...nothing, returned };
  const stays = local.winner !== null && sameDot(local.winner.version.dot, state.winner.version.dot);
  const open = (dot: Dot): boolean => state.losers.some((loser) => sameDot(loser.version.dot, dot));
  const { crdt } = state.winner.version;
  const closed = [...local.losers, ...found.map(({ loser }) => loser)]
    .map((loser) => loser.version)
    .filter(({ dot }) => !open(dot));
  const isWithdrawn = (version: Version): boolean =>
    isOperation(version) && !open(version.dot) && !isSeenByWrite(state, version.dot);
  return {
    winner: stays ? null : state.winner,
    seen: stays && sameClock(local.seen, state.seen) ? null : state.seen,
    crdt: stays && sameCrdt(local.winner!.version.crdt, crdt) ? undefined : crdt,
    newLosers: found.filter((newLoser) => !isWithdrawn(newLoser.loser.version)),
    superseded: closed.filter((version) => !isWithdrawn(version)).map(({ dot }) => dot),
    withdrawn: local.losers.flatMap(({ version }) => (isWithdrawn(version) ? [version.dot] : [])),
    returned,
    ...(tries.length > 0 && { tries }),
  };
}

/**
 * Closes a losing embedding that arrives after its source has left the state. `mergeStates` cannot do that if the write
 * that has seen the source has left too, as a dropped try does.
 */
function withoutLateEmbeddings(
  merged: KeyState<RowSource>,
  before: KeyState<RowSource>,
): KeyState<RowSource> {
  const hasLeft = (source: Dot | null): boolean =>
    source !== null &&
    covers(before.seen, source) &&
    !versionsOf(before).some(({ version }) => sameDot(sourceOf(version) ?? version.dot, source));
  // With counters or merged columns, the embedding must be merged, because it may stand for a rival insert.
  const stays = ({ version }: Stamped<RowSource>): boolean =>
    ownColumns(version) !== undefined || !hasLeft(sourceOf(version));
  return { ...merged, losers: merged.losers.filter(stays) };
}

/**
 * An operation on CRDT fields replaces no write. So it is merged as if its origin still had every write that is the
 * winner or an open loser here.
 */
const holdingWritesOf = (
  state: KeyState<RowSource>,
  operation: KeyState<RowSource>,
): KeyState<RowSource> => ({
  ...operation,
  losers: versionsOf(state).filter(({ version }) => !isOperation(version)),
});

/**
 * Adds the requests of all these states to the known requests. Overwritten writes count too, whether the next state
 * overwrites them or they were overwritten before they were sent. Another write with the same request must still be
 * dropped as a repeat.
 */
function withRequests(
  requests: KnownRequests,
  states: readonly KeyState<RowSource>[],
  received: readonly ReceivedState[],
): KnownRequests {
  let known: Map<string, RequestWrite[]> | undefined;
  const add = (request: string, write: RequestWrite): void => {
    known ??= new Map([...requests].map(([id, writes]) => [id, [...writes]]));
    const writes = known.get(request);
    if (writes === undefined) known.set(request, [write]);
    else writes.push(write);
  };
  if (states.length > 2)
    for (const { version } of states.flatMap(versionsOf))
      if (version.request !== null) add(version.request, version);
  for (const state of received) for (const write of state.requests ?? []) add(write.request, write);
  return known ?? requests;
}

/**
 * Handles the common cases without building sets: the first write of a key, a repeated write, a clean overwrite.
 * Returns null if a full merge is needed. Requests do not matter here: they only decide which losers are open, and
 * there are no losers.
 */
function planFast(state: KeyState<RowSource>, next: KeyState<RowSource>): KeyState<RowSource> | null {
  if (state.losers.length > 0 || next.losers.length > 0 || next.winner === null) return null;
  if (state.winner === null) return Object.keys(state.seen).length === 0 ? next : null;
  const theirs = next.winner.version;
  // The two CRDT states are the same object only if both are null. Otherwise the CRDT fields need a full merge.
  if (withoutColumns(state.winner.version.crdt) !== withoutColumns(theirs.crdt)) return null;
  if (covers(state.seen, theirs.dot)) {
    const seen = join(state.seen, next.seen);
    return seen === state.seen ? state : { ...state, seen };
  }
  if (covers(theirs.clock, state.winner.version.dot))
    return { winner: next.winner, seen: join(next.seen, state.seen), losers: [] };
  return null;
}

/** Adds the losers that have no conflict record yet. */
function addLosers(
  merged: KeyState<RowSource>,
  recorded: readonly Stamped<RowSource>[],
  found: NewLoser[],
): void {
  if (merged.winner === null) return;
  for (const loser of merged.losers) {
    const isIt = (stamped: Stamped<RowSource>): boolean => sameDot(stamped.version.dot, loser.version.dot);
    if (recorded.some(isIt) || found.some((newLoser) => isIt(newLoser.loser))) continue;
    found.push({
      kind: conflictKind(merged.winner.version, loser.version),
      loser,
      winner: merged.winner.version,
    });
  }
}
