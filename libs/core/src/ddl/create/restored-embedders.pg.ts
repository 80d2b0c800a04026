/**
 * Repairs a node that was restored to a state from before an embedder started. Such a node takes writes without the
 * embedder's trigger, so a changed text keeps its old vector. The renumbering of the node calls this before replication
 * resumes (membership/identity/identity.pg.ts).
 *
 * Invariant: when the node replicates again, it has the triggers of all embedders, and the rows that it has written
 * since the restore wait for new embeddings. Nothing records whether such a write has changed the text or the
 * vector. A user may have sent that vector, so the row is kept in a closed conflict record.
 */
import type pg from 'pg';
import { collectionNamed, type Topology } from '../../topology/index.ts';
import { listCollections, lockCollections, readCollection } from '../../tables/catalog.pg.ts';
import {
  embeddedColumns,
  embeddingColumn,
  isEmbeddedAlike,
  tableNameOf,
  type CollectionDefinition,
  type CollectionTable,
} from '../../tables/definition.ts';
import { hasColumnsSql, hasTextSql } from '../../tables/embedder-sql.ts';
import { isVersionOfSql, keyColumnsSql, sameKeySql } from '../../tables/key-sql.ts';
import { columnsSql, rowTextsSql, type TableColumn } from '../../tables/row-statements.ts';
import { keyPartTextsSql, keyTextSql, versionTable } from '../../tables/trigger.ts';
import type { Logger } from '../../platform/observability/logger.ts';
import { isLockConflict, isStatementError } from '../../postgres/classify.ts';
import { quoteName, quoteTable } from '../../postgres/identifier.ts';
import { becomeReplica } from '../../postgres/rights.pg.ts';
import { transactionWith } from '../../postgres/transaction.pg.ts';
import { readState, redefine } from './reconcile-collection.pg.ts';

/** The lock timeout is short, because users queue behind a waiting lock request. */
const settings = { lock_timeout: 1000 };

/** The node's writes since the restore must have its new number. Throws while a table is locked. May be repeated. */
export async function recoverEmbedders(
  client: pg.Client,
  topology: Topology,
  { node, logger }: { readonly node: string; readonly logger: Logger },
): Promise<void> {
  for (const { name, epoch } of await listCollections(client)) {
    const decided = collectionNamed(topology, name);
    const definition = decided.epoch === epoch ? decided.live?.definition : undefined;
    if (definition === undefined || embeddedColumns(definition).length === 0) continue;
    try {
      await transactionWith(client, { settings }, () =>
        adoptEmbedders(client, { name, revision: decided.revision, definition }, node),
      );
      await transactionWith(client, { settings }, () => removeUnwatched(client, name));
    } catch (cause) {
      // A table that refuses the update must not keep all other tables from replicating.
      if (!isStatementError(cause) || isLockConflict(cause)) throw cause;
      logger.error(
        { err: cause, collection: name },
        'texts that were changed on this node since its restore may have old embeddings: set these to null',
      );
    }
  }
}

/**
 * Takes only the embedders from a decided definition that the node could not reconcile. The rest of that definition may
 * depend on a schema change, which cannot arrive before replication resumes.
 */
async function adoptEmbedders(
  client: pg.Client,
  decided: { readonly name: string; readonly revision: number; readonly definition: CollectionDefinition },
  node: string,
): Promise<void> {
  await lockCollections(client);
  const state = await readState(client, decided.name);
  const { here } = state;
  if (here === null || !state.hasItsTable || state.done.revision >= decided.revision) return;
  let { definition } = here;
  for (const column of embeddedColumns(decided.definition)) {
    if (isEmbeddedAlike(column, here.table.embedded?.columns)) continue;
    const { name: into, dimension, embedder } = column;
    const table = { ...here.table, embedded: { text: embedder, columns: [column] } };
    if ((await client.query(`select where ${hasColumnsSql(table)}`)).rowCount === 0) continue;
    definition =
      into === embeddingColumn(definition)
        ? { ...definition, embedder }
        : { ...definition, nextEmbedder: { ...embedder, into, dimension } };
  }
  if (definition !== here.definition) await redefine(client, here, { definition, map: [] }, { node, state });
}

/** Removes the vectors by derived writes, so that the repair makes no write of a user lose. */
async function removeUnwatched(client: pg.Client, name: string): Promise<void> {
  const { rows } = await client.query<{ unwatched: string[] }>(
    `select r.unwatched from pgquorum.reconciled r where r.collection = $1 and r.unwatched <> '{}' for update`,
    [name],
  );
  const table = (await readCollection(client, name))?.table;
  if (rows[0] === undefined || table?.embedded === undefined) return;
  await client.query('set local pgquorum.derives = on; set local pgquorum.scope = node');
  await client.query('set local enable_partition_pruning = off'); // else Postgres 18 may crash after the row locks
  await becomeReplica(client, 'local');
  const { rows: columns } = await client.query<TableColumn>(columnsSql, [table.schema, table.table]);
  for (const { name: column } of table.embedded.columns)
    if (rows[0].unwatched.includes(column)) await client.query(removeSql(table, column, columns), [name]);
  await client.query(`update pgquorum.reconciled set unwatched = '{}' where collection = $1`, [name]);
}

/** Only this node makes these records, so their ids may be random. $1: the collection. */
function removeSql(table: CollectionTable, column: string, columns: readonly TableColumn[]): string {
  const target = quoteTable(tableNameOf(table));
  return `with unwatched as materialized (
      select ${keyColumnsSql(table, 't.')}, ${rowTextsSql(columns, 't')} as __row
      from ${target} t, ${versionTable(table)} v, pgquorum.node n
      where ${isVersionOfSql(table, 'v', 't')} and v.clock ? n.number::text
        and t.${quoteName(column)} is not null and ${hasTextSql(table, 't')} for no key update of t
    ), kept as (
      insert into pgquorum.conflict (id, collection, key, key_texts, shard, kind,
        loser_epoch, loser_hlc, loser_origin, loser_counter, loser_clock, loser_deleted, loser_row,
        winner_hlc, winner_origin, winner_counter, state, state_hlc, state_origin, applied, decided_by, reason)
      select gen_random_uuid(), $1, ${keyTextSql(table, 'u.')},
        to_jsonb(array[${keyPartTextsSql(table, 'u.', ' collate "C"')}]), v.shard, 'replaced',
        v.epoch, v.hlc, v.origin, v.counter, v.clock, false, u.__row,
        v.hlc, v.origin, v.counter, 'superseded', greatest(v.hlc, pgquorum.now_hlc()), v.origin, false, 'embedder',
        'the row is embedded again, because a restored node wrote it before it knew of the embedder'
      from unwatched u join ${versionTable(table)} v on ${isVersionOfSql(table, 'v', 'u')}
    )
    update ${target} t set ${quoteName(column)} = null from unwatched u where ${sameKeySql(table, 't', 'u')}`;
}
