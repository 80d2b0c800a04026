/** Gateways and replicators as processes, each of this release or of the next one. */
import { projectRoot } from '#core/platform/config/project-root.ts';
import { eventually } from '#testing/wait.ts';
import { PgquorumClient } from '../../libs/client/index.ts';
import { startCluster, type Cluster, type ClusterOptions } from '../harness/cluster.ts';
import type { Program } from '../harness/program.ts';
import { buildNextRelease } from './next-release.ts';

/** Returns a cluster without programs, and the folders of both builds. */
export async function startReleases(options: ClusterOptions) {
  const cluster = await startCluster({ replicators: 'none', gateways: 0, children: 'all', ...options });
  return Object.assign(cluster, { roots: { this: projectRoot, next: buildNextRelease(cluster.folder) } });
}

/**
 * Starts a replicator, and stops `old` while the new one stands by. Resolves when the new one runs the Raft member of
 * the node.
 */
export async function startMember(
  cluster: Cluster,
  root: string,
  beside: number,
  old?: Program,
): Promise<Program> {
  const sql = 'select coalesce(max(epoch), 0)::int as epoch from pgquorum.raft';
  const epoch = async () => (await cluster.query<{ epoch: number }>(beside, sql))[0]!.epoch;
  const before = await epoch();
  const replicator = cluster.program('replicator', { root, beside });
  await replicator.start();
  await old?.stop();
  await eventually(`${replicator.name} runs the member`, async () => (await epoch()) > before);
  return replicator;
}

/** A gateway with a client that never retries, so every failure shows. */
export type ReadyGateway = Program & { readonly client: PgquorumClient };

export async function readyGateway(cluster: Cluster, root: string): Promise<ReadyGateway> {
  const gateway = cluster.program('gateway', { root });
  await gateway.start();
  const { url } = gateway;
  await eventually('the gateway is ready', async () => (await fetch(`${url}/readyz`)).ok);
  return Object.assign(gateway, { client: new PgquorumClient({ url, retries: 0, deadlineMs: 120_000 }) });
}
