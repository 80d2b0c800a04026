/** Decides what happens to each table of a schema, and in which order their rows are copied. Pure. */
import { createHash } from 'node:crypto';
import type { Topology } from '#core/topology/index.ts';
import { quoteName, quoteTable, type TableName } from '#core/postgres/identifier.ts';
import {
  addKeySql,
  canHaveKey,
  checkAttachable,
  naturalKeyOf,
  parseAttach,
  parseTableName,
  recordsMigrations,
  type AttachRequest,
  type ExistingColumn,
  type ExistingTable,
  type NodeTable,
  type Refusal,
} from '#core/ddl/index.ts';
import { localReasonTexts } from '#core/ddl/existing/local-reasons.ts';
import { declaredLocal, type ListedTable } from '#core/ddl/existing/local-tables.ts';
import type { CollectionDefaults, PlannedTable, SchemaRequest } from './request.ts';

export interface Surveyed extends ListedTable {
  /** The table on each node. The first node is the source from which the other nodes get their objects. */
  readonly nodes: readonly NodeTable[];
}

export interface TableWork extends Surveyed, Omit<PlannedTable, 'table'> {
  readonly request: AttachRequest;
  readonly refusals: readonly Refusal[];
}

export interface TablesContext {
  readonly request: SchemaRequest;
  readonly defaults: CollectionDefaults;
  readonly topology: Topology;
  /** Whether schema changes will be replicated. */
  readonly replicatesDdl: boolean;
}

/**
 * Returns the collection name for a table: the table's own name if that is valid and free, and otherwise a similar name
 * with a hash.
 */
export function collectionNameOf({ schema, name }: TableName, taken: ReadonlySet<string>): string {
  const plain = schema === 'public' ? name : `${schema}_${name}`;
  if (/^[a-z][a-z0-9_]{0,47}$/.test(plain) && !taken.has(plain)) return plain;
  const fit = plain
    .toLowerCase()
    .replaceAll(/[^a-z0-9_]/g, '_')
    .replace(/^(?![a-z])/, 't');
  return `${fit.slice(0, 39)}_${createHash('sha256').update(quoteTable({ schema, name })).digest('hex').slice(0, 8)}`;
}

/**
 * Returns the statements that make the table attachable, and the table as it is after them. A replicated schema change
 * makes the table a collection as soon as it is logged and has a key, so those two statements come last.
 */
export function fixed(table: ExistingTable): { statements: string[]; table: ExistingTable } {
  const target = quoteTable(table);
  const ownKey = naturalKeyOf(table);
  const keySql =
    ownKey === undefined
      ? addKeySql(table)
      : `alter table ${target} add primary key (${ownKey.map(quoteName).join(', ')})`;
  const statements = [
    ...(table.replicaIdentity === 'n' ? [`alter table ${target} replica identity default`] : []),
    ...(table.persistence === 'u' ? [`alter table ${target} set logged`] : []),
    ...(table.key === null ? [keySql] : []),
  ];
  const after = {
    ...table,
    persistence: 'p',
    replicaIdentity: table.replicaIdentity === 'n' ? 'd' : table.replicaIdentity,
  };
  if (table.key !== null) return { statements, table: after };
  // Include the new key in the returned table. Another node may have that key already from an interrupted job, and the
  // two tables must then compare as equal.
  const parts = ownKey ?? [addedKey.name, ...table.partitionColumns.flatMap((name) => name ?? [])];
  const key = { name: '', columns: parts, deferrable: false, definition: '' };
  const keyed = table.columns.map((column) =>
    parts.includes(column.name) ? { ...column, notNull: true } : column,
  );
  return {
    statements,
    table: { ...after, columns: ownKey === undefined ? [...keyed, addedKey] : keyed, key },
  };
}

/** The column that `addKeySql` adds. */
const addedKey: ExistingColumn = {
  name: 'pgquorum_id',
  type: 'uuid',
  baseType: 'uuid',
  plainType: 'uuid',
  isDomain: false,
  labels: null,
  unreadable: false,
  send: 'uuid_send',
  modifier: -1,
  notNull: true,
  number: 0,
  defaultSql: null,
  comparableDefault: null,
  generated: '',
  identity: '',
  collation: null,
  storage: null,
  comment: null,
  sequence: null,
};

export function planTables(tables: readonly Surveyed[], context: TablesContext): TableWork[] {
  const live = [...context.topology.collections.values()].flatMap(({ live }) => live?.table ?? []);
  const taken = new Set([...live.map(({ collection }) => collection), ...context.topology.aliases.keys()]);
  return tables.map((surveyed) => {
    const known = live.find(
      ({ schema, table }) => schema === surveyed.schema && table === surveyed.name,
    )?.collection;
    const work = planTable(surveyed, known ?? collectionNameOf(surveyed, taken), {
      ...context,
      isKnown: known !== undefined,
    });
    if (work.collection !== null) taken.add(work.collection);
    return work;
  });
}

function planTable(
  surveyed: Surveyed,
  collection: string,
  context: TablesContext & { isKnown: boolean },
): TableWork {
  const { request: asked, defaults, isKnown } = context;
  const like = surveyed.nodes.find(({ table }) => table !== null)!.table!;
  const allow = { uniqueConstraints: true, sequences: true, triggers: harmlessTriggers(surveyed, asked) };
  const work = {
    ...surveyed,
    request: { ...parseAttach({ table: quoteTable(surveyed), allow }, defaults), withSchema: true as const },
    rows: like.rowsEstimated >= 0 ? Math.round(like.rowsEstimated) : null,
    created: [],
    fixes: [],
    refusals: [],
  };
  if (isKnown) return { ...work, action: 'attached', collection, notes: [] };
  const why = whyLocal(surveyed, context);
  if (why !== null && asked.tables !== undefined) {
    const refusal = {
      node: null,
      reason: `${surveyed.table} cannot be replicated: ${why}`,
      wayOut: wayOutOf(why),
    };
    return { ...work, action: 'refused', collection, notes: [why], refusals: [refusal] };
  }
  if (why !== null) {
    const fixes = why === localReasonTexts.no_key ? fixed(like).statements : [];
    return { ...work, action: 'local', collection: null, notes: [why], fixes };
  }
  // Check the table as it will be after the fixes, and after the plan's script has given pgquorum the owner's rights.
  const after = surveyed.nodes.map(({ table, ...node }) => ({
    ...node,
    table: table && {
      ...(asked.fix && (table.key !== null || !isDoubled(surveyed, asked)) ? fixed(table).table : table),
      isOwned: true,
      hidesRows: table.hidesRows && table.isOwned,
    },
  }));
  const { refusals } = checkAttachable(collection, work.request, after);
  const fixes = fixed(like).statements;
  return {
    ...work,
    action: refusals.length > 0 ? 'refused' : 'attach',
    collection,
    notes: notesOf(like),
    fixes,
    refusals,
  };
}

/**
 * Allows all triggers of the table. If pgquorum may not switch triggers off, the plan asks for that right (plan.pg.ts).
 */
const harmlessTriggers = ({ nodes }: Surveyed, { allowTriggers = [] }: SchemaRequest): string[] => [
  ...allowTriggers,
  ...nodes.flatMap(({ table }) => table?.triggers ?? []),
];

const doubledText = 'no primary key, and rows on several nodes';

function wayOutOf(why: string): string {
  if (why === doubledText)
    return 'send merge: "only:<node>" to keep the rows of one node, or "all" to keep those of all';
  return why === localReasonTexts.no_key || why === localReasonTexts.unlogged
    ? 'send fix: true'
    : 'remove that reason, or declare the table local with pgquorum keep-local';
}

function whyLocal(surveyed: Surveyed, { request, replicatesDdl, topology }: TablesContext): string | null {
  const { nodes, reason } = surveyed;
  const isNamed = request.tables !== undefined;
  if (
    request.exclude?.some((text) => quoteTable(parseTableName(text, 'exclude')) === quoteTable(surveyed)) ===
    true
  )
    return 'excluded';
  const isThis = ({ schema, name }: TableName): boolean =>
    schema === surveyed.schema && name === surveyed.name;
  if (!isNamed && declaredLocal(topology).some(isThis)) return 'declared local';
  const withTable = nodes.filter(({ table }) => table !== null);
  if (nodes[0]!.table === null) return `only on ${withTable.map(({ node }) => node).join(', ')}`;
  if (recordsMigrations(surveyed.name) && !replicatesDdl) return 'each node records its own migrations';
  if (reason === 'not_attached') return null;
  if (!canHaveKey(modelOf(surveyed))) return 'partitioned by an expression, so it can have no primary key';
  // Somebody has chosen to make a table unlogged, so that is changed only for a table that the request names.
  const isFixable = reason === 'no_key' || (reason === 'unlogged' && isNamed);
  if (!isFixable || request.fix !== true) return localReasonTexts[reason];
  return modelOf(surveyed).key === null && isDoubled(surveyed, request) ? doubledText : null;
}

/**
 * Whether a table keeps rows on several nodes. If it got a generated key, equal rows on two nodes would get different
 * keys, and exist twice afterwards. A request that names the table may accept that.
 */
const isDoubled = ({ nodes }: Surveyed, { merge, tables }: SchemaRequest): boolean =>
  nodes.filter(({ table }) => table?.hasRows).length > 1 &&
  (merge === undefined || (merge === 'all' && tables === undefined));

function notesOf({ uniques, foreignKeys, triggersAll }: ExistingTable): string[] {
  const counts = {
    'unique constraint': uniques.length,
    'foreign key': foreignKeys.length,
    trigger: triggersAll,
  };
  return Object.entries(counts).flatMap(([what, count]) =>
    count === 0 ? [] : `${count} ${what}${count === 1 ? '' : 's'}`,
  );
}

export const isReplicated = ({ action }: TableWork): boolean => action !== 'local';
export const modelOf = ({ nodes }: Surveyed): ExistingTable =>
  nodes.find(({ table }) => table !== null)!.table!;

/**
 * Sorts the tables by their foreign keys, referenced tables first. `circle` has the tables that refer to each other in
 * a cycle, and all tables that depend on them.
 */
export function inTiers(tables: readonly TableWork[]): { tiers: TableWork[][]; circle: TableWork[] } {
  const tiers: TableWork[][] = [];
  for (let left = [...tables]; ;) {
    const waiting = new Set(left.map(quoteTable));
    const isFree = (table: TableWork): boolean =>
      modelOf(table).foreignKeys.every(
        ({ to }) => quoteTable(to) === quoteTable(table) || !waiting.has(quoteTable(to)),
      );
    const tier = left.filter(isFree);
    if (tier.length === 0) return { tiers, circle: left };
    tiers.push(tier);
    left = left.filter((table) => !tier.includes(table));
  }
}

/** Returns notes on what the constraints and triggers mean under replication, once for all tables. */
export function meaningsOf(tables: readonly TableWork[], switchesOff: boolean): string[] {
  const replicated = tables.filter(isReplicated).map(modelOf);
  const names = new Set(replicated.map(quoteTable));
  const crossing = tables
    .flatMap((table) => modelOf(table).foreignKeys)
    .filter(({ from, to }) => names.has(quoteTable(from)) !== names.has(quoteTable(to)));
  const when = (isSo: boolean, text: string): string[] => (isSo ? [text] : []);
  return [
    ...when(
      replicated.some((table) => table.key === null && naturalKeyOf(table) === undefined),
      'The new column pgquorum_id is the last one. select * returns it, and copy … from needs a list of columns ' +
        'that leaves it out.',
    ),
    ...when(
      replicated.some(({ uniques }) => uniques.length > 0),
      'Unique constraints: two nodes can accept the same value at the same time. Neither takes the row of the ' +
        'other then, and status reports it.',
    ),
    ...when(
      replicated.some(({ foreignKeys }) => foreignKeys.length > 0),
      switchesOff
        ? 'Foreign keys act where a row is written. If one node deletes a parent while another gives it a child, ' +
            'the child stays without a parent.'
        : 'Foreign keys act on each node: a row that arrives before its parent waits for it.',
    ),
    ...when(
      replicated.some(({ triggersAll }) => triggersAll > 0),
      switchesOff
        ? 'Triggers run where a row is written, and what they write is replicated. Only those that are enabled as ' +
            '"always" or "replica" run for replicated rows.'
        : 'Triggers run again for replicated rows. One that changes the row pauses its collection.',
    ),
    ...crossing.map(
      ({ name, from, to }) =>
        `Foreign key ${quoteName(name)} of ${quoteTable(from)} refers to ${quoteTable(to)}, and only one of ` +
        'them is replicated: on other nodes, rows can lack their parents.',
    ),
  ];
}
