/** Other folders import conflicts/ through this file. None of these parts talks to a server. */
export {
  conflictFilter,
  conflictQuery,
  kinds,
  states,
  type BulkDecision,
  type BulkDecisionArguments,
  type ConflictFilter,
} from './records/query.ts';
export { plainConflict, type ConflictView } from './records/view.ts';
