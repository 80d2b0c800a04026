/** The nodes from the settings. If there are none, the nodes of the embedded cluster that is running. */
import { existsSync, readFileSync } from 'node:fs';
import type { NodeAddress, Settings } from '#core/platform/config/settings.ts';
import { listedNodes, namesNodes } from '#core/membership/discovery/discover.pg.ts';
import { dataFolderPaths } from '#embedded/data-folder.ts';
import { PgquorumError } from '#core/platform/errors/error.ts';

export async function nodesOf(settings: Settings): Promise<readonly NodeAddress[]> {
  if (namesNodes(settings)) return listedNodes(settings, (line) => process.stderr.write(`${line}\n`));
  const { clusterFile } = dataFolderPaths(settings.dataDir);
  if (!existsSync(clusterFile))
    throw new PgquorumError(
      'settings_invalid',
      'PGQUORUM_NODES is not set, and no embedded cluster is running: set PGQUORUM_NODES, or run npm start first',
    );
  const { nodes } = JSON.parse(readFileSync(clusterFile, 'utf8')) as { nodes: Omit<NodeAddress, 'weight'>[] };
  return nodes.map((node) => ({ ...node, weight: 1 }));
}
