/** Parses and checks a search. Pure. */
import type { CollectionDefinition, Metric } from '#core/tables/definition.ts';
import { fieldOfText, fieldsOfSearch, listsMax } from '#core/tables/indexes.ts';
import { PgquorumError } from '#core/platform/errors/error.ts';
import {
  checkFields,
  integerIn,
  invalid,
  isObject,
  notSupported,
  oneOf,
} from '#core/platform/requests/fields.ts';
import { isRawNumber, rawNumber } from '#core/platform/requests/lossless-json.ts';
import {
  checkKey,
  encodeEmbedding,
  hasDirection,
  parseEmbedding,
  parseToken,
  type Embedding,
  type EmbeddingView,
  type Token,
} from '#core/quorum/index.ts';
import { parseField, parseFields, type Include } from '#core/rows/index.ts';

export const kMax = 10_000;
export const recallMin = 0.5;
const recallDefault = 0.99;
export const candidatesMax = 100_000;
/** pgvector's own limit for hnsw.ef_search. */
export const efSearchMax = 1000;

/** The most rows of one call that Cohere recommends. */
export const rerankedMax = 1000;
const rerankedDefault = 30;

export interface GroupBy {
  /** The field to group by, named as in a filter. */
  readonly field: string;
  /** The most rows of one group. */
  readonly size: number;
}

export interface Rerank {
  readonly endpoint: string | undefined;
  readonly model: string | undefined;
  /** The question that the reranker gets. */
  readonly text: string;
  /** The fields that make up the text of a row, named as in a filter. */
  readonly fields: readonly string[];
  /** How many of the best rows are reranked, unless the page needs more. */
  readonly candidates: number;
}

export interface SearchRequest {
  /**
   * The vector to search near, in pgvector's binary format, or the id of a stored vector. `none` in a search by text
   * alone.
   */
  readonly near:
    | { readonly kind: 'embedding'; readonly embedding: Buffer }
    | { readonly kind: 'id'; readonly id: string }
    | { readonly kind: 'none' };
  /** A text to embed. Its embedding must be put into `near` before the search runs. */
  readonly meaning: string | null;
  /** With `groupBy`, `k` and `offset` count groups. page.ts turns offsets and groups into plain searches. */
  readonly k: number;
  readonly offset: number;
  readonly groupBy: GroupBy | null;
  readonly filter: unknown;
  /** Search all rows, even if there is an index. Rows with the same distance are then ordered by id. */
  readonly exact: boolean;
  /** The share of the nearest rows that an index should find, on average. */
  readonly recall: number;
  /** This field and the next two are for the indexes of pgvector, and take the place of `recall` there. */
  readonly efSearch: number | null;
  readonly probes: number | null;
  /** How many rows a quantized index finds, to be ranked by their unquantized vectors. */
  readonly candidates: number | null;
  readonly include: readonly Include[];
  /** Null: the whole metadata, and no columns. */
  readonly fields: readonly string[] | null;
  readonly maxDistance: number | null;
  /** Words to look for in the text of the collection. */
  readonly text: string | null;
  /** `any`: a row needs only one of the words. `all`: the text has the syntax of `websearch_to_tsquery`. */
  readonly textMatch: 'any' | 'all';
  /** How much the rank by text counts beside the rank by distance, from 0 to 1. */
  readonly textWeight: number;
  /** The sort key of the rows: the distance, the relevance of the text, or the ranks of both. */
  readonly by: 'distance' | 'text' | 'both';
  /** embedding/reranking.ts turns such a request into a search for the candidates. */
  readonly rerank: Rerank | null;
  /** Include in the answer how the rows were found. */
  readonly explain: boolean;
  /** If some shards cannot be searched, return the rows of the others instead of an error. */
  readonly allowPartial: boolean;
  /** The search must see the writes that this token names. */
  readonly token: Token | null;
}

export const searchFields = [
  'embedding',
  'id',
  'k',
  'offset',
  'groupBy',
  'filter',
  'exact',
  'recall',
  'efSearch',
  'probes',
  'candidates',
  'include',
  'fields',
  'maxDistance',
  'text',
  'textMatch',
  'textWeight',
  'rerank',
  'explain',
  'consistency',
  'allowPartial',
  'token',
];

export function parseSearch(body: unknown, definition: CollectionDefinition): SearchRequest {
  if (!isObject(body)) throw invalid('the body must be an object');
  checkFields(body, '', searchFields);
  const { consistency, allowPartial, exact, explain } = body;
  const maxDistance = isRawNumber(body['maxDistance']) ? rawNumber(body['maxDistance']) : body['maxDistance'];
  if (consistency !== undefined) oneOf('consistency', consistency, ['one', 'all-shards']);
  if (allowPartial !== undefined && typeof allowPartial !== 'boolean')
    throw invalid('allowPartial: must be true or false');
  if (exact !== undefined && typeof exact !== 'boolean') throw invalid('exact: must be true or false');
  if (explain !== undefined && typeof explain !== 'boolean') throw invalid('explain: must be true or false');
  if (maxDistance !== undefined && (typeof maxDistance !== 'number' || !Number.isFinite(maxDistance)))
    throw invalid('maxDistance: must be a finite number');
  const near = parseNear(body, definition);
  const recall = parseRecall(body['recall']);
  const page = parsePage(body);
  return {
    near,
    ...page,
    filter: body['filter'] ?? null,
    exact: exact === true || recall === 1,
    recall,
    efSearch: parseEfSearch(body['efSearch'], definition),
    probes: parseProbes(body['probes'], definition),
    // `candidates` is accepted even without quantization, so that the index can be changed while applications search.
    candidates:
      body['candidates'] === undefined
        ? null
        : integerIn('candidates', body['candidates'], { min: 1, max: candidatesMax }),
    include: parseInclude(body['include'], definition),
    fields: parseFields(body['fields']),
    maxDistance: maxDistance ?? null,
    ...parseWords(body, definition, near),
    rerank: body['rerank'] === undefined ? null : parseRerank(body, definition, page),
    explain: explain ?? false,
    allowPartial: allowPartial === true && consistency !== 'all-shards',
    token: parseToken(body['token']),
  };
}

type Body = Readonly<Record<string, unknown>>;
type Page = Pick<SearchRequest, 'k' | 'offset' | 'groupBy'>;

/** The most rows that a search ranks for its answer, including those before its offset. */
export const rowsOf = ({ k, offset, groupBy }: Page): number => (offset + k) * (groupBy?.size ?? 1);

/** Returns the page of rows that the reranker gets. Without a reranker, it has all rows up to `offset + k`. */
export function candidatesOfRerank({ k, offset, groupBy, rerank }: SearchRequest): Page {
  const groups = Math.floor((rerank?.candidates ?? 0) / (groupBy?.size ?? 1));
  return { k: Math.max(offset + k, groups), offset: 0, groupBy };
}

function parseRerank(body: Body, { embedder, textSearch }: CollectionDefinition, page: Page): Rerank {
  const { rerank } = body;
  if (!isObject(rerank) || isRawNumber(rerank))
    throw invalid('rerank: must be an object, such as {} or {"endpoint": "cohere"}');
  checkFields(rerank, 'rerank', ['endpoint', 'model', 'candidates', 'field', 'text']);
  const { candidates = rerankedDefault, field } = rerank;
  const text = parseText(rerank['text'], 'rerank.text') ?? parseText(body['text']);
  if (text === null) throw invalid('rerank: needs the question, as text or as rerank.text');
  const ofCollection = embedder ? [fieldOfText(embedder)] : textSearch && fieldsOfSearch(textSearch);
  const fields = field === undefined ? ofCollection : [parseField('rerank.field', field)];
  if (fields === undefined)
    throw invalid(
      'rerank.field: must name the text of the rows, because the collection has no embedder or textSearch',
    );
  if (rowsOf(page) > rerankedMax)
    throw invalid(`rerank: takes at most ${rerankedMax} rows; lower k or offset`);
  return {
    endpoint: parseText(rerank['endpoint'], 'rerank.endpoint', 63) ?? undefined,
    model: parseText(rerank['model'], 'rerank.model', 200) ?? undefined,
    text,
    fields,
    candidates: integerIn('rerank.candidates', candidates, { min: 1, max: rerankedMax }),
  };
}

function parsePage(body: Body): Page {
  const page = {
    k: body['k'] === undefined ? 10 : integerIn('k', body['k'], { min: 1, max: kMax }),
    offset: body['offset'] === undefined ? 0 : integerIn('offset', body['offset'], { min: 0, max: kMax - 1 }),
    groupBy: body['groupBy'] === undefined ? null : parseGroupBy(body['groupBy']),
  };
  if (rowsOf(page) > kMax)
    throw invalid(
      `${page.groupBy === null ? 'offset + k' : '(offset + k) * groupBy.size'}: must be at most ${kMax}, not ` +
        `${rowsOf(page)}; to read more rows, list or export them`,
    );
  return page;
}

function parseGroupBy(value: unknown): GroupBy {
  const example = JSON.stringify({
    field: typeof value === 'string' ? value.slice(0, 64) : 'document',
    size: 3,
  });
  if (!isObject(value) || isRawNumber(value)) throw invalid(`groupBy: must be an object, such as ${example}`);
  checkFields(value, 'groupBy', ['field', 'size']);
  const { field, size = 1 } = value;
  if (typeof field !== 'string' || field === '')
    throw invalid(`groupBy.field: must be the name of a field, as in ${example}`);
  return { field, size: integerIn('groupBy.size', size, { min: 1, max: kMax }) };
}

function parseWords(
  body: Body,
  definition: CollectionDefinition,
  near: SearchRequest['near'],
): Pick<SearchRequest, 'text' | 'meaning' | 'textMatch' | 'textWeight' | 'by'> {
  const { textSearch, embedder } = definition;
  const { textMatch = 'any', textWeight: rawWeight = 0.5 } = body;
  const textWeight = isRawNumber(rawWeight) ? rawNumber(rawWeight) : rawWeight;
  const sent = parseText(body['text']);
  const isEmbedded = near.kind === 'none' && embedder !== undefined;
  const meaning = isEmbedded && textWeight !== 1 ? sent : null;
  const text = meaning !== null && (textSearch === undefined || textWeight === 0) ? null : sent;
  if (text !== null && textSearch === undefined)
    throw notSupported(
      'text',
      `the definition of the collection has no textSearch${embedder ? '' : ' and no embedder'}`,
    );
  const by = text === null ? 'distance' : near.kind === 'none' && meaning === null ? 'text' : 'both';
  if (body['textMatch'] !== undefined && text === null)
    throw invalid(`textMatch: needs ${sent === null ? 'text' : 'a search by words'}`);
  if (body['textWeight'] !== undefined && by !== 'both' && !isEmbedded)
    throw invalid('textWeight: needs text, and embedding or id');
  if (typeof textWeight !== 'number' || !(textWeight >= 0 && textWeight <= 1))
    throw invalid('textWeight: must be a number from 0 (only the vector counts) to 1 (only the text counts)');
  if (body['maxDistance'] !== undefined && by === 'text') throw invalid('maxDistance: needs embedding or id');
  return { text, meaning, textMatch: oneOf('textMatch', textMatch, ['any', 'all']), textWeight, by };
}

function parseText(value: unknown, path = 'text', lengthMax = 10_000): string | null {
  if (value === undefined) return null;
  if (typeof value !== 'string' || value.trim() === '' || value.length > lengthMax)
    throw invalid(`${path}: must be a string of at most ${lengthMax} characters, and not empty`);
  if (value.includes('\0')) throw invalid(`${path}: contains a character that Postgres cannot store`);
  return value;
}

function parseNear(
  body: Readonly<Record<string, unknown>>,
  definition: CollectionDefinition,
): SearchRequest['near'] {
  if (body['embedding'] === undefined && body['id'] === undefined && body['text'] !== undefined)
    return { kind: 'none' };
  if ((body['embedding'] === undefined) === (body['id'] === undefined))
    throw invalid('the body must have either embedding or id, or only text');
  if (definition.dimension === 0)
    throw notSupported(
      'embedding or id',
      'the table has no vector column of a fixed dimension; send only text',
    );
  if (body['id'] !== undefined) return { kind: 'id', id: checkKey(body['id']) };
  const { dimension, vectorType, quantization } = definition;
  const embedding = parseEmbedding(body['embedding'], { dimension, vectorType, quantization });
  checkDirection(embedding, definition);
  return { kind: 'embedding', embedding: encodeEmbedding(embedding) };
}

export function checkDirection(
  embedding: Embedding | EmbeddingView,
  definition: Pick<CollectionDefinition, 'metric' | 'vectorType' | 'quantization'>,
): void {
  if (definition.metric === 'cosine' && !hasDirection(embedding, definition))
    throw new PgquorumError(
      'invalid_vector',
      'embedding: has a length of zero or almost zero, so it has no cosine distance to other vectors',
    );
}

function parseRecall(value: unknown = recallDefault): number {
  const recall = isRawNumber(value) ? rawNumber(value) : value;
  if (typeof recall !== 'number' || !(recall >= recallMin && recall <= 1))
    throw invalid(`recall: must be a number from ${recallMin} to 1, such as ${recallDefault}`);
  return recall;
}

/** For the indexes of pgvector: by how much the requested recall multiplies the default work of a search. */
export const effortOf = ({ recall }: Pick<SearchRequest, 'recall'>): number =>
  Math.min(10, Math.sqrt((1 - recallDefault) / (1 - recall)));

function parseEfSearch(value: unknown, { index }: CollectionDefinition): number | null {
  if (value === undefined) return null;
  if (index.type === 'none') throw notSupported('efSearch', 'the collection has no hnsw index');
  return integerIn('efSearch', value, { min: 1, max: efSearchMax });
}

/** The definition does not name a user's IVFFlat index. So any collection without an HNSW index may have one. */
function parseProbes(value: unknown, { index }: CollectionDefinition): number | null {
  if (value === undefined) return null;
  if (index.type !== 'none')
    throw notSupported('probes', `the collection has the index ${index.type}; use recall`);
  return integerIn('probes', value, { min: 1, max: listsMax });
}

function parseInclude(value: unknown, { conflicts }: CollectionDefinition): readonly Include[] {
  if (value === undefined) return ['metadata'];
  if (!Array.isArray(value)) throw invalid('include: must be an array');
  const include = new Set(
    value.map((part) => oneOf('include', part, ['embedding', 'metadata', 'version', 'crdt'])),
  );
  if (include.has('crdt') && conflicts.crdt === undefined)
    throw new PgquorumError('crdt_unknown_field', 'include: the collection declares no CRDT fields');
  return [...include];
}

/**
 * Converts a distance to a score, where greater means nearer. The score is the similarity for cosine and Jaccard, the
 * inner product for that metric, and 1 / (1 + distance) for the others.
 */
export function scoreOf(metric: Metric, distance: number): number {
  switch (metric) {
    case 'cosine':
    case 'jaccard':
      return 1 - distance;
    case 'inner-product':
      return -distance;
    case 'l2':
    case 'l1':
    case 'hamming':
      return 1 / (1 + distance);
  }
}
