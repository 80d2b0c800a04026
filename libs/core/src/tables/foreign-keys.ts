/** The foreign keys that refer to collections, as the catalog of a node has them. Pure. */
import { columnNameSql, columnsFrom } from '../postgres/columns.pg.ts';
import { quoteName } from '../postgres/identifier.ts';

export interface ForeignKey {
  readonly name: string;
  /** The referring table, as SQL. */
  readonly table: string;
  /** Null if the referring table is not replicated. */
  readonly collection: string | null;
  /** The collection that is referred to, and its table as SQL. */
  readonly parent: string;
  readonly parentTable: string;
  /** `c`: cascade, `n`: set null, `d`: set default, `a` and `r`: refuse. */
  readonly onDelete: 'a' | 'r' | 'c' | 'n' | 'd';
  readonly columns: readonly {
    readonly name: string;
    /** The referenced column, and its type. */
    readonly parent: string;
    readonly type: string;
    /** The equality operator that compares the referenced column with the referring column, as SQL. */
    readonly operator: string;
    /** Whether `set null` or `set default` writes this column. */
    readonly isReset: boolean;
  }[];
}

/** SQL: an operator by its oid, in a form that does not depend on the search path. */
export const operatorSql = (oid: string): string =>
  `(select format('operator(%s.%s)', o.oprnamespace::regnamespace, o.oprname) from pg_operator o where o.oid = ${oid})`;

const tableSql = (oid: string): string =>
  `(select format('%s.%I', r.relnamespace::regnamespace, r.relname) from pg_class r where r.oid = ${oid})`;

/**
 * SQL: the foreign keys `f` that refer to a collection `p`. `c` is the collection of the referring table, or null if
 * that table is not replicated.
 */
export const foreignKeysFrom = `pg_constraint f
  join pgquorum.collection p on p.relation = f.confrelid and f.contype = 'f' and f.conparentid = 0
  left join pgquorum.collection c on c.relation = f.conrelid`;

/** SQL: the columns of a ForeignKey, from `foreignKeysFrom`. */
export const foreignKeyColumns = `f.conname as name, ${tableSql('f.conrelid')} as table, c.name as collection,
  p.name as parent, ${tableSql('f.confrelid')} as "parentTable", f.confdeltype as "onDelete",
  (select json_agg(json_build_object('name', ${columnNameSql('f.conrelid', 'k.own')}, 'parent', b.name,
      'type', b.type, 'operator', ${operatorSql('k.operator')},
      'isReset', coalesce(to_jsonb(k.own) <@ nullif(to_jsonb(f) -> 'confdelsetcols', 'null'), true)) order by k.at)
    from unnest(f.conkey, f.confkey, f.conpfeqop) with ordinality k(own, parent, operator, at)
    join ${columnsFrom('type')} b on b.relation = f.confrelid and b.number = k.parent) as columns`;

/** SQL: the row `child` refers to the row `parent`. */
export const refersSql = ({ columns }: ForeignKey, child: string, parent: string): string =>
  columns
    .map(
      (column) =>
        `${parent}.${quoteName(column.parent)} ${column.operator} ${child}.${quoteName(column.name)}`,
    )
    .join(' and ');
