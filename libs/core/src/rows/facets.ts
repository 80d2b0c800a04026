/** Counts the rows that pass a filter by the values of their fields. */
import { JsonText } from '../platform/requests/json-text.ts';
import { groupsSql } from './filters/filter-sql.ts';
import { valuesMax, type RowScanner, type Scan } from './scanner.pg.ts';

export interface Facet {
  readonly field: string;
  readonly values: readonly { readonly value: JsonText; readonly count: number }[];
  readonly hasMore: boolean;
  readonly exact: boolean;
}

export async function countFacets(
  scanner: RowScanner,
  scan: Omit<Scan, 'level'>,
  { fields, limit }: { readonly fields: readonly string[]; readonly limit: number },
): Promise<Facet[]> {
  for (const field of fields) groupsSql(scan.collection, field, () => '$1', 'fields');
  const facets: Facet[] = [];
  // Count one field after the other, so that a request uses only one connection to a node.
  for (const field of fields) {
    const parts = await scanner.countValues(scan, field, limit + 1);
    const sums = new Map<string, number>();
    for (const { value, count } of parts.flat()) sums.set(value, (sums.get(value) ?? 0) + count);
    const sorted = [...sums].toSorted(([a, ofA], [b, ofB]) => ofB - ofA || (a < b ? -1 : 1));
    facets.push({
      field,
      values: sorted.slice(0, limit).map(([value, count]) => ({ value: new JsonText(value), count })),
      hasMore: sorted.length > limit,
      exact: parts.every(({ length }) => length < valuesMax),
    });
  }
  return facets;
}
