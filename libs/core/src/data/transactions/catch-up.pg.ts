/**
 * Beyond ONE, a transaction must see each write that was acknowledged at QUORUM before. Its node may lack such a write,
 * because other writes go to the primary of the shard. So the versions are compared first. Rows are copied only if they
 * differ, which is rare.
 */
import type { Node } from '../../cluster/nodes/node.pg.ts';
import { includes } from '../../model/clocks/clock.ts';
import { everyReplica, isMet } from '../../model/consistency.ts';
import type { ShardNumber } from '../../model/versioning/version.ts';
import { replicaSets } from '../../replica/expected-topology.ts';
import type { Digests } from '../../replica/port.ts';
import { readDigests } from '../../replica/postgres/read-rows.pg.ts';
import type { KeyItem } from '../../replica/writes.ts';
import type { ReplicaRouter } from '../routing/replica-router.pg.ts';
import { enough } from '../routing/router.ts';
import { RowScanner } from '../rows/scanner.pg.ts';
import type { Filter } from '../search/filter.ts';
import type { LevelContext } from '../writes/acknowledgement.ts';
import { catchUpAll } from '../writes/catch-up.ts';

const findPageRows = 1000;

export class CatchUp {
  readonly #router: ReplicaRouter;

  constructor(router: ReplicaRouter) {
    this.#router = router;
  }

  /** Whether other nodes may have writes of the shard that the node of the transaction must get. */
  isNeeded({ collection, level }: LevelContext, shard: ShardNumber): boolean {
    if (level === 'one' || collection.writers !== undefined) return false;
    return everyReplica(replicaSets(collection, shard, this.#router.nodes)).length > 1;
  }

  /** The transaction must not hold any of the keys: they are written on another connection. */
  async bring(context: LevelContext, node: Node, all: readonly KeyItem[]): Promise<void> {
    const items = all.filter(({ shard }) => this.isNeeded(context, shard));
    if (items.length === 0) return;
    const behind = await this.behind(context, node, items);
    if (behind.length > 0) await catchUpAll(this.#router, context, node, behind);
  }

  /** The ids of rows that pass the filter on any of a majority of replicas. Stops when there are more than `max`. */
  async find(
    context: LevelContext,
    { filter, shards, max }: { filter: Filter | null; shards: readonly ShardNumber[]; max: number },
  ): Promise<string[]> {
    const { collection, deadline } = context;
    const replicated = shards.filter((shard) => this.isNeeded(context, shard));
    if (replicated.length === 0) return [];
    const columns = { embedding: null, metadata: false, crdt: false };
    const scan = { collection, deadline, filter, columns, shards: replicated, limit: findPageRows };
    const ids: string[] = [];
    let after: string | null = null;
    do {
      const page = await new RowScanner(this.#router).page({ ...scan, level: 'quorum', after });
      ids.push(...page.rows.map(({ id }) => id));
      after = page.next;
    } while (after !== null && ids.length <= max);
    return ids;
  }

  /** The keys of which the node lacks a write, and those about which too few replicas have answered. */
  async behind(
    { collection, deadline }: LevelContext,
    node: Node,
    items: readonly KeyItem[],
  ): Promise<KeyItem[]> {
    const { nodes } = this.#router;
    const shards = [...new Set(items.map(({ shard }) => shard))];
    const sets = new Map(shards.map((shard) => [shard, replicaSets(collection, shard, nodes)]));
    const answers = new Map<string, Digests>();
    const isKnown = (shard: ShardNumber): boolean =>
      answers.has(node.name) && isMet('quorum', sets.get(shard)!, new Set(answers.keys()));
    const asked = nodes.all.map(async (replica) => {
      const ids = items.flatMap(({ id, shard }) =>
        everyReplica(sets.get(shard)!).includes(replica.name) ? id : [],
      );
      if (ids.length === 0 || !replica.isUp) return;
      const use = { collection: collection.name, access: 'read versions' } as const;
      answers.set(
        replica.name,
        await replica.read(use, deadline, (client) => readDigests(client, collection, ids)),
      );
    });
    await enough(asked, () => shards.every(isKnown));
    const seenBy = (digests: Digests | undefined, id: string) => digests?.get(id)?.seen ?? {};
    const own = answers.get(node.name);
    return items.filter(
      ({ id, shard }) =>
        !isKnown(shard) ||
        [...answers.values()].some((other) => !includes(seenBy(own, id), seenBy(other, id))),
    );
  }
}
