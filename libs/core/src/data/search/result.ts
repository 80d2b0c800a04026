/** The results of searches. Pure. */
import type { PgquorumError } from '../../platform/errors/error.ts';
import type { JsonText } from '../../platform/requests/json-text.ts';
import type { VersionView } from '../../model/versioning/version-view.ts';
import type { EmbeddingView } from '../writes/embedding.ts';
import type { Explanation } from './plan.ts';

export interface Match {
  readonly id: string;
  readonly distance: number;
  readonly score: number;
  readonly embedding?: JsonText<EmbeddingView>;
  readonly metadata?: JsonText | null;
  readonly crdt?: unknown;
  readonly version?: VersionView | null;
}

export interface SearchResult {
  readonly matches: readonly Match[];
  readonly shardsSearched: number;
  readonly shardsTotal: number;
  readonly partial: boolean;
  readonly nodes: readonly string[];
  /** Set if it was requested: what each node did. */
  readonly explain?: readonly Explanation[];
}

/** The outcome of one of several searches. */
export type SearchOutcome = SearchResult | PgquorumError;
