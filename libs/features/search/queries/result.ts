/** The results of searches. Pure. */
import { isPgquorumError, type PgquorumError } from '#core/platform/errors/error.ts';
import type { JsonText } from '#core/platform/requests/json-text.ts';
import type { VersionColumns, VersionView } from '#core/model/versioning/version-view.ts';
import type { EmbeddingView } from '#core/quorum/index.ts';
import type { Explanation } from './plan.ts';
import { plainError, plainRow } from '#core/rows/index.ts';

/** A row as a node returns it. */
export interface Row extends Partial<VersionColumns> {
  readonly id: string;
  readonly distance: number | null;
  /** The values of the field of `groupBy`, as a JSON array. */
  readonly group?: string | null;
  /** How well the row matches the text. Only in a search by text. */
  readonly relevance?: number;
  readonly passage?: string | null;
  readonly embedding?: string;
  readonly columns?: string | null;
  readonly metadata?: string | null;
  readonly crdt?: unknown;
}

export interface Match {
  readonly id: string;
  /** Null if the row was found by its text, and the search or the row has no vector. */
  readonly distance: number | null;
  readonly score: number;
  /**
   * The score computed from `distance` alone. Set if `score` comes from ranks or from a reranker.
   */
  readonly vectorScore?: number;
  /**
   * The value of the field of `groupBy`. Until page.ts has made the groups, this is an array of all values that the row
   * has in that field.
   */
  readonly group?: JsonText;
  readonly embedding?: JsonText<EmbeddingView>;
  readonly metadata?: JsonText | null;
  /** The columns that `fields` names. */
  readonly columns?: JsonText;
  readonly crdt?: unknown;
  readonly version?: VersionView | null;
}

/** A match of a search with a reranker, before embedding/reranking.ts has removed its text. */
export interface Candidate extends Match {
  readonly passage?: string;
}

export interface SearchResult {
  readonly matches: readonly Match[];
  readonly shardsSearched: number;
  readonly shardsTotal: number;
  readonly partial: boolean;
  readonly nodes: readonly string[];
  /** Set if a searched replica may lack writes: it has those that are older than this. */
  readonly staleMs?: number;
  /** Set if it was requested: what each node did. */
  readonly explain?: readonly Explanation[];
}

/** The outcome of one of several searches. */
export type SearchOutcome = SearchResult | PgquorumError;

/** Sorts the nearer row first, and rows without a distance last. */
export const byDistance = (a: Pick<Match, 'distance'>, b: Pick<Match, 'distance'>): number =>
  (a.distance ?? Number.MAX_VALUE) - (b.distance ?? Number.MAX_VALUE);

/** Gives the matches or the error the ids that a tenant knows. */
export function plainOutcome(tenant: string | null, outcome: SearchOutcome): SearchOutcome {
  if (isPgquorumError(outcome)) return plainError(tenant, outcome);
  const { matches, explain } = outcome;
  return {
    ...outcome,
    matches: matches.map((match) => plainRow(tenant, match)),
    ...(tenant !== null && explain !== undefined && { explain: explain.map(forTenant) }),
  };
}

/** Leaves out what would tell of the rows of other tenants. */
const forTenant = ({ compared: _, candidates: __, fields: ___, ...rest }: Explanation): Explanation => rest;
