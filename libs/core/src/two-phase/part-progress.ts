/**
 * A part is what one node has written in a transaction. This file decides how a prepared part must end, and where a
 * committed part must be redone. Pure.
 *
 * A part reaches the replicas of its shards in one of two ways. If its node has committed it, the change log brings it.
 * Otherwise each replica must redo the part from the write set in the Raft log, because a node does not forward changes
 * that it has applied.
 */
import { assignedTo } from '../model/shards/entry.ts';
import { collectionNamed, fullNodes, livenessOf, nodeNamed, type Topology } from '../topology/index.ts';

/** The knowledge of one node about a transaction. */
export interface Evidence {
  readonly id: string;
  /** The node has committed or redone a part of the transaction. */
  readonly hasMarker: boolean;
  readonly decision: { readonly isCommitted: boolean; readonly index: number; readonly ageMs: number } | null;
}

/**
 * How the prepared parts of a transaction must end. Null if that is not decided.
 *
 * The Raft log may have lost or forgotten a decision, and then decided again. A marker (`hasMarker`) takes precedence
 * over all decisions, because it shows a commit that cannot be undone. Otherwise the newest decision counts: a node
 * that was away may have one that the log has lost.
 */
export function endingOf(all: readonly Evidence[]): 'commit' | 'rollback' | null {
  if (all.some(({ hasMarker }) => hasMarker)) return 'commit';
  const [newest] = all.flatMap(({ decision }) => decision ?? []).toSorted((a, b) => b.index - a.index);
  return newest === undefined ? null : newest.isCommitted ? 'commit' : 'rollback';
}

/** All that one node has written in a transaction, without the rows. */
export interface DecidedPart {
  readonly id: string;
  readonly node: string;
  readonly origin: number;
  readonly isFinished: boolean;
  readonly collections: readonly { readonly collection: string; readonly shards: readonly number[] }[];
}

/** The state of a part on one node. `committed`: the node has committed the prepared transaction itself. */
export type Trace = 'prepared' | 'committed' | 'redone' | 'none';

/**
 * The shards of a part that one node holds, in one collection. `epochs` has the epoch of each shard's entry in the
 * shard map, or is null if the collection has no shard map.
 */
export interface Share {
  readonly collection: string;
  readonly shards: readonly number[];
  readonly epochs: readonly number[] | null;
}

/** Returns the shares of the part, by the name of the node that holds them. A dropped collection has no replicas. */
export function sharesOf(topology: Topology, { collections }: DecidedPart): Map<string, Share[]> {
  const shares = new Map<string, Share[]>();
  for (const { name, change } of fullNodes(topology)) {
    if (change === 'lost') continue;
    const held = collections.flatMap(({ collection, shards }): Share[] => {
      const map = collectionNamed(topology, collection).live?.map;
      if (map === undefined) return [];
      if (map.length === 0) return [{ collection, shards, epochs: null }];
      const entries = map.filter((entry) => shards.includes(entry.shard) && assignedTo(entry).includes(name));
      if (entries.length === 0) return [];
      return [
        {
          collection,
          shards: entries.map((entry) => entry.shard),
          epochs: entries.map((entry) => entry.epoch),
        },
      ];
    });
    if (held.length > 0) shares.set(name, held);
  }
  return shares;
}

export interface PartProgress {
  /**
   * - `committed`: the node that prepared the part has committed it.
   * - `pending`: that node still has to commit it, or cannot be asked.
   * - `lost`: that node will never commit it.
   */
  readonly kind: 'committed' | 'pending' | 'lost';
  /** The nodes that do not have the part, and may never get it from the change log. Some may be down. */
  readonly lacking: readonly string[];
  /** Whether the part must be redone on the `lacking` nodes now. */
  readonly needsRedo: boolean;
}

/** `traceOn` returns undefined for a node that has not answered. The node `gone` counts as removed. */
export function progressOf(
  topology: Topology,
  part: DecidedPart,
  traceOn: (node: string) => Trace | undefined,
  gone?: string,
): PartProgress {
  const node = nodeNamed(topology, part.node);
  const isGone = node === undefined || node.change === 'lost' || node.role !== 'voter' || node.name === gone;
  const own = isGone ? 'none' : traceOn(part.node);
  if (own === 'committed') return { kind: 'committed', lacking: [], needsRedo: false };
  // The part's own node needs a redo even if the shards have moved away. Its marker then shows that nothing is prepared
  // there.
  const lacking = [...new Set([...sharesOf(topology, part).keys(), part.node])].filter(
    (name) => traceOn(name) !== 'redone' && !(isGone && name === part.node),
  );
  if (own === 'none' || own === 'redone') return { kind: 'lost', lacking, needsRedo: true };
  // The replicas got a finished part from the change log. The part's node may be back soon, so the replicas need no
  // marker yet.
  if (own === undefined && part.isFinished) return { kind: 'pending', lacking: [], needsRedo: false };
  return { kind: 'pending', lacking, needsRedo: own === undefined && livenessOf(topology, node!) === 'down' };
}
