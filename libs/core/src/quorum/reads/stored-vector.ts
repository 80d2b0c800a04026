/** Makes the answer of a read from a node's row. Pure. */
import { staleField } from '../../nodes/index.ts';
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
  /** Set if the replica may lack writes: it has those that are older than this. */
  readonly staleMs?: number;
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
  readonly staleMs?: number;
}

export const notThere = (id: string, staleMs?: number): ReadResult => ({
  id,
  error: new PgquorumError('vector_not_found', `vector ${JSON.stringify(id)}`, {
    extra: staleField(staleMs),
  }),
});

/** The `staleMs` of a row, or of the error that says that there is none. */
export const staleMsOf = (result: ReadResult): number | undefined =>
  'error' in result ? (result.error.extra['staleMs'] as number | undefined) : result.staleMs;

/** A tombstone gives the same result as a key that does not exist. */
export function resultOf(row: StoredRow, from: ReadFrom): ReadResult {
  return row.present ? storedVector(row, from) : notThere(row.id, from.staleMs);
}

/** Null for a row that has no version yet, as while its table is being attached. */
export const versionOf = (
  { hlc, origin, counter, clock }: StoredRow,
  nameOf: NameOfNode,
): VersionView | null =>
  hlc != null && origin != null && counter != null && clock != null
    ? versionView({ hlc, origin, counter, clock }, nameOf)
    : null;

function storedVector(row: StoredRow, { node, nameOf, staleMs }: ReadFrom): StoredVector {
  return {
    id: row.id,
    embedding: row.embedding === null ? null : jsonOfEmbedding(row.embedding),
    metadata: row.metadata === null ? null : new JsonText(row.metadata),
    ...(row.crdt === undefined ? {} : { crdt: row.crdt }),
    ...(row.columns === undefined ? {} : { columns: new JsonText(row.columns) }),
    version: versionOf(row, nameOf),
    node,
    ...staleField(staleMs),
    ...(row.siblings === undefined
      ? {}
      : { siblings: row.siblings.map((sibling) => siblingView(sibling, nameOf)) }),
  };
}
