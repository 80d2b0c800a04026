/** Checks that the counters and column groups in the conflict rules of a collection fit its table. */
import type pg from 'pg';
import { mergesColumns, type ConflictRules } from '../../collections/conflict-rules.ts';
import { invalid } from '../../platform/requests/fields.ts';
import { quoteTable, type TableName } from '../../postgres/identifier.ts';

/** Returns null if the rules fit the table, or if the node has no such table. */
export async function whyNotMerged(
  client: pg.ClientBase,
  table: TableName,
  rules: ConflictRules,
): Promise<string | null> {
  if (!mergesColumns(rules)) return null;
  const { rows } = await client.query<{ reason: string | null }>(
    'select pgquorum.why_not_merged(r.oid, $2) as reason from pg_class r where r.oid = to_regclass($1)',
    [quoteTable(table), JSON.stringify(rules)],
  );
  return rows[0]?.reason ?? null;
}

export async function checkMerged(
  client: pg.ClientBase,
  table: TableName,
  rules: ConflictRules,
): Promise<void> {
  const reason = await whyNotMerged(client, table, rules);
  if (reason !== null) throw invalid(`conflicts: ${reason}`);
}
