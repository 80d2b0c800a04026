/**
 * The commands that create, change and drop collections, and move their shards. Each command names the revision or
 * epoch that it is based on, and is refused if that value has changed. So a proposer knows the result in advance, and
 * can try the change on the nodes before it proposes (ddl/create/change.pg.ts). Pure.
 */
import type { CollectionTable, CollectionDefinition } from '../tables/definition.ts';
import {
  everAssigned,
  assignedTo,
  withFormer,
  type ShardEntry,
  type ShardMap,
} from '../model/shards/entry.ts';
import { PgquorumError, unreachable } from '../platform/errors/error.ts';
import type { ShardNumber } from '../model/versioning/version.ts';
import { checkNoAlias, checkUnaliased } from './aliases.ts';
import { twoNodes } from './lease-names.ts';
import { refuseBusy } from './node-commands.ts';
import {
  collectionNamed,
  fullNodes,
  isLearner,
  nodeNamed,
  presentNodes,
  withoutLearners,
  type DecidedCollection,
  type Topology,
} from './topology.ts';

export type CollectionChange =
  | {
      readonly kind: 'create-collection';
      readonly table: CollectionTable;
      readonly definition: CollectionDefinition;
      /** The replicas of each shard. Empty if every node holds every shard. */
      readonly replicas: readonly (readonly string[])[];
      /**
       * Set if the new collection replaces one of the same name. The new epoch keeps out the changes of the old
       * collection.
       */
      readonly epoch?: number;
      /** Set if the collection comes from a backup: the restore that has loaded its tables. */
      readonly restore?: string;
      /** See `LiveCollection.after`. */
      readonly after?: number;
    }
  | {
      readonly kind: 'change-collection';
      readonly definition: CollectionDefinition;
      /** For a collection that gets its first replication factor: all nodes for each shard, the primary first. */
      readonly replicas?: readonly (readonly string[])[];
    }
  | ({ readonly kind: 'drop-collection'; readonly epoch: number } & Pick<DecidedCollection, 'losers'>);

export type CollectionCommand = CollectionChange & { readonly name: string; readonly revision: number };

export interface ShardCommand extends Pick<
  ShardEntry,
  'collection' | 'shard' | 'replicas' | 'next' | 'copied'
> {
  readonly kind: 'change-shard';
  /** The epoch of the shard's entry in the shard map on which the change is based. */
  readonly epoch: number;
}

/**
 * `release-shards` removes a node from the former replicas of shards, and `hold-shards` adds it again. Shard entries
 * with another epoch stay as they are.
 */
export interface FormerCommand {
  readonly kind: 'release-shards' | 'hold-shards';
  readonly name: string;
  readonly shards: readonly Pick<ShardEntry, 'collection' | 'shard' | 'epoch'>[];
}

export function changedCollection(topology: Topology, command: CollectionCommand): DecidedCollection {
  const { name } = command;
  const { followed: _, ...before } = collectionNamed(topology, name);
  if (before.revision !== command.revision)
    throw new PgquorumError('not_ready', `another request has just changed collection ${name}: try again`);
  const next = { ...before, revision: before.revision + 1 };
  const becomesLeased =
    'definition' in command &&
    command.definition.writes === 'leased' &&
    before.live?.definition.writes !== 'leased';
  if (becomesLeased && withoutLearners(topology, presentNodes(topology)).length === 2) throw twoNodes();
  if (command.kind === 'create-collection') return created(topology, next, command);
  const { live } = before;
  if (live === null) throw new PgquorumError('collection_not_found', `collection ${name}`);
  switch (command.kind) {
    case 'change-collection':
      return {
        ...next,
        live: { ...live, definition: command.definition, map: mapAfter(topology, before, command) },
      };
    case 'drop-collection':
      checkUnaliased(topology, name);
      return { ...next, epoch: command.epoch, losers: command.losers ?? null, live: null };
    default:
      return unreachable(command);
  }
}

const firstMap = ({ name, epoch }: DecidedCollection, replicas: readonly (readonly string[])[]): ShardMap =>
  replicas.map((names, shard) => ({
    collection: name,
    shard: shard as ShardNumber,
    epoch: epoch + 1,
    replicas: names,
    next: null,
  }));

/**
 * The shard map after a change of the definition. A new replication factor moves no shard: a job adds and removes
 * replicas later, one at a time.
 */
function mapAfter(
  topology: Topology,
  collection: DecidedCollection,
  { definition, replicas = [] }: Extract<CollectionChange, { kind: 'change-collection' }>,
): ShardMap {
  const { map } = collection.live!;
  const nodes = fullNodes(topology);
  const names = nodes.map(({ name }) => name);
  if (map.length > 0 || definition.replicationFactor === undefined) return map;
  refuseBusy(nodes);
  const isAll = (nodeNames: readonly string[]): boolean =>
    nodeNames.toSorted().join() === names.toSorted().join();
  if (replicas.length !== definition.shards || !replicas.every(isAll))
    throw new PgquorumError('not_ready', 'the nodes have just changed: try again');
  return firstMap(collection, replicas);
}

function created(
  topology: Topology,
  next: DecidedCollection,
  {
    table,
    definition,
    replicas,
    restore,
    after,
    epoch = next.epoch,
  }: Extract<CollectionChange, { kind: 'create-collection' }>,
): DecidedCollection {
  const { name } = next;
  if (next.live !== null && epoch === next.epoch)
    throw new PgquorumError('collection_exists', `collection ${name}`);
  if (next.live === null) checkNoAlias(topology, name);
  // Refuse while a joining node is still preparing. A write could otherwise be committed before the node's replication
  // slots exist.
  const preparing = presentNodes(topology).find(
    ({ joining, change }) => joining === 'preparing' && change === null,
  );
  if (preparing !== undefined)
    throw new PgquorumError(
      'not_ready',
      `node ${preparing.name} does not receive the changes of the others yet`,
    );
  // Refuse while a node is leaving. Its tables are being closed to writes one by one, and a new table could be missed.
  const leaving = presentNodes(topology).find(
    ({ role, change }) => change === 'leaving' && role !== 'witness',
  );
  if (leaving !== undefined)
    throw new PgquorumError(
      'not_ready',
      `node ${leaving.name} is being removed or demoted: create collections afterwards. If its job was lost with ` +
        'another node, repeat the removal or the demotion',
    );
  refuseUnfit(topology, replicas.flat());
  const map = firstMap({ ...next, epoch }, replicas);
  const live = {
    table,
    definition,
    map,
    ...(restore === undefined ? {} : { restore }),
    ...(after === undefined ? {} : { after }),
  };
  return { ...next, epoch, live };
}

/** The shard's new entry in the shard map gets the log index of the command as its epoch. */
export function changedShard(topology: Topology, command: ShardCommand, index: number): DecidedCollection {
  const { kind: _, ...wanted } = command;
  const collection = collectionNamed(topology, command.collection);
  const before = entryOf(topology, command);
  if (before.epoch !== command.epoch)
    throw new PgquorumError(
      'stale_shard_map',
      `another process changed shard ${command.shard} of ${command.collection} at the same time`,
    );
  const held = assignedTo(before);
  refuseUnfit(
    topology,
    assignedTo(wanted).filter((name) => !held.includes(name)),
  );
  const live = collection.live!;
  const isPresent = (name: string): boolean => nodeNamed(topology, name) !== undefined;
  const entry = withFormer({ ...wanted, epoch: index }, everAssigned(before).filter(isPresent));
  return { ...collection, live: { ...live, map: live.map.with(command.shard, entry) } };
}

/** Returns the collections that change. */
export function changedFormer(
  topology: Topology,
  { kind, name, shards }: FormerCommand,
): DecidedCollection[] {
  if (nodeNamed(topology, name) === undefined) throw new PgquorumError('node_not_found', `node ${name}`);
  return [...Map.groupBy(shards, (shard) => shard.collection)].flatMap(([collection, named]) => {
    const { live, ...decided } = collectionNamed(topology, collection);
    const epochs = new Map(named.map(({ shard, epoch }) => [shard, epoch]));
    const changed = (entry: ShardEntry): ShardEntry => {
      if (epochs.get(entry.shard) !== entry.epoch) return entry;
      const others = entry.former?.filter((other) => other !== name) ?? [];
      return withFormer(entry, kind === 'hold-shards' ? [...others, name] : others);
    };
    return live === null ? [] : { ...decided, live: { ...live, map: live.map.map(changed) } };
  });
}

/** Removes a node from the former replicas of all shards. Returns the collections that change. */
export const withoutFormer = (topology: Topology, name: string): DecidedCollection[] =>
  [...topology.collections.values()].flatMap(({ live, ...decided }) => {
    if (live?.map.some(({ former }) => former?.includes(name)) !== true) return [];
    const map = live.map.map((entry) =>
      withFormer(entry, entry.former?.filter((other) => other !== name) ?? []),
    );
    return { ...decided, live: { ...live, map } };
  });

export function entryOf(
  topology: Topology,
  { collection, shard }: Pick<ShardEntry, 'collection' | 'shard'>,
): ShardEntry {
  const entry = collectionNamed(topology, collection).live?.map[shard];
  if (entry === undefined)
    throw new PgquorumError(
      'collection_not_found',
      `collection ${collection} has no shard map with shard ${shard}`,
    );
  return entry;
}

/**
 * A learner gets no shards. Nor does a node that is being removed, because its removal has already checked that it
 * holds none.
 */
function refuseUnfit(topology: Topology, names: readonly string[]): void {
  const learner = [...new Set(names)].find((name) => isLearner(topology, name));
  if (learner !== undefined)
    throw new PgquorumError('stale_shard_map', `node ${learner} is a learner, and holds no shards`);
  for (const { name, change } of topology.nodes.values())
    if (change !== null && names.includes(name) && nodeNamed(topology, name)?.change !== null)
      throw new PgquorumError('membership_busy', `node ${name} is being removed`);
}

export function describeCollectionCommand(command: CollectionCommand | ShardCommand | FormerCommand): string {
  switch (command.kind) {
    case 'release-shards':
      return `node ${command.name} has given up ${command.shards.length} shards`;
    case 'hold-shards':
      return `node ${command.name} has rows of ${command.shards.length} shards that it had given up`;
    case 'create-collection':
      if (command.restore !== undefined) return `restore collection ${command.name}`;
      return `${command.definition.attached === undefined ? 'create' : 'attach'} collection ${command.name}`;
    case 'change-collection':
      return `change the definition of collection ${command.name}`;
    case 'drop-collection':
      return `drop or detach collection ${command.name}`;
    case 'change-shard': {
      const { shard, collection, replicas, next } = command;
      const moves = next === null ? '' : `, and moves to ${next.join(', ')}`;
      return `shard ${shard} of ${collection} is on ${replicas.join(', ')}${moves}`;
    }
  }
}
