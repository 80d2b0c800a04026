/**
 * Which node should write a shard of a leased collection, and whether a node takes the shard's lease, queues for it, or
 * hands it over. Pure.
 *
 * The replicas of a shard have an order: the desired writer, if an operator has named one, then the order of placement.
 * Any replica takes a shard that has no writer. A replica that ranks before the writer queues for the lease, and the
 * writer hands it over. So after an outage, the lease returns to the first replica in this order.
 *
 * Transaction leases (tables/writers.ts) follow the same rules. For them, the replica on the oldest node ranks
 * first.
 *
 * Collections that every node holds have no leases of their own. They follow the writer (cluster-writer.pg.ts).
 */
import {
  groupText,
  neededGroupsSetting,
  sharedTransactions,
  transactionGroup,
  writerSetting,
} from '../../tables/writers.ts';
import { writerSettingOf } from './terms.ts';
import type { ShardNumber } from '../../model/versioning/version.ts';
import {
  fullNodes,
  type DecidedCollection,
  type Lease,
  type LiveCollection,
  type ShardPlacement,
  type Topology,
} from '../../topology/index.ts';

export type LeasedCollection = DecidedCollection & { readonly live: LiveCollection };

export const isLeased = (collection: DecidedCollection): collection is LeasedCollection =>
  collection.live?.definition.writes === 'leased';

/** A group of leases, one for each shard. Nodes bid for the leases of a group, and hand them over, in batches. */
export interface LeaseGroup {
  /** Only the holder of such a lease may run these. */
  readonly kind: 'writes' | 'transactions';
  /** The leases are named after `name` and `epoch`. For the kind `writes`, `name` is the name of the collection. */
  readonly name: string;
  readonly epoch: number;
  readonly shards: number;
  /** Null for the transactions of all collections without a replication factor. */
  readonly collection: LeasedCollection | null;
  /** The names of the collections that the leases protect. */
  readonly collections: readonly string[];
}

/** All lease groups that the collections can have, whether they are needed yet or not. */
export function possibleGroups({ collections }: Topology): LeaseGroup[] {
  const shared: string[] = [];
  const groups = [...collections.values()].flatMap(({ live, ...decided }): LeaseGroup[] => {
    if (live === null) return [];
    const { name, epoch } = decided;
    const { definition } = live;
    const own = { shards: definition.shards, collection: { ...decided, live }, collections: [name] };
    if (definition.writes === 'leased') return [{ kind: 'writes', name, epoch, ...own }];
    const group = transactionGroup({ name, epoch, definition });
    if (group !== sharedTransactions) return [{ kind: 'transactions', ...group, ...own }];
    shared.push(name);
    return [];
  });
  return [
    ...groups,
    { kind: 'transactions', ...sharedTransactions, shards: 1, collection: null, collections: shared },
  ];
}

/** The groups whose leases the nodes should hold. */
export function leaseGroups(topology: Topology): LeaseGroup[] {
  const needed = (topology.settings.get(neededGroupsSetting)?.value ?? []) as readonly string[];
  const hasWriter = topology.settings.has(writerSetting);
  return possibleGroups(topology).filter(
    (group) =>
      group.kind === 'writes' || needed.includes(groupText(group)) || (hasWriter && followsWriter(group)),
  );
}

export const followsWriter = ({ collection }: Pick<LeaseGroup, 'collection'>): boolean =>
  collection?.live.definition.replicationFactor === undefined;

export const followerGroups = (topology: Topology): LeaseGroup[] =>
  possibleGroups(topology).filter(followsWriter);

export const shardsOf = ({ shards }: LeaseGroup): number[] => [...Array(shards).keys()];

/** Changes with each change of the group's collection. */
export const revisionText = (group: LeaseGroup): string =>
  `${groupText(group)} ${group.collection?.revision ?? 0}`;

export const isHandedOver = ({ epoch, generation }: Lease): boolean => generation!.epoch !== epoch;

/** The writers that an operator has chosen for a collection. Stored as a setting in the topology. */
export interface DesiredWriters {
  /**
   * The epoch of the collection. Choices with another epoch were made for a dropped collection of the same name, and
   * are ignored.
   */
  readonly epoch: number;
  /** The writer of the shards that `shards` does not name. Null if none is desired. */
  readonly all: string | null;
  readonly shards: Readonly<Record<number, string | null>>;
}

export const desiredWritersName = (collection: string): string => `writers of ${collection}`;

export function desiredWritersOf({ settings }: Topology, { name, epoch }: DecidedCollection): DesiredWriters {
  const desired = settings.get(desiredWritersName(name))?.value as DesiredWriters | undefined;
  return desired?.epoch === epoch ? desired : { epoch, all: null, shards: {} };
}

export const desiredWriterOf = ({ all, shards }: DesiredWriters, shard: number): string | null =>
  shards[shard] === undefined ? all : shards[shard];

/** The replicas of a shard. Each write that was acknowledged at QUORUM is on a majority of them. */
export const replicasOf = (
  topology: Topology,
  { live }: LeasedCollection,
  shard: number,
): readonly string[] =>
  live.map[shard]?.replicas ??
  fullNodes(topology).flatMap(({ name, joining, change }) =>
    joining !== null || change === 'lost' ? [] : name,
  );

const fitNodes = (topology: Topology): string[] =>
  fullNodes(topology).flatMap(({ name, joining, change }) =>
    joining === null && change === null ? name : [],
  );

/** The nodes that may be the writer, the best one first. A free lease is for the requested node, or the last writer. */
export function writerCandidates(topology: Topology, lease: Lease | undefined): string[] {
  const { order, move, last } = writerSettingOf(topology);
  const fit = fitNodes(topology);
  const first = lease === undefined ? [move, last].flatMap((named) => named?.node ?? []) : [];
  return [...new Set([...first, ...order, ...fit])].filter((name) => fit.includes(name));
}

/** Returns a function that gives the nodes that may hold a lease of the group, the best one first. */
export function holderOrder(
  topology: Topology,
  { kind, collection }: LeaseGroup,
  placement: Pick<ShardPlacement, 'replicasOf'>,
): (shard: number) => readonly string[] {
  if (kind === 'writes') return writerOrder(topology, collection!, placement);
  const fit = fitNodes(topology);
  if (collection === null) return () => fit;
  return (shard) => fit.filter((name) => replicasOf(topology, collection, shard).includes(name));
}

/** Returns a function that gives the nodes that may write a shard, the best one first. */
export function writerOrder(
  topology: Topology,
  collection: LeasedCollection,
  placement: Pick<ShardPlacement, 'replicasOf'>,
): (shard: number) => readonly string[] {
  const desired = desiredWritersOf(topology, collection);
  const fit = fitNodes(topology);
  const placed = { name: collection.name, ...collection.live };
  return (shard) => {
    const desiredNode = desiredWriterOf(desired, shard);
    return placement
      .replicasOf(placed, shard as ShardNumber)
      .filter((name) => fit.includes(name))
      .toSorted((a, b) => Number(b === desiredNode) - Number(a === desiredNode));
  };
}

const rankOf = (order: readonly string[], node: string): number =>
  order.includes(node) ? order.indexOf(node) : Infinity;

/**
 * Before a node takes a free lease, it waits this long for each node that ranks before it. So the best node usually
 * gets the lease first, and no hand-over is needed.
 */
const headStartMs = (shards: number): number => Math.max(300, shards);

/**
 * The head start of the best node when a transaction lease is needed for the first time. It is long because the nodes
 * start their loops at different times. The transaction that asks for the lease may have written on the best node, and
 * would be aborted if another node got the lease.
 */
const firstHeadStartMs = 5000;

export interface LeaseSituation {
  readonly order: readonly string[];
  /** The lease as it is stored on this node. */
  readonly lease: Lease | undefined;
  /** How long the shard has had no writer. */
  readonly freeMs: number;
  /** Whether the leader counts this node as up, which means that the node has caught up. */
  readonly isUp: boolean;
  /** True for a transaction lease that this node has never seen held, while the first node in `order` is up. */
  readonly isNew?: boolean;
  /** The number of shards of the collection. Many shards take longer to acquire. */
  readonly shards?: number;
}

/** Says whether a node that does not hold the lease should take it, or queue for it. */
export function wantOf(
  node: string,
  { order, lease, freeMs, isUp, isNew = false, shards = 1 }: LeaseSituation,
): 'take' | 'wait' | null {
  const rank = rankOf(order, node);
  if (rank === Infinity) return null;
  const leftMs = rank * headStartMs(shards) + (isNew && rank > 0 ? firstHeadStartMs : 0);
  if (lease === undefined) return freeMs >= leftMs ? 'take' : null;
  // An earlier process for this node may still have the lease.
  return lease.holder === node || (isUp && rank < rankOf(order, lease.holder)) ? 'wait' : null;
}

/** Returns the node to which the holder `node` should hand the lease: the best waiting node that ranks before it. */
export const successorOf = (node: string, order: readonly string[], { waiting }: Lease): string | undefined =>
  order.find(
    (name) => rankOf(order, name) < rankOf(order, node) && waiting.some(({ holder }) => holder === name),
  );
