/** The options that commands of the core and of features share. */
import type { ConflictRules, EmbeddingInput, Match, Metadata } from '../../client/index.ts';
import { choice, json, names, repeated, text, type Given } from './options.ts';

export const metric = choice('The distance (default: cosine)', [
  'cosine',
  'l2',
  'inner-product',
  'l1',
  'hamming',
  'jaccard',
]);

export const strategy = choice('How concurrent writes are decided', [
  'lww',
  'vector-clock',
  'crdt',
  'custom',
]);

export const merging = {
  counters: names(`The columns whose concurrent changes add up; '' for none`),
  mergeColumns: choice('Concurrent updates of different columns both stay', ['on', 'off']),
  together: repeated(names(`Merged columns that change as one; '' for none`)),
};

export const mergingOf = ({ counters, mergeColumns, together }: Given<typeof merging>): ConflictRules => ({
  ...(counters && { counters }),
  ...(mergeColumns && { merge: mergeColumns === 'on' ? 'columns' : 'rows' }),
  ...(together && { together: together.filter(({ length }) => length > 0) }),
});

export const endpoint = text('name', 'A name in PGQUORUM_EMBEDDERS (default: the only one)');

export const embedding = json<EmbeddingInput>('The vector, or @file');

export const fields = names('Only these fields of the metadata, or $columns.<name>');

/** The metadata of a row, with the columns that --fields names. */
export const contentText = (row: Pick<Match, 'metadata' | 'columns'>): string =>
  JSON.stringify(row.columns === undefined ? row.metadata : Object.assign({}, row.metadata, row.columns));

export const filter = json<Metadata>('Only rows whose metadata passes this filter, or @file');

/** Long timeouts, because a count reads the whole table unless an index serves the filter. */
export const patient = { timeoutMs: 300_000, deadlineMs: 310_000 };
