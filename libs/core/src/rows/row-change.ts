/** Checks a delete or a patch by filter, as a request or a transaction sends it. Pure. */
import type { CollectionRow } from '../tables/catalog.pg.ts';
import { checkTenantField, tenantFieldOf } from '../tables/tenants.ts';
import { invalid } from '../platform/requests/fields.ts';
import { passesAll, type Filter } from './filters/filter.ts';
import { parseRowFilter } from './filters/filter-sql.ts';
import { checkPatched, metadataText } from '../quorum/index.ts';

export interface RowChange {
  /** Null: all rows. */
  readonly filter: Filter | null;
  /** JSON text of a merge patch. Null: the rows are deleted. */
  readonly metadata: string | null;
}

export interface ChangeRequest {
  readonly filter?: unknown;
  readonly all?: unknown;
  /** Undefined: the rows are deleted. */
  readonly metadata?: unknown;
}

export function parseRowChange(
  collection: CollectionRow,
  { filter: rawFilter, all, metadata }: ChangeRequest,
  tenant: string | null,
): RowChange {
  if (all !== undefined && typeof all !== 'boolean') throw invalid('all: must be true or false');
  const filter = parseRowFilter(collection, rawFilter, tenant);
  if (all !== true && passesAll((rawFilter ?? {}) as Filter))
    throw invalid(
      'filter: is missing or empty, so every row would match; if you mean all rows, send "all": true',
    );
  checkPatched(collection, { metadata });
  const tenantField = tenantFieldOf(collection.definition);
  if (tenantField !== undefined) checkTenantField(metadata, tenantField, tenant);
  return { filter, metadata: metadata === undefined ? null : metadataText(metadata) };
}
