/**
 * In a table with counters or merged columns, each version records which write last changed each column, and how much
 * each node has added to each counter. This state is stored under the key `columns` in the column `crdt` of the version
 * table. pgquorum.columns_after writes it, and `afterUpdate` is the same rule in TypeScript. Pure.
 *
 * The state holds no column values. The initial value of a counter is computed as the row's value minus the sums that
 * nodes have added (`Cell`), so a row and its state cannot disagree. A state names the version that it describes. If a
 * write does not update the state, the state still names an older version. Such a write counts as a write of the whole
 * row, like an insert.
 */
import { covers, type Clock } from '../clocks/clock.ts';
import { dotText, type Dot, type HlcValue, type NodeNumber } from '../clocks/dot.ts';
import { dotOf, type CrdtState } from '../crdt/state.ts';
import { addDecimals } from './decimal.ts';

/** A write, as `<origin>.<counter>.<hlc>`. */
export type Stamp = string;

/**
 * A cell holds the sum that one node has added to one counter column. `counter` is the write counter in the dot of the
 * node's last addition. If the node was restored and has given that addition a new dot, `renumbered` is that dot.
 *
 * Only one history of a database may write a cell. Until a node is confirmed after the start of its server, it may be a
 * restored copy. So it adds to separate cells meanwhile, whose names have the time of that start.
 */
export type Cell = readonly [counter: number, sum: string, renumbered?: string];

export interface ColumnState {
  /** The dot of the version that this state describes. */
  readonly of: string;
  /** The base: the last write of the whole row, such as its insert. Later updates change only single columns. */
  readonly base: Stamp;
  /** Concurrent inserts that have lost against the base. Their increments count too. */
  readonly rivals?: readonly Stamp[];
  /** The columns that were changed since the base. */
  readonly set: Readonly<Record<string, Stamp>>;
  /** The sums that the nodes have added. The key is `<dot of the base at that time>[@<start>] <node> <column>`. */
  readonly cells: Readonly<Record<string, Cell>>;
  /** The dot of the last version in this row's history that was made by merging concurrent versions. */
  readonly merged?: string;
  /** The greatest write of a user that the version `merged` had seen. It competes in place of that version. */
  readonly rank?: Stamp;
  /** Only in conflict records: the columns whose values have lost against a concurrent write. */
  readonly lost?: readonly string[];
}

/** The fields of a version that the functions of this file read. */
interface Written {
  readonly dot: Dot;
  readonly hlc: HlcValue;
  readonly crdt: CrdtState;
}

export const stampOf = ({ dot, hlc }: Written): Stamp => `${dotText(dot)}.${hlc}`;

export function parseStamp(stamp: Stamp): Dot & { readonly hlc: HlcValue } {
  const [origin, counter, hlc] = stamp.split('.');
  return { origin: Number(origin) as NodeNumber, counter: Number(counter), hlc: BigInt(hlc!) as HlcValue };
}

export function parseCellName(name: string): { origin: NodeNumber; column: string } {
  const [, origin, column] = /^\S+ (\d+) (.*)$/s.exec(name)!;
  return { origin: Number(origin) as NodeNumber, column: column! };
}

/** The column state that is stored in `crdt`. It may describe an older version (compare `ownColumns`). */
export const storedColumns = (crdt: unknown): ColumnState | undefined =>
  (crdt as { readonly columns?: ColumnState } | null)?.columns;

/** The column state that describes this very version. Undefined if the version has written the whole row. */
export function ownColumns({ crdt, dot }: Pick<Written, 'dot' | 'crdt'>): ColumnState | undefined {
  const state = storedColumns(crdt);
  return state !== undefined && state.of === dotText(dot) ? state : undefined;
}

export const columnsOf = (version: Written): ColumnState =>
  ownColumns(version) ?? { of: dotText(version.dot), base: stampOf(version), set: {}, cells: {} };

/** Whether replication made this version by merging concurrent versions. */
export const isMerge = (version: Written): boolean => ownColumns(version)?.merged === dotText(version.dot);

/**
 * Whether the version contains a merge that `clock` does not cover, and may have a value from a write that `clock` does
 * not cover either. The clock of a merged version covers all merged writes, although no user has overwritten them.
 */
export function hasMergedBeyond(version: Pick<Written, 'dot' | 'crdt'>, clock: Clock): boolean {
  const state = ownColumns(version);
  if (state?.merged === undefined) return false;
  const stamps = [state.base, ...Object.values(state.set)];
  return !covers(clock, dotOf(state.merged)) && stamps.some((stamp) => !covers(clock, parseStamp(stamp)));
}

/** The write that last changed the column. Undefined if the column is unchanged since the base. */
export const changeOf = ({ set }: Pick<ColumnState, 'set'>, column: string): Stamp | undefined =>
  Object.hasOwn(set, column) ? set[column] : undefined;

/** The write that gave the column its value. For a counter, the sums in its cells are added to that value. */
export const stampIn = (state: Pick<ColumnState, 'set' | 'base'>, column: string): Stamp =>
  changeOf(state, column) ?? state.base;

/** The column `crdt` without the state of the merged columns. What remains is the state of the CRDT fields. */
export function withoutColumns(crdt: CrdtState): CrdtState {
  if (storedColumns(crdt) === undefined) return crdt;
  const { columns: _, ...incarnations } = crdt!;
  return Object.keys(incarnations).length === 0 ? null : incarnations;
}

export const hasFields = (crdt: CrdtState): boolean => withoutColumns(crdt) !== null;

/** SQL: `hasFields` for the version `v`. */
export const hasFieldsSql = `coalesce(v.crdt - 'columns' <> '{}', false)`;

/** SQL: the column `crdt` of the version `v`, if `hasMergedBeyond` needs it. */
export const mergedStateSql = `case when v.crdt -> 'columns' ? 'merged' then v.crdt end`;

export const withColumns = (crdt: CrdtState, columns: ColumnState | undefined): CrdtState =>
  columns === undefined ? crdt : ({ ...crdt, columns } as unknown as CrdtState);

/** `set` names the columns that an update has changed. For each counter among them, `add` has new minus old. */
export interface ColumnChanges {
  readonly set: readonly string[];
  readonly add: Readonly<Record<string, string>>;
}

/** The state of the version `next`, which an update has made out of `before`. */
export function afterUpdate(before: Written, next: Written, { set, add }: ColumnChanges): ColumnState {
  const state = columnsOf(before);
  const stamps = { ...state.set };
  const cells = { ...state.cells };
  for (const column of set) {
    const name = `${dotText(parseStamp(state.base))} ${next.dot.origin} ${column}`;
    if (!Object.hasOwn(add, column)) stamps[column] = stampOf(next);
    else cells[name] = [next.dot.counter, addDecimals(cells[name]?.[1] ?? '0', add[column]!)];
  }
  return { ...state, of: dotText(next.dot), set: stamps, cells };
}
