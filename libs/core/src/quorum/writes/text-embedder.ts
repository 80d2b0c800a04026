/**
 * What requests need of a model that embeds texts, and how the items of a request get their embeddings. That happens
 * before any transaction begins. The feature embedding has the implementation.
 */
import { unknownEndpoint, type Embedder, type KnownEndpoint } from '../../tables/embedder.ts';
import type { EmbeddedColumn } from '../../tables/definition.ts';
import type { CollectionRow } from '../../tables/catalog.pg.ts';
import { isPgquorumError, type PgquorumError } from '../../platform/errors/error.ts';
import type { Deadline } from '../../postgres/deadline.ts';
import type { PatchItem, WriteItem } from '../replica/writes.ts';
import type { ParsedItem } from './item.ts';

export interface Texts {
  readonly kind: 'passage' | 'query';
  readonly texts: readonly string[];
  readonly deadline: Deadline;
  /** Called for each text that has its result. */
  readonly onResult?: (() => void) | undefined;
}

export interface TextEmbedder {
  /** The names and models of the endpoints, without their URLs and API keys. */
  readonly known: readonly KnownEndpoint[];
  /** Tries the embedder with one text. Throws if it does not work, or if its vectors have another dimension. */
  dimensionOf(embedder: Embedder, deadline: Deadline, wanted?: number): Promise<number>;
  /** Returns each embedding in the binary format of the column, or why there is none. */
  embed(column: EmbeddedColumn, texts: Texts): Promise<(Buffer | PgquorumError)[]>;
  /** Whether the model reads only the beginning of the text of a row. False if its limit is not known. */
  truncates(embedder: Embedder | undefined, text: string | undefined): boolean;
}

/** Answers like a process whose settings have no endpoint. */
export const noTextEmbedder: TextEmbedder = {
  known: [],
  dimensionOf: ({ endpoint }) => Promise.reject(unknownEndpoint(endpoint, [])),
  embed: ({ embedder }, { texts }) =>
    Promise.resolve(texts.map(() => unknownEndpoint(embedder.endpoint, []))),
  truncates: () => false,
};

export interface EmbeddingCall {
  readonly embedders: TextEmbedder;
  readonly collection: CollectionRow;
  readonly deadline: Deadline;
  readonly onResult?: Texts['onResult'];
}

/** Embeds the texts. Returns a function that gives the result of the next text on each call. */
export async function embedTexts(
  { embedders, collection, ...call }: EmbeddingCall,
  kind: Texts['kind'],
  texts: readonly string[],
) {
  const column = collection.table.embedded!.columns[0]!;
  const results = (await embedders.embed(column, { ...call, kind, texts })).values();
  return (): Buffer | PgquorumError => results.next().value!;
}

/** Adds embeddings to the items that have a text. If a text cannot be embedded, its item becomes an error. */
export async function embedItems<T extends WriteItem | PatchItem>(
  embedding: EmbeddingCall,
  parsed: readonly ParsedItem<T>[],
): Promise<readonly ParsedItem<T>[]> {
  const texts = parsed.flatMap((parsedItem) => (parsedItem.ok ? (parsedItem.item.text ?? []) : []));
  const { embedder } = embedding.collection.definition;
  // While the embedder is pending, the rows are written without embeddings, and wait like those of SQL.
  if (texts.length === 0 || embedder === undefined || embedder.isPending) return parsed;
  const next = await embedTexts(embedding, 'passage', texts);
  return parsed.map((parsedItem) => {
    if (!parsedItem.ok || parsedItem.item.text === undefined) return parsedItem;
    const found = next();
    if (isPgquorumError(found)) return { ok: false, id: parsedItem.item.id, error: found };
    return { ok: true, item: { ...parsedItem.item, embedding: found } };
  });
}

/**
 * The time limit for testing an embedder. It is long, because the embedding server may have to load the model first.
 */
export const probeWithinMs = 25_000;
