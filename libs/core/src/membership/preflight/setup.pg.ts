/** What `pgquorum init` does on a server besides preflight. */
import type pg from 'pg';
import { editNodeUrl } from '../../platform/config/node-url.ts';
import type { NodeAddress } from '../../platform/config/settings.ts';
import { withConnection } from '../../postgres/connect.pg.ts';
import { hasScriptSql } from '../../ddl/changes/script.ts';
import type { Part } from './setup-script.ts';

const application = 'pgquorum init';

/** Whether a setup script has already prepared the database for the application's `role`. */
export const servesApplication = (node: NodeAddress, role: string): Promise<boolean> =>
  withConnection(node, { application }, async (client) => {
    const sql = `select where pgquorum_ddl.role_of('as_migration_role') = $1
      and pgquorum_ddl.role_of('as_pgquorum') = session_user`;
    return (
      (await client.query(hasScriptSql)).rowCount === 1 && (await client.query(sql, [role])).rowCount === 1
    );
  });

export interface Administrator {
  readonly url: string;
  readonly signal: AbortSignal;
  /** Gets the warnings of the server, and what the script has to say. */
  readonly onMessage: (message: string) => void;
}

/** Runs a setup script as psql would, and stops at the first error. */
export async function runSetup(
  script: readonly Part[],
  { url, signal, onMessage }: Administrator,
): Promise<void> {
  for (const { database, steps } of script) {
    const server = {
      url:
        database === null
          ? url
          : editNodeUrl(url, (edited) => (edited.pathname = `/${encodeURIComponent(database)}`)),
    };
    await withConnection(server, { application, signal }, async (client: pg.Client) => {
      await client.query('set client_min_messages = warning');
      client.on('notice', ({ message = '' }) => onMessage(message));
      for (const { sql, generates } of steps) {
        const result = await client.query<[string]>({ text: sql, rowMode: 'array' });
        if (generates) for (const [statement] of result.rows) await client.query(statement);
      }
    });
  }
}
