/** Finds the cluster that a command works on. */
import { PostgresLeaseNetwork, processHolder } from '#core/leases/index.pg.ts';
import { LeaseStore } from '#core/leases/index.ts';
import type { NodeAddress, Settings } from '#core/platform/config/settings.ts';
import { listedNodes, namesNodes } from '#core/membership/discovery/discover.pg.ts';
import { dataFolderPaths } from '#local-cluster/data-folder.ts';
import { PgquorumError } from '#core/platform/errors/error.ts';
import { readSettings } from '../../../apps/cli/src/settings.ts';
import { readClusterFile } from './cluster-file.ts';
import { requireVersionOn } from '#core/nodes/index.pg.ts';

/** Returns the nodes from the settings. If there are none, returns those of the embedded cluster that is running. */
export async function nodesOf(settings: Settings): Promise<readonly NodeAddress[]> {
  if (namesNodes(settings)) return listedNodes(settings, (line) => process.stderr.write(`${line}\n`));
  const running = readClusterFile(dataFolderPaths(settings.dataDir).clusterFile);
  if (running === undefined)
    throw new PgquorumError(
      'settings_invalid',
      'PGQUORUM_NODES is not set, and no embedded cluster is running: set PGQUORUM_NODES, or run pgquorum up first',
    );
  return running.nodes.map((node) => ({ ...node, weight: 1 }));
}

/** Adds the broker of the embedded cluster that is running, if it has one. */
export function withEmbeddedBroker(settings: Settings): Settings {
  if (namesNodes(settings) || settings.kafkaBrokers !== undefined) return settings;
  const kafka = readClusterFile(dataFolderPaths(settings.dataDir).clusterFile)?.kafka;
  return kafka === undefined ? settings : { ...settings, kafkaBrokers: [...kafka] };
}

/** Like `nodesOf`, for commands that write. Throws if this program does not know the version of the cluster. */
export async function writableNodesOf(settings: Settings): Promise<readonly NodeAddress[]> {
  const nodes = await nodesOf(settings);
  await requireVersionOn(nodes);
  return nodes;
}

/**
 * Opens a lease store that connects to the databases directly, without a gateway. It needs no API key, and its leases
 * end when this process ends.
 */
export async function openLeaseStore(ttlMs?: number): Promise<LeaseStore> {
  const settings = readSettings();
  const network = new PostgresLeaseNetwork(settings.cluster, await writableNodesOf(settings));
  return new LeaseStore(network, { holder: processHolder(), ttlMs });
}
