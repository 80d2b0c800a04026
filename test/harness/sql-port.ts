/**
 * The SQL port of a test cluster.
 *
 *     await using cluster = await startCluster({ env: sqlPortEnv });
 *     await createPortRole(cluster);
 *     const session = await cluster.session(portUrl(cluster));
 */
import { portRole } from '#testing/template.pg.ts';
import { eventually } from '#testing/wait.ts';
import type { Cluster } from './cluster.ts';

export const sqlPortEnv = { PGQUORUM_SQL_ROLES: portRole, PGQUORUM_SQL_PORT: '0' };
/** For tests in which no node fails. A busy machine then does not move the writer. */
export const patientEnv = { ...sqlPortEnv, PGQUORUM_FAILURE_TIMEOUT_MS: '60000' };
export const portPassword = 'sesame';

/** Creates a role that may read and write all tables. On a shared server, another test may have created it. */
export async function createPortRole(cluster: Cluster): Promise<void> {
  for (const place of cluster.nodes.keys())
    await cluster.asSuper(
      place,
      `do $$ begin
         create role ${portRole} login password '${portPassword}' in role pg_read_all_data, pg_write_all_data;
       exception when duplicate_object or unique_violation then null; end $$`,
    );
}

export interface PortChoice {
  /** The index of the gateway. Default: 0. */
  readonly gateway?: number;
  readonly route?: string;
  readonly consistency?: string;
  readonly copies?: number | undefined;
  readonly zones?: number | undefined;
}

export function portUrl(cluster: Cluster, { gateway = 0, ...settings }: PortChoice = {}): string {
  const { pathname } = new URL(cluster.members[0]!.url);
  const options = Object.entries(settings).map(([name, value]) => `-c pgquorum.${name}=${value}`);
  const query = options.length === 0 ? '' : `?options=${encodeURIComponent(options.join(' '))}`;
  return `postgres://${portRole}:${portPassword}@127.0.0.1:${cluster.gateways[gateway]!.sqlPort}${pathname}${query}`;
}

/** Asks a session of the port on which node it runs. */
export async function writerPlace(cluster: Cluster, gateway = 0): Promise<number> {
  const found = await eventually('the port has a writer', async () => {
    await using session = await cluster.session(portUrl(cluster, { gateway }));
    return (await session.query<{ name: string }>('select name from pgquorum.node')).rows[0]!;
  });
  return cluster.nodes.findIndex(({ name }) => name === found.name);
}
