/**
 * The embedding model that a write names. Its position in the collection's list of models becomes the rank of the
 * version. Pure.
 */
import { PgquorumError } from '../../platform/errors/error.ts';
import { invalid } from '../../platform/requests/fields.ts';

export interface NamedModel {
  readonly name: string;
  /** Starts at 1. Rank 0 means that the write named no model. */
  readonly rank: number;
}

export type Models = readonly string[] | undefined;

export function namedModel(value: unknown, models: Models): NamedModel | null {
  if (value === undefined) return null;
  if (typeof value !== 'string') throw invalid('model: must be a string');
  const place = models?.indexOf(value) ?? -1;
  if (place >= 0) return { name: value, rank: place + 1 };
  throw new PgquorumError(
    'model_unknown',
    models === undefined
      ? 'model: the collection lists no models'
      : `model: the collection lists ${models.length} models, but not this one`,
  );
}

/** Null if the write named no model, or if the list known here is too short to have it. */
export const modelOfRank = (rank: number | null, models: readonly string[]): string | null =>
  rank === null ? null : (models[rank - 1] ?? null);

export const modelOutdated = (named: NamedModel, present: number, models: Models): PgquorumError =>
  new PgquorumError(
    'model_outdated',
    `model: the stored embedding is of ${JSON.stringify(models?.[present - 1] ?? `model ${present}`)}, which ` +
      `comes after ${JSON.stringify(named.name)}`,
  );
