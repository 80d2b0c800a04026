/**
 * Finds out which transaction of several has failed, and which of its collections or rows is the cause. Used by the
 * lanes and by the drain of parked transactions.
 */
import type { DataChange } from '../../../model/changes/change.ts';
import { applyTransaction } from '../transaction/transaction.pg.ts';
import {
  applyInParts,
  applyTogether,
  halves,
  splitBatch,
  type ApplyInPartsOptions,
  type Obstacle,
} from './apply-in-parts.pg.ts';
import type { Ordered } from './waits.ts';

export type Applying<T> = Omit<ApplyInPartsOptions<T>, 'partsOf' | 'left' | 'choose'>;

/** Divides a list of consecutive transactions into parts. Each transaction stays whole, and the order is kept. */
export function splitTransactions<T extends Ordered>(
  transactions: readonly T[],
  obstacle: Obstacle,
): readonly (readonly T[])[] {
  if (obstacle.kind !== 'needs-row') return halves(transactions);
  // The obstacle names the changes that lack their rows. Each transaction with such a change is tried alone. The other
  // transactions are tried in groups.
  const needed = new Set<DataChange>(obstacle.needed.map(({ change }) => change));
  const parts: T[][] = [[]];
  for (const transaction of transactions)
    if (transaction.changes.some((change) => needed.has(change))) parts.push([transaction], []);
    else parts.at(-1)!.push(transaction);
  const found = parts.filter((part) => part.length > 0);
  return found.length > 1 ? found : halves(transactions);
}

export interface LeftRow<T> {
  readonly row: T;
  readonly obstacle: Obstacle;
}

/** Gives up the transaction as a whole: applies as many of its rows as possible, and returns the others. */
export async function applyRowByRow<T extends { readonly change: DataChange }>(
  rows: readonly T[],
  how: Applying<T>,
): Promise<LeftRow<T>[]> {
  const pass = async (pending: readonly T[]): Promise<LeftRow<T>[]> => {
    const left: LeftRow<T>[] = [];
    await applyInParts(
      pending,
      { ...how, partsOf: splitBatch, left: ([row], obstacle) => void left.push({ row: row!, obstacle }) },
      false,
    );
    return left;
  };
  const left = await pass(rows);
  // A row may have failed only because it was tried before the row that it refers to.
  const mayPass =
    left.length < rows.length && left.some(({ obstacle }) => obstacle.kind === 'wait-for-other');
  return mayPass ? pass(left.map(({ row }) => row)) : left;
}

const rehearsed = new Error('the transaction was only a trial');
const trialLockTimeoutMs = 300;

/**
 * Returns the collections that an operator must repair, each with its reason. An error does not always name its table,
 * so the changes of each collection are written alone and rolled back. If no collection fails alone, all collections
 * are returned.
 */
export async function collectionsAtFault(
  { changes }: Ordered,
  obstacle: Obstacle,
  how: Omit<Applying<DataChange>, 'apply' | 'retries'>,
): Promise<Map<string, Obstacle>> {
  const collections = Map.groupBy(changes, ({ collection }) => collection);
  const found = new Map<string, Obstacle>();
  const apply = (part: readonly DataChange[]): Promise<unknown> =>
    applyTransaction(how.session()!, {
      kind: 'log',
      changes: part,
      progress: null,
      flushedLater: false,
      lockTimeoutMs: trialLockTimeoutMs,
      turn: () => Promise.reject(rehearsed),
    }).catch((cause: unknown) => {
      if (cause !== rehearsed) throw cause;
    });
  for (const [collection, collectionChanges] of collections.size > 1 ? collections : []) {
    const own = await applyTogether(collectionChanges, { ...how, retries: 0, apply });
    if (own?.kind === 'operator') found.set(collection, own);
  }
  return found.size > 0 ? found : new Map(collections.keys().map((collection) => [collection, obstacle]));
}
