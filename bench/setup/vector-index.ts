/**
 * The indexes of the tables that a benchmark writes. They are those of a collection with default settings, unless
 * BENCH_INDEX=none asks for the second figure. Every title says which it is. `npm run bench` runs each benchmark that
 * imports this file in both ways, the default first.
 */
import { labelTitles } from './figures.ts';
import { hnsw, noIndex } from './servers.ts';

const asked = process.env['BENCH_INDEX'] ?? 'default';
if (asked !== 'default' && asked !== 'none') throw new Error(`BENCH_INDEX is ${asked}: use default or none`);

/** Chooses a size or a goal. An index makes each row many times as expensive. */
export const byIndex = <T>(withDefault: T, withNone: T): T => (asked === 'default' ? withDefault : withNone);

export const index = byIndex(hnsw, noIndex);

labelTitles(byIndex('default index', 'index: none'));
