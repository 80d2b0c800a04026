/** The role with which a connection has logged in. `set role` does not change it. */
import type pg from 'pg';

export const sessionRole = async (client: pg.Client): Promise<string> =>
  (await client.query<{ role: string }>('select session_user::text as role')).rows[0]!.role;
