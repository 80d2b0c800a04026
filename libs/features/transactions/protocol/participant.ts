/**
 * One node's part of a transaction, which stays open between requests. It runs the operations on the node's shards, and
 * remembers what it has locked and written. After any failure the caller must end the transaction.
 */
import type { RoutedNode } from '#core/nodes/index.ts';
import type { CollectionRow } from '#core/tables/catalog.pg.ts';
import { transactionShard } from '#core/tables/writers.ts';
import type { Dot, HlcValue } from '#core/model/clocks/dot.ts';
import { shardOf } from '#core/model/placement/partitioning.ts';
import { dotOf, type VersionColumns } from '#core/model/versioning/version-view.ts';
import type { ShardNumber } from '#core/model/versioning/version.ts';
import { PgquorumError } from '#core/platform/errors/error.ts';
import {
  checkIfMatch,
  patchesRow,
  type ExpectedTopology,
  type KeyItem,
  type PatchItem,
  type RequestIdentity,
  type StoredRow,
  type WriteItem,
  type WrittenKey,
} from '#core/quorum/index.ts';
import type { Filter } from '#core/rows/index.ts';
import { aborted } from './errors.ts';
import type { Holder } from './lease-holders.ts';
import type { Condition } from './operations.ts';
import type { PatchClaims } from './patch-claims.ts';
import type { Marker, NodeTransaction } from './port.ts';

/** What the transaction has locked and written in one collection on this node. */
export interface Use {
  readonly collection: CollectionRow;
  /** The shards that the node has agreed to serve. */
  readonly shards: Set<ShardNumber>;
  /** The shards that the transaction uses under a transaction lease. */
  readonly holders: Map<ShardNumber, Holder>;
  /** Keys that were read under lock, and whether they had a row. */
  readonly locked: Map<string, boolean>;
  /** The last write of each key. Its version includes the transaction's earlier writes of that key. */
  readonly written: Map<string, Written>;
}

export interface Written {
  readonly shard: ShardNumber;
  readonly dot: Dot;
  /** False if there were only operations on CRDT fields. */
  readonly hasNewVersion: boolean;
}

export type Versioned = VersionColumns & { readonly id: string };

export class Participant {
  readonly node: RoutedNode;
  readonly transaction: NodeTransaction;
  readonly claims: PatchClaims;
  readonly uses = new Map<string, Use>();
  /** The resources of the transaction leases that the node has confirmed. */
  readonly #leases = new Set<string>();
  /** The hlc of the transaction's first row, once this node knows it. */
  #timestamp: HlcValue | undefined;
  #notBeforeMs = 0;

  constructor(node: RoutedNode, transaction: NodeTransaction, claims: PatchClaims) {
    this.node = node;
    this.transaction = transaction;
    this.claims = claims;
  }

  get writtenUses(): Use[] {
    return [...this.uses.values()].filter(({ written }) => written.size > 0);
  }

  get hasWritten(): boolean {
    return this.writtenUses.length > 0;
  }

  /** Whether the transaction has locked or written the key on this node. Nobody else can change the key then. */
  holds({ name }: CollectionRow, id: string): boolean {
    const use = this.uses.get(name);
    return use !== undefined && (use.locked.has(id) || use.written.has(id));
  }

  /**
   * Checks that the node serves the shards. The caller need not await the result: if the check fails, the next calls
   * fail too.
   */
  enter(
    collection: CollectionRow,
    shards: readonly ShardNumber[],
    expect: (added: readonly { readonly shard: ShardNumber }[]) => ExpectedTopology[],
  ): Promise<unknown> {
    if (!this.uses.has(collection.name))
      this.uses.set(collection.name, {
        collection,
        shards: new Set(),
        holders: new Map(),
        locked: new Map(),
        written: new Map(),
      });
    const known = this.#useOf(collection).shards;
    const added = shards.filter((shard) => !known.has(shard));
    for (const shard of added) known.add(shard);
    const expected = added.length === 0 ? [] : expect(added.map((shard) => ({ shard })));
    return this.transaction.enter(collection, added, expected);
  }

  /**
   * Checks that the node still holds the transaction leases of these shards. A hand-over of a lease to another node
   * then waits for the end of the transaction. Call this after `enter`. As with `enter`, the caller need not await the
   * result.
   */
  useLeases(collection: CollectionRow, holders: ReadonlyMap<ShardNumber, Holder>): Promise<unknown> {
    const known = this.#useOf(collection).holders;
    const added = [...holders].filter(([shard]) => !known.has(shard));
    if (added.length === 0) return Promise.resolve();
    // Check each lease only once. During a hand-over the node refuses new transactions on the lease's shards, so a
    // second check would fail a transaction that the hand-over is waiting for.
    const unchecked = added.filter(([, { resource }]) => !this.#leases.has(resource));
    for (const [shard, holder] of added) {
      known.set(shard, holder);
      this.#leases.add(holder.resource);
    }
    return this.transaction.useLeases(
      collection,
      added.map(([shard]) => shard),
      unchecked.map(([shard, { generation }]) => ({
        shard: transactionShard(collection, shard),
        generation: generation.epoch,
      })),
    );
  }

  /**
   * Takes the timestamp of a node on which the transaction has already written, so that all its rows win or lose
   * together. As with `enter`, the caller need not await the result.
   */
  shareTimestamp(participants: readonly Participant[]): Promise<unknown> | undefined {
    if (this.#timestamp !== undefined) return undefined;
    this.#timestamp = participants
      .map((participant) => participant.#timestamp)
      .find((hlc) => hlc !== undefined);
    return this.#timestamp === undefined ? undefined : this.transaction.useTimestamp(this.#timestamp);
  }

  /** Gives the following writes a timestamp that all claims allow. The caller need not await the result. */
  raiseTimestamp(participants: readonly Participant[]): Promise<unknown> | undefined {
    const notBeforeMs = Math.max(...participants.map(({ claims }) => claims.notBeforeMs));
    if (notBeforeMs <= this.#notBeforeMs) return undefined;
    this.#notBeforeMs = notBeforeMs;
    return this.transaction.raiseTimestamp(notBeforeMs);
  }

  /**
   * The epochs to give the written rows. They come from the writer generation of the transaction lease. So the rows win
   * against a write of an earlier holder that arrives late, whatever the clocks say. A claim may name a higher one.
   */
  get epochs(): Marker['epochs'] {
    return this.writtenUses.flatMap(({ collection, holders, written }) => {
      const byGeneration = Map.groupBy(
        [...written].filter(([, { hasNewVersion }]) => hasNewVersion),
        ([id, { shard }]) =>
          this.claims.generationOf(collection, id) ?? holders.get(shard)?.generation.number ?? 0,
      );
      byGeneration.delete(0);
      return [...byGeneration].map(([generation, rows]) => ({
        collection,
        ids: rows.map(([id]) => id),
        generation,
      }));
    });
  }

  async upsert(collection: CollectionRow, items: readonly WriteItem[]): Promise<Versioned[]> {
    const { locked } = this.#useOf(collection);
    const all: (readonly WrittenKey[])[] = [];
    // A write that takes no key locks may insert a row after the transaction has read that key as missing. `onlyNew`
    // keeps the upsert from replacing that row.
    for (const [onlyNew, group] of Map.groupBy(items, ({ id }) => locked.get(id) === false)) {
      const written = await this.transaction.upsert(collection, group, onlyNew);
      if (onlyNew && written.some(({ own }) => !own)) throw insertedMeanwhile(collection);
      all.push(written);
    }
    for (const { id } of items) if (locked.has(id)) locked.set(id, true);
    return this.#record(collection, all.flat());
  }

  async patch(collection: CollectionRow, item: PatchItem, request: RequestIdentity): Promise<Versioned[]> {
    const { version, operation } = await this.transaction.patch(collection, item, request);
    // An operation on CRDT fields is applied after the row is written, and does not change the version of the row.
    const { written } = this.#useOf(collection);
    const hasNewVersion = patchesRow(item) || written.get(item.id)?.hasNewVersion === true;
    written.set(item.id, { shard: item.shard, dot: dotOf(operation ?? version), hasNewVersion });
    if (hasNewVersion) this.#timestamp ??= BigInt(version.hlc) as HlcValue;
    return [{ ...version, id: item.id }];
  }

  async delete(collection: CollectionRow, items: readonly KeyItem[]): Promise<Versioned[]> {
    return this.#record(collection, await this.transaction.delete(collection, items));
  }

  /** Locks the rows, and deletes those that still pass the filter. */
  async deletePassing(
    collection: CollectionRow,
    filter: Filter | null,
    ids: readonly string[],
  ): Promise<Versioned[]> {
    return this.#record(collection, await this.transaction.deletePassing(collection, filter, ids));
  }

  read(collection: CollectionRow, ids: readonly string[]): Promise<ReadonlyMap<string, StoredRow>> {
    return this.transaction.read(collection, ids);
  }

  /** Locks the keys, with or without a row, and reads them. */
  async lock(collection: CollectionRow, ids: readonly string[]): Promise<ReadonlyMap<string, StoredRow>> {
    const rows = await this.transaction.lock(collection, ids);
    const { locked } = this.#useOf(collection);
    for (const id of ids) {
      const isPresent = rows.get(id)?.present === true;
      if (isPresent && locked.get(id) === false) throw insertedMeanwhile(collection);
      locked.set(id, isPresent);
    }
    return rows;
  }

  /** Locks the key, and throws unless the condition holds. Returns whether the key has a row. */
  async check(
    collection: CollectionRow,
    id: string,
    { exists, ifMatch, filter }: Condition,
  ): Promise<boolean> {
    const row = (await this.lock(collection, [id])).get(id);
    const failed = (what: string): PgquorumError =>
      new PgquorumError('condition_failed', `vector ${JSON.stringify(id)} of ${collection.name} ${what}`);
    if ((row?.present === true) !== exists) throw failed(exists ? 'does not exist' : 'exists');
    if (exists) checkIfMatch(ifMatch, row?.origin == null ? null : (row as VersionColumns));
    if (filter !== null && !(await this.transaction.passes(collection, id, filter)))
      throw failed('does not pass the filter');
    return exists;
  }

  #useOf({ name }: CollectionRow): Use {
    return this.uses.get(name)!;
  }

  #record(collection: CollectionRow, rows: readonly WrittenKey[]): Versioned[] {
    const { written } = this.#useOf(collection);
    // A trigger of the table may have skipped a write that would change nothing.
    for (const row of rows.filter(({ own }) => own)) {
      this.#timestamp ??= BigInt(row.hlc) as HlcValue;
      written.set(row.id, {
        shard: shardOf(row.id, collection.definition),
        dot: dotOf(row),
        hasNewVersion: true,
      });
    }
    return [...rows];
  }
}

const insertedMeanwhile = ({ name }: CollectionRow): PgquorumError =>
  aborted('conflict', `another writer has inserted a row of ${name} that was missing`);
