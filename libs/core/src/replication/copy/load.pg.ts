/**
 * Loads states into a node that has none of their keys. The bytes of a binary `copy` pass from one server to the other,
 * and nothing is parsed or merged. That costs a fraction of an apply transaction.
 *
 * A load is only an optimization. It writes what a merge into absent keys would write, or nothing. If a key appears on
 * the target meanwhile, the load fails on the primary key. The caller then merges the states instead.
 */
import type { Readable } from 'node:stream';
import { finished } from 'node:stream/promises';
import type pg from 'pg';
import { binarySql, type PublishedCollection } from '../../changelog/index.pg.ts';
import { columnsFingerprintSql } from '../../postgres/expressions.ts';
import { tableNameOf } from '../../tables/definition.ts';
import { epochSql } from '../../tables/epoch.ts';
import { inVersions, isVersionOfSql, keyColumnsSql } from '../../tables/key-sql.ts';
import { keyTextSql, versionTable } from '../../tables/trigger.ts';
import { hasCode } from '../../platform/errors/error.ts';
import { isStatementError } from '../../postgres/classify.ts';
import { copyIn } from '../../postgres/driver/copy-in.pg.ts';
import { copyOut } from '../../postgres/driver/copy-out.pg.ts';
import { quoteTable, quoteText } from '../../postgres/identifier.ts';
import { awaitAll } from '../../postgres/await-all.ts';
import { begin, rollBack } from '../../postgres/transaction.pg.ts';
import type { ApplySession } from '../apply/target/session.pg.ts';
import type { TargetTable } from '../apply/target/target-table.ts';
import {
  checkShardsSql,
  copyRowsSql,
  tableStateAsOriginSql,
  tableStateAsReplicaSql,
} from '../apply/transaction/statements.ts';

export interface Load {
  /** The source. Its open transaction keeps the chosen states stable. A refused load may abort that transaction. */
  readonly from: pg.Client;
  readonly source: PublishedCollection;
  /** SQL: a condition on the version `v`. None of these keys may have CRDT fields or a conflict record. */
  readonly chosen: string;
  /** How many of these versions have a row. */
  readonly rows: number;
  readonly hasTombstones: boolean;
  readonly shards: readonly number[];
  readonly withRequests: boolean;
  /** If true, states under the target's purge horizon are loaded too (see `CopyRequest`). */
  readonly copied: boolean;
  /** Called before the target commits. Must make the states durable on the source, and may end its transaction. */
  readonly beforeCommit: () => Promise<unknown>;
}

/** The lock timeout is short, as for a merge, so that the load yields to users and to the apply of change logs. */
const settings = { lock_timeout: 300, 'pgquorum.apply': 'on', synchronous_commit: 'on' };

const versionColumns = 'epoch, hlc, origin, counter, clock, seen, deleted, shard, request, crdt';

/** Returns the target's table if it has exactly the source's columns, and accepts their binary form. Otherwise null. */
export async function loadableTable(
  session: ApplySession,
  source: PublishedCollection,
): Promise<TargetTable | null> {
  session.catalog.forget(source.collection);
  const table = await session.catalog.table(source.collection).catch((cause: unknown) => {
    if (!hasCode(cause, 'schema_drift')) throw cause;
    return null;
  });
  if (table === null || !table.copyable || table.deferrable.length > 0) return null;
  const written = table.columns.filter(({ generated }) => !generated);
  const fits = written.every(
    ({ name, type, shape, named }) =>
      shape === null &&
      named === null &&
      source.columns.some((column) => column.name === name && column.type === type && column.send !== null),
  );
  return fits && written.length === source.columns.length ? table : null;
}

/** Returns false if nothing was loaded. Rejects only if a connection is lost. */
export async function loadStates(session: ApplySession, table: TargetTable, load: Load): Promise<boolean> {
  const { client } = session;
  let isLoaded = false;
  try {
    const [, , roles] = await awaitAll([
      begin(client, { settings }),
      session.setCommitTime(),
      client.query<{ role: string }>(checkShardsSql, [table.collection, load.shards]),
    ]);
    if (roles.rows.filter(({ role }) => role !== 'none').length < load.shards.length) return false;
    // The number of rows differs if a row was deleted without firing the triggers. The version of such a row must not
    // be copied.
    if ((await copyTables(client, table, load)) !== load.rows || !(await isAsExpected(session, table, load)))
      return false;
    if (load.hasTombstones && (await hidesRow(client, table, load))) return false;
    await load.beforeCommit();
    await client.query('commit');
    return (isLoaded = true);
  } catch (cause) {
    if (!isStatementError(cause)) throw cause;
    return false;
  } finally {
    if (!isLoaded) await rollBack(client);
  }
}

/** Copies the rows first and then their versions, which is the order of every write. Returns the number of rows. */
async function copyTables(
  to: pg.Client,
  table: TargetTable,
  { from, source, chosen, withRequests }: Load,
): Promise<number> {
  const versions = versionTable(table);
  const keys = keyColumnsSql(inVersions(table));
  const columns = source.columns.map(({ name }) => table.columns.find((column) => column.name === name)!);
  const values = source.columns.map((column) => binarySql(source, column, 't'));
  const rows = await pipe(
    [
      from,
      `select ${values.join(', ')} from ${versions} v
      join ${quoteTable({ schema: source.schema, name: source.table })} t
      on ${isVersionOfSql(table, 'v', 't')} where not v.deleted and ${chosen}`,
    ],
    [to, copyRowsSql(table, columns)],
  );
  await pipe(
    [from, `select ${keys}, ${versionColumns}, true from ${versions} v where ${chosen}`],
    [to, `copy ${versions} (${keys}, ${versionColumns}, applied) from stdin (format binary)`],
  );
  if (withRequests)
    await pipe(
      [
        from,
        `select r.collection, r.key, r.request, r.origin, r.counter, r.hlc, r.clock,
        coalesce((v.clock ->> r.origin::text)::bigint, 0) < r.counter from ${versions} v join pgquorum.request r
        on r.collection = ${quoteText(table.collection)} and r.key = ${keyTextSql(inVersions(table), 'v.')}
        where ${chosen}`,
      ],
      [
        to,
        `copy pgquorum.request (collection, key, request, origin, counter, hlc, clock, came_superseded)
        from stdin (format binary)`,
      ],
    );
  return rows;
}

/** Returns the number of rows. The source waits while the target is slow, so only a few blocks are in memory. */
async function pipe(
  [from, query]: readonly [pg.Client, string],
  [to, copy]: readonly [pg.Client, string],
): Promise<number> {
  let messages = 0;
  const stream: Readable = copyOut(from, `copy (${query}) to stdout (format binary)`, () => (messages += 1));
  const ended = finished(stream).catch(() => undefined); // the call of `copyIn` reports the error
  try {
    await copyIn(to, copy, stream.iterator({ destroyOnReturn: false }));
  } finally {
    // If the target has refused the data, read and discard the rest, so that the connection to the source stays usable.
    stream.resume();
    await ended;
  }
  // Each message is one row, except the last one: the trailer of the binary format.
  return messages - 1;
}

/**
 * Whether a loaded tombstone has the key of an existing row. This happens if the target has a row without a version: no
 * primary key refuses the tombstone then. A merge would give that row a version first.
 */
async function hidesRow(client: pg.Client, table: TargetTable, { chosen }: Load): Promise<boolean> {
  const { rows } = await client.query(
    `select from ${versionTable(table)} v join ${quoteTable(tableNameOf(table))} t on ${isVersionOfSql(table, 'v', 't')}
     where v.deleted and ${chosen} limit 1`,
  );
  return rows.length > 0;
}

/**
 * Checks that the tables, the epoch and the purge horizons allow the load. Call it after the `copy` statements: both
 * tables are locked then, and the horizons include every version that was purged before.
 */
async function isAsExpected(
  { client, replicaRole }: ApplySession,
  table: TargetTable,
  { from, source, shards, copied }: Load,
): Promise<boolean> {
  const relation = quoteText(quoteTable({ schema: source.schema, name: source.table }));
  const [here, there] = await awaitAll([
    client.query<
      [
        fingerprint: string,
        hasTriggers: boolean,
        acts: boolean,
        losers: null,
        horizons: unknown,
        epoch: string,
      ]
    >({
      text: (replicaRole ? tableStateAsReplicaSql : tableStateAsOriginSql)(table),
      values: [table.collection, [], shards],
      rowMode: 'array',
    }),
    from.query<{ fingerprint: string; epoch: string }>(
      `select ${columnsFingerprintSql(`${relation}::regclass`)} as fingerprint, ${epochSql('$1')}::text as epoch`,
      [table.collection],
    ),
  ]);
  const [fingerprint, hasTriggers, , , horizons, epoch] = here.rows[0]!;
  const isSame =
    fingerprint === table.columnsFingerprint &&
    there.rows[0]!.fingerprint === source.columnsFingerprint &&
    epoch === there.rows[0]!.epoch;
  // Refuse the load if the table has triggers, which may change what is written. Unless `copied` is set, also refuse it
  // if there is a purge horizon: a loaded version might belong to a purged key.
  return isSame && !hasTriggers && (copied || horizons === null);
}

/** Returns the parts of a key as typed SQL literals, because a `copy` statement takes no parameters. */
export const keyValuesSql = (types: readonly string[], texts: readonly string[]): string =>
  texts.map((text, at) => `${quoteText(text)}::text::${types[at]}`).join(', ');
