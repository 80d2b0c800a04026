/** Names of column types as replication compares them between nodes. Pure. */

/**
 * SQL: the type's name without its schema. For a domain this is the name of its base type, because the replication
 * protocol announces that one.
 */
export const baseTypeNameSql = (alias: string): string =>
  `(with recursive under as (
     select ${alias}.typname as name, ${alias}.typtype as kind, ${alias}.typbasetype as base
     union all select b.typname, b.typtype, b.typbasetype from under join pg_type b on b.oid = under.base
   ) select u.name::text from under u where u.kind <> 'd')`;

/**
 * SQL: the type of a row of pg_attribute, as SQL writes it. For a domain this is its base type, with the length or
 * precision of the domain.
 */
export const columnBaseTypeSql = (alias: string): string =>
  `case when ${alias}.atttypid < 16384 then format_type(${alias}.atttypid, ${alias}.atttypmod) else (
     with recursive under (type, modifier) as (select ${alias}.atttypid, ${alias}.atttypmod union all
       select d.typbasetype, d.typtypmod from under u join pg_type d on d.oid = u.type and d.typtype = 'd'
     ) select format_type(u.type, u.modifier) from under u join pg_type b on b.oid = u.type and b.typtype <> 'd') end`;

/** Whether a column of this base type may have the numbers of large objects. So does pgquorum.names_large_objects. */
export const namesLargeObjects = (baseTypeName: string): boolean => /^(_?oid|_lo)$/.test(baseTypeName);

/**
 * SQL: whether a value of the type contains the oid of a catalog object (`regclass`, `regconfig` …), directly or inside
 * an array, domain, composite or range. The same oid means another object on another node. So these values are sent as
 * text, which contains the object's name.
 */
export const namesObjectsSql = (alias: string): string =>
  `(with recursive inside as (
     select ${alias}.oid
     union select part.oid from inside i join pg_type y on y.oid = i.oid cross join lateral (
       select y.typbasetype as oid union all select y.typelem union all select f.atttypid from pg_attribute f
       where f.attrelid = y.typrelid and f.attnum > 0 and not f.attisdropped
       union all select g.rngsubtype from pg_range g where y.oid in (g.rngtypid, g.rngmultitypid)) part
       where part.oid <> 0
   ) select exists (select from inside i join pg_type n on n.oid = i.oid
   where n.typnamespace = 'pg_catalog'::regnamespace and n.typtype = 'b' and n.typname like 'reg%'))`;
