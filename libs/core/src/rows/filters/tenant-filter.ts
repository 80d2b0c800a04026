/**
 * Limits a filter to the rows of a tenant. The tenant becomes one more condition of the filter, `$tenant`. So the
 * tenant goes wherever the filter goes: to other replicas, into jobs, and into the recheck of the filter after a row is
 * locked. Pure.
 */
import type { CollectionDefinition, CollectionTable } from '../../tables/definition.ts';
import { checkTenant } from '../../tables/tenants.ts';
import { invalid, isObject, unknownField, valuesIn } from '../../platform/requests/fields.ts';
import { isRawNumber } from '../../platform/requests/lossless-json.ts';
import type { Filter } from './filter.ts';

/** Limits the size of a filter, because a request reads its filter several times. */
const filterValuesMax = 100_000;
const charactersPerValue = 64;

/** `filter` is as the caller has sent it. Only this function may add `$tenant`. */
export function tenantFilter(
  collection: { readonly table: CollectionTable; readonly definition: CollectionDefinition },
  filter: unknown,
  tenant: string | null,
): unknown {
  checkTenant(collection, tenant);
  if (isObject(filter) && Object.hasOwn(filter, '$tenant')) throw unknownField('filter.$tenant');
  if (valuesIn(filter, filterValuesMax, charactersPerValue) > filterValuesMax)
    throw invalid(
      `filter: has more than ${filterValuesMax} values; ${charactersPerValue} characters count as one more`,
    );
  if (tenant === null) return filter;
  if (filter == null) return { $tenant: tenant };
  if (!isObject(filter) || isRawNumber(filter)) throw invalid('filter: must be an object');
  return { ...filter, $tenant: tenant };
}

/** Returns the tenant of a filter, and its other conditions. */
export function splitTenant(filter: unknown): { readonly tenant: string | null; readonly rest: unknown } {
  if (!isObject(filter) || filter['$tenant'] === undefined) return { tenant: null, rest: filter };
  const { $tenant: tenant, ...rest } = filter as Filter;
  return { tenant: tenant as string, rest: Object.keys(rest).length === 0 ? null : rest };
}
