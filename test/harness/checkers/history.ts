/**
 * Compares the writes of clients with the rows of a table, whatever features it has. Each function returns one line for
 * each violation. Pure.
 *
 * A write adds a unique mark, such as `#17#`, to the value of a column. So a value shows all writes that it was built
 * on, and the checks need not trust the versions of pgquorum.
 */

export interface Write {
  readonly key: string;
  readonly column: string;
  readonly mark: string;
  /** The amount that the write adds to the counter of the row. */
  readonly amount: number;
  readonly beganMs: number;
  /** Null if the client does not know whether the write has committed. */
  acknowledgedMs: number | null;
}

export interface Row {
  readonly key: string;
  readonly values: Readonly<Record<string, unknown>>;
}

export interface Loser extends Row {
  /** The columns that the conflict record lists as lost. Null means the whole row. */
  readonly lost: readonly string[] | null;
}

export const marksIn = (value: unknown): string[] => JSON.stringify(value ?? null).match(/#\d+#/g) ?? [];

const holds = (row: Row, { key, column, mark }: Write): boolean =>
  row.key === key && marksIn(row.values[column]).includes(mark);

const describe = ({ key, column, mark, beganMs }: Write): string =>
  `${mark} in ${column} of "${key}", written at ${new Date(beganMs).toISOString()}`;

export const isAcknowledged = ({ acknowledgedMs }: Write): boolean => acknowledgedMs !== null;

export interface Places {
  readonly rows: readonly Row[];
  readonly losers?: readonly Loser[];
  /** The marks that a delete or an upsert has seen and removed. */
  readonly replaced?: ReadonlySet<string>;
}

/** Returns the acknowledged writes that are in none of the places. */
export const missingWrites = (writes: readonly Write[], { rows, losers = [], replaced }: Places): string[] =>
  writes
    .filter((write) => isAcknowledged(write) && replaced?.has(write.mark) !== true)
    .filter((write) => !rows.some((row) => holds(row, write)))
    .filter(
      (write) => !losers.some((loser) => (loser.lost?.includes(write.column) ?? true) && holds(loser, write)),
    )
    .map(describe);

/** Returns the writes that the rows have although they began after the moment. */
export const writesAfter = (momentMs: number, writes: readonly Write[], rows: readonly Row[]): string[] =>
  writes.filter((write) => write.beganMs > momentMs && rows.some((row) => holds(row, write))).map(describe);

/** The counter `n` must be the sum of all acknowledged amounts, and of a subset of those with an unknown outcome. */
export const wrongSums = (writes: readonly Write[], rows: readonly Row[]): string[] =>
  rows.flatMap(({ key, values }) => {
    const own = writes.filter((write) => write.key === key);
    const acknowledged = own.filter(isAcknowledged).reduce((sum, { amount }) => sum + amount, 0);
    let possible = new Set([acknowledged]);
    for (const { amount } of own.filter((write) => !isAcknowledged(write)))
      possible = new Set([...possible].flatMap((sum) => [sum, sum + amount]));
    const counted = Number(values['n']);
    return possible.has(counted) ? [] : `"${key}" counts ${counted} instead of ${acknowledged}`;
  });

export interface Tally {
  readonly total: number | null;
  /** For each committed call of the trigger, the mark of its write. Null if the row had that mark already. */
  readonly receipts: readonly (string | null)[];
}

/** A trigger must count each committed write of `metadata` once, however often its request was tried. */
export function wrongTally(writes: readonly Write[], { total, receipts }: Tally): string[] {
  const committed = new Set(receipts.filter((mark) => mark !== null));
  const violations = writes
    .filter((write) => write.column === 'metadata' && isAcknowledged(write) && !committed.has(write.mark))
    .map((write) => `the trigger has missed ${describe(write)}`);
  const repeated = receipts.filter((mark, at) => mark === null || receipts.indexOf(mark) < at);
  if (total !== committed.size)
    violations.push(
      `the trigger counts ${total} instead of ${committed.size}; repeated: ${JSON.stringify(repeated)}`,
    );
  return violations;
}

export const wrongEmbeddings = (rows: readonly Row[], embed: (text: string) => number[]): string[] =>
  rows
    .filter(({ values }) => values['embedding'] !== JSON.stringify(embed(values['body'] as string)))
    .map(({ key, values }) => `"${key}" has ${values['embedding'] === null ? 'no' : 'a wrong'} embedding`);

export interface Replica {
  readonly keys: readonly string[];
  readonly open: readonly (Loser & { readonly id: string })[];
}

/** Returns the keys whose open conflict records differ between the nodes that hold the key. */
export function unequalRecords(replicas: readonly Replica[]): string[] {
  const keys = new Set(replicas.flatMap(({ open }) => open.map(({ key }) => key)));
  return [...keys].flatMap((key) => {
    const lists = replicas
      .filter((replica) => replica.keys.includes(key))
      .map(({ open }) => open.filter((record) => record.key === key))
      .map((records) => records.map(({ id, lost, values }) => [id, lost?.toSorted(), marksIn(values).length]))
      .map((records) =>
        records
          .map((record) => JSON.stringify(record))
          .toSorted()
          .join(),
      );
    return new Set(lists).size > 1 ? `"${key}": ${lists.join(' / ')}` : [];
  });
}
