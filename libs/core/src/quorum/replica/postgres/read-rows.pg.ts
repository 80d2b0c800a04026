/** Reads the rows and tombstones of keys on one node. */
import type pg from 'pg';
import { hasAcknowledgedSql } from '../../../changelog/index.pg.ts';
import type { Node } from '../../../nodes/index.pg.ts';
import type { CollectionRow } from '../../../tables/catalog.pg.ts';
import { embeddingColumn, metadataColumn, type CollectionTable } from '../../../tables/definition.ts';
import { inVersions, isVersionOfSql } from '../../../tables/key-sql.ts';
import {
  chosenByIds,
  columnTextSql,
  idSql,
  otherColumnsSql,
  type IsChosen,
} from '../../../tables/row-address.ts';
import { versionTable } from '../../../tables/trigger.ts';
import { statement, type NamedStatement } from '../../../tables/write-statements.ts';
import { PgquorumError } from '../../../platform/errors/error.ts';
import { wallClockMs } from '../../../platform/runtime.ts';
import { runPrepared, type Querying } from '../../../postgres/driver/statements.pg.ts';
import { flushIfBehindSql } from '../../../postgres/flush.pg.ts';
import { quoteName, quoteTable, quoteText } from '../../../postgres/identifier.ts';
import { flushedUpTo } from '../../../replication/index.ts';
import type { Digest, Digests, StoredRow } from '../port.ts';

export interface RowsWanted {
  readonly siblings: boolean;
  readonly columns?: boolean | undefined;
  /** Also return which writes of the key the node has seen. */
  readonly seen?: boolean;
}

/** After the full join, a key column is null only if that side has no row. */
const isThere = (table: CollectionTable, alias: string): string =>
  `${alias}.${quoteName(table.key[0]!.name)} is not null`;
const eitherId = (table: CollectionTable): string =>
  `case when ${isThere(table, 't')} then ${idSql(table, 't')} else ${idSql(inVersions(table), 'v')} end`;

/** SQL: a JSON array of the open conflicts of a key, oldest loser first. */
const siblingsSql = (table: CollectionTable, key: string): string =>
  `coalesce((select jsonb_agg(jsonb_build_object('id', c.id, 'deleted', c.loser_deleted, 'row', c.loser_row
      || jsonb_build_object('embedding', c.loser_row -> ${quoteText(embeddingColumn(table) ?? '')}),
    'hlc', c.loser_hlc::text, 'origin', c.loser_origin, 'counter', c.loser_counter::text, 'clock', c.loser_clock)
     order by c.loser_hlc, c.loser_origin, c.loser_counter)
   from pgquorum.conflict c
   where c.collection = ${quoteText(table.collection)} and c.key = ${key} and c.state = 'open'), '[]')`;

/**
 * Caches the statements of each collection. An entry expires when the gateway reloads the collection, which it does
 * every second.
 */
const statements = new WeakMap<CollectionRow, Map<string, NamedStatement>>();

function rowsStatement(
  collection: CollectionRow,
  wanted: RowsWanted,
  { isOne, isChosen }: { readonly isOne: boolean; readonly isChosen: IsChosen },
): NamedStatement {
  let known = statements.get(collection);
  if (known === undefined) statements.set(collection, (known = new Map()));
  const kind = `${isOne} ${wanted.siblings} ${wanted.columns === true} ${wanted.seen === true}`;
  let found = known.get(kind);
  if (found === undefined) known.set(kind, (found = makeStatement(collection, wanted, isChosen)));
  return found;
}

/** Reads open conflicts in the same statement as the row, so that both come from one snapshot. */
function makeStatement(
  { table, definition: { conflicts } }: CollectionRow,
  wanted: RowsWanted,
  isChosen: IsChosen,
): NamedStatement {
  const crdt =
    conflicts.crdt === undefined
      ? ''
      : `, pgquorum.crdt_values(v.crdt, ${quoteText(JSON.stringify(conflicts.crdt))}) as crdt`;
  const siblings = wanted.siblings ? `, ${siblingsSql(table, eitherId(table))} as siblings` : '';
  const columns = wanted.columns ? `, ${otherColumnsSql(table, 't')}::text as columns` : '';
  const seen = wanted.seen === true ? ', coalesce(v.seen, v.clock) as seen' : '';
  const derived = table.embedded ? `, pgquorum.derived_from(v.request, v.counter) as "derivedFrom"` : '';
  return statement(
    `select ${eitherId(table)} as id, ${isThere(table, 't')} as present,
      ${columnTextSql('t', embeddingColumn(table))} as embedding,
      ${columnTextSql('t', metadataColumn(table))} as metadata, v.hlc::text as hlc, v.origin,
      v.counter::text as counter, v.clock${crdt}${siblings}${columns}${seen}${derived}
     from (select * from ${quoteTable({ schema: table.schema, name: table.table })} r where ${isChosen(table, 'r')}) t
     full join (select * from ${versionTable(table)} r where ${isChosen(inVersions(table), 'r')}) v
     on ${isVersionOfSql(table, 'v', 't')}`,
  );
}

/** Returns rows by id. Leaves out keys that have neither a row nor a version. */
export async function readRows(
  client: Querying,
  collection: CollectionRow,
  ids: readonly string[],
  wanted: RowsWanted,
): Promise<Map<string, StoredRow>> {
  const { isChosen, value } = chosenByIds(ids);
  const result = await runPrepared<StoredRow>(client, {
    ...rowsStatement(collection, wanted, { isOne: ids.length === 1, isChosen }),
    values: [value],
  });
  return new Map(result.rows.map((row) => [row.id, row]));
}

const digestsSql = (table: CollectionTable, isChosen: IsChosen): string =>
  `select ${idSql(inVersions(table), 'v')} as id, v.origin, v.counter::text as counter,
    coalesce(v.seen, v.clock) as seen from ${versionTable(table)} v where ${isChosen(inVersions(table), 'v')}`;

/** Reads only the versions of keys, and does the work of `checkConfirmed` in the same statement. */
export async function readConfirmedDigests(
  client: Querying,
  node: Node,
  { table }: CollectionRow,
  ids: readonly string[],
): Promise<Digests> {
  const { isChosen, value } = chosenByIds(ids);
  const { rows } = await runPrepared<Digest | { id: null }>(client, {
    ...statement(
      `select d.* from pgquorum.node n left join (${digestsSql(table, isChosen)}) d on true
        where ${hasAcknowledgedSql}`,
    ),
    values: [value],
  });
  if (rows.length === 0) throw notConfirmed(node);
  return new Map(rows.flatMap((row) => (row.id === null ? [] : [[row.id, row]])));
}

const confirmedStatement = statement(`select ${hasAcknowledgedSql} as confirmed from pgquorum.node n`);

/**
 * Throws if the node may lack writes that it has acknowledged, as a restored database does until its resync is done.
 */
export async function checkConfirmed(client: pg.PoolClient, node: Node): Promise<void> {
  const { rows } = await client.query<{ confirmed: boolean }>(confirmedStatement);
  if (rows[0]?.confirmed !== true) throw notConfirmed(node);
}

const notConfirmed = ({ name }: Node): PgquorumError =>
  new PgquorumError(
    'node_unreachable',
    `the database of node ${name} was restarted or replaced, and the other nodes have not confirmed it yet`,
  );

/**
 * Call this after a statement that reads the versions of these keys. Resolves when those versions are on the node's
 * disk. The flush may be pipelined with the read, but must be outside the transaction of the read. It does not wait for
 * standbys.
 */
export async function flushVersions(
  client: Querying,
  { table }: CollectionRow,
  ids: readonly string[],
): Promise<void> {
  const { isChosen, value } = chosenByIds(ids);
  await runPrepared(client, {
    ...statement(
      `select set_config('synchronous_commit', 'local', true) from (${flushIfBehindSql}
        and exists (select from ${versionTable(table)} v
          where ${isChosen(inVersions(table), 'v')} and v.hlc > $2::bigint)) flushed`,
    ),
    values: [value, String(flushedUpTo(wallClockMs()))],
  });
}
