/** Checks whether a server can be a node, before anything else is created on it. Installs pgvector if it is missing. */
import type pg from 'pg';
import { PgquorumError } from '../../platform/errors/error.ts';
import type { NodeAddress } from '../../platform/config/settings.ts';
import { tryReplication } from '../../postgres/rights.pg.ts';
import { isPgvectorTooOld } from './preflight.ts';

const connection = { application: 'pgquorum preflight', answerWithinMs: 10_000 };

/** Throws `preflight_failed` with instructions how to fix the problem. */
export async function checkServer(client: pg.Client, node: NodeAddress): Promise<void> {
  // Other failures may pass, and health reports them for the edges.
  const mayReplicate = (await tryReplication(node, connection))?.lacksRight !== true;
  const { problem, hasExtension } = await readServer(client, { mayReplicate });
  if (problem !== null) throw new PgquorumError('preflight_failed', `node ${node.name}: ${problem}`);
  if (!hasExtension) await createExtension(client);
}

/** Changes nothing. `problem` says why the server cannot be a node. */
export async function readServer(
  client: Pick<pg.Pool, 'query'>,
  { mayReplicate }: { readonly mayReplicate: boolean },
): Promise<{ readonly problem: string | null; readonly hasExtension: boolean }> {
  const rows = await client.query<{
    wal_level: string;
    extension: string | null;
    available: string | null;
    version: number;
  }>(
    `select current_setting('wal_level') as wal_level,
      (select extversion from pg_extension where extname = 'vector') as extension,
       (select default_version from pg_available_extensions where name = 'vector') as available,
       current_setting('server_version_num')::int as version`,
  );
  const server = rows.rows[0]!;
  const found = (problem: string | null) => ({ problem, hasExtension: server.extension !== null });
  if (server.version < 150000)
    return found(`Postgres 15 or newer is needed, but this server has ${server.version}`);
  if (server.wal_level !== 'logical')
    return found(
      `wal_level is ${server.wal_level}: alter system set wal_level = 'logical', then restart the server`,
    );
  if (!mayReplicate)
    return found(
      'the role lacks REPLICATION: alter role <role> replication, or on ' +
        'RDS and Aurora grant rds_replication to <role>',
    );
  const extension = server.extension ?? server.available;
  if (extension !== null && isPgvectorTooOld(extension, server.available))
    return found(`pgvector 0.8.0 or newer is needed, but this database has ${extension}`);
  return found(null);
}

async function createExtension(client: pg.Client): Promise<void> {
  try {
    await client.query('create extension if not exists vector schema public');
  } catch (cause) {
    throw new PgquorumError(
      'preflight_failed',
      'pgvector is not installed in the database, and the role may not install it ' +
        `(${(cause as Error).message}): as a superuser, run create extension vector schema public`,
      { cause },
    );
  }
}
