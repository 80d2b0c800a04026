/** Gives the items and searches of a request their embeddings, before any transaction begins. */
import type { CollectionRow } from '../../collections/catalog.pg.ts';
import { isPgquorumError, type PgquorumError } from '../../platform/errors/error.ts';
import type { Deadline } from '../../postgres/deadline.ts';
import type { PatchItem, WriteItem } from '../../replica/writes.ts';
import type { SearchRequest } from '../search/request.ts';
import type { ParsedItem } from '../writes/item.ts';
import type { Embedders, Texts } from './embedders.ts';

export interface Embedding {
  readonly embedders: Embedders;
  readonly collection: CollectionRow;
  readonly deadline: Deadline;
  readonly onResult?: Texts['onResult'];
}

/** Embeds the texts. Returns a function that gives the result of the next text on each call. */
async function embed(
  { embedders, collection, ...call }: Embedding,
  kind: Texts['kind'],
  texts: readonly string[],
) {
  const column = collection.table.embedded!.columns[0]!;
  const results = (await embedders.embed(column, { ...call, kind, texts })).values();
  return (): Buffer | PgquorumError => results.next().value!;
}

/** Adds embeddings to the items that have a text. If a text cannot be embedded, its item becomes an error. */
export async function embedItems<T extends WriteItem | PatchItem>(
  embedding: Embedding,
  parsed: readonly ParsedItem<T>[],
): Promise<readonly ParsedItem<T>[]> {
  const texts = parsed.flatMap((parsedItem) => (parsedItem.ok ? (parsedItem.item.text ?? []) : []));
  const { embedder } = embedding.collection.definition;
  // While the embedder is pending, the rows are written without embeddings, and wait like those of SQL.
  if (texts.length === 0 || embedder === undefined || embedder.isPending) return parsed;
  const next = await embed(embedding, 'passage', texts);
  return parsed.map((parsedItem) => {
    if (!parsedItem.ok || parsedItem.item.text === undefined) return parsedItem;
    const found = next();
    if (isPgquorumError(found)) return { ok: false, id: parsedItem.item.id, error: found };
    return { ok: true, item: { ...parsedItem.item, embedding: found } };
  });
}

export async function embedSearches(
  embedding: Embedding,
  searches: readonly (SearchRequest | PgquorumError)[],
): Promise<readonly (SearchRequest | PgquorumError)[]> {
  const texts = searches.flatMap((search) => (isPgquorumError(search) ? [] : (search.meaning ?? [])));
  if (texts.length === 0) return searches;
  const next = await embed(embedding, 'query', texts);
  return searches.map((search) => {
    if (isPgquorumError(search) || search.meaning === null) return search;
    const found = next();
    return isPgquorumError(found) ? found : { ...search, near: { kind: 'embedding', embedding: found } };
  });
}
