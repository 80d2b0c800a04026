/**
 * One node's part of a transaction: a Postgres transaction that stays open between requests. It runs the operations on
 * the node's shards, and remembers what it has locked and written. After any failure it must be ended.
 */
import type pg from 'pg';
import type { Node } from '../../cluster/nodes/node.pg.ts';
import type { CollectionRow } from '../../collections/catalog.pg.ts';
import { sentAs, tableNameOf, type CollectionTable } from '../../collections/definition.ts';
import { versionEpoch } from '../../collections/epoch.ts';
import { inVersions } from '../../collections/key-sql.ts';
import { hasAnyIdSql, hasIdSql } from '../../collections/row-address.ts';
import { versionTable } from '../../collections/trigger.ts';
import { lockRowsStatement, statement } from '../../collections/write-statements.ts';
import { transactionGroup, transactionShard } from '../../collections/writers.ts';
import type { Dot } from '../../model/clocks/dot.ts';
import { shardOf } from '../../model/placement/partitioning.ts';
import { dotOf, type VersionColumns } from '../../model/versioning/version-view.ts';
import type { ShardNumber } from '../../model/versioning/version.ts';
import { PgquorumError } from '../../platform/errors/error.ts';
import { monotonicMs } from '../../platform/runtime.ts';
import { textArray } from '../../postgres/binary-array.ts';
import { socketOf } from '../../postgres/driver/fields.pg.ts';
import { quoteTable } from '../../postgres/identifier.ts';
import { settled } from '../../postgres/settled.ts';
import { rollBack } from '../../postgres/transaction.pg.ts';
import { readRows } from '../../replica/postgres/read-rows.pg.ts';
import type { StoredRow } from '../../replica/port.ts';
import { assertTopology } from '../../replica/postgres/topology-check.pg.ts';
import type { ExpectedTopology } from '../../replica/expected-topology.ts';
import { changeRows } from '../rows/changer.pg.ts';
import { indexesFor, readPage } from '../rows/page.pg.ts';
import type { Filter } from '../search/filter.ts';
import { rowFilterSql } from '../search/filter-sql.ts';
import { checkIfMatch } from '../../replica/if-match.ts';
import {
  patchesRow,
  type KeyItem,
  type WriteItem,
  type PatchItem,
  type RequestIdentity,
  type WrittenKey,
} from '../../replica/writes.ts';
import { patchOne } from '../../replica/postgres/patch-transaction.pg.ts';
import {
  beginWrite,
  byBytes,
  deleteItems,
  nameModel,
  run,
  upsertItems,
  type TransactionOptions,
} from '../../replica/postgres/transaction.pg.ts';
import { aborted } from './errors.ts';
import type { Holder } from './lease-holders.pg.ts';
import type { Condition } from './operations.ts';
import type { HeldSession } from './session.pg.ts';

export interface ParticipantLimits {
  /** The server ends the transaction after this time, even if the gateway is frozen. */
  readonly timeoutMs: number;
  readonly lockTimeoutMs: number;
  /** The id of the request for the versions, if the transaction has an idempotency key. */
  readonly request: string | null;
}

/** The use of one collection on this node. */
export interface Use {
  readonly collection: CollectionRow;
  /** The node has agreed to serve these. */
  readonly shards: Set<ShardNumber>;
  /** The shards that the transaction uses under a transaction lease. */
  readonly holders: Map<ShardNumber, Holder>;
  /** Keys that were read under lock, and whether they had a row. */
  readonly locked: Map<string, boolean>;
  /** The last write of each key. It covers the earlier ones. */
  readonly written: Map<string, Written>;
}

export interface Written {
  readonly shard: ShardNumber;
  readonly dot: Dot;
  /** The last write of the row. Null if there were only operations on CRDT fields. */
  readonly row: Dot | null;
}

export type Versioned = VersionColumns & { readonly id: string };

const settledStatement = statement('select pgquorum.check_settled($1, $2, $3)');
const gatesStatement = statement('select pgquorum.pass_gates($1, $2)');
const findPageRows = 1000;
const idleLimitStatement = statement(`select set_config('idle_in_transaction_session_timeout', $1, true)`);
/** The server ends an idle transaction at most twice this long after its time is over. */
const idleSlackMs = 1000;

/** The trigger of a collection that has become leased meanwhile has set the epoch itself. */
const epochStatement = (table: CollectionTable) =>
  statement(
    `update ${versionTable(table)} v set epoch = $2 where ${hasAnyIdSql(inVersions(table), 'v')} and v.epoch < $2
      and v.xmin = pg_current_xact_id()::xid
      and not exists (select from pgquorum.collection c where c.name = $3 and c.definition ->> 'writes' = 'leased')`,
  );

/** The setting needs a restart of the server, so it is read once for each connection. */
const mayPrepare = new WeakMap<pg.PoolClient, boolean>();

export class Participant {
  readonly node: Node;
  readonly client: pg.PoolClient;
  readonly uses = new Map<string, Use>();
  readonly #session: HeldSession;
  readonly #limits: ParticipantLimits;
  /** The resources of the transaction leases that the node has confirmed. */
  readonly #leases = new Set<string>();
  #state: 'new' | 'open' | 'closed' = 'new';
  readonly #joinedMs = monotonicMs();
  /** How old the transaction was when the server last got its idle limit. */
  #limitedAtMs = 0;

  constructor(node: Node, session: HeldSession, limits: ParticipantLimits) {
    this.node = node;
    this.client = session.client;
    this.#session = session;
    this.#limits = limits;
  }

  get hasWritten(): boolean {
    return [...this.uses.values()].some(({ written }) => written.size > 0);
  }

  /** The connection is known to be closed: nothing more can be sent on it, so the server rolls back. */
  get isLost(): boolean {
    return !socketOf(this.client).writable;
  }

  /** Whether the transaction holds the key here. Nobody else can change it then. */
  holds({ name }: CollectionRow, id: string): boolean {
    const use = this.uses.get(name);
    return use !== undefined && (use.locked.has(id) || use.written.has(id));
  }

  async allowsPrepared(): Promise<boolean> {
    if (!mayPrepare.has(this.client)) {
      const { rows } = await this.client.query<{ allows: boolean }>(
        `select current_setting('max_prepared_transactions')::integer > 0 as allows`,
      );
      mayPrepare.set(this.client, rows[0]!.allows);
    }
    return mayPrepare.get(this.client)!;
  }

  /**
   * Begins the transaction if necessary, and checks that the node serves the shards. The caller need not wait: if this
   * fails, the statements that follow it fail too.
   */
  enter(
    collection: CollectionRow,
    shards: readonly ShardNumber[],
    expect: (added: readonly { readonly shard: ShardNumber }[]) => ExpectedTopology[],
  ): Promise<unknown> {
    const { client } = this;
    const { name, map, writers } = collection;
    const hasOneWriter = writers !== undefined || collection.definition.replicationFactor === 1;
    const begun =
      this.#state === 'new'
        ? beginWrite({ ...this.#options(collection), ...this.#limits }, this.#limits.request ?? '')
        : this.#shortenIdleLimit();
    this.#state = 'open';
    if (!this.uses.has(name))
      this.uses.set(name, {
        collection,
        shards: new Set(),
        holders: new Map(),
        locked: new Map(),
        written: new Map(),
      });
    const known = this.uses.get(name)!.shards;
    const added = shards.filter((shard) => !known.has(shard));
    if (added.length === 0) return Promise.resolve(begun);
    for (const shard of added) known.add(shard);
    return settled([
      begun,
      ...expect(added.map((shard) => ({ shard }))).map((one) => assertTopology(client, one)),
      map === undefined && writers === undefined
        ? undefined
        : run(client, settledStatement, [name, added, hasOneWriter]),
    ]);
  }

  /**
   * Checks that the node still holds the transaction leases of these shards. A hand-over then waits for the end of the
   * transaction. Call it after `enter`. The caller need not wait for this either.
   */
  useLeases(collection: CollectionRow, holders: ReadonlyMap<ShardNumber, Holder>): Promise<unknown> {
    const { client } = this;
    const known = this.#useOf(collection).holders;
    const added = [...holders].filter(([shard]) => !known.has(shard));
    if (added.length === 0) return Promise.resolve();
    // A closed gate must not stop a transaction that the hand-over is waiting for.
    const unchecked = added.filter(([, { resource }]) => !this.#leases.has(resource));
    for (const [shard, holder] of added) {
      known.set(shard, holder);
      this.#leases.add(holder.resource);
    }
    const { name } = transactionGroup(collection);
    const shards = unchecked.map(([shard]) => transactionShard(collection, shard));
    const epochs = unchecked.map(([, { line }]) => line.epoch);
    return settled([
      shards.length > 0 && run(client, gatesStatement, [name, shards]),
      shards.length > 0 && assertTopology(client, { kind: 'writer', collection: name, shards, epochs }),
      run(client, settledStatement, [collection.name, added.map(([shard]) => shard), true]),
    ]);
  }

  /**
   * Gives the written rows the line of their transaction lease. So they win against a commit of an earlier holder that
   * arrives late, whatever the clocks say.
   */
  raiseEpochs(): Promise<unknown> {
    return settled(
      [...this.uses.values()].flatMap(({ collection, holders, written }) => {
        const rows = [...written].filter(([, { shard, row }]) => row !== null && holders.has(shard));
        return [...Map.groupBy(rows, ([, { shard }]) => holders.get(shard)!.line.number)].map(
          ([line, some]) =>
            run(this.client, epochStatement(collection.table), [
              textArray(some.map(([id]) => id)),
              String(versionEpoch(collection.epoch, line)),
              collection.name,
            ]),
        );
      }),
    );
  }

  async upsert(collection: CollectionRow, items: readonly WriteItem[]): Promise<Versioned[]> {
    const { vectorType, conflicts } = collection.definition;
    const vectorOid = await this.node.vectorOid(sentAs[vectorType]);
    const options = {
      ...this.#options(collection),
      parts: [],
      vectorType,
      vectorOid,
      models: conflicts.models,
    };
    const { locked } = this.#useOf(collection);
    const sorted = items.toSorted((a, b) => byBytes(a.id, b.id));
    const all: WrittenKey[] = [];
    // Writers without locks may insert a row that the transaction has found missing. It must not replace that row.
    for (const [onlyNew, some] of Map.groupBy(sorted, ({ id }) => locked.get(id) === false)) {
      const { written, refused } = await upsertItems({ ...options, onlyNew }, some);
      const [refusal] = refused.values();
      if (refusal !== undefined) throw refusal;
      if (onlyNew && written.some(({ own }) => !own))
        throw aborted('conflict', `another writer has inserted a row of ${collection.name} that was missing`);
      await this.#forgetModel(some);
      all.push(...written);
    }
    for (const { id } of items) if (locked.has(id)) locked.set(id, true);
    return this.#record(collection, all);
  }

  async patch(collection: CollectionRow, item: PatchItem, request: RequestIdentity): Promise<Versioned[]> {
    const { vectorType, conflicts } = collection.definition;
    const options = { ...this.#options(collection), vectorType, models: conflicts.models };
    const { version, operation } = await patchOne(options, { request, item });
    await this.#forgetModel([item]);
    // Operations on CRDT fields come after the row, and keep its version.
    const { written } = this.#useOf(collection);
    const row = patchesRow(item) ? dotOf(version) : (written.get(item.id)?.row ?? null);
    written.set(item.id, { shard: item.shard, dot: dotOf(operation ?? version), row });
    return [{ ...version, id: item.id }];
  }

  async delete(collection: CollectionRow, items: readonly KeyItem[]): Promise<Versioned[]> {
    return this.#record(collection, await deleteItems(this.#options(collection), items));
  }

  /** Returns the ids of rows that pass the filter. Stops when there are more than `max`. */
  async find(
    collection: CollectionRow,
    { filter, shards, max }: { filter: Filter | null; shards: readonly ShardNumber[]; max: number },
  ): Promise<string[]> {
    const indexes = await indexesFor(this.client, collection, filter, 'page');
    const columns = { embedding: null, metadata: false, crdt: false };
    const wanted = { filter, shards, indexes, columns, limit: findPageRows };
    const ids: string[] = [];
    let after: string | null = null;
    do {
      const page = await readPage(this.client, collection, { ...wanted, after });
      ids.push(...page.rows.map(({ id }) => id));
      after = page.next;
    } while (after !== null && ids.length <= max);
    return ids;
  }

  /** Locks the rows, and deletes those that still pass the filter. */
  async deletePassing(
    collection: CollectionRow,
    filter: Filter | null,
    ids: readonly string[],
  ): Promise<Versioned[]> {
    const change = { filter, metadata: null };
    return this.#record(collection, await changeRows(this.#options(collection), collection, change, ids));
  }

  read(collection: CollectionRow, ids: readonly string[]): Promise<Map<string, StoredRow>> {
    return readRows(this.client, collection, ids, { siblings: false });
  }

  /** Locks the keys, with or without a row, and reads them. */
  async lock(collection: CollectionRow, ids: readonly string[]): Promise<Map<string, StoredRow>> {
    const { client } = this;
    const { table, name } = collection;
    const keys = textArray(ids);
    const lockRows = () => run(client, lockRowsStatement(table, 'no key update'), [keys]);
    const lockMissing = statement(
      `select pgquorum.lock_keys($2, array(select u.id from unnest($1::text[]) u(id) where not exists (
        select from ${quoteTable(tableNameOf(table))} t where ${hasIdSql(table, 't', 'u.id')} offset 0)))`,
    );
    for (;;) {
      const [, , again, rows] = await settled([
        lockRows(),
        run(client, lockMissing, [keys, name]),
        // The transaction that held a missing key may have inserted its row.
        lockRows(),
        this.read(collection, ids),
      ]);
      if ([...rows.values()].filter(({ present }) => present).length !== again.rowCount) continue;
      const { locked } = this.#useOf(collection);
      for (const id of ids) {
        const isPresent = rows.get(id)?.present === true;
        if (isPresent && locked.get(id) === false)
          throw aborted('conflict', `another writer has inserted a row of ${name} that was missing`);
        locked.set(id, isPresent);
      }
      return rows;
    }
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
    if (filter === null) return exists;
    const { table } = collection;
    const values: unknown[] = [id];
    const passes = rowFilterSql(collection, filter, {
      bind: (value) => `$${values.push(value)}`,
    });
    const { rowCount } = await this.client.query(
      `select from ${quoteTable(tableNameOf(table))} t
        where ${hasIdSql(table, 't', '$1::text')} and (${passes}) is true`,
      values,
    );
    if (rowCount === 0) throw failed('does not pass the filter');
    return exists;
  }

  /** Call this when the transaction was committed or prepared, or is sent a statement that does so. */
  closed(): void {
    this.#state = 'closed';
  }

  /** Rolls back what is still open, and releases the connection. Resolves with the reason if it was cut. */
  async end(failure?: unknown): Promise<unknown> {
    if (this.#state === 'open') await rollBack(this.client);
    this.#state = 'closed';
    return this.#session.release(failure);
  }

  /** The server counts the idle time anew after each statement. A frozen gateway must not keep its locks that long. */
  #shortenIdleLimit(): Promise<unknown> | undefined {
    const ageMs = monotonicMs() - this.#joinedMs;
    if (ageMs - this.#limitedAtMs < idleSlackMs) return undefined;
    this.#limitedAtMs = ageMs;
    const leftMs = Math.ceil(Math.max(0, this.#limits.timeoutMs - ageMs));
    return run(this.client, idleLimitStatement, [String(leftMs + idleSlackMs)]);
  }

  #useOf({ name }: CollectionRow): Use {
    return this.uses.get(name)!;
  }

  #options({ table }: CollectionRow): TransactionOptions {
    return {
      client: this.client,
      table,
      timeoutMs: this.#limits.timeoutMs,
      progress: { commitSent: false },
      expected: [],
    };
  }

  /** The setting would also apply to the later writes of the transaction. */
  async #forgetModel(items: readonly { readonly model: unknown }[]): Promise<void> {
    if (items.some(({ model }) => model !== null)) await nameModel(this.client, '');
  }

  #record(collection: CollectionRow, rows: readonly WrittenKey[]): Versioned[] {
    const { written } = this.#useOf(collection);
    // A trigger of the table may have skipped a write without effect.
    for (const row of rows.filter(({ own }) => own))
      written.set(row.id, {
        shard: shardOf(row.id, collection.definition),
        dot: dotOf(row),
        row: dotOf(row),
      });
    return [...rows];
  }
}
