/**
 * The table of the SQLSTATEs that pgquorum knows. All other code refers to them by the names in this table. Pure.
 *
 * The names are the condition names of https://www.postgresql.org/docs/current/errcodes-appendix.html. A name that
 * begins with `any_` stands for a whole class. The second column says what to do if the error occurs while a change is
 * applied:
 * - retry: the error is temporary (a deadlock, a restart, a lock that a user holds).
 * - wait-for-other: a unique or foreign-key violation. The other row may still be on its way. If it does not arrive in
 *   time, treat the error as poison.
 * - operator: the error stays until someone acts (schema differs, disk full, permission denied). The collection is
 *   paused.
 * - poison: this change cannot be applied here. It becomes a dead letter.
 */
import { isPgquorumError } from '../platform/errors/error.ts';

export type ErrorClass = 'retry' | 'wait-for-other' | 'operator' | 'poison';

const conditions = {
  any_connection_exception: ['08', 'retry'],
  transaction_resolution_unknown: ['08007', 'retry'],
  protocol_violation: ['08P01', 'retry'],
  any_feature_not_supported: ['0A', 'operator'],
  feature_not_supported: ['0A000', 'operator'],
  any_data_exception: ['22', 'poison'],
  data_exception: ['22000', 'poison'],
  string_data_right_truncation: ['22001', 'poison'],
  numeric_value_out_of_range: ['22003', 'poison'],
  division_by_zero: ['22012', 'poison'],
  character_not_in_repertoire: ['22021', 'poison'],
  invalid_parameter_value: ['22023', 'poison'],
  string_data_length_mismatch: ['22026', 'poison'],
  invalid_text_representation: ['22P02', 'poison'],
  untranslatable_character: ['22P05', 'poison'],
  any_integrity_constraint_violation: ['23', 'poison'],
  not_null_violation: ['23502', 'poison'],
  foreign_key_violation: ['23503', 'wait-for-other'],
  unique_violation: ['23505', 'wait-for-other'],
  check_violation: ['23514', 'poison'],
  exclusion_violation: ['23P01', 'wait-for-other'],
  read_only_sql_transaction: ['25006', 'retry'],
  in_failed_sql_transaction: ['25P02', 'operator'],
  idle_in_transaction_session_timeout: ['25P03', 'retry'],
  any_invalid_authorization: ['28', 'operator'],
  invalid_authorization_specification: ['28000', 'operator'],
  invalid_password: ['28P01', 'operator'],
  dependent_objects_still_exist: ['2BP01', 'operator'],
  invalid_savepoint_specification: ['3B001', 'retry'],
  invalid_catalog_name: ['3D000', 'operator'],
  invalid_schema_name: ['3F000', 'operator'],
  serialization_failure: ['40001', 'retry'],
  deadlock_detected: ['40P01', 'retry'],
  any_syntax_error_or_access_rule_violation: ['42', 'operator'],
  insufficient_privilege: ['42501', 'operator'],
  undefined_column: ['42703', 'operator'],
  undefined_object: ['42704', 'operator'],
  duplicate_object: ['42710', 'operator'],
  datatype_mismatch: ['42804', 'operator'],
  invalid_foreign_key: ['42830', 'operator'],
  undefined_function: ['42883', 'operator'],
  undefined_table: ['42P01', 'operator'],
  duplicate_table: ['42P07', 'operator'],
  any_with_check_option_violation: ['44', 'poison'],
  any_insufficient_resources: ['53', 'operator'],
  disk_full: ['53100', 'operator'],
  out_of_memory: ['53200', 'operator'],
  too_many_connections: ['53300', 'retry'],
  configuration_limit_exceeded: ['53400', 'operator'],
  any_program_limit_exceeded: ['54', 'poison'],
  program_limit_exceeded: ['54000', 'poison'],
  any_object_not_in_prerequisite_state: ['55', 'operator'],
  object_not_in_prerequisite_state: ['55000', 'retry'],
  object_in_use: ['55006', 'retry'],
  lock_not_available: ['55P03', 'retry'],
  any_operator_intervention: ['57', 'retry'],
  query_canceled: ['57014', 'retry'],
  admin_shutdown: ['57P01', 'retry'],
  crash_shutdown: ['57P02', 'retry'],
  cannot_connect_now: ['57P03', 'retry'],
  idle_session_timeout: ['57P05', 'retry'],
  any_system_error: ['58', 'operator'],
  any_plpgsql_error: ['P0', 'poison'],
  any_internal_error: ['XX', 'operator'],
  // The functions and triggers of pgquorum raise these.
  collection_not_found: ['PQ001', 'operator'],
  row_not_found: ['PQ002', 'operator'],
  crdt_unknown_field: ['PQ003', 'operator'],
  crdt_wrong_operation: ['PQ004', 'operator'],
  crdt_bad_value: ['PQ005', 'operator'],
  crdt_overflow: ['PQ006', 'operator'],
  version_missing: ['PQ007', 'operator'],
  idempotency_key_reused: ['PQ008', 'operator'],
  no_spare_number: ['PQ012', 'operator'],
  node_removed: ['PQ013', 'operator'],
  table_changed: ['PQ014', 'operator'],
  collection_read_only: ['PQ015', 'operator'],
  stale_shard_map: ['PQ020', 'operator'],
  shard_elsewhere: ['PQ021', 'operator'],
  writer_elsewhere: ['PQ022', 'operator'],
  only_a_part: ['PQ023', 'operator'],
  untrusted_trigger: ['PQ030', 'operator'],
  too_many_conflicts: ['PQ031', 'operator'],
  may_not_count: ['PQ032', 'operator'],
  fenced: ['PQ040', 'operator'],
  lease_epoch_unknown: ['PQ041', 'operator'],
  leases_behind: ['PQ042', 'operator'],
  commit_refused: ['PQ050', 'retry'],
  transaction_unsettled: ['PQ060', 'retry'],
  schema_change_early: ['PQ061', 'operator'],
  schema_change_differs: ['PQ062', 'operator'],
  schema_change_during_join: ['PQ063', 'operator'],
  schema_change_needs_quiesce: ['PQ064', 'operator'],
  schema_change_refused: ['PQ065', 'operator'],
  schema_change_fenced: ['PQ066', 'operator'],
  not_on_replicas: ['PQ070', 'operator'],
  token_not_reached: ['PQ071', 'operator'],
  number_retired: ['PQ072', 'operator'],
  write_reported: ['PQ080', 'operator'],
  writer_replaced: ['PQ081', 'operator'],
} as const satisfies Record<string, readonly [sqlstate: string, ErrorClass]>;

export type Condition = keyof typeof conditions;

const conditionsByCode: ReadonlyMap<string, Condition> = new Map(
  Object.entries(conditions).map(([name, [code]]) => [code, name as Condition]),
);

/** The five characters of a condition, or the two of a class. */
export const sqlState = (condition: Condition): string => conditions[condition][0];

/** The name of exactly this SQLSTATE, if the table `conditions` lists it. */
export const conditionOf = (sqlstate: string | null): Condition | undefined =>
  conditionsByCode.get(sqlstate ?? '');

/** Whether the SQLSTATE is one of these conditions, or belongs to one of these classes. */
export const isCondition = (sqlstate: string | null | undefined, ...wanted: readonly Condition[]): boolean =>
  wanted.some((condition) => sqlstate?.startsWith(sqlState(condition)) === true);

/** Like `isCondition`, for the error of a driver. */
export const hasCondition = (error: unknown, ...wanted: readonly Condition[]): boolean =>
  isCondition(sqlStateOf(error), ...wanted);

/** Returns the entry for the SQLSTATE, or else the entry for its class. */
export function byCondition<T>(
  entries: Partial<Record<Condition, T>>,
  sqlstate: string | null,
): T | undefined {
  const entry = (code: string | null): T | undefined => {
    const condition = conditionOf(code);
    return condition === undefined ? undefined : entries[condition];
  };
  return entry(sqlstate) ?? entry(sqlstate?.slice(0, 2) ?? null);
}

/** An unknown SQLSTATE gets the class `operator`, so that no change is thrown away. */
export const classifySqlState = (sqlstate: string): ErrorClass =>
  byCondition<readonly [string, ErrorClass]>(conditions, sqlstate)?.[1] ?? 'operator';

/**
 * The SQLSTATE of a driver's error. Null if the error came from the network or from our own code. Codes such as EPIPE
 * also have five letters, but are not SQLSTATEs.
 */
export function sqlStateOf(error: unknown): string | null {
  const code = (error as { code?: unknown } | null)?.code;
  return typeof code === 'string' && /^(?!E[A-Z]{4})[0-9A-Z]{5}$/.test(code) ? code : null;
}

/**
 * The text of an error, to be stored as a problem. It includes the SQLSTATE, by which the health check finds the cause.
 */
export function problemText(error: unknown): string {
  const sqlstate = sqlStateOf(error);
  const message = (error instanceof Error ? error.message : String(error)).slice(0, 500);
  return sqlstate === null ? message : `${message} (SQLSTATE ${sqlstate})`;
}

/** Like `problemText`, but an error of pgquorum is told without its code. */
export const detailOf = (error: unknown): string =>
  isPgquorumError(error) ? error.detail : problemText(error);

/** Finds one of these conditions in the text of a stored problem. */
export const sqlStateInText = (...wanted: readonly Condition[]): RegExp =>
  new RegExp(`\\((SQLSTATE )?(${wanted.map(sqlState).join('|')})\\)`);
