/**
 * Converts results for a tenant: replaces stored ids, which include the tenant, by plain ids, which do not
 * (tables/tenants.ts). Pure.
 */
import { plainId } from '../../tables/tenants.ts';
import type { CollectionTable } from '../../tables/definition.ts';
import {
  keyText,
  type ConflictRecord,
  type DataChange,
  type KeyTexts,
  type RowDelta,
} from '../../model/changes/change.ts';
import { isPgquorumError, PgquorumError } from '../../platform/errors/error.ts';
import type { Receipt, ParsedItem } from '../../quorum/index.ts';

type Tenant = string | null;

export const plainRow = <T extends { readonly id: string }>(tenant: Tenant, row: T): T =>
  tenant === null ? row : { ...row, id: plainId(tenant, row.id) };

/** Replaces the stored id in an error by the plain id. Errors name a row as `vector "<id>"`, or in a receipt. */
export function plainError<T>(tenant: Tenant, error: T): T | PgquorumError {
  if (tenant === null || !isPgquorumError(error)) return error;
  const detail = error.detail.replace(
    /^((?:operations\.\d+: )?vector )("(?:[^"\\]|\\.)*")/,
    (_, before: string, id: string) => before + JSON.stringify(plainId(tenant, JSON.parse(id) as string)),
  );
  const receipt = error.extra['receipt'] as Receipt | undefined;
  const extra = { ...error.extra, ...(receipt && { receipt: plainRow(tenant, receipt) }) };
  return new PgquorumError(error.code, detail, { cause: error.cause, extra });
}

/** Returns a handler for `catch` that throws the error again, with a plain id. */
export const throwPlain =
  (tenant: Tenant) =>
  (cause: unknown): never => {
    throw plainError(tenant, cause);
  };

interface Result {
  readonly id: string | null;
  readonly error?: PgquorumError;
}

export const plainResult = <T extends Result>(tenant: Tenant, result: T): T =>
  tenant === null
    ? result
    : {
        ...result,
        id: plainId(tenant, result.id!),
        ...(result.error && { error: plainError(tenant, result.error) }),
      };

/**
 * `results[i]` belongs to `parsed[i]`. An item that could not be parsed still has the caller's id, so it is not
 * converted.
 */
export const plainResults = <T extends Result>(
  tenant: Tenant,
  parsed: readonly ParsedItem<unknown>[],
  results: readonly T[],
): T[] => results.map((result, at) => (parsed[at]!.ok ? plainResult(tenant, result) : result));

export function plainChange(table: CollectionTable, tenant: string, change: DataChange): DataChange {
  const id = plainId(tenant, keyText(change.key));
  const isOwn = table.attached === undefined;
  const key: KeyTexts = isOwn ? [id] : change.key.slice(1);
  const record = (conflict: ConflictRecord): ConflictRecord => ({
    ...conflict,
    key,
    // All values of this row are texts, so `JSON.parse` rounds no number.
    row:
      isOwn && conflict.row !== null
        ? JSON.stringify({ ...(JSON.parse(conflict.row) as object), id })
        : conflict.row,
  });
  const row = <T extends RowDelta>(image: T): T =>
    isOwn
      ? {
          ...image,
          values: image.values.map((value, at) => (image.table.columns[at]!.isKey ? Buffer.from(id) : value)),
        }
      : image;
  if (change.kind === 'conflict') return { ...change, key, record: record(change.record) };
  // Leave out `original`, which only nodes need.
  const { original: _, delta, shown, ...rest } = change;
  return {
    ...rest,
    key,
    row: change.row && row(change.row),
    ...(delta && { delta: row(delta) }),
    ...(shown && { shown: row(shown) }),
    losers: change.losers.map(record),
  };
}
