/** Other folders import schema/ through this file. None of these parts talks to a server. */
export { attachJob, type AttachJob } from './attach/attach-progress.ts';
export { recordsMigrations, type Refusal } from './attach/attach-refusals.ts';
export {
  attachRequest,
  checkAttachedRules,
  detachRequest,
  detachWaitMsDefault,
  parseAttach,
  parseDetach,
  type AttachRequest,
  type DetachRequest,
} from './attach/attach-request.ts';
export type { RowReport } from './attach/row-report.ts';

export { wantedIndexes } from './indexes/wanted.ts';

export {
  tableDifferences,
  type ExistingColumn,
  type ExistingTable,
  type NodeTable,
  type ObjectRights,
} from './tables/existing-table.ts';
export { keySequences, type KeySequences } from './tables/key-sequences.ts';
export { isRanged, openEnd } from './tables/sequence-ranges.ts';
export { createLikeStatements, notCreatable, ownerSql } from './tables/table-ddl.ts';
export { addVectorColumnSql, dropColumnSql } from './tables/vector-columns.ts';

export {
  attachSchemaJob,
  schemaRequest,
  tableActions,
  type AttachSchemaJob,
  type CollectionDefaults,
  type SchemaPlan,
} from './whole/request.ts';
