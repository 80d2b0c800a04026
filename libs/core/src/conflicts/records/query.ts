/** The filters and options for lists of conflict records. Pure. */
import { PgquorumError } from '../../platform/errors/error.ts';
import { isUuid, limitDefault, parseCursor, type PageFields } from '../../platform/requests/list-query.ts';

export const states = ['open', 'superseded', 'resolved', 'restored'] as const;
export const kinds = [
  'update-update',
  'update-delete',
  'delete-update',
  'delete-delete',
  'insert-insert',
  'returned',
  'replaced',
  'clash',
] as const;

export interface ConflictFilter {
  readonly collection: string | null;
  readonly key: string | null;
  /** Selects the keys of one tenant, which all begin with this prefix. */
  readonly keyPrefix: string | null;
  readonly state: (typeof states)[number] | null;
  readonly kind: (typeof kinds)[number] | null;
  /** Name of the node that took the losing write. */
  readonly origin: string | null;
  /** The time when the conflict was found: `since` is included, `until` is not. */
  readonly since: string | null;
  readonly until: string | null;
  readonly noise: boolean | null;
}

/** The last record of a page. */
export interface ListPosition {
  readonly foundAt: string;
  readonly id: string;
}

export interface ConflictQuery extends ConflictFilter {
  readonly limit: number;
  readonly after: ListPosition | null;
}

export function conflictQuery({
  limit = limitDefault,
  cursor,
  ...filter
}: PageFields & Partial<ConflictFilter>): ConflictQuery {
  const after = parseCursor(cursor, [isUuid]);
  return { ...conflictFilter(filter), limit, after: after && { foundAt: after[0]!, id: after[1]! } };
}

export function conflictFilter(fields: Partial<ConflictFilter>): ConflictFilter {
  const { collection = null, key = null, state = null, kind = null, origin = null } = fields;
  const { since = null, until = null, noise = null, keyPrefix = null } = fields;
  return { collection, key, keyPrefix, state, kind, origin, since, until, noise };
}

/** A request to restore or resolve many conflicts. */
export interface BulkDecision {
  readonly action: 'restore' | 'resolve';
  readonly filter: ConflictFilter;
}

/** The arguments of the job that executes a BulkDecision. The job cannot filter by noise. */
export type BulkDecisionArguments = Pick<BulkDecision, 'action'> &
  Partial<Omit<ConflictFilter, 'noise'>> & {
    /** The tenant that is allowed to read the job. */
    readonly tenant?: string;
  };

export function checkConflictId(id: string): string {
  const lower = id.toLowerCase();
  if (!isUuid(lower)) throw new PgquorumError('conflict_not_found', 'the id of a conflict must be a uuid');
  return lower;
}

/**
 * SQL conditions on pgquorum.conflict c. The filter `noise` is not included, because it needs the collection's table.
 */
export function filterConditions(filter: ConflictFilter, bind: (value: unknown) => string): string[] {
  const conditions: string[] = [];
  if (filter.collection !== null) conditions.push(`c.collection = ${bind(filter.collection)}`);
  if (filter.key !== null) conditions.push(`c.key = ${bind(filter.key)}`);
  if (filter.keyPrefix !== null) conditions.push(`starts_with(c.key, ${bind(filter.keyPrefix)})`);
  if (filter.state !== null) conditions.push(`c.state = ${bind(filter.state)}`);
  if (filter.kind !== null) conditions.push(`c.kind = ${bind(filter.kind)}`);
  if (filter.origin !== null)
    conditions.push(
      `c.loser_origin = any(array(select m.number from pgquorum.member m where m.name = ${bind(filter.origin)}))`,
    );
  if (filter.since !== null) conditions.push(`c.found_at >= ${bind(filter.since)}::timestamptz`);
  if (filter.until !== null) conditions.push(`c.found_at < ${bind(filter.until)}::timestamptz`);
  return conditions;
}
