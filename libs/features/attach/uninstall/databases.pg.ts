/** Finds the databases of a cluster for an uninstall, and how far an earlier uninstall has come. Changes nothing. */
import type pg from 'pg';
import type { NodeAddress } from '#core/platform/config/settings.ts';
import { hasCode, PgquorumError } from '#core/platform/errors/error.ts';
import { describeOther, withConnection } from '#core/postgres/connect.pg.ts';
import { awaitAll } from '#core/postgres/await-all.ts';
import { hasUninstallFlag } from '#core/postgres/uninstalled.pg.ts';
import { hasTopologyTables, readMemberStatus, readTopology } from '#core/topology/index.pg.ts';
import {
  newestOf,
  noTopology,
  openAddress,
  presentNodes,
  requireUsable,
  type Topology,
} from '#core/topology/index.ts';
import { refusing, type DrainReason, type Refusal } from '../table/drain.pg.ts';
import { readIdentity } from '#core/membership/index.pg.ts';

type Reason =
  DrainReason | 'unreachable' | 'busy' | 'partial' | 'dependents' | 'table_changed' | 'interrupted';

export const uninstallRefused = (reason: Reason, detail: string): PgquorumError =>
  new PgquorumError('uninstall_refused', detail, { extra: { reason } });

export const ofUninstall: Refusal = { code: 'uninstall_refused', force: 'use --force' };
export const refusedUnlessForced = refusing<Reason>(ofUninstall);

export interface Database {
  readonly name: string;
  readonly address: NodeAddress;
  /** `voter`: the database has the schema pgquorum but is not a node, like a witness. `plain`: it lacks the schema. */
  readonly kind: 'node' | 'voter' | 'plain';
  readonly isFlagged: boolean;
  readonly topology: Topology;
}

export interface Databases {
  readonly topology: Topology;
  /**
   * The databases, in the order in which they are uninstalled. The databases in the settings come last, because a
   * repeated uninstall reads the addresses of the others from their schema.
   */
  readonly all: readonly Database[];
  /** Databases that stay as they are, each with the reason. */
  readonly skipped: readonly { readonly name: string; readonly why: string }[];
}

export interface FindOptions {
  readonly nodes: readonly NodeAddress[];
  readonly cluster: string;
  /**
   * Uninstalls only the databases in `nodes` that answer, and ignores the addresses in their topology. A listed
   * database may be a restored copy of a node, whose topology has the addresses of the real nodes.
   */
  readonly force?: boolean;
  /** Skips the members that do not answer. */
  readonly withoutDown?: boolean;
}

const connection = { application: 'pgquorum uninstall', answerWithinMs: 30_000 };

export async function findDatabases(options: FindOptions): Promise<Databases> {
  const { nodes, force = false } = options;
  const skipped: { name: string; why: string }[] = [];
  const readAll = async (addresses: readonly NodeAddress[]): Promise<Database[]> =>
    (await awaitAll(addresses.map((address) => readIfUp(address, options)))).flatMap((found, at) => {
      if (typeof found !== 'string') return [found];
      skipped.push({ name: addresses[at]!.name, why: found });
      return [];
    });
  const listed = await readAll(nodes);
  const topology = newestOf([noTopology, ...listed.map((database) => database.topology)]);
  requireUsable(topology);
  const members = presentNodes(topology);
  const isMember = ({ name }: { readonly name: string }): boolean =>
    topology.index === 0 || members.some((member) => member.name === name);
  const further = members.filter(({ name }) => !nodes.some((node) => node.name === name));
  if (force && listed.length > 0) {
    skipped.push(...further.map(({ name }) => ({ name, why: 'it is not in PGQUORUM_NODES' })));
    return { topology, all: listed, skipped };
  }
  const added = await readAll(
    further.map(({ name, zone, weight, url }) => ({ name, zone, weight, url: openAddress(url!, nodes) })),
  );
  const down = skipped.find(isMember);
  if (down !== undefined && (options.withoutDown !== true || listed.length === 0))
    throw refusedUnlessForced(
      'unreachable',
      `${down.why}; it may have rows that the other nodes lack: start it, or remove it from the cluster`,
    );
  // Leave removed nodes alone. Such a node may have come back with writes that no other node has.
  const isForeign = (database: Database): boolean => !isMember(database) && database.kind !== 'plain';
  skipped.push(...listed.filter(isForeign).map(({ name }) => ({ name, why: 'it is not a member' })));
  return { topology, all: [...added, ...listed.filter(isMember)], skipped };
}

/** Returns the reason if the database cannot be reached. */
async function readIfUp(address: NodeAddress, { cluster }: FindOptions): Promise<Database | string> {
  try {
    return await withConnection(address, connection, (client) => read(client, address, cluster));
  } catch (cause) {
    if (hasCode(cause, 'node_unreachable')) return cause.detail;
    throw cause;
  }
}

async function read(client: pg.Client, address: NodeAddress, cluster: string): Promise<Database> {
  const { name } = address;
  const found = { name, address, isFlagged: await hasUninstallFlag(client) };
  if (!(await hasTopologyTables(client))) return { ...found, kind: 'plain', topology: noTopology };
  const identity = await readIdentity(client);
  const owner = identity ?? (await readMemberStatus(client));
  if (owner !== null && (owner.cluster !== cluster || owner.name !== name))
    throw new PgquorumError('node_misfit', `node ${name}: ${describeOther(owner, { cluster, name })}`);
  return { ...found, kind: identity === null ? 'voter' : 'node', topology: await readTopology(client) };
}
