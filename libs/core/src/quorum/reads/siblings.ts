/**
 * The losing rows of a key's open conflicts. A read returns them with the current row, as its siblings. With the
 * strategy vector-clock, the reader chooses between them. Pure.
 */
import { versionView, type NameOfNode, type VersionView } from '../../model/versioning/version-view.ts';
import { JsonText } from '../../platform/requests/json-text.ts';
import type { SiblingJson } from '../replica/port.ts';
import { jsonOfEmbedding, type EmbeddingView } from '../writes/embedding.ts';

export interface Sibling {
  readonly conflictId: string;
  readonly embedding: JsonText<EmbeddingView> | null;
  readonly metadata: JsonText | null;
  readonly version: VersionView;
  /** The losing write was a delete. */
  readonly deleted?: true;
}

export const siblingView = (sibling: SiblingJson, nameOf: NameOfNode): Sibling => ({
  conflictId: sibling.id,
  embedding: sibling.row?.embedding == null ? null : jsonOfEmbedding(sibling.row.embedding),
  metadata: sibling.row?.metadata == null ? null : new JsonText(sibling.row.metadata),
  version: versionView(sibling, nameOf),
  ...(sibling.deleted ? { deleted: true } : {}),
});
