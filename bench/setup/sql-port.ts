/** A cluster with the SQL port, and the tables of a small bank. */
import { withClient } from '#local-cluster/database.pg.ts';
import { freePorts } from '#local-cluster/ports.ts';
import type { Regions } from '#local-cluster/regions.ts';
import type { Servers, TestServer } from '#testing/servers.pg.ts';
import { portRole } from '#testing/template.pg.ts';
import { eventually } from '#testing/wait.ts';
import { PgquorumClient } from '../../libs/client/index.ts';
import { GatewayProcess } from './gateway.ts';
import { ReplicatorProcess } from './replicator.ts';

const password = 'bench';
const tablesSql = `
  create table account (id int primary key, balance int not null default 0, filler char(84) default '');
  create table history (id uuid primary key default gen_random_uuid(), account int, delta int)`;
export const fillSql = 'insert into account select generate_series(1, 10000)';
export const catchUpSql = `call pgquorum.await_replicas('all', 120000)`;

export const query = async (url: string, text: string): Promise<Record<string, unknown>[]> =>
  (await withClient(url, (client) => client.query<Record<string, unknown>>(text))).rows;

export const applicationUrl = (server: TestServer, port = server.port): string =>
  `postgres://${portRole}:${password}@127.0.0.1:${port}${new URL(server.url).pathname}`;

export async function createTables({ url, superUrl }: TestServer): Promise<void> {
  await query(url, tablesSql);
  await query(
    superUrl,
    `create role ${portRole} login password '${password}' in role pg_read_all_data, pg_write_all_data`,
  );
}

export const settingsIn = (region: string, regions?: Regions): Record<string, string> =>
  regions === undefined ? {} : { PGQUORUM_NODES: JSON.stringify(regions.seenFrom(region)) };

export async function startReplicators(
  stack: AsyncDisposableStack,
  servers: Servers,
  regions?: Regions,
): Promise<void> {
  for (const { name } of servers.nodes)
    stack.use(
      await ReplicatorProcess.start({
        pair: { servers },
        serves: [name],
        settings: settingsIn(name, regions),
      }),
    );
}

export async function startPort(
  stack: AsyncDisposableStack,
  servers: Servers,
  settings: Record<string, string> = {},
) {
  const [port] = await freePorts(1);
  const portSettings = { PGQUORUM_SQL_ROLES: portRole, PGQUORUM_SQL_PORT: String(port) };
  const gateway = stack.use(await GatewayProcess.start(servers, { ...settings, ...portSettings }));
  const url = applicationUrl(servers.nodes[0]!, port);
  const [found] = await eventually('the port has a writer', () =>
    query(url, 'select name from pgquorum.node'),
  );
  return { gateway, url, writer: servers.nodes.find(({ name }) => name === found!['name'])! };
}
export type Port = Awaited<ReturnType<typeof startPort>>;

export async function attachTables({ gateway, writer }: Port): Promise<void> {
  const client = new PgquorumClient({ url: `http://127.0.0.1:${gateway.port}` });
  for (const table of ['account', 'history'])
    await client.jobs.wait(await client.collections.attach(table, { table: `public.${table}` }));
  await query(writer.url, fillSql);
  await query(writer.url, catchUpSql);
}
