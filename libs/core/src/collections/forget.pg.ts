/** Removes what pgquorum keeps about a collection outside the collection's own tables. */
import type pg from 'pg';
import { supersedeOpenSql } from '../model/changes/conflict-record.ts';

/** Deletes everything that is kept about the collection outside its own tables. */
export async function forgetCollection(client: pg.Client, name: string): Promise<void> {
  await client.query('delete from pgquorum.conflict where collection = $1', [name]);
  await forgetProgress(client, name);
}

/**
 * Does the same for a collection whose versions start over. Conflict records stay, because losing rows are stored
 * nowhere else. But no conflict stays open: an open loser belongs to the state of its key, and could win against the
 * new row.
 */
export async function resetCollection(client: pg.Client, name: string): Promise<void> {
  await forgetProgress(client, name);
  await client.query(supersedeOpenSql('true'), [name]);
}

async function forgetProgress(client: pg.Client, name: string): Promise<void> {
  for (const table of [
    'request',
    'lost_write',
    'unfolded',
    'parked',
    'pause',
    'dead_letter',
    'horizon',
    'gap',
  ])
    await client.query(`delete from pgquorum.${table} where collection = $1`, [name]);
}
