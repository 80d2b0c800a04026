/**
 * Reports what a merge would do with the rows that several nodes have of one table. Each node returns its keys in the
 * same order, so they can be compared one by one. Only one batch of rows per node is in memory, however large the
 * tables are. Pure.
 */
import { PgquorumError } from '#core/platform/errors/error.ts';
import { quoteName } from '#core/postgres/identifier.ts';

/** The row of one key on one node. */
export interface ComparedRow {
  /** The canonical text of the key. */
  readonly key: string;
  /** Equal for equal rows. */
  readonly hash: string;
  /** When the rows of a key are merged, the greatest `hlc` wins, and then the greatest `origin`. */
  readonly hlc: string;
  readonly origin: number;
}

/** The rows of one node, sorted by the bytes of their keys. */
export interface RowSource {
  readonly node: string;
  /** Returns the next rows, or none at the end. */
  read(): Promise<readonly ComparedRow[]>;
}

export interface RowReport {
  /**
   * `rows`: all rows of the node. `onlyHere`: rows that no other node has. `wins`: keys with different rows for which
   * the row of this node would win.
   */
  readonly nodes: readonly {
    readonly node: string;
    readonly rows: number;
    readonly onlyHere: number;
    readonly wins: number;
  }[];
  /** Keys that more than one node has. */
  readonly shared: number;
  /** Shared keys whose rows differ. */
  readonly differing: number;
  /** Examples of keys whose rows differ. */
  readonly samples: readonly {
    readonly key: string;
    readonly nodes: readonly string[];
    readonly winner: string;
  }[];
}

const samplesMax = 10;
/** Longer keys are cut off in the samples. */
const keyLengthMax = 200;

class Cursor {
  readonly source: RowSource;
  #rows: readonly ComparedRow[] = [];
  #at = 0;

  constructor(source: RowSource) {
    this.source = source;
  }

  /** Undefined at the end. */
  get row(): ComparedRow | undefined {
    return this.#rows[this.#at];
  }

  async load(): Promise<void> {
    this.#rows = await this.source.read();
    this.#at = 0;
  }

  /** Moves to the next row. Returns true if the batch is used up, so that `load` must be called. */
  advance(): boolean {
    this.#at += 1;
    return this.#at >= this.#rows.length;
  }
}

const compareKeys = (a: string, b: string): number =>
  a === b ? 0 : Buffer.compare(Buffer.from(a), Buffer.from(b));

/**
 * Pass the sources in the order in which their nodes give versions to their rows. If several nodes have the same row,
 * the version of the first node is used.
 */
export async function reportRows(sources: readonly RowSource[]): Promise<RowReport> {
  const cursors = sources.map((source) => new Cursor(source));
  await Promise.all(cursors.map((cursor) => cursor.load()));
  const nodes = new Map(sources.map(({ node }) => [node, { rows: 0, onlyHere: 0, wins: 0 }]));
  const samples: RowReport['samples'][number][] = [];
  let shared = 0;
  let differing = 0;
  for (;;) {
    const there = firstKey(cursors);
    if (there.length === 0) break;
    for (const { source } of there) nodes.get(source.node)!.rows += 1;
    if (there.length === 1) nodes.get(there[0]!.source.node)!.onlyHere += 1;
    else shared += 1;
    if (there.some(({ row }) => row!.hash !== there[0]!.row!.hash)) {
      differing += 1;
      const winner = winnerOf(there).source.node;
      nodes.get(winner)!.wins += 1;
      if (samples.length < samplesMax)
        samples.push({
          key: there[0]!.row!.key.slice(0, keyLengthMax),
          nodes: there.map(({ source }) => source.node),
          winner,
        });
    }
    const empty = there.filter((cursor) => cursor.advance());
    if (empty.length > 0) await Promise.all(empty.map((cursor) => cursor.load()));
  }
  return { nodes: [...nodes].map(([node, counts]) => ({ node, ...counts })), shared, differing, samples };
}

/** Returns the cursors that are at the smallest key. */
function firstKey(cursors: readonly Cursor[]): Cursor[] {
  let first: Cursor[] = [];
  for (const cursor of cursors) {
    if (cursor.row === undefined) continue;
    const order = first.length === 0 ? -1 : compareKeys(cursor.row.key, first[0]!.row!.key);
    if (order < 0) first = [cursor];
    else if (order === 0) first.push(cursor);
  }
  return first;
}

/** Returns the cursor whose row wins. Among equal rows, only the version of the first node counts. */
function winnerOf(there: readonly Cursor[]): Cursor {
  const distinct = there.filter(
    (cursor, at) => there.findIndex(({ row }) => row!.hash === cursor.row!.hash) === at,
  );
  return distinct.reduce((best, cursor) => (isGreater(cursor.row!, best.row!) ? cursor : best));
}

const isGreater = (a: ComparedRow, b: ComparedRow): boolean =>
  a.hlc === b.hlc ? a.origin > b.origin : BigInt(a.hlc) > BigInt(b.hlc);

/** Returns true if all nodes have the same rows. */
export const isSame = ({ nodes, differing }: RowReport): boolean =>
  differing === 0 &&
  nodes.every(({ rows }) => rows === nodes[0]!.rows) &&
  nodes.every(({ onlyHere }) => onlyHere === 0);

/**
 * The error for a caller who has not said what to do with rows that differ. `updatedAt` is the column with the time of
 * a row.
 */
export function rowsDiffer(name: string, updatedAt: string | null, rows: RowReport): PgquorumError {
  const counts = rows.nodes
    .map(
      ({ node, rows: all, onlyHere }) =>
        `${node} has ${all} rows, and is the only node that has ${onlyHere} of them`,
    )
    .join('; ');
  const winners = rows.nodes
    .filter(({ wins }) => wins > 0)
    .map(({ node, wins }) => `${node} would win ${wins}`)
    .join(', ');
  const rule =
    updatedAt === null
      ? 'rows without a version count as older than all others, and among them the row of the greater node number ' +
        'wins'
      : `the row with the later ${quoteName(updatedAt)} wins`;
  const differing =
    rows.differing === 0
      ? `several nodes have the same ${rows.shared} keys, and their rows are equal`
      : `several nodes have the same ${rows.shared} keys, and the rows of ${rows.differing} keys differ ` +
        `(${winners}: ${rule})`;
  return new PgquorumError(
    'rows_differ',
    `collection ${name}: ${counts}; ${differing}. Send "merge": "all" to keep the rows of all nodes, with ` +
      'losing rows as conflicts, or "only:<node>" to replace the rows of all other nodes with those of that node',
    { extra: { rows } },
  );
}
