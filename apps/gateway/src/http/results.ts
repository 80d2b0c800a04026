/** Converts the results of items to the form of HTTP. */
import { isPgquorumError, PgquorumError } from '#core/platform/errors/error.ts';
import type { ReadResult } from '#core/data/reads/stored-vector.ts';
import type { SearchOutcome } from '#core/data/search/result.ts';
import type { ItemResult } from '#core/data/writes/writer.pg.ts';
import type { WriteAnswer } from '../operations/vectors.ts';
import { problemOf } from './problem.ts';

const showError = (error: PgquorumError): object => ({ ...problemOf(error), ...error.extra });
const showItem = <T extends ItemResult | ReadResult>(result: T) =>
  'error' in result ? { id: result.id, error: showError(result.error) } : result;

/** If no item was written, the whole request fails, with the status of the first error. */
export function showWrite({ results, consistency, token }: WriteAnswer): object {
  const shown = results.map(showItem);
  refuseIfAllFailed(
    results.map((result) => ('error' in result ? result.error : null)),
    shown,
  );
  return { results: shown, consistency, token };
}

function refuseIfAllFailed(errors: readonly (PgquorumError | null)[], results: readonly object[]): void {
  const [first] = errors;
  if (first == null || errors.includes(null)) return;
  throw new PgquorumError(first.code, first.detail, {
    cause: first,
    extra: { ...first.extra, results },
  });
}

export const showReads = (results: readonly ReadResult[]): object => ({ items: results.map(showItem) });

/** As `showWrite`, for searches. */
export function showSearches(outcomes: readonly SearchOutcome[]): object {
  const results = outcomes.map((one) => (isPgquorumError(one) ? { error: showError(one) } : one));
  refuseIfAllFailed(
    outcomes.map((one) => (isPgquorumError(one) ? one : null)),
    results,
  );
  return { results };
}
