/** The prepared statements of one collection on one session. */
import type { ApplySession } from './session.pg.ts';
import { textArray } from '../../../postgres/binary-array.ts';
import type { TargetTable } from './target-table.ts';

/**
 * Caches a hash of each table's definition, for the names of prepared statements. The SQL of a statement contains type
 * names, so an altered table needs new statement names.
 */
const tableHashes = new WeakMap<TargetTable, string>();

function tableHash(table: TargetTable): string {
  let hash = tableHashes.get(table);
  if (hash === undefined) tableHashes.set(table, (hash = shortHash(JSON.stringify(table))));
  return hash;
}

export class CollectionStatements {
  readonly session: ApplySession;
  readonly table: TargetTable;

  constructor(session: ApplySession, table: TargetTable) {
    this.session = session;
    this.table = table;
  }

  run(statement: string, text: string, values: unknown[]) {
    return this.session.run<Record<string, unknown>>(this.named(statement), text, values);
  }

  /**
   * Returns a name for a prepared statement: at most 63 bytes, and different for each collection and each definition of
   * its table.
   */
  named(statement: string): string {
    return `${statement} ${tableHash(this.table)} ${this.table.collection}`.slice(0, 63);
  }

  keyArrays(keys: readonly (readonly string[])[]): Buffer[] {
    return this.table.key.map((_, at) => textArray(keys.map((key) => key[at]!)));
  }
}

/** A short hash, for example of a list of columns. */
export function shortHash(text: string): string {
  let value = 5381;
  for (let at = 0; at < text.length; at += 1) value = (Math.imul(value, 33) ^ text.charCodeAt(at)) >>> 0;
  return value.toString(36);
}
