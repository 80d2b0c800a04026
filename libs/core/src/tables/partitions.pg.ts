/**
 * Updates triggers and versions after somebody has added or removed partitions on one node. A replicated schema change
 * does this in its own transaction. The functions are in migrations/000004_writes.sql.
 */
import type pg from 'pg';
import { notSupported } from '../platform/requests/fields.ts';
import { transaction } from '../postgres/transaction.pg.ts';
import { lockCollections } from './catalog.pg.ts';

export async function repartitioned(client: pg.Client): Promise<string[]> {
  const { rows } = await client.query<{ name: string }>({
    name: 'repartitioned',
    text: 'select c.name from pgquorum.repartitioned() c',
  });
  return rows.map(({ name }) => name);
}

/**
 * Updates the triggers and versions of one collection. Reads all keys if a partition was removed, so this may take
 * long. Throws if the table is locked.
 */
export const followPartitions = (client: pg.Client, collection: string): Promise<void> =>
  transaction(client, async () => {
    await client.query(`set local lock_timeout = '2s'; set local statement_timeout = 0`);
    await lockCollections(client);
    await client.query(
      'select pgquorum.follow_partitions(c) from pgquorum.repartitioned() c where c.name = $1',
      [collection],
    );
  });

/** A placeholder for a partition whose oid was never seen. No table has this oid: it is Postgres's `InvalidOid`. */
const lostPartitionOid = 0;

/**
 * A partition that is attached and removed between two calls of `followPartitions` leaves only versions without rows.
 * This function records a partition with the oid `lostPartitionOid`. The next `followPartitions` finds that partition
 * missing, and turns those versions into tombstones.
 */
export async function noteLostPartition(client: pg.Client, collection: string): Promise<void> {
  await client.query(
    `update pgquorum.collection c set partitions = c.partitions || jsonb_build_object($2::text, p.partrelid || ' lost')
     from pg_partitioned_table p where c.name = $1 and p.partrelid = c.relation
     and c.partitions = pgquorum.partitions_of(p.partrelid)`,
    [collection, lostPartitionOid],
  );
}

/**
 * Throws if the collection's table is partitioned. Such a table cannot be leased: attaching or detaching a partition
 * writes all its rows on one node, whichever nodes hold the leases of their shards.
 */
export async function refuseLeasedPartitions(client: pg.Client, collection: string): Promise<void> {
  const { rows } = await client.query(
    'select from pgquorum.collection c join pg_partitioned_table p on p.partrelid = c.relation where c.name = $1',
    [collection],
  );
  if (rows.length > 0)
    throw notSupported('writes', 'a partitioned table cannot be leased: send its writes to one node instead');
}
