/**
 * The maps of CRDT states, which are merged entry by entry. Most entries of two states are equal, so nothing is copied
 * before a difference is found. If the second map adds nothing, the result is the first map itself, so that callers can
 * detect this with `===`. Pure.
 */

export type Entries<T> = { readonly [key: string]: T };
/**
 * Merges one entry, which at least one side has. Returns undefined if the entry is gone, and `a` itself if it does not
 * change.
 */
export type MergeEntry<T> = (a: T | undefined, b: T | undefined) => T | undefined;

/** Returns undefined if no entry is left. */
export function mergeEntries<T>(
  a: Entries<T> | undefined,
  b: Entries<T> | undefined,
  merge: MergeEntry<T>,
): Entries<T> | undefined {
  if (a === b) return a;
  let merged: Record<string, T> | undefined;
  for (const key in a) {
    const entry = merge(a[key], b?.[key]);
    if (entry === a[key]) continue;
    merged ??= { ...a };
    if (entry === undefined) delete merged[key];
    else merged[key] = entry;
  }
  for (const key in b) {
    if (a?.[key] !== undefined) continue;
    const entry = merge(undefined, b[key]);
    if (entry === undefined) continue;
    merged ??= { ...a };
    merged[key] = entry;
  }
  return merged === undefined ? a : unlessEmpty(merged);
}

/** Returns undefined for an empty object. CRDT states leave out empty values, so that equal states are equal JSON. */
export function unlessEmpty<T extends object>(value: T): T | undefined {
  // Every merge calls this, and the loop is faster than counting the keys.
  for (const key in value) if (Object.hasOwn(value, key)) return value;
  return undefined;
}
