/**
 * Runs before each start of an edge. Gives the edge a position from which to read, and records what must be copied
 * because it was written before that position, or because a thin edge (one without the sharded collections) has left it
 * out.
 *
 * Invariant: all data of the origin in the shards that the target holds arrives by the log, or is recorded as missed.
 * The target ensures this by itself, no matter which nodes were down or in which order they learned of the edge.
 * Usually an edge opens before its two nodes have data in a common shard, and then nothing is copied.
 */
import type { EdgeKind } from '../../model/names.ts';

export interface EdgeSource {
  /** `new`: the edge has never had a position. `lost`: its position is gone, and a resync has begun. */
  readonly position: 'new' | 'lost' | 'valid';
  /** `kind` is the kind of the edge in the topology. `readKind` is the kind with which the log was read until now. */
  readonly kind: EdgeKind;
  readonly readKind: EdgeKind;
}

/** The shards of a collection that a node holds as a replica, or is copying in order to become a replica. */
export interface HeldShards {
  readonly collection: string;
  readonly shards: readonly number[];
}

/** The two nodes of an edge. The caller has the lock of the edge, so nobody reads its log meanwhile. */
export interface EdgeEnds<Position> {
  /** Null if the edge was closed. */
  source(): Promise<EdgeSource | null>;
  /**
   * Returns a position in the origin's log. Every write that is not visible on the origin when this resolves comes
   * after that position.
   */
  pinPosition(): Promise<Position>;
  /** Stores the position. The resync then copies all shards that both nodes hold. */
  resumeAfterLoss(position: Position): Promise<void>;
  /**
   * Returns the collections of which the origin has data in these shards. With `brought`, it leaves out the collections
   * that a thin edge has delivered already.
   */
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
 * The ranges of shards that a copy reads, each as its first and last shard. `filled` are the shards in which the source
 * has data. The ranges include each of these shards that the target holds, and none that it does not hold.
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
