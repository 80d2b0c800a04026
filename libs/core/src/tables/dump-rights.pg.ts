/**
 * Keeps the owner of the database able to dump the schema pgquorum (pgquorum.reconcile_dump_rights). A transaction that
 * changes collections updates the privileges itself. This file reacts to what users change: grants, policies and the
 * owner.
 */
import type pg from 'pg';
import { locks } from '../postgres/locks.ts';

/** Does nothing while the collections are being changed, or if pgquorum's role owns the database. */
export async function reconcileDumpRights(client: pg.Client): Promise<void> {
  await client.query(
    `select pgquorum.reconcile_dump_rights() from pg_database d where case
      when d.datname = current_database() and pg_get_userbyid(d.datdba) <> current_user
      then pg_try_advisory_xact_lock(${locks.collections}) end`,
  );
}
