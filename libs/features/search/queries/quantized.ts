/**
 * Searches through a quantized index: the index finds candidates, which are then ranked by their unquantized vectors.
 *
 * An index serves only statements that sort by its own expression. The definition does not say which index a node has:
 * the job `index` replaces indexes one after the other, the user manages those of attached tables, and each node has
 * its own editions of the asynchronous index. So each search first checks the node's catalog, in the same round
 * trip. If the search's statement was made for another index, the statement reads nothing, and node-searcher.pg.ts then
 * sends the right statement.
 */
import type { CollectionRow } from '#core/tables/catalog.pg.ts';
import {
  embeddingColumn,
  quantizationsOf,
  tableNameOf,
  type CollectionDefinition,
  type CollectionTable,
  type Quantization,
} from '#core/tables/definition.ts';
import { indexName, nextIndexName, opclassOf } from '#core/tables/indexes.ts';
import { quoteTable, quoteText } from '#core/postgres/identifier.ts';
import type { Bind } from '#core/rows/index.ts';
import { readsVectorIndex, type SearchPlan } from './plan.ts';
import { effortOf, type SearchRequest } from './request.ts';

/** The default number of candidates is `k` times `perMatch`, plus `more`. See bench/quantization.bench.ts. */
const candidatesDefault = {
  halfvec: { perMatch: 1.1, more: 5 },
  binary: { perMatch: 5, more: 150 },
} as const;

/** The edition of the index `async` that serves the searches of a node. */
export interface Entries {
  readonly number: number;
  readonly id: string;
  readonly quantization: Quantization;
}

/**
 * The vector index that a search reads: the quantization of pgvector's index on the table, or an edition of the
 * asynchronous index.
 */
export type NodeIndex = Quantization | Entries;

/** The index that a search reads. `ofNode` is the node's index on the whole table. */
export const indexOf = <Index extends NodeIndex>(way: SearchPlan, ofNode: Index): Index | Quantization =>
  readsVectorIndex(way) ? (way.quantization ?? ofNode) : 'none';

export const quantizationOf = (index: NodeIndex): Quantization =>
  typeof index === 'string' ? index : index.quantization;

/** How many rows an index of pgvector must find. */
export function candidatesOf(request: SearchRequest, index: Quantization): number {
  const { k, candidates } = request;
  if (index === 'none') return k;
  const { perMatch, more } = candidatesDefault[index];
  return Math.max(k, candidates ?? Math.round((k * perMatch + more) * effortOf(request)));
}

/**
 * SQL: the `k` nearest rows of the query `found`. If too few candidates pass a filter, the truly nearest rows may be
 * missing. The query then returns no rows, and the caller falls back to an exact search.
 */
export function bestCandidatesSql(
  found: string,
  { k, candidates, way, bind }: { k: number; candidates: number; way: SearchPlan; bind: Bind },
): string {
  const counted = `select *, count(*) over () as found from (${found}) c`;
  const enough =
    way.kind === 'index' ? `select * from (${counted}) c where found >= ${bind(candidates)}::int` : found;
  return `select * from (${enough}) c order by distance limit ${bind(k)}::int`;
}

/** The name of a transaction-local Postgres setting. A search stores the description of the node's index in it. */
export const indexSetting = 'pgquorum.index';

export const describeIndex = (index: NodeIndex): string =>
  typeof index === 'string' ? index : `${index.quantization} ${index.number} ${index.id}`;

export function parseIndex(text: string): NodeIndex {
  const [quantization, number, id] = text.split(' ') as [Quantization, string?, string?];
  if (id === undefined) return quantization;
  return { quantization, number: Number(number), id };
}

/**
 * SQL: describes the node's index. An edition must be for the expected vector column: at a switch to another model, the
 * node and the gateway may use different columns for a moment.
 */
export function indexOfNodeSql(table: CollectionTable, definition: CollectionDefinition): string {
  return `coalesce((select concat_ws(' ', case when g.centre is null then 'none' else 'binary' end, g.number, g.id)
      from pgquorum.serving_edition(${quoteText(table.collection)}) g
      where g.vectors ->> 'column' = ${quoteText(embeddingColumn(table) ?? '')}),
    ${quantizationOfTableSql(table, definition)}, 'none')`;
}

/**
 * SQL: the quantization of the index that serves the collection's metric on this node, or null without an index. If
 * there are several, it prefers the index that a job is about to swap in, then the index of the collection's
 * definition, then the most precise index.
 *
 * The query avoids `pg_get_indexdef`, which would lock the table, because it runs before the statement has a timeout.
 */
function quantizationOfTableSql(table: CollectionTable, definition: CollectionDefinition): string {
  const known = quantizationsOf[definition.vectorType];
  const list = (names: readonly string[]): string => `array[${names.map(quoteText).join(', ')}]::name[]`;
  const place = `array_position(${list(known.map((quantization) => opclassOf(definition, quantization)))},
    (select o.opcname from pg_opclass o where o.oid = i.indclass[0]))`;
  const named = (name: string): string => `to_regclass(${quoteText(quoteTable({ ...table, name }))})`;
  return `(select (${list(known)})[p.place]::text
    from pg_index i, lateral (select ${place} as place offset 0) p
    where i.indrelid = to_regclass(${quoteText(quoteTable(tableNameOf(table)))}) and i.indisvalid
      and i.indpred is null and p.place is not null and (i.indexprs is null) = (p.place = 1)
      and (select a.atttypmod from pg_attribute a where a.attrelid = i.indexrelid and a.attnum = 1)
        = ${definition.dimension}
      and (select a.attnum::int from pg_attribute a
          where a.attrelid = i.indrelid and a.attname = ${quoteText(embeddingColumn(table)!)})
        = any(array(select d.refobjsubid from pg_depend d
          where d.classid = 'pg_class'::regclass and d.objid = i.indexrelid and d.refobjid = i.indrelid))
    order by array_position(array[${named(nextIndexName(table))}, ${named(indexName(table))}]::oid[], i.indexrelid),
      p.place
    limit 1)`;
}

/**
 * SQL: false if the node's vector index is not the `index` that the statement was built for. Postgres checks this
 * before it reads a row.
 */
export const isIndexOfNodeSql = (index: Quantization): string =>
  `coalesce(current_setting('${indexSetting}', true), '') in ('', '${index}')`;

type Named = Pick<CollectionRow, 'name' | 'definition' | 'epoch'>;

const expectedOf = ({ index, quantization }: CollectionDefinition): Quantization =>
  index.type === 'async' ? 'none' : (quantization ?? 'none');

/**
 * Identifies the vectors to which a remembered index belongs. An index for other vectors would not even accept the
 * search's parameters.
 */
const ownerOf = ({ epoch, definition }: Named): string =>
  `${epoch} ${definition.vectorType} ${definition.dimension} ${embeddingColumn(definition)}`;

/** The index that each node had at the last search. */
export class NodeIndexes {
  /** Has only the indexes that differ from the definition of their collection. */
  readonly #others = new Map<string, { readonly owner: string; readonly index: NodeIndex }>();

  of(node: string, collection: Named): NodeIndex {
    const other = this.#others.get(`${node} ${collection.name}`);
    // Ignore an index that was remembered for other vectors, such as those of an earlier collection with this name.
    return other?.owner === ownerOf(collection) ? other.index : expectedOf(collection.definition);
  }

  note(node: string, collection: Named, index: NodeIndex): void {
    const place = `${node} ${collection.name}`;
    if (index === expectedOf(collection.definition)) this.#others.delete(place);
    else this.#others.set(place, { owner: ownerOf(collection), index });
  }
}
