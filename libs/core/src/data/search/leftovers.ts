/**
 * Keeps rows out of search results that belong to shards which the node was not asked for. Such rows belong to a shard
 * that has moved away and is not cleaned up yet, or SQL wrote them on this node.
 *
 * The server could skip them by looking up the shard of each row that it meets, but that is half of its work in a
 * search for 200 rows. The shard follows from the key, and such rows are rarely among the results. So the results are
 * checked here first. The server filters by shard only if such rows were found on the node recently.
 */
import type { CollectionRow } from '../../collections/catalog.pg.ts';
import { shardOf } from '../../model/placement/partitioning.ts';
import type { ShardNumber } from '../../model/versioning/version.ts';

/**
 * After such a row was found, the node is expected to have more for this time. It may keep them while a replica is
 * down.
 */
const keptMs = 10_000;

interface Asked {
  readonly node: { readonly name: string };
  readonly collection: Pick<CollectionRow, 'name' | 'table'>;
  /** Null: all shards that the node has. */
  readonly shards: readonly ShardNumber[] | null;
}

export class Leftovers {
  /** Node and collection -> the time until which rows of other shards are expected there. */
  readonly #met = new Map<string, number>();

  /**
   * Returns the rows that `run` finds for each search, but only those of these shards. The second argument of `run`
   * names the shards by which the server must filter. Null: no filter.
   */
  async around<S, R extends { readonly id: string }>(
    { node, collection, shards }: Asked,
    searches: readonly S[],
    run: (searches: readonly S[], of: readonly ShardNumber[] | null) => Promise<R[][]>,
  ): Promise<R[][]> {
    const place = `${node.name} ${collection.name}`;
    if (shards === null || this.#isMet(place)) return run(searches, shards);
    const found = await run(searches, null);
    const asked = new Set(shards);
    const isLeft = ({ id }: R): boolean => !asked.has(shardOf(id, collection.table));
    const mixed = searches.filter((_, at) => found[at]!.some(isLeft));
    if (mixed.length === 0) return found;
    this.#met.set(place, performance.now() + keptMs);
    const again = await run(mixed, shards);
    return searches.map((search, at) => again[mixed.indexOf(search)] ?? found[at]!);
  }

  #isMet(place: string): boolean {
    const until = this.#met.get(place);
    if (until === undefined) return false;
    if (performance.now() < until) return true;
    this.#met.delete(place);
    return false;
  }
}
