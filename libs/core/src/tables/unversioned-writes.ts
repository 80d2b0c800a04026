/**
 * Rows that were written while the triggers of their table were off, as bulk loaders do. They have no versions, so they
 * are not sent to other nodes. The reader of the WAL records such writes. The record is cleared when a later deep
 * verification ends without differences between the nodes. Pure.
 */
import { publicationName } from '../model/names.ts';
import { actions, advise } from '../platform/errors/actions.ts';

/**
 * Records that rows were written without versions. $1 the collection, $2 when the rows were committed, $3 the id of
 * their transaction.
 *
 * The reader also gets rows without versions if someone took the version table out of the publication, or dropped the
 * publication in the middle of the transaction. Those rows have versions, and a resync copies them. So nothing is
 * recorded if the version table is not published, or was added to the publication after the transaction began.
 */
export const noteUnversionedSql = `update pgquorum.collection c
  set unversioned_at = greatest(c.unversioned_at, $2::timestamptz)
  where c.name = $1 and exists (
    select from pg_publication p join pg_publication_rel m on m.prpubid = p.oid join pg_class v on v.oid = m.prrelid
    where p.pubname = '${publicationName}' and v.relnamespace = 'pgquorum'::regnamespace
      and v.relname = 'version_' || c.name and age(m.xmin) not between 0 and age($3::xid) - 1)`;

/** Records a deep verification that has left no differences. $1 the collection, $2 when the verification began. */
export const noteComparedSql = `update pgquorum.collection c set compared_at = greatest(c.compared_at, $2::timestamptz)
  where c.name = $1`;

/** Names of the collections with unversioned writes that no deep verification has cleared yet, as one JSON value. */
export const unversionedWritesSql = `(select coalesce(json_agg(c.name order by c.name), '[]') from pgquorum.collection c
  where c.unversioned_at >= coalesce(c.compared_at, '-infinity'))`;

export const unversionedAdvice = (node: string, collection: string) => ({
  what:
    `collection ${collection}: on node ${node}, rows were written while the triggers of its table were disabled, ` +
    'so the other nodes do not have them',
  ...advise`${actions.prefer(collection, node)} sends them; ${actions.compare(collection)} lists them first`,
});

export interface ChildTable {
  readonly collection: string;
  /** `schema.table`, as SQL writes it. */
  readonly table: string;
  readonly parent: string;
  readonly isPartition: boolean;
  /** Why a partition cannot be replicated, and the remedy. */
  readonly unfit: string | null;
}

/**
 * Tables that inherit from tables of collections. Queries on the collection return their rows, but other nodes do not
 * have these rows. A partition is listed only while it lacks the triggers of its collection, or cannot be replicated.
 */
export const childTablesSql = `(select coalesce(json_agg(json_build_object('collection', c.name, 'table',
  format('%I.%I', n.nspname, r.relname), 'parent', format('%I.%I', c.table_schema, c.table_name),
  'isPartition', r.relispartition, 'unfit', pgquorum.why_unfit_partition(r.oid)) order by r.oid), '[]')
  from (select c.name, c.table_schema, c.table_name, i.inhrelid as child
    from pgquorum.collection c join pg_inherits i on i.inhparent = c.relation
    union select c.name, c.table_schema, c.table_name, unnest((pgquorum.tree_of(p.partrelid))[2:])
    from pgquorum.collection c join pg_partitioned_table p on p.partrelid = c.relation) c
  join pg_class r on r.oid = c.child join pg_namespace n on n.oid = r.relnamespace
  where not r.relispartition or pgquorum.why_unfit_partition(r.oid) is not null or (select count(*) from pg_trigger g
    where g.tgrelid = r.oid and g.tgnargs > 0 and g.tgname like 'pgquorum%' and g.tgenabled in ('A', 'O')) < 4)`;

export const childAdvice = (node: string, { collection, table, parent, isPartition, unfit }: ChildTable) =>
  isPartition
    ? {
        what: `collection ${collection}: on node ${node}, some writes to partition ${table} are not replicated`,
        next:
          unfit ?? 'enable its triggers if they are disabled; the replicator adds them to a new partition',
      }
    : {
        what:
          `collection ${collection}: on node ${node}, ${table} inherits from the table of the collection, and the ` +
          `rows of ${table} are not replicated`,
        next: `move the rows, or run alter table ${table} no inherit ${parent}`,
      };
