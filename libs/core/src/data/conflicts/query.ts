/** Parses the filters and options for lists of conflict records. Pure. */
import { PgquorumError } from '../../platform/errors/error.ts';
import {
  checkCollectionName,
  invalid,
  isObject,
  oneOf,
  unknownField,
} from '../../platform/requests/fields.ts';
import {
  isUuid,
  limitOf,
  parseCursor,
  textOf,
  timeOf,
  type QueryFields,
} from '../../platform/requests/list-query.ts';

export const states = ['open', 'superseded', 'resolved', 'restored'] as const;
export const kinds = [
  'update-update',
  'update-delete',
  'delete-update',
  'delete-delete',
  'insert-insert',
  'model-guard',
  'returned',
  'replaced',
] as const;

export interface ConflictFilter {
  readonly collection: string | null;
  readonly key: string | null;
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

const filters = ['collection', 'key', 'state', 'kind', 'origin', 'since', 'until', 'noise'];

export function parseConflictQuery(query: QueryFields): ConflictQuery {
  const { limit: _, cursor: __, ...filter } = query;
  const after = parseCursor(query, [isUuid]);
  return {
    ...parseConflictFilter(filter),
    limit: limitOf(query),
    after: after === null ? null : { foundAt: after[0]!, id: after[1]! },
  };
}

export function parseConflictFilter(query: QueryFields): ConflictFilter {
  for (const field of Object.keys(query)) if (!filters.includes(field)) throw unknownField(field);
  const { state, kind, noise } = query;
  const collection = textOf(query, 'collection');
  if (collection !== null) checkCollectionName(collection);
  return {
    collection,
    key: textOf(query, 'key'),
    state: state === undefined ? null : oneOf('state', state, states),
    kind: kind === undefined ? null : oneOf('kind', kind, kinds),
    origin: textOf(query, 'origin'),
    since: timeOf(query, 'since'),
    until: timeOf(query, 'until'),
    noise: noise === undefined ? null : oneOf('noise', String(noise), ['true', 'false']) === 'true',
  };
}

/** Restores or resolves many conflicts at once. */
export interface SettleMany {
  readonly action: 'restore' | 'resolve';
  readonly filter: ConflictFilter;
}

/** Parses the arguments of the job. Without a state, it takes the open conflicts. It cannot filter by noise. */
export function parseSettleMany(given: unknown): SettleMany {
  if (!isObject(given)) throw invalid('the body must be an object that names the collection');
  const { action, noise, ...fields } = given;
  if (noise !== undefined) throw unknownField('noise');
  const filter = parseConflictFilter({ state: 'open', ...fields });
  if (filter.collection === null) throw invalid('collection: is required');
  const checked = oneOf('action', action, ['restore', 'resolve'] as const);
  if (checked === 'resolve' && filter.state !== 'open')
    throw invalid('state: only open conflicts can be resolved');
  return { action: checked, filter };
}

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
