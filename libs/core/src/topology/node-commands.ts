/**
 * The commands that change the nodes of the cluster. Each command may be repeated safely. Pure.
 *
 * Invariant: the nodes that count for the majority of a write change by one node at a time, and a lost node is removed
 * first (model/consistency.ts). A majority of the old set and a majority of the new one then always overlap.
 */
import { PgquorumError, unreachable } from '../platform/errors/error.ts';
import { assignedTo } from '../model/shards/entry.ts';
import {
  fullNodes,
  isLost,
  lastNodeChange,
  livenessOf,
  nextNumber,
  nodeNamed,
  presentNodes,
  shardMaps,
  type NodeTopology,
  type Topology,
  type TopologyNode,
  type WithoutShards,
} from './topology.ts';
import { lastSchemaNode, schemaChangesOf } from './schema-changes.ts';

export type NodeCommand =
  /** The command is refused if `cancel-join` was decided for its `attempt`. */
  | ({ readonly kind: 'add-node'; readonly attempt?: string | undefined } & Pick<
      TopologyNode,
      'name' | 'zone' | 'weight' | 'url' | 'role' | 'withoutShards'
    >)
  /** Changes only the history. If this attempt has already added the node, the node stays. */
  | { readonly kind: 'cancel-join'; readonly name: string; readonly attempt: string }
  /** Sets whether the node votes for leases. Refused unless `after` is the log index of the last change of a node. */
  | { readonly kind: 'note-vote'; readonly name: string; readonly votes: boolean; readonly after: number }
  /** The node has finished joining. */
  | { readonly kind: 'activate-node'; readonly name: string }
  | { readonly kind: 'describe-node'; readonly name: string; readonly zone: string }
  /** A learner becomes a full node. Refused unless the full nodes are still those with which it was `compared`. */
  | { readonly kind: 'promote-node'; readonly name: string; readonly compared: readonly string[] }
  /** Ends a removal, like `remove-node`. But the node stays, as a learner. */
  | { readonly kind: 'demote-node'; readonly name: string; readonly job: string }
  /** Reserves a node number for a node that cannot use its spare one. Unused lower numbers are never given out. */
  | { readonly kind: 'draw-number'; readonly name: string; readonly number: number }
  /** The node writes under this node number now, and gets a new spare number if it needs one. */
  | {
      readonly kind: 'renumber-node';
      readonly name: string;
      readonly number: number;
      readonly former: readonly number[];
    }
  | { readonly kind: 'begin-removal'; readonly name: string; readonly lost: boolean; readonly job: string }
  | { readonly kind: 'cancel-removal'; readonly name: string; readonly job: string }
  | { readonly kind: 'remove-node'; readonly name: string; readonly job: string }
  /** Deletes the address of a removed node, once no process needs to connect to it. */
  | { readonly kind: 'forget-address'; readonly name: string };

/**
 * Takes nodes out of the replica sets, or puts them in, all at once. A node changes only if its `withoutShards` matches
 * `from`.
 */
export interface PlaceCommand {
  readonly kind: 'place-nodes';
  readonly names: readonly string[];
  readonly from: WithoutShards | 'any' | null;
  readonly to: WithoutShards | null;
}

export const placedNodes = (topology: Topology, { names, from, to }: PlaceCommand): TopologyNode[] =>
  presentNodes(topology).flatMap(({ withoutShards = null, ...node }) =>
    names.includes(node.name) && withoutShards !== to && (from === 'any' || withoutShards === from)
      ? { ...node, ...(to && { withoutShards: to }) }
      : [],
  );

/** The id of the proposal `cancel-join`. `add-node` looks it up in the history to detect a cancelled attempt. */
export const cancelledJoinId = (attempt: string): string => `cancelled ${attempt}`;

/** Returns the nodes that change. */
export function changedNodes(topology: Topology, command: NodeCommand): TopologyNode[] {
  const { name } = command;
  const named = [...topology.nodes.values()].filter((node) => node.name === name);
  if (command.kind === 'add-node') return [added(topology, command)];
  if (command.kind === 'cancel-join') return [];
  if (command.kind === 'forget-address')
    return named.filter(({ removed }) => removed).map((node) => ({ ...node, url: null }));
  if (command.kind === 'remove-node' && named.some(({ removed, job }) => removed && job === command.job))
    return [];
  const node = nodeNamed(topology, name);
  if (node === undefined)
    throw new PgquorumError(named.length > 0 ? 'node_removed' : 'node_not_found', `node ${name}`);
  switch (command.kind) {
    case 'activate-node':
      return [{ ...node, joining: null }];
    case 'note-vote':
      if (command.after !== lastNodeChange(topology))
        throw new PgquorumError('version_mismatch', 'the nodes have changed meanwhile');
      return [{ ...node, votes: command.votes }];
    case 'describe-node':
      return [{ ...node, zone: command.zone }];
    case 'promote-node':
      return node.role === 'voter' ? [] : [promoted(topology, node, command)];
    case 'demote-node':
      return node.role === 'learner' && node.change === null ? [] : [demoted(topology, node, command)];
    case 'draw-number':
      if (command.number < nextNumber(topology))
        throw new PgquorumError('not_ready', `number ${command.number} was given to another node: try again`);
      return [{ ...node, highest: command.number }];
    case 'renumber-node':
      return node.former.includes(command.number) ? [] : [renumbered(topology, node, command)];
    case 'begin-removal':
      if (node.change === null && node.job === command.job)
        throw new PgquorumError('job_cancelled', `job ${command.job}`);
      checkRemovable(topology, node, command.lost);
      return [{ ...node, change: command.lost ? 'lost' : 'leaving', job: command.job }];
    case 'cancel-removal':
      // Keep the id of the job. If the job's process was only frozen, its `begin-removal` is then refused when it wakes
      // up.
      return node.change === null || node.job === command.job
        ? [{ ...node, change: null, job: command.job }]
        : [];
    case 'remove-node':
      checkRemovedBy(node, command.job);
      if (node.change !== 'lost') refuseBeforeLost(topology);
      // All other nodes may have been lost since the removal began.
      if (presentNodes(topology).every((other) => other === node || other.role === 'witness'))
        throw new PgquorumError('last_node', `node ${name}`);
      return [{ ...node, removed: true }, ...successorOfLast(topology, node)];
    default:
      return unreachable(command);
  }
}

type Of<K extends NodeCommand['kind']> = Extract<NodeCommand, { kind: K }>;

/** The first topology entry of a node, with its first node number. Used for initial nodes and for later ones. */
export const newNode = (
  { name, zone, weight, url, role, withoutShards }: Omit<Of<'add-node'>, 'kind'>,
  { number, spare }: { readonly number: number; readonly spare: number | null },
): TopologyNode => ({
  member: number,
  name,
  zone,
  weight,
  url,
  role,
  votes: false,
  number,
  spare,
  former: [],
  highest: Math.max(number, spare ?? 0),
  joining: null,
  ...(withoutShards && { withoutShards }),
  change: null,
  job: null,
  removed: false,
  index: 1,
});

function added(topology: Topology, command: Of<'add-node'>): TopologyNode {
  const { name, role } = command;
  if (nodeNamed(topology, name) !== undefined) throw new PgquorumError('node_exists', `node ${name}`);
  refuseLostName(topology, name);
  if (command.attempt !== undefined && topology.history.has(cancelledJoinId(command.attempt)))
    throw new PgquorumError('job_cancelled', `adding ${name} was cancelled`);
  const number = nextNumber(topology);
  if (role === 'witness') return newNode(command, { number, spare: null });
  const copies = [...topology.collections.values()].some(({ live }) => live !== null);
  // Without collections there are no write quorums that must overlap, so any number of nodes may join at once.
  refuseBusy(presentNodes(topology).filter(({ change }) => copies || change !== null));
  return { ...newNode(command, { number, spare: number + 1 }), joining: copies ? 'copying' : 'preparing' };
}

export function refuseLostName(topology: NodeTopology, name: string): void {
  if (isLost(topology, name))
    throw new PgquorumError(
      'node_exists',
      `node ${name} was declared lost, and its database may return under this name: choose another name for the ` +
        'new node',
    );
}

export function refuseBusy(nodes: readonly TopologyNode[]): void {
  for (const { name, role, change, joining } of nodes) {
    if (role === 'witness') continue;
    if (change !== null) throw new PgquorumError('membership_busy', `node ${name} is being removed`);
    if (joining !== null) throw new PgquorumError('membership_busy', `node ${name} is joining`);
  }
}

/**
 * The comparison has given the learner every write that was acknowledged before it. A later write is on a majority of
 * the compared nodes, which overlaps with each majority of these and the learner.
 */
function promoted(topology: Topology, node: TopologyNode, { compared }: Of<'promote-node'>): TopologyNode {
  if (node.role === 'witness') throw isWitness(node);
  refuseBusy(presentNodes(topology));
  if (fullNodes(topology).some(({ name }) => !compared.includes(name)))
    throw new PgquorumError('not_ready', 'another learner was promoted meanwhile');
  return { ...node, role: 'voter' };
}

function demoted(topology: Topology, node: TopologyNode, { job }: Of<'demote-node'>): TopologyNode {
  checkRemovedBy(node, job);
  refuseBeforeLost(topology);
  if (fullNodes(topology).length === 1) throw lastFullNode(node);
  if (lastSchemaNode(schemaChangesOf(topology)) === node.name)
    throw new PgquorumError('not_ready', `node ${node.name} is still the schema node`);
  const { withoutShards, ...rest } = node;
  return {
    ...rest,
    ...(withoutShards === 'asked' && { withoutShards }),
    role: 'learner',
    wasDemoted: true,
    change: null,
  };
}

export const isWitness = ({ name }: TopologyNode): PgquorumError =>
  new PgquorumError('invalid_request', `${name} is a witness: it has no data, and always votes`);

/** A demotion must leave enough full nodes for the replicas, the copies and the zones of each collection. */
export function checkDemotable(topology: Topology, node: TopologyNode): void {
  const left = new Map(fullNodes(topology).map(({ name, zone }) => [name, zone]));
  left.delete(node.name);
  if (left.size === 0) throw lastFullNode(node);
  for (const { name, live } of topology.collections.values()) {
    if (live === null) continue;
    const { replicationFactor = 1, copies = 1, zones = 1 } = live.definition;
    const tooHigh = Object.entries({
      'replication factor': replicationFactor > left.size,
      copies: copies > left.size,
      zones: zones > new Set(left.values()).size,
    }).flatMap(([what, isTooHigh]) => (isTooHigh ? what : []));
    if (tooHigh.length > 0)
      throw new PgquorumError(
        'too_few_nodes',
        `without ${node.name}, the full nodes are too few for the ${tooHigh.join(' and ')} of collection ${name}`,
      );
  }
}

const lastFullNode = ({ name }: TopologyNode): PgquorumError =>
  new PgquorumError('last_node', `node ${name} is the only node that takes writes`);

/** If the last full node is lost, the oldest learner that is up takes its place, so that some node takes writes. */
function successorOfLast(topology: Topology, removed: TopologyNode): TopologyNode[] {
  if (fullNodes(topology).some((node) => node !== removed)) return [];
  const rank = (node: TopologyNode): number =>
    2 * Number(node.joining !== null) + Number(livenessOf(topology, node) !== 'up');
  const [learner] = presentNodes(topology)
    .filter(({ role, change }) => role === 'learner' && change === null)
    .toSorted((a, b) => rank(a) - rank(b));
  return learner === undefined ? [] : [{ ...learner, role: 'voter' }];
}

function renumbered(topology: Topology, node: TopologyNode, command: Of<'renumber-node'>): TopologyNode {
  const { number } = command;
  const former = [...new Set([...node.former, node.number, ...command.former])]
    .filter((formerNumber) => formerNumber !== number)
    .toSorted((a, b) => a - b);
  const isUnused = node.spare !== null && node.spare !== number && !former.includes(node.spare);
  const spare = isUnused ? node.spare : nextNumber(topology);
  return { ...node, number, former, spare, highest: Math.max(node.highest, spare) };
}

/**
 * A lost node may be removed even while another node joins or leaves, because that node may be waiting for the lost
 * one.
 */
function checkRemovable(topology: Topology, node: TopologyNode, lost: boolean): void {
  const others = presentNodes(topology).filter((other) => other !== node);
  if (node.role === 'witness') return;
  if (others.every(({ role, change }) => role === 'witness' || change === 'lost'))
    throw new PgquorumError('last_node', `node ${node.name}`);
  if (lost) return;
  if (!others.some(({ role, change }) => role === 'voter' && change !== 'lost')) throw lastFullNode(node);
  if (node.change === null) refuseBusy(others);
  for (const [collection, map] of shardMaps(topology))
    if (map.some((entry) => assignedTo(entry).includes(node.name)))
      throw new PgquorumError(
        'stale_shard_map',
        `shards of ${collection} were assigned to node ${node.name} during its removal`,
      );
}

/** Throws unless this job removes the node. So a job that was frozen and continues too late changes nothing. */
export function checkRemovedBy(node: TopologyNode, job: string): void {
  if (node.change === null || node.job !== job)
    throw new PgquorumError(
      'membership_busy',
      `another job removes node ${node.name}, or this job was cancelled`,
    );
}

function refuseBeforeLost(topology: Topology): void {
  const lost = presentNodes(topology).find(({ change, role }) => change === 'lost' && role !== 'witness');
  if (lost !== undefined)
    throw new PgquorumError('not_ready', `node ${lost.name} was declared lost and must be removed first`);
}

export function describeNodeCommand(command: NodeCommand): string {
  const { name } = command;
  switch (command.kind) {
    case 'add-node':
      return `add ${command.role === 'voter' ? 'node' : command.role} ${name} in zone ${command.zone}`;
    case 'cancel-join':
      return `stop adding ${name}`;
    case 'note-vote':
      return `node ${name} ${command.votes ? 'votes' : 'does not vote'}`;
    case 'activate-node':
      return `node ${name} has joined`;
    case 'describe-node':
      return `node ${name} is in zone ${command.zone}`;
    case 'promote-node':
      return `make node ${name} a voter`;
    case 'demote-node':
      return `make node ${name} a learner`;
    case 'draw-number':
      return `reserve number ${command.number} for node ${name}`;
    case 'renumber-node':
      return `node ${name} has number ${command.number}`;
    case 'begin-removal':
      return command.lost ? `declare node ${name} lost` : `begin to remove node ${name}`;
    case 'cancel-removal':
      return `cancel the removal of node ${name}`;
    case 'remove-node':
      return `remove node ${name}`;
    case 'forget-address':
      return `forget the address of removed node ${name}`;
  }
}
