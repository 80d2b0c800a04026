/**
 * The objects of the asynchronous vector index, as SQL text (docs/internals/vector-index.md). Pure.
 *
 * An entry is the key of a row and a code. The code is the row's vector, possibly quantized. The triggers append
 * entries to a table called the tail. The replicator moves them into the graph, a table with an HNSW index. No entry of
 * the graph is ever updated or deleted: a new edition replaces the whole index. So vacuum has nothing to do in a
 * graph.
 *
 * Invariant: in every snapshot in which an edition is building or ready, each row that has a vector has an entry with
 * its present code, either in the graph's table or in the tail beyond the watermark, the position up to which the tail
 * has been moved into the graph.
 */
import {
  quoteNameInBody,
  quoteTable,
  quoteText,
  quoteTextInBody,
  type TableName,
} from '../postgres/identifier.ts';
import {
  indexedNonZeroMax,
  metricOperators,
  tableNameOf,
  typeSql,
  type CollectionDefinition,
  type CollectionTable,
  type Quantization,
} from './definition.ts';
import { indexedAs, quantizedSql } from './indexes.ts';
import { keyColumnsSql } from './key-sql.ts';

export type Vectors = Pick<CollectionDefinition, 'vectorType' | 'dimension' | 'metric'>;

/** A row of pgquorum.index_edition, as the triggers need it. */
export interface Edition {
  readonly number: number;
  readonly vectors: Vectors & { readonly column: string };
}

/** SQL: the editions of the collection with this name, as one JSON value. */
export const editionsSql = (collection: string): string =>
  `(select coalesce(json_agg(json_build_object('number', g.number, 'vectors', g.vectors)
    order by g.number), '[]') from pgquorum.index_edition g where g.collection = ${collection})`;

export const graphTableName = (number: number): TableName => ({
  schema: 'pgquorum',
  name: `index_graph_${number}`,
});
export const graphIndexName = (number: number): string => `index_graph_${number}_code`;
export const graphTable = (number: number): string => `pgquorum.index_graph_${number}`;
export const tailTable = (number: number): string => `pgquorum.index_tail_${number}`;
export const codeFunction = (number: number): string => `pgquorum.index_code_${number}`;
const digestFunction = (number: number): string => `pgquorum.index_digest_${number}`;
export const nearestFunction = (number: number): string => `pgquorum.index_nearest_${number}`;
/** Matches the names of the tables of all editions. */
export const editionTablePattern = '^index_(graph|tail)_[0-9]+$';

/** The columns of an entry, for a key of `keyLength` columns. */
export const entryColumnsSql = (keyLength: number): string =>
  [...Array.from({ length: keyLength }, (_, at) => `key${at}`), 'code'].join(', ');

/** The approximate size of a code (a vector as the index stores it), in bytes. */
export function codeBytes(vectors: Vectors, quantization: Quantization): number {
  const { dimension } = vectors;
  const bytes = { vector: 4 * dimension, halfvec: 2 * dimension, bit: dimension / 8, sparsevec: 1000 };
  return bytes[indexedAs(vectors, quantization).vectorType];
}

/**
 * With binary quantization, the number of candidates that a search needs grows with the row count raised to this power.
 */
export const candidatesPower = 0.25;

const halfMax = 65_504;

/**
 * SQL: the code of a vector, which is what the index stores. Every vector that the column accepts can be converted, so
 * neither a write nor a build can fail.
 */
export function codeSql(vectors: Vectors, quantization: Quantization, vector: string): string {
  const { vectorType, dimension, metric } = vectors;
  if (vectorType === 'sparsevec')
    return `case when octet_length(public.sparsevec_send(${vector})) <= ${12 + 8 * indexedNonZeroMax} then ${vector}
      else pgquorum.largest_elements(${vector}, ${indexedNonZeroMax}) end`;
  if (quantization !== 'halfvec') return quantizedSql(vector, dimension, quantization);
  const fitting =
    metric === 'cosine'
      ? `public.l2_normalize(${vector})`
      : `(case when public.vector_norm(${vector}) <= ${halfMax} then ${vector}
        else pgquorum.clamped(${vector}::real[])::public.vector end)`;
  return quantizedSql(fitting, dimension, quantization);
}

/** The operator by which the graph sorts codes. */
export const codeOperator = (vectors: Vectors, quantization: Quantization): string =>
  `operator(public.${metricOperators[indexedAs(vectors, quantization).metric].operator})`;

/** SQL: the value of the column, fetched once. Otherwise each use of a large vector would read it from TOAST again. */
export const fetchedSql = ({ vectorType, dimension }: Vectors, column: string): string =>
  vectorType === 'bit' ? column : `public.${vectorType}(${column}, ${dimension}, true)`;

/**
 * The HNSW index gets only this many copies of one code. With more, the copies would link only to each other, and a
 * search that reached one could not get out again. A search that finds the last indexed copy also returns the copies
 * that are not indexed.
 */
const copiesMax = 10;

/** SQL: the predicate of the partial HNSW index. It leaves out further copies of a code. */
export const isLinkedSql = `copy <= ${copiesMax}`;

/**
 * SQL: adds the entries that a query returns to the graph's table. `copy` numbers the entries that have the same code.
 * Concurrent writers may use a number twice.
 */
export function intoGraphSql(number: number, keyLength: number, entries: string): string {
  const graph = graphTable(number);
  const entry = entryColumnsSql(keyLength);
  return `insert into ${graph} (${entry}, digest, copy)
    select ${entry}, e.digest, least(${copiesMax + 1}, row_number() over (partition by e.digest)
      + coalesce((select g.copy from ${graph} g where g.digest = e.digest order by g.copy desc limit 1), 0))
    from (select *, ${digestFunction(number)}(e.code) as digest from (${entries} offset 0) e (${entry}) offset 0) e`;
}

const progressSql = (number: number, value: string): string =>
  `(select ${value} from pgquorum.index_progress p where p.edition = ${number} order by p.round desc limit 1)`;

/** Creates the tables and the functions of an edition. The graph gets its index later. Needs the collections lock. */
export function createEditionSql(
  table: CollectionTable,
  { number, vectors }: Edition,
  quantization: Quantization,
): string {
  const graph = graphTable(number);
  const tail = tailTable(number);
  const code = codeFunction(number);
  const vectorType = typeSql[vectors.vectorType];
  const coded = indexedAs(vectors, quantization).vectorType;
  const send = `${coded === 'bit' ? 'pg_catalog' : 'public'}.${coded}_send`;
  const codeType = `${typeSql[coded]}(${vectors.dimension})`;
  const columns = [...table.key.map(({ type }, at) => `key${at} ${type}`), `code ${codeType}`].join(', ');
  const entry = entryColumnsSql(table.key.length);
  const nearestOf = (from: string, taken = entry): string =>
    `(select ${taken}, code ${codeOperator(vectors, quantization)} (select ${code}(near)) as distance from ${from}
      order by distance limit wanted)`;
  const ofCopy = entry.split(', ').map((name) => `coalesce(c.${name}, g.${name}) as ${name}`);
  const ofGraph = `(select ${ofCopy.join(', ')}, g.distance
    from ${nearestOf(`${graph} where ${isLinkedSql}`, '*')} g left join lateral (select * from ${graph} c
      where g.copy = ${copiesMax} and c.digest = g.digest and c.copy >= ${copiesMax} offset 0) c on true
    order by g.distance)`;
  // Keeps Postgres from moving codes to TOAST, as long as their rows fit on a page.
  const options = 'toast_tuple_target = 8160';
  const about = `a vector index of collection ${table.collection}. Only pgquorum writes this table.`;
  return [
    `create table ${graph} (${columns}, digest bigint not null, copy smallint not null)
      with (${options}, vacuum_index_cleanup = off)`,
    `create index index_graph_${number}_copies on ${graph} (digest, copy)`,
    `create table ${tail} (number bigint generated always as identity (sequence name ${tail}_number) primary key,
      ${columns}) with (${options}, vacuum_truncate = off)`,
    ...[graph, tail].map((relation) => `alter table ${relation} alter code set statistics 0`),
    `comment on table ${graph} is 'The entries in the graph of ${about}'`,
    `comment on table ${tail} is 'The entries that wait for the graph of ${about}'`,
    `create function ${code}(${vectorType}) returns ${codeType} language sql immutable parallel safe
      as ${quoteText(`select ${codeSql(vectors, quantization, '$1')}`)}`,
    `create function ${digestFunction(number)}(${codeType}) returns bigint language sql immutable parallel safe
      as 'select pg_catalog.hash_array_extended(array[${send}($1)], 0)'`,
    // Postgres inlines this function, and merges the sorted results of the graph and the tail. So a caller reads only
    // as much of the graph as it needs. The outer limit is needed: without it, distant entries of the tail would be
    // returned after the last entry from the graph.
    `create function ${nearestFunction(number)}(near ${vectorType}, wanted integer) returns table (${columns})
      language sql stable as ${quoteText(
        `select ${entry} from (${ofGraph}
          union all ${nearestOf(`${tail} where number > ${progressSql(number, 'p.watermark')}`)}
          order by distance limit wanted) e
        where exists (select from pgquorum.index_edition g
          where g.number = ${number} and g.collection is not null and g.state in ('building', 'ready'))`,
      )}`,
    `revoke execute on function ${code}, ${digestFunction(number)}, ${nearestFunction(number)} from public`,
    'select pgquorum.reconcile_dump_rights()',
  ].join(';\n');
}

export const dropEditionSql = (number: number): string =>
  `drop function if exists ${nearestFunction(number)}, ${digestFunction(number)}, ${codeFunction(number)};
   drop table if exists ${graphTable(number)}, ${tailTable(number)};
   delete from pgquorum.index_edition where number = ${number}`;

/** Marks a collection's editions as unused. The transaction must also replace or drop the trigger functions. */
export const retireEditionsSql = (collection: string): string =>
  `update pgquorum.index_edition set collection = null where collection = ${quoteText(collection)}`;

/** SQL: the entries for the rows of a relation. */
export function entriesOfSql(table: CollectionTable, { number, vectors }: Edition, relation: string): string {
  const vector = `n.${quoteNameInBody(vectors.column)}`;
  return `select ${keyColumnsSql(table, 'n.')}, ${codeFunction(number)}(${vector}) from ${relation} n
    where ${vector} is not null`;
}

/**
 * The part of a trigger function that adds index entries for new or changed vectors. It finds them with `except`, which
 * sorts. A join could keep a plan that was made for one row, and would then take quadratic time.
 */
export function appendStatements(
  table: CollectionTable,
  edition: Edition,
  event: 'insert' | 'update',
): string {
  const { number, vectors } = edition;
  const entries =
    entriesOfSql(table, edition, 'new_rows') +
    (event === 'update' ? ` except ${entriesOfSql(table, edition, 'old_rows')}` : '');
  const relation = `${quoteTextInBody(quoteTable(tableNameOf(table)))}::regclass`;
  const append = `if ${progressSql(number, 'p.linked + p.waiting_max')}
      > coalesce(pg_sequence_last_value('${tailTable(number)}_number'), 0) then
      insert into ${tailTable(number)} (${entryColumnsSql(table.key.length)}) ${entries};
    elsif not pgquorum.abandon_if_outdated(${number}) then
      ${intoGraphSql(number, table.key.length, entries)};
    end if;`;
  const isToasted = event === 'update' && codeBytes(vectors, 'none') > toastedBytes;
  return `  if pgquorum.has_vectors(${relation}, ${quoteTextInBody(JSON.stringify(vectors))}) then
    ${isToasted ? unlessSameToast(table, edition, append) : append}
  end if;\n`;
}

/** Postgres moves a value that is larger than this out of its row, to TOAST. */
const toastedBytes = 2000;

/**
 * Skips `statements` if an update has kept the TOAST pointer of each vector, which means that no vector has changed.
 * That avoids reading the old and the new vector. It needs Postgres 17.
 */
function unlessSameToast(table: CollectionTable, { vectors }: Edition, statements: string): string {
  const pointer = `pg_column_toast_chunk_id(n.${quoteNameInBody(vectors.column)})`;
  const of = (rows: string): string => `select ${keyColumnsSql(table, 'n.')}, ${pointer} from ${rows} n`;
  return `<<appending>> begin
    if current_setting('server_version_num')::integer >= 170000 then
      exit appending when not exists (${of('new_rows')} except ${of('old_rows')} where ${pointer} is not null);
    end if;
    ${statements}
    end;`;
}
