/** Checks that the counters and column groups in the conflict rules of a collection fit its table. */
import type pg from 'pg';
import { mergesColumns, type ConflictRules } from '../../tables/conflict-rules.ts';
import { invalid } from '../../platform/requests/fields.ts';
import { quoteTable, type TableName } from '../../postgres/identifier.ts';

/** Throws if the rules do not fit the table. Does nothing if the node has no such table. */
export async function checkMerged(
  client: pg.ClientBase,
  table: TableName,
  rules: ConflictRules,
): Promise<void> {
  if (!mergesColumns(rules)) return;
  const { rows } = await client.query<{ reason: string | null }>(
    'select pgquorum.why_not_merged(r.oid, $2) as reason from pg_class r where r.oid = to_regclass($1)',
    [quoteTable(table), JSON.stringify(rules)],
  );
  const reason = rows[0]?.reason ?? null;
  if (reason !== null) throw invalid(`conflicts: ${reason}`);
}
