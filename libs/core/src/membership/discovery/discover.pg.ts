/**
 * Finds the nodes with which a process begins: those of PGQUORUM_NODES, or those that DNS names. Discovery runs once,
 * when the process starts, and changes no database. The topology has the addresses of all other nodes
 * (startup/survey.pg.ts).
 */
import type pg from 'pg';
import type { NodeAddress, Settings } from '../../platform/config/settings.ts';
import { PgquorumError } from '../../platform/errors/error.ts';
import { connectionProblem, withConnection } from '../../postgres/connect.pg.ts';
import { readTopology } from '../../topology/index.pg.ts';
import { noTopology } from '../../topology/index.ts';
import { readIdentity } from '../startup/survey.pg.ts';
import { type Database, type DnsRecord, namedNodes, placeOf, type Unusable } from './named-nodes.ts';
import { findRecords } from './records.ts';

const connection = { application: 'pgquorum discovery', answerWithinMs: 10_000 };

/**
 * SQL: `key` identifies the server. That also identifies the database, because all DNS records use one database name.
 */
const serverSql = `select pg_is_in_recovery() as "isStandby",
  concat_ws(' ', pg_postmaster_start_time(), (select system_identifier from pg_control_system())) as key`;

export const namesNodes = ({ nodes, discovery }: Settings): boolean => (nodes ?? discovery) !== undefined;

/** Returns the nodes of PGQUORUM_NODES, or else those in DNS. Calls `say` for each DNS record that is left out. */
export async function listedNodes(
  settings: Settings,
  say: (line: string) => void,
): Promise<readonly NodeAddress[]> {
  const { nodes, discovery, cluster, discoveryInitialNodes: initialNodes } = settings;
  if (nodes !== undefined) return nodes;
  if (discovery === undefined)
    throw new PgquorumError('settings_invalid', 'PGQUORUM_NODES or PGQUORUM_DISCOVERY: one is required');
  const records = await findRecords(discovery);
  const found = namedNodes(await Promise.all(records.map(identify)), { cluster, initialNodes });
  for (const database of found.ignored)
    say(`DNS names ${placeOf(database)}, which is left out: ${database.problem}`);
  return found.nodes;
}

const identify = (record: DnsRecord): Promise<Database | Unusable> =>
  withConnection({ url: record.url }, connection, (client) => read(client, record)).catch((cause: Error) => ({
    ...record,
    problem: connectionProblem(cause.cause ?? cause),
  }));

async function read(client: pg.Client, record: DnsRecord): Promise<Database | Unusable> {
  const { isStandby, key } = (await client.query<{ isStandby: boolean; key: string }>(serverSql)).rows[0]!;
  if (isStandby) return { ...record, problem: 'it is a standby' };
  const identity = await readIdentity(client);
  return { ...record, key, identity, topology: identity === null ? noTopology : await readTopology(client) };
}
