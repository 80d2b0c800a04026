/**
 * One node in memory. A write is a unique number in a shard, so a write that is missing anywhere is noticed. Production
 * code prepares the node's edges and releases the node from shards. Lanes, the copier and the cleaner are models.
 */
import { covers } from '#core/topology/edges.ts';
import { noTopology, type Topology } from '#core/topology/topology.ts';
import type { EdgeKind } from '#core/model/names.ts';
import { assignedTo, shardRoleAfter, shardText, type ShardEntry } from '#core/model/shards/entry.ts';
import type { ShardNumber } from '#core/model/versioning/version.ts';
import type { Barrier } from '#core/replication/drain/drain.ts';
import { prepareEdge, type EdgeEnds, type HeldShards } from '#core/replication/resync/prepare-edge.ts';
import type { ShardPlace, ShardState } from '#core/rebalancing/moves/port.ts';

export interface Write extends ShardPlace {
  readonly id: number;
  /** Whether the collection is sharded. A thin edge does not carry writes of sharded collections. */
  readonly isSharded: boolean;
}

interface Source {
  readonly since: number;
  kind: EdgeKind;
  readKind: EdgeKind;
  state: 'new' | 'lost' | 'valid';
  position: number;
  /** The collections that must be copied from the origin. */
  readonly missed: Set<string>;
}

/** Everything that a backup of the node contains. */
interface Tables {
  readonly roles: Map<string, ShardState & ShardPlace>;
  readonly rows: Map<string, Set<number>>;
  readonly sources: Map<string, Source>;
  readonly log: Write[];
}

export type Backup = Pick<SetNode, 'tables' | 'topology'>;

/** Runs `work` on another node. Throws if that node cannot be reached. */
export type Call = <T>(name: string, work: (node: SetNode) => T) => Promise<T>;

export class SetNode {
  readonly name: string;
  readonly number: number;
  tables: Tables = { roles: new Map(), rows: new Map(), sources: new Map(), log: [] };
  topology = noTopology;
  isUp = true;
  isClosed = false;
  /** The number of messages that this node has sent and received. */
  messages = 0;

  constructor(number: number) {
    this.number = number;
    this.name = `n${number}`;
  }

  rowsOf(place: ShardPlace): Set<number> {
    const { rows } = this.tables;
    if (!rows.has(shardText(place))) rows.set(shardText(place), new Set());
    return rows.get(shardText(place))!;
  }

  stateOf(place: ShardPlace): ShardState | null {
    return this.tables.roles.get(shardText(place)) ?? null;
  }

  /** The shards for which this node accepts writes. Its shard map may be outdated. */
  get writable(): ShardPlace[] {
    return this.isClosed ? [] : [...this.tables.roles.values()].filter(({ role }) => role === 'replica');
  }

  get isComplete(): boolean {
    const { sources } = this.tables;
    return [...sources.values()].every(
      (source) => source.state === 'valid' && source.missed.size === 0 && source.kind === source.readKind,
    );
  }

  get leftovers(): (ShardPlace & ShardState)[] {
    return [...this.tables.roles.values()].filter(
      (state) => state.role === 'leaving' || (state.role === 'none' && this.rowsOf(state).size > 0),
    );
  }

  write({ collection, shard }: ShardPlace, id: number): Write {
    const isSharded = this.topology.collections.get(collection)!.live!.map.length > 0;
    const write = { collection, shard, id, isSharded };
    this.rowsOf(write).add(id);
    this.tables.log.push(write);
    return write;
  }

  /** Stores a newer topology, and updates the node's edges and shard roles. Models `reconcilePlacement`. */
  adopt(topology: Topology): void {
    if (topology.index <= this.topology.index) return;
    const { roles, sources } = this.tables;
    const peers = topology.edges.get(this.name)?.peers ?? {};
    for (const [name, { since }] of sources) if (peers[name]?.since !== since) sources.delete(name);
    for (const [name, { kind, since }] of Object.entries(peers)) {
      const fresh = {
        since,
        kind,
        readKind: kind,
        state: 'new',
        position: 0,
        missed: new Set<string>(),
      } as const;
      sources.set(name, Object.assign(sources.get(name) ?? fresh, { kind }));
    }
    for (const { name: collection, live } of topology.collections.values()) {
      if (live === this.topology.collections.get(collection)?.live) continue;
      for (let at = 0; at < live!.definition.shards; at++) {
        const place = { collection, shard: at as ShardNumber };
        const before = this.stateOf(place);
        const entry = live!.map[at];
        if (before !== null && (entry?.epoch ?? 0) <= before.epoch) continue;
        const first = entry?.replicas.includes(this.name) === false ? 'none' : 'replica';
        const role = entry ? shardRoleAfter(this.name, before ?? { role: first, epoch: 0 }, entry) : first;
        roles.set(shardText(place), { ...place, role, epoch: entry?.epoch ?? 0 });
      }
    }
    this.topology = topology;
  }

  barrier(): Barrier {
    const { name, number, tables, topology } = this;
    const index = topology.edges.get(name)?.index ?? 0;
    return { origin: { name, number }, position: String(tables.log.length), index };
  }

  /** Whether this node has applied the changes of an origin up to the barrier. Models `hasAppliedSql`. */
  hasApplied({ origin, position, index }: Barrier): boolean {
    const source = this.tables.sources.get(origin.name);
    const isPlaced = this.topology.index >= index;
    if (source === undefined) return isPlaced;
    const isEnough = source.readKind === 'full' || (source.kind === 'thin' && isPlaced);
    return source.state === 'valid' && source.position >= Number(position) && isEnough;
  }

  backup(): Backup {
    return { tables: structuredClone(this.tables), topology: this.topology };
  }

  /** Runs one round of the edge from this origin: prepares the edge, reads the log, and copies what was missed. */
  async follow(origin: string, call: Call): Promise<void> {
    const source = this.tables.sources.get(origin);
    if (source === undefined) return;
    const isCurrent = (): boolean => this.tables.sources.get(origin) === source;
    await prepareEdge(this.#ends(origin, source, call));
    const { position } = source;
    const writes = await call(origin, ({ tables }) => tables.log.slice(position));
    if (!isCurrent() || source.state !== 'valid' || source.position !== position) return;
    for (const write of writes) {
      const role = this.stateOf(write)?.role;
      if (role === undefined) break; // the collection is not here yet
      if (role !== 'none' && (!write.isSharded || covers(source.readKind, 'full')))
        this.rowsOf(write).add(write.id);
      source.position += 1;
    }
    for (const collection of Array.from(source.missed)) {
      const places = this.#applied.filter((applied) => applied.collection === collection);
      await call(origin, () => undefined);
      // Copy the rows and clear `missed` in one step, so that no new miss can be recorded in between.
      await call(origin, (from) => {
        if (!isCurrent() || source.state !== 'valid') return;
        const now = this.#applied.filter((applied) => applied.collection === collection);
        for (const place of places) for (const id of from.rowsOf(place)) this.rowsOf(place).add(id);
        if (now.every((applied) => places.some(({ shard }) => shard === applied.shard)))
          source.missed.delete(collection);
      });
    }
  }

  get #applied(): ShardPlace[] {
    return [...this.tables.roles.values()].filter(({ role }) => role === 'replica' || role === 'joining');
  }

  #ends(origin: string, source: Source, call: Call): EdgeEnds<number> {
    const held = (): HeldShards[] =>
      [...Map.groupBy(this.#applied, (applied) => applied.collection)].map(([collection, places]) => ({
        collection,
        shards: places.map(({ shard }) => shard),
      }));
    return {
      source: () => Promise.resolve({ ...source, position: source.state }),
      pinPosition: () => call(origin, ({ tables }) => tables.log.length),
      resumeAfterLoss: (position) => {
        Object.assign(source, { state: 'valid', position });
        for (const collection of this.topology.collections.keys()) source.missed.add(collection);
        return Promise.resolve();
      },
      foundOnOrigin: (shards, brought) =>
        call(origin, (from) =>
          shards.flatMap(({ collection, shards: own }) => {
            const isBrought =
              brought === 'thin' && !from.topology.collections.get(collection)?.live!.map.length;
            const isFilled = own.some(
              (shard) => from.rowsOf({ collection, shard: shard as ShardNumber }).size > 0,
            );
            return isFilled && !isBrought ? collection : [];
          }),
        ),
      begin: async ({ position, kind }, findMissed) => {
        const known = this.topology.collections.size;
        const missed = await findMissed(held());
        // Give up if a collection was created meanwhile. The real code locks the list of collections instead.
        if (this.topology.collections.size !== known) return;
        for (const collection of missed) source.missed.add(collection);
        Object.assign(source, { readKind: kind }, position !== null && { state: 'valid', position });
      },
    };
  }

  /** Models `cleanShard`: deletes the local rows of a shard that all its holders have. */
  async clean(entry: ShardEntry, call: Call): Promise<void> {
    const { tables } = this;
    let covered = [...this.rowsOf(entry)];
    for (const name of covered.length === 0 ? [] : assignedTo(entry))
      covered = await call(name, (holder) => {
        const { role, epoch } = holder.stateOf(entry) ?? {};
        const holds = epoch === entry.epoch && (role === 'replica' || role === 'joining');
        return covered.filter((id) => holds && holder.rowsOf(entry).has(id));
      });
    const own = this.tables.roles.get(shardText(entry))!;
    if (tables !== this.tables || own.epoch !== entry.epoch || !['leaving', 'none'].includes(own.role))
      return;
    for (const id of covered) this.rowsOf(entry).delete(id);
    if (this.rowsOf(entry).size === 0) tables.roles.set(shardText(entry), { ...own, role: 'none' });
  }
}
