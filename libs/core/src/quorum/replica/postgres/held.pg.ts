/**
 * Checks that a node held some shards while it was read. The check runs after the read. A node deletes the data of a
 * shard only after it has stopped being a replica. So if it is still a replica now, it had all data of the shard during
 * the read. Writers check before they write (pgquorum.check_shards), and hold a lock that keeps the node's role from
 * changing.
 */
import { PgquorumError } from '../../../platform/errors/error.ts';
import { runPrepared, type Querying } from '../../../postgres/driver/statements.pg.ts';
import { statement } from '../../../tables/write-statements.ts';

const heldStatement = statement(
  `select count(*)::int as held from pgquorum.shard_role r where r.collection = $1 and r.shard = any($2::int[])
    and r.role = 'replica'`,
);

/**
 * Throws `stale_shard_map` if the node no longer holds all of the shards. Does nothing for a collection without a shard
 * map.
 */
export async function checkStillHeld(
  client: Querying,
  collection: { readonly name: string; readonly map?: unknown },
  shards: readonly number[],
): Promise<void> {
  if (collection.map === undefined) return;
  const wanted = [...new Set(shards)];
  const { rows } = await runPrepared<{ held: number }>(client, {
    ...heldStatement,
    values: [collection.name, wanted],
  });
  if (rows[0]!.held !== wanted.length)
    throw new PgquorumError('stale_shard_map', 'the node no longer holds all of the shards');
}
