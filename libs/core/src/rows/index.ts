/** Other folders import rows/ through this file. None of these parts talks to a server. */
export { listRows, type ListedVector } from './list.ts';
export { parseRowChange, type ChangeRequest } from './row-change.ts';

export {
  chosenColumnsSql,
  chosenMetadataSql,
  fieldsMax,
  parseField,
  parseFields,
  passageColumnOf,
  passageSql,
  type Include,
} from './filters/fields.ts';
export {
  groupsSql,
  isMetadata,
  isServedByIndex,
  parseRowFilter,
  rowFilterSql,
  type Filtered,
  type FilterIndexes,
} from './filters/filter-sql.ts';
export {
  GroupCondition,
  isPosition,
  parseFilter,
  shapeOf,
  type Bind,
  type Comparison,
  type Condition,
  type Filter,
} from './filters/filter.ts';
export { splitTenant, tenantFilter } from './filters/tenant-filter.ts';

export { plainChange, plainError, plainResult, plainResults, plainRow, throwPlain } from './tenants/plain.ts';
