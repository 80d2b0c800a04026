/**
 * Describes the columns of tables. Dropped columns and system columns are left out. A fact is one property of a column,
 * such as its type. A statement computes only the facts that its caller names. No fact calls a function of pgquorum, so
 * all facts can be read in a database that is not a node yet.
 */
import type pg from 'pg';
import { comparableSql } from './expressions.ts';

/** Declares a fact: an SQL expression that computes a value of type T from the row `att` of pg_attribute. */
const fact = <T>(sql: string) => sql as string & { readonly value: T };
const ofType = <T>(sql: string) => fact<T>(`(select ${sql} from pg_type typ where typ.oid = att.atttypid)`);
const ofDefault = (sql: string) =>
  fact<string | null>(
    `(select ${sql} from pg_attrdef d where d.adrelid = att.attrelid and d.adnum = att.attnum)`,
  );
const ofCollation = (sql: string) => `(select ${sql} from pg_collation l where l.oid = att.attcollation)`;
const collationName = `format('%s.%I', l.collnamespace::regnamespace, l.collname)`;

const underDomains = (sql: string): string =>
  `(with recursive under (type, modifier) as (select att.atttypid, att.atttypmod union all
      select d.typbasetype, d.typtypmod from under u join pg_type d on d.oid = u.type and d.typtype = 'd'
    ) select ${sql} from under u join pg_type b on b.oid = u.type and b.typtype <> 'd')`;

/**
 * SQL: whether the condition holds for the type, or for a type inside it: in an array, domain, composite or range. The
 * condition reads the row `n` of pg_type, and `i.in_range`. The function pgquorum.types_inside finds the same types.
 */
const containsSql = (typeOid: string, condition: string): string =>
  `(with recursive inside as (
     select ${typeOid} as oid, false as in_range
     union select part.oid, i.in_range or y.typtype = 'r'
     from inside i join pg_type y on y.oid = i.oid cross join lateral (
       select y.typbasetype as oid union all select y.typelem union all select f.atttypid from pg_attribute f
       where f.attrelid = y.typrelid and f.attnum > 0 and not f.attisdropped
       union all select g.rngsubtype from pg_range g where y.oid = g.rngtypid
       union all select g.rngtypid from pg_range g where y.oid = g.rngmultitypid) part
       where part.oid <> 0
   ) select exists (select from inside i join pg_type n on n.oid = i.oid where ${condition}))`;

/**
 * SQL: whether a value of the type contains the oid of a catalog object (`regclass`, `regconfig` …). The same oid means
 * another object on another node. So these values are sent as text, which contains the object's name.
 */
export const namesObjectsSql = (typeOid: string): string =>
  containsSql(
    typeOid,
    `n.typnamespace = 'pg_catalog'::regnamespace and n.typtype = 'b' and n.typname like 'reg%'`,
  );

/**
 * SQL: reads such a text with the input function of the type. The cast from `text` to `regclass` is another function,
 * which refuses `-` and the number of a dropped table.
 */
export const fromTextSql = (text: string, type: string): string => `${text}::pg_catalog.bpchar::${type}`;

/** The function pgquorum.is_unreadable has the same rule, and the reasons. */
const isUnreadableSql = `n.typsend = 0 or n.typreceive = 0 or i.in_range and n.oid = 'tsquery'::regtype
  or n.typcategory = 'Z' and n.oid < 16384 and n.oid <> '"char"'::regtype
  or n.oid = any ('{int2vector,oidvector,regproc,regoper,refcursor}'::regtype[])`;

/** The position (from 1) of the element in the binary format of an array that has one element. */
const elementAt = 25;

/** The column properties that `create table` declares. They include the defaults, so reading them locks the table. */
const declared = {
  name: fact<string>('att.attname'),
  /** The column's number, which stays the same when the column is renamed. */
  number: fact<number>('att.attnum'),
  /** The type as SQL writes it under the current search path, with its modifier: `vector(3)`, `text`. */
  type: fact<string>('format_type(att.atttypid, att.atttypmod)'),
  /**
   * Like `type`, but for a domain its base type, with the length or precision of the domain. The name of an enum always
   * has its schema.
   */
  plainType: fact<string>(`case when att.atttypid < 16384 then format_type(att.atttypid, att.atttypmod)
    else ${underDomains(`case b.typtype when 'e' then format('%s.%I', b.typnamespace::regnamespace, b.typname)
      else format_type(u.type, u.modifier) end`)} end`),
  /** The type's name without schema. For a domain, the name of its base type, as the replication protocol sends it. */
  baseType: ofType<string>(
    `case typ.typtype when 'd' then ${underDomains('b.typname')} else typ.typname end::text`,
  ),
  /** The type modifier. Negative if there is none. */
  modifier: fact<number>('att.atttypmod'),
  isDomain: ofType<boolean>(`typ.typtype = 'd'`),
  /** The labels of an enum, or of a domain over one, in their order. Null for other types. */
  labels: fact<readonly string[] | null>(
    underDomains(`case b.typtype when 'e' then
      array(select e.enumlabel::text from pg_enum e where e.enumtypid = b.oid order by e.enumsortorder) end`),
  ),
  /** The type's binary output function, schema-qualified. Null if the type has none. */
  send: ofType<string | null>(`(select format('%s.%I', f.pronamespace::regnamespace, f.proname) from pg_proc f
    where f.oid = typ.typsend)`),
  /** Whether some values of the type cannot pass from one node to another. */
  unreadable: fact<boolean>(containsSql('att.atttypid', isUnreadableSql)),
  /** Null for types without a collation. */
  collation: ofType<Readonly<{ name: string; deterministic: boolean; isTypes: boolean }> | null>(
    ofCollation(`jsonb_build_object('name', ${collationName}, 'deterministic', l.collisdeterministic,
      'isTypes', l.oid = typ.typcollation)`),
  ),
  notNull: fact<boolean>('att.attnotnull'),
  /** '', or the kind of a generated column: 's' stored, 'v' virtual. */
  generated: fact<string>('att.attgenerated'),
  /** '', or the kind of an identity: 'a' always, 'd' by default. */
  identity: fact<string>('att.attidentity'),
  /**
   * The default, or the expression of a generated column. Reading it locks the table, so the statement waits behind an
   * `alter table`.
   */
  defaultSql: ofDefault('pg_get_expr(d.adbin, d.adrelid)'),
  /** `defaultSql` in the comparable form (expressions.ts). Only this fact and `defaultSql` lock the table. */
  comparableDefault: ofDefault(comparableSql('pg_get_expr(d.adbin, d.adrelid, true)')),
  /** The storage mode. Null if it is the default of the type. */
  storage: ofType<string | null>('nullif(att.attstorage, typ.typstorage)'),
  comment: fact<string | null>('col_description(att.attrelid, att.attnum)'),
};

const facts = {
  ...declared,
  collationName: fact<string | null>(ofCollation(collationName)),
  /** Schema-qualified and quoted, without the modifier. */
  sqlType: ofType<string>(`format('%s.%I', typ.typnamespace::regnamespace, typ.typname)`),
  typeOid: fact<string>('att.atttypid'),
  acl: fact<string[] | null>('att.attacl'),
  typeCategory: ofType<string>('typ.typcategory'),
  /** See namesObjectsSql. */
  named: fact<boolean>(namesObjectsSql('att.atttypid')),
  /** The value that `add column` has given to the rows that existed, as a literal and in binary format. */
  added: ofType<{ readonly sql: string; readonly hex: string } | null>(
    `case when att.atthasmissing and typ.typsend <> 0 then jsonb_build_object(
      'sql', quote_literal((att.attmissingval::text::text[])[1]),
      'hex', encode(substr(anyarray_send(att.attmissingval), ${elementAt}), 'hex')) end`,
  ),
};

type Fact = keyof typeof facts;
type Declared = keyof typeof declared;
export const declaredFacts = Object.keys(declared) as readonly Declared[];

/** The description of a column, with the properties that `F` names. */
export type Column<F extends Fact = Declared> = { readonly [K in F]: (typeof facts)[K]['value'] };

const from = 'from pg_attribute att where att.attnum > 0 and not att.attisdropped';

/**
 * SQL: the columns of all relations, to join like a view. It has `relation`, `number`, `name`, and the properties in
 * `wanted`.
 */
export function columnsFrom(...wanted: readonly Fact[]): string {
  const list = [...new Set(['number', 'name', ...wanted] as const)].map(
    (factName) => `${facts[factName]} as "${factName}"`,
  );
  return `(select att.attrelid as relation, ${list.join(', ')} ${from})`;
}

/** SQL: the name of a column, or null. */
export const columnNameSql = (relation: string, number: string): string =>
  `(select att.attname ${from} and att.attrelid = ${relation} and att.attnum = ${number})`;

/** SQL: the columns of the relation with this oid as a JSON array, in their order. Null if there are none. */
export function describeTableSql(
  relation: string,
  wanted: readonly Fact[],
  { writableOnly = false } = {},
): string {
  const pairs = wanted.map((factName) => `'${factName}', ${facts[factName]}`);
  return `(select jsonb_agg(jsonb_build_object(${pairs.join(', ')}) order by att.attnum)
    ${from} and att.attrelid = ${relation}${writableOnly ? ` and att.attgenerated = ''` : ''})`;
}

/** `table` is a quoted name. Fails if there is no such table. */
export async function describeTable<F extends Fact>(
  client: Pick<pg.ClientBase, 'query'>,
  table: string,
  wanted: readonly F[],
  options: { readonly writableOnly?: boolean } = {},
): Promise<Column<F>[]> {
  const sql = `select ${describeTableSql('$1::regclass', wanted, options)} as columns`;
  return (await client.query<{ columns: Column<F>[] | null }>(sql, [table])).rows[0]!.columns ?? [];
}

/** SQL: a number that changes when a column of the relation with this oid is added, renamed, altered or dropped. */
export const columnsStampSql = (relation: string): string =>
  `(select sum(a.xmin::text::bigint) from pg_attribute a where a.attrelid = ${relation} and a.attnum > 0)`;
