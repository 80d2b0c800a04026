/**
 * The tables of a collection that a restore has loaded on a node, before the cluster has decided on the collection. The
 * decision names the restore, and the node then takes these tables instead of creating new ones
 * (reconcile-collection.pg.ts). So the rows survive a crash between the decision and the commits.
 *
 * The comment of the version table labels the tables as loaded. Until the table has its triggers, a constraint refuses
 * new rows, which would get no version.
 */
import type pg from 'pg';
import { tableNameOf, type CollectionTable } from '../../tables/definition.ts';
import { forgetStatements } from '../../tables/forget.ts';
import { versionTable } from '../../tables/trigger.ts';
import { quoteName, quoteTable, quoteText, type TableName } from '../../postgres/identifier.ts';
import { runAll } from '../tables/own-tables.pg.ts';

export interface Loaded {
  readonly restore: string;
  /** The collection epoch with which the loaded versions were written. */
  readonly epoch: number;
  readonly table: TableName;
}

const labelPrefix = 'Loaded by a restore: ';
const guard = quoteName('pgquorum is restoring this table');
const versionsOf = (collection: string): string => `pgquorum.${quoteName(`version_${collection}`)}`;

/** Must run in the transaction that has created the tables. */
export async function markLoaded(
  client: pg.Client,
  table: CollectionTable,
  label: Omit<Loaded, 'table'>,
): Promise<void> {
  const loaded: Loaded = { ...label, table: tableNameOf(table) };
  await client.query(
    `comment on table ${versionTable(table)} is ${quoteText(labelPrefix + JSON.stringify(loaded))};
     alter table ${quoteTable(loaded.table)} add constraint ${guard} check (false) not valid`,
  );
}

export async function readLoaded(client: pg.Client, collection: string): Promise<Loaded | null> {
  const { rows } = await client.query<{ label: string | null }>(
    `select obj_description(to_regclass($1), 'pg_class') as label`,
    [versionsOf(collection)],
  );
  const { label } = rows[0]!;
  return label?.startsWith(labelPrefix) ? (JSON.parse(label.slice(labelPrefix.length)) as Loaded) : null;
}

/**
 * Lets the table accept rows. Must run in the transaction that installs the triggers, which also replaces the comment
 * that labels the tables as loaded.
 */
export async function openLoaded(client: pg.Client, { table }: Loaded): Promise<void> {
  await client.query(`alter table ${quoteTable(table)} drop constraint ${guard}`);
}

/** Drops the loaded tables. Leaves the user's table alone if somebody has replaced it. */
export async function dropLoaded(client: pg.Client, collection: string, { table }: Loaded): Promise<void> {
  const guarded = await client.query(
    'select from pg_constraint c where c.conrelid = to_regclass($1) and quote_ident(c.conname) = $2',
    [quoteTable(table), guard],
  );
  if (guarded.rows.length > 0) await client.query(`drop table ${quoteTable(table)} cascade`);
  await runAll(client, [`drop table ${versionsOf(collection)}`, ...forgetStatements(collection)]);
}
