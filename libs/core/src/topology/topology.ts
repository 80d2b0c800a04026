/**
 * The topology: everything that the cluster has decided. It is the state machine of the Raft log, and only commands
 * change it (decide.ts). It is the desired state. Each node is reconciled with it separately (reconcile.pg.ts). Pure.
 */
import type { CollectionTable, CollectionDefinition } from '../tables/definition.ts';
import type { EdgeKind } from '../model/names.ts';
import type { ReplicaSet } from '../model/placement/sets.ts';
import type { ShardMap } from '../model/shards/entry.ts';
import type { Clock } from '../model/clocks/clock.ts';
import type { NodeAddress } from '../platform/config/settings.ts';
import type { ErrorCode } from '../platform/errors/codes.ts';
import { openAddress } from './stored-address.ts';

export type WithoutShards = 'asked' | 'joining' | 'leaving';

export interface TopologyNode {
  /**
   * The node's member number in the Raft group. This is the first node number that the node got, and it never changes.
   */
  readonly member: number;
  readonly name: string;
  readonly zone: string;
  readonly weight: number;
  /** It has no password (stored-address.ts). Null when a removed node does not have to be reached any more. */
  readonly url: string | null;
  /**
   * A `voter` is a full node: it takes writes and counts for levels, even if seven others have the votes. A `learner`
   * only serves reads. A `witness` votes and holds no data.
   */
  readonly role: 'voter' | 'learner' | 'witness';
  /** It has taken writes before it became a learner, and so may have drawn numbers from sequences. */
  readonly wasDemoted?: true;
  /**
   * Whether the node counts towards the majority that must store or confirm a lease. The leader keeps this in line with
   * the voters of the Raft group, and changes one node at a time (voters.ts).
   */
  readonly votes: boolean;
  /** The number that identifies the node as the origin of its writes. */
  readonly number: number;
  readonly spare: number | null;
  /** The node numbers under which the node has written before. */
  readonly former: readonly number[];
  /** The highest node number that was ever given to the node. */
  readonly highest: number;
  /** `preparing`: it has joined a cluster without collections, and its replication slots may not exist yet. */
  readonly joining: 'preparing' | 'copying' | null;
  /**
   * Why the node is in no replica set. `asked`: an operator wants that. `joining`: it waits for the other nodes that
   * join together with it. `leaving`: its shards move away before its removal.
   */
  readonly withoutShards?: WithoutShards;
  /** How the node is being removed, or was removed. */
  readonly change: 'leaving' | 'lost' | null;
  /** The last job that was started to remove the node. Earlier jobs can neither continue nor undo the removal. */
  readonly job: string | null;
  readonly removed: boolean;
  /** The log index of the last command that changed this node. */
  readonly index: number;
}

/** The last decision of the leader about a node that was silent. A node without an entry is up. */
export interface Liveness {
  /** `returning`: it answers again, but has not caught up yet. */
  readonly state: 'up' | 'suspect' | 'down' | 'returning';
  /** When the state was decided, by the clock of the leader. */
  readonly since: string;
  /** The number of its recent failures. Each one delays its return further (liveness.ts). */
  readonly failures: number;
}

export interface LiveCollection {
  readonly table: CollectionTable;
  readonly definition: CollectionDefinition;
  /** Empty if every node holds every shard. */
  readonly map: ShardMap;
  /** Set if the collection comes from a backup: the restore that has loaded its tables (ddl/create/loaded.pg.ts). */
  readonly restore?: string;
  /**
   * Set if the schema of its table was dropped and created again: the number of that schema change. A node must run it
   * before it creates the table, or it would drop the new table too.
   */
  readonly after?: number;
}

/**
 * The entry for a collection name. It stays after a drop, because changes of the dropped collection may arrive at any
 * later time.
 */
export interface DecidedCollection {
  readonly name: string;
  /**
   * Distinguishes collections of the same name. It is 0 for the first one, and each drop raises it above the index of
   * the topology on which the drop was based. Every row version stores the epoch, so every change carries it.
   */
  readonly epoch: number;
  /** Counts the commands for this name, except those that move shards. */
  readonly revision: number;
  /** Where each node keeps the losing rows of open conflicts when it detaches the last table of this name. */
  readonly losers?: { readonly schema: string; readonly name: string } | null;
  /**
   * Set if this revision records a replicated schema change (followed-schema.ts), which each node runs in the order of
   * its change log. `number` identifies that schema change. `after` is the last revision that came from another
   * command.
   */
  readonly followed?: { readonly number: number; readonly after: number };
  /** Null after a drop. */
  readonly live: LiveCollection | null;
}

export interface DecidedAlias {
  readonly collection: string;
  /** When the alias got this target, by the clock of the proposer. */
  readonly since: string;
}

/** Shard -> its purge horizon. `hlc` (hybrid logical clock) and `epoch` are strings, because they have 64 bits. */
export type DecidedHorizons = Readonly<
  Record<string, { readonly clock: Clock; readonly hlc: string; readonly epoch?: string }>
>;

export interface DecidedSetting {
  readonly value: unknown;
  readonly revision: number;
  readonly by: string;
}

/**
 * This setting records the last Raft era. A new one begins when a member resumes without the answers of enough
 * other voters (raft/core/recovery.ts).
 */
export const eraSetting = 'era';

export interface Era {
  /** The log index at which the era began. */
  readonly index: number;
  /** Whether all voters have entered this era. The leader decides this. */
  readonly isEverywhere: boolean;
}

export interface DecidedEdge {
  readonly kind: EdgeKind;
  /**
   * The log index of the command that has opened the edge. An edge that was closed and opened again counts as a new
   * edge.
   */
  readonly since: number;
  /**
   * Set if the edge was opened before it is needed. It is not closed before this time, by the clock of its proposer.
   */
  readonly reservedUntilMs?: number;
}

export interface NodeEdges {
  /** The log index of the last command that has changed the edges of this node. */
  readonly index: number;
  /** By the name of the peer. */
  readonly peers: Readonly<Record<string, DecidedEdge>>;
}

/** An entry of the history. */
export interface Decision {
  readonly index: number;
  /** When the command was proposed, by the clock of the proposer. */
  readonly at: string;
  readonly by: string;
  readonly what: string;
  /** Why the command changed nothing. */
  readonly refusal: { readonly code: ErrorCode; readonly detail: string } | null;
}

export interface Topology {
  /** The log index of the last command. */
  readonly index: number;
  /** By member number. Removed nodes stay, because their numbers are never given out again. */
  readonly nodes: ReadonlyMap<string, TopologyNode>;
  /** By member number. */
  readonly liveness: ReadonlyMap<string, Liveness>;
  /** By node name. Each edge is stored under both of its nodes. */
  readonly edges: ReadonlyMap<string, NodeEdges>;
  /** By replication factor. */
  readonly sets: ReadonlyMap<string, readonly ReplicaSet[]>;
  readonly collections: ReadonlyMap<string, DecidedCollection>;
  readonly aliases: ReadonlyMap<string, DecidedAlias>;
  /** By collection. */
  readonly horizons: ReadonlyMap<string, DecidedHorizons>;
  readonly settings: ReadonlyMap<string, DecidedSetting>;
  /** The last decisions, by the id of their proposal. */
  readonly history: ReadonlyMap<string, Decision>;
}

/** The nodes, how they are connected, and the aliases. Probes read this part of the topology when it has changed. */
export type NodeTopology = Pick<Topology, 'index' | 'nodes' | 'liveness' | 'edges' | 'sets' | 'aliases'>;

export const noTopology: Topology = {
  index: 0,
  nodes: new Map(),
  liveness: new Map(),
  edges: new Map(),
  sets: new Map(),
  collections: new Map(),
  aliases: new Map(),
  horizons: new Map(),
  settings: new Map(),
  history: new Map(),
};

/** The list must not be empty. */
export const newestOf = <T extends NodeTopology>(all: readonly T[]): T =>
  all.reduce((a, b) => (b.index > a.index ? b : a));

export const withEntry = <T>(map: ReadonlyMap<string, T>, name: string, value: T): Map<string, T> =>
  new Map(map).set(name, value);

/** The nodes and witnesses that were not removed, oldest first. */
export const presentNodes = ({ nodes }: NodeTopology): TopologyNode[] =>
  [...nodes.values()].filter(({ removed }) => !removed).toSorted((a, b) => a.member - b.member);

export const witnessesOf = (topology: NodeTopology): TopologyNode[] =>
  presentNodes(topology).filter(({ role }) => role === 'witness');

export const nodeNamed = (topology: NodeTopology, name: string): TopologyNode | undefined =>
  presentNodes(topology).find((node) => node.name === name);

/** The nodes that take writes, oldest first. They may still be joining. */
export const fullNodes = (topology: NodeTopology): TopologyNode[] =>
  presentNodes(topology).filter(({ role }) => role === 'voter');

export const fullNodeNamed = (topology: NodeTopology, name: string): TopologyNode | undefined =>
  fullNodes(topology).find((node) => node.name === name);

export const isLearner = (topology: NodeTopology, name: string): boolean =>
  nodeNamed(topology, name)?.role === 'learner';

export const withoutLearners = <N extends { readonly name: string }>(
  topology: NodeTopology,
  nodes: readonly N[],
): N[] => nodes.filter(({ name }) => !isLearner(topology, name));

/** The nodes with data that ever had this name, oldest first. Only the last one may still be present. */
export const nodesEverNamed = ({ nodes }: NodeTopology, name: string): TopologyNode[] =>
  [...nodes.values()]
    .filter((node) => node.name === name && node.role !== 'witness')
    .toSorted((a, b) => a.member - b.member);

/** All node numbers that were given to the node. */
export const numbersOf = ({ number, spare, former, highest }: TopologyNode): number[] => [
  ...new Set([number, spare ?? number, highest, ...former]),
];

/** The node that was given this number, even if it has another one now or was removed. */
export const nodeNumbered = ({ nodes }: NodeTopology, number: number): TopologyNode | undefined =>
  [...nodes.values()].find((node) => numbersOf(node).includes(number));

export const isRemovedNumber = (topology: NodeTopology, number: number): boolean =>
  nodeNumbered(topology, number)?.removed === true;

/** An unknown name does not count as removed, and neither does a name that a new node has taken. */
export const isRemoved = (topology: NodeTopology, name: string): boolean =>
  nodesEverNamed(topology, name).at(-1)?.removed === true;

/**
 * Returns true if the node was removed without handing over its data. Its database may come back under this name, so
 * the name is never given to another node.
 */
export const isLost = (topology: NodeTopology, name: string): boolean =>
  nodesEverNamed(topology, name).some(({ removed, change }) => removed && change === 'lost');

/**
 * Returns the addresses of the nodes with data: the `listed` addresses (except those of removed nodes), plus the
 * addresses that only the topology has. The node `adding` is kept, even if a node with this name was removed before. A
 * witness never becomes a node, even if it is listed.
 */
export function nodeAddresses(
  topology: NodeTopology,
  listed: readonly NodeAddress[],
  adding?: string,
): NodeAddress[] {
  const kept = listed.filter(
    ({ name }) =>
      (name === adding || !isRemoved(topology, name)) && nodeNamed(topology, name)?.role !== 'witness',
  );
  const added = presentNodes(topology).flatMap(({ name, zone, url, weight, role }): NodeAddress[] =>
    url === null || role === 'witness' || listed.some((address) => address.name === name)
      ? []
      : [{ name, zone, url: openAddress(url, listed), weight }],
  );
  return [...kept, ...added];
}

export const livenessOf = ({ liveness }: NodeTopology, { member }: TopologyNode): Liveness['state'] =>
  liveness.get(String(member))?.state ?? 'up';

export const livenessNamed = (topology: NodeTopology, name: string): Liveness | undefined =>
  topology.liveness.get(String(nodeNamed(topology, name)?.member));

/** The names of the nodes that the leader has declared down at or before `sinceMs`. */
export const downNodes = (topology: Topology, sinceMs = Infinity): string[] =>
  presentNodes(topology).flatMap(({ name, member }) => {
    const liveness = topology.liveness.get(String(member));
    return liveness?.state === 'down' && Date.parse(liveness.since) <= sinceMs ? [name] : [];
  });

/** The nodes and witnesses that vote on leases. A majority of them must store or confirm a lease. */
export const leaseVoters = (topology: NodeTopology): TopologyNode[] =>
  presentNodes(topology).filter(({ votes, change }) => votes && change !== 'lost');

/**
 * Whether the voters of leases may change again, given the members that have stored the topology (`having`). These
 * members must be a majority of the voters, so that they overlap every majority from before the last change of the
 * voters. Otherwise such an earlier majority could confirm a lease that the later voters have given to somebody else
 * (leases/links.ts).
 */
export function isKnownWidely(topology: Topology, having: readonly number[]): boolean {
  const voters = leaseVoters(topology);
  return (
    voters.length === 0 || voters.filter(({ member }) => having.includes(member)).length * 2 > voters.length
  );
}

/** The log index of the last command that has changed a node. */
export const lastNodeChange = ({ nodes }: Topology): number =>
  Math.max(0, ...[...nodes.values()].map(({ index }) => index));

/** The next node number: one above the highest that was ever given out. */
export const nextNumber = ({ nodes }: Topology): number =>
  Math.max(0, ...[...nodes.values()].map(({ highest }) => highest)) + 1;

/** For a name that was never used, this returns an empty entry. */
export const collectionNamed = ({ collections }: Topology, name: string): DecidedCollection =>
  collections.get(name) ?? { name, epoch: 0, revision: 0, live: null };

/** The shard maps by collection, for collections that have one. */
export const shardMaps = ({ collections }: Topology): Map<string, ShardMap> =>
  new Map(
    [...collections.values()].flatMap(({ name, live }) =>
      live === null || live.map.length === 0 ? [] : [[name, live.map] as const],
    ),
  );

// The topology as rows of pgquorum.topology_part
// -----------------------------------------------------------------------------

const kinds = [
  'nodes',
  'liveness',
  'edges',
  'sets',
  'collections',
  'aliases',
  'horizons',
  'settings',
  'history',
] as const;

export interface TopologyPart {
  readonly kind: (typeof kinds)[number];
  readonly name: string;
  /** Null if the part was deleted. */
  readonly value: unknown;
}

/**
 * Returns the parts that differ. A command replaces each object that it changes, so comparing by identity is enough.
 */
export const changedParts = (before: Topology, after: Topology): TopologyPart[] =>
  kinds.flatMap((kind) =>
    before[kind] === after[kind]
      ? []
      : [...new Set([...before[kind].keys(), ...after[kind].keys()])]
          .filter((name) => before[kind].get(name) !== after[kind].get(name))
          .map((name) => ({ kind, name, value: after[kind].get(name) ?? null })),
  );

export const allParts = (topology: Topology): TopologyPart[] => changedParts(noTopology, topology);

export function topologyOf(index: number, parts: readonly TopologyPart[]): Topology {
  const of = (kind: TopologyPart['kind']) =>
    new Map(parts.filter((part) => part.kind === kind).map(({ name, value }) => [name, value]));
  return { index, ...Object.fromEntries(kinds.map((kind) => [kind, of(kind)])) } as Topology;
}
