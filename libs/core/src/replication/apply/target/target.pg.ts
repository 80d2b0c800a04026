/**
 * Reads the definition of a collection's table from the target's catalog: its columns, how to send their values in
 * binary, and what a row gets for a column that its origin lacks.
 */
import type pg from 'pg';
import { keepsSiblingsSql } from '../../../model/changes/conflict-record.ts';
import { PgquorumError } from '../../../platform/errors/error.ts';
import { monotonicMs } from '../../../platform/runtime.ts';
import type { RowImage, TableImage } from '../../../model/changes/change.ts';
import type { RangePartitioning } from '../../../model/placement/partitioning.ts';
import { columnsFingerprintSql } from '../../../postgres/expressions.ts';
import { operatorSql } from '../../../tables/foreign-keys.ts';
import { epochSql } from '../../../tables/epoch.ts';
import { columnNameSql, describeTableSql, fromTextSql, type Column } from '../../../postgres/columns.pg.ts';
import { whenAdded, whenMissing, type TargetColumn, type TargetTable } from './target-table.ts';
import { firstOwnOid, hasQueries, receivable, type TypeShape } from './type-shape.ts';

/** How long a definition is cached. */
const freshMs = 30_000;

const typeFacts = [
  'baseType',
  'plainType',
  'labels',
  'sqlType',
  'typeOid',
  'typeCategory',
  'modifier',
  'collationName',
] as const;
const valueFacts = ['notNull', 'generated', 'identity', 'defaultSql', 'added', 'send', 'named'] as const;
type FoundColumn = Column<(typeof typeFacts | typeof valueFacts)[number] | 'name'>;

interface TableRow {
  table_schema: string;
  table_name: string;
  key_columns: string[];
  shards: number;
  partitioning: RangePartitioning | null;
  copyable: boolean;
  other_unique: boolean;
  deferrable: TargetTable['deferrable'] | null;
  keeps_siblings: boolean;
  updated_at: string | null;
  epoch: number;
  columns_fingerprint: string;
  changed_key: string | null;
  follows_schema: boolean;
  is_rewritten: boolean;
  columns: FoundColumn[] | null;
}

/**
 * SQL: the deferrable unique constraints of the table `r`. It relies on the fact that a unique constraint has only
 * plain columns, with their own collations, and no predicate.
 */
const deferrableSql = `(select json_agg(json_build_object('name', x.relname, 'same', (
    select string_agg(format(
      case when i.indnullsnotdistinct then '(o.%1$I %2$s t.%1$I or o.%1$I is null and t.%1$I is null)'
      else 'o.%1$I %2$s t.%1$I' end, ${columnNameSql('i.indrelid', 'i.indkey[at]')},
      ${operatorSql('m.amopopr')}), ' and ')
    from generate_series(0, i.indnkeyatts - 1) at
    join pg_opclass l on l.oid = i.indclass[at]
    join pg_amop m on m.amopfamily = l.opcfamily and m.amopstrategy = 3
      and m.amoplefttype = l.opcintype and m.amoprighttype = l.opcintype)))
  from pg_index i join pg_class x on x.oid = i.indexrelid
  where i.indrelid = r.oid and i.indisunique and not i.indisexclusion and not i.indimmediate)`;

/** A collection's table on this node, with its columns. */
const tableSql = `select c.table_schema, c.table_name, c.key_columns, c.shards,
  c.definition -> 'partitioning' as partitioning, ${epochSql('c.name')}::float8 as epoch,
    exists (select from pgquorum.topology_part p where p.kind = 'settings' and p.name = 'schema-changes'
      and p.value -> 'value' -> 'schemas' ? c.table_schema) as follows_schema, r.relfilenode <> r.oid as is_rewritten,
    r.relkind in ('r', 'p') and not row_security_active(r.oid) as copyable,
     (select count(*) > 1 from pg_index i where i.indrelid = r.oid and i.indisunique and i.indpred is null
     and i.indexprs is null) as other_unique, ${columnsFingerprintSql('r.oid')} as columns_fingerprint,
     ${deferrableSql} as deferrable,
     (select t.key_column from pgquorum.changed_table t where t.collection = $1) as changed_key,
     c.definition -> 'attached' ->> 'updatedAt' as updated_at, ${keepsSiblingsSql('c.name')} as keeps_siblings,
     ${describeTableSql('r.oid', ['name', ...typeFacts, ...valueFacts])} as columns
   from pgquorum.collection c
   left join pg_class r on r.oid = to_regclass(format('%I.%I', c.table_schema, c.table_name)) and r.oid = c.relation
   where c.name = $1`;

/**
 * Describes a key column. A key may come from a node on which the column was already widened
 * (tables/key-types.ts). So the type used here has no length limit, and is never a domain.
 */
const keyColumn = ({
  name,
  baseType: type,
  plainType,
  labels,
  collationName: collation,
  modifier,
}: FoundColumn) => ({
  name,
  ...(['numeric', 'bpchar', 'float4', 'float8'].includes(type) && modifier < 0
    ? { hasSpellings: true as const }
    : {}),
  type: labels === null ? `pg_catalog.${type.replace(/^int[24]$/, 'int8')}` : plainType,
  ...(collation === null ? {} : { collation }),
});

/** The node does not have the collection at all, as opposed to having it with a table that does not fit. */
export class AbsentCollectionError extends PgquorumError {
  constructor(collection: string) {
    super('schema_drift', `this node has no collection ${collection}`);
  }
}

export class TargetCatalog {
  private readonly client: Pick<pg.Client, 'query'>;
  private readonly tables = new Map<string, { table: TargetTable; at: number }>();

  constructor(client: Pick<pg.Client, 'query'>) {
    this.client = client;
  }

  forget(collection: string): void {
    this.tables.delete(collection);
  }

  forgetAll(): void {
    this.tables.clear();
  }

  /** The cached definition, if it is recent. */
  known(collection: string): TargetTable | undefined {
    const known = this.tables.get(collection);
    return known !== undefined && monotonicMs() - known.at < freshMs ? known.table : undefined;
  }

  /** Throws `schema_drift` when the collection is not on this node. */
  async table(collection: string): Promise<TargetTable> {
    const known = this.known(collection);
    if (known !== undefined) return known;
    const table = await this.read(collection);
    this.tables.set(collection, { table, at: monotonicMs() });
    return table;
  }

  private async read(collection: string): Promise<TargetTable> {
    const rows = await this.client.query<TableRow>(tableSql, [collection]);
    const row = rows.rows[0];
    if (row === undefined) throw new AbsentCollectionError(collection);
    // Do not use another table that has taken the name. It would lack the rows, and their keys would look deleted.
    if (row.columns === null)
      throw new PgquorumError(
        'schema_drift',
        `the table of collection ${collection} was dropped, renamed or replaced on this node: see GET ` +
          '/v1/cluster/health',
      );
    if (row.changed_key !== null)
      throw new PgquorumError(
        'schema_drift',
        `the key column ${row.changed_key} of collection ${collection} was renamed, dropped or given another kind ` +
          'of type on this node: see pgquorum status',
      );
    const columns: TargetColumn[] = [];
    for (const column of row.columns) {
      const shape = await readTypeShape(this.client, Number(column.typeOid));
      columns.push({
        name: column.name,
        type: column.baseType,
        typeOid: Number(column.typeOid),
        sqlType: column.sqlType,
        modifier: column.modifier,
        send: column.send!,
        goesAlone: ['A', 'C'].includes(column.typeCategory) || hasQueries(shape),
        generated: column.generated !== '',
        isFixed: column.identity === 'a' && !row.key_columns.includes(column.name),
        missing: row.follows_schema ? whenAdded(column, row.is_rewritten) : whenMissing(column),
        shape,
        named: column.named ? new Map<string, Buffer>() : null,
      });
    }
    const key = row.key_columns.map((name) =>
      keyColumn(row.columns!.find((column) => column.name === name)!),
    );
    return {
      collection,
      schema: row.table_schema,
      table: row.table_name,
      shards: row.shards,
      ...(row.partitioning === null ? {} : { partitioning: row.partitioning }),
      updatedAt: row.updated_at,
      key,
      columns,
      epoch: row.epoch,
      columnsFingerprint: row.columns_fingerprint,
      copyable: row.copyable && !columns.some(({ shape }) => hasQueries(shape)),
      otherUnique: row.other_unique || key.some(({ hasSpellings }) => hasSpellings),
      deferrable: row.deferrable ?? [],
      keepsSiblings: row.keeps_siblings,
    };
  }
}

/** The built-in types with a shape: tsquery and its array. */
const queryOid = 3615;
const queryArrayOid = 3645;

/** Null if no value of the type needs a change: built-in types have the same oids everywhere. */
export async function readTypeShape(
  client: Pick<pg.Client, 'query'>,
  oid: number,
): Promise<TypeShape | null> {
  if (oid === queryOid) return { kind: 'tsquery' };
  if (oid < firstOwnOid && oid !== queryArrayOid) return null;
  type Parts = { base: string; element: string | null; fields: Column<'typeOid'>[] | null };
  const rows = await client.query<Parts>(
    `select t.typbasetype::text as base,
      case when t.typsubscript = 'array_subscript_handler'::regproc then t.typelem::text end as element,
      ${describeTableSql('t.typrelid', ['typeOid'])} as fields
     from pg_type t where t.oid = $1`,
    [oid],
  );
  if (rows.rows[0] === undefined) throw new PgquorumError('not_ready', `type ${oid} was just dropped`);
  const { base, element, fields } = rows.rows[0];
  if (base !== '0') return readTypeShape(client, Number(base));
  if (element !== null) {
    const elementOid = Number(element);
    return { kind: 'array', elementOid, element: await readTypeShape(client, elementOid) };
  }
  if (fields === null) return null;
  const shapes: { oid: number; shape: TypeShape | null }[] = [];
  for (const { typeOid } of fields)
    shapes.push({ oid: Number(typeOid), shape: await readTypeShape(client, Number(typeOid)) });
  return shapes.some((field) => field.oid >= firstOwnOid || field.shape !== null)
    ? { kind: 'composite', fields: shapes }
    : null;
}

/** The values of an incoming row, as the target accepts them. Statements must read them by `parameterSql`. */
export const valuesFor = (
  columns: readonly TargetColumn[],
  row: Pick<RowImage, 'values'>,
): (Buffer | null)[] =>
  row.values.map((value, at) => {
    const { shape, named, name } = columns[at]!;
    if (value === null) return null;
    if (named === null) return receivable(shape, value);
    const found = named.get(value.toString());
    if (found === undefined)
      throw new PgquorumError('invariant_broken', `the definition of column ${name} is not known`);
    return receivable(shape, found);
  });

/**
 * Looks up the database objects that incoming rows refer to by name. If an object does not exist here, fails with the
 * error of the cast. Call it before valuesFor.
 */
export async function lookUpNamedObjects(
  client: Pick<pg.ClientBase, 'query'>,
  table: TargetTable,
  rows: readonly RowImage[],
): Promise<void> {
  for (const column of table.columns) {
    if (column.named === null) continue;
    column.named.clear();
    const texts = new Set<string>();
    for (const row of rows) {
      const at = row.table.columns.findIndex(
        ({ name, type }) => name === column.name && type === column.type,
      );
      const value = row.values[at] ?? null;
      if (value !== null) texts.add(value.toString());
    }
    if (texts.size === 0) continue;
    const found = await client.query<{ text: string; value: Buffer }>(
      `select u.text, ${column.send}(${fromTextSql('u.text', column.sqlType)}) as value
        from unnest($1::text[]) u(text)`,
      [[...texts]],
    );
    for (const { text, value } of found.rows) column.named.set(text, value);
  }
}

/** Returns the target's columns for the columns of an incoming row. Throws `schema_drift` if they differ. */
export function matchColumns(target: TargetTable, image: TableImage): TargetColumn[] {
  return image.columns.map((column) => {
    const found = target.columns.find((candidate) => candidate.name === column.name);
    if (found === undefined)
      throw new PgquorumError(
        'schema_drift',
        `table ${target.schema}.${target.table} has no column ${column.name} on this node`,
      );
    if (found.generated)
      throw new PgquorumError(
        'schema_drift',
        `column ${column.name} of ${target.schema}.${target.table} is generated on this node, but not on the ` +
          'origin of the change',
      );
    if (found.type !== column.type)
      throw new PgquorumError(
        'schema_drift',
        `column ${column.name} of ${target.schema}.${target.table} is ${found.type} on this node, but ` +
          `${column.type} on the origin of the change`,
      );
    return found;
  });
}
