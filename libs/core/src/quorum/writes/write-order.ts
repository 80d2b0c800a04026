/** Decides which nodes may take a write, and in what order they are tried. */
import type { RoutedNode } from '../../nodes/index.ts';
import type { CollectionRow } from '../../tables/catalog.pg.ts';
import type { ShardNumber } from '../../model/versioning/version.ts';
import { staleMapTries } from '../replica/expected-topology.ts';
import type { KeyItem } from '../replica/writes.ts';
import type { Router } from '../routing/router.ts';

export interface WriteOrderOptions {
  readonly coordinator: 'primary' | 'nearest';
  /** For some vectors, by id: the name of a node that has the vector while its primary does not. */
  readonly preferred?: ReadonlyMap<string, string>;
  /** How often nodes have refused the shard map of this write. */
  readonly refusals?: number;
}

/** The nodes that may take a write, the coordinator first. */
export function writeOrder(
  { nodes, placement }: Router,
  collection: CollectionRow,
  { id, shard }: KeyItem,
  { coordinator, preferred, refusals = 0 }: WriteOrderOptions,
): RoutedNode[] {
  const order = nodes.inOrder(placement.replicasOf(collection, shard), coordinator);
  const name = preferred?.get(id);
  const first = order.filter((node) => node.name === name && node.takesWrites);
  const others = order.filter((node) => !first.includes(node));
  const sorted = [...first, ...others].toSorted((a, b) => rank(a) - rank(b));
  if (coordinator === 'primary' || first.length > 0 || refusals < staleMapTries / 2) return sorted;
  // New maps have not helped. The nearest replica may lack the shard that the map gives it, as after a restore. So the
  // remaining tries go to each replica in turn.
  const fit = sorted.filter(isFitToWrite);
  const chosen = fit[refusals % fit.length];
  return sorted.toSorted((a, b) => Number(b === chosen) - Number(a === chosen));
}

export const isFitToWrite = (node: RoutedNode): boolean =>
  node.isUp && node.takesWrites && !node.commits.isStalled;

/** Nodes that are up come first, then nodes that cannot write or commit, then nodes that are down. */
const rank = (node: RoutedNode): number => (node.isUp ? Number(!isFitToWrite(node)) : 2);

/**
 * The nodes that may store the plan of a request (../rows/change-call.pg.ts), in the order in which to try them. All
 * gateways choose the same first node.
 */
export function homesOf(
  { nodes, placement }: Router,
  { name, table }: CollectionRow,
  request: { readonly id: string },
): RoutedNode[] {
  const shard = Number.parseInt(request.id.slice(0, 8), 16) % table.shards;
  const names = placement.nodesOf(name, shard as ShardNumber);
  const place = (node: RoutedNode): number => names.indexOf(node.name);
  return nodes.inOrder(names).toSorted((a, b) => rank(a) - rank(b) || place(a) - place(b));
}
