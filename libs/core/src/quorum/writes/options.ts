/** Parses the query options of writes and reads. Pure. */
import { integerParameter, invalid, oneOf, unknownField } from '../../platform/requests/fields.ts';
import { decodeToken, type Token } from '../replica/token.ts';
import { replicasMax, type Demand } from '../../model/consistency.ts';
import { levels, type Consistency } from '../../platform/config/choices.ts';

export const defaultTimeoutMs = 10_000;
const timeoutMsMax = 300_000;
const idempotencyKeyMax = 255;

export type QueryParameters = Readonly<Record<string, unknown>>;

/** Options that all writing calls share. */
export interface LevelCallOptions {
  readonly timeoutMs: number;
  /** Undefined if the request names no level. */
  readonly level: Consistency | undefined;
  readonly demand: Demand;
  readonly onTimeout: 'fail' | 'degrade';
}

export interface WriteOptions extends LevelCallOptions {
  /** Undefined if the request names no coordinator. */
  readonly coordinator: 'primary' | 'nearest' | undefined;
}

export interface ReadOptions {
  readonly timeoutMs: number;
  readonly level: Consistency;
  /** Also return the open conflicts of the keys. */
  readonly siblings: boolean;
  /** Also return all other columns of the table. */
  readonly columns: boolean;
  /** The read must see the writes that this token names. */
  readonly token: Token | null;
}

function checkParameters(query: QueryParameters, known: readonly string[]): void {
  for (const field of Object.keys(query)) if (!known.includes(field)) throw unknownField(field);
}

const parseLevel = (value: unknown): Consistency | undefined =>
  value === undefined ? undefined : oneOf('consistency', value, levels);

const parseCount = (query: QueryParameters, field: keyof Demand): number | undefined =>
  query[field] === undefined
    ? undefined
    : integerParameter(field, query[field], { min: 1, max: replicasMax });

export const parseTimeout = (value: unknown): number =>
  value === undefined
    ? defaultTimeoutMs
    : integerParameter('timeoutMs', value, { min: 1, max: timeoutMsMax });

export function checkIdempotencyKey(key: string | null): void {
  if (key !== null && (key === '' || key.length > idempotencyKeyMax))
    throw invalid(`Idempotency-Key: must have 1 to ${idempotencyKeyMax} characters`);
}

export const parseToken = (value: unknown): Token | null => (value === undefined ? null : decodeToken(value));

/** `more`: names of further parameters, which the caller parses. */
export function parseLevelOptions(query: QueryParameters, more: readonly string[] = []): LevelCallOptions {
  checkParameters(query, ['consistency', 'copies', 'zones', 'timeoutMs', 'onTimeout', ...more]);
  return {
    level: parseLevel(query['consistency']),
    demand: { copies: parseCount(query, 'copies'), zones: parseCount(query, 'zones') },
    onTimeout:
      query['onTimeout'] === undefined ? 'fail' : oneOf('onTimeout', query['onTimeout'], ['fail', 'degrade']),
    timeoutMs: parseTimeout(query['timeoutMs']),
  };
}

export const parseWriteOptions = (query: QueryParameters): WriteOptions => ({
  ...parseLevelOptions(query, ['coordinator']),
  coordinator:
    query['coordinator'] === undefined
      ? undefined
      : oneOf('coordinator', query['coordinator'], ['primary', 'nearest']),
});

/**
 * Reads are at ONE unless the request says otherwise. The level that is configured for writes does not apply to them.
 */
export function parseReadOptions(query: QueryParameters): ReadOptions {
  checkParameters(query, ['consistency', 'timeoutMs', 'token', 'include']);
  const include =
    query['include'] === undefined ? null : oneOf('include', query['include'], ['siblings', 'columns']);
  return {
    timeoutMs: parseTimeout(query['timeoutMs']),
    level: parseLevel(query['consistency']) ?? 'one',
    siblings: include === 'siblings',
    columns: include === 'columns',
    token: parseToken(query['token']),
  };
}
