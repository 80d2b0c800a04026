/**
 * Converts a database error that ends a request into the error that the caller gets. The result never contains row
 * data: Postgres quotes rows in `detail`, so `detail` is left out. Pure.
 */
import type { ErrorCode } from '../platform/errors/codes.ts';
import { isPgquorumError, PgquorumError } from '../platform/errors/error.ts';
import {
  sqlStateOf,
  byCondition,
  conditionOf,
  hasCondition,
  isCondition,
  type Condition,
} from './sqlstate.ts';

interface DatabaseError {
  readonly message: string;
  readonly constraint?: string;
  readonly column?: string;
  readonly routine?: string;
}

/**
 * The error for a string with an unpaired surrogate or a NUL. JavaScript and JSON allow these characters, but jsonb and
 * text do not.
 */
const unstorable = [
  'invalid_request',
  'a string contains a character that the database cannot store',
] as const;
const otherDimension = [
  'dimension_mismatch',
  'embedding: must have the dimension of the collection',
] as const;

export const keyReused = [
  'idempotency_key_reused',
  'the first request with this Idempotency-Key had another body',
] as const;

/**
 * Database errors that always map to the same error code and text. Functions and triggers of pgquorum raise most of
 * them.
 */
const fixedAnswers: Partial<Record<Condition, readonly [code: ErrorCode, detail: string]>> = {
  character_not_in_repertoire: unstorable,
  untranslatable_character: unstorable,
  row_not_found: ['vector_not_found', 'there is no such row on this node'],
  version_missing: ['version_missing', 'the row has no version'],
  idempotency_key_reused: keyReused,
  stale_shard_map: ['stale_shard_map', 'the node does not hold the shard in the epoch of the request'],
  shard_elsewhere: ['shard_elsewhere', 'the node that was written to does not hold the shard'],
  table_changed: [
    'table_changed',
    'the table of the collection, or its key, was renamed or changed on this node',
  ],
  untrusted_trigger: [
    'constraint_violated',
    'the table has a trigger whose function belongs to a role that may not act as the owner of the table: the ' +
      'trigger cannot be run',
  ],
  too_many_conflicts: [
    'constraint_violated',
    'the row has too many open conflicts: resolve them before it is written again',
  ],
  may_not_count: ['write_not_repeatable', 'an earlier try may have counted, and a trigger would count again'],
  collection_read_only: ['collection_read_only', 'the collection is read-only'],
};

const keptChanging = ['overloaded', 'other transactions changed the rows during every attempt'] as const;
const waitFailed: typeof fixedAnswers = {
  query_canceled: ['timeout', 'the database did not finish the statement in time'],
  lock_not_available: ['timeout', 'another transaction did not release its lock in time'],
  deadlock_detected: keptChanging,
  serialization_failure: keptChanging,
};

/** Reasons why a server that answers cannot serve a request. */
const cannotServe: Partial<Record<Condition, string>> = {
  read_only_sql_transaction: 'a node is read-only',
  undefined_table: 'a node lacks a table, probably that of a collection that was just dropped',
  disk_full: 'the disk of a node is full',
  out_of_memory: 'a node is out of memory',
  too_many_connections: 'a node has no free connection',
  invalid_catalog_name: 'the database of a node does not exist',
  any_invalid_authorization: 'a node refuses the login',
  any_insufficient_resources: 'a node has reached one of its limits',
  any_system_error: 'a node has a problem with its files',
};

/**
 * The error for a database that is busy or failing, through no fault of pgquorum or the caller. Null for any other
 * error. Use it when no other node will be tried.
 */
export function troubleError(cause: unknown): PgquorumError | null {
  const sqlstate = sqlStateOf(cause);
  if (sqlstate === null) return null;
  const waited = byCondition(waitFailed, sqlstate);
  if (waited !== undefined) return new PgquorumError(...waited, { cause });
  const lack = byCondition(cannotServe, sqlstate);
  if (lack === undefined) return null;
  return new PgquorumError('node_cannot_serve', `${lack} (SQLSTATE ${sqlstate})`, { cause });
}

export function requestError(cause: unknown, collection?: string): unknown {
  if (isPgquorumError(cause)) return cause;
  const sqlstate = sqlStateOf(cause);
  if (sqlstate === null) return cause;
  const { message } = cause as DatabaseError;
  const make = (...[code, detail]: readonly [code: ErrorCode, detail: string]) =>
    new PgquorumError(code, detail, { cause });
  const known = byCondition(waitFailed, sqlstate) ?? byCondition(fixedAnswers, sqlstate);
  if (known !== undefined) return make(...known);
  const condition = conditionOf(sqlstate);
  switch (condition) {
    case 'undefined_table':
      return collection === undefined ? cause : make('collection_not_found', `collection ${collection}`);
    case 'undefined_column':
      return collection === undefined ? cause : make('table_changed', missingColumn(message, collection));
    // A vector has the wrong dimension: Postgres reports that for bits, and pgvector for the other types. The
    // collection was just recreated with another dimension.
    case 'string_data_length_mismatch':
      return make(...otherDimension);
    case 'data_exception':
      return /^(expected|different) .*(dimensions|bit lengths)/.test(message)
        ? make(...otherDimension)
        : cause;
    case 'program_limit_exceeded':
      // Metadata that was small enough in the request may be too large once it is stored: Postgres may write numbers
      // with many more digits.
      if (message.startsWith('the column metadata')) return make('invalid_metadata', message);
      // This error comes from an index that a user created, and that the collection's definition does not know.
      return /non-zero elements/.test(message)
        ? make('invalid_vector', 'embedding: has more nonzero elements than an index of the table can store')
        : cause;
    case 'invalid_text_representation':
      // The gateway does not know the labels of an enum in the key.
      if ((cause as DatabaseError).routine === 'enum_in') return make('invalid_key', message);
      return message.startsWith('invalid input syntax for type json') ? make(...unstorable) : cause;
    // For example, the type of a key column was widened on other nodes, but not yet on this one.
    case 'string_data_right_truncation':
    case 'numeric_value_out_of_range':
      return tooLargeError(cause as DatabaseError);
    case 'writer_elsewhere':
      return make('writer_elsewhere', otherWriterIn(cause) ?? 'another node writes the shard');
    case 'fenced':
      return make('fenced', `${message}; nothing was written`);
    case 'collection_not_found':
      return make('collection_not_found', collection === undefined ? message : `collection ${collection}`);
    // The message names the field and says what is wrong.
    case 'crdt_unknown_field':
    case 'crdt_wrong_operation':
    case 'crdt_bad_value':
    case 'crdt_overflow':
      return make(condition, message);
    default:
  }
  if (isCondition(sqlstate, 'any_integrity_constraint_violation'))
    return make('constraint_violated', violatedConstraint(cause as DatabaseError, sqlstate));
  if (isCondition(sqlstate, 'any_plpgsql_error'))
    return make('constraint_violated', `a trigger of the table refused the row (SQLSTATE ${sqlstate})`);
  return cause;
}

function tooLargeError(cause: DatabaseError): unknown {
  const { message } = cause;
  // An index on this node uses half precision, although the collection's definition does not say so.
  if (message.endsWith('out of range for type halfvec'))
    return new PgquorumError(
      'invalid_vector',
      'embedding: has a value that is too large for half precision',
      { cause },
    );
  return /^(value too long for type character varying|(smallint|integer) out of range)/.test(message)
    ? new PgquorumError('constraint_violated', `a value does not fit its column on this node: ${message}`, {
        cause,
      })
    : cause;
}

const missingColumn = (message: string, collection: string): string =>
  `${message}, but the definition of collection ${collection} names this column: rename the column back, or ` +
  'change the definition';

/** For a null in a `not null` column, Postgres names the column and no constraint. */
function violatedConstraint({ constraint, column }: DatabaseError, sqlstate: string): string {
  if (constraint !== undefined) return `constraint ${constraint} (SQLSTATE ${sqlstate})`;
  const nulls = isCondition(sqlstate, 'not_null_violation') && column !== undefined;
  return nulls ? `column ${column} may not be null (SQLSTATE ${sqlstate})` : `SQLSTATE ${sqlstate}`;
}

/** If a trigger refused a write and named the node that writes the shard, returns that message. Otherwise null. */
export function otherWriterIn(cause: unknown): string | null {
  if (!hasCondition(cause, 'writer_elsewhere')) return null;
  const { message } = cause as DatabaseError;
  return message.includes(' is written on node ') ? message : null;
}
