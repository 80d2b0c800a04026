/** Drops the slots on a node that no edge will read again. They would keep WAL for ever. */
import type { Querying } from '../../postgres/driver/statements.pg.ts';
import { hasCondition } from '../../postgres/sqlstate.ts';
import { decidedEdgeSql } from '../apply/reached.ts';

/** Drops the slots of edges that nobody reads. `condition` is SQL about `m`, the reader's row in pgquorum.member. */
async function dropSlots(client: Querying, condition: string, values: unknown[] = []): Promise<void> {
  const sql = `select pg_drop_replication_slot(c.slot_name) from (
    select r.slot_name from pg_replication_slots r, pgquorum.node n, pgquorum.member m
    where r.database = current_database() and not r.active and m.name <> n.name and ${condition}
      and r.slot_name ~ ('^pgquorum_' || replace(n.cluster, '-', '_') || '_[0-9]+_' || m.number || '$')) c`;
  await client.query(sql, values).catch((cause: unknown) => {
    // Another process has dropped the slot first, or its reader has come back for a moment. The next call drops the
    // remaining slots.
    if (!hasCondition(cause, 'undefined_object', 'object_in_use')) throw cause;
  });
}

export const dropClosedSlots = (client: Querying): Promise<void> =>
  dropSlots(client, `${decidedEdgeSql('m.name')} is null and n.edges_index >= 0`);

/** Call this before a reader gets a new slot. A restored reader may have left a slot under an earlier number. */
export const dropSlotsOf = (client: Querying, reader: string): Promise<void> =>
  dropSlots(client, 'm.name = $1', [reader]);
