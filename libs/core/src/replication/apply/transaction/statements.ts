/**
 * SQL texts of the apply transaction, built once per table. All rows of a batch are passed as arrays, so one statement
 * serves any batch size. Pure.
 */
import {
  hasGivenKeySql,
  hasJsonKeySql,
  inVersions,
  isVersionOfSql,
  keyColumnsSql,
  keyEqualsSql,
} from '../../../tables/key-sql.ts';
import { keyPartTextSql } from '../../../tables/key-types.ts';
import { columnsFingerprintSql } from '../../../postgres/expressions.ts';
import { isUsersTriggerSql } from '../../../tables/guard-trigger.ts';
import { keyPartTextsSql, versionTable } from '../../../tables/trigger.ts';
import {
  advancesSql,
  conflictColumns,
  conflictJsonSql,
  keepsSiblingsSql,
  outlastsWritesSql,
  mergesSql,
} from '../../../model/changes/conflict-record.ts';
import { quoteName, quoteTable, quoteText } from '../../../postgres/identifier.ts';
import { refuseCommitSql } from '../../../postgres/refusal.ts';
import { epochSql } from '../../../tables/epoch.ts';
import { missingColumns, parameterSql, type TargetColumn, type TargetTable } from '../target/target-table.ts';

const names = (count: number, prefix: string): string[] =>
  Array.from({ length: count }, (_, at) => `${prefix}${at}`);
const parameters = (types: readonly string[], first = 1): string =>
  types.map((type, at) => `$${at + first}::${type}[]`).join(', ');

/** Caches an SQL text per table. For a batch of one row, building the text would cost more than planning the writes. */
function perTable(make: (table: TargetTable) => string): (table: TargetTable) => string {
  const made = new WeakMap<TargetTable, string>();
  return (table) => {
    let text = made.get(table);
    if (text === undefined) made.set(table, (text = make(table)));
    return text;
  };
}

/** Keys are passed as arrays of canonical texts, one array per key column: `u(k0, k1, …)`. Comparisons cast them. */
function keySource(table: TargetTable): {
  from: string;
  match: (alias: string) => string;
  order: (alias: string) => string;
  columns: (alias: string) => string;
} {
  const columns = names(table.key.length, 'k');
  return {
    from: `(select distinct ${table.key.map((key, at) => `u.k${at}::${key.type} as k${at}`).join(', ')}
      from unnest(${parameters(table.key.map(() => 'text'))}) u(${columns.join(', ')})) u`,
    match: (alias) => keyEqualsSql(table, alias, (at) => `u.k${at}`),
    order: (alias) => keyColumnsSql(table, `${alias}.`),
    columns: (alias) => keyPartTextsSql(table, `${alias}.`),
  };
}

/** The `collate` clause that makes a parameter sort like the key column, instead of by the database's collation. */
export const collateOf = ({ collation }: TargetTable['key'][number]): string =>
  collation === undefined ? '' : ` collate ${collation}`;

/** The positions of the given keys, sorted in key order. */
export const keyOrderSql = perTable((table) => {
  const keys = table.key.map((key, at) => `u.k${at}::${key.type}${collateOf(key)}`).join(', ');
  return `select string_agg((u.ord - 1)::text, ' ' order by ${keys}) as places
    from unnest(${parameters(table.key.map(() => 'text'))}) with ordinality
    u(${names(table.key.length, 'k').join(', ')}, ord)`;
});

/**
 * Selects the rows that have one of the keys. If the key is a single column, all keys are looked up at once: from
 * Postgres 17 on, neighbouring keys share a descent of the index, which takes a third of the time of single lookups.
 */
function keyed(table: TargetTable, relation: string, alias: string): { from: string; where: string } {
  const [only, ...others] = table.key;
  // Arrays of user-defined types need other casts.
  if (others.length === 0 && only!.type.startsWith('pg_catalog.'))
    return {
      from: `${relation} ${alias}`,
      where: `${alias}.${quoteName(only!.name)} = any($1::text[]::${only!.type}[])`,
    };
  const key = keySource(table);
  return { from: `${relation} ${alias} join ${key.from} on ${key.match(alias)}`, where: 'true' };
}

const relationSql = ({ schema, table }: TargetTable): string =>
  `${quoteText(quoteTable({ schema, name: table }))}::regclass`;

const triggersSql = (replicaRole: boolean, which: string): string =>
  `exists (select from pg_trigger g where ${which}
    and g.tgrelid = any (case r.relkind when 'p' then pgquorum.tree_of(r.oid) else array[r.oid] end)
    and g.tgenabled in ('A', '${replicaRole ? 'R' : 'O'}'))`;
/** SQL: whether the table `r` has an active rule. A rule can suppress a write, or write another row. */
const rulesSql = (replicaRole: boolean): string =>
  `exists (select from pg_rewrite w where w.ev_class = r.oid and w.ev_enabled in ('A', '${replicaRole ? 'R' : 'O'}'))`;
/** Foreign-key triggers that change referring rows when the referenced row is deleted or gets another value. */
const actingFunctions = ['cascade', 'setnull', 'setdefault']
  .flatMap((action) => [`${action}_del`, `${action}_upd`])
  .map((name) => `'"RI_FKey_${name}"'::regproc`);
const acting = `g.tgisinternal and g.tgfoid in (${actingFunctions.join(', ')})`;

/**
 * Reads everything else that is needed for keys $2 of collection $1: whether the columns of the table have changed,
 * whether users' triggers or rules may change what is written, whether foreign keys act on referring rows, the open
 * losers, the purge horizons of shards $3, the epoch, how columns merge, and whether the table has a rule on update.
 * This is read every time, under the locks: a cached definition could miss a new trigger.
 */
const tableStateSql = (replicaRole: boolean) =>
  perTable(
    (table) => `select ${columnsFingerprintSql('r.oid')},
      ${triggersSql(replicaRole, isUsersTriggerSql)} or ${rulesSql(replicaRole)},
      ${triggersSql(replicaRole, acting)},
      (select json_agg(${conflictJsonSql('c')}) from pgquorum.conflict c where c.collection = $1
      and c.key = any($2::text[]) and c.state = 'open'),
        (select json_agg(h) from (select h.shard, h.clock, h.hlc::text as hlc from pgquorum.horizon h
        where h.collection = $1 and h.shard = any($3::int[])) h),
      ${epochSql('$1')}::text,
      (select jsonb_build_array(c.definition -> 'conflicts', pgquorum.planned_ties(${relationSql(table)}),
          pgquorum.embedded_columns(c.definition))
        from pgquorum.collection c where c.name = $1 and ${mergesSql('c.definition')}),
      exists (select from pg_rewrite w where w.ev_class = r.oid and w.ev_type = '2')
      from pg_class r where r.oid = ${relationSql(table)}`,
  );
export const tableStateAsReplicaSql = tableStateSql(true);
export const tableStateAsOriginSql = tableStateSql(false);

export const checkShardsSql = `select shard, role from pgquorum.hold_shards($1, $2::int[])`;

export const beingCopiedSql = `select exists (select from pgquorum.source s where s.state <> 'ready')
  or exists (select from pgquorum.pause p where p.collection = $1 and p.missed)
  or exists (select from pgquorum.collection c where c.name = $1 and c.refill) as copying`;

/** From now on the triggers of collections report which rows are written: see caused-changes.ts. */
export const watchSql = `select set_config('pgquorum.touched', 'on', true)`;
/** Reads and clears the list of written rows that the triggers have collected since `watchSql`. */
export const touchedSql = `select current_setting('pgquorum.touched') as touched,
  set_config('pgquorum.touched', '', true)`;

const lockSql = (strength: 'no key update' | 'update') =>
  perTable((table) => {
    const key = keySource(table);
    const { from, where } = keyed(table, quoteTable({ schema: table.schema, name: table.table }), 't');
    return `select ${key.columns('t')} from ${from} where ${where} order by ${key.order('t')} for ${strength} of t`;
  });

/**
 * Locks rows against all writers, but not against users who insert rows that refer to them. A stronger lock would block
 * these inserts, which could cause a deadlock.
 */
export const lockRowsSql = lockSql('no key update');
/**
 * Locks rows that may be deleted. It takes the stronger lock from the start: upgrading a weaker lock later would
 * deadlock with a session that has written a referring row and now wants to write the locked row.
 */
export const lockRowsToDeleteSql = lockSql('update');

/**
 * Locks only the versions of keys that have a row: locking a tombstone before its row exists would deadlock with a
 * user's insert.
 */
export const lockVersionsSql = perTable((table) => {
  const key = keySource(inVersions(table));
  const same = isVersionOfSql(table, 'v', 't');
  const { from, where } = keyed(inVersions(table), versionTable(table), 'v');
  return `select from ${from} where ${where}
    and exists (select from ${quoteTable({ schema: table.schema, name: table.table })} t where ${same})
    order by ${key.order('v')} for update of v`;
});

export const readVersionsSql = perTable((table) => {
  const key = keySource(inVersions(table));
  const { from, where } = keyed(inVersions(table), versionTable(table), 'v');
  return `select ${key.columns('v')}, v.epoch::text, v.hlc::text, v.origin, v.counter::text, v.clock::text,
    v.seen::text, v.deleted, v.request, v.crdt::text from ${from} where ${where}`;
});

/** Returns keys whose row and version disagree within one snapshot. */
export function disagreeingSql(table: TargetTable): string {
  const key = keySource(inVersions(table));
  const same = isVersionOfSql(table, 'v', 't');
  return `select ${key.columns('v')} from ${versionTable(table)} v join ${key.from} on ${key.match('v')}
    where v.deleted = exists (select from ${quoteTable({ schema: table.schema, name: table.table })} t where ${same})`;
}

export const deleteRowsSql = perTable((table) => {
  const key = keySource(table);
  return `delete from ${quoteTable({ schema: table.schema, name: table.table })} t using ${key.from}
    where ${key.match('t')}`;
});

/** Fails if the row of one of these keys has a value of a deferrable unique constraint that another row has too. */
export const checkDeferrableSql = perTable((table) => {
  const key = keySource(table);
  const target = quoteTable({ schema: table.schema, name: table.table });
  const checks = table.deferrable.map(
    ({ name, same }) => `select pgquorum.refuse_duplicate(${quoteText(name)})
      from ${target} t join ${key.from} on ${key.match('t')}
      where exists (select from ${target} o where ${same} and not (${key.match('o')}))`,
  );
  return checks.join(' union all ');
});

/** Gives the rows of these keys temporary unique values: see row-writes.pg.ts. */
export function freeRowsSql(table: TargetTable, assignments: string): string {
  const key = keySource(table);
  return `update ${quoteTable({ schema: table.schema, name: table.table })} t set ${assignments} from ${key.from}
    where ${key.match('t')}`;
}

const targetList = (columns: readonly TargetColumn[]): string =>
  columns.map((column) => quoteName(column.name)).join(', ');

/** Assigns the given columns, and resets the missing ones to their default. */
function assignments(
  table: TargetTable,
  columns: readonly TargetColumn[],
  valueOf: (column: TargetColumn, at: number) => string,
): string[] {
  const assigned = columns.flatMap((column, at) =>
    column.isFixed || table.key.some((key) => key.name === column.name && !key.hasSpellings)
      ? []
      : [`${quoteName(column.name)} = ${valueOf(column, at)}`],
  );
  return [
    ...assigned,
    ...missingColumns(table, columns).map((column) => `${quoteName(column.name)} = default`),
  ];
}

/** Condition: the row `t` has the key of the row `u`, which has these columns as c0, c1, …. */
const hasSentKeySql = (table: TargetTable, columns: readonly TargetColumn[]): string =>
  keyEqualsSql(table, 't', (_, key) => `u.c${columns.findIndex(({ name }) => name === key.name)}`);

function onConflict(table: TargetTable, columns: readonly TargetColumn[]): string {
  const set = assignments(table, columns, (column) => `excluded.${quoteName(column.name)}`);
  return (
    `on conflict (${keyColumnsSql(table)}) ` +
    `${set.length === 0 ? 'do nothing' : `do update set ${set.join(', ')}`}`
  );
}

/**
 * How a row that exists is overwritten.
 * - `upsert`: by `on conflict`.
 * - `update`: without `on conflict`, which Postgres refuses if the table has a rule on update, even an inactive one. If
 *   a user inserts the key meanwhile, the statement violates the primary key, and the change is tried again.
 * - `replace`: by a delete and an insert.
 */
export type Overwrite = 'upsert' | 'update' | 'replace';

/**
 * Writes the rows of `source`, whether they exist or not. An upsert that may set a unique column always takes the
 * stronger row lock, which blocks inserts of referring rows. An update takes that lock only if the value changes. So in
 * tables with unique columns, existing rows are written by an update instead. The update runs first, because it may
 * free a value that a new row needs.
 */
function writeRowsSql(
  table: TargetTable,
  columns: readonly TargetColumn[],
  {
    source,
    order = '',
    overwrite,
  }: { readonly source: string; readonly order?: string; readonly overwrite: Overwrite },
): string {
  const target = quoteTable({ schema: table.schema, name: table.table });
  const fields = names(columns.length, 'c');
  const ifPresent = overwrite === 'update' ? '' : onConflict(table, columns);
  const insert = (from: string): string =>
    `insert into ${target} as t (${targetList(columns)}) overriding system value
      select ${fields.map((field) => `u.${field}`).join(', ')} from ${from}${order} ${ifPresent}`;
  const set = assignments(table, columns, (_, at) => `u.c${at}`);
  const match = hasSentKeySql(table, columns);
  if (overwrite === 'replace')
    return `with u(${fields.join(', ')}) as materialized (select * from ${source} u),
      gone as (delete from ${target} t using u where ${match} returning 1)
    insert into ${target} (${targetList(columns)}) overriding system value
    select ${fields.map((field) => `u.${field}`).join(', ')} from u where (select count(*) from gone) >= 0`;
  const given = `${source} u(${fields.join(', ')})`;
  const isAbsent = `not exists (select from ${target} t where ${match})`;
  if (overwrite === 'upsert' && (!table.otherUnique || set.length === 0)) return insert(given);
  if (set.length === 0) return insert(`${given} where ${isAbsent}`);
  return `with u(${fields.join(', ')}) as materialized (select * from ${source} u),
    updated as (update ${target} t set ${set.join(', ')} from u where ${match} returning 1)
    ${insert(`u where ${isAbsent} and (select count(*) from updated) >= 0`)}`;
}

/**
 * Gives existing rows the values of their `isFixed` columns. Postgres lets only an insert set them, so a row with other
 * values is deleted and inserted again. That is rare: the origin has run `set … = default`, or has another row under
 * the same key. `columns` are the key and these columns, and are passed as one array each.
 */
export function renumberRowsSql(table: TargetTable, columns: readonly TargetColumn[]): string {
  const target = quoteTable({ schema: table.schema, name: table.table });
  const stored = table.columns.filter(({ generated }) => !generated);
  const sent = (column: TargetColumn): string => `u.c${columns.indexOf(column)}`;
  const present = ({ name }: TargetColumn): string => `t.${quoteName(name)}`;
  const fixed = columns.filter(({ isFixed }) => isFixed);
  return `with gone (${names(stored.length, 'c').join(', ')}) as (delete from ${target} t
      using unnest(${parameters(columns.map(({ sqlType }) => sqlType))}) u(${names(columns.length, 'c').join(', ')})
      where ${hasSentKeySql(table, columns)} and (${fixed.map(present).join(', ')}) <> (${fixed.map(sent).join(', ')})
      returning ${stored.map((column) => (fixed.includes(column) ? sent(column) : present(column))).join(', ')})
    insert into ${target} (${targetList(stored)}) overriding system value
    select * from gone where (select count(*) from gone) >= 0`;
}

/**
 * Finds rows that hold a value other than the default in a column that their origin lacks. It compares texts, so that
 * the type needs no equality operator.
 */
export function holdingSql(table: TargetTable, missing: readonly TargetColumn[]): string {
  const key = keySource(table);
  const held = missing.map(
    (column) =>
      `t.${quoteName(column.name)}::text is distinct from ` +
      `(${column.missing.kind === 'fill' ? column.missing.sql : 'null'})::${column.sqlType}::text`,
  );
  return `select from ${quoteTable({ schema: table.schema, name: table.table })} t join ${key.from} on ${key.match('t')}
    where ${held.join(' or ')} limit 1`;
}

/** Upserts rows that are passed as one array per column. Not for columns with `goesAlone`. */
export function upsertRowsSql(
  table: TargetTable,
  columns: readonly TargetColumn[],
  overwrite: Overwrite,
): string {
  const order = table.key
    .map((key) => `u.c${columns.findIndex((column) => column.name === key.name)}${collateOf(key)}`)
    .join(', ');
  return writeRowsSql(table, columns, {
    source: `unnest(${parameters(columns.map((column) => column.sqlType))})`,
    order: ` order by ${order}`,
    overwrite,
  });
}

const valuesList = (columns: readonly TargetColumn[], rows: number): string =>
  Array.from(
    { length: rows },
    (_, row) =>
      `(${columns.map((column, at) => parameterSql(column, row * columns.length + at + 1)).join(', ')})`,
  ).join(', ');

/** Inserts new rows that are passed in the binary format of `copy`. */
export const copyRowsSql = (table: TargetTable, columns: readonly TargetColumn[]): string =>
  `copy ${quoteTable({ schema: table.schema, name: table.table })} (${targetList(columns)}) from stdin (format binary)`;

/** Upserts rows that are passed as one parameter per value. */
export const upsertValuesSql = (
  table: TargetTable,
  columns: readonly TargetColumn[],
  rows: number,
  overwrite: Overwrite,
): string => writeRowsSql(table, columns, { source: `(values ${valuesList(columns, rows)})`, overwrite });

/**
 * Updates only these columns of rows that exist. The other columns keep their stored values. So Postgres does not write
 * an unchanged TOAST value again, and a HOT update adds no index entries. `rows` is the number of rows, or null if they
 * are passed as one array per column.
 */
export function updateColumnsSql(
  table: TargetTable,
  columns: readonly TargetColumn[],
  rows: number | null,
): string {
  const pairs = (keys: boolean, alias: string): string[] =>
    columns.flatMap(({ name }, at) => {
      const key = table.key.find((keyColumn) => keyColumn.name === name);
      return (key !== undefined) === keys || key?.hasSpellings
        ? [`${alias}${quoteName(name)} = u.c${at}`]
        : [];
    });
  const source =
    rows === null
      ? `unnest(${parameters(columns.map((column) => column.sqlType))})`
      : `(values ${valuesList(columns, rows)})`;
  return allWritten(
    `update ${quoteTable({ schema: table.schema, name: table.table })} t set ${pairs(false, '').join(', ')}
      from ${source} u(${names(columns.length, 'c').join(', ')}) where ${pairs(true, 't.').join(' and ')}`,
    rows === null ? undefined : String(rows),
  );
}

/**
 * Reads keys and the binary values of some columns. The last parameter is a number of bytes: no further row is returned
 * once the values have reached that size.
 */
export function keptValuesSql(table: TargetTable, columns: readonly TargetColumn[]): string {
  const key = keySource(table);
  const values = names(columns.length, 'c');
  const fields = [...names(table.key.length, 'k'), ...values].join(', ');
  const bytes = values.map((value) => `coalesce(octet_length(${value}), 0)`).join(' + ');
  return `select ${fields} from (select r.*, sum(${bytes}) over (rows unbounded preceding) - (${bytes}) as before
    from (select ${key.columns('t')}, ${columns.map(({ name, send }) => `${send}(t.${quoteName(name)})`).join(', ')}
      from ${quoteTable({ schema: table.schema, name: table.table })} t join ${key.from} on ${key.match('t')}
      offset 0) r(${fields})) r
    where before < $${table.key.length + 1}::bigint`;
}

/** Returns the rows that differ from what was sent, because a user's trigger or rule changed them. */
export function compareRowsSql(table: TargetTable, columns: readonly TargetColumn[]): string {
  const fields = names(columns.length, 'c');
  const keys = table.key.map(({ name, type }) => ({
    name: quoteName(name),
    type,
    sent: `u.c${columns.findIndex((column) => column.name === name)}`,
  }));
  const match = keys.map(({ name, sent }) => `t.${name} = ${sent}`).join(' and ');
  return `select ${keys.map(({ type, sent }) => keyPartTextSql(type, sent)).join(', ')}
    from unnest(${parameters(columns.map((column) => column.sqlType))}) u(${fields.join(', ')})
    left join ${quoteTable({ schema: table.schema, name: table.table })} t on ${match}
    where (${columns.map((column) => `t.${quoteName(column.name)}::text`).join(', ')}) is distinct from
    (${fields.map((field) => `u.${field}::text`).join(', ')})`;
}

/** Like compareRowsSql, for rows that were sent as one parameter per value. */
export function compareValuesSql(table: TargetTable, columns: readonly TargetColumn[], rows: number): string {
  const fields = names(columns.length, 'c');
  const match = hasSentKeySql(table, columns);
  return `select from (values ${valuesList(columns, rows)}) u(${fields.join(', ')})
    left join ${quoteTable({ schema: table.schema, name: table.table })} t on ${match}
    where (${columns.map((column) => `t.${quoteName(column.name)}::text`).join(', ')}) is distinct from
    (${fields.map((field) => `u.${field}::text`).join(', ')})`;
}

/** A row as JSON: column name -> value as text. */
export function rowJsonSql(
  columns: readonly TargetColumn[],
  value: (column: TargetColumn, at: number) => string,
): string {
  // A function takes at most 100 arguments, so wide rows are built from several objects.
  const pairs = columns.map((column, at) => `${quoteText(column.name)}, (${value(column, at)})::text`);
  return Array.from(
    { length: Math.ceil(pairs.length / 40) },
    (_, part) => `jsonb_build_object(${pairs.slice(part * 40, part * 40 + 40).join(', ')})`,
  ).join(' || ');
}

/** Losing rows that were received, as JSON. */
export function incomingJsonSql(columns: readonly TargetColumn[]): string {
  const fields = names(columns.length, 'c');
  return `select (${rowJsonSql(columns, (_, at) => `u.c${at}`)})::text as row
    from unnest(${parameters(columns.map((column) => column.sqlType))}) with ordinality u(${fields.join(', ')}, ord)
    order by u.ord`;
}

/** Losing rows that are stored in the table, as JSON. */
export function localJsonSql(table: TargetTable): string {
  const key = keySource(table);
  const columns = table.columns.filter((column) => !column.generated);
  return `select ${key.columns('t')}, (${rowJsonSql(columns, (column) => `t.${quoteName(column.name)}`)})::text as row
    from ${quoteTable({ schema: table.schema, name: table.table })} t join ${key.from} on ${key.match('t')}`;
}

const versionFields: readonly (readonly [string, string])[] = [
  ['epoch', 'bigint'],
  ['hlc', 'bigint'],
  ['origin', 'smallint'],
  ['counter', 'bigint'],
  ['clock', 'jsonb'],
  ['seen', 'jsonb'],
  ['deleted', 'boolean'],
  ['request', 'uuid'],
  ['crdt', 'jsonb'],
  ['applied', 'boolean'],
];

/**
 * Refuses the commit, and returns a row, unless one version was written per key. If fewer were written, a local write
 * was committed in between. Without `count`, $1 must be an array with one element per key.
 */
const allWritten = (writing: string, count = 'cardinality($1)'): string =>
  `with written as (${writing} returning 1)
    select ${refuseCommitSql('another session has written a key meanwhile')} from written having count(*) <> ${count}`;

/** Compare-and-set: updates a version only if its dot and `seen` are still as they were read. */
export const updateVersionsSql = perTable((table) => {
  const keys = table.key.map(() => 'text');
  const types = [...keys, ...versionFields.map(([, type]) => type), 'smallint', 'bigint', 'jsonb'];
  const fields = [
    ...names(keys.length, 'k'),
    ...versionFields.map(([name]) => name),
    'read_origin',
    'read_counter',
    'read_seen',
  ];
  const match = hasGivenKeySql(inVersions(table), 'v');
  return allWritten(`update ${versionTable(table)} v
    set ${versionFields.map(([name]) => `${name} = u.${name}`).join(', ')}
    from unnest(${parameters(types)}) u(${fields.join(', ')})
    where ${match} and v.origin = u.read_origin and v.counter = u.read_counter
    and coalesce(v.seen, v.clock) = u.read_seen`);
});

export const insertVersionsSql = perTable((table) => {
  const keys = table.key.map(() => 'text');
  const types = [...keys, ...versionFields.map(([, type]) => type), 'integer'];
  const fields = [...names(keys.length, 'k'), ...versionFields.map(([name]) => name), 'shard'];
  return allWritten(`insert into ${versionTable(table)}
    (${keyColumnsSql(inVersions(table))}, ${versionFields.map(([name]) => name).join(', ')},
    shard)
    select ${table.key.map((key, at) => `u.k${at}::${key.type}`).join(', ')},
    ${versionFields.map(([name]) => `u.${name}`).join(', ')}, u.shard
    from unnest(${parameters(types)}) u(${fields.join(', ')})
    order by ${table.key.map((_, at) => `u.k${at}`).join(', ')} on conflict do nothing`);
});

/** Inserts new versions that are passed in the text format of `copy`. */
export const copyVersionsSql = (table: TargetTable): string =>
  `copy ${versionTable(table)} (${keyColumnsSql(inVersions(table))}, ` +
  `${versionFields.map(([name]) => name).join(', ')}, shard) from stdin`;

const conflictList = conflictColumns.join(', ');

const isNewSibling = `r.id = any($2::uuid[]) and r.kind <> 'returned' and ${keepsSiblingsSql('r.collection')}`;
const storedState = `case when r.state = 'superseded' and ${isNewSibling} then 'open' else r.state end`;

/** SQL: whether the record `r` is published to other nodes. */
const isPublished = `((${isNewSibling}) or r.id = any($5::uuid[]))`;

/**
 * SQL: the losing write may have been computed from the old row, so it counts as lost even if the rows are equal. For
 * example, two SQL updates that add 1 to the same value write equal rows, but one increment is lost.
 */
const mayDependOnRowSql = `r.kind = 'update-update' and r.loser_request is null`;

/** Whether the table has the losing row of the record `r`, so that nothing of it is lost. */
function hasLoserRowSql(table: TargetTable): string {
  const key = hasJsonKeySql(table, 't', 'r.key_texts');
  const columns = table.columns.filter((column) => !column.generated);
  return `coalesce((select (${rowJsonSql(columns, ({ name }) => `t.${quoteName(name)}`)}) @> r.loser_row
    from ${quoteTable({ schema: table.schema, name: table.table })} t where ${key} limit 1), false)`;
}

/**
 * Stores conflict records. $1: all records, whether this node has found the conflict or received the record. $2: the
 * ids of the records that this node has found. $3: the ids of the records that may be lost writes. $4: the ids of the
 * records that are needless if the table has their row. $5: the ids of the records that are published even if they are
 * no siblings. For a known record, only the state advances. Run this after the rows are written.
 */
export const upsertConflictsSql = (table: TargetTable): string =>
  `insert into pgquorum.conflict as old (${conflictList}, applied, lost)
  select ${conflictColumns.map((name) => (name === 'state' ? storedState : `r.${name}`)).join(', ')},
    not ${isPublished}, case when r.id <> all($3::uuid[]) then false
      when ${mayDependOnRowSql} then true else not ${hasLoserRowSql(table)} end
  from jsonb_populate_recordset(null::pgquorum.conflict, $1::jsonb) r
  where r.id <> all($4::uuid[]) or not ${hasLoserRowSql(table)} order by r.id
  on conflict (id) do update set state = excluded.state, state_hlc = excluded.state_hlc,
  state_origin = excluded.state_origin, decided_by = excluded.decided_by, reason = excluded.reason, applied = true
  where ${advancesSql('excluded', 'old')}`;

export const supersedeSql = `update pgquorum.conflict c set state = 'superseded', state_hlc = $2, state_origin = $3,
  applied = true where c.id = any($1::uuid[]) and c.state = 'open' and not ${outlastsWritesSql('c')}`;

/**
 * Closes conflict records in a table with counters or merged columns. There, a record may reach a node after the write
 * that closes it. So this update is sent to other nodes (`applied = false`).
 */
export const supersedeMergedSql = `update pgquorum.conflict c set state = 'superseded', state_hlc = $2,
  state_origin = $3, applied = false where c.id = any($1::uuid[]) and c.state = 'open'`;

/**
 * Draws dots for merged writes. Returns this node's number, and $1 new dot counters above this node's counters in the
 * clocks $2. Other nodes may get a write as soon as it is visible, so the commit waits for the disk.
 */
export const drawSql = `with me as materialized (
    select i.number, set_config('synchronous_commit', 'on', true),
      pgquorum.advance_dot((select max((c ->> i.number::text)::bigint) from unnest($2::jsonb[]) c))
    from (select * from pgquorum.identity limit 1) i)
  select me.number, nextval('pgquorum.dot')::float8 as counter from me, generate_series(1, $1)`;

export const withdrawSql = `delete from pgquorum.conflict c where c.id = any($1::uuid[]) and c.state = 'open'`;

export const rememberRequestsSql = `insert into pgquorum.request
  (collection, key, request, origin, counter, hlc, clock, came_superseded)
  select $1, u.key, u.request, u.origin, u.counter, u.hlc, u.clock, u.place = any($8::int[])
  from unnest($2::text[], $3::uuid[], $4::smallint[], $5::bigint[], $6::bigint[], $7::jsonb[])
  with ordinality u(key, request, origin, counter, hlc, clock, place) order by 2, 3 on conflict do nothing`;

/** The clocks of all remembered requests of some keys. */
export const requestClocksSql = `select r.key, r.request::text as request, r.origin, r.counter::text as counter,
  r.hlc::text as hlc, r.clock from pgquorum.request r where r.collection = $1 and r.key = any($2::text[])
  and r.clock is not null`;

/**
 * Reads the remembered requests for pairs of key ($2) and request id ($3). `offset 0` makes Postgres look up each pair
 * separately. A join would read all remembered requests of the collection.
 */
export const knownRequestsSql = `select r.key, r.request::text as request, r.origin, r.counter::text as counter,
  r.hlc::text as hlc from unnest($2::text[], $3::uuid[]) u(key, request)
  cross join lateral (select * from pgquorum.request r where r.collection = $1 and r.key = u.key
  and r.request = u.request offset 0) r`;
