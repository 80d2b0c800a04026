/** Raises the cluster version, and checks it for commands that use the databases directly. */
import type { NodeAddress } from '../../platform/config/settings.ts';
import { programVersions, requireKnownVersion } from '../../platform/config/versions.ts';
import { isUnreachable } from '../../postgres/classify.ts';
import { withConnection } from '../../postgres/connect.pg.ts';
import { awaitAll } from '../../postgres/await-all.ts';
import { hasTopologyTables, TopologyStore } from '../../topology/index.pg.ts';
import { clusterVersion, clusterVersionSql, versionSetting } from '../../topology/index.ts';

/**
 * Raises the cluster version to the newest that this program knows. The caller must ensure that no older process runs.
 */
export async function adoptOwnVersion(
  nodes: ConstructorParameters<typeof TopologyStore>[0],
  by: string,
): Promise<number> {
  await using store = new TopologyStore(nodes);
  const { newest } = programVersions;
  // The store refuses a cluster with a higher version, so this never lowers it.
  if (clusterVersion(await store.read()) < newest) await store.set(versionSetting, () => newest, by);
  return newest;
}

const connection = { application: 'pgquorum cli', patience: 'brief', answerWithinMs: 5000 } as const;

/**
 * For commands that write to databases without opening the cluster. Throws if this program does not support the cluster
 * version. Skips nodes that are down.
 */
export async function requireVersionOn(nodes: readonly NodeAddress[]): Promise<void> {
  const versions = await awaitAll(
    nodes.map((node) =>
      withConnection(node, connection, async (client) => {
        if (!(await hasTopologyTables(client))) return [];
        const text = `select ${clusterVersionSql} as version from pgquorum.topology t where t.index > 0`;
        return (await client.query<{ version: number }>(text)).rows.map(({ version }) => version);
      }).catch((cause: unknown) => {
        if (!isUnreachable(cause)) throw cause;
        return [];
      }),
    ),
  );
  if (versions.flat().length > 0) requireKnownVersion(Math.max(...versions.flat()));
}
