/**
 * The shard map of a collection whose shards are not all on every node. For each shard, it names the replicas in order
 * of preference. Pure.
 *
 * The Raft log decides the entries (rebalancing/moves/change.ts). The cleaner (replication/purging/cleaner.pg.ts)
 * deletes the states of keys (rows and versions) in shards that a node does not hold.
 *
 * Every node has a copy of the whole map (pgquorum.shard_map), and a row with its own role for each shard
 * (pgquorum.shard_role). A node's copy may lag behind the Raft log at any time. The following rules still hold:
 * - The epoch of a changed entry is its index in the Raft log, so the epoch only grows.
 * - Every change is in the change log of its origin, and every replica of the shard reads that log. A node skips a
 *   change only in a transaction that holds a shared lock on the node's role row, while the role is `none`. So once the
 *   role `joining` is committed, the node applies every change. All changes that it skipped lie before the positions
 *   that its edges (its incoming replication streams) had at that commit. An edge that opens after that commit records
 *   what it has missed (replication/resync/prepare-edge.ts).
 * - A key's state is deleted from a node only when every replica in the shard's entry (`replicas` and `next`) has seen
 *   the whole state, and all have the same epoch (cleaner.pg.ts). So everything that was ever committed is on all
 *   replicas of some entry, or still on the node where it was written.
 *
 * What could break these rules, and how it is handled:
 * - A node that was away writes under an old map. This is a write like any other, and it is in the node's change log.
 *   If the node has a newer entry than the gateway, it refuses the gateway's write because of the epoch. The roles of
 *   other nodes do not matter for this. When the node is back, it reconciles its shards with the newer entries.
 * - The map names a node as a replica that never copied the shard, because it was restored from a backup. The node
 *   becomes `joining`, copies the shard, and only then becomes `replica`.
 */
import type { ShardNumber } from '../versioning/version.ts';

export interface ShardEntry {
  readonly collection: string;
  readonly shard: ShardNumber;
  readonly epoch: number;
  /** Names of nodes, the preferred one first. */
  readonly replicas: readonly string[];
  /** The replicas after the current move. Null if the shard does not move. */
  readonly next: readonly string[] | null;
  /**
   * Only in the topology: nodes that have held the shard, and may have writes that the replicas lack. These nodes keep
   * exchanging changes with the replicas until a Raft decision releases them (rebalancing/moves/former-replicas.ts).
   */
  readonly former?: readonly string[];
  /** Set when a move ends: `node` has copied the shard under `epoch`, and the copy was verified. */
  readonly copied?: { readonly node: string; readonly epoch: number };
}

/** Sorted by shard. */
export type ShardMap = readonly ShardEntry[];

export const shardRoles = ['replica', 'joining', 'leaving', 'none'] as const;
export type ShardRole = (typeof shardRoles)[number];

/** A text that identifies a shard, for use as a map key. */
export const shardText = ({
  collection,
  shard,
}: {
  readonly collection: string;
  readonly shard: number;
}): string => `${collection} ${shard}`;

/** All nodes that hold the shard now or will hold it after the move. */
export const assignedTo = ({ replicas, next }: Pick<ShardEntry, 'replicas' | 'next'>): string[] => [
  ...new Set([...replicas, ...(next ?? [])]),
];

/** Like `assignedTo`, but also with the nodes that held the shard earlier and still replicate it (`former`). */
export const everAssigned = (entry: ShardEntry): string[] => [...assignedTo(entry), ...(entry.former ?? [])];

/** Sets the former replicas. Nodes that hold the shard now are left out. */
export function withFormer({ former: _, ...entry }: ShardEntry, names: readonly string[]): ShardEntry {
  const former = [...new Set(names)].filter((name) => !assignedTo(entry).includes(name));
  return former.length === 0 ? entry : { ...entry, former };
}

/** Replaces the replica `from` by `to`. If `from` is null, adds `to`. If `to` is null, removes `from`. */
export function replaced(replicas: readonly string[], from: string | null, to: string | null): string[] {
  if (from === null) return to === null ? [...replicas] : [...replicas, to];
  return replicas.flatMap((name) => (name !== from ? [name] : to === null ? [] : [to]));
}

/** For each shard, the entry with the greatest epoch. */
export function newest(maps: readonly ShardMap[]): ShardMap {
  const found = new Map<number, ShardEntry>();
  for (const entry of maps.flat()) {
    const known = found.get(entry.shard);
    if (known === undefined || entry.epoch > known.epoch) found.set(entry.shard, entry);
  }
  return [...found.values()].toSorted((a, b) => a.shard - b.shard);
}

/**
 * The role of a node for a shard, after the node has received a new entry of the shard map. The node gets the role
 * `replica` only if it has that role already, or if it has copied the shard and has been receiving its changes ever
 * since.
 */
export function shardRoleAfter(
  node: string,
  before: { readonly role: ShardRole; readonly epoch: number },
  { replicas, next, copied }: ShardEntry,
): ShardRole {
  const hasCopied = before.role === 'joining' && copied?.node === node && copied.epoch === before.epoch;
  if (replicas.includes(node)) return before.role === 'replica' || hasCopied ? 'replica' : 'joining';
  if (next?.includes(node) === true) return 'joining';
  return before.role === 'none' ? 'none' : 'leaving';
}
