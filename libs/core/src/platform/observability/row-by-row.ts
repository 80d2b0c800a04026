/**
 * Counts the changes that this process has applied row by row instead of as whole transactions. Such a change may have
 * become visible without the rest of its transaction, or out of order (docs/concepts/guarantees.md). Replication, jobs
 * and requests all apply such changes, so there is one count for the whole process, which its metrics read.
 */

export type RowByRowReason =
  'size' | 'fetched' | 'incomplete' | 'constraint' | 'refused' | 'copy' | 'delivery';

export interface RowByRowCount {
  /** The name of the node that received the changes. */
  readonly target: string;
  readonly reason: RowByRowReason;
  readonly changes: number;
}

const counts = new Map<string, RowByRowCount>();

export function countRowByRow(target: string, reason: RowByRowReason, changes: number): void {
  if (changes === 0) return;
  const name = `${target} ${reason}`;
  counts.set(name, { target, reason, changes: changes + (counts.get(name)?.changes ?? 0) });
}

export const rowByRowCounts = (): RowByRowCount[] => [...counts.values()];

interface Counter {
  reset(): void;
  inc(labels: { target: string; reason: string }, value: number): void;
}

/** The declaration of the metric, for gateways and replicators. */
export const rowByRowMetric = {
  name: 'pgquorum_row_by_row_changes_total',
  help:
    'Changes that may have become visible apart from their transaction, or out of its order. The reason is size, ' +
    'fetched, incomplete, constraint, refused, copy or delivery.',
  labelNames: ['target', 'reason'] as const,
  collect(this: Counter): void {
    this.reset();
    for (const { changes, ...labels } of counts.values()) this.inc(labels, changes);
  },
};
