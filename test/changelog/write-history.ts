/** Test data: writes for a change log. */
export interface WriteOp {
  readonly key: string;
  readonly kind: 'put' | 'delete';
  /** Approximate size of the row in bytes. */
  readonly size?: number;
}

/**
 * Transactions of one to five keys, out of twenty keys in total. Some keys are written often, deleted, and written
 * again.
 */
export function mixedHistory(): WriteOp[][] {
  const history: WriteOp[][] = [];
  for (let round = 0; round < 40; round += 1) {
    const keys = new Set(
      Array.from({ length: 1 + (round % 5) }, (_, at) => `k${(round * (at + 3) + at) % 20}`),
    );
    history.push(
      [...keys].map((key, at) => ({
        key,
        kind: round % 7 === 3 && at === 0 ? 'delete' : 'put',
        size: 50 + round,
      })),
    );
  }
  // Deleting an absent key writes nothing, so every key is inserted first.
  history.unshift(Array.from({ length: 20 }, (_, at) => ({ key: `k${at}`, kind: 'put' })));
  return withoutRepeatedDeletes(history);
}

function withoutRepeatedDeletes(history: readonly WriteOp[][]): WriteOp[][] {
  const gone = new Set<string>();
  return history.map((ops) =>
    ops.map((op) => {
      const kind = op.kind === 'delete' && gone.has(op.key) ? 'put' : op.kind;
      if (kind === 'delete') gone.add(op.key);
      else gone.delete(op.key);
      return { ...op, kind };
    }),
  );
}
