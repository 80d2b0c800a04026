/**
 * Converts a database error that ends a request into the error that the caller gets. The result never contains row
 * data: Postgres quotes rows in `detail`, so this is left out. Pure.
 */
import type { ErrorCode } from '../platform/errors/codes.ts';
import { isPgquorumError, PgquorumError } from '../platform/errors/error.ts';
import { crdtSqlStates } from '../model/crdt/operation.ts';
import { sqlStateOf } from './sqlstate.ts';

interface DatabaseError {
  readonly message: string;
  readonly constraint?: string;
  readonly column?: string;
  readonly routine?: string;
}

const unstorable = 'a string contains a character that the database cannot store';

/** Errors that functions and triggers of pgquorum raise. */
const raised: Readonly<Record<string, readonly [code: ErrorCode, detail: string]>> = {
  PQ002: ['vector_not_found', 'there is no such row on this node'],
  PQ007: ['version_missing', 'the row has no version'],
  PQ020: ['stale_shard_map', 'the node does not hold the shard in the epoch of the request'],
  PQ021: ['shard_elsewhere', 'the node that was written to does not hold the shard'],
  PQ014: ['table_changed', 'the table of the collection, or its key, was renamed or changed on this node'],
  PQ010: ['model_unknown', 'model: the collection does not list this model'],
  PQ030: [
    'constraint_violated',
    'the table has a trigger whose function belongs to a role that may not act as the owner of the table: the ' +
      'trigger cannot be run',
  ],
  PQ031: [
    'constraint_violated',
    'the row has too many open conflicts: resolve them before it is written again',
  ],
  PQ011: ['model_outdated', 'the vector has an embedding of a later model'],
};

const keptChanging = ['overloaded', 'other transactions changed the rows during every attempt'] as const;
const waitedInVain: typeof raised = {
  '57014': ['timeout', 'the database did not finish the statement in time'],
  '55P03': ['timeout', 'another transaction did not release its lock in time'],
  '40P01': keptChanging,
  '40001': keptChanging,
};

/** What a server that answers may lack, by SQLSTATE or by its class. */
const cannotServe: Readonly<Record<string, string>> = {
  '25006': 'a node is read-only',
  '42P01': 'a node lacks a table, probably that of a collection that was just dropped',
  '53100': 'the disk of a node is full',
  '53200': 'a node is out of memory',
  '53300': 'a node has no free connection',
  '3D000': 'the database of a node does not exist',
  '28': 'a node refuses the login',
  '53': 'a node has reached one of its limits',
  '58': 'a node has a problem with its files',
};

/**
 * The error for a database that is busy or in trouble, which is no fault of pgquorum and none of the caller. Null for
 * any other error. Use it where no other node will be tried any more.
 */
export function troubleError(cause: unknown): PgquorumError | null {
  const sqlstate = sqlStateOf(cause);
  if (sqlstate === null) return null;
  const waited = waitedInVain[sqlstate];
  if (waited !== undefined) return new PgquorumError(...waited, { cause });
  const lack = cannotServe[sqlstate] ?? cannotServe[sqlstate.slice(0, 2)];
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
  if (Object.hasOwn(waitedInVain, sqlstate)) return make(...waitedInVain[sqlstate]!);
  switch (sqlstate) {
    case '42P01':
      return collection === undefined ? cause : make('collection_not_found', `collection ${collection}`);
    case '42703':
      return collection === undefined ? cause : make('table_changed', missingColumn(message, collection));
    case '22000':
    case '22026':
      // pgvector's own check, or that of Postgres for bits: the collection was just recreated with another dimension.
      return sqlstate === '22026' || /^(expected|different) .*(dimensions|bit lengths)/.test(message)
        ? make('dimension_mismatch', 'embedding: must have the dimension of the collection')
        : cause;
    case '54000':
      // Numbers may be much longer as text in Postgres than in the request.
      if (message.startsWith('the column metadata')) return make('invalid_metadata', message);
      // An index that users created, and that the collection's definition does not know.
      return /non-zero elements/.test(message)
        ? make('invalid_vector', 'embedding: has more nonzero elements than an index of the table can store')
        : cause;
    // Halves of surrogate pairs, and NUL. JavaScript and JSON allow them, jsonb and text do not.
    case '22021':
    case '22P05':
      return make('invalid_request', unstorable);
    case '22P02':
      return message.startsWith('invalid input syntax for type json')
        ? make('invalid_request', unstorable)
        : cause;
    // For example a key that is widened on other nodes, but not yet on this one.
    case '22001':
    case '22003':
      return /^(value too long for type character varying|(smallint|integer) out of range)/.test(message)
        ? make('constraint_violated', `a value does not fit its column on this node: ${message}`)
        : cause;
    case 'PQ022':
      return make('writer_elsewhere', otherWriterIn(cause) ?? 'another node writes the shard');
    case 'PQ040':
      return make('fenced', `${message}; nothing was written`);
    case 'PQ001':
      return make('collection_not_found', collection === undefined ? message : `collection ${collection}`);
    default:
  }
  const own = raised[sqlstate];
  if (own !== undefined) return make(...own);
  // pgquorum's functions raise these. The message names the field and says what is wrong.
  const crdtCode = crdtSqlStates[sqlstate];
  if (crdtCode !== undefined) return make(crdtCode, message);
  if (sqlstate.startsWith('23'))
    return make('constraint_violated', inTheWay(cause as DatabaseError, sqlstate));
  if (sqlstate.startsWith('P0'))
    return make('constraint_violated', `a trigger of the table refused the row (SQLSTATE ${sqlstate})`);
  return cause;
}

const missingColumn = (message: string, collection: string): string =>
  `${message}, but the definition of collection ${collection} names this column: rename the column back, or ` +
  'change the definition';

/** For a null in a `not null` column, Postgres names the column and no constraint. */
function inTheWay({ constraint, column }: DatabaseError, sqlstate: string): string {
  if (constraint !== undefined) return `constraint ${constraint} (SQLSTATE ${sqlstate})`;
  const nulls = sqlstate === '23502' && column !== undefined;
  return nulls ? `column ${column} may not be null (SQLSTATE ${sqlstate})` : `SQLSTATE ${sqlstate}`;
}

/** The statement was made for another state of the table, or the table is gone. */
export const isStaleDefinition = (cause: unknown): boolean =>
  ['42P01', '42703', '22000', '22026', '0A000', '42804'].includes(sqlStateOf(cause) ?? '');

/** A write named an older embedding model than its key already has. */
export const isLaterModel = (cause: unknown): boolean => sqlStateOf(cause) === 'PQ011';

/** The node has no lease with so high an epoch: either it is behind, or the epoch was never granted. */
export const isUnknownEpoch = (cause: unknown): boolean => sqlStateOf(cause) === 'PQ041';

/** The node cannot tell whether a lease is held. Another node may. */
export const lacksLeases = (cause: unknown): boolean =>
  isUnknownEpoch(cause) || sqlStateOf(cause) === 'PQ042';

/** Returns the message of a trigger that names the writer of a shard, or null for any other error. */
export function otherWriterIn(cause: unknown): string | null {
  if (sqlStateOf(cause) !== 'PQ022') return null;
  const { message } = cause as DatabaseError;
  return message.includes(' is written on node ') ? message : null;
}

/** The node does not hold or write the shard, or has another epoch of the shard map. */
export const isStaleMap = (cause: unknown): boolean =>
  ['PQ020', 'PQ022'].includes(sqlStateOf(cause) ?? '') ||
  (isPgquorumError(cause) && cause.code === 'stale_shard_map');

/** The error goes away if the transaction is repeated at once. */
export const isTransient = (cause: unknown): boolean => ['40P01', '40001'].includes(sqlStateOf(cause) ?? '');
