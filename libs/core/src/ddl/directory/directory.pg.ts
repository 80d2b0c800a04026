/**
 * The collections as a gateway knows them. Every request needs them, so they are read from a node and cached for a
 * moment. If a caller gets an error that may come from an outdated cache entry, it calls `forget`. The next request
 * then reads the collection again.
 */
import {
  changeCollection,
  createCollection,
  dropCollection,
  type ChangeOptions,
  type CollectionRequest,
  type CreateOptions,
  type DefinitionCheck,
} from '../create/change.pg.ts';
import { type CollectionDefinition, embeddingColumn } from '../../tables/definition.ts';
import {
  listCollections,
  measureCollection,
  readCollection,
  type CollectionRow,
} from '../../tables/catalog.pg.ts';
import { PgquorumError } from '../../platform/errors/error.ts';
import { timeOver, deadlineIn, isOver, within, type Deadline } from '../../postgres/deadline.ts';
import { requestError } from '../../postgres/request-error.ts';
import { coverShards } from '../../model/shards/cover.ts';
import { newest } from '../../model/shards/entry.ts';
import { checkCollectionName } from '../../platform/requests/fields.ts';
import { until } from '../../platform/loops.ts';
import { jittered, monotonicMs, sleep } from '../../platform/runtime.ts';
import { firstAnswer, type Committed } from '../../nodes/index.ts';
import { onFirst, type Node, type Nodes } from '../../nodes/index.pg.ts';

const cachedMs = 1000;
const lateAfterMs = 100;
const staleMapPauseMs = 25;
/**
 * Time limit for reading a collection's catalog row again. Callers share the read, so the limit does not depend on
 * their deadlines.
 */
const rereadWithinMs = 10_000;
const allGoneMs = 2000;
const allGonePauseMs = 50;

interface Entry {
  readonly row: CollectionRow;
  readonly untilMs: number;
  /** The read that replaces this entry after `untilMs`. */
  renewal?: Promise<CollectionRow> | undefined;
}

export interface MeasuredCollection extends CollectionRow {
  readonly rows: number;
  readonly bytes: string;
}

export class CollectionDirectory {
  readonly #nodes: Nodes;
  readonly #check: DefinitionCheck | undefined;
  readonly #entries = new Map<string, Entry>();
  /** Maps a catalog row that a node refused as stale to the row that replaced it. */
  readonly #newer = new WeakMap<CollectionRow, Promise<CollectionRow>>();

  /** `check` rejects definitions that the nodes do not support. */
  constructor(nodes: Nodes, check?: DefinitionCheck) {
    this.#nodes = nodes;
    this.#check = check;
  }

  async get(name: string, deadline: Deadline): Promise<CollectionRow> {
    checkCollectionName(name);
    const kept = this.#entries.get(name);
    const read = async (until: Deadline) => this.#keep(name, [await this.#readInTime(name, until)]);
    if (kept === undefined) return read(deadline);
    if (monotonicMs() < kept.untilMs) return kept.row;
    // Requests share this read, because group commit combines only requests that have the same catalog row.
    if (kept.renewal === undefined) {
      kept.renewal = read(deadlineIn(rereadWithinMs));
      kept.renewal.catch(() => (kept.renewal = undefined)); // each caller gets the error
    }
    return within(deadline, kept.renewal);
  }

  /** As `get`, for a write. Fails while the collection's table is missing or replaced on some node. */
  async getToWrite(name: string, deadline: Deadline): Promise<CollectionRow> {
    const found = await this.get(name, deadline);
    this.#nodes.checkTables(name);
    return found;
  }

  /** Reads the collection. All requests depend on this read, so a second node is asked too if the first is slow. */
  async #readInTime(name: string, deadline: Deadline): Promise<CollectionRow | null> {
    const nodes = this.#nodes.anyOrder(name);
    const readFrom = (order: readonly Node[]) => (until: Deadline) =>
      onFirst(order, until, (client) => readCollection(client, name));
    const { answer, from } = await firstAnswer({
      deadline,
      lateAfterMs,
      first: readFrom(nodes),
      second: () => {
        if (nodes.length < 2) return null;
        const near = this.#nodes.lateNear(nodes[0]!, name);
        return readFrom([...(near === undefined ? [] : [near]), ...nodes.slice(1), nodes[0]!]);
      },
    });
    if (from === 'second') nodes[0]!.noticeLate();
    return answer;
  }

  /**
   * Reads the collection as the nodes know it now. Called after a node has refused a request because this process had
   * an outdated shard map or list of nodes. Requests that were refused with the same catalog row share one read.
   */
  newerThan(row: CollectionRow, deadline: Deadline): Promise<CollectionRow> {
    let reading = this.#newer.get(row);
    if (reading === undefined) {
      reading = this.#reread(row);
      this.#newer.set(row, reading);
      reading.catch(() => this.#newer.delete(row)); // each caller gets the error from `reading`
    }
    return within(deadline, reading);
  }

  async #reread({ name, map, table }: CollectionRow): Promise<CollectionRow> {
    const deadline = deadlineIn(rereadWithinMs);
    // A change of the topology spreads from node to node. After a short pause, more nodes know it.
    await sleep(jittered(staleMapPauseMs));
    if (map === undefined) await this.#nodes.probeNow(deadline);
    const found = await this.refresh(name, deadline);
    // If the collection has switched its model, fail the request: its vectors come from the previous model.
    if (embeddingColumn(found.table) !== embeddingColumn(table))
      throw new PgquorumError('stale_shard_map', `collection ${name} has just switched to another model`);
    const names = new Set(found.map?.flatMap(({ replicas, next }) => [...replicas, ...(next ?? [])]));
    // The map names a node that this process does not know yet: it has just joined.
    if ([...names].some((nodeName) => this.#nodes.byName(nodeName) === undefined))
      await this.#nodes.probeNow(deadline);
    return found;
  }

  /** Reads the collection from all nodes that can be reached, and updates the cache. */
  async refresh(name: string, deadline: Deadline): Promise<CollectionRow> {
    checkCollectionName(name);
    // The nodes answered a moment ago. If all of them now fail at once, they are probably overloaded, so try again for
    // a while.
    const read = async () => {
      const asked = await Promise.allSettled(
        this.#nodes
          .anyOrder(name)
          .map((node) => node.run(deadline, (client) => readCollection(client, name))),
      );
      const rows = asked.flatMap((outcome) => (outcome.status === 'fulfilled' ? [outcome.value] : []));
      if (rows.length > 0) return this.#keep(name, rows);
      if (isOver(deadline)) throw timeOver(deadline);
      return null;
    };
    const found = await until(read, { everyMs: allGonePauseMs, withinMs: allGoneMs });
    if (found === null)
      throw new PgquorumError('replicas_unavailable', 'no node could be asked for the shard map');
    return found;
  }

  /**
   * Caches the collection. Takes the newest shard map entries and the newest shard writers from the answers and from
   * the cache, because a node may answer with older data than is cached already.
   */
  #keep(name: string, rows: readonly (CollectionRow | null)[]): CollectionRow {
    const found = rows.find((row) => row !== null);
    const before = this.#entries.get(name)?.row;
    this.#entries.delete(name);
    if (found == null) throw new PgquorumError('collection_not_found', `collection ${name}`);
    const maps = [...rows, before].flatMap((row) =>
      row?.epoch === found.epoch && row.map !== undefined ? [row.map] : [],
    );
    const map = newest(maps).filter(({ shard }) => shard < found.table.shards);
    const [writers] = [...rows, before]
      .flatMap((row) => (row?.epoch === found.epoch ? (row.writers ?? []) : []))
      .toSorted((a, b) => b.index - a.index);
    const row = {
      ...found,
      ...(found.map === undefined ? {} : { map }),
      ...(found.writers === undefined ? {} : { writers: writers! }),
    };
    this.#entries.set(name, { row, untilMs: monotonicMs() + cachedMs });
    return row;
  }

  forget(name: string): void {
    this.#entries.delete(name);
  }

  list(deadline: Deadline): Promise<CollectionRow[]> {
    return onFirst(this.#nodes.anyOrder(), deadline, (client) => listCollections(client));
  }

  async measure(name: string, deadline: Deadline): Promise<MeasuredCollection> {
    const row = await this.get(name, deadline);
    const measuring =
      row.map === undefined
        ? onFirst(this.#nodes.anyOrder(name), deadline, (client) =>
            measureCollection(client, row.table, null),
          )
        : this.#measureParts(row, deadline);
    try {
      return { ...row, ...(await measuring) };
    } catch (cause) {
      throw requestError(cause, name); // the collection may have been dropped since it was read
    }
  }

  /** Counts each shard on one of its replicas. `bytes` is the sum for the nodes that were asked. */
  async #measureParts(
    { table, map }: CollectionRow,
    deadline: Deadline,
  ): Promise<{ rows: number; bytes: string }> {
    const live = this.#nodes.anyOrder(table.collection).filter((node) => node.isUp);
    const { nodes, missing } = coverShards(
      map ?? [],
      live.map(({ name }) => name),
    );
    if (missing.length > 0)
      throw new PgquorumError('replicas_unavailable', `${missing.length} shards have no available replica`);
    const parts = await Promise.all(
      [...nodes].map(([name, shards]) =>
        this.#nodes.byName(name)!.run(deadline, (client) => measureCollection(client, table, shards)),
      ),
    );
    return {
      rows: parts.reduce((sum, part) => sum + part.rows, 0),
      bytes: String(parts.reduce((sum, part) => sum + BigInt(part.bytes), 0n)),
    };
  }

  create(
    name: string,
    wanted: Pick<CreateOptions, 'definition' | 'place' | 'by'>,
  ): Promise<{ created: boolean }> {
    return this.changing(name, (request) => createCollection({ ...request, ...wanted, check: this.#check }));
  }

  change(
    name: string,
    change: (before: CollectionDefinition) => CollectionDefinition,
    how: Pick<ChangeOptions, 'by' | 'needsAll' | 'order'> = {},
  ): Promise<void> {
    return this.changing(name, (request) =>
      changeCollection({ ...request, ...how, change, check: this.#check }),
    );
  }

  drop(name: string, by?: string): Promise<void> {
    return this.changing(name, (request) => dropCollection({ ...request, by }));
  }

  /** Runs a change of a collection on the nodes. This process knows the result when the call returns. */
  async changing<T>(name: string, change: (request: CollectionRequest) => Promise<T>): Promise<T> {
    checkCollectionName(name);
    try {
      let committed: Committed | undefined;
      const result = await change({
        nodes: this.#nodes.all.map((node) => node.address),
        name,
        lend: async (node) => (await this.#nodes.byName(node)?.lend()) ?? null,
        onCommitted: (where) => (committed = where),
      });
      await this.#nodes.learnChange(name, deadlineIn(rereadWithinMs), committed);
      return result;
    } finally {
      this.forget(name);
    }
  }
}
