/**
 * Gives an edge a position from which to read, before each of its starts, and says what must be copied because of that.
 *
 * Invariant: all data of the origin in the shards that the target holds arrives by the log, or is recorded as missed.
 * The target ensures this alone, whichever nodes were down and in whichever order they have learned of the edge.
 * Usually an edge opens before its nodes share anything, and then nothing is copied.
 */
import type { EdgeKind } from '../../model/names.ts';

export interface EdgeSource {
  /** `new`: the edge has never had a position. `lost`: its position is gone, and a resync has begun. */
  readonly position: 'new' | 'lost' | 'valid';
  /** `kind` is the kind that was decided. `readKind` is the kind with which the log was read until now. */
  readonly kind: EdgeKind;
  readonly readKind: EdgeKind;
}

/** The shards of a collection of which a node is a replica, or that it copies. */
export interface HeldShards {
  readonly collection: string;
  readonly shards: readonly number[];
}

/** The two nodes of an edge. The caller has the lock of the edge, so nobody reads its log meanwhile. */
export interface EdgeEnds<Position> {
  /** Null if the edge was closed. */
  source(): Promise<EdgeSource | null>;
  /** Everything that is not visible on the origin when this resolves comes after the position. */
  pinPosition(): Promise<Position>;
  /** Stores the position. The resync then copies all that the nodes share. */
  resumeAfterLoss(position: Position): Promise<void>;
  /** Returns what the origin has of these shards. It leaves out the collections that an edge of this kind brings. */
  foundOnOrigin(held: readonly HeldShards[], brought: 'thin' | null): Promise<string[]>;
  /**
   * Stores the position, the kind, and the collections that `findMissed` returns, all at once. The target gets no new
   * collection meanwhile.
   */
  begin(
    start: { readonly position: Position | null; readonly kind: EdgeKind },
    findMissed: (held: readonly HeldShards[]) => Promise<string[]>,
  ): Promise<void>;
}

export async function prepareEdge<Position>(ends: EdgeEnds<Position>): Promise<void> {
  const source = await ends.source();
  if (source === null) return;
  const { kind, readKind } = source;
  if (source.position === 'new')
    return ends.begin({ position: await ends.pinPosition(), kind }, (held) => ends.foundOnOrigin(held, null));
  if (source.position === 'lost') await ends.resumeAfterLoss(await ends.pinPosition());
  if (kind === readKind) return;
  await ends.begin({ position: null, kind }, (held) =>
    kind === 'full' ? ends.foundOnOrigin(held, 'thin') : Promise.resolve([]),
  );
}

/**
 * The ranges of shards that a copy reads, each as its first and last shard. They have all `filled` shards of the source
 * that the target holds, and no other filled ones.
 */
export function rangesToCopy(filled: readonly number[], held: readonly number[]): [number, number][] {
  const ranges: [number, number][] = [];
  const isHeld = new Set(held);
  for (const [at, shard] of filled.entries()) {
    if (!isHeld.has(shard)) continue;
    if (isHeld.has(filled[at - 1] ?? -1)) ranges.at(-1)![1] = shard;
    else ranges.push([shard, shard]);
  }
  return ranges;
}
