/**
 * Describes a collection whose table on one node is no longer the one with its triggers, because somebody has dropped,
 * renamed or replaced the table. Writes to such a table have no versions and do not reach the other nodes. The texts
 * say what happened and what to do. They appear in the health report and when a write is refused. Pure.
 */
import { actions, advise, type Advice } from '../platform/errors/actions.ts';
import { PgquorumError } from '../platform/errors/error.ts';

/** A row of pgquorum.changed_table. */
export interface ChangedTable {
  readonly collection: string;
  /** `schema.table`, quoted as in SQL. */
  readonly table: string;
  readonly change: 'dropped' | 'renamed' | 'replaced' | 'key' | 'key_type' | 'triggers';
  /** The current name of the table, if it was renamed. */
  readonly now_named: string | null;
  /** A key column that does not exist any more, or has another kind of type. */
  readonly key_column: string | null;
}

/** All rows of pgquorum.changed_table as one JSON value. */
export const changedTablesSql = `(select coalesce(json_agg(t), '[]') from pgquorum.changed_table t)`;

export function changeAdvice(
  node: string,
  { collection, table, ...changed }: ChangedTable,
): Advice & { readonly what: string } {
  const about = `collection ${collection}: on node ${node}`;
  const attach = advise`attach it again (${actions.attach(collection, table)})`;
  const merge = advise`${attach} and say with --merge which rows to keep`;
  const back = 'rename it back, or detach the collection';
  switch (changed.change) {
    case 'dropped':
      return {
        what: `${about} its table ${table} was dropped`,
        ...advise`${attach} to restore it from the other nodes, or drop or detach the collection`,
      };
    case 'renamed':
      return { what: `${about} its table ${table} was renamed to ${changed.now_named}`, next: back };
    case 'replaced':
      return {
        what: `${about} another table has replaced ${table}, and writes to it are not replicated`,
        ...merge,
      };
    case 'key':
      return {
        what: `${about} the key column ${changed.key_column} of ${table} was renamed or dropped`,
        next: back,
      };
    case 'key_type':
      return {
        what: `${about} the key column ${changed.key_column} of ${table} has another kind of type now`,
        next: 'change it back, or detach the collection and attach it again',
      };
    case 'triggers':
      return {
        what: `${about} triggers of pgquorum on ${table} are disabled or missing, and writes to it are not replicated`,
        ...merge,
      };
  }
}

export function describeChange(node: string, changed: ChangedTable): string {
  const { what, next } = changeAdvice(node, changed);
  return `${what}; ${next}`;
}

export const tableChanged = (node: string, changed: ChangedTable): PgquorumError =>
  new PgquorumError('table_changed', describeChange(node, changed), {
    extra: { node, change: changed.change },
  });
