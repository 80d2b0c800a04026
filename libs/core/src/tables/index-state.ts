/** The state of a node's asynchronous vector indexes and of its queue for embeddings, as SQL text. Pure. */
import type { CollectionDefinition, Quantization } from './definition.ts';

/** A row of the view pgquorum.vector_index. The SQL comments on the view's columns explain the fields. */
export interface IndexState {
  readonly quantization: Quantization | null;
  readonly rows: number;
  readonly buildProgress: number | null;
  readonly problem: string | null;
}

export interface NodeIndexState extends IndexState {
  readonly node: string;
}

/** SQL: the columns of `IndexState`, from the view as `i`. */
export const indexStateColumns = `i.quantization, i.rows::float8,
  round(i.build_progress::numeric, 3)::float8 as "buildProgress", i.problem`;

/** SQL: the size in bytes of all editions of a collection's asynchronous index. `collection` is its name, as SQL. */
export const editionBytesSql = (collection: string): string =>
  `(select coalesce(sum(pg_total_relation_size(to_regclass('pgquorum.index_log_' || g.number))), 0)
    from pgquorum.index_edition g where g.collection = ${collection})`;

/** A collection that applications search by plain SQL, without an index for that. */
export interface PlainSearches {
  readonly collection: string;
  readonly rows: number;
  readonly definition: CollectionDefinition;
  /** The names of the table and of its vector column, quoted for SQL. */
  readonly table: string;
  readonly column: string;
  readonly isPartitioned: boolean;
}

/** The codes of one collection in a gateway's memory. */
export interface CodesInMemory {
  readonly collection: string;
  readonly bytes: number;
  readonly codes: number;
  readonly cells: number;
  /** The nodes whose codes are in memory. Searches on other nodes let Postgres scan the codes. */
  readonly nodes: readonly string[];
  /** The fields by which the gateway filters the codes of at least one node. */
  readonly fields: readonly string[];
  /** About how much the collection needs, if it does not fit. */
  readonly neededBytes: number | null;
  /** Why the attempts to read the codes from a node keep failing. */
  readonly problem: string | null;
}

export interface SearchMemoryState {
  readonly bytes: number;
  readonly bytesMax: number;
  /** The collections that were searched lately. */
  readonly collections: readonly CodesInMemory[];
}

/** A row of the view pgquorum.embedding_state. libs/api/operations/collections.ts explains the fields. */
export interface EmbeddingState {
  readonly waiting: number;
  readonly waitsMs: number;
  readonly failed: number;
  readonly failedKey: string | null;
  readonly error: string | null;
  readonly problem: string | null;
}

/** SQL: the columns of `EmbeddingState`, from the view as `i`. */
export const embeddingStateColumns = `i.waiting::float8, i.failed::float8, i.failed_key as "failedKey", i.error,
  round(1000 * greatest(0, date_part('epoch', clock_timestamp() - i.since))) as "waitsMs",
  case when i.waiting > 0 or not i.is_scanned then i.problem end as problem`;

/*
 * Broken vector indexes, as the health check reports them. A search through such an index finds only some of the rows.
 */

/** A row of pgquorum.index_check. */
export interface BrokenIndex {
  readonly collection: string;
  readonly index: string;
  readonly reached: number;
  readonly present: number;
  readonly state: 'broken' | 'rebuilding' | 'rebuilt in vain';
}

/** All broken indexes, as one JSON value. */
export const brokenIndexesSql = `(select coalesce(json_agg(json_build_object(
       'collection', k.collection, 'index', k.index, 'reached', k.reached, 'present', k.present, 'state', k.state
     ) order by k.index), '[]') from pgquorum.index_check k where k.state <> 'whole')`;

export function indexAdvice(
  node: string,
  { collection, index, reached, present, state }: BrokenIndex,
): { readonly what: string; readonly next: string } {
  const found = `searches reach ${reached} of ${present} rows through the index ${index}`;
  const what = `collection ${collection}: on node ${node} ${found}`;
  return state === 'rebuilt in vain'
    ? {
        what: `${what}, even after a rebuild`,
        next: 'give the index a greater m or a more precise quantization, or search with "exact": true',
      }
    : { what, next: 'wait: the replicator of the node rebuilds it' };
}
