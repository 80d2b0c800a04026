/**
 * Makes sure that each shard has as many replicas as its collection asks for, and that the nodes which the map names as
 * replicas really are replicas.
 *
 * The map may name a node that has never copied the shard, because a change of the map was interrupted, or because the
 * node was restored to an earlier state. Such a node gives up its place at once. Otherwise others would trust the map
 * and ask it for data that it does not have. The other replicas serve the shard in the meantime.
 *
 * If a shard has too few replicas, for this or any other reason, it gets a new one: the first node in its order of
 * preference that is not a replica yet. That node copies the shard in the background, however long it takes.
 *
 * Jobs also move shards, and a copy costs more while a member is down (copy-shard.pg.ts). So nothing is started while
 * such a job runs or a member is down. If a node stays down after a shard has begun to move to it, the move is undone,
 * because writes to a moving shard also go to its new replicas.
 */
import type pg from 'pg';
import type { Paces } from '../../platform/bandwidth/pace.ts';
import type { CollectionRow } from '../../collections/catalog.pg.ts';
import type { Logger } from '../../platform/observability/logger.ts';
import { withConnection } from '../../postgres/connect.pg.ts';
import type { ClusterNode } from '../../postgres/cluster-node.ts';
import { ShardPlacement, type PlacementSettings } from '../../cluster/topology/shard-placement.ts';
import { Background, type Task } from './background.ts';
import { changeEntry, newestEntry } from './change.pg.ts';
import { replaced, shardText, type ShardEntry } from '../../model/shards/entry.ts';
import { copyLeftovers } from './copy-shard.pg.ts';
import { shardConnection } from '../../collections/shard-map.pg.ts';
import { switchShard } from './move.pg.ts';
import { lookAtMembers, type MemberLook } from './spread.pg.ts';

export interface ReplicaKeeperOptions {
  readonly cluster: string;
  readonly node: ClusterNode;
  /** All members. */
  readonly nodes: readonly ClusterNode[];
  readonly placement: PlacementSettings;
  readonly keysPerSecond: number;
  readonly paces: Paces;
  readonly logger: Logger;
}

/** How often to ask the other members while a shard has too few replicas. */
const lookEveryMs = 5000;
const awayForLongMs = 120_000;

interface Own {
  /** Shards that this node holds or will hold according to the map, but has not copied yet. */
  readonly joining: ReadonlySet<string>;
  readonly members: ReadonlySet<string>;
}

export class ReplicaKeeper {
  readonly #options: ReplicaKeeperOptions;
  readonly #resigning: Background;
  readonly #adding: Background;
  #lookedAt = -Infinity;
  /** When members became unreachable. */
  readonly #away = new Map<string, number>();

  constructor(options: ReplicaKeeperOptions, signal: AbortSignal) {
    const { logger } = options;
    this.#options = options;
    this.#resigning = new Background({
      logger,
      signal,
      trouble: 'could not remove this node from the replicas of a shard',
    });
    this.#adding = new Background({ logger, signal, trouble: 'could not add a replica to a shard' });
  }

  /** Starts the work in the background. */
  async look(client: pg.Client, collections: readonly CollectionRow[]): Promise<void> {
    const me = this.#options.node.name;
    const own = await readOwn(client);
    const named = collections
      .flatMap(({ map = [] }) => map)
      .filter((entry) => entry.replicas.includes(me) && own.joining.has(shardText(entry)));
    const isSole = ({ replicas }: ShardEntry): boolean =>
      !replicas.some((name) => name !== me && own.members.has(name));
    this.#resigning.begin(() =>
      Promise.resolve(named.filter((one) => !isSole(one)).map((entry) => this.#resign(entry))),
    );
    this.#adding.begin(async () => [
      ...named.filter(isSole).map((entry) => this.#addSole(entry)),
      ...(await this.#findFurther(collections, own)),
    ]);
  }

  async #findFurther(collections: readonly CollectionRow[], { members }: Own): Promise<Task[]> {
    const { node, nodes, placement } = this.#options;
    const isMember = (name: string): boolean => members.has(name);
    const short = collections.flatMap(({ definition, map = [] }) => {
      const wanted = Math.min(definition.replicationFactor ?? 0, members.size);
      return map.filter(({ replicas }) => replicas.filter(isMember).length < wanted);
    });
    if (short.length === 0 || performance.now() - this.#lookedAt < lookEveryMs) return [];
    const { settled, moving } = await lookAtMembers(nodes);
    this.#lookedAt = performance.now();
    const isAway = this.#noteAway(settled);
    if (moving) return [];
    const usable = settled.filter(({ isUp }) => isUp).map((one) => one.node);
    const allUp = usable.length === settled.length;
    const placed = new ShardPlacement(usable, placement);
    return short.flatMap((entry): Task[] => {
      const { collection, shard, replicas, next } = entry;
      // Replace a replica that is not a member any more.
      const gone = replicas.find((name) => !isMember(name)) ?? null;
      const added = next?.find((name) => !replicas.includes(name));
      const isNext = placed.nodesOf(collection, shard).find((name) => !replicas.includes(name)) === node.name;
      const isBegun = added === node.name && next?.join() === replaced(replicas, gone, added).join();
      if (isBegun || (next === null && isNext)) return allUp ? [this.#add(entry, gone)] : [];
      return isNext && added !== undefined && isAway(added) ? [this.#takeBack(entry)] : [];
    });
  }

  /** Returns a function that tells whether a node has been unreachable for long. */
  #noteAway(settled: readonly MemberLook[]): (name: string) => boolean {
    const now = performance.now();
    for (const { node, isUp } of settled)
      if (isUp) this.#away.delete(node.name);
      else if (!this.#away.has(node.name)) this.#away.set(node.name, now);
    return (name) => now - (this.#away.get(name) ?? now) > awayForLongMs;
  }

  #change(entry: ShardEntry, replicas: readonly string[]): Promise<ShardEntry> {
    return changeEntry({ nodes: this.#options.nodes, from: entry, to: { replicas, next: null } });
  }

  #tell({ collection, shard }: ShardEntry, what: string): void {
    this.#options.logger.info({ collection, shard }, what);
  }

  #resign(entry: ShardEntry): Task {
    const work = async (): Promise<void> => {
      this.#tell(
        entry,
        'the shard map lists this node as a replica, but it does not have the rows: removing it from the list',
      );
      await this.#change(
        entry,
        entry.replicas.filter((name) => name !== this.#options.node.name),
      );
    };
    return { entry, work };
  }

  #takeBack(entry: ShardEntry): Task {
    const work = async (): Promise<void> => {
      this.#tell(
        entry,
        'the node that was to become a further replica is still away: cancelled its addition',
      );
      await this.#change(entry, entry.replicas);
    };
    return { entry, work };
  }

  #add(entry: ShardEntry, from: string | null): Task {
    const { collection, shard } = entry;
    const { node, nodes } = this.#options;
    const work = async (signal: AbortSignal): Promise<void> => {
      // Other tasks may have run before this one, so the entry may be out of date.
      if ((await newestEntry(nodes, entry)).epoch !== entry.epoch) return;
      this.#tell(entry, 'the shard has too few replicas: this node becomes one');
      const move = { collection, shard, from, to: node.name };
      const onPhase = (): Promise<void> => Promise.resolve();
      await switchShard({ ...this.#options, signal, move, copied: null, onPhase });
    };
    return { entry, work };
  }

  /** No other node is a replica of the shard. What other nodes still have of it is all that is left. */
  #addSole(entry: ShardEntry): Task {
    const { collection, shard, epoch, replicas } = entry;
    const { node } = this.#options;
    const work = async (signal: AbortSignal): Promise<void> => {
      await copyLeftovers({ ...this.#options, signal, place: entry, epoch, target: node, sources: [] });
      await withConnection(node.address, shardConnection, (client) =>
        client.query(
          `update pgquorum.shard_role r set role = 'replica' from pgquorum.shard_map m
           where r.collection = $1 and r.shard = $2 and r.role = 'joining' and m.collection = r.collection
           and m.shard = r.shard and m.replicas = $3`,
          [collection, shard, replicas],
        ),
      );
    };
    return { entry, work };
  }

  async end(): Promise<void> {
    await Promise.all([this.#resigning.end(), this.#adding.end()]);
  }
}

async function readOwn(client: pg.Client): Promise<Own> {
  const { rows } = await client.query<{ joining: ShardEntry[]; members: string[] }>(
    `select coalesce((select jsonb_agg(jsonb_build_object('collection', r.collection, 'shard', r.shard))
      from pgquorum.shard_role r where r.role = 'joining'), '[]') as joining,
       array(select m.name from pgquorum.member m where not m.retired) as members`,
  );
  return { joining: new Set(rows[0]!.joining.map(shardText)), members: new Set(rows[0]!.members) };
}
