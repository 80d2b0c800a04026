/**
 * Merges two states of one key: finds the conflicts, and decides which row wins. Pure. Replication calls `mergeStates`
 * with the state that a node has and the state that has arrived, and stores the result
 * (replication/apply/transaction/plan.ts). A restore merges the states in backups in the same way.
 *
 * Versions. A trigger gives every write a version (tables/trigger.ts). Its dot identifies the write: 2.7 is the
 * write with the counter 7 of node 2. Its clock says what the write had seen: for each node, the highest counter known
 * for this key. The clock {2: 7} covers the dot 2.7, and all earlier dots of node 2. A delete is a write too.
 *
 * Conflicts. A write replaces the writes that it has seen. If neither of two writes has seen the other, both survive
 * the merge, and that is a conflict. Time plays no part in finding it.
 *
 * The winner. The greatest survivor wins, by (epoch, hlc, node, counter). The epoch rises with a newer lease or row
 * lock, and the hlc is the time of the write. So the later write usually wins. The table gets its row.
 *
 * The losers. The other survivors stay in the state, except for repeats of a request and outdated embeddings (step 3).
 * The caller stores each loser, with its row if it has one, as an open record in pgquorum.conflict, from which a user
 * can restore it. A loser leaves the state when a later write has seen it. Its record is then superseded, unless the
 * strategy vector-clock keeps it open. Resolvers and merged columns (merge-columns.ts) start from this result.
 *
 *   write                     dot  clock         winner  losers  seen          (after merging all writes so far)
 *   node 1 inserts            1.1  {1: 1}        1.1             {1: 1}
 *   node 1 updates            1.2  {1: 2}        1.2             {1: 2}
 *   node 2 updates, later,    2.1  {1: 1, 2: 1}  2.1     1.2     {1: 2, 2: 1}
 *     before 1.2 has arrived
 *   node 1 updates again      1.3  {1: 3, 2: 1}  1.3             {1: 3, 2: 1}
 *
 * Invariants:
 * - With the same known requests, merging is commutative, associative and idempotent (merge.property.test.ts). So every
 *   order and repetition of delivery leads to the same state, and nodes agree without asking each other. A node that
 *   knows fewer requests may keep more losers, but has the same winner.
 * - `seen` covers the clock of every version in the state.
 * - No version in a state covers another one.
 * - The winner is the greatest version in the state. Since a write is always greater than what it has seen
 *   (local-write.ts), the winner is also the greatest version that was ever merged.
 */
import { PgquorumError } from '../../platform/errors/error.ts';
import { covers, emptyClock, join, type Clock } from '../clocks/clock.ts';
import { dotOf, incarnationsOf, mergeCrdt, type CrdtState } from '../crdt/state.ts';
import { compareVersions, type Version } from './version.ts';
import { dotText, sameDot, type Dot, type HlcValue } from '../clocks/dot.ts';
import { ownColumns, storedColumns, withColumns, hasFields, withoutColumns } from '../columns/state.ts';
import { isDerived, sourceOf } from './derived.ts';

/** A version with its row. The merge never reads rows, so `R` may also be a reference to one. */
export interface Stamped<R> {
  readonly version: Version;
  readonly row: R;
}

/** All that is known of one key. The literature calls this a dotted version vector set. */
export interface KeyState<R> {
  /** Null if no write of the key is known. */
  readonly winner: Stamped<R> | null;
  /** Covers every write that was merged into this state, including those that were replaced. */
  readonly seen: Clock;
  /** The versions that lost, and that no later write has seen. */
  readonly losers: readonly Stamped<R>[];
}

export const absentState: KeyState<never> = Object.freeze({
  winner: null,
  seen: emptyClock,
  losers: Object.freeze([]) as readonly never[],
});

/** Converts a change from a change log to a state: `seen` is the clock of the write, and there are no losers. */
export const deltaState = <R>(write: Stamped<R>): KeyState<R> => ({
  winner: write,
  seen: write.version.clock,
  losers: [],
});

export const versionsOf = <R>(state: KeyState<R>): readonly Stamped<R>[] =>
  state.winner === null ? state.losers : [state.winner, ...state.losers];

/** The versions that are writes of the row. Only a key with CRDT fields has others (step 4). */
const writesOf = <R>(state: KeyState<R>): Stamped<R>[] =>
  versionsOf(state).filter(({ version }) => !isOperation(version));

/**
 * Merges two states of one key. If both have the same version, the copy in `ours` is used. `requests` must include the
 * requests of both sides. With the same `requests`, the result does not depend on the order of merging. If some
 * requests are missing, a node may keep an open loser that others do not have, but it never has another winner.
 */
export function mergeStates<R>(
  ours: KeyState<R>,
  theirs: KeyState<R>,
  requests: KnownRequests = noRequests,
): KeyState<R> {
  const seen = join(ours.seen, theirs.seen);
  const writes = [...writesOf(ours), ...writesOf(theirs)];
  if (writes.length === 0) return { winner: null, seen, losers: [] };

  // 1. Drop the replaced writes. A side has replaced a write if it has seen the write, but no longer has it.
  const survivors = survivorsOf(ours, theirs);

  // 2. The greatest survivor wins. All others are in conflict with it.
  survivors.sort(greatestFirst);
  const greatest = survivors[0];
  if (greatest === undefined) throw noSurvivorError(writes);

  // 3. They become losers, except where no work of a user is lost.
  const lostWrites = survivors
    .slice(1)
    .filter(({ version }) => !isRepeatedRequest(version, writes, requests))
    .filter(({ version }) => !isOutdatedEmbedding(version, survivors));

  // 4. CRDT fields are merged from both sides, whichever row wins. Only a delete can make their operations lose.
  const winner = withCrdtFields(greatest, mergeCrdtFields(ours, theirs));
  const lostOperations = findLostOperations(ours, theirs, { winner: winner.version, writes, requests });

  return { winner, seen, losers: [...lostWrites, ...lostOperations] };
}

function survivorsOf<R>(ours: KeyState<R>, theirs: KeyState<R>): Stamped<R>[] {
  const ourWrites = writesOf(ours);
  const theirWrites = writesOf(theirs);
  return [
    ...ourWrites.filter(
      ({ version }) => !covers(theirs.seen, version.dot) || hasDot(theirWrites, version.dot),
    ),
    // A write that both sides have is in the list already.
    ...theirWrites.filter(
      ({ version }) => !covers(ours.seen, version.dot) && !hasDot(ourWrites, version.dot),
    ),
  ];
}

const hasDot = <R>(writes: readonly Stamped<R>[], dot: Dot): boolean =>
  writes.some(({ version }) => sameDot(version.dot, dot));

const greatestFirst = <R>(a: Stamped<R>, b: Stamped<R>): number => compareVersions(b.version, a.version);

const noSurvivorError = <R>(writes: readonly Stamped<R>[]): PgquorumError =>
  new PgquorumError(
    'invariant_broken',
    'each side has overwritten the versions of the other side, so no version of the key is left: ' +
      writes.map(({ version }) => dotText(version.dot)).join(', '),
  );

/*
 * Step 3: survivors that do not become losers.
 */

/** One write of a request. These fields give the writes of one request an order. */
export interface RequestWrite {
  readonly dot: Dot;
  readonly hlc: HlcValue;
  /** What the write had seen. Undefined if that is not remembered. */
  readonly clock?: Clock | undefined;
}

/**
 * One write of a request, with the id of the request. This record is kept for a write that a key's state has seen but
 * no longer contains.
 */
export interface RememberedRequest extends RequestWrite {
  readonly request: string;
}

/**
 * Writes that count as one write, because a gateway request was repeated on another coordinator. The map contains the
 * requests of one key, by request id.
 *
 * Of the writes of one request, only the greatest can be an open loser. The hlc must be remembered, because the
 * greatest write may be overwritten, and so forgotten by the state, before a smaller one arrives.
 *
 * A write that has seen only one of a request's two writes still conflicts with the other one. It is not safe to treat
 * it as if it had seen both. Suppose that node 1 writes request A and then B, while node 2 writes B and then A. B on
 * node 1 would replace both writes of A, and A on node 2 both writes of B. Nodes that learn this in different orders
 * would drop different rows.
 */
export type KnownRequests = ReadonlyMap<string, readonly RequestWrite[]>;
export const noRequests: KnownRequests = new Map();

/** Whether a greater write of the same request is known. A request must not conflict with its own retry. */
function isRepeatedRequest<R>(
  loser: Version,
  writes: readonly Stamped<R>[],
  requests: KnownRequests,
): boolean {
  if (loser.request === null) return false;
  // A version with merged columns may also contain earlier writes, which the other try of the request has not seen.
  if (ownColumns(loser) !== undefined) return false;
  const isGreater = (write: RequestWrite): boolean => compareRequestWrites(write, loser) > 0;
  if (writes.some(({ version }) => version.request === loser.request && isGreater(version))) return true;
  return requests.get(loser.request)?.some(isGreater) ?? false;
}

/** The writes that `mergeStates` drops only because a greater write of the same request is known. */
export function droppedTries<R>(
  ours: KeyState<R>,
  theirs: KeyState<R>,
  requests: KnownRequests,
): Stamped<R>[] {
  const writes = [...writesOf(ours), ...writesOf(theirs)];
  return survivorsOf(ours, theirs)
    .sort(greatestFirst)
    .slice(1)
    .filter(({ version }) => !isDerived(version) && isRepeatedRequest(version, writes, requests));
}

function compareRequestWrites(a: RequestWrite, b: RequestWrite): number {
  if (a.hlc !== b.hlc) return a.hlc < b.hlc ? -1 : 1;
  if (a.dot.origin !== b.dot.origin) return a.dot.origin - b.dot.origin;
  return a.dot.counter - b.dot.counter;
}

/**
 * Whether the loser is a derived write, which only added an embedding to a version (derived.ts), and a greater write
 * has seen that version.
 */
function isOutdatedEmbedding<R>(loser: Version, survivors: readonly Stamped<R>[]): boolean {
  const source = sourceOf(loser);
  if (source === null) return false;
  return survivors.some(
    ({ version }) => covers(version.clock, source) && compareVersions(version, loser) > 0,
  );
}

/*
 * Step 4: CRDT fields.
 *
 * Their state is `version.crdt` of the winner, and has its own rules for merging (crdt/state.ts). An operation on a
 * field, such as an increment, has a dot, but is not a version of the row. It belongs to an incarnation: the row from
 * one insert until its delete.
 */

function mergeCrdtFields<R>(ours: KeyState<R>, theirs: KeyState<R>): CrdtState {
  const ourFields = withoutColumns(ours.winner?.version.crdt ?? null);
  const theirFields = withoutColumns(theirs.winner?.version.crdt ?? null);
  if (ours.winner === null) return theirFields;
  if (theirs.winner === null) return ourFields;
  return mergeCrdt({ crdt: ourFields, seen: ours.seen }, { crdt: theirFields, seen: theirs.seen });
}

/**
 * Gives the winner the merged fields. It keeps its own column state (columns/state.ts), because that state describes
 * the winner's row. Returns the same object if nothing changes.
 */
function withCrdtFields<R>(winner: Stamped<R>, fields: CrdtState): Stamped<R> {
  const { version } = winner;
  if (withoutColumns(version.crdt) === fields) return winner;
  const crdt = withColumns(fields, storedColumns(version.crdt));
  return crdt === version.crdt ? winner : { ...winner, version: { ...version, crdt } };
}

interface MergedWrites<R> {
  /** With the merged CRDT fields. */
  readonly winner: Version;
  /** The writes of both sides, including those that are gone after the merge. */
  readonly writes: readonly Stamped<R>[];
  readonly requests: KnownRequests;
}

/**
 * Finds operations whose row was deleted by someone who had not seen them. The row may have been inserted again since.
 * Without a conflict record, they would disappear without a trace. The last operation of each node in each incarnation
 * becomes a loser, with the row on which it was executed.
 *
 * Unlike a lost write, such a loser is open only as long as no write has seen the operation, and no live row contains
 * it. Its row may differ between nodes: it is the row that existed where the conflict was found.
 */
function findLostOperations<R>(
  ours: KeyState<R>,
  theirs: KeyState<R>,
  merged: MergedWrites<R>,
): Stamped<R>[] {
  const candidates = [
    ...[...ours.losers, ...theirs.losers].filter(({ version }) => isOperation(version)),
    ...lastOperationsIn(ours.winner),
    ...lastOperationsIn(theirs.winner),
  ];
  const lastLost = new Map<string, Stamped<R>>();
  for (const candidate of candidates) {
    const operation = candidate.version;
    if (wasSeenByAnyWrite(operation.dot, merged) || isInLiveRow(operation, merged.winner)) continue;
    const nodeAndIncarnation = `${operation.dot.origin} ${incarnationOf(operation)}`;
    const previous = lastLost.get(nodeAndIncarnation);
    if (previous === undefined || previous.version.dot.counter < operation.dot.counter)
      lastLost.set(nodeAndIncarnation, candidate);
  }
  return [...lastLost.values()].sort(greatestFirst);
}

/** The last operation of each node in each incarnation of a live row, in the form of a loser. */
function lastOperationsIn<R>(winner: Stamped<R> | null): Stamped<R>[] {
  if (winner === null || winner.version.deleted) return [];
  const { crdt } = winner.version;
  const operations: Stamped<R>[] = [];
  for (const incarnation in crdt) {
    const lastCounters = crdt[incarnation]!.ops;
    for (const origin in lastCounters) {
      const dot: Dot = { origin: Number(origin), counter: lastCounters[origin]! };
      const clock = join(winner.version.clock, { [origin]: dot.counter });
      operations.push({ ...winner, version: { ...winner.version, dot, clock, request: null } });
    }
  }
  return operations;
}

/** A write that was dropped as a repeated request counts too, because its clock is remembered with that request. */
function wasSeenByAnyWrite<R>(operation: Dot, { writes, requests }: MergedWrites<R>): boolean {
  if (writes.some(({ version }) => hasUserSeen(version, operation))) return true;
  for (const [request, tries] of requests) {
    for (const { dot, clock } of tries) {
      if (clock !== undefined && hasUserSeen({ request, dot, clock }, operation)) return true;
    }
  }
  return false;
}

function isInLiveRow(operation: Version, winner: Version): boolean {
  if (winner.deleted) return false;
  const incarnation = incarnationsOf(winner.crdt)[incarnationOf(operation)!];
  const lastCounter = incarnation?.ops?.[operation.dot.origin as number] ?? 0;
  return lastCounter >= operation.dot.counter;
}

/** Whether a user's write has seen the dot. A derived write (derived.ts) does not count, because no user made it. */
const hasUserSeen = (write: Pick<Version, 'request' | 'dot' | 'clock'>, dot: Dot): boolean =>
  covers(write.clock, dot) && !isDerived(write);

/** Whether a write in this state has seen the dot. */
export const isSeenByWrite = <R>(state: KeyState<R>, dot: Dot): boolean =>
  writesOf(state).some(({ version }) => hasUserSeen(version, dot));

/**
 * Whether a loser stands for an operation on CRDT fields, not for a write of the row. Such a loser has the CRDT state
 * from after the operation, and that state lists the loser's dot as the last operation of its origin.
 */
export const isOperation = (version: Version): boolean => incarnationOf(version) !== undefined;

/** The incarnation in which the operation was executed. */
function incarnationOf({ crdt, dot }: Version): string | undefined {
  for (const incarnation in crdt)
    if (crdt[incarnation]!.ops?.[dot.origin as number] === dot.counter) return incarnation;
  return undefined;
}

/*
 * After the merge: the kind of each loser's record.
 */

/** The kind of a conflict record. The first word describes the winner, the second the loser. */
export type ConflictKind =
  'update-update' | 'update-delete' | 'delete-update' | 'delete-delete' | 'insert-insert';

export function conflictKind(winner: Version, loser: Version): ConflictKind {
  if (isOperation(loser)) return 'delete-update'; // even if the row has been inserted again since
  if (winner.deleted) return loser.deleted ? 'delete-delete' : 'delete-update';
  if (loser.deleted) return 'update-delete';
  return haveCommonPast(winner, loser) ? 'update-update' : 'insert-insert';
}

/**
 * Whether both writes had seen a row of the key. For rows with CRDT fields, overlapping clocks do not prove this: the
 * clock of such an insert also includes the purge horizon, which covers writes to other keys.
 */
function haveCommonPast(a: Version, b: Version): boolean {
  if (!hasFields(a.crdt) || !hasFields(b.crdt)) return Object.keys(a.clock).some((node) => node in b.clock);
  return [a, b].some(({ crdt }) =>
    Object.keys(incarnationsOf(withoutColumns(crdt))).some(
      (incarnation) => covers(a.clock, dotOf(incarnation)) && covers(b.clock, dotOf(incarnation)),
    ),
  );
}
