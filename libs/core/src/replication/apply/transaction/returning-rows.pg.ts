/**
 * Rebuilds the row of a version that had lost before and wins now. This happens if the former winner is superseded by a
 * version that is lower than both, for example after a table was created again on its node. The row is stored as text
 * in the conflict record.
 */
import type { ConflictRecord, RowImage } from '../../../model/changes/change.ts';
import { PgquorumError } from '../../../platform/errors/error.ts';
import { quoteText } from '../../../postgres/identifier.ts';
import { dotText, sameDot, type Dot } from '../../../model/clocks/dot.ts';
import type { ApplySession } from '../target/session.pg.ts';
import type { TargetTable } from '../target/target-table.ts';

export async function returningRow(
  session: ApplySession,
  table: TargetTable,
  { dot, records }: { readonly dot: Dot; readonly records: readonly ConflictRecord[] },
): Promise<RowImage> {
  const text = records.find(({ loser }) => sameDot(loser.dot, dot))?.row;
  if (typeof text !== 'string')
    throw new PgquorumError('invariant_broken', `version ${dotText(dot)} wins, but its row is missing`);
  const texts = JSON.parse(text) as Readonly<Record<string, string | null>>;
  const columns = table.columns.filter(({ name, generated }) => !generated && Object.hasOwn(texts, name));
  const values = columns.map(({ name, sqlType, send, named }) =>
    named === null
      ? `${send}(($1::jsonb ->> ${quoteText(name)})::${sqlType})`
      : `convert_to($1::jsonb ->> ${quoteText(name)}, 'UTF8')`,
  );
  const { rows } = await session.client.query<(Buffer | null)[]>({
    text: `select ${values.join(', ')}`,
    values: [text],
    rowMode: 'array',
  });
  const isKey = (name: string): boolean => table.key.some((column) => column.name === name);
  return {
    table: {
      collection: table.collection,
      columns: columns.map(({ name, type }) => ({ name, type, isKey: isKey(name) })),
    },
    values: rows[0]!,
  };
}
