/**
 * Deletes or patches the rows that pass a filter, a batch of keys at a time:
 *
 * 1. The keys are found on as many replicas as the level needs. So every write that was acknowledged at QUORUM is seen
 *    on at least one replica, however far the others lag.
 * 2. The keys go through the normal write path (WriteExecutor). The coordinator first fetches their latest writes from
 *    a majority. Then it locks the rows, tests the filter again, and changes those that still pass. Patches are fenced
 *    like patches by id (../writes/patch-reservations.ts).
 *
 * A batch that is repeated under the same idempotency key writes nothing again, and has the same count.
 */
import type { CollectionRow } from '../tables/catalog.pg.ts';
import { mergesColumns } from '../tables/conflict-rules.ts';
import { metadataColumn, tableNameOf } from '../tables/definition.ts';
import { sameKeySql } from '../tables/key-sql.ts';
import { hasAnyIdSql, idSql } from '../tables/row-address.ts';
import { lockRowsStatement, versionsStatement } from '../tables/write-statements.ts';
import { weakest } from '../model/consistency.ts';
import { shardOf } from '../model/placement/partitioning.ts';
import type { Consistency } from '../platform/config/choices.ts';
import { PgquorumError } from '../platform/errors/error.ts';
import { textArray } from '../postgres/binary-array.ts';
import { quoteName, quoteTable } from '../postgres/identifier.ts';
import { awaitAll } from '../postgres/await-all.ts';
import {
  checkVersioned,
  run,
  writeInSteps,
  type PostgresReplica,
  type TransactionOptions,
} from '../quorum/index.pg.ts';
import {
  commitReserved,
  metadataBytesMax,
  rowKind,
  tokenText,
  votingOf,
  type Attempt,
  type GroupWrite,
  type KeyItem,
  type LevelReader,
  type NodeOutcome,
  type ReservedItem,
  type WriteContext,
  type WriteKind,
  type WriteExecutor,
  type WrittenKey,
} from '../quorum/index.ts';
import { rowFilterSql } from './filters/filter-sql.ts';
import type { Bind } from './filters/filter.ts';
import type { RowChange } from './row-change.ts';
import type { RowScanner } from './scanner.pg.ts';

/** The most rows that a request changes by itself. It is also the size of the first batch of a job. */
export const batchRows = 500;

export interface Batch {
  readonly ids: readonly string[];
  /** The next batch begins after this key. Null: this is the last one. */
  readonly next: string | null;
}

export interface ChangedRows {
  readonly count: number;
  /** The level that all writes have reached. */
  readonly consistency: Consistency;
  readonly token: string | null;
}

export interface ChangerParts {
  readonly scanner: RowScanner;
  readonly executor: WriteExecutor;
  readonly levels: LevelReader;
}

export class RowChanger {
  readonly #parts: ChangerParts;

  constructor(parts: ChangerParts) {
    this.#parts = parts;
  }

  async find(
    { collection, deadline, level }: WriteContext,
    { filter }: RowChange,
    after: string | null,
    limit = batchRows,
  ): Promise<Batch> {
    const columns = { embedding: null, metadata: false, crdt: false };
    const scan = { collection, deadline, level, filter, columns, after, limit, feedsWrite: true };
    const { rows, next } = await this.#parts.scanner.page(scan);
    return { ids: rows.map(({ id }) => id), next };
  }

  /** Changes the rows with these ids. Throws the first error, even if rows on other nodes have been changed. */
  async write(context: WriteContext, change: RowChange, ids: readonly string[]): Promise<ChangedRows> {
    const { collection, deadline, level } = context;
    const items = ids.map((id) => ({ id, shard: shardOf(id, collection.table) }));
    const { results, token } = await this.#parts.executor.write(
      context,
      items.map((item) => ({ ok: true, item })),
      changing(change),
    );
    throwFirstError(results);
    // A row that does not pass the filter on its coordinator may still pass on other replicas, for example if an
    // earlier try has deleted it there and then failed. Reading the unchanged rows at the request's consistency level
    // makes read repair copy the coordinator's state to the other replicas.
    const left = items.filter((_, at) => 'error' in results[at]!);
    const read =
      level === 'one' || left.length === 0
        ? []
        : (
            await this.#parts.levels.read(collection, left, { level, deadline, siblings: false, token: null })
          ).values();
    throwFirstError([...read]);
    const reached = results.flatMap((result) => ('error' in result ? [] : [result.reached ?? level]));
    return { count: reached.length, consistency: weakest(reached) ?? level, token: tokenText(token) };
  }
}

function throwFirstError(results: readonly (object | { readonly error: PgquorumError })[]): void {
  for (const result of results)
    if ('error' in result && result.error.code !== 'vector_not_found') throw result.error;
}

/** Keys whose row does not pass the filter count as not found. */
function changing(change: RowChange): WriteKind<KeyItem> {
  const { metadata } = change;
  const write: GroupWrite<ReservedItem, NodeOutcome> = {
    commitOn: (replica: PostgresReplica, group) =>
      replica.writeRows(group, (options) =>
        writeInSteps(options, async (items) => {
          const { collection } = group;
          const ids = items.map(({ id }) => id);
          const isMerged = metadata !== null && mergesColumns(collection.definition.conflicts);
          const mergedColumns = isMerged ? [metadataColumn(collection.table)!] : [];
          const [written] = await awaitAll([
            changeRows(options, collection, change, ids),
            replica.useReservations(options, items, mergedColumns),
          ]);
          return written;
        }),
      ),
  };
  if (metadata === null) return rowKind(write);

  const caughtUp = rowKind(write, () => false);
  const voting = (attempt: Attempt, item: KeyItem) =>
    votingOf(attempt, { ...item, metadata, embedding: undefined, operations: null, ifMatch: null });
  return {
    ...caughtUp,
    voting,
    commit(attempt, items) {
      if (items.every((item) => voting(attempt, item) === null)) return caughtUp.commit(attempt, items);
      return commitReserved(attempt, items, async (reserved) => {
        await reserved.catchUp();
        return caughtUp.commit(reserved.attempt, reserved.items);
      });
    },
  };
}

/** Changes those of the rows that pass the filter, in a transaction that has begun. */
export async function changeRows(
  options: TransactionOptions,
  collection: CollectionRow,
  change: RowChange,
  keys: readonly string[],
): Promise<WrittenKey[]> {
  const { client, table } = options;
  const ids = textArray(keys);
  const values: unknown[] = [ids];
  const text = changeSql(collection, change, (value) => `$${values.push(value)}`);
  const [, changed, versions] = await awaitAll([
    run(client, lockRowsStatement(table, change.metadata === null ? 'update' : 'no key update'), [ids]),
    // A separate statement after the lock: its snapshot includes the writes that the lock waited for.
    client.query<{ id: string; isTooLarge: boolean }>(text, values),
    run<WrittenKey>(client, versionsStatement(table), [ids]),
  ]);
  if (changed.rows.some(({ isTooLarge }) => isTooLarge))
    throw new PgquorumError(
      'invalid_metadata',
      `metadata: this patch would make the metadata of a row larger than ${metadataBytesMax} bytes`,
    );
  const done = new Set(changed.rows.map(({ id }) => id));
  const written = versions.rows.filter(({ id }) => done.has(id));
  await checkVersioned(options, [...done], written);
  return written;
}

/** $1: the ids. `is true` keeps the server from using an index on the metadata instead of the keys. */
function changeSql(collection: CollectionRow, { filter, metadata }: RowChange, bind: Bind): string {
  const { table } = collection;
  const rows = quoteTable(tableNameOf(table));
  const passes = rowFilterSql(collection, filter, { bind });
  const chosen = `${hasAnyIdSql(table, 't')} and (${passes}) is true`;
  const id = `${idSql(table, 't')} as id`;
  if (metadata === null)
    return `delete from ${rows} t where ${chosen} returning ${id}, false as "isTooLarge"`;
  const column = quoteName(metadataColumn(table)!);
  // Metadata that is already too large is accepted if it does not grow, as in a patch by id. The subquery sees the row
  // as it was before the update.
  return `update ${rows} t set ${column} = pgquorum.merge_patch(t.${column}, ${bind(metadata)}::jsonb) where ${chosen}
    returning ${id}, case when octet_length(t.${column}::text) > ${metadataBytesMax} then
      octet_length(t.${column}::text) > (select coalesce(octet_length(o.${column}::text), 0) from ${rows} o
        where ${sameKeySql(table, 'o', 't')}) else false end as "isTooLarge"`;
}
