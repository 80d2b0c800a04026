/** Checks whether a server can be a node, before anything else is created on it. Installs pgvector if it is missing. */
import type pg from 'pg';
import { PgquorumError } from '../../platform/errors/error.ts';
import type { NodeAddress } from '../../platform/config/settings.ts';
import { tryReplication } from '../../postgres/rights.pg.ts';
import { vectorShelter } from '../../ddl/changes/script.ts';
import type { ManagerId, ProviderId } from './facts.ts';
import { managers, managerSql } from './managers.ts';
import { isPgvectorTooOld, vectorIntoPublic } from './preflight.ts';
import { howToReplicate, howToSet, providerSql } from './providers.ts';

export const vectorSchemaSql = `(select n.nspname from pg_extension e join pg_namespace n on n.oid = e.extnamespace
  where e.extname = 'vector')`;

const connection = { application: 'pgquorum preflight', answerWithinMs: 10_000 };

/** Throws `preflight_failed` with instructions how to fix the problem. */
export async function checkServer(client: pg.Client, node: NodeAddress): Promise<void> {
  // Try a replication connection, but fail only if the role lacks the right. Other failures may be temporary, and the
  // health report shows them for each edge.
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
    schema: string | null;
    provider: ProviderId | null;
    manager: ManagerId | null;
  }>(
    `select current_setting('wal_level') as wal_level,
      (select extversion from pg_extension where extname = 'vector') as extension,
       (select default_version from pg_available_extensions where name = 'vector') as available,
       current_setting('server_version_num')::int as version,
       ${vectorSchemaSql} as schema, ${providerSql} as provider, ${managerSql} as manager`,
  );
  const server = rows.rows[0]!;
  const found = (problem: string | null) => ({ problem, hasExtension: server.extension !== null });
  if (server.version < 160000)
    return found(`Postgres 16 or newer is needed, but this server has ${server.version}`);
  const { provider, manager, schema } = server;
  if (server.wal_level !== 'logical') {
    const how =
      provider !== null
        ? howToSet(provider, 'wal_level', 'logical')
        : manager !== null
          ? `give ${managers[manager].name} the configuration that pgquorum doctor prints`
          : `alter system set wal_level = 'logical'`;
    return found(`wal_level is ${server.wal_level}: ${how}, then restart the server`);
  }
  if (!mayReplicate) {
    const way = howToReplicate(provider, '<role>');
    return found(`the role lacks REPLICATION: ${'advice' in way ? way.advice : way.statement}`);
  }
  if (schema !== null && schema !== 'public' && schema !== vectorShelter)
    return found(`pgvector is in schema ${schema}, and must be in public: ${vectorIntoPublic}`);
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
