/**
 * Finds the reasons why a table cannot be attached, each with a remedy, and warnings for the table's owner. All reasons
 * are found at once. Pure.
 */
import { isKeyType } from '../../changelog/index.ts';
import { namesLargeObjects } from '../../tables/key-types.ts';
import type { AttachRequest } from './attach-request.ts';
import { type ExistingTable, type NodeTable, tableDifferences } from '../tables/existing-table.ts';
import { keySequences } from '../tables/key-sequences.ts';
import { isVectorIndex } from '../tables/table-ddl.ts';
import { quoteName, quoteTable } from '../../postgres/identifier.ts';

export interface Refusal {
  /** Null if the reason concerns all nodes. */
  readonly node: string | null;
  readonly reason: string;
  readonly wayOut: string;
}

export interface AttachCheck {
  readonly refusals: readonly Refusal[];
  readonly warnings: readonly string[];
}

/** The tables in which common tools record the migrations that a database has run. */
const migrationTables = new Set([
  'alembic_version',
  'django_migrations',
  'schema_migrations',
  'flyway_schema_history',
  'databasechangelog',
  'knex_migrations',
  '_prisma_migrations',
]);

export const recordsMigrations = (table: string): boolean => migrationTables.has(table);

const migrationRecords = (table: string): string[] =>
  recordsMigrations(table)
    ? [
        `${table} records migrations, and should not be attached: schema changes are not replicated, so other ` +
          'nodes would skip migrations that they have not run (docs/guides/schema-changes.md#migrations)',
      ]
    : [];

type Note = Omit<Refusal, 'node'>;

export function checkAttachable(
  name: string,
  request: AttachRequest,
  nodes: readonly NodeTable[],
): AttachCheck {
  const { schema, name: table } = request.table;
  const target = quoteTable(request.table);
  const withTable = nodes.flatMap((node) => (node.table === null ? [] : [{ ...node, table: node.table }]));
  if (withTable.length === 0)
    return refused(`there is no table ${target} on any node`, 'create the table on one node');
  if (schema === 'pgquorum' || schema === 'information_schema' || schema.startsWith('pg_'))
    return refused(`${target} is a system table`, 'attach a table of your own');
  const notes = withTable.flatMap((node) =>
    [
      ...kindNotes(node.table),
      ...partitionNotes(node.table),
      ...rightNotes(node.table, node.role),
      ...keyNotes(node.table),
      ...replicaIdentityNotes(node.table),
      ...columnNotes(node, request),
      ...uniqueNotes(node.table, request),
      ...triggerNotes(node, request),
      ...ruleNotes(node),
      ...feedNotes(node.table, name),
    ].map((note): Refusal => ({ node: node.node, ...note })),
  );
  const first = withTable[0]!;
  const differences = withTable.slice(1).flatMap((node) =>
    tableDifferences(first.table, node.table).map((difference): Refusal => ({
      node: node.node,
      reason: `${target} differs from the table on node ${first.node}: ${difference}`,
      wayOut: 'make the tables equal, or drop the wrong one: attach then creates it from the other',
    })),
  );
  return {
    refusals: [...notes, ...differences, ...sequenceRefusals(nodes, request)],
    warnings: [
      ...new Set(withTable.flatMap((node) => warningsOf(node))),
      ...slowIndexes(withTable),
      ...migrationRecords(table),
    ],
  };

  function refused(reason: string, wayOut: string): AttachCheck {
    return { refusals: [{ node: null, reason, wayOut: `${wayOut} (${schema}.${table})` }], warnings: [] };
  }
}

const kinds: Readonly<Record<string, string>> = {
  v: 'a view',
  m: 'a materialized view',
  f: 'a foreign table',
  S: 'a sequence',
  i: 'an index',
  c: 'a composite type',
};

const isTable = ({ kind }: ExistingTable): boolean => kind === 'r' || kind === 'p';

/** Checks the partitions by the same rules as the SQL function pgquorum.why_unfit_partition. */
const partitionNotes = ({ partitions, owner }: ExistingTable): Note[] =>
  partitions.flatMap((partition) => {
    const when = (isSo: boolean, reason: string, action: string): Note[] =>
      isSo
        ? [
            {
              reason: `partition ${quoteTable(partition)} ${reason}`,
              wayOut: `alter table ${quoteTable(partition)} ${action}`,
            },
          ]
        : [];
    return [
      ...when(partition.persistence !== 'p', 'is unlogged', 'set logged'),
      ...when(
        ['n', 'i'].includes(partition.replicaIdentity),
        'has a replica identity other than its key',
        'replica identity default',
      ),
      ...when(
        partition.hasOtherOwner,
        'has an owner whose rights pgquorum lacks',
        `owner to ${quoteName(owner)}`,
      ),
      ...when(partition.hidesRows, 'hides rows from pgquorum', 'no force row level security'),
    ];
  });

function kindNotes(table: ExistingTable): Note[] {
  const target = quoteTable(table);
  const notes: Note[] = [];
  if (!isTable(table))
    notes.push({
      reason: `${target} is ${kinds[table.kind] ?? 'not a table'}`,
      wayOut: 'attach the underlying table',
    });
  else if (table.isPartition || (table.isInherited && table.kind === 'r'))
    notes.push({
      reason:
        `${target} is a partition, or belongs to an inheritance tree: queries on one table also return rows of ` +
        'the others',
      wayOut: `attach its partitioned table, or alter table … detach partition, or alter table … no inherit`,
    });
  if (table.persistence !== 'p')
    notes.push({
      reason:
        `${target} is ${table.persistence === 'u' ? 'unlogged' : 'temporary'}: Postgres does not write its rows ` +
        'to the WAL',
      wayOut: table.persistence === 'u' ? `alter table ${target} set logged` : 'attach a permanent table',
    });
  return notes;
}

function rightNotes(table: ExistingTable, role: string): Note[] {
  const target = quoteTable(table);
  const notes: Note[] = [];
  if (!table.isOwned)
    notes.push({
      reason: `role ${role} does not own ${target}: only the owner may add triggers and publish it`,
      wayOut:
        `grant ${quoteName(table.owner)} to ${quoteName(role)}, or alter table ${target} owner to ` +
        `${quoteName(role)}`,
    });
  if (table.hidesRows)
    notes.push({
      reason:
        `row-level security hides rows of ${target} from role ${role}: pgquorum would treat the hidden rows as ` +
        'deleted',
      wayOut: `alter table ${target} no force row level security, with role ${quoteName(role)} as owner`,
    });
  return notes;
}

/** Postgres allows no primary key on a table that is partitioned by an expression. */
export const canHaveKey = ({ partitionColumns }: ExistingTable): boolean => !partitionColumns.includes(null);

/** The statement that gives a table a primary key. For a partitioned table, it includes the partition keys. */
export function addKeySql(table: Pick<ExistingTable, 'schema' | 'name' | 'partitionColumns'>): string {
  const others = table.partitionColumns.flatMap((name) => (name === null ? [] : quoteName(name)));
  return (
    `alter table ${quoteTable(table)} add pgquorum_id uuid not null default gen_random_uuid()` +
    (others.length === 0 ? ' primary key' : `, add primary key (pgquorum_id, ${others.join(', ')})`)
  );
}

/** Replicated schema changes have templates for keys of up to this many columns. */
const keyColumnsMax = 6;

/** Returns the columns of a unique index that can become the primary key as they are. */
export const naturalKeyOf = (table: ExistingTable): readonly string[] | undefined =>
  table.uniqueColumns.find(
    (columns) =>
      columns.length <= keyColumnsMax &&
      new Set(columns).size === columns.length &&
      columns.every((name) => table.columns.some((column) => column.name === name && column.notNull)) &&
      keyNotes({
        ...table,
        replicaIdentity: 'd',
        key: { name: '', columns, deferrable: false, definition: '' },
      }).length === 0,
  );

function keyNotes(table: ExistingTable): Note[] {
  const target = quoteTable(table);
  if (!isTable(table)) return [];
  if (table.key === null)
    return [
      {
        reason: `${target} has no primary key: pgquorum needs one to identify a row on all nodes`,
        wayOut: canHaveKey(table)
          ? `alter table ${target} add primary key (…), for example with a new column: ${addKeySql(table)}; ` +
            'pgquorum attach --fix does that on all nodes'
          : 'partition it by columns instead of an expression, and add a primary key',
      },
    ];
  const notes: Note[] = [];
  const keyColumns = table.columns.filter(({ name }) => table.key!.columns.includes(name));
  const names = [table.schema, table.name, ...keyColumns.flatMap(({ name, plainType }) => [name, plainType])];
  for (const name of names.filter((candidate) => candidate.includes('$body$')))
    notes.push({
      reason: `the name ${quoteName(name)} contains $body$, which would end the text of pgquorum's trigger functions`,
      wayOut: 'rename it',
    });
  if (table.key.deferrable)
    notes.push({
      reason: `the primary key of ${target} is deferrable: insert … on conflict does not support deferrable keys`,
      wayOut:
        `alter table ${target} drop constraint ${quoteName(table.key.name)}, add primary key ` +
        `(${table.key.columns.map(quoteName).join(', ')})`,
    });
  if (table.replicaIdentity === 'n')
    notes.push({
      reason: `the replica identity of ${target} is nothing: Postgres refuses its updates once the table is published`,
      wayOut: `alter table ${target} replica identity default`,
    });
  for (const name of table.key.columns) {
    const column = table.columns.find((candidate) => candidate.name === name)!;
    if (column.labels !== null && column.isDomain)
      notes.push({
        reason: `key column ${quoteName(name)} has a domain over an enum, whose values Postgres cannot compare with =`,
        wayOut: `alter table ${target} alter column ${quoteName(name)} type ${column.plainType}`,
      });
    if (column.labels !== null && isKeyType(column.baseType))
      notes.push({
        reason: `key column ${quoteName(name)} has an enum that the WAL does not tell from a built-in type`,
        wayOut: `alter type ${column.plainType} rename to …`,
      });
    if (column.labels === null && !isKeyType(column.baseType))
      notes.push({
        reason: `key column ${quoteName(name)} has type ${column.type}, whose values have no unique text form`,
        wayOut:
          'a key column must be smallint, integer, bigint, uuid, text, varchar, char, boolean, date, timestamp, ' +
          'timestamptz, numeric, real, double precision, bytea or inet, a domain over one of these, or an enum: ' +
          'alter table … alter column … type …',
      });
    if (column.collation?.deterministic === false)
      notes.push({
        reason: `key column ${quoteName(name)} has a nondeterministic collation: it treats different strings as equal`,
        wayOut: `alter table ${target} alter column ${quoteName(name)} type ${column.type} collate "C"`,
      });
    if (name.startsWith('__'))
      notes.push({
        reason:
          `key column ${quoteName(name)} begins with "__": pgquorum keeps such names for the columns and ` +
          'variables that it uses next to the key',
        wayOut: `alter table ${target} rename column ${quoteName(name)} to …`,
      });
    if (column.generated !== '')
      notes.push({
        reason: `key column ${quoteName(name)} is generated, so replication cannot write it`,
        wayOut: `alter table ${target} alter column ${quoteName(name)} drop expression`,
      });
  }
  return notes;
}

/** The same rules as the SQL function pgquorum.why_unfit_identity. */
function replicaIdentityNotes(table: ExistingTable): Note[] {
  return [table, ...table.partitions].flatMap((part) => {
    const wayOut = `alter table ${quoteTable(part)} replica identity default`;
    const about = `the replica identity of ${quoteTable(part)}`;
    const indexed = part === table ? table.identityIndex : [];
    if (part.replicaIdentity === 'i' && indexed === null)
      return {
        reason: `${about} has lost its index: Postgres refuses updates once the table is published`,
        wayOut,
      };
    const column = table.columns.find(
      ({ name, generated }) => generated !== '' && (part.replicaIdentity === 'f' || indexed?.includes(name)),
    );
    if (column === undefined) return [];
    const reason =
      `${about} has the generated column ${quoteName(column.name)}: Postgres 18 refuses updates once the table is ` +
      'published';
    return { reason, wayOut };
  });
}

function columnNotes(
  { table, replicaRole, role }: NodeTable & { table: ExistingTable },
  { updatedAtColumn }: AttachRequest,
): Note[] {
  const target = quoteTable(table);
  const notes: Note[] = [];
  for (const column of table.columns) {
    const isKey = table.key?.columns.includes(column.name) ?? false;
    if (column.unreadable)
      notes.push({
        reason: `column ${quoteName(column.name)} has type ${column.type}, which Postgres cannot send reliably`,
        wayOut: `alter table ${target} alter column ${quoteName(column.name)} type text`,
      });
    if (namesLargeObjects(column.baseType))
      notes.push({
        reason:
          `column ${quoteName(column.name)} of ${target} has type ${column.type}, which names large objects: they ` +
          'are not replicated, and on another node the same number names another one',
        wayOut:
          `alter table ${target} alter column ${quoteName(column.name)} type bytea using ` +
          `lo_get(${quoteName(column.name)}), and map it to bytes in the application; if it has plain numbers, ` +
          'use bigint',
      });
    if (column.identity === 'a' && !isKey && !replicaRole && table.referencedBy.some(({ acts }) => acts))
      notes.push({
        reason:
          `column ${quoteName(column.name)} is generated always as identity: replication must delete a row and ` +
          'insert it again to change this column, and foreign keys would act on that',
        wayOut:
          `alter table ${target} alter column ${quoteName(column.name)} set generated by default, or ` +
          grantSql(role),
      });
  }
  if (updatedAtColumn !== null) {
    const column = table.columns.find(({ name }) => name === updatedAtColumn);
    if (!['timestamptz', 'timestamp', 'date'].includes(column?.baseType ?? ''))
      notes.push({
        reason:
          column === undefined
            ? `${target} has no column ${quoteName(updatedAtColumn)}`
            : `column ${quoteName(updatedAtColumn)} has type ${column.type}, which is not a time`,
        wayOut: 'name a column of type timestamptz, timestamp (read as UTC) or date, or none',
      });
  }
  return notes;
}

const uniqueNotes = (table: ExistingTable, { allow }: AttachRequest): Note[] =>
  allow.uniqueConstraints
    ? []
    : table.uniques.map(({ name, definition }) => ({
        reason:
          `${quoteTable(table)} has the constraint ${quoteName(name)} besides its primary key: two nodes can ` +
          `accept rows at the same time that together violate it (${definition})`,
        wayOut:
          'drop the constraint, or send allow.uniqueConstraints: true; a replicated row that violates it then ' +
          'becomes a dead letter, which names both rows',
      }));

const grantSql = (role: string): string =>
  `grant set on parameter session_replication_role to ${quoteName(role)} (by a superuser)`;

function triggerNotes(
  { table, replicaRole, role }: NodeTable & { table: ExistingTable },
  { allow }: AttachRequest,
): Note[] {
  return table.triggers
    .filter((name) => !allow.triggers.includes(name))
    .map((name) => ({
      reason:
        `trigger ${quoteName(name)} of ${quoteTable(table)} would run again for every row that replication ` +
        'writes',
      wayOut:
        `${replicaRole ? `alter table ${quoteTable(table)} enable trigger ${quoteName(name)}` : grantSql(role)}, or ` +
        `declare the trigger harmless: allow.triggers: [${JSON.stringify(name)}]`,
    }));
}

const ruleNotes = ({ table, replicaRole, role }: NodeTable & { table: ExistingTable }): Note[] =>
  table.activeRules.map((name) => ({
    reason: `rule ${quoteName(name)} of ${quoteTable(table)} would act again on every row that replication writes`,
    wayOut: replicaRole ? `alter table ${quoteTable(table)} enable rule ${quoteName(name)}` : grantSql(role),
  }));

function feedNotes(table: ExistingTable, name: string): Note[] {
  const notes: Note[] = table.subscriptions.map((subscription) => ({
    reason:
      `subscription ${quoteName(subscription)} writes to ${quoteTable(table)}: native logical replication does ` +
      'not fire statement triggers, so its writes would have no versions',
    wayOut: `drop subscription ${quoteName(subscription)}, or take the table out of its publication and refresh it`,
  }));
  if (table.collection !== null && table.collection !== name)
    notes.push({
      reason: `${quoteTable(table)} already is the table of collection ${table.collection}`,
      wayOut: `use that collection, or detach it first`,
    });
  return notes;
}

function sequenceRefusals(nodes: readonly NodeTable[], { allow }: AttachRequest): Refusal[] {
  const { statements } = keySequences(nodes);
  if (statements === null || allow.sequences) return [];
  return statements.map(({ node, statement }) => ({
    node,
    reason: 'the sequences of several nodes would generate the same numbers',
    wayOut: `${statement} (on this node), or send allow.sequences: true if applications set the numbers themselves`,
  }));
}

/**
 * Warns of vector indexes on an empty table, because they slow down copying the rows of other nodes into it. If attach
 * creates the table itself, it builds these indexes after the copy.
 */
function slowIndexes(nodes: readonly { readonly node: string; readonly table: ExistingTable }[]): string[] {
  if (!nodes.some(({ table }) => table.hasRows)) return [];
  return nodes.flatMap(({ node, table }) => {
    const names = table.indexes.filter(isVectorIndex).map(({ name }) => quoteName(name));
    return table.hasRows || names.length === 0
      ? []
      : [
          `${node} has no rows yet, but ${names.join(', ')}: the rows come faster if you drop that now, ` +
            'and create it again when the job is done',
        ];
  });
}

function warningsOf({ table, replicaRole }: NodeTable & { table: ExistingTable }): string[] {
  const left = table.referencedBy
    .filter(({ bothReplicated }) => !bothReplicated)
    .map(({ name, from }) => {
      const about =
        `foreign key ${quoteName(name)} of ${quoteTable(from)}, which is not replicated, refers to ` +
        `${quoteTable(table)}`;
      return replicaRole
        ? `${about}: replicated deletes do not check or follow this foreign key, so its rows can lose their ` +
            'parents; attach that table too'
        : `${about}: each node checks this foreign key and runs its actions separately; attach that table too if ` +
            'its rows must be the same on all nodes';
    });
  const parents = table.foreignKeys.map((key) => {
    const parent = quoteTable(key.to);
    const about = `foreign key ${quoteName(key.name)} refers to ${parent}`;
    const own = parent === quoteTable(table);
    if (!key.bothReplicated && !own) {
      const effect = replicaRole
        ? 'replication does not check this foreign key'
        : 'a row without its parent is parked until the parent exists';
      return (
        `${about}, which is not replicated: attach that table too, or make sure that every node has its rows; ` +
        effect
      );
    }
    if (replicaRole)
      return `${about}: replication does not check this foreign key; a row can exist for a moment before its parent`;
    const parked = `${about}: a row that arrives before its parent is parked until the parent exists`;
    return key.acts
      ? `${parked}; the deletion of a parent is parked until its effects on the referring rows have arrived`
      : parked;
  });
  return [...parents, ...left];
}
