/** A transaction on one node (port.ts): a Postgres transaction on a connection that it keeps between requests. */
import type pg from 'pg';
import type { Node } from '#core/nodes/index.pg.ts';
import { markersKeptMs, type Ending } from '#core/two-phase/index.ts';
import { endPrepared, prepare } from '#core/two-phase/index.pg.ts';
import { readCollection, type CollectionRow } from '#core/tables/catalog.pg.ts';
import { mergesColumns } from '#core/tables/conflict-rules.ts';
import { sentAs, tableNameOf } from '#core/tables/definition.ts';
import { hasIdSql } from '#core/tables/row-address.ts';
import { lockRowsStatement, statement } from '#core/tables/write-statements.ts';
import { transactionGroup } from '#core/tables/writers.ts';
import type { WriteChange } from '#core/model/changes/change.ts';
import type { HlcValue } from '#core/model/clocks/dot.ts';
import { hlcFromMs } from '#core/model/clocks/hlc.ts';
import type { ShardNumber } from '#core/model/versioning/version.ts';
import { monotonicMs } from '#core/platform/runtime.ts';
import { textArray } from '#core/postgres/binary-array.ts';
import type { Deadline } from '#core/postgres/deadline.ts';
import { socketOf } from '#core/postgres/driver/fields.pg.ts';
import { quoteTable } from '#core/postgres/identifier.ts';
import { awaitAll } from '#core/postgres/await-all.ts';
import { committingAtOnce, rollBack, type CommitProgress } from '#core/postgres/transaction.pg.ts';
import {
  keyOf,
  type ExpectedTopology,
  type KeyItem,
  type PatchItem,
  type RequestIdentity,
  type StoredRow,
  type WriteItem,
  type WrittenKey,
  type WrittenPatch,
} from '#core/quorum/index.ts';
import {
  assertTopology,
  beginWrite,
  byBytes,
  deleteItems,
  patchOne,
  raiseEpochs,
  readRows,
  run,
  upsertItems,
  type ReplicaStates,
  type TransactionOptions,
} from '#core/quorum/index.pg.ts';
import { changeRows, indexesFor, readPage, type Page, type PageWanted } from '#core/rows/index.pg.ts';
import { rowFilterSql, type Filter } from '#core/rows/index.ts';
import type {
  HeldLease,
  Marker,
  NodeTransaction,
  RowsWanted,
  TransactionLimits,
  CollectionKeys,
} from './port.ts';
import type { HeldSession } from './session.pg.ts';

const settledStatement = statement('select pgquorum.check_settled($1, $2, $3)');
const gatesStatement = statement('select pgquorum.pass_gates($1, $2)');
const markStatement = statement('select pgquorum.mark_transaction($1, $2, $3, $4, $5)::float8 as index');
const recordStatement = statement('select pgquorum.record_commit($1, $2, $3, $4, $5)');
const timestampStatement = statement(`select set_config('pgquorum.transaction_hlc', $1, true)`);
const leastTimestampStatement = statement(`select set_config('pgquorum.least_hlc', $1, true)`);
const pingStatement = statement('select');
const idleLimitStatement = statement(`select set_config('idle_in_transaction_session_timeout', $1, true)`);
/**
 * The margin on `idle_in_transaction_session_timeout`. The server ends an idle transaction at most 2 * `idleSlackMs`
 * after the transaction's own timeout.
 */
const idleSlackMs = 1000;
const findPageRows = 1000;

/**
 * Whether `max_prepared_transactions` is above 0. Changing it needs a server restart, so it is read once for each
 * connection.
 */
const mayPrepare = new WeakMap<pg.PoolClient, boolean>();

/** Reads pages of ids, until there are no more, or more than `max`. */
export async function findIds(
  max: number,
  read: (page: Pick<PageWanted, 'columns' | 'limit' | 'after'>) => Promise<Page>,
): Promise<string[]> {
  const columns = { embedding: null, metadata: false, crdt: false };
  const ids: string[] = [];
  let after: string | null = null;
  do {
    const page = await read({ columns, limit: findPageRows, after });
    ids.push(...page.rows.map(({ id }) => id));
    after = page.next;
  } while (after !== null && ids.length <= max);
  return ids;
}

export class PostgresTransaction implements NodeTransaction {
  readonly #node: Node;
  readonly #states: ReplicaStates;
  readonly #session: HeldSession;
  readonly #client: pg.PoolClient;
  readonly #limits: TransactionLimits;
  #state: 'new' | 'open' | 'closed' = 'new';
  readonly #joinedMs = monotonicMs();
  /** The age of the transaction when `idle_in_transaction_session_timeout` was last set. */
  #limitedAtMs = 0;

  constructor(node: Node, states: ReplicaStates, session: HeldSession, limits: TransactionLimits) {
    this.#node = node;
    this.#states = states;
    this.#session = session;
    this.#client = session.client;
    this.#limits = limits;
  }

  get isLost(): boolean {
    return !socketOf(this.#client).writable;
  }

  async allowsPrepared(): Promise<boolean> {
    if (!mayPrepare.has(this.#client)) {
      const { rows } = await this.#client.query<{ allows: boolean }>(
        `select current_setting('max_prepared_transactions')::integer > 0 as allows`,
      );
      mayPrepare.set(this.#client, rows[0]!.allows);
    }
    return mayPrepare.get(this.#client)!;
  }

  enter(
    collection: CollectionRow,
    added: readonly ShardNumber[],
    expected: readonly ExpectedTopology[],
  ): Promise<unknown> {
    const { name, map, writers, definition } = collection;
    const hasOneWriter = writers !== undefined || definition.replicationFactor === 1;
    const begun =
      this.#state === 'new'
        ? beginWrite(
            { ...this.#options(collection), ...this.#limits, listsTriggered: true },
            this.#limits.request ?? '',
          )
        : this.#shortenIdleLimit();
    this.#state = 'open';
    return awaitAll([
      begun,
      ...expected.map((topology) => assertTopology(this.#client, topology)),
      added.length === 0 || (map === undefined && writers === undefined)
        ? undefined
        : run(this.#client, settledStatement, [name, added, hasOneWriter]),
    ]);
  }

  useLeases(
    collection: CollectionRow,
    used: readonly ShardNumber[],
    leases: readonly HeldLease[],
  ): Promise<unknown> {
    const client = this.#client;
    const { name } = transactionGroup(collection);
    const shards = leases.map(({ shard }) => shard);
    const epochs = leases.map(({ generation }) => generation);
    return awaitAll([
      shards.length > 0 && run(client, gatesStatement, [name, shards]),
      shards.length > 0 && assertTopology(client, { kind: 'writer', collection: name, shards, epochs }),
      run(client, settledStatement, [collection.name, used, true]),
    ]);
  }

  useTimestamp(hlc: HlcValue): Promise<unknown> {
    return run(this.#client, timestampStatement, [String(hlc)]);
  }

  raiseTimestamp(notBeforeMs: number): Promise<unknown> {
    return run(this.#client, leastTimestampStatement, [String(hlcFromMs(notBeforeMs))]);
  }

  async upsert(
    collection: CollectionRow,
    items: readonly WriteItem[],
    onlyNew: boolean,
  ): Promise<readonly WrittenKey[]> {
    const { vectorType } = collection.definition;
    const vectorOid = await this.#node.vectorOid(sentAs[vectorType]);
    return upsertItems(
      { ...this.#options(collection), parts: [], vectorType, vectorOid, onlyNew },
      items.toSorted((a, b) => byBytes(a.id, b.id)),
    );
  }

  patch(collection: CollectionRow, item: PatchItem, request: RequestIdentity): Promise<WrittenPatch> {
    const { vectorType, conflicts } = collection.definition;
    const options = { ...this.#options(collection), vectorType, mergesColumns: mergesColumns(conflicts) };
    return patchOne(options, { request, item });
  }

  delete(collection: CollectionRow, items: readonly KeyItem[]): Promise<readonly WrittenKey[]> {
    return deleteItems(this.#options(collection), items);
  }

  read(collection: CollectionRow, ids: readonly string[]): Promise<Map<string, StoredRow>> {
    return readRows(this.#client, collection, ids, { siblings: false });
  }

  async lock(collection: CollectionRow, ids: readonly string[]): Promise<Map<string, StoredRow>> {
    const client = this.#client;
    const { table, name } = collection;
    const keys = textArray(ids);
    const lockRows = () => run(client, lockRowsStatement(table, 'no key update'), [keys]);
    const lockMissing = statement(
      `select pgquorum.lock_keys($2, array(select u.id from unnest($1::text[]) u(id) where not exists (
        select from ${quoteTable(tableNameOf(table))} t where ${hasIdSql(table, 't', 'u.id')} offset 0)))`,
    );
    for (;;) {
      const [, , again, rows] = await awaitAll([
        lockRows(),
        run(client, lockMissing, [keys, name]),
        // Lock the rows again: the transaction that held the lock on a missing key may have inserted its row.
        lockRows(),
        this.read(collection, ids),
      ]);
      if ([...rows.values()].filter(({ present }) => present).length === again.rowCount) return rows;
    }
  }

  async readTriggeredKeys(): Promise<CollectionKeys[]> {
    const client = this.#client;
    const [, , { rows }] = await awaitAll([
      run(client, statement('set constraints all immediate'), []),
      run(client, statement('set constraints all deferred'), []),
      run<{ lines: string }>(client, statement(`select current_setting('pgquorum.triggered') as lines`), []),
    ]);
    const lines = rows[0]!.lines
      .split('\n')
      .slice(1)
      .map((line) => JSON.parse(line) as [collection: string, ids: string[]]);
    return awaitAll(
      [...Map.groupBy(lines, ([name]) => name)].map(async ([name, linesOfCollection]) => ({
        // The write has locked the table, so the collection still exists.
        collection: (await readCollection(client, name))!,
        ids: linesOfCollection.flatMap(([, ids]) => ids),
      })),
    );
  }

  readStates(
    collection: CollectionRow,
    ids: readonly string[],
    deadline: Deadline,
  ): Promise<ReadonlyMap<string, WriteChange> | null> {
    const keys = ids.map((id) => keyOf(collection, id));
    return this.#states.readUncommitted(this.#client, this.#node, {
      table: collection.table,
      keys,
      deadline,
    });
  }

  async find(collection: CollectionRow, { filter, shards, max }: RowsWanted): Promise<string[]> {
    const indexes = await indexesFor(this.#client, collection, filter, 'page');
    return findIds(max, (page) => readPage(this.#client, collection, { ...page, filter, shards, indexes }));
  }

  async passes(collection: CollectionRow, id: string, filter: Filter): Promise<boolean> {
    const { table } = collection;
    const values: unknown[] = [id];
    const passes = rowFilterSql(collection, filter, { bind: (value) => `$${values.push(value)}` });
    const { rowCount } = await this.#client.query(
      `select from ${quoteTable(tableNameOf(table))} t
        where ${hasIdSql(table, 't', '$1::text')} and (${passes}) is true`,
      values,
    );
    return rowCount !== 0;
  }

  deletePassing(
    collection: CollectionRow,
    filter: Filter | null,
    ids: readonly string[],
  ): Promise<WrittenKey[]> {
    return changeRows(this.#options(collection), collection, { filter, metadata: null }, ids);
  }

  ping(): Promise<unknown> {
    return run(this.#client, pingStatement, []);
  }

  commit(marker: Marker, progress: CommitProgress): Promise<unknown> {
    this.#state = 'closed';
    return committingAtOnce(this.#client, progress, () => this.mark(marker));
  }

  async mark({ uuid, answer, writers, confirmedAs, fence, record, epochs }: Marker): Promise<number> {
    const client = this.#client;
    const [, , , { rows }] = await awaitAll([
      awaitAll(
        epochs.map(({ collection, ids, generation }) =>
          raiseEpochs(this.#options(collection), ids, generation),
        ),
      ),
      fence && assertTopology(client, { kind: 'lease', ...fence }),
      record &&
        run(client, recordStatement, [
          uuid,
          record.request,
          record.bodyHash,
          record.content,
          record.hasTwoPhases,
        ]),
      run<{ index: number }>(client, markStatement, [uuid, answer, markersKeptMs, confirmedAs, writers]),
    ]);
    return rows[0]!.index;
  }

  prepare(id: string): Promise<void> {
    this.#state = 'closed';
    return prepare(this.#client, { id, node: this.#node.name });
  }

  endPrepared(id: string, how: Ending): Promise<boolean> {
    return endPrepared(this.#client, { id, node: this.#node.name }, how);
  }

  async end(failure?: unknown): Promise<unknown> {
    if (this.#state === 'open') await rollBack(this.#client);
    this.#state = 'closed';
    return this.#session.release(failure);
  }

  /**
   * Lowers `idle_in_transaction_session_timeout` to the time that is left. The server restarts that timeout after each
   * statement, so a frozen gateway could otherwise keep its locks too long.
   */
  #shortenIdleLimit(): Promise<unknown> | undefined {
    const ageMs = monotonicMs() - this.#joinedMs;
    if (ageMs - this.#limitedAtMs < idleSlackMs) return undefined;
    this.#limitedAtMs = ageMs;
    const leftMs = Math.ceil(Math.max(0, this.#limits.timeoutMs - ageMs));
    return run(this.#client, idleLimitStatement, [String(leftMs + idleSlackMs)]);
  }

  #options({ table }: CollectionRow): TransactionOptions {
    const { timeoutMs } = this.#limits;
    return { client: this.#client, table, timeoutMs, progress: { commitSent: false }, expected: [] };
  }
}
