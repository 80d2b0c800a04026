/**
 * Decides what happens to the tail of a vector index: the new entries that are not yet in its HNSW graph. Pure.
 *
 * Linking an entry (inserting it into the graph) costs several times as much as its share of a new build in memory. So
 * a large tail leads to a new build. During a bulk load that nobody searches, the tail is left alone.
 */

/**
 * A collection needs this many rows to get an index. With fewer rows, comparing all of them takes no longer than a
 * search through a graph.
 */
export const indexedRowsMin = 500;
/** Up to this many entries, a tail may grow beyond its usual bound, because a build soon replaces it. */
const smallRows = 200_000;
const loadRowsPerS = 100;
/**
 * Above this write rate, linking yields to writers. The rate is low because linking slows writers down: on a small
 * machine, writers would never reach a higher rate.
 */
const burstRowsPerS = 20;
const linkPerBuild = 4;
/** A search reads a tail of this size about as fast as it reads the graph. */
const tailBytes = 4_000_000;
/** Updates and deletes leave outdated entries. A new build begins when there are this many entries for each row. */
const entriesPerRowMax = 4 / 3;

export interface Tail {
  readonly waiting: number;
  /** The vectors in the table, and the entries in graph and tail, at the last count. */
  readonly rows: number;
  readonly entries: number;
  readonly codeBytes: number;
  /** This many entries fit into the memory of a build. The build adds further entries as slowly as linking does. */
  readonly buildEntriesMax: number;
  /** How fast entries were appended a moment ago. */
  readonly rowsPerS: number;
  /** A search has read the graph lately. */
  readonly isSearched: boolean;
  /** The state of the next edition. `stalled`: its build waits for something, or cannot begin. */
  readonly next: 'none' | 'working' | 'stalled';
}

export interface TailPlan {
  readonly links: boolean;
  readonly rebuilds: boolean;
  /** A bulk load is running, which nothing should slow down. */
  readonly isLoading: boolean;
  /** While this many entries wait in the tail, writers insert directly into the graph. */
  readonly waitingMax: number;
}

const usualMax = (bytes: number): number => Math.max(1000, Math.round(tailBytes / (bytes + 100)));

/** The size limit of the tail when no bulk load is running. */
export const waitingMaxOf = ({ rows, codeBytes: bytes }: Pick<Tail, 'rows' | 'codeBytes'>): number =>
  Math.max(usualMax(bytes), rows < smallRows ? Math.min(smallRows, 10 * rows) : 0);

export function planTail(tail: Tail): TailPlan {
  const { waiting, rows, entries, buildEntriesMax, rowsPerS, isSearched, next } = tail;
  const loadMax = Math.max(smallRows, rows <= buildEntriesMax ? rows : 0);
  const isLoad = rowsPerS >= loadRowsPerS && !isSearched;
  const isLoading = isLoad && waiting < 0.75 * loadMax;
  const buildCost = rows + (linkPerBuild - 1) * Math.max(0, rows - buildEntriesMax);
  const isBuildCheaper = waiting >= indexedRowsMin && linkPerBuild * waiting > buildCost;
  const isOutdated = entries > entriesPerRowMax * rows + indexedRowsMin / 5;
  const letsPass = isLoading || (rowsPerS >= burstRowsPerS && waiting < usualMax(tail.codeBytes) / 4);
  const isReplaced = isBuildCheaper && next !== 'stalled';
  return {
    links: waiting > 0 && !letsPass && !isReplaced,
    rebuilds: next === 'none' && !letsPass && (isBuildCheaper || isOutdated),
    isLoading,
    waitingMax: Math.max(waitingMaxOf(tail), isLoad || isReplaced ? loadMax : 0),
  };
}
