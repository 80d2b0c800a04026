/**
 * Removes pgquorum from a node that has left the cluster. The tables of the users stay, with their rows, as plain
 * tables. Triggers, versions, conflict records and everything else of pgquorum are dropped, so that no write there is
 * versioned or refused any more. The schema is dropped first, in one transaction, because without it no process can
 * create a slot there. Then the slots are dropped. May be repeated.
 */
import type pg from 'pg';
import { PgquorumError } from '../../platform/errors/error.ts';
import { isLockConflict } from '../../postgres/classify.ts';
import { transaction } from '../../postgres/transaction.pg.ts';
import { publicationNames, slotPrefix } from '../../model/names.ts';
import { dropSlots } from '../../topology/index.pg.ts';

const lockMs = 3000;

export async function leaveTables(client: pg.Client, cluster: string, node: string): Promise<void> {
  await dropOwnSchema(client, node);
  await dropSlots(client, `^${slotPrefix(cluster)}`);
}

/** Drops the publications and the schema pgquorum. `before` runs first, in the same transaction. */
export async function dropOwnSchema(
  client: pg.Client,
  node: string,
  before?: () => Promise<void>,
): Promise<void> {
  try {
    await transaction(client, async () => {
      await client.query(`set local lock_timeout = ${lockMs}`);
      await before?.();
      await client.query(`drop publication if exists ${publicationNames.join(', ')}`);
      // Hide the notices that name hundreds of dropped objects.
      await client.query('set local client_min_messages = warning');
      await client.query('drop schema if exists pgquorum cascade');
    });
  } catch (cause) {
    // The tables are locked by users, or by loops of processes that do not know of the removal yet.
    if (isLockConflict(cause))
      throw new PgquorumError('table_busy', `other sessions use the schema pgquorum of node ${node}`, {
        cause,
      });
    throw cause;
  }
}
