/**
 * Chooses the nodes that hold a shard: the first nodes in its order of preference, spread over zones. Pure.
 *
 * The most preferred node is always chosen, and comes first. Each further replica is the most preferred node in a zone
 * that has the fewest replicas so far. So the loss of a zone costs as few replicas as possible. If there are more
 * replicas than zones, they are still spread evenly.
 */
import type { PlacementKind } from '../../platform/config/choices.ts';
import { JumpHash } from './jump-hash.ts';
import type { Placement, PlacementNode } from './placement.ts';
import { Rendezvous } from './rendezvous.ts';
import { HashRing } from './ring.ts';

export function replicasOf(
  preference: readonly string[],
  { count, zoneOf }: { readonly count: number; readonly zoneOf: (node: string) => string },
): string[] {
  const left = [...preference];
  const chosen: string[] = [];
  const inZone = new Map<string, number>();
  while (chosen.length < count && left.length > 0) {
    const fewest = Math.min(...left.map((node) => inZone.get(zoneOf(node)) ?? 0));
    const at = left.findIndex((node) => (inZone.get(zoneOf(node)) ?? 0) === fewest);
    const [node] = left.splice(at, 1) as [string];
    chosen.push(node);
    inZone.set(zoneOf(node), fewest + 1);
  }
  return chosen;
}

/* Creates the placement of the configured kind. */

export interface PlacementOptions {
  readonly kind: PlacementKind;
}

/** `nodes` must be in the order in which they joined, because jump hashing depends on that order. */
export function makePlacement(nodes: readonly PlacementNode[], { kind }: PlacementOptions): Placement {
  switch (kind) {
    case 'ketama':
      return new HashRing(nodes);
    case 'jump':
      return new JumpHash(nodes);
    case 'rendezvous':
      return new Rendezvous(nodes);
    default:
      return kind satisfies never;
  }
}
