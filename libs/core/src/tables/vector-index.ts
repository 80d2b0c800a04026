/**
 * The objects of the index `async` on a node, as SQL text (docs/internals/vector-index.md). Pure.
 *
 * An entry is the key of a row and the code of its vector. The triggers append entries to a table, the log. An edition
 * is one log, with the codebook by which its codes are made.
 *
 * Invariant: in every snapshot in which an edition is filled, each row that has a vector has an entry for that vector.
 * The log may have further entries, which are outdated.
 *
 * Each update also appends a mark: the key without a code. It tells gateways that the row may now pass other filters
 * (features/search/fields/remembered.pg.ts).
 */
import {
  quoteName,
  quoteNameInBody,
  quoteTable,
  quoteText,
  quoteTextInBody,
} from '../postgres/identifier.ts';
import {
  dimensionMax,
  metricOperators,
  tableNameOf,
  typeSql,
  type CollectionDefinition,
  type CollectionTable,
} from './definition.ts';
import { keyColumnsSql } from './key-sql.ts';

export type Vectors = Pick<CollectionDefinition, 'vectorType' | 'dimension' | 'metric'>;

/** A row of pgquorum.index_edition, as the triggers need it. */
export interface Edition {
  readonly number: number;
  readonly vectors: Vectors & { readonly column: string };
}

/** How the codes of an edition are made. The comments on pgquorum.index_edition explain the fields. */
export interface Codebook extends Edition {
  readonly id: string;
  readonly centre: readonly number[] | null;
  readonly noise: number;
}

type Coding = Pick<Codebook, 'centre'> & { readonly vectors: Vectors };

/** A smaller collection gets no edition, because comparing all its rows is as fast. */
export const indexedRowsMin = 500;
/** A whole vector serves as its own code only up to this dimension. */
export const wholeDimensionMax = 2000;
/** Each element of a query vector is rounded to this many bits. pgquorum.index_question has the same number. */
export const queryBits = 4;
/** Each estimate is lowered by this many of its standard deviations. pgquorum.index_cutoff has the same number. */
export const marginDeviations = 2;
/** Postgres moves a value that is larger than this out of its row, to TOAST. */
const toastedBytes = 2000;

/** Returns why the index cannot serve these vectors, or null. Signs estimate only inner products, not l1. */
export function whyNoCodes({ vectorType, metric, dimension }: Vectors): string | null {
  if (vectorType === 'sparsevec') return 'sparse vectors';
  // An attached table may have longer bit strings. Their entries would not fit on a page, so writes would fail.
  if (dimension > dimensionMax.bit) return `more than ${dimensionMax.bit} bits`;
  return metric === 'l1' && dimension > wholeDimensionMax ? `l1 above ${wholeDimensionMax} dimensions` : null;
}

/** SQL: the editions of the collection with this name, as one JSON value. */
export const editionsSql = (collection: string): string =>
  `(select coalesce(json_agg(json_build_object('number', g.number, 'vectors', g.vectors)
    order by g.number), '[]') from pgquorum.index_edition g where g.collection = ${collection})`;

export const logTable = (number: number): string => `pgquorum.index_log_${number}`;
/** SQL: the log without its marks. */
export const entriesSql = (number: number): string =>
  `(select * from ${logTable(number)} where code is not null)`;
/** SQL: how many entries and marks were ever appended to the log of the edition `s`. */
export const appendedSql = `coalesce(
  pg_sequence_last_value(to_regclass('pgquorum.index_log_' || s.number || '_number')), 0)`;
const codeFunction = (number: number): string => `pgquorum.index_code_${number}`;
const nearestView = (number: number): string => `pgquorum.index_nearest_${number}`;
/** Matches the names of the tables of all editions. */
export const editionTablePattern = '^index_log_[0-9]+$';

export const isBitCode = ({ vectors, centre }: Coding): boolean =>
  centre !== null || vectors.vectorType === 'bit';

export const codeBytes = (coding: Coding): number =>
  isBitCode(coding) ? Math.ceil(coding.vectors.dimension / 8) : 4 * coding.vectors.dimension;

export const isToasted = ({ vectorType, dimension }: Vectors): boolean =>
  dimension * { vector: 4, halfvec: 2, bit: 1 / 8, sparsevec: 0 }[vectorType] > toastedBytes;

/** SQL: a value of the column as a `vector` or as bits, read from TOAST once. For cosine, its length is 1. */
export function preparedSql({ vectorType, dimension, metric }: Vectors, value: string): string {
  if (vectorType === 'bit') return `${value}::pg_catalog.varbit`;
  const vector = `${value}::public.vector`;
  return metric === 'cosine'
    ? `public.l2_normalize(${vector})`
    : `public.vector(${vector}, ${dimension}, true)`;
}

/** SQL: identifies a key together with a prepared vector. It is the same on all nodes. */
export const digestSql = ({ vectorType }: Vectors, key: string, vector: string): string =>
  `pg_catalog.hashtextextended(${key} collate pg_catalog."C", pg_catalog.hash_array_extended(
    array[${vectorType === 'bit' ? 'pg_catalog.varbit_send' : 'public.vector_send'}(${vector})], 0))`;

/**
 * SQL: a query for the `base`, the `scale` and the `code` of a prepared vector. It accepts every vector, so that no
 * write can fail. A vector without a direction is never a candidate, and one whose square overflows always is.
 */
export function codeSql({ metric }: Vectors, vector: string, centre: string | null): string {
  const ifEmpty = `when ${metric === 'cosine' ? `public.vector_norm(${vector}) = 0` : 'false'} then 'Infinity'::float8`;
  if (centre === null)
    return `select case ${ifEmpty} else 0 end as base, 0::float8 as scale, ${vector} as code`;
  const centred = `(${vector} operator(public.-) ${centre})`;
  const base = metric === 'inner-product' ? `-public.inner_product(${centred}, ${centre})` : 'm.square / 2';
  return `select case ${ifEmpty} when m.square = 'Infinity' then '-Infinity' else ${base} end as base,
      case when m.square in (0, 'Infinity') then 0
        else m.square / public.l1_distance(${vector}, ${centre}) end as scale,
      public.binary_quantize(${centred})::pg_catalog.varbit as code
    from (select public.vector_l2_squared_distance(${vector}, ${centre}) as square offset 0) m`;
}

/** SQL: the cost (features/search/codes/query-vector.ts) of two prepared vectors. */
export const costSql = ({ metric }: Vectors, a: string, b: string): string =>
  metric === 'cosine' || metric === 'l2'
    ? `public.vector_l2_squared_distance(${a}, ${b}) / 2`
    : `(${a} operator(public.${metricOperators[metric].operator}) ${b})`;

/** SQL expressions for the parts of a query vector to binary codes. */
export interface QueryVectorSql {
  readonly planes: readonly string[];
  readonly step: string;
  readonly shift: string;
  readonly weight: string;
  readonly spread: string;
}

/** The result of pgquorum.index_question, as `q`. */
export const computedQuery: QueryVectorSql = {
  planes: Array.from({ length: queryBits }, (_, at) => `q.plane${at}`),
  step: 'q.step',
  shift: 'q.shift',
  weight: 'q.weight',
  spread: 'q.spread',
};

/** SQL: the estimate of the entry `e`. For whole vectors as codes, the query vector is a prepared vector. */
export function estimateSql(vectors: Vectors, query: QueryVectorSql | string): string {
  if (typeof query === 'string') return `(e.base + ${costSql(vectors, 'e.code', query)})`;
  const { planes, step, shift, weight, spread } = query;
  const differing = planes
    .map((plane) => `public.hamming_distance(e.code, ${plane})`)
    .reduce((higher, lower) => `(2 * ${higher} + ${lower})`);
  const most = (vectors.dimension * (2 ** queryBits - 1)) / 2;
  return `(${shift} + ${weight} * e.base
    - e.scale * (${step} * (${most} - ${differing}) + ${marginDeviations} * ${spread}))`;
}

/** Creates the log, the function and the view of an edition. Needs the collections lock. */
export function createEditionSql(collection: string, codebook: Edition & Coding): string {
  const { number, vectors, centre } = codebook;
  const log = logTable(number);
  const codeType = isBitCode(codebook) ? 'pg_catalog.varbit' : typeSql.vector;
  const coded = codeSql(vectors, 'v.vector', centre && `'[${centre.join()}]'::public.vector`);
  const entry = `select ${digestSql(vectors, '$1', 'v.vector')}, c.*
    from (select ${preparedSql(vectors, '$2')} as vector offset 0) v, lateral (${coded}) c`;
  return [
    `create table ${log} (xid xid8 not null default pg_current_xact_id(),
      number bigint generated always as identity (sequence name ${log}_number), digest bigint,
      base float8, scale float8, code ${codeType}, key text collate "C" not null,
      primary key (xid, number)) with (vacuum_truncate = off)`,
    // A plain value can be compared where it is. Any other is first copied.
    `alter table ${log} alter code set statistics 0, alter code set storage plain`,
    `comment on table ${log} is 'The codes of the vectors of collection ${collection}. Only pgquorum writes them.'`,
    `create function ${codeFunction(number)}(text, ${typeSql[vectors.vectorType]})
      returns table (digest bigint, base float8, scale float8, code ${codeType}) language sql stable
      as ${quoteText(entry)}`,
    `revoke execute on function ${codeFunction(number)} from public`,
    `create view ${nearestView(number)} with (security_barrier) as ${nearestSql(collection, codebook)}`,
    `grant select on ${nearestView(number)} to public`,
    'select pgquorum.reconcile_dump_rights()',
  ].join(';\n');
}

/**
 * For pgquorum.search: the entries in the order of their estimates for the vector in the setting pgquorum.near. This is
 * a view, because a view reads the log with the rights of its owner, but calls functions with those of its reader. So
 * it can leave out the keys of rows that the reader may not see. Without the last `offset 0`, Postgres would test the
 * reader's own conditions first, and the work that follows would show whether a hidden entry has passed them.
 */
function nearestSql(collection: string, { number, vectors, centre }: Edition & Coding): string {
  const near = preparedSql(vectors, `current_setting('pgquorum.near')::${typeSql[vectors.vectorType]}`);
  const estimated =
    centre === null
      ? `${estimateSql(vectors, `(select ${near})`)} as estimate, 0::float8 as deviation from ${entriesSql(number)} e`
      : `e.estimate, e.deviation from pgquorum.index_edition g,
          pgquorum.index_question(${near}::real[], g.centre, '${vectors.metric}', g.noise) q,
          lateral (select e.key, e.digest,
            ${estimateSql(vectors, computedQuery)} as estimate, e.scale * q.spread as deviation
            from ${entriesSql(number)} e offset 0) e
        where g.number = ${number}`;
  const ofPlan = (value: string): string =>
    `(select ${value} from pgquorum.plan_search(${quoteText(collection)}) p where p.edition = ${number})`;
  const digest = digestSql(vectors, 'e.key', preparedSql(vectors, `t.${quoteName(vectors.column)}`));
  return `select e.key, e.estimate, e.deviation
    from (select e.key collate "default", e.digest, ${estimated} order by estimate offset 0) e
    where case when ${ofPlan(`has_table_privilege(p.relation, 'select') and not row_security_active(p.relation)`)}
      then true else pgquorum.sees_row(${ofPlan('p')}, e.key, e.digest, ${quoteText(digest)}) end offset 0`;
}

export const dropEditionSql = (number: number): string =>
  `drop view if exists ${nearestView(number)}; drop function if exists ${codeFunction(number)};
   drop table if exists ${logTable(number)}; delete from pgquorum.index_edition where number = ${number}`;

/** Marks a collection's editions as unused. The transaction must also replace or drop the trigger functions. */
export const retireEditionsSql = (collection: string): string =>
  `update pgquorum.index_edition set collection = null where collection = ${quoteText(collection)}`;

/** SQL: the entries for the rows `n` of a relation. `key` is the text of a row's key. */
export function entriesOfSql({ number, vectors }: Edition, key: string, relation: string): string {
  const vector = `n.${quoteNameInBody(vectors.column)}`;
  return `select c.*, ${key} from ${relation} n, ${codeFunction(number)}(${key}, ${vector}) c
    where ${vector} is not null`;
}

export const appendSql = (number: number, entries: string): string =>
  `insert into ${logTable(number)} (digest, base, scale, code, key) ${entries}`;

/**
 * The part of a trigger function that adds entries for new or changed vectors. It finds them with `except`, which
 * sorts. A join could keep a plan that was made for one row, and would then take quadratic time.
 */
export function appendStatements(
  table: CollectionTable,
  edition: Edition,
  { event, key }: { readonly event: 'insert' | 'update'; readonly key: string },
): string {
  const { number, vectors } = edition;
  const entries =
    entriesOfSql(edition, key, 'new_rows') +
    (event === 'update' ? ` except ${entriesOfSql(edition, key, 'old_rows')}` : '');
  const relation = `${quoteTextInBody(quoteTable(tableNameOf(table)))}::regclass`;
  const append = `${appendSql(number, entries)};`;
  const mark = `insert into ${logTable(number)} (key) select ${key} from new_rows n;`;
  const ofUpdate = `${mark}\n    ${isToasted(vectors) ? unlessSameToast(table, edition, append) : append}`;
  return `  if pgquorum.has_vectors(${relation}, ${quoteTextInBody(JSON.stringify(vectors))}) then
    ${event === 'update' ? ofUpdate : append}
  end if;\n`;
}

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
