/**
 * Gives the unconfirmed operations on CRDT fields dots of the node's new number (model/crdt/renumber.ts). An operation
 * does not change the dot of its row's version, so pgquorum.unconfirmed_field lists the keys. Each key leaves that list
 * in the transaction that changes it, so the work may be repeated.
 */
import type pg from 'pg';
import type { CollectionTable } from '../../tables/definition.ts';
import { inVersions } from '../../tables/key-sql.ts';
import { hasIdSql } from '../../tables/row-address.ts';
import { versionTable } from '../../tables/trigger.ts';
import type { Clock } from '../../model/clocks/clock.ts';
import type { Dot } from '../../model/clocks/dot.ts';
import { renumberDots, renumberFields } from '../../model/crdt/renumber.ts';
import { uncovered, type CrdtState } from '../../model/crdt/state.ts';
import { transaction } from '../../postgres/transaction.pg.ts';

interface ListedKey {
  readonly key: string;
  readonly oldNumber: number;
  readonly lastConfirmed: number;
  readonly lastSeen: number;
  readonly before: CrdtState;
  /** False if the operations were confirmed, or have the new number already. */
  readonly mustMove: boolean;
}

const takeSql = `delete from pgquorum.unconfirmed_field f using pgquorum.node n
  where f.ctid = (select l.ctid from pgquorum.unconfirmed_field l where l.collection = $1 limit 1)
  returning f.key, f.origin as "oldNumber", f.last_confirmed::float8 as "lastConfirmed",
    f.last_seen::float8 as "lastSeen", f.crdt as before,
    f.last_confirmed = (select d.last_value from pgquorum.unconfirmed_dot d) and f.origin <> n.number as "mustMove"`;

export async function renumberOperations(client: pg.Client, table: CollectionTable): Promise<void> {
  let hasMore = true;
  while (hasMore)
    hasMore = await transaction(client, async () => {
      const [listed] = (await client.query<ListedKey>(takeSql, [table.collection])).rows;
      if (listed?.mustMove === true) await renumberKey(client, table, listed);
      return listed !== undefined;
    });
}

async function renumberKey(client: pg.Client, table: CollectionTable, listed: ListedKey): Promise<void> {
  const { key, oldNumber, lastConfirmed, lastSeen, before } = listed;
  const hasKey = hasIdSql(inVersions(table), 'v', '$1::text');
  const { rows } = await client.query<Dot & { crdt: CrdtState; seen: Clock }>(
    `with locked as materialized (
       select v.crdt, coalesce(v.seen, v.clock) as seen from ${versionTable(table)} v where ${hasKey} for update
     ) select l.*, n.number as origin, nextval('pgquorum.dot')::float8 as counter from locked l, pgquorum.node n`,
    [key],
  );
  if (rows[0] === undefined) return;
  const { crdt, seen, ...dot } = rows[0];
  const renumbering = { oldNumber, lastConfirmed, dot };
  // If an unconfirmed write of the row came first, only the earlier operations show what the key had seen.
  const lastOperation = uncovered(before, {}).find(({ origin }) => (origin as number) === oldNumber);
  const kept = lastSeen > 0 && lastSeen <= lastConfirmed ? lastSeen : lastOperation?.counter;
  await client.query(
    `update ${versionTable(table)} v set crdt = $2, seen = $3, unopposed = null, applied = false,
       clock = case when (v.clock ->> $4::text)::bigint > $5 then v.clock - $4::text else v.clock end
     where ${hasKey}`,
    [
      key,
      renumberFields(crdt, before, renumbering),
      renumberDots(seen, renumbering, kept),
      oldNumber,
      lastConfirmed,
    ],
  );
  // A retry waits until the replicas have the dot that is stored with its request.
  await client.query(
    `update pgquorum.request r set origin = $5, counter = $6
     where r.collection = $1 and r.key = $2 and r.hlc = 0 and r.origin = $3 and r.counter > $4`,
    [table.collection, key, oldNumber, lastConfirmed, dot.origin, dot.counter],
  );
}
