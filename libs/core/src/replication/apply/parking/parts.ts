/** Divides changes that cannot be applied together. Pure. */
import type { DataChange } from '../../../model/changes/change.ts';

interface Item {
  readonly change: DataChange;
}

/** Returns the changes that write rows, then those that delete rows. Empty parts are left out. */
export function deletesLast<T extends Item>(items: readonly T[]): readonly (readonly T[])[] {
  const removes = ({ change }: T): boolean => change.kind === 'write' && change.version.deleted;
  const parts = [items.filter((item) => !removes(item)), items.filter(removes)];
  return parts.filter((part) => part.length > 0);
}

/**
 * Divides by collection, so that one collection does not block another. Within one collection deletes come last,
 * because the other changes may include those of rows that refer to the deleted ones.
 */
export function splitByCollection<T extends Item>(items: readonly T[]): readonly (readonly T[])[] {
  const collections = [...Map.groupBy(items, ({ change }) => change.collection).values()];
  return collections.length > 1 ? collections : deletesLast(items);
}

export function splitBatch<T extends Item>(items: readonly T[]): readonly (readonly T[])[] {
  const kinds = splitByCollection(items);
  return kinds.length > 1 ? kinds : halves(items);
}

/** A single item is not divided. */
export function halves<T>(items: readonly T[]): readonly (readonly T[])[] {
  const middle = items.length >> 1;
  return middle === 0 ? [items] : [items.slice(0, middle), items.slice(middle)];
}
