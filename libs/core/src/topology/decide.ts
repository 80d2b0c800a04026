/**
 * Applies one proposal to the topology. Every node does this for every entry of the Raft log, and must get the same
 * result. Pure.
 *
 * A proposal may be in the log several times, because its proposer asks another node when one is slow. Only the first
 * one counts. A command that is not allowed changes nothing but the history, where its proposer finds the reason.
 */
import { isPgquorumError, PgquorumError } from '../platform/errors/error.ts';
import { join } from '../model/clocks/clock.ts';
import { describeEdgeCommand, withEdges, type EdgeCommand } from './edges.ts';
import {
  changedNodes,
  describeNodeCommand,
  placedNodes,
  type NodeCommand,
  type PlaceCommand,
} from './node-commands.ts';
import { type AliasCommand, changedAliases, describeAliasCommand } from './aliases.ts';
import { type FollowCommand, followed } from './followed-schema.ts';
import { changedLiveness } from './liveness.ts';
import {
  changedCollection,
  changedFormer,
  changedShard,
  describeCollectionCommand,
  withoutFormer,
  type CollectionCommand,
  type FormerCommand,
  type ShardCommand,
} from './collection-commands.ts';
import { withSets } from './replica-sets.ts';
import {
  collectionNamed,
  fullNodeNamed,
  nodeNamed,
  withEntry,
  type DecidedCollection,
  type DecidedHorizons,
  type Decision,
  type Liveness,
  type Topology,
  type TopologyNode,
} from './topology.ts';

export type Command =
  | NodeCommand
  | CollectionCommand
  /** Applies all of its commands, or none. */
  | { readonly kind: 'change-collections'; readonly commands: readonly CollectionCommand[] }
  | ShardCommand
  | FormerCommand
  | PlaceCommand
  | EdgeCommand
  | AliasCommand
  | FollowCommand
  /** The purge horizons that every replica of a shard has stored. Nodes that join later take them from the topology. */
  | {
      readonly kind: 'raise-horizons';
      readonly name: string;
      readonly epoch: number;
      readonly horizons: DecidedHorizons;
    }
  /** If `was` is set, the command is refused unless the node is still in that state. */
  | {
      readonly kind: 'note-liveness';
      readonly name: string;
      readonly state: Liveness['state'];
      readonly was?: Liveness['state'];
    }
  /** Changes only the history. The Raft member that receives the proposal then asks the leader to hand over. */
  | { readonly kind: 'transfer-leadership'; readonly name: string }
  /**
   * Only records the resume in the history. `TopologyStore.resume` has already marked the waiting Raft members in their
   * own databases.
   */
  | { readonly kind: 'resume'; readonly names: readonly string[] }
  | SetCommand
  /** Applies all of its commands, or none. */
  | { readonly kind: 'set-all'; readonly commands: readonly SetCommand[] };

/** It is refused unless the setting still has this revision. */
export interface SetCommand {
  readonly kind: 'set';
  readonly name: string;
  readonly revision: number;
  readonly value: unknown;
}

export interface TopologyProposal {
  readonly id: string;
  readonly by: string;
  readonly at: string;
  readonly command: Command;
  /** If set, the proposal is ignored unless the writer lease still has this epoch (machine-state.ts). */
  readonly writerEpoch?: number;
}

/**
 * The number of decisions in the history. Repeated proposals are detected by their id in the history, so it must reach
 * back further than any repeat. Repeats come within seconds, and far fewer proposals than this are decided in that
 * time.
 */
export const historyMax = 1000;

export function decide(topology: Topology, proposal: TopologyProposal, index: number): Topology {
  const { id, by, at, command } = proposal;
  if (topology.history.has(id)) return topology;
  let next = topology;
  let refusal: Decision['refusal'] = null;
  try {
    const after = applied(topology, proposal, index);
    const isMoved = (['nodes', 'collections', 'settings'] as const).some(
      (part) => after[part] !== topology[part],
    );
    next = isMoved ? withEdges(withSets(after), index) : after;
  } catch (cause) {
    if (!isPgquorumError(cause) || cause.code === 'invariant_broken') throw cause;
    refusal = { code: cause.code, detail: cause.detail };
  }
  const history = withEntry(topology.history, id, { index, at, by, what: describe(command), refusal });
  if (history.size > historyMax)
    history.delete([...history].reduce((a, b) => (a[1].index < b[1].index ? a : b))[0]);
  return { ...next, index, history };
}

/** The topology as it would be after the command. It stays the same if the command is refused. */
export const tryOut = (topology: Topology, command: Command): Topology =>
  decide(topology, { id: '', by: '', at: new Date(0).toISOString(), command }, topology.index + 1);

function applied(topology: Topology, { command, by, at }: TopologyProposal, index: number): Topology {
  switch (command.kind) {
    case 'create-collection':
    case 'change-collection':
    case 'drop-collection':
      return withChange(topology, command);
    case 'change-collections':
      return command.commands.reduce(withChange, topology);
    case 'change-shard':
      return withCollection(topology, changedShard(topology, command, index));
    case 'release-shards':
    case 'hold-shards':
      return changedFormer(topology, command).reduce(withCollection, topology);
    case 'open-edges':
    case 'close-edges':
      return withEdges(topology, index, { command, at });
    case 'place-nodes':
      return withNodes(topology, placedNodes(topology, command), index);
    case 'follow-schema':
      return followed(topology, command, { by, put: withCollection });
    case 'change-aliases':
      return { ...topology, aliases: changedAliases(topology, command.changes, at) };
    case 'raise-horizons': {
      const { name, epoch } = command;
      if (collectionNamed(topology, name).epoch !== epoch)
        throw new PgquorumError('collection_not_found', `collection ${name} was dropped`);
      const raised = higherHorizons(topology.horizons.get(name) ?? {}, command.horizons);
      return { ...topology, horizons: withEntry(topology.horizons, name, raised) };
    }
    case 'note-liveness':
      return withLiveness(topology, command, at);
    case 'transfer-leadership': {
      const node = nodeNamed(topology, command.name);
      if (node === undefined) throw new PgquorumError('node_not_found', `node ${command.name}`);
      if (node.role === 'learner')
        throw new PgquorumError('invalid_request', `node ${node.name} is a learner, so it cannot lead`);
      return topology;
    }
    case 'resume':
      return topology;
    case 'set':
      return withSetting(topology, command, by);
    case 'set-all':
      return command.commands.reduce((before, one) => withSetting(before, one, by), topology);
    default:
      return withNodes(topology, changedNodes(topology, command), index);
  }
}

function withSetting(topology: Topology, { name, value, ...command }: SetCommand, by: string): Topology {
  const revision = topology.settings.get(name)?.revision ?? 0;
  if (revision !== command.revision)
    throw new PgquorumError('version_mismatch', `the setting ${name} already has revision ${revision}`);
  return { ...topology, settings: withEntry(topology.settings, name, { value, revision: revision + 1, by }) };
}

function withLiveness(
  topology: Topology,
  command: Extract<Command, { kind: 'note-liveness' }>,
  at: string,
): Topology {
  const { name, state } = command;
  const node = nodeNamed(topology, name);
  if (node === undefined) throw new PgquorumError('node_not_found', `node ${name}`);
  const key = String(node.member);
  const before = topology.liveness.get(key);
  const was = before?.state ?? 'up';
  if (was === state) return topology;
  if (was !== (command.was ?? was)) throw new PgquorumError('version_mismatch', `node ${name} is ${was}`);
  return { ...topology, liveness: withEntry(topology.liveness, key, changedLiveness(before, state, at)) };
}

function withNodes(topology: Topology, changed: readonly TopologyNode[], index: number): Topology {
  const nodes = new Map(topology.nodes);
  for (const node of changed) nodes.set(String(node.member), { ...node, index });
  const next: Topology = { ...topology, nodes };
  return changed
    .filter(({ name }) => fullNodeNamed(next, name) === undefined)
    .flatMap(({ name }) => withoutFormer(next, name))
    .reduce(withCollection, next);
}

const withChange = (topology: Topology, command: CollectionCommand): Topology =>
  withCollection(topology, changedCollection(topology, command));

function withCollection(topology: Topology, collection: DecidedCollection): Topology {
  const { name, epoch } = collection;
  const horizons = new Map(topology.horizons);
  if (epoch !== collectionNamed(topology, name).epoch) horizons.delete(name);
  return { ...topology, horizons, collections: withEntry(topology.collections, name, collection) };
}

function higherHorizons(before: DecidedHorizons, proposed: DecidedHorizons): DecidedHorizons {
  const raised = Object.entries(proposed).map(([shard, horizon]) => {
    const old = before[shard] ?? horizon;
    const hlc = BigInt(old.hlc) > BigInt(horizon.hlc) ? old.hlc : horizon.hlc;
    const epoch = BigInt(old.epoch ?? 0) > BigInt(horizon.epoch ?? 0) ? old.epoch : horizon.epoch;
    return [
      shard,
      { clock: join(old.clock, horizon.clock), hlc, ...(epoch !== undefined && { epoch }) },
    ] as const;
  });
  return { ...before, ...Object.fromEntries(raised) };
}

function describe(command: Command): string {
  switch (command.kind) {
    case 'create-collection':
    case 'change-collection':
    case 'drop-collection':
    case 'change-shard':
    case 'release-shards':
    case 'hold-shards':
      return describeCollectionCommand(command);
    case 'open-edges':
    case 'close-edges':
      return describeEdgeCommand(command);
    case 'place-nodes':
      return `give ${command.to === null ? '' : 'no '}shards to ${command.names.join(', ')}`;
    case 'follow-schema':
      return `follow the schema changes up to number ${command.changes.at(-1)?.number}`;
    case 'change-collections':
      return command.commands.map(describeCollectionCommand).join('; ');
    case 'change-aliases':
      return describeAliasCommand(command);
    case 'raise-horizons':
      return `raise the purge horizons of ${Object.keys(command.horizons).length} shards of ${command.name}`;
    case 'note-liveness':
      return `node ${command.name} is ${command.state}`;
    case 'transfer-leadership':
      return `hand the leadership to node ${command.name}`;
    case 'resume':
      return `let ${command.names.join(', ')} resume without the missing voters`;
    case 'set':
      return `set ${command.name} to ${JSON.stringify(command.value)}`;
    case 'set-all':
      return command.commands.map(describe).join('; ');
    default:
      return describeNodeCommand(command);
  }
}
