/** A row of an export. Pure. */
import type { VersionColumns } from '../../model/versioning/version-view.ts';

export interface ExportWanted {
  /** `base64`: the numbers of dense vectors as bytes. Everything else is text. */
  readonly embedding: 'numbers' | 'base64';
  readonly crdt: boolean;
}

export interface ExportedRow extends VersionColumns {
  readonly id: string;
  /** A Buffer for dense vectors if `base64` was requested, in pgvector's binary format. Otherwise text. */
  readonly embedding: string | Buffer | null;
  /** JSON text. */
  readonly metadata: string | null;
  readonly rank: number;
  readonly crdt?: unknown;
}
