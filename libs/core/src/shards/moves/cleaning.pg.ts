/**
 * Deletes the data of shards that this node does not hold. It runs in the background of shard-upkeep.pg.ts, because a
 * large shard takes long.
 */
import type pg from 'pg';
import type { CollectionRow } from '../../collections/catalog.pg.ts';
import type { Logger } from '../../platform/observability/logger.ts';
import { peerConnection } from '../../collections/shard-map.pg.ts';
import { Sessions } from '../../postgres/sessions.pg.ts';
import { isUnreachable } from '../../postgres/sqlstate.ts';
import type { ClusterNode } from '../../postgres/cluster-node.ts';
import { Background, type Task } from './background.ts';
import { cleanShard, shardsToClean, type CleanResult } from '../../replication/purging/cleaner.pg.ts';
import { shardText, type ShardEntry } from '../../model/shards/entry.ts';

export interface CleaningOptions {
  readonly node: ClusterNode;
  readonly nodes: readonly ClusterNode[];
  readonly logger: Logger;
  readonly onCleaned?: (collection: string, keys: number) => void;
}

/** How often to try again to delete rows that a foreign key of a user keeps. */
const keptAgainMs = 60_000;

export class Cleaning {
  readonly #options: CleaningOptions;
  readonly #peers: Sessions<ClusterNode>;
  readonly #work: Background;
  /** Shards with rows that triggers or foreign keys of users keep here, and when that was found. */
  readonly #keeping = new Map<string, number>();

  constructor(options: CleaningOptions, signal: AbortSignal) {
    const { logger, nodes } = options;
    this.#options = options;
    this.#peers = new Sessions(nodes, peerConnection);
    this.#work = new Background({
      logger,
      signal,
      trouble: 'could not delete the rows of a shard that this node no longer holds',
    });
  }

  async look(client: pg.Client, collections: readonly CollectionRow[]): Promise<void> {
    if (this.#work.isBusy) return;
    const tasks: Task[] = [];
    for (const collection of collections) {
      const wanted = Math.min(collection.definition.replicationFactor ?? 0, this.#options.nodes.length);
      for (const shard of await shardsToClean(client, collection.table)) {
        const entry = collection.map!.find((one) => one.shard === shard);
        if (entry === undefined || this.#isResting(entry)) continue;
        // The shard has too few replicas, and may need the copy that is here. It gets another replica first.
        if (entry.replicas.length < wanted) continue;
        tasks.push({ entry, work: (signal) => this.#clean(collection, entry, signal) });
      }
    }
    if (tasks.length > 0) this.#work.begin(() => Promise.resolve(tasks));
  }

  #isResting(entry: ShardEntry): boolean {
    return performance.now() - (this.#keeping.get(shardText(entry)) ?? -Infinity) < keptAgainMs;
  }

  async #clean({ name, table }: CollectionRow, entry: ShardEntry, signal: AbortSignal): Promise<void> {
    const { node, logger, onCleaned } = this.#options;
    const place = { collection: name, shard: entry.shard };
    const holder = (holding: string): Promise<pg.Client | null> => this.#peers.onIfUp(holding);
    try {
      const client = await holder(node.name);
      if (client === null) return;
      const { keys, kept, empty } = await cleanShard({ client, table, entry, holder, signal });
      if (keys > 0) onCleaned?.(name, keys);
      if (empty) logger.debug(place, 'deleted the rows of a shard that this node no longer holds');
      this.#noteKept(entry, kept);
    } catch (cause) {
      await this.#peers.close();
      if (!isUnreachable(cause)) throw cause;
    }
  }

  #noteKept(entry: ShardEntry, { rows, reason }: CleanResult['kept']): void {
    const { collection, shard } = entry;
    const name = shardText(entry);
    if (rows === 0) return void this.#keeping.delete(name);
    if (!this.#keeping.has(name))
      this.#options.logger.warn(
        { err: reason, collection, shard, rows },
        'a foreign key or a trigger prevents the deletion of rows of a shard that this node no longer holds',
      );
    this.#keeping.set(name, performance.now());
  }

  async end(): Promise<void> {
    await this.#work.end();
    await this.#peers.close();
  }
}
