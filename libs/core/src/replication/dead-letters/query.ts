/**
 * The filters for a list of dead letters, and their ids. A letter belongs to the node that cannot apply the
 * change; its id is `<node>.<number>`. Pure.
 */
import { nodeNamePattern } from '../../platform/config/settings.ts';
import { PgquorumError } from '../../platform/errors/error.ts';
import { limitDefault, parseCursor, type PageFields } from '../../platform/requests/list-query.ts';

export interface DeadLetterId {
  readonly node: string;
  readonly number: string;
}

export interface DeadLetterFilter {
  /** Name of the node that stores the dead letter. */
  readonly node: string | null;
  /** Name of the node where the change was written. */
  readonly origin: string | null;
  readonly collection: string | null;
  readonly key: string | null;
  readonly sqlstate: string | null;
  /** When the dead letter was stored: at or after `since`, before `until`. */
  readonly since: string | null;
  readonly until: string | null;
}

/** The last dead letter of a page. */
export interface DeadLetterPosition extends DeadLetterId {
  readonly at: string;
}

export interface DeadLetterQuery extends DeadLetterFilter {
  readonly limit: number;
  readonly after: DeadLetterPosition | null;
}

export function deadLetterQuery(given: PageFields & Partial<DeadLetterFilter>): DeadLetterQuery {
  const { node = null, origin = null, collection = null, key = null, sqlstate = null } = given;
  const { since = null, until = null, limit = limitDefault } = given;
  const last = parseCursor(given.cursor, [(name) => nodeNamePattern.test(name), isNumber]);
  const after = last && { at: last[0]!, node: last[1]!, number: last[2]! };
  return { node, origin, collection, key, sqlstate, since, until, limit, after };
}

const isNumber = (text: string): boolean => /^[1-9]\d{0,18}$/.test(text) && BigInt(text) < 1n << 63n;

export function parseDeadLetterId(id: string): DeadLetterId {
  const [, node, number] = /^([a-z][a-z0-9_-]{0,31})\.(\d+)$/.exec(id) ?? [];
  if (node === undefined || number === undefined || !isNumber(number))
    throw new PgquorumError('dead_letter_not_found', 'the id of a dead letter must be <node>.<number>');
  return { node, number };
}

export const deadLetterIdText = ({ node, number }: DeadLetterId): string => `${node}.${number}`;

/** Sorts newest first, then by node name, then by number in descending order. */
export function compareDeadLetters(a: DeadLetterPosition, b: DeadLetterPosition): number {
  if (a.at !== b.at) return a.at < b.at ? 1 : -1;
  if (a.node !== b.node) return a.node < b.node ? -1 : 1;
  const difference = BigInt(b.number) - BigInt(a.number);
  return difference > 0n ? 1 : difference < 0n ? -1 : 0;
}

/** Returns SQL conditions on pgquorum.dead_letter d for the dead letters of `node`. */
export function deadLetterConditions(
  query: DeadLetterQuery,
  node: string,
  bind: (value: unknown) => string,
): string[] {
  const conditions: string[] = ['true'];
  if (query.collection !== null) conditions.push(`d.collection = ${bind(query.collection)}`);
  if (query.key !== null) conditions.push(`d.key = ${bind(query.key)}`);
  if (query.sqlstate !== null) conditions.push(`starts_with(d.sqlstate, ${bind(query.sqlstate)})`);
  if (query.origin !== null)
    conditions.push(
      `d.origin = any(array(select m.number from pgquorum.member m where m.name = ${bind(query.origin)}))`,
    );
  if (query.since !== null) conditions.push(`d.at >= ${bind(query.since)}::timestamptz`);
  if (query.until !== null) conditions.push(`d.at < ${bind(query.until)}::timestamptz`);
  if (query.after !== null) conditions.push(afterCondition(query.after, node, bind));
  return conditions;
}

function afterCondition(after: DeadLetterPosition, node: string, bind: (value: unknown) => string): string {
  const at = `${bind(after.at)}::timestamptz`;
  if (node < after.node) return `d.at < ${at}`;
  if (node > after.node) return `d.at <= ${at}`;
  return `(d.at, d.id) < (${at}, ${bind(after.number)}::bigint)`;
}
