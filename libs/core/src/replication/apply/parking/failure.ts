/** Classifies errors of an apply transaction, both those of the driver (sqlstate.ts) and our own. Pure. */
import { PgquorumError } from '../../../platform/errors/error.ts';
import { isConnectionError } from '../../../postgres/classify.ts';
import { classifySqlState, sqlStateOf, type ErrorClass, isCondition } from '../../../postgres/sqlstate.ts';
import {
  ConcurrentLocalWrite,
  RowsNeeded,
  RowsStillReferenced,
  ShardRolesChanged,
  UnversionedRows,
  type NeededRow,
} from '../target/outcomes.ts';

/** Fields of a Postgres error, besides its text. */
type DatabaseAnswer = Partial<
  Record<'code' | 'routine' | 'dataType' | 'table' | 'constraint', string | undefined>
>;

export type Failure =
  | { readonly kind: 'connection' }
  | { readonly kind: 'unversioned'; readonly rows: UnversionedRows }
  | {
      /** `too-slow`: the statement has reached its time limit. A smaller one may succeed. */
      readonly kind: ErrorClass | 'too-slow';
      readonly code: string;
      readonly sqlstate: string | null;
      readonly message: string;
      /** Set if a foreign key would change rows that refer to the written ones. */
      readonly acts?: true;
    }
  /**
   * The changes lack values (model/changes/delta.ts). They must wait for their base versions, or be replaced by whole
   * states from another node.
   */
  | {
      readonly kind: 'needs-row';
      readonly code: string;
      readonly sqlstate: null;
      readonly message: string;
      readonly needed: readonly NeededRow[];
      readonly acts?: undefined;
    }
  /** Not an error reported by the database: a bug or a broken invariant. The replicator stops and does not guess. */
  | { readonly kind: 'fatal'; readonly error: unknown };

/**
 * Postgres routines that report that a value does not fit its type: an unknown enum label, or a text, number, vector or
 * bit string that is too long. The origin accepted the value, so the type is defined differently there.
 */
const typeRoutines = [
  /^(enum|varchar|bpchar)_(in|input|recv)$/,
  /^(record_recv|varchar|bpchar|CheckExpectedDim)$/,
  /^(var)?bit(_recv)?$/,
  /^apply_typmod(_special)?$/,
];

/**
 * Whether this node still lacks a definition that the origin has: an enum label, a wider type, a changed domain check,
 * a partition. Errors raised by triggers do not match, because they lack the fields that are checked here.
 */
function isDefinitionBehind(error: unknown): boolean {
  const { code, routine, dataType, table, constraint } = error as DatabaseAnswer;
  if (isCondition(code, 'check_violation'))
    return dataType !== undefined || (table !== undefined && constraint === undefined);
  return isCondition(code, 'any_data_exception') && typeRoutines.some((known) => known.test(routine ?? ''));
}

const codeOf = (kind: ErrorClass, sqlstate: string): string => {
  if (kind === 'operator') return 'schema_drift';
  return isCondition(sqlstate, 'any_integrity_constraint_violation') ? 'constraint_violated' : 'internal';
};

export function classifyFailure(error: unknown): Failure {
  if (error instanceof ConcurrentLocalWrite || error instanceof ShardRolesChanged)
    return { kind: 'retry', code: 'local_write', sqlstate: null, message: error.message };
  if (error instanceof RowsStillReferenced)
    return {
      kind: 'wait-for-other',
      code: 'constraint_violated',
      sqlstate: null,
      message: error.message,
      acts: true,
    };
  if (error instanceof RowsNeeded)
    return {
      kind: 'needs-row',
      code: 'row_missing',
      sqlstate: null,
      message: error.message,
      needed: error.needed,
    };
  if (error instanceof UnversionedRows) return { kind: 'unversioned', rows: error };
  if (error instanceof PgquorumError) {
    if (error.code === 'schema_drift' || error.code === 'stale_shard_map')
      return { kind: 'operator', code: error.code, sqlstate: null, message: error.detail };
    if (error.code === 'node_unreachable') return { kind: 'connection' };
    if (error.code === 'overloaded')
      return { kind: 'retry', code: error.code, sqlstate: null, message: error.detail };
    return { kind: 'fatal', error };
  }
  if (isConnectionError(error)) return { kind: 'connection' };
  const sqlstate = sqlStateOf(error);
  if (sqlstate === null) return { kind: 'fatal', error };
  const kind = isDefinitionBehind(error) ? 'operator' : classifySqlState(sqlstate);
  return {
    kind,
    code: codeOf(kind, sqlstate),
    sqlstate,
    message: (error as Error).message,
  };
}
