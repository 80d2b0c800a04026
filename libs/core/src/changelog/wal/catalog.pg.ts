/**
 * Reads the origin's catalog for the WAL reader: what replication uses each published relation for, and how SQL
 * reads the relation's rows in binary format.
 */
import type pg from 'pg';
import type { TableImage } from '../../model/changes/change.ts';
import { columnsFingerprintSql } from '../../postgres/expressions.ts';
import { versionKeyName } from '../../tables/key-sql.ts';
import { widestType } from '../../tables/key-types.ts';
import { describeTableSql, namesObjectsSql, type Column } from '../../postgres/columns.pg.ts';
import { PgquorumError } from '../../platform/errors/error.ts';
import { retry, until } from '../../platform/loops.ts';
import { monotonicMs } from '../../platform/runtime.ts';
import { isKind } from '../../postgres/classify.ts';
import { quoteName } from '../../postgres/identifier.ts';
import { hasCondition } from '../../postgres/sqlstate.ts';
import type { RelationUsage } from './join.ts';
import { hasSeen, type Relation } from './pgoutput.ts';
import { isKeyType } from './values.ts';

/** `type` is the base type, as in a TableImage. */
export type ReadColumn = Column<'name' | 'send' | 'named'> & { readonly type: string };

export interface PublishedCollection {
  readonly collection: string;
  readonly schema: string;
  readonly table: string;
  readonly keyColumns: readonly string[];
  readonly keyTypes: readonly string[];
  readonly columns: readonly ReadColumn[];
  /** Shows whether the columns have changed since they were read. See columnsFingerprintSql. */
  readonly columnsFingerprint: string;
  readonly image: TableImage;
  /** Oid of the version table. If a version table is dropped and created again under the same name, its oid differs. */
  readonly versionsOid: number;
}

/** The entry of a collection in pgquorum's own tables. It exists even if the collection's table was dropped. */
type KnownCollection = Pick<
  PublishedCollection,
  'collection' | 'schema' | 'table' | 'keyColumns' | 'versionsOid'
> & {
  /** Null if the collection's table is missing, or if another table now has its name. */
  readonly tableOid: number | null;
};

/** The table of a collection was dropped, renamed or replaced with SQL. */
class TableGone extends PgquorumError {
  constructor({ collection, schema, table }: KnownCollection) {
    super(
      'schema_drift',
      `the table ${schema}.${table} of collection ${collection} was dropped, renamed or replaced on its node: ` +
        'rename the table back, or attach the new table',
    );
  }
}

/**
 * The table no longer has the columns that were used to read it. Without this error, values of new columns would be
 * missing from the rows, although the rows would be sent as complete.
 */
export class ColumnsChanged extends PgquorumError {
  constructor({ collection }: PublishedCollection) {
    super('schema_drift', `the table of ${collection} is being altered`);
  }
}

/** A column has a type without a binary format. Replication carries all values in the binary format of their type. */
export class NoBinaryForm extends PgquorumError {
  constructor({ schema, table }: PublishedCollection, { name, type }: ReadColumn) {
    super(
      'schema_drift',
      `column ${name} of ${schema}.${table} has the type ${type}, which Postgres cannot send in binary format: ` +
        'drop the column or change its type',
    );
  }
}

/** Whether the read failed because the columns of the table changed. */
export const isReadOutdated = (cause: unknown): boolean =>
  cause instanceof ColumnsChanged ||
  cause instanceof NoBinaryForm ||
  isKind(cause, 'stale-definition') ||
  // A column now has another type, which the old output function does not accept.
  hasCondition(cause, 'undefined_function');

const readTries = 3;

type FormerTable = Pick<KnownCollection, 'collection' | 'keyColumns'> & { readonly relation: number };

/**
 * Maximum age of the snapshot of the cached catalog. Transaction ids in the WAL have 32 bits and wrap around, but no
 * server uses half of the ids in this time. So `hasSeen` can compare them with the snapshot.
 */
const snapshotMsMax = 600_000;

const columnFacts = ['name', 'baseType', 'plainType', 'typeOid', 'send', 'named'] as const;

interface CatalogRow {
  /** Null in the only row of a node without collections. */
  name: string | null;
  table_schema: string;
  table_name: string;
  key_columns: string[];
  columns: Column<(typeof columnFacts)[number]>[] | null;
  columns_fingerprint: string;
  table_oid: string;
  versions_oid: string | null;
  replicates_schema: boolean;
  snapshot: string;
}

/**
 * This statement must not call functions that look up objects by name. If one schema cannot be used any more, such a
 * function would fail the statement for all collections.
 */
const catalogSql = `select c.name, c.table_schema, c.table_name, c.key_columns, r.oid::text as table_oid,
   v.oid::text as versions_oid, s.snapshot,
   exists (select from pgquorum.schema_change) as replicates_schema,
   ${describeTableSql('r.oid', columnFacts, { writableOnly: true })} as columns,
   ${columnsFingerprintSql('r.oid')} as columns_fingerprint
  from (select pg_current_snapshot()::text) s (snapshot) left join pgquorum.collection c on true
    left join pg_class v on v.relnamespace = 'pgquorum'::regnamespace and v.relname = 'version_' || c.name
    left join pg_namespace n on n.nspname = c.table_schema
    left join pg_class r on r.relnamespace = n.oid and r.relname = c.table_name and r.oid = c.relation`;

export class OriginCatalog {
  private readonly client: Pick<pg.ClientBase, 'query'>;
  /** Only collections whose table exists. */
  private collections = new Map<string, PublishedCollection>();
  private known = new Map<string, KnownCollection>();
  private types: Map<number, string> | null = null;
  /** Maps the oid of a type to whether its values refer to catalog objects, as those of regclass do. */
  private naming = new Map<number, boolean>();
  private former: Map<number, FormerTable[]> | null = null;
  private loaded: { readonly snapshot: string; readonly atMs: number } | null = null;
  /** False if the node is known to have no replicated schema change. */
  replicatesSchema = false;

  constructor(client: Pick<pg.ClientBase, 'query'>) {
    this.client = client;
  }

  /**
   * Call this after each relation message: the table in the message may be new or altered. This method queries the
   * origin only if the cached catalog is older than the transaction. So a migration of many tables, or a backlog of
   * migrations, costs one round trip.
   */
  async reloadFor(xid: number): Promise<void> {
    if (!this.shows(xid)) await this.reload();
  }

  private shows(xid: number): boolean {
    const { loaded } = this;
    return loaded !== null && monotonicMs() - loaded.atMs < snapshotMsMax && hasSeen(loaded.snapshot, xid);
  }

  async reload(): Promise<void> {
    const atMs = monotonicMs();
    // A migration causes a reload for each statement, and planning takes longer than reading.
    const rows = await this.client.query<CatalogRow>({ name: 'origin catalog', text: catalogSql });
    this.collections = new Map();
    this.known = new Map();
    this.naming = new Map();
    this.former = null;
    const { snapshot, replicates_schema: replicatesSchema, name: anyName } = rows.rows[0]!;
    this.loaded = { snapshot, atMs };
    this.replicatesSchema = replicatesSchema || anyName === null;
    for (const row of rows.rows) {
      const { name: collection, table_schema: schema, table_name: table, key_columns: keyColumns } = row;
      if (collection === null) continue;
      const tableOid = row.columns === null ? null : Number(row.table_oid);
      const versionsOid = Number(row.versions_oid);
      this.known.set(collection, { collection, schema, table, keyColumns, tableOid, versionsOid });
      if (row.columns === null) continue;
      const columns = row.columns.map((column) => ({ ...column, type: column.baseType }));
      for (const { typeOid, named } of columns) this.naming.set(Number(typeOid), named);
      const image: TableImage = {
        collection,
        columns: columns.map(({ name, type }) => ({ name, type, isKey: keyColumns.includes(name) })),
      };
      const keyTypes = keyColumns.map((key) =>
        widestType(columns.find((column) => column.name === key)?.plainType ?? 'text'),
      );
      this.collections.set(collection, {
        collection,
        schema,
        table,
        keyColumns,
        keyTypes,
        columns,
        columnsFingerprint: row.columns_fingerprint,
        image,
        versionsOid,
      });
    }
  }

  /**
   * Waits until the catalog shows the transaction. A commit is in the WAL a moment before other sessions see it.
   * Without this wait, the tables that its schema change has created would not be found, and their rows would be left
   * out.
   */
  async waitFor(xid: number, signal: AbortSignal): Promise<void> {
    await until(() => this.reloadFor(xid).then(() => this.shows(xid)), { everyMs: 20, signal });
  }

  /** Undefined if the node has no such collection, or if its table is missing. */
  find(collection: string): PublishedCollection | undefined {
    return this.collections.get(collection);
  }

  /** Like `find`, but throws `schema_drift` if the collection exists and its table is missing. */
  require(collection: string): PublishedCollection | undefined {
    const found = this.collections.get(collection);
    const known = this.known.get(collection);
    if (found === undefined && known !== undefined) throw new TableGone(known);
    return found;
  }

  /**
   * Calls `read` with the current columns of the table, and repeats it if the table is altered meanwhile. Returns
   * undefined if the collection does not exist or was dropped. Throws `schema_drift` if the collection exists but its
   * table does not.
   */
  async reading<T>(
    collection: string,
    read: (source: PublishedCollection) => Promise<T>,
  ): Promise<T | undefined> {
    const attempt = async (): Promise<T | undefined> => {
      const source = this.require(collection);
      return source === undefined ? undefined : read(source);
    };
    return retry(attempt, { on: isReadOutdated, attempts: readTries, onRetry: () => this.reload() });
  }

  private async typeNames(): Promise<Map<number, string>> {
    if (this.types === null) {
      const rows = await this.client.query<{ oid: string; name: string }>(
        'select oid::text as oid, typname as name from pg_type where oid < 16384',
      );
      this.types = new Map(rows.rows.map((row) => [Number(row.oid), row.name]));
    }
    return this.types;
  }

  /**
   * Whether one of the types has oids of catalog objects as values, like regclass. The types come from the WAL message,
   * because the table may have been dropped or altered since. A type that no longer exists gives true as well.
   */
  private async nameObjects(types: readonly number[]): Promise<boolean> {
    if (!types.every((oid) => this.naming.has(oid))) {
      const { rows } = await this.client.query<{ oid: number; named: boolean }>(
        `select u.oid, t.oid is null or ${namesObjectsSql('t.oid')} as named
         from unnest($1::oid[]) u(oid) left join pg_type t on t.oid = u.oid`,
        [types],
      );
      for (const { oid, named } of rows) this.naming.set(oid, named);
    }
    return types.some((oid) => this.naming.get(oid) !== false);
  }

  /**
   * Returns the collection to which the relation belongs now, or undefined. Relations are matched by oid, because
   * changes of a dropped table must not reach a new table of the same name. The name is used only if the
   * collection's table is gone.
   */
  private presentOf(relation: Relation, isVersions: boolean): KnownCollection | undefined {
    return this.known.values().find(({ schema, table, tableOid, versionsOid }) => {
      if (isVersions) return versionsOid === relation.id;
      return tableOid === null
        ? schema === relation.schema && table === relation.name
        : tableOid === relation.id;
    });
  }

  /**
   * Finds the collection and the key that a relation had when the WAL was written. A schema change may have dropped the
   * relation since, or changed its key. The old rows still have to reach the other nodes, because schema changes that
   * follow them in the log may need them.
   */
  private async ownerOf(
    relation: Relation,
    isVersions: boolean,
  ): Promise<Omit<FormerTable, 'relation'> | undefined> {
    type Keyed = Pick<FormerTable, 'keyColumns'>;
    const names = relation.columns.map(({ name }) => name);
    const identity = relation.columns.flatMap(({ name, isKey }) => (isKey ? name : []));
    const fits = ({ keyColumns }: Keyed): boolean =>
      keyColumns.every((name) => names.includes(isVersions ? versionKeyName(name) : name));
    const isIdentity = ({ keyColumns }: Keyed): boolean =>
      keyColumns.length === identity.length && keyColumns.every((name) => identity.includes(name));
    const present = this.presentOf(relation, isVersions);
    if (!this.replicatesSchema || (present && (isVersions ? fits : isIdentity)(present))) return present;
    const fitting = [...(present ? [present] : []), ...(await this.formerOf(relation))].filter(fits);
    return fitting.find(isIdentity) ?? fitting[0] ?? present;
  }

  private async formerOf({ id }: Relation): Promise<FormerTable[]> {
    const sql = 'select f.relation, f.collection, f.key_columns as "keyColumns" from pgquorum.former_table f';
    this.former ??= Map.groupBy((await this.client.query<FormerTable>(sql)).rows, ({ relation }) => relation);
    return this.former.get(id) ?? [];
  }

  async usageOf(relation: Relation, announced: ReadonlyMap<number, string>): Promise<RelationUsage> {
    if (relation.schema === 'pgquorum' && relation.name === 'heartbeat') return { kind: 'heartbeat' };
    const builtin = await this.typeNames();
    const columns = relation.columns.map((column) => ({
      name: column.name,
      type: announced.get(column.typeOid) ?? builtin.get(column.typeOid) ?? `oid ${column.typeOid}`,
      isKey: column.isKey,
    }));
    const at = Object.fromEntries(columns.map((column, index) => [column.name, index]));
    if (relation.schema === 'pgquorum' && relation.name === 'conflict')
      return { kind: 'conflicts', table: { collection: '', columns }, at };
    if (relation.schema === 'pgquorum' && relation.name === 'gap') return { kind: 'gaps', at };
    if (relation.schema === 'pgquorum' && relation.name === 'port_commit') return { kind: 'port', at };
    if (relation.schema === 'pgquorum' && relation.name === 'schema_change')
      return { kind: 'schema', table: { collection: '', columns } };
    if (relation.schema === 'pgquorum' && relation.name === 'request_record')
      return { kind: 'requests', table: { collection: '', columns } };
    const versions = relation.schema === 'pgquorum' && relation.name.startsWith('version_');
    const found = await this.ownerOf(relation, versions);
    if (found === undefined) return { kind: 'other' };
    const keyAt = found.keyColumns.map((name) => at[versions ? versionKeyName(name) : name]!);
    const table: TableImage = { collection: found.collection, columns };
    if (versions) return { kind: 'versions', collection: found.collection, table, keyAt, at };
    // For columns such as regclass, the WAL has oids instead of names. So such rows are read from the table, like all
    // rows for which only the version is known.
    const named = await this.nameObjects(relation.columns.map(({ typeOid }) => typeOid));
    // If a key column was renamed or has another type now, the key cannot be read from these rows. The rows of the
    // version table still have the key in its old type, so the rows are read from the table by that key.
    const builtinNames = new Set(builtin.values());
    // The type of a key that is not built in is an enum. The catalog cannot confirm that, because it may be dropped.
    const isReadable = (type: string): boolean => isKeyType(type) || !builtinNames.has(type);
    return !named && keyAt.every((column) => column !== undefined && isReadable(columns[column]!.type))
      ? { kind: 'rows', table, keyAt }
      : { kind: 'other' };
  }
}

/** Select list that returns each column of a row in binary format, encoded as base64. */
export const binaryColumnsSql = (source: PublishedCollection, alias: string): string =>
  source.columns.map((column) => `encode(${binarySql(source, column, alias)}, 'base64')`).join(', ');

/** Types whose values are always short, so their size is not checked before they are sent. */
const shortTypes = new Set(
  (
    'bool int2 int4 int8 float4 float8 uuid date time timetz timestamp timestamptz interval ' +
    'vector halfvec sparsevec'
  ).split(' '),
);

/**
 * SQL for the binary format of one column. The statement fails with SQLSTATE 54000 if the value is too large for a
 * client to read.
 */
export function binarySql(source: PublishedCollection, column: ReadColumn, alias: string): string {
  const value = `${alias}.${quoteName(column.name)}`;
  if (column.named) return `convert_to(${value}::text, 'UTF8')`;
  if (column.send === null) throw new NoBinaryForm(source, column);
  const sent = `${column.send}(${value})`;
  return shortTypes.has(column.type) ? sent : `pgquorum.sendable(${sent})`;
}
