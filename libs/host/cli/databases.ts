/** Finds the cluster that a command works on. */
import type { NodeAddress, Settings } from '#core/platform/config/settings.ts';
import { listedNodes, namesNodes } from '#core/membership/discovery/discover.pg.ts';
import { dataFolderPaths } from '#local-cluster/data-folder.ts';
import { PgquorumError } from '#core/platform/errors/error.ts';
import { readClusterFile } from './cluster-file.ts';
import { requireVersionOn } from '#core/nodes/index.pg.ts';

/** Returns the nodes from the settings. If there are none, returns those of the embedded cluster that is running. */
export async function nodesOf(settings: Settings): Promise<readonly NodeAddress[]> {
  if (namesNodes(settings)) return listedNodes(settings, (line) => process.stderr.write(`${line}\n`));
  const running = readClusterFile(dataFolderPaths(settings.dataDir).clusterFile);
  if (running === undefined)
    throw new PgquorumError(
      'settings_invalid',
      'this command connects to the databases, not to a gateway, and so needs their URLs: set PGQUORUM_NODES, or run ' +
        'it in the folder in which pgquorum up runs',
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
