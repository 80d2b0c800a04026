/**
 * The embedding model that a write names. Its position in the collection's list of models becomes the rank of the
 * version.
 *
 * A vector without a model counts as a vector of the first model, like the rows from before the list existed. It never
 * counts as a vector of the newest model. So it is refused if the list has only one model, or if its key already has a
 * later model than the first. Pure.
 */
import { PgquorumError } from '../platform/errors/error.ts';
import { invalid } from '../platform/requests/fields.ts';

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

/** For a request with an embedding that is not null. */
export function modelOfEmbedding(value: unknown, models: Models): NamedModel | null {
  if (value === undefined && models?.length === 1) throw modelRequired(models);
  return namedModel(value, models);
}

export const modelRequired = (models: readonly string[]): PgquorumError =>
  new PgquorumError(
    'model_required',
    `model: is missing; the newest model of the collection is ${JSON.stringify(models.at(-1))}`,
  );

/** The write is refused if the stored version of its key has a model rank above this limit. Null: no limit. */
export const rankLimit = (
  { model, embedding }: { readonly model: NamedModel | null; readonly embedding?: unknown },
  models: Models,
): number | null => model?.rank ?? (models !== undefined && embedding != null ? 1 : null);

/** Returns null if the write named no model, or if the list of models that this process knows lacks that rank. */
export const modelOfRank = (rank: number | null, models: readonly string[]): string | null =>
  rank === null ? null : (models[rank - 1] ?? null);

export const modelOutdated = (named: NamedModel | null, present: number, models: Models): PgquorumError =>
  named === null
    ? modelRequired(models ?? [])
    : new PgquorumError(
        'model_outdated',
        `model: the stored embedding is of ${JSON.stringify(models?.[present - 1] ?? `model ${present}`)}, which ` +
          `comes after ${JSON.stringify(named.name)}`,
      );
