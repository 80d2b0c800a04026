/**
 * Keeps the tables of all collections in the publication. A server silently skips the changes of a table that is not in
 * it. If someone has removed a table, it is added again, and a row in pgquorum.gap tells all readers of the change log
 * to copy the collection. The transaction that adds the table also writes this row. So every reader gets it at the
 * position from which the changes are published again.
 *
 * `pgquorum.collection.published` has the oids of the publication memberships that were last seen. If someone removed a
 * table and added it again, at any time, its membership has another oid.
 */
import type pg from 'pg';
import { lockCollections } from '../../collections/catalog.pg.ts';
import { publishedTablesSql } from '../../collections/install.ts';
import { transaction } from '../../postgres/transaction.pg.ts';
import { publicationName } from '../../model/names.ts';

const checkSql = `select c.name, array_agg(t.relation::text) filter (where t.member is null) as missing
  from pgquorum.collection c cross join lateral (${publishedTablesSql('c')}) t
  where exists (select from pg_publication where pubname = '${publicationName}')
  and (t.member is null or t.member <> all(c.published)) group by c.name order by c.name`;

/**
 * Returns the collections for which changes were not published. Throws if a table is locked for long, or cannot be
 * published any more.
 */
export async function reconcilePublication(client: pg.Client): Promise<readonly string[]> {
  if ((await client.query(checkSql)).rows.length === 0) return [];
  return transaction(client, async () => {
    await client.query(`set local lock_timeout = '2s'`);
    await lockCollections(client);
    return publishMissing(client, { emitsEvent: true });
  });
}

/**
 * Call this in a transaction that holds the lock of the collections. Set `emitsEvent` to false if the readers copy
 * everything anyway; then no gap is written.
 */
export async function publishMissing(
  client: pg.Client,
  { emitsEvent }: { readonly emitsEvent: boolean },
): Promise<readonly string[]> {
  const { rows } = await client.query<{ name: string; missing: string[] | null }>(checkSql);
  const names = rows.map(({ name }) => name);
  const missing = rows.flatMap((row) => row.missing ?? []);
  if (missing.length > 0)
    await client.query(`alter publication ${publicationName} add table ${missing.join(', ')}`);
  if (names.length === 0) return names;
  await client.query(
    `update pgquorum.collection c set published = array(select t.member from (${publishedTablesSql('c')}) t)
      where c.name = any($1)`,
    [names],
  );
  if (emitsEvent)
    await client.query(
      `insert into pgquorum.gap (collection, reason)
        select n, 'its table was not in the publication ${publicationName} for a while' from unnest($1::text[]) n
       on conflict (collection) do update set reason = excluded.reason, at = excluded.at`,
      [names],
    );
  return names;
}
