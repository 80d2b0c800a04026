/**
 * Compares what nodes have of a key, and separates real differences from changes that are still on their way. Pure.
 *
 * The rule: all nodes are read once (`then`). The caller waits until everything committed on any node by that time is
 * applied on the others. Then all are read again (`now`). A difference is real if a node still lacks something that
 * another had seen `then`, or if nothing has changed and they still differ. Otherwise the key was written again
 * meanwhile, and no verdict is possible yet.
 */
import { emptyClock, includes, join, type Clock } from '../../model/clocks/clock.ts';

export interface KeyView {
  /** Null if the node has no version of the key. */
  readonly version: { readonly dot: string; readonly hlc: string; readonly deleted: boolean } | null;
  readonly seen: Clock;
  /** A tombstone under the purge horizon. It counts as absent. */
  readonly purged: boolean;
  /** Null if there is no version, or only a purged one. */
  readonly versionHash: string | null;
  readonly losers: string;
  /** Whether a row exists. */
  readonly present: boolean;
  /** Only in deep comparisons. */
  readonly rowHash: string | null;
}

export const absentView: KeyView = {
  version: null,
  seen: {},
  purged: false,
  versionHash: null,
  losers: '',
  present: false,
  rowHash: null,
};

/** Node name -> what the node has of the key. */
export type KeyViews = ReadonlyMap<string, KeyView>;

/**
 * - missing: some nodes have no version of the key.
 * - version: the versions differ, or what the nodes have seen.
 * - conflicts: different conflict records are open.
 *
 * The other kinds arise only if rows are written without firing the triggers:
 * - unversioned-row: a row without a version.
 * - missing-row, unexpected-row: the version contradicts the presence of the row.
 * - row: the same version with different rows.
 */
export const differenceKinds = [
  'unversioned-row',
  'missing',
  'version',
  'conflicts',
  'missing-row',
  'unexpected-row',
  'row',
] as const;
export type DifferenceKind = (typeof differenceKinds)[number];

/**
 * Returns null if the nodes agree. Differences that merging can repair are reported first, because the other kinds can
 * be judged only after the merge.
 */
export function differenceOf(views: KeyViews): DifferenceKind | null {
  const all = [...views.values()];
  const first = all[0];
  if (first === undefined) return null;
  if (all.some((view) => view.present && view.version === null)) return 'unversioned-row';
  if (all.some((view) => view.versionHash !== first.versionHash))
    return all.some((view) => view.versionHash === null) ? 'missing' : 'version';
  if (all.some((view) => view.losers !== first.losers)) return 'conflicts';
  if (all.some((view) => view.version?.deleted === false && !view.present)) return 'missing-row';
  if (all.some((view) => view.version?.deleted === true && view.present)) return 'unexpected-row';
  return all.some((view) => view.rowHash !== first.rowHash) ? 'row' : null;
}

/** Whether the nodes have the same open conflicts, and a version for each row. */
export function differsOnlyInVersions(views: KeyViews): boolean {
  const losers = new Set(views.values().map((view) => view.losers));
  return losers.size === 1 && differenceOf(views) !== 'unversioned-row';
}

/**
 * These differences arise only if rows are written without firing the triggers. Merging cannot decide which row is
 * right.
 */
export const bypassedTriggers = (kind: DifferenceKind): boolean =>
  kind === 'missing-row' || kind === 'unexpected-row' || kind === 'row';

const sameView = (a: KeyView, b: KeyView): boolean =>
  a.versionHash === b.versionHash &&
  a.losers === b.losers &&
  a.present === b.present &&
  a.rowHash === b.rowHash &&
  includes(a.seen, b.seen) &&
  includes(b.seen, a.seen);

/**
 * Whether every node has, in `now`, everything that any node had seen in `then`. Dots under the purge horizon are
 * ignored.
 */
export function hasAll(then: KeyViews, now: KeyViews, horizon: Clock): boolean {
  for (const had of then.values()) {
    if (had.purged) continue;
    const wanted = beyond(had.seen, horizon);
    for (const has of now.values()) if (!includes(has.seen, wanted)) return false;
  }
  return true;
}

function beyond(clock: Clock, horizon: Clock): Clock {
  const entries = Object.entries(clock).filter(([node, counter]) => counter > (horizon[node] ?? 0));
  return Object.fromEntries(entries);
}

/**
 * Returns the origins of the writes that a node had seen `then` and that another still lacks `now`. Writes that were
 * made in between do not count, because they may be on their way.
 */
export function lackingOrigins(then: KeyViews, now: KeyViews): number[] {
  const all = [...then.values()].map((view) => view.seen).reduce(join, emptyClock);
  return Object.keys(all)
    .filter((origin) => now.values().some(({ seen }) => (seen[origin] ?? 0) < all[origin]!))
    .map(Number);
}

export type Verdict =
  | { readonly kind: 'equal' }
  | { readonly kind: 'moving' }
  | { readonly kind: 'differs'; readonly difference: DifferenceKind };

/** Judges two reads of a key. Between them, all nodes must have applied everything that was committed before `then`. */
export function verdictOf(then: KeyViews, now: KeyViews, horizon: Clock): Verdict {
  const difference = differenceOf(now);
  if (difference === null) return { kind: 'equal' };
  const unmoved = [...then].every(([node, view]) => sameView(view, now.get(node) ?? absentView));
  return unmoved || !hasAll(then, now, horizon) ? { kind: 'differs', difference } : { kind: 'moving' };
}

export interface BucketDigest {
  readonly shard: number;
  readonly bucket: number;
  readonly keys: number;
  readonly digest: string;
}

/** Returns the buckets in which the replicas of a shard differ, by shard. */
export function differingBuckets(
  digests: ReadonlyMap<string, readonly BucketDigest[]>,
  holds: (node: string, shard: number) => boolean,
): Map<number, number[]> {
  const found = new Map<string, { shard: number; bucket: number; texts: Map<string, string> }>();
  for (const [node, list] of digests) {
    for (const { shard, bucket, keys, digest } of list) {
      if (!holds(node, shard)) continue;
      const name = `${shard} ${bucket}`;
      let entry = found.get(name);
      if (entry === undefined) found.set(name, (entry = { shard, bucket, texts: new Map() }));
      entry.texts.set(node, `${keys} ${digest}`);
    }
  }
  const differing = new Map<number, number[]>();
  for (const { shard, bucket, texts } of found.values()) {
    const replicas = [...digests.keys()].filter((node) => holds(node, shard));
    if (new Set(replicas.map((node) => texts.get(node) ?? '')).size < 2) continue;
    const list = differing.get(shard);
    if (list === undefined) differing.set(shard, [bucket]);
    else list.push(bucket);
  }
  return differing;
}
