/** Returns an error if the table of the collection was dropped, renamed or replaced on this node. */
import type pg from 'pg';
import { tableChanged, type ChangedTable } from './changed-table.ts';
import type { PgquorumError } from '../platform/errors/error.ts';

export async function findChange(
  client: Pick<pg.ClientBase, 'query'>,
  collection: string,
): Promise<PgquorumError | null> {
  const { rows } = await client.query<ChangedTable & { node: string }>(
    'select n.name as node, t.* from pgquorum.changed_table t, pgquorum.node n where t.collection = $1',
    [collection],
  );
  return rows[0] === undefined ? null : tableChanged(rows[0].node, rows[0]);
}
