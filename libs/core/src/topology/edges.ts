/**
 * Which nodes exchange changes. Two such nodes are peers, and have an edge in each direction. Pure.
 *
 * - A `full` edge carries all changes. It connects the nodes that hold the same shard.
 * - A `thin` edge leaves out the sharded collections. It connects all other pairs of nodes, if some collection is held
 *   by every node, or if schema changes are replicated.
 *
 * Invariant: the topology has every edge that it needs, because each command adds what is missing. It may have more. A
 * proposer opens edges ahead of the command that needs them, so that the new peers miss no change and need no resync.
 * The leader closes edges that are no longer needed, after their changes are applied (nodes/edges/edges.ts).
 */
import { counts } from '../model/consistency.ts';
import type { EdgeKind } from '../model/names.ts';
import { sameJson } from '../model/same-json.ts';
import { everAssigned } from '../model/shards/entry.ts';
import { schemaChangesOf } from './schema-changes.ts';
import {
  presentNodes,
  type DecidedEdge,
  type NodeEdges,
  type NodeTopology,
  type Topology,
} from './topology.ts';

export interface PairEdge {
  readonly nodes: readonly [string, string];
  readonly kind: EdgeKind;
}

export type EdgeCommand =
  | { readonly kind: 'open-edges'; readonly edges: readonly PairEdge[] }
  /** Closes each edge, or makes it thin, unless it is needed again by then. */
  | { readonly kind: 'close-edges'; readonly edges: readonly PairEdge[] };

/**
 * An edge that was opened before it is needed is not closed for this long. Proposers wait up to 30 s for it to open.
 */
const reservedMs = 45_000;
/**
 * A cluster with up to this many nodes has all edges even without collections, so that its first collection need not
 * wait for replication slots. With replication factor 3, such a cluster is one replica set anyway.
 */
const smallCluster = 5;

const pairText = (a: string, b: string): string => (a < b ? `${a} ${b}` : `${b} ${a}`);

export const edgeBetween = (
  { edges }: Pick<Topology, 'edges'>,
  a: string,
  b: string,
): DecidedEdge | undefined => {
  const peers = edges.get(a)?.peers ?? {};
  return Object.hasOwn(peers, b) ? peers[b] : undefined;
};

export const peersOf = ({ edges }: Pick<Topology, 'edges'>, name: string): string[] =>
  Object.keys(edges.get(name)?.peers ?? {}).toSorted();

/** Whether an edge of `kind` carries all changes that an edge of the kind `other` carries. */
export const covers = (kind: EdgeKind | undefined, other: EdgeKind | undefined): boolean =>
  kind === 'full' || kind === other || other === undefined;

/** The edges that the topology needs, keyed by `pairText`. */
function neededEdges(topology: Topology): Map<string, PairEdge> {
  const names = presentNodes(topology).flatMap(({ name, role }) => (role === 'witness' ? [] : name));
  const collections = [...topology.collections.values()].flatMap(({ live }) => live ?? []);
  const sharded = collections.filter(({ map }) => map.length > 0);
  const needed = new Map<string, PairEdge>();
  const join = (group: readonly string[], kind: EdgeKind): void => {
    const present = names.filter((name) => group.includes(name));
    for (const [at, a] of present.entries())
      for (const b of present.slice(at + 1)) needed.set(pairText(a, b), { nodes: [a, b], kind });
  };
  const joinsAll =
    sharded.length < collections.length ||
    schemaChangesOf(topology) !== null ||
    (collections.length === 0 && names.length <= smallCluster);
  if (joinsAll) join(names, sharded.length > 0 ? 'thin' : 'full');
  const groups = sharded.flatMap(({ map }) => map.map(everAssigned));
  for (const group of new Map(groups.map((replicas) => [replicas.join(), replicas])).values())
    join(group, 'full');
  return needed;
}

/** The nodes that count for a commit to a collection that every node holds. */
export const countedNodes = (topology: Topology) =>
  presentNodes(topology).filter(
    ({ role, joining }) =>
      role !== 'witness' && counts({ isLearner: role === 'learner', isJoining: joining === 'copying' }),
  );

/**
 * The replicas of all shards that may have been written on this node, and the future replicas of the shards that are
 * moving. Nodes that are still joining are left out, as a gateway leaves them out of a write.
 */
export function replicaSetsOf(topology: Topology, name: string): string[][] {
  const collections = [...topology.collections.values()].flatMap(({ live }) => live ?? []);
  const sets = collections.flatMap(({ map }) =>
    map
      .filter((entry) => everAssigned(entry).includes(name))
      .flatMap(({ replicas, next }) => (next === null ? [replicas] : [replicas, next])),
  );
  if (collections.some(({ map }) => map.length === 0) || schemaChangesOf(topology) !== null)
    sets.push(countedNodes(topology).map((node) => node.name));
  return [...new Map(sets.map((set) => [set.toSorted().join(), set.toSorted()])).values()];
}

function storedEdges({ edges }: Topology): Map<string, PairEdge & DecidedEdge> {
  const stored = new Map<string, PairEdge & DecidedEdge>();
  for (const [a, { peers }] of edges)
    for (const [b, edge] of Object.entries(peers))
      if (a < b) stored.set(pairText(a, b), { ...edge, nodes: [a, b] });
  return stored;
}

/** Adds the edges that are needed, and removes those of removed nodes. `command` may open or close others. */
export function withEdges(
  topology: Topology,
  index: number,
  decision?: { readonly command: EdgeCommand; readonly at: string },
): Topology {
  const needed = neededEdges(topology);
  const edges = storedEdges(topology);
  const raise = (text: string, { nodes, kind }: PairEdge, reservedUntilMs?: number): void => {
    const before = edges.get(text);
    const since = before?.since ?? index;
    const reserved = reservedUntilMs === undefined ? {} : { reservedUntilMs };
    edges.set(text, { nodes, since, kind: covers(before?.kind, kind) ? before!.kind : kind, ...reserved });
  };
  for (const edge of decision?.command.edges ?? []) {
    const text = pairText(...edge.nodes);
    const atMs = Date.parse(decision!.at);
    const before = edges.get(text);
    if (decision!.command.kind === 'open-edges') raise(text, edge, atMs + reservedMs);
    else if (before === undefined || (before.reservedUntilMs ?? 0) > atMs) continue;
    else if (needed.has(text)) edges.set(text, { ...needed.get(text)!, since: before.since });
    else edges.delete(text);
  }
  for (const [text, edge] of needed) if (covers(edge.kind, edges.get(text)?.kind)) raise(text, edge);

  const peers = new Map(presentNodes(topology).map(({ name }) => [name, new Map<string, DecidedEdge>()]));
  for (const { nodes, ...edge } of edges.values())
    if (nodes.every((name) => peers.has(name)))
      for (const [a, b] of [nodes, nodes.toReversed()]) peers.get(a)!.set(b!, edge);
  const parts = [...peers].flatMap(([name, own]): [string, NodeEdges][] => {
    const before = topology.edges.get(name);
    const after = Object.fromEntries(own);
    if (!sameJson(before?.peers ?? {}, after)) return [[name, { index, peers: after }]];
    return before === undefined ? [] : [[name, before]];
  });
  return { ...topology, edges: new Map(parts) };
}

/** The edges that `next` needs, and that may not be open in `topology`: they are missing, or were opened just now. */
export function edgesToOpen(topology: Topology, next: Topology): PairEdge[] {
  return [...neededEdges(next).values()].filter(({ nodes, kind }) => {
    const before = edgeBetween(topology, ...nodes);
    return (
      !covers(before?.kind, kind) || (before?.reservedUntilMs !== undefined && covers(kind, before.kind))
    );
  });
}

/** The edges that are not needed, or that are full where a thin edge is enough. */
export function surplusEdges(topology: Topology, nowMs: number): PairEdge[] {
  const needed = neededEdges(topology);
  return [...storedEdges(topology)].flatMap(([text, { nodes, kind, reservedUntilMs = 0 }]) =>
    covers(needed.get(text)?.kind, kind) || reservedUntilMs > nowMs ? [] : [{ nodes, kind }],
  );
}

const pairsShown = 6;

export function describeEdgeCommand({ kind, edges }: EdgeCommand): string {
  const pairs = edges.slice(0, pairsShown).map(({ nodes }) => nodes.join(' and '));
  const more = edges.length > pairsShown ? `, and ${edges.length - pairsShown} more pairs` : '';
  return `${kind === 'open-edges' ? 'open' : 'close or thin'} the edges between ${pairs.join(', ')}${more}`;
}

/** This many other nodes must remember a node, so that it can learn after a restart whether it was restored. */
const guardiansMin = 2;

/**
 * The nodes that store the identity nonces of the node `name`. These are its peers. If it has fewer than `guardiansMin`
 * peers, the next nodes in the order of joining are added.
 */
export function guardiansOf(topology: NodeTopology, name: string): string[] {
  const names = presentNodes(topology).flatMap((node) => (node.role === 'witness' ? [] : node.name));
  const at = names.indexOf(name);
  const guardians = new Set(peersOf(topology, name));
  for (const next of [...names.slice(at + 1), ...names.slice(0, Math.max(0, at))])
    if (guardians.size < guardiansMin) guardians.add(next);
  return [...guardians];
}
