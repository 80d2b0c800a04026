/** Dead letters: how they are stored on their node, listed, and shown to users. Pure. */
import type { NameOfNode } from '../../../model/versioning/version-view.ts';
import { nodeNamePattern } from '../../../platform/config/settings.ts';
import { PgquorumError } from '../../../platform/errors/error.ts';
import { limitDefault, parseCursor, type PageFields } from '../../../platform/requests/list-query.ts';

/** 64-bit numbers are texts. Times have microseconds and are in UTC. */
export interface StoredDeadLetter {
  readonly number: string;
  readonly origin: number;
  readonly log: string;
  readonly lsn: string | null;
  readonly collection: string;
  readonly key: string;
  readonly change: string | null;
  readonly code: string | null;
  readonly sqlstate: string | null;
  readonly message: string;
  readonly commitTime: string | null;
  readonly at: string;
  readonly tries: number;
  readonly triedAt: string | null;
  readonly bytes: number;
}

export interface DeadLetterView extends Omit<StoredDeadLetter, 'number' | 'origin'> {
  readonly id: string;
  /** The node that cannot apply the change. */
  readonly node: string;
  /** The node where the change was written. */
  readonly origin: string;
}

const time = (column: string): string =>
  `to_char(${column} at time zone 'UTC', 'YYYY-MM-DD"T"HH24:MI:SS.US"Z"')`;

export const deadLetterColumns = `d.id::text as number, d.origin, d.log, ('0/0'::pg_lsn + d.position)::text as lsn,
  d.collection, d.key, d.change, d.code, d.sqlstate, d.message, d.tries, length(d.payload) as bytes,
  ${time('d.commit_time')} as "commitTime", ${time('d.at')} as at, ${time('d.tried_at')} as "triedAt"`;

export const deadLetterView = (
  { number, origin, ...letter }: StoredDeadLetter,
  node: string,
  nameOf: NameOfNode,
): DeadLetterView => ({ id: deadLetterIdText({ node, number }), node, origin: nameOf(origin), ...letter });

/*
 * The filters for a list of dead letters, and their ids. A dead letter belongs to the node that cannot apply the
 * change; its id is `<node>.<number>`.
 */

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

export function deadLetterQuery(fields: PageFields & Partial<DeadLetterFilter>): DeadLetterQuery {
  const { node = null, origin = null, collection = null, key = null, sqlstate = null } = fields;
  const { since = null, until = null, limit = limitDefault } = fields;
  const last = parseCursor(fields.cursor, [(name) => nodeNamePattern.test(name), isNumber]);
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

const deadLetterIdText = ({ node, number }: DeadLetterId): string => `${node}.${number}`;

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

/*
 * The statements that store, replay and discard dead letters. Each statement also inserts the event that reports it, so
 * both commit together.
 */

const body = (happened: string, further = ''): string =>
  `jsonb_build_object('happened', '${happened}', 'letter', d.id::text, 'origin', d.origin, 'collection', ` +
  `d.collection, 'key', d.key, 'sqlstate', d.sqlstate${further})`;

const emitSql = (happened: string, from: string, further = ''): string =>
  `insert into pgquorum.event (type, body) select 'dead-letter', ${body(happened, further)} from ${from} d`;

/**
 * A change that is delivered again does not create a second dead letter. If the change was parked, $13 is its id there,
 * and the letter takes over its whole state.
 */
export const insertDeadLetterSql = `with kept as (
    select p.whole_state from pgquorum.parked p where p.id = $13::bigint and p.whole_state is not null
  ), d as (
    insert into pgquorum.dead_letter
    (origin, log, position, collection, key, sqlstate, message, payload, change, code, commit_time, lacks_row,
      whole_state)
    values ($1, $2, $3, $4, $5, $6, $7, $8, $9, $10, to_timestamp($11::float8 / 1000),
      $12::boolean and not exists (select from kept), (select whole_state from kept))
    on conflict (origin, change, sha256(payload)) do nothing returning id, origin, collection, key, sqlstate)
  ${emitSql('buried', 'd')}`;

const deleteSql = `delete from pgquorum.dead_letter where id = $1::bigint
  returning id, origin, collection, key, sqlstate`;

/** Fails with a division by zero if another session has already replayed or discarded the dead letter. */
export const replayedSql = `with d as (${deleteSql}), emitted as (${emitSql('replayed', 'd', `, 'by', $2::text`)})
  select 1 / count(*) from d`;

export const discardedSql = `with d as (${deleteSql}), emitted as (${emitSql('discarded', 'd', `, 'by', $2::text`)})
  select * from d`;

/** Records a failed replay. Emits no event. */
export const triedSql = `update pgquorum.dead_letter set tries = tries + 1, tried_at = clock_timestamp(), code = $2,
  sqlstate = $3, message = $4 where id = $1::bigint`;
