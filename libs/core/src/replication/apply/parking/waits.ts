/**
 * Decides which transactions of one origin must wait behind others that are not applied. Pure.
 *
 * A transaction waits behind an earlier one in two cases: they write the same key, or they write collections that are
 * tied to each other. An attached table is tied to itself, and to the tables that a foreign key links it with. A
 * collection that is paused or locked is tied to itself. All other transactions pass, which means that they need not
 * wait. The relation is symmetric, so the transactions that pass may be applied before the waiting ones are parked.
 */
import { keyText, type DataChange } from '../../../model/changes/change.ts';

export interface Ordered {
  /** Grows with the order of the commits on the origin. */
  readonly order: number;
  readonly changes: readonly DataChange[];
}

export interface Blocker<T> {
  readonly order: number;
  /** The failed transaction that causes the wait. If it is already parked, this is its number. */
  readonly root: T | number;
  /** True if the root is no longer parked, so that the blocker is about to be applied. */
  readonly isMoving: boolean;
}

/** Maps a collection to the collections that it is tied to. */
export type Ties = ReadonlyMap<string, readonly string[]>;

/** Identifies a key across all collections. This is unambiguous, because the name of a collection has no space. */
export const keyName = ({ collection, key }: DataChange): string => `${collection} ${keyText(key)}`;

export const changesOf = (transactions: readonly Pick<Ordered, 'changes'>[]): DataChange[] =>
  transactions.flatMap(({ changes }) => changes);

export const collectionsOf = (changes: readonly DataChange[]): Set<string> =>
  new Set(changes.map(({ collection }) => collection));

export class Waits<T extends Ordered> {
  /** The transactions that are not applied, each with its blocker. Null: the transaction itself has failed. */
  readonly held = new Map<T, Blocker<T> | null>();
  /** Maps the name of a key or of a collection to the earliest transaction that writes it and is not applied. */
  readonly #claims = new Map<string, Blocker<T>>();
  readonly #ties = new Map<string, Set<string>>();

  tie(ties: Ties): void {
    for (const [collection, others] of ties)
      this.#ties.set(collection, new Set([...(this.#ties.get(collection) ?? []), ...others]));
  }

  claim(name: string, blocker: Blocker<T>): void {
    if (blocker.order < (this.#claims.get(name)?.order ?? Infinity)) this.#claims.set(name, blocker);
  }

  hold(transaction: T, behind: Blocker<T> | null = null): void {
    this.held.set(transaction, behind);
    const blocker = { root: transaction, isMoving: false, ...behind, order: transaction.order };
    for (const change of transaction.changes) {
      this.claim(keyName(change), blocker);
      this.claim(change.collection, blocker);
    }
  }

  /** Takes transactions in their order. Adds those that must wait to `held`, and returns the others. */
  passing(transactions: readonly T[]): readonly T[] {
    if (this.#claims.size === 0) return transactions;
    return transactions.filter((transaction) => {
      const blocker = this.#blockerOf(transaction);
      if (blocker !== null) this.hold(transaction, blocker);
      return blocker === null;
    });
  }

  /** Finds an earlier transaction that blocks this one. Prefers a blocker without `isMoving`, which blocks longer. */
  #blockerOf({ order, changes }: T): Blocker<T> | null {
    const tied = [...collectionsOf(changes)].flatMap((collection) => [...(this.#ties.get(collection) ?? [])]);
    let found: Blocker<T> | null = null;
    for (const name of [...tied, ...changes.map(keyName)]) {
      const blocker = this.#claims.get(name);
      if (blocker === undefined || blocker.order >= order) continue;
      if (!blocker.isMoving) return blocker;
      found = blocker;
    }
    return found;
  }
}
