/** Makes the answer of a read from a node's row. Pure. */
import { versionView, type NameOfNode, type VersionView } from '../../model/versioning/version-view.ts';
import { PgquorumError } from '../../platform/errors/error.ts';
import { JsonText } from '../../platform/requests/json-text.ts';
import type { StoredRow } from '../replica/port.ts';
import { siblingView, type Sibling } from './siblings.ts';
import { jsonOfEmbedding, type EmbeddingView } from '../writes/embedding.ts';

export interface StoredVector {
  readonly id: string;
  readonly embedding: JsonText<EmbeddingView> | null;
  readonly metadata: JsonText | null;
  readonly version: VersionView | null;
  readonly node: string;
  /** Only in collections that declare CRDT fields. */
  readonly crdt?: unknown;
  /** All other columns of the table, if they were requested. */
  readonly columns?: JsonText;
  /** Open conflicts of the key, if they were requested. */
  readonly siblings?: readonly Sibling[];
}

export type ReadResult = StoredVector | { readonly id: string | null; readonly error: PgquorumError };

export interface ReadFrom {
  readonly node: string;
  readonly nameOf: NameOfNode;
}

export const notThere = (id: string): ReadResult => ({
  id,
  error: new PgquorumError('vector_not_found', `vector ${JSON.stringify(id)}`),
});

/** A tombstone gives the same result as a key that does not exist. */
export function resultOf(row: StoredRow, from: ReadFrom): ReadResult {
  return row.present ? storedVector(row, from) : notThere(row.id);
}

function storedVector(row: StoredRow, { node, nameOf }: ReadFrom): StoredVector {
  const { hlc, origin, counter, clock } = row;
  const version =
    hlc != null && origin != null && counter != null && clock != null
      ? versionView({ hlc, origin, counter, clock }, nameOf)
      : null;
  return {
    id: row.id,
    embedding: row.embedding === null ? null : jsonOfEmbedding(row.embedding),
    metadata: row.metadata === null ? null : new JsonText(row.metadata),
    ...(row.crdt === undefined ? {} : { crdt: row.crdt }),
    ...(row.columns === undefined ? {} : { columns: new JsonText(row.columns) }),
    version,
    node,
    ...(row.siblings === undefined
      ? {}
      : { siblings: row.siblings.map((sibling) => siblingView(sibling, nameOf)) }),
  };
}
