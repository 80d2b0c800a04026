/**
 * Merges the states of one key. Pure.
 *
 * A state has a winner, a clock of everything that was seen, and the open losers: concurrent writes that lost, and that
 * no later version has seen. The state is a dotted version vector set: if `seen` covers a dot that no version of the
 * state has, the version with that dot was replaced. So a version survives a merge if the other side has it too, or has
 * not seen it. There are two exceptions: the write of a repeated request and a derived write (derived.ts) may be
 * dropped even then.
 *
 * This makes merging commutative, associative and idempotent (merge.property.test.ts), so every order and repetition
 * of delivery leads to the same state.
 *
 * The state of the CRDT fields is `version.crdt` of the winner. It is merged by its own rules (crdt/state.ts),
 * whichever row wins. `seen` is its causal context.
 *
 * The merge never reads rows. The caller chooses the type `R` of a row, for example a reference to the row of a
 * version.
 *
 * Invariants:
 * - `seen` covers the clock of every version in the state.
 * - No version in a state covers another one.
 * - The winner is the greatest version in the state. Since a write is always greater than what it has seen
 *   (local-write.ts), the winner is also the greatest version that was ever merged. So the order of delivery and the
 *   remembered requests never change which row wins.
 */
import { PgquorumError } from '../../platform/errors/error.ts';
import { covers, emptyClock, join, type Clock } from '../clocks/clock.ts';
import { dotOf, incarnationsOf, mergeCrdt, type CrdtState } from '../crdt/state.ts';
import { compareVersions, type Version } from './version.ts';
import { dotText, sameDot, type Dot, type HlcValue } from '../clocks/dot.ts';
import { ownColumns, storedColumns, withColumns, hasFields, withoutColumns } from '../columns/state.ts';
import { isDerived, sourceOf } from './derived.ts';

export interface Stamped<R> {
  readonly version: Version;
  readonly row: R;
}

export interface KeyState<R> {
  readonly winner: Stamped<R> | null;
  readonly seen: Clock;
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
 * Suppose that a request was written twice, and a third write has seen only one of the two. The third write is then
 * concurrent with the other one, and leaves a conflict record. It is not safe to treat it as if it had seen both. If
 * two requests were each repeated on the other's coordinator, each request would then count as having seen the other.
 * Nodes that learn this in different orders would drop different rows.
 */
export type KnownRequests = ReadonlyMap<string, readonly RequestWrite[]>;
export const noRequests: KnownRequests = new Map();

/**
 * Merges two states of one key. If both have the same version, the copy in `a` is used. `requests` must include the
 * requests of both sides. With the same `requests`, the result does not depend on the order of merging. If some
 * requests are missing, a node may keep an open loser that others do not have, but it never has another winner.
 */
export function mergeStates<R>(
  a: KeyState<R>,
  b: KeyState<R>,
  requests: KnownRequests = noRequests,
): KeyState<R> {
  const seen = join(a.seen, b.seen);
  const ours = versionsOf(a).filter(isWrite);
  const theirs = versionsOf(b).filter(isWrite);
  const open = [
    ...ours.filter((one) => !covers(b.seen, one.version.dot) || holds(theirs, one.version.dot)),
    ...theirs.filter((one) => !covers(a.seen, one.version.dot) && !holds(ours, one.version.dot)),
  ];
  const [winner, ...losers] = open.sort((x, y) => compareVersions(y.version, x.version));
  if (winner !== undefined) {
    const crdt = withFields(winner.version.crdt, mergeFields(a, b));
    return {
      winner: winner.version.crdt === crdt ? winner : { ...winner, version: { ...winner.version, crdt } },
      seen,
      losers: [
        ...losers.filter(
          ({ version }) => !repeated(version, ours, theirs, requests) && !isOutdated(version, open),
        ),
        ...undoneOperations(a, b, { writes: [...ours, ...theirs], requests, winner: winner.version, crdt }),
      ],
    };
  }
  if (ours.length + theirs.length === 0) return { winner: null, seen, losers: [] };
  throw new PgquorumError(
    'invariant_broken',
    'each side has overwritten the versions of the other side, so no version of the key is left: ' +
      `${[...ours, ...theirs].map((one) => dotText(one.version.dot)).join(', ')}`,
  );
}

/**
 * Whether `version` is a derived write (derived.ts), and a greater write has seen the version from which it was
 * computed.
 */
function isOutdated<R>(version: Version, open: readonly Stamped<R>[]): boolean {
  const source = sourceOf(version);
  return (
    source !== null &&
    open.some((one) => covers(one.version.clock, source) && compareVersions(one.version, version) > 0)
  );
}

function mergeFields<R>(a: KeyState<R>, b: KeyState<R>): CrdtState {
  const fieldsOf = ({ winner }: KeyState<R>): CrdtState => withoutColumns(winner?.version.crdt ?? null);
  if (a.winner === null || b.winner === null) return fieldsOf(a.winner === null ? b : a);
  return mergeCrdt({ crdt: fieldsOf(a), seen: a.seen }, { crdt: fieldsOf(b), seen: b.seen });
}

/**
 * The winner gets the merged CRDT fields. But it keeps its own column state (columns/state.ts), because that state
 * describes the winner's row.
 */
const withFields = (own: CrdtState, fields: CrdtState): CrdtState =>
  withoutColumns(own) === fields ? own : withColumns(fields, storedColumns(own));

interface Merged<R> {
  /** The writes of both sides, including those that are gone after the merge. */
  readonly writes: readonly Stamped<R>[];
  readonly requests: KnownRequests;
  readonly winner: Version;
  readonly crdt: CrdtState;
}

const isWrite = <R>({ version }: Stamped<R>): boolean => !isOperation(version);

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

/**
 * Finds operations on CRDT fields whose row was deleted by someone who had not seen them. The row may have been
 * inserted again since. Operations are not versions of the row, so without a conflict record they would disappear
 * without a trace. The last operation of each origin becomes a loser, with the row on which it was executed.
 *
 * Unlike a lost write, such a loser is open only as long as no write has seen the operation, and no live row contains
 * it. So a side of the merge whose live row contains the operation has no loser for that operation. The row of the
 * loser may differ between nodes: it is the row that existed where the conflict was found.
 */
function undoneOperations<R>(a: KeyState<R>, b: KeyState<R>, merged: Merged<R>): Stamped<R>[] {
  const found = new Map<string, Stamped<R>>();
  const add = (one: Stamped<R>): void => {
    if (needsNoRecord(one.version, merged)) return;
    const name = `${one.version.dot.origin} ${incarnationOf(one.version)}`;
    const before = found.get(name);
    if (before === undefined || before.version.dot.counter < one.version.dot.counter) found.set(name, one);
  };
  for (const side of [a, b]) for (const one of side.losers) if (isOperation(one.version)) add(one);
  for (const { winner } of [a, b]) {
    if (winner === null || winner.version.deleted || winner.version.crdt === null) continue;
    const { clock, crdt } = winner.version;
    for (const incarnation in crdt) {
      for (const origin in crdt[incarnation]!.ops) {
        const dot: Dot = { origin: Number(origin), counter: crdt[incarnation]!.ops[origin]! };
        const version = {
          ...winner.version,
          dot,
          clock: join(clock, { [origin]: dot.counter }),
          request: null,
        };
        add({ ...winner, version });
      }
    }
  }
  return [...found.values()].sort((x, y) => compareVersions(y.version, x.version));
}

/**
 * Whether an operation needs no conflict record: either a write has seen the operation, which stays true forever, or a
 * live row contains the operation at the moment. A write that was dropped as the repetition of a request counts too,
 * because its clock is remembered with that request.
 */
function needsNoRecord<R>(operation: Version, merged: Merged<R>): boolean {
  if (merged.writes.some(({ version }) => hasSeen(version, operation.dot))) return true;
  for (const [request, tries] of merged.requests)
    if (
      tries.some(({ dot, clock }) => clock !== undefined && hasSeen({ request, dot, clock }, operation.dot))
    )
      return true;
  const incarnation = incarnationsOf(merged.crdt)[incarnationOf(operation)!];
  return (
    !merged.winner.deleted &&
    (incarnation?.ops?.[operation.dot.origin as number] ?? 0) >= operation.dot.counter
  );
}

/** Whether a user's write has seen the dot. A derived write (derived.ts) does not count, because no user made it. */
const hasSeen = (write: Pick<Version, 'request' | 'dot' | 'clock'>, dot: Dot): boolean =>
  covers(write.clock, dot) && !isDerived(write);

/** Whether a write in this state has seen the dot. */
export const isSeenByWrite = <R>(state: KeyState<R>, dot: Dot): boolean =>
  versionsOf(state).some((one) => isWrite(one) && hasSeen(one.version, dot));

export const versionsOf = <R>(state: KeyState<R>): readonly Stamped<R>[] =>
  state.winner === null ? state.losers : [state.winner, ...state.losers];

const holds = <R>(versions: readonly Stamped<R>[], dot: Dot): boolean =>
  versions.some((one) => sameDot(one.version.dot, dot));

/** Whether a greater write of the same request is known. */
function repeated<R>(
  one: Version,
  ours: readonly Stamped<R>[],
  theirs: readonly Stamped<R>[],
  requests: KnownRequests,
): boolean {
  // A version with merged columns is never dropped as a repetition: it may also contain earlier writes, which the other
  // attempt of the request has not seen.
  if (one.request === null || ownColumns(one) !== undefined) return false;
  const greater = (other: Stamped<R>): boolean =>
    other.version.request === one.request && compareWrites(other.version, one) > 0;
  return (
    ours.some(greater) ||
    theirs.some(greater) ||
    (requests.get(one.request)?.some((other) => compareWrites(other, one) > 0) ?? false)
  );
}

function compareWrites(a: RequestWrite, b: RequestWrite): number {
  if (a.hlc !== b.hlc) return a.hlc < b.hlc ? -1 : 1;
  if (a.dot.origin !== b.dot.origin) return a.dot.origin - b.dot.origin;
  return a.dot.counter - b.dot.counter;
}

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
