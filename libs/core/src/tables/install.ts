/**
 * The SQL statements that make a table a collection on one node, in order. All of them run in one transaction.
 * ddl/create/ runs them for a new table, features/attach/table/attach.pg.ts for an existing one. Pure.
 */
import { publicationName, publicationNames } from '../model/names.ts';
import {
  definedInTable,
  embeddingColumn,
  tableNameOf,
  typeSql,
  type CollectionDefinition,
  type CollectionTable,
  type KeyColumn,
} from './definition.ts';
import { versionEpoch } from './epoch.ts';
import { guardFunctionName } from './guard-trigger.ts';
import { inVersions, keyColumnsSql } from './key-sql.ts';
import { keyFormats, widestType } from './key-types.ts';
import {
  keyTextSql,
  triggerEvents,
  triggerFunctionName,
  triggerStatements,
  versionTable,
  isKeyedSql,
} from './trigger.ts';
import { tenantConstraintSql, tenantFieldOf } from './tenants.ts';
import { retireEditionsSql } from './vector-index.ts';
import { quoteName, quoteTable, quoteText } from '../postgres/identifier.ts';
import { textFunctionName, textTriggerStatements } from './embedder-sql.ts';

/**
 * SQL: the tables that must be in the publications, for a row `c` of pgquorum.collection. `member` is the oid of the
 * table's entry in the publication, or null if it has none.
 */
export const publishedTablesSql = (collection: string): string =>
  `select n.publication, t.oid::regclass as relation, m.oid as member
    from (
      select v.oid from pg_class v where v.relnamespace = 'pgquorum'::regnamespace
      and v.relname = 'version_' || ${collection}.name
      union all select r.oid from pg_class r where r.oid = ${collection}.relation
    ) t join unnest('{${publicationNames.join()}}'::name[]) n(publication)
      on n.publication = '${publicationName}' or not ${collection}.definition ? 'replicationFactor'
    left join pg_publication_rel m on m.prrelid = t.oid
    and m.prpubid = (select p.oid from pg_publication p where p.pubname = n.publication)`;

/**
 * Stores the table's publication entries and partitions in pgquorum.collection. Run this after the collection has its
 * row in pgquorum.collection, and the table is in the publication.
 */
const recordPublished = (table: CollectionTable): string =>
  `update pgquorum.collection c set published = array(select t.member from (${publishedTablesSql('c')}) t),
    partitions = pgquorum.partitions_of(c.relation) where c.name = ${quoteText(table.collection)}`;

/**
 * Lets the owner of the database read pgquorum's tables, but only while that role may read the tables of all
 * collections.
 */
const reconcileDumpRights = 'select pgquorum.reconcile_dump_rights()';

export const tableComment =
  'A pgquorum collection: write it with any SQL client, on any node. pgquorum.search() uses its vector index. ' +
  'ORDER BY embedding <=> ... reads all rows, unless the collection is created or changed with --index hnsw.';

/** Creates the table of a collection, if it is not an attached one. So far its only index is the primary key. */
export function createTableStatements(table: CollectionTable, definition: CollectionDefinition): string[] {
  const target = quoteTable({ schema: table.schema, name: table.table });
  const type = `${typeSql[definition.vectorType]}(${definition.dimension})`;
  const field = tenantFieldOf(definition);
  return [
    `create table ${target} (id text collate "C" not null, ${embeddingColumn(definition)} ${type},
      metadata jsonb not null default '{}', constraint ${quoteName(`${table.table}_pkey`)} primary key (id))`,
    ...(field === undefined ? [] : [`alter table ${target} add ${tenantConstraintSql(field)}`]),
    `comment on table ${target} is ${quoteText(tableComment)}`,
  ];
}

/** Creates the version table, the triggers, the shard roles and the publication entries. */
export const installStatements = (
  table: CollectionTable,
  definition: CollectionDefinition,
  ownRole: string,
  epoch: number,
): string[] => [
  createVersionsSql(table, epoch),
  ...versionIndexStatements(table),
  ...adoptStatements(table, definition, ownRole),
];

/** The part of `installStatements` for a table that has its version table already. */
export const adoptStatements = (
  table: CollectionTable,
  definition: CollectionDefinition,
  ownRole: string,
): string[] => [
  ...watchStatements(table, definition, ownRole),
  `insert into pgquorum.collection (name, table_schema, table_name, key_columns, definition, shards, relation)
    values (${quoteText(table.collection)}, ${quoteText(table.schema)}, ${quoteText(table.table)}, array[${table.key
      .map((column) => quoteText(column.name))
      .join(
        ', ',
      )}], ${quoteText(JSON.stringify(definition))}::jsonb, ${table.shards}, ${relationSql(table)})`,
  // With a replication factor, the shard map decides which shards this node holds (tables/shard-map.pg.ts).
  `insert into pgquorum.shard_role (collection, shard, role)
    select ${quoteText(table.collection)}, s, '${definition.replicationFactor === undefined ? 'replica' : 'none'}'
    from generate_series(0, ${table.shards - 1}) s`,
  `insert into pgquorum.transaction_gate (collection, shard, dropped_with)
    select c, s, c from cast(${quoteText(table.collection)} as text) c, generate_series(0, ${table.shards - 1}) s`,
  recordPublished(table),
  reconcileDumpRights,
];

const relationSql = (table: CollectionTable): string =>
  `${quoteText(quoteTable({ schema: table.schema, name: table.table }))}::regclass`;

/**
 * Installs the collection again after another table has replaced its table on this node. The rows of the new table get
 * new versions, and the rows of the other nodes must be copied into that table.
 */
export const reinstallStatements = (
  table: CollectionTable,
  definition: CollectionDefinition,
  ownRole: string,
  epoch: number,
): string[] => [
  // The clocks of the new versions cover what this node wrote before, so their hlc must be greater than the old ones.
  `update pgquorum.collection set lowest_hlc = (select coalesce(max(v.hlc), 0) + 1 from ${versionTable(table)} v)
    where name = ${quoteText(table.collection)}`,
  retireEditionsSql(table.collection),
  ...unwatchStatements(table),
  createVersionsSql(table, epoch),
  ...versionIndexStatements(table),
  ...watchStatements(table, definition, ownRole),
  `update pgquorum.collection set relation = ${relationSql(table)}, refill = true
    where name = ${quoteText(table.collection)}`,
  recordPublished(table),
  reconcileDumpRights,
];

const widened = (table: CollectionTable): CollectionTable => ({
  ...table,
  key: table.key.map((column) => ({ ...column, type: widestType(column.type) })),
});

function keyColumnSql({ name, type, collation = type === 'text' ? '"C"' : undefined }: KeyColumn): string {
  return `${quoteName(name)} ${type}${collation === undefined ? '' : ` collate ${collation}`} not null`;
}

/** Creates the version table without its indexes, so that a restore can load it fast. */
export const createVersionsSql = (
  table: CollectionTable,
  epoch: number,
  name = versionTable(table),
): string =>
  `create table ${name} (
  ${widened(inVersions(table)).key.map(keyColumnSql).join(',\n  ')},
  epoch bigint not null default ${versionEpoch(epoch)},
  hlc bigint not null,
  origin smallint not null,
  counter bigint not null,
  clock jsonb not null,
  seen jsonb,
  deleted boolean not null,
  applied boolean not null,
  shard integer not null,
  request uuid,
  crdt jsonb,
  unopposed bigint${keyLimit(widened(inVersions(table)))}
) with (fillfactor = 50)`;

/** Creates the indexes of the version table. The first statement adds the primary key. */
export function versionIndexStatements(table: CollectionTable): [string, string] {
  const version = versionTable(table);
  const keys = keyColumnsSql(inVersions(table));
  return [
    `alter table ${version} add constraint ${quoteName(`version_${table.collection}_pkey`)} primary key (${keys})`,
    `create index ${quoteName(`version_${table.collection}_shard`)} on ${version} (shard, ${keys})`,
  ];
}

/** The privileges of the migration role on the tables that pgquorum creates. */
export const applicationPrivileges = 'select, insert, update, delete';

/** Finds the role through an event trigger (ddl/changes/script.ts), which only an administrator can create. */
const grantToApplicationSql = (table: CollectionTable): string =>
  `do ${quoteText(`declare application regrole := (
  select r.relowner from pg_event_trigger t join pg_proc f on f.oid = t.evtfoid
  join pg_class r on r.relnamespace = f.pronamespace and r.relname = 'as_migration_role'
  where t.evtname = 'pgquorum_end_2' and pg_get_userbyid(r.relowner) <> current_user);
begin
  if application is null then return; end if;
  execute format('grant ${applicationPrivileges} on %s to %s', ${relationSql(table)}, application);
end`)}`;

function watchStatements(
  baseTable: CollectionTable,
  definition: CollectionDefinition,
  ownRole: string,
): string[] {
  const table = widened(baseTable);
  const defined = { ...table, ...definedInTable(definition) };
  const version = versionTable(table);
  return [
    `comment on table ${version} is
      'Versions and tombstones of collection ${table.collection}. Only pgquorum writes this table.'`,
    `comment on column ${version}.unopposed is
      'The counter of the last operation on CRDT fields that found no open conflict of its key.'`,
    // With `replica identity full`, the WAL also has the version that each write has replaced. That version is called
    // the base of the write (changelog/wal/join.ts).
    `alter table ${version} replica identity full`,
    ...versionTriggerStatements(table),
    `drop trigger if exists pgquorum_local on ${quoteTable(tableNameOf(table))}`,
    ...triggerStatements(defined, definition.conflicts, ownRole),
    ...(defined.embedded === undefined
      ? []
      : textTriggerStatements(defined, { ownRole, oldKey: keyTextSql(defined, 'old.') })),
    ...(definition.attached === undefined ? [grantToApplicationSql(table)] : []),
    `select pgquorum.place_partition_triggers(${relationSql(table)})`,
    ...(definition.replicationFactor === undefined ? publicationNames : [publicationName]).map(
      (name) => `alter publication ${name} add table ${quoteTable(tableNameOf(table))}, ${version}`,
    ),
  ];
}

/**
 * The length of a key is limited because an index entry can have at most 2704 bytes. Conflict records and dead letters
 * are indexed by the name of the collection and the text of the key.
 */
const keyTextBytesMax = 2500;
const shortKeyTypes = /^(smallint|integer|bigint|boolean|uuid|date|time|real|double)/;

/** Makes a write fail if its key is too long for our indexes. */
const keyLimit = (table: CollectionTable): string =>
  table.key.every(({ type }) => shortKeyTypes.test(type))
    ? ''
    : `,
  constraint "the text of a key has at most ${keyTextBytesMax} bytes"
  check (octet_length(${keyTextSql(table, '')}) <= ${keyTextBytesMax})`;

/**
 * Drops a collection that pgquorum created, with its table. Somebody may already have dropped or replaced the table.
 */
export const dropStatements = (table: CollectionTable): string[] => [
  `drop table if exists ${quoteTable({ schema: table.schema, name: table.table })}`,
  ...detachStatements(table),
];

/**
 * Removes what `attach` added to a table, and leaves the table as it was. A table that was renamed is still found, by
 * its triggers. Another table that has the old name now is not touched.
 */
export const detachStatements = (table: CollectionTable): string[] => [
  ...unwatchStatements(table),
  ...unlistStatements(table),
];

/**
 * Like `detachStatements`, but takes no lock that blocks the readers of the table. The triggers therefore stay, with
 * functions that do nothing. `dropTriggerStatements` removes them later.
 */
export const releaseStatements = (table: CollectionTable): string[] => [
  unpublishSql(table),
  ...triggerFunctionNames(table).map(
    (name) =>
      `create or replace function ${name}() returns trigger language plpgsql as 'begin return null; end'`,
  ),
  `drop table if exists ${versionTable(table)}`,
  ...unlistStatements(table),
];

/** `cascade` drops the triggers too, whatever the name of their table is now. */
export const dropTriggerStatements = (collection: string): string[] =>
  [...triggerFunctionNames({ collection }), textFunctionName({ collection })].map(
    (name) => `drop function if exists ${name}() cascade`,
  );

const unlistStatements = (table: CollectionTable): string[] => [
  `delete from pgquorum.collection where name = ${quoteText(table.collection)}`,
  reconcileDumpRights,
];

const unwatchStatements = (table: CollectionTable): string[] => [
  unpublishSql(table),
  ...dropTriggerStatements(table.collection),
  `drop table if exists ${versionTable(table)}`,
];

function unpublishSql(table: CollectionTable): string {
  const target = quoteText(quoteTable({ schema: table.schema, name: table.table }));
  const functions = triggerFunctionNames(table);
  return `do ${quoteText(`declare published regclass; publication name;
begin
  for published, publication in select r.prrelid, p.pubname
    from pg_publication_rel r join pg_publication p on p.oid = r.prpubid
      and p.pubname = any ('{${publicationNames.join()}}')
    where r.prrelid = to_regclass(${target}) or exists (
      select from pg_trigger g where g.tgrelid = r.prrelid and g.tgfoid = to_regproc(${quoteText(functions[0]!)}))
  loop
    execute format('alter publication %I drop table %s', publication, published);
  end loop;
end`)}`;
}

const keepRequestFunctionName = (table: Pick<CollectionTable, 'collection'>): string =>
  `pgquorum.${quoteName(`keep_request_${table.collection}`)}`;

/**
 * Creates the trigger of the version table. If a version is replaced soon after it was written, the trigger saves its
 * request id in pgquorum.request. The request may have been retried on another node, and the write of that retry must
 * be recognized when it arrives.
 */
function versionTriggerStatements(table: CollectionTable): string[] {
  const version = versionTable(table);
  const name = keepRequestFunctionName(table);
  return [
    `create or replace function ${name}() returns trigger
language plpgsql set search_path = pg_catalog, pg_temp${keyFormats(table.key.map(({ type }) => type))} as $body$
begin
  insert into pgquorum.request (collection, key, request, origin, counter, hlc)
    values (${quoteText(table.collection)}, ${keyTextSql(inVersions(table), 'old.')},
      old.request, old.origin, old.counter, old.hlc)
    on conflict do nothing;
  return null;
end
$body$`,
    `comment on function ${name}() is 'Remembers the request of a replaced version of collection ${table.collection}.'`,
    `revoke execute on function ${name}() from public`,
    `create trigger pgquorum_replaced after update on ${version} for each row when (
        old.request is distinct from new.request and not ${isKeyedSql('old.request')}
        and old.hlc > coalesce(pg_sequence_last_value('pgquorum.request_horizon'), 0))
      execute function ${name}()`,
    `alter table ${version} enable always trigger pgquorum_replaced`,
  ];
}

/** The names of all trigger functions of a collection. */
const triggerFunctionNames = (table: Pick<CollectionTable, 'collection'>): string[] => [
  ...triggerEvents.map((event) => triggerFunctionName(table, event)),
  guardFunctionName(table),
  keepRequestFunctionName(table),
];
