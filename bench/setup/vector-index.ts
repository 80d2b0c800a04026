/**
 * The indexes of the tables that a benchmark writes. They are those of a collection with default settings, unless
 * BENCH_INDEX=none asks for the second figure. Every title says which it is.
 */
import { labelTitles } from './figures.ts';
import { asyncIndex, hnsw, noIndex } from './servers.ts';

const asked = process.env['BENCH_INDEX'] ?? 'default';
if (asked !== 'default' && asked !== 'none') throw new Error(`BENCH_INDEX is ${asked}: use default or none`);

/** Chooses a size or a limit. An index makes each row many times as expensive. */
export const byIndex = <T>(withDefault: T, withNone: T): T => (asked === 'default' ? withDefault : withNone);

/** Only a replicator builds the default index. A benchmark without one needs indexer.ts. */
export const index = byIndex(asyncIndex, noIndex);

labelTitles(byIndex('default index', 'index: none'));

/**
 * Use it instead of `index` if the baseline is a plain table, which can only have pgvector's index. Both sides then do
 * the same work for their index. The titles say so.
 */
export function indexOnTable(): typeof index {
  labelTitles(byIndex('index: hnsw', 'index: none'));
  return byIndex(hnsw, noIndex);
}

/** For a benchmark in which collections have `index`, and plain tables beside them have pgvector's. */
export function labelPlainTables(): void {
  labelTitles(byIndex('default index; plain tables: hnsw', 'index: none'));
}
