/**
 * Replication origins tag the changes that replication applied. A slot can leave out tagged changes, because the other
 * nodes already have them.
 *
 * But users may have subscriptions of their own. If a trigger writes to a collection when such a subscription applies a
 * row, the trigger's write is new to the other nodes, but has the tag of the subscription. So a slot may leave out
 * tagged changes only if no one but pgquorum uses replication origins.
 */
import type pg from 'pg';

/**
 * SQL: whether a replication origin exists that is not pgquorum's. Origins of subscriptions in other databases of the
 * server are ignored, because they tag only writes in those databases.
 */
export const foreignOriginsSql = `exists (select from pg_replication_origin o where o.roname not like 'pgquorum\\_%'
  and not exists (
  select from pg_subscription s join pg_database d on d.oid = s.subdbid where d.datname <> current_database()
  and o.roname ~ ('^pg_' || s.oid || '(_|$)')))`;

/**
 * SQL: whether a replication origin that is not pgquorum's may tag a write to a collection. A subscription can cause
 * such a write only through a trigger that is enabled for `replica` or `always`. Origins of other programs always
 * count, because nothing is known about them.
 */
export const foreignWritesSql = `exists (select from pg_replication_origin o where o.roname not like 'pgquorum\\_%'
    and not exists (select from pg_subscription s where o.roname ~ ('^pg_' || s.oid || '(_|$)')))
  or exists (select from pg_subscription_rel r left join pg_partition_tree(r.srrelid) p on true
    join pg_trigger t on t.tgrelid = coalesce(p.relid, r.srrelid) where t.tgenabled in ('R', 'A'))`;

/** Whether a slot may leave out tagged changes. */
export async function maySkipReplicated(client: pg.Client): Promise<boolean> {
  const { rows } = await client.query<{ skips: boolean }>(`select not ${foreignOriginsSql} as skips`);
  return rows[0]!.skips;
}
