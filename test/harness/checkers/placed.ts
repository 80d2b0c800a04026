/**
 * Compares all data of a collection with the shard map. Each key must be on exactly the replicas of its shard, with the
 * same row and version, and all nodes must agree on the replicas.
 */
import type pg from 'pg';
import { shardOf } from '#core/model/placement/partitioning.ts';
import { readMap } from '#core/tables/shard-map.pg.ts';
import type { ShardMap } from '#core/model/shards/entry.ts';
import { readOn } from '#testing/query.pg.ts';
import { eventually } from '#testing/wait.ts';

export interface PlacedNode {
  readonly name: string;
  readonly url: string;
}

interface Held {
  readonly map: ShardMap;
  readonly roles: ReadonlyMap<number, string>;
  /** Maps each key to its full state. */
  readonly states: ReadonlyMap<string, string>;
}

async function readHeld(client: pg.Client, collection: string): Promise<Held> {
  const roles = await client.query<{ shard: number; role: string }>(
    'select shard, role from pgquorum.shard_role where collection = $1',
    [collection],
  );
  const { rows } = await client.query<{ id: string; state: string }>(
    `select id, (v.epoch, v.hlc, v.origin, v.counter, v.clock, coalesce(v.seen, v.clock), v.deleted,
      v.shard, to_jsonb(t))::text as state
     from pgquorum.version_${collection} v full join public.${collection} t using (id)`,
  );
  return {
    map: await readMap(client, collection),
    roles: new Map(roles.rows.map(({ shard, role }) => [shard, role])),
    states: new Map(rows.map(({ id, state }) => [id, state])),
  };
}

/** Returns each difference from the shard map or between replicas, and the state of each key. */
function misplaced(
  held: ReadonlyMap<string, Held>,
  definition: { readonly shards: number },
): { readonly wrong: string[]; readonly states: ReadonlyMap<string, string> } {
  const [first] = held.values();
  const wrong: string[] = [];
  for (const [name, { map, roles }] of held) {
    if (JSON.stringify(map) !== JSON.stringify(first!.map)) wrong.push(`${name} has another map`);
    for (const { shard, replicas, next } of map) {
      const role = replicas.includes(name) ? 'replica' : 'none';
      if (next !== null || roles.get(shard) !== role)
        wrong.push(
          `${name} is ${roles.get(shard)} of shard ${shard} (${replicas.join()}, next ${next?.join()})`,
        );
    }
  }
  const states = new Map<string, string>();
  for (const key of new Set([...held.values()].flatMap((holding) => [...holding.states.keys()]))) {
    const { replicas } = first!.map[shardOf(key, definition)]!;
    const found = [...held].flatMap(([name, holding]) => (holding.states.has(key) ? [name] : []));
    if (found.toSorted().join() !== replicas.toSorted().join())
      wrong.push(`${key} of ${replicas.join()} is on ${found.join()}`);
    const different = new Set(replicas.map((name) => held.get(name)!.states.get(key)));
    if (different.size > 1) wrong.push(`${key} differs: ${[...different].join(' / ')}`);
    states.set(key, held.get(replicas[0]!)!.states.get(key) ?? '');
  }
  return { wrong, states };
}

/** Waits until all data is only where it belongs. Returns the state of each key. */
export async function placedExactly(
  servers: readonly PlacedNode[],
  collection: string,
  definition: { readonly shards: number },
): Promise<ReadonlyMap<string, string>> {
  return eventually(
    `each key of ${collection} is on the replicas of its shard alone`,
    async () => {
      const held = new Map<string, Held>();
      for (const server of servers)
        held.set(server.name, await readOn(server, (client) => readHeld(client, collection)));
      const { wrong, states } = misplaced(held, definition);
      if (wrong.length > 0) throw new Error(wrong.slice(0, 8).join('; '));
      return states;
    },
    { everyMs: 250 },
  );
}
