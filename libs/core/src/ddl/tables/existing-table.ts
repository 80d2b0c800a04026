/**
 * Describes a table before it becomes a collection, as the catalog of one node shows it. All SQL in the
 * description uses qualified names. Pure.
 */
import type { Column } from '../../postgres/columns.pg.ts';
import { type TableName, quoteName, quoteTable } from '../../postgres/identifier.ts';

/** The sequence from which a column gets its numbers. */
export interface ColumnSequence extends TableName {
  /**
   * `identity`: created with the column. `owned`: dropped with the column (serial). `used`: only named in its default.
   */
  readonly tie: 'identity' | 'owned' | 'used';
  readonly type: string;
  readonly increment: string;
  readonly start: string;
  readonly min: string;
  readonly max: string;
  readonly cache: string;
  readonly cycle: boolean;
  /** The last number that was given out, or the first one if there was none yet. Null if the sequence was not read. */
  readonly position: string | null;
}

export interface ExistingColumn extends Column {
  readonly sequence: ColumnSequence | null;
}

export interface ForeignKey {
  readonly name: string;
  readonly from: TableName;
  readonly to: TableName;
  readonly definition: string;
  /** True if a write to the referenced table can change or delete rows of the referencing table. */
  readonly acts: boolean;
  /** True if both tables are collections, or if the table refers to itself. */
  readonly bothReplicated: boolean;
}

export interface TableIndex {
  readonly name: string;
  readonly definition: string;
  /** The name of the access method: btree, hnsw … */
  readonly method: string;
}

export interface Partition extends TableName {
  /** `FOR VALUES …` or `DEFAULT`. */
  readonly bound: string;
  readonly persistence: string;
  readonly replicaIdentity: string;
  readonly hidesRows: boolean;
  readonly hasOtherOwner: boolean;
}

export interface ExistingTable extends TableName {
  readonly kind: string;
  readonly persistence: string;
  readonly owner: string;
  readonly isOwned: boolean;
  readonly isPartition: boolean;
  readonly isInherited: boolean;
  /** The partition key as SQL, such as `RANGE (day)`. Null if the table is not partitioned. */
  readonly partitionKey: string | null;
  /** The columns in the partition keys of all levels. Null stands for an expression. */
  readonly partitionColumns: readonly (string | null)[];
  /** The partitions of all levels, each after its parent. */
  readonly partitions: readonly Partition[];
  readonly replicaIdentity: string;
  /** The columns of the index that `replica identity using index` has named. Null if there is no such index. */
  readonly identityIndex: readonly string[] | null;
  readonly hidesRows: boolean;
  readonly rules: number;
  /** Rules that act when replication writes. */
  readonly activeRules: readonly string[];
  /** The estimate of the planner. -1 if there is none yet. */
  readonly rowsEstimated: number;
  readonly hasRows: boolean;
  readonly columns: readonly ExistingColumn[];
  readonly key: {
    readonly name: string;
    readonly columns: readonly string[];
    readonly deferrable: boolean;
    readonly definition: string;
  } | null;
  /** Unique constraints, exclusion constraints and unique indexes, without the primary key. */
  readonly uniques: readonly { readonly name: string; readonly definition: string }[];
  /** The columns of each unique index that covers all rows, and could be a primary key if its columns are not null. */
  readonly uniqueColumns: readonly (readonly string[])[];
  /** The constraints that must be created on other nodes too, without the primary key and foreign keys. */
  readonly constraints: readonly {
    readonly name: string;
    readonly definition: string;
    readonly comparable: string;
  }[];
  /** Indexes that belong to no constraint. */
  readonly indexes: readonly TableIndex[];
  readonly foreignKeys: readonly ForeignKey[];
  readonly referencedBy: readonly ForeignKey[];
  /** Triggers of users that run when replication writes. */
  readonly triggers: readonly string[];
  /** Number of all triggers of users. */
  readonly triggersAll: number;
  readonly subscriptions: readonly string[];
  readonly collection: string | null;
  readonly comment: string | null;
  readonly options: readonly string[];
  /** The schema, the table, and then its partitions and sequences. */
  readonly rights: readonly ObjectRights[];
}

export interface ObjectRights {
  /** The kind and the name, as in `alter`: `table public.item`. */
  readonly object: string;
  /** Null for a schema. */
  readonly schema: string | null;
  /** Null for pgquorum's role, which may have another name elsewhere. */
  readonly owner: string | null;
  /** The statements that grant its privileges. */
  readonly grants: readonly string[];
}

/** What a node reports about a table, and what the role of pgquorum may do there. */
export interface NodeTable {
  readonly node: string;
  readonly role: string;
  /** True if the role may switch off the triggers and foreign-key actions of users while it applies changes. */
  readonly replicaRole: boolean;
  readonly table: ExistingTable | null;
}

/** Returns the differences that would keep the rows of one node's table from fitting into the table of another. */
export function tableDifferences(a: ExistingTable, b: ExistingTable): string[] {
  const differences: string[] = [];
  for (const column of a.columns) {
    const other = b.columns.find(({ name }) => name === column.name);
    if (other === undefined) differences.push(`it has no column ${quoteName(column.name)}`);
    else differences.push(...columnDifferences(column, other));
  }
  for (const { name } of b.columns)
    if (!a.columns.some((column) => column.name === name))
      differences.push(`it has an additional column ${quoteName(name)}`);
  // Nodes compare ranges of keys, so they must sort them alike.
  for (const { name, labels } of a.columns.filter((column) => a.key?.columns.includes(column.name))) {
    const others = b.columns.find((column) => column.name === name)?.labels;
    if (labels && others && JSON.stringify(labels) !== JSON.stringify(others))
      differences.push(
        `the enum of key column ${quoteName(name)} has other labels, or another order of labels`,
      );
  }
  const keyOf = (table: ExistingTable) => table.key?.columns.map(quoteName).join(', ') ?? 'none';
  if (keyOf(a) !== keyOf(b)) differences.push(`its key is (${keyOf(b)}), not (${keyOf(a)})`);
  const checks = (table: ExistingTable) =>
    table.constraints.map(({ comparable }) => comparable).filter((text) => text.startsWith('CHECK'));
  for (const check of checks(b))
    if (!checks(a).includes(check)) differences.push(`it has an additional constraint: ${check}`);
  for (const check of checks(a))
    if (!checks(b).includes(check)) differences.push(`it has no constraint ${check}`);
  return [...differences, ...partitionDifferences(a, b)];
}

function partitionDifferences(a: ExistingTable, b: ExistingTable): string[] {
  if (a.partitionKey !== b.partitionKey)
    return [`it is partitioned by ${b.partitionKey ?? 'nothing'}, not by ${a.partitionKey ?? 'nothing'}`];
  const [first, second] = [a, b].map(
    ({ partitions }) => new Set(partitions.map((partition) => `${quoteTable(partition)} ${partition.bound}`)),
  ) as [Set<string>, Set<string>];
  return [
    ...[...first]
      .filter((partition) => !second.has(partition))
      .map((partition) => `it has no partition ${partition}`),
    ...[...second]
      .filter((partition) => !first.has(partition))
      .map((partition) => `it has an additional partition ${partition}`),
  ];
}

function columnDifferences(a: ExistingColumn, b: ExistingColumn): string[] {
  const differences: string[] = [];
  const name = quoteName(a.name);
  if (a.type !== b.type) differences.push(`column ${name} is ${b.type}, not ${a.type}`);
  if (a.notNull !== b.notNull)
    differences.push(`column ${name} ${b.notNull ? 'does not allow' : 'allows'} nulls`);
  if (a.generated !== b.generated || (a.generated !== '' && a.comparableDefault !== b.comparableDefault))
    differences.push(`column ${name} has a different generation expression`);
  if (a.collation?.name !== b.collation?.name)
    differences.push(`column ${name} has collation ${b.collation?.name ?? 'none'}`);
  return differences;
}

/** A small table gets few shards. Each shard costs catalog rows on every node, and is verified separately. */
export const small = { rowsMax: 100_000, shards: 4 };
