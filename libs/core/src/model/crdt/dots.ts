/**
 * The dots of the operations that added an entry, such as an element of a set or an executed request. The entry exists
 * as long as it has a dot. There is at most one dot for each origin: origin -> counter. Pure.
 *
 * If an origin adds the same entry again, the new dot replaces its earlier one, so the greatest counter is enough.
 * There are no tombstones. If one side of a merge has seen a dot but does not have it, that side has removed the dot.
 * If it has not seen the dot, the dot survives the merge. So if an addition and a removal are concurrent, the addition
 * wins.
 */
import type { Clock } from '../clocks/clock.ts';
import { unlessEmpty } from './entries.ts';

export type Dots = { readonly [origin: string]: number };

/** For each side of a merge, the clock of all writes and operations that it has seen for the row's key. */
export interface SeenBy {
  readonly a: Clock;
  readonly b: Clock;
}

/** Returns undefined if no dot is left, and `a` itself if the merge does not change it. */
export function mergeDots(a: Dots | undefined, b: Dots | undefined, seen: SeenBy): Dots | undefined {
  if (a === b || sameDots(a, b)) return a;
  const merged: Record<string, number> = {};
  for (const origin in a) {
    const counter = a[origin]!;
    if (b?.[origin] === counter || (seen.b[origin] ?? 0) < counter) merged[origin] = counter;
  }
  for (const origin in b) {
    const counter = b[origin]!;
    if ((seen.a[origin] ?? 0) < counter && (merged[origin] ?? 0) < counter) merged[origin] = counter;
  }
  return sameDots(a, merged) ? a : unlessEmpty(merged);
}

function sameDots(a: Dots | undefined, b: Dots | undefined): boolean {
  for (const origin in a) if (b?.[origin] !== a[origin]) return false;
  for (const origin in b) if (a?.[origin] === undefined) return false;
  return true;
}
