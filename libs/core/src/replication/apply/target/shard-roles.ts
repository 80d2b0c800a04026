/**
 * Decides which changes a node skips: those of shards that it does not hold. The decision uses the roles that the
 * session read last. The same transaction then verifies these roles and locks them until it ends, so no change is
 * skipped after the node's role has changed. Pure.
 */
import type { DataChange } from '../../../model/changes/change.ts';
import { PgquorumError } from '../../../platform/errors/error.ts';
import type { ShardRole } from '../../../model/shards/entry.ts';
import { ShardRolesChanged } from './outcomes.ts';

/** A session's cache of this node's role in each shard. The cache may be outdated, so every use is verified. */
export class KnownShardRoles {
  readonly #roles = new Map<string, Map<number, ShardRole>>();

  /** Stores the roles that were read for the shards `asked`. A shard without an entry in `roles` does not exist. */
  update(collection: string, asked: readonly number[], roles: ReadonlyMap<number, ShardRole>): void {
    let known = this.#roles.get(collection);
    if (known === undefined) this.#roles.set(collection, (known = new Map()));
    for (const shard of asked) {
      const role = roles.get(shard);
      if (role === undefined) known.delete(shard);
      else known.set(shard, role);
    }
  }

  /** Returns the changes to apply, and the shards of the skipped ones. */
  split(
    collection: string,
    changes: readonly DataChange[],
  ): { readonly applied: readonly DataChange[]; readonly skipped: ReadonlySet<number> } {
    const known = this.#roles.get(collection);
    const skipped = new Set<number>();
    if (known === undefined) return { applied: changes, skipped };
    for (const { shard } of changes) if (known.get(shard) === 'none') skipped.add(shard);
    return skipped.size === 0
      ? { applied: changes, skipped }
      : { applied: changes.filter(({ shard }) => !skipped.has(shard)), skipped };
  }
}

/** Verifies that this node does not hold the shards of skipped changes. */
export function checkSkipped(
  collection: string,
  roles: ReadonlyMap<number, ShardRole>,
  skipped: Iterable<number>,
): void {
  for (const shard of skipped)
    if (roles.get(shard) !== 'none') throw new ShardRolesChanged(`shard ${shard} of ${collection}`);
}

/** Verifies that this node holds the shards of applied changes. */
export function checkHeld(
  collection: string,
  roles: ReadonlyMap<number, ShardRole>,
  applied: Iterable<{ readonly shard: number }>,
): void {
  for (const { shard } of applied) {
    const role = roles.get(shard);
    if (role === undefined)
      throw new PgquorumError(
        'stale_shard_map',
        `collection ${collection} has no shard ${shard} on this node`,
      );
    if (role === 'none') throw new ShardRolesChanged(`shard ${shard} of ${collection}`);
  }
}
