/**
 * The copies and zones that a write asks for beside its level: its "demand" (model/consistency.ts).
 *
 * Invariant: no write is acknowledged below its demand. `onTimeout: degrade` lowers only the level. The defaults of a
 * collection are applied here, so they hold for every caller of quorum-replicator.ts. Pure.
 */
import { zonesIn, type RoutedNodes } from '../../nodes/index.ts';
import type { CollectionRow } from '../../tables/catalog.pg.ts';
import type { CollectionDefinition } from '../../tables/definition.ts';
import {
  hasDemand,
  shortfallOf,
  shortfallOfAll,
  type Demand,
  type ReplicaLists,
} from '../../model/consistency.ts';
import { PgquorumError } from '../../platform/errors/error.ts';
import { everyNode } from '../replica/expected-topology.ts';

export interface DemandContext {
  readonly collection: CollectionRow;
  /** The request sets these numbers. If it leaves one out, the collection's number applies. */
  readonly demand?: Demand | undefined;
}

/** For the replication of something other than the caller's write. */
export const noDemand: Demand = { copies: 1, zones: 1 };

export const demandOf = ({ collection: { definition }, demand }: DemandContext): Demand => ({
  copies: demand?.copies ?? definition.copies,
  zones: demand?.zones ?? definition.zones,
});

/** `shortfallOf` for one demand. */
export type DemandCheck = (sets: ReplicaLists, having: ReadonlySet<string>) => string | null;

/** Undefined if the write has no demand. */
export function demandCheckOf(context: DemandContext, nodes: RoutedNodes): DemandCheck | undefined {
  const demand = demandOf(context);
  if (!hasDemand(demand)) return undefined;
  const zoneOf = zonesIn(nodes);
  return (sets, having) => shortfallOf(demand, sets, having, zoneOf);
}

export const demandImpossible = (collection: string, shortfall: string): PgquorumError =>
  new PgquorumError(
    'demand_impossible',
    `all replicas of a shard of collection ${collection} give only ${shortfall} that are asked for`,
  );

/** Throws if no write could meet the demand of a definition. The replicas of a shard are spread over the zones. */
export function checkDefinedDemand(name: string, definition: CollectionDefinition, nodes: RoutedNodes): void {
  const { copies = 1, zones = 1, replicationFactor = Infinity } = definition;
  const shortfall =
    Math.max(copies, zones) > replicationFactor
      ? `${replicationFactor} of the ${copies > replicationFactor ? `${copies} copies` : `${zones} zones`}`
      : shortfallOfAll(definition, everyNode(nodes), zonesIn(nodes));
  if (shortfall !== null) throw demandImpossible(name, shortfall);
}
