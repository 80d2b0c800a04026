/** Other folders import ddl/ through this file. None of these parts talks to a server. */
export {
  changeRequest,
  definitionRequest,
  indexesToBuild,
  parseChange,
  parseDefinition,
  switchedTo,
  type DefinitionDefaults,
} from './directory/definition-request.ts';

export {
  addKeySql,
  canHaveKey,
  checkAttachable,
  naturalKeyOf,
  recordsMigrations,
  type Refusal,
} from './existing/attach-refusals.ts';
export {
  attachRequest,
  detachRequest,
  detachWaitMsDefault,
  parseAttach,
  parseDetach,
  parseTableName,
  type AttachRequest,
  type DetachRequest,
  type Merge,
} from './existing/attach-request.ts';
export {
  isGrantable,
  notGrantable,
  scriptOf,
  tableOf,
  type Database,
  type Lack,
} from './existing/objects.ts';

export { wantedIndexes, type Defined } from './indexes/wanted.ts';

export {
  small,
  tableDifferences,
  type ExistingColumn,
  type ExistingTable,
  type NodeTable,
  type ObjectRights,
} from './tables/existing-table.ts';
export {
  keySequences,
  ownNumbersStatements,
  whyNotCopied,
  type KeySequences,
} from './tables/key-sequences.ts';
export { isRanged, openEnd } from './tables/sequence-ranges.ts';
export { isVectorIndex, ownerSql } from './tables/table-ddl.ts';
export { addVectorColumnSql, dropColumnSql } from './tables/vector-columns.ts';
