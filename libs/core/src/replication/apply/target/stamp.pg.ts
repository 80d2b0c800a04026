/**
 * Creates versions for rows that were written or deleted without firing the triggers: rows without a version, and rows
 * whose presence contradicts their version. The new versions get a dot of this node and the lowest possible hlc, so
 * that any real write wins over them. They must be published as writes of this node. So this uses a plain session, not
 * one that tags its changes as replicated.
 */
import type { NodeAddress } from '../../../platform/config/settings.ts';
import type pg from 'pg';
import { supersedeOpenSql } from '../../../model/changes/conflict-record.ts';
import { transaction } from '../../../postgres/transaction.pg.ts';
import {
  hasGivenKeySql,
  inVersions,
  isVersionOfSql,
  keyColumnsSql,
  sameKeySql,
} from '../../../tables/key-sql.ts';
import { keyTextSql, versionTable } from '../../../tables/trigger.ts';
import { stampCtes } from '../../../tables/unversioned-rows.ts';
import type { Logger } from '../../../platform/observability/logger.ts';
import { withConnection } from '../../../postgres/connect.pg.ts';
import { quoteTable } from '../../../postgres/identifier.ts';
import { TargetCatalog } from './target.pg.ts';
import type { TargetTable } from './target-table.ts';
import type { UnversionedRows } from './outcomes.ts';
import { writeStep } from '../../../model/versioning/derived.ts';

export async function stampRows(node: NodeAddress, rows: UnversionedRows, logger: Logger): Promise<void> {
  await withConnection(node, { application: 'pgquorum stamp' }, async (client) => {
    const table = await new TargetCatalog(client).table(rows.collection);
    const match = hasGivenKeySql(table, 't');
    const fields = table.key.map((_, at) => `k${at}`).join(', ');
    const rowsOfKeys =
      `unnest(${table.key.map((_, at) => `$${at + 1}::text[]`).join(', ')}) u(${fields}) join ` +
      `${quoteTable({ schema: table.schema, name: table.table })} t on ${match}`;
    const stamped = await client.query(
      `with ${stampCtes(table, rowsOfKeys)} select from inserted`,
      table.key.map((_, at) => rows.keys.map((key) => key[at])),
    );
    if (stamped.rows.length > 0)
      logger.warn(
        { collection: rows.collection, rows: stamped.rows.length },
        'gave versions to rows that had none: they existed before their table was attached, or were written ' +
          'with triggers disabled',
      );
    await stampPresence(client, table, rows.keys, logger);
  });
}

/**
 * Corrects versions that say "not deleted" although the row is gone, or "deleted" although the row exists. Each is
 * replaced by a new version with the right `deleted` flag.
 */
async function stampPresence(
  client: pg.Client,
  table: TargetTable,
  keys: readonly (readonly string[])[],
  logger: Logger,
): Promise<void> {
  const from =
    `unnest(${table.key.map((_, at) => `$${at + 1}::text[]`).join(', ')}) ` +
    `u(${table.key.map((_, at) => `k${at}`).join(', ')})`;
  const versions = inVersions(table);
  const match = hasGivenKeySql(versions, 'v');
  const row = `select from ${quoteTable({ schema: table.schema, name: table.table })} t
    where ${isVersionOfSql(table, 'v', 't')}`;
  const values = table.key.map((_, at) => keys.map((key) => key[at]));
  const corrected = await transaction(client, async () => {
    // Lock the versions first. The following statements then see every committed write of these keys. Later writers
    // wait for this transaction, and then see its changes.
    await client.query(
      `select from ${versionTable(table)} v join ${from} on ${match}
      order by ${keyColumnsSql(versions, 'v.')} for update of v`,
      values,
    );
    await client.query(
      `select pgquorum.advance_dot(max((coalesce(v.seen, v.clock) ->> n.number::text)::bigint))
      from ${versionTable(table)} v join ${from} on ${match} cross join pgquorum.identity n`,
      values,
    );
    const stamped = await client.query<{ key: string }>(
      `with drawn as (select v.*, nextval('pgquorum.dot') as __drawn from ${versionTable(table)} v
      join ${from} on ${match} where v.deleted = exists (${row}))
     update ${versionTable(table)} v set hlc = v.hlc + ${writeStep}, origin = n.number, counter = d.__drawn,
     clock = coalesce(v.seen, v.clock) || jsonb_build_object(n.number, d.__drawn), seen = null, deleted = not d.deleted,
       applied = false, request = null
     from drawn d, pgquorum.identity n
     where ${sameKeySql(versions, 'v', 'd')}
     returning ${keyTextSql(versions, 'v.')} as key`,
      values,
    );
    await client.query(supersedeOpenSql(`c.key = any($2::text[]) and c.kind <> 'clash'`), [
      table.collection,
      stamped.rows.map((stampedRow) => stampedRow.key),
    ]);
    return stamped.rows.length;
  });
  if (corrected > 0)
    logger.warn(
      { collection: table.collection, rows: corrected },
      'rows were inserted or deleted while triggers were disabled: updated their versions',
    );
}
