/**
 * The primary node of a collection depends on the collection's name. These functions find a name for a test that needs
 * a certain primary.
 */
import { ShardPlacement } from '#core/topology/shard-placement.ts';
import type { NodeNumber } from '#core/model/clocks/dot.ts';
import type { ShardNumber } from '#core/model/versioning/version.ts';

/** Returns the primary of a collection that is on all nodes (n1, n2 and so on), with the default placement. */
export function primaryOfName(name: string, count = 3): string {
  const nodes = Array.from({ length: count }, (_, at) => ({
    name: `n${at + 1}`,
    number: (at + 1) as NodeNumber,
    address: { zone: 'default', weight: 1 },
  }));
  const placement = new ShardPlacement(nodes, { placement: 'ketama' });
  return placement.replicasOf({ name, definition: {} }, 0 as ShardNumber)[0]!;
}

/** Returns a collection name that begins with `prefix` and has this primary. */
export function nameWithPrimary(prefix: string, primary: string, count = 3): string {
  for (let turn = 0; ; turn++) if (primaryOfName(prefix + turn, count) === primary) return prefix + turn;
}
