/**
 * Merges concurrent versions of a row column by column. The applier stores the result as an ordinary local write that
 * has seen all these versions. So a version still names exactly one row, and the nodes converge as they do for any
 * writes. Restores merge their dumps with the same function. The function never reads the values of columns. Pure.
 *
 * Every node that receives the versions merges them, so the results on different nodes are concurrent too. Merging
 * still terminates, because a merge is written only if one version contains a user's write that the other does not
 * contain. The code calls such writes "news". A merge itself adds no news.
 *
 * Invariants:
 * - Only the writes of users compete. A merge is greater than its parts, but that decides nothing (`rankOf`).
 * - If a merge drops a value that the other side has not seen, `conflicts` lists the column under a version whose row
 *   has that value.
 */
import { covers, join, type Clock } from '../clocks/clock.ts';
import { dotText, sameDot, type Dot } from '../clocks/dot.ts';
import { dotOf } from '../crdt/state.ts';
import { sourceOf } from './derived.ts';
import type { Version } from './version.ts';
import { addDecimals, isZero, negated } from '../columns/decimal.ts';
import {
  changeOf,
  columnsOf,
  parseCellName,
  parseStamp,
  stampIn,
  stampOf,
  withColumns,
  type ColumnState,
  type Stamp,
} from '../columns/state.ts';

export interface MergeRules {
  readonly counters: readonly string[];
  /** Groups of columns that are taken together from one version. Groups may overlap. */
  readonly groups: readonly (readonly string[])[];
  /**
   * If true, all columns are taken from the same version, except for increments of counters and the time of the last
   * write.
   */
  readonly mergesRows: boolean;
  /**
   * The column in which the application stores the time of a row's last write, if the user has named one. See `isTime`.
   */
  readonly updatedAt: string | null;
}

export interface Merge {
  /** False if the first version already contains the result. Then only the conflict records are written. */
  readonly isNew: boolean;
  /** The index of the version on which the row is based. If that version is a delete, the result is a delete too. */
  readonly from: number;
  /** The index of the version that has the value of a column. For a column that is not listed, it is `from`. */
  readonly sources: ReadonlyMap<string, number>;
  /** By counter column: the amount to add to the value that is taken from `sources`. */
  readonly amounts: ReadonlyMap<string, string>;
  readonly state: Omit<ColumnState, 'of'>;
  /** Index of a version -> the columns in which that version has lost, or null if its whole row has lost. */
  readonly conflicts: ReadonlyMap<number, readonly string[] | null>;
}

/** One side of a merge: a single version, or the result of merging several versions. */
type Side = Pick<Version, 'epoch' | 'deleted' | 'clock'> & Pick<Merge, 'from' | 'sources' | 'state'>;

type Lose = (version: number, columns: readonly string[] | null) => void;

/**
 * `versions` are concurrent, and the greatest comes first. `columns` lists the table's columns without its key columns.
 * `knownTries` are versions whose request has a greater write, which need not be among `versions`.
 */
export function mergeColumns(
  versions: readonly Version[],
  columns: readonly string[],
  rules: MergeRules,
  knownTries: readonly Version[] = [],
): Merge {
  const conflicts = new Map<number, readonly string[] | null>();
  const lose: Lose = (at, lost) => {
    const before = conflicts.get(at);
    conflicts.set(at, lost === null || before === null ? null : [...new Set([...(before ?? []), ...lost])]);
  };
  // Two attempts of one request count as one write. So a value that only the losing attempt wrote causes no conflict.
  const tries = versions.filter(
    ({ request }, at) =>
      request !== null && versions.findIndex((version) => version.request === request) < at,
  );
  const isTry = (dot: Dot): boolean => [...tries, ...knownTries].some((version) => sameDot(version.dot, dot));
  const sides = versions.map((version, from): Side => {
    const { base, rivals, set, cells } = columnsOf(version);
    return { ...version, state: { base, ...(rivals && { rivals }), set, cells }, from, sources: new Map() };
  });
  const ranks = versions.map(rankOf);
  const [first, ...others] = sides.toSorted(
    (a, b) => Number(b.epoch - a.epoch) || compareStamps(ranks[b.from]!, ranks[a.from]!),
  );
  let merged = first!;
  for (const other of others)
    if (areRelated(merged, other, rules)) merged = mergePair(merged, other, { columns, rules, lose, isTry });
    else if (newsOf(other, merged.clock).every(isTry)) continue;
    // `merged` ranks first, but contains only writes that `other` has already seen, so `other` is taken.
    else if (newsOf(merged, other.clock).length === 0 && isSameEpoch(merged, other)) merged = other;
    else lose(other.from, null);
  const { from, sources } = merged;
  const state = { ...merged.state, rank: ranks[first!.from]! };
  return {
    isNew: merged !== sides[0],
    from,
    sources,
    state,
    amounts: amountsOf(merged, versions),
    conflicts,
  };
}

/**
 * The write with which a version competes. Each merge raises the hlc. If merges competed with their own hlc, they would
 * overtake the next write of a user whenever the hlc of the key is ahead of that user's clock.
 */
function rankOf(version: Version): Stamp {
  const { merged, rank } = columnsOf(version);
  const standsForMerge = [version.dot, sourceOf(version)].some((dot) => dot && dotText(dot) === merged);
  return standsForMerge && rank !== undefined ? rank : stampOf(version);
}

/** A losing version as its conflict record stores it: with the list of the columns in which it has lost. */
export const asLoser = (version: Version, lost: readonly string[] | null): Version =>
  lost === null ? version : { ...version, crdt: withColumns(version.crdt, { ...columnsOf(version), lost }) };

export const sourceIn = ({ sources, from }: Pick<Merge, 'sources' | 'from'>, column: string): number =>
  sources.get(column) ?? from;

const basesOf = ({ state }: Side): Stamp[] => [state.base, ...(state.rivals ?? [])];

/**
 * A version with a greater epoch (a later lease or row lock) wins in all columns. The increments of the other version
 * still count.
 */
const isSameEpoch = (a: Side, b: Side): boolean => a.epoch === b.epoch;

/** Whether both rows come from the same insert, or from concurrent inserts whose increments add up. */
function areRelated(a: Side, b: Side, { counters }: MergeRules): boolean {
  if (a.deleted || b.deleted) return false;
  if (a.state.base === b.state.base) return true;
  const isKnownOrNew = (side: Side, to: Side): boolean =>
    basesOf(side).every((base) => basesOf(to).includes(base) || !covers(to.clock, parseStamp(base)));
  return counters.length > 0 && isKnownOrNew(a, b) && isKnownOrNew(b, a);
}

/** The dots of the users' writes that `side` contains and that `clock` does not cover. */
function newsOf(side: Side, clock: Clock): Dot[] {
  const { set, cells } = side.state;
  const dots: Dot[] = [
    ...[...basesOf(side), ...Object.values(set)].map(parseStamp),
    ...Object.entries(cells).map(([name, [counter, , renumbered]]) =>
      renumbered === undefined ? { origin: parseCellName(name).origin, counter } : dotOf(renumbered),
    ),
  ];
  return dots.filter((dot) => !covers(clock, dot));
}

function compareStamps(first: Stamp, second: Stamp): number {
  const a = parseStamp(first);
  const b = parseStamp(second);
  return Number(a.hlc - b.hlc) || a.origin - b.origin || a.counter - b.counter;
}

const lastOf = ({ state }: Side, group: readonly string[]): Stamp =>
  group.map((column) => stampIn(state, column)).reduce((a, b) => (compareStamps(a, b) < 0 ? b : a));

/** The columns whose values in `side` come from writes that `other` has not seen. */
const newsIn = (group: readonly string[], side: Side, other: Side): string[] =>
  group.filter((column) => {
    const stamp = stampIn(side.state, column);
    return stamp !== stampIn(other.state, column) && !covers(other.clock, parseStamp(stamp));
  });

interface Pairing {
  readonly columns: readonly string[];
  readonly rules: MergeRules;
  readonly lose: Lose;
  readonly isTry: (dot: Dot) => boolean;
}

/** Merges two sides. Returns `ours` itself if `theirs` has no user's write that `ours` lacks. */
function mergePair(ours: Side, theirs: Side, { columns, rules, lose, isTry }: Pairing): Side {
  const isSameBase = ours.state.base === theirs.state.base;
  const isPeer = isSameEpoch(ours, theirs);
  const taken: string[] = [];
  let isNew = false;
  for (const group of isSameBase && isPeer ? groupsOf(columns, rules) : [columns]) {
    if (newsIn(group, theirs, ours).length === 0) continue;
    isNew = true;
    const isTaken = isPeer && compareStamps(lastOf(theirs, group), lastOf(ours, group)) > 0;
    if (isTaken) taken.push(...group);
    const [winner, loser] = isTaken ? [theirs, ours] : [ours, theirs];
    const lost = newsIn(group, loser, winner).filter(
      (column) => !isTime(column, rules) && !isTry(parseStamp(stampIn(loser.state, column))),
    );
    // The conflict record leaves out a counter that was only incremented. If it listed the counter, restoring the
    // record would undo later increments.
    const isCounted = (column: string): boolean =>
      rules.counters.includes(column) && changeOf(loser.state, column) === undefined;
    // A side that is itself a merge of several versions has its values in several rows.
    for (const source of new Set(lost.map((column) => sourceIn(loser, column))))
      lose(
        source,
        group.filter((column) => sourceIn(loser, column) === source && !isCounted(column)),
      );
  }
  const cells = mergeCells(ours.state.cells, theirs.state.cells);
  const bases = [...new Set([...basesOf(ours), ...basesOf(theirs)])];
  if (!isNew && cells === ours.state.cells && bases.length === basesOf(ours).length) return ours;
  const stem = isSameBase || taken.length === 0 ? ours : theirs;
  const sideOf = (column: string): Side => (taken.includes(column) ? theirs : ours);
  const stamps = columns.map((column) => [column, changeOf(sideOf(column).state, column)] as const);
  const rivals = bases.filter((base) => base !== stem.state.base).toSorted();
  return {
    ...stem,
    clock: join(ours.clock, theirs.clock),
    sources: new Map(columns.map((column) => [column, sourceIn(sideOf(column), column)])),
    state: {
      base: stem.state.base,
      ...(rivals.length > 0 && { rivals }),
      set: Object.fromEntries(stamps.flatMap(([column, stamp]) => (stamp ? [[column, stamp]] : []))),
      cells,
    },
  };
}

const timeName = /^((last_?)?(updated|modified)_?(at|on)|last_?(updated|modified))$/i;

/**
 * Whether the column holds the time of the last update, which many applications set in every update. In such a column
 * the later time wins, and no conflict is recorded.
 */
const isTime = (column: string, { updatedAt }: MergeRules): boolean =>
  column === updatedAt || timeName.test(column);

/**
 * Groups the columns that must be taken from the same version. Each column is in exactly one of the returned groups.
 */
function groupsOf(columns: readonly string[], rules: MergeRules): (readonly string[])[] {
  const groups = [
    ...rules.groups,
    rules.mergesRows ? columns.filter((column) => !isTime(column, rules)) : [],
  ];
  let joined = columns.map((column) => [column]);
  for (const tied of groups) {
    const isTied = (group: readonly string[]): boolean => group.some((column) => tied.includes(column));
    joined = [joined.filter(isTied).flat(), ...joined.filter((group) => !isTied(group))];
  }
  return joined;
}

/**
 * Merges the per-node sums (cells) of counter columns. Only one node writes each cell, so a later state of a cell
 * includes the earlier one. Returns `ours` if nothing is added.
 */
function mergeCells(ours: ColumnState['cells'], theirs: ColumnState['cells']): ColumnState['cells'] {
  const later = Object.entries(theirs).filter(([name, [counter]]) => counter > (ours[name]?.[0] ?? 0));
  return later.length === 0 ? ours : { ...ours, ...Object.fromEntries(later) };
}

/**
 * The value of a counter column is taken from one version, and includes only the increments that this version knows.
 * Returns, by column, the sum of the increments that only the other versions know.
 */
function amountsOf(merged: Side, versions: readonly Version[]): Map<string, string> {
  const amounts = new Map<string, string>();
  for (const [name, [, sum]] of Object.entries(merged.state.cells)) {
    const { column } = parseCellName(name);
    const had = columnsOf(versions[sourceIn(merged, column)]!).cells[name]?.[1] ?? '0';
    amounts.set(column, addDecimals(amounts.get(column) ?? '0', addDecimals(sum, negated(had))));
  }
  return new Map([...amounts].filter(([, amount]) => !isZero(amount)));
}
