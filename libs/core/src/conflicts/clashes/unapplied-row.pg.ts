/**
 * A row of a clash is unapplied if its node is lost, and the other nodes have it only as a parked change or dead
 * letter. clashes.pg.ts then resolves the clash on the node that wrote the other row.
 */
import type pg from 'pg';
import { readCollection } from '../../tables/catalog.pg.ts';
import { tableNameOf } from '../../tables/definition.ts';
import { isOwnTriggerSql } from '../../tables/guard-trigger.ts';
import { inVersions } from '../../tables/key-sql.ts';
import {
  columnsSql,
  deleteRowSql,
  hasKey,
  insertRowSql,
  rowTextsSql,
  type RowTexts,
  type TableColumn,
} from '../../tables/row-statements.ts';
import { versionTable } from '../../tables/trigger.ts';
import { keyText, type KeyTexts, type WriteChange } from '../../model/changes/change.ts';
import { compareVersions } from '../../model/versioning/version.ts';
import { quoteTable } from '../../postgres/identifier.ts';
import { classifyFailure } from '../../replication/index.ts';
import {
  applyTransaction,
  findBlockingRow,
  readSetAside,
  setAsideTables,
  type ApplySession,
} from '../../replication/index.pg.ts';
import { LosingRow, notResolvable, type Loss, type LossCounts } from './losing-row.pg.ts';

/** The newest write of the key that the node has set aside with all its values. */
export async function readUnapplied(
  client: pg.Client,
  collection: string,
  key: KeyTexts,
): Promise<WriteChange | undefined> {
  const ofKey = { where: 'w.collection = $1 and w.key = $2', values: [collection, keyText(key)] };
  let newest: WriteChange | undefined;
  for (const table of setAsideTables)
    for (let after: string | undefined = '0'; after !== undefined;) {
      const page = await readSetAside(client, { table, after, ...ofKey });
      for (const { change } of page) {
        if (change.kind !== 'write' || change.row === null) continue;
        if (newest === undefined || compareVersions(change.version, newest.version) > 0) newest = change;
      }
      after = page.at(-1)?.id;
    }
  return newest;
}

/** The triggers and foreign keys that act if this session deletes (8) a row of the table $1, and inserts (4) it. */
const firingSql = `select from pg_trigger g
  where g.tgrelid = any(pgquorum.tree_of($1::regclass)) and not ${isOwnTriggerSql}
    and (g.tgtype & 8 <> 0 or g.tgtype & 4 <> 0 and not g.tgisinternal)
    and g.tgenabled::text in ('A', case when $2 then 'R' else 'O' end)`;

/**
 * Applies an unapplied row and deletes it, in the transaction of the caller. The row that stays leaves the table
 * meanwhile, and returns with the same values and version. Returns null if the rows do not clash on this node.
 */
export async function removeUnapplied(
  session: ApplySession,
  loss: Loss,
  unapplied: WriteChange,
): Promise<LossCounts | null> {
  const { client } = session;
  const table = (await readCollection(client, loss.collection))?.table;
  if (table === undefined) return null;
  const target = quoteTable(tableNameOf(table));
  // A writer that waited only for the lock of the row would find it deleted.
  await client.query(`lock table ${target} in exclusive mode`);
  if ((await findBlockingRow(session, unapplied, loss.staying)) === null) return null;
  if ((await client.query(firingSql, [target, session.replicaRole])).rows.length > 0)
    throw notResolvable(
      `the node of row ${keyText(loss.losing)} is lost, and pgquorum cannot switch off the triggers or foreign keys ` +
        `of ${loss.collection}; ${byHand}`,
    );
  const { rows: columns } = await client.query<TableColumn>(columnsSql, [table.schema, table.table]);
  const key = [JSON.stringify(loss.staying)];

  await client.query(`set local pgquorum.apply = 'on'`);
  const takeOutSql = `${deleteRowSql(table)} returning ${rowTextsSql(columns, 't')} as row`;
  const stayingRow = (await client.query<{ row: RowTexts }>(takeOutSql, key)).rows[0]!.row;
  try {
    await applyTransaction(session, { kind: 'nested', changes: [unapplied] });
  } catch (cause) {
    if (classifyFailure(cause).kind !== 'wait-for-other') throw cause;
    throw notResolvable(`row ${keyText(loss.losing)} also waits for a third row; ${byHand}`);
  }
  await client.query(`set local pgquorum.apply = 'off'`);
  const counts = await (await LosingRow.lock(session, loss)).remove();

  await client.query(`set local pgquorum.apply = 'on'`);
  await client.query(insertRowSql(table, columns), [JSON.stringify(stayingRow)]);
  // Otherwise the change log would report a row that was written without a version.
  await client.query(
    `update ${versionTable(table)} v set applied = true where ${hasKey(inVersions(table), 'v')}`,
    key,
  );
  return counts;
}

export const byHand = 'change or delete the other row to let it in, or discard its dead letters on each node';
