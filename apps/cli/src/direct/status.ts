/**
 * Reads the health directly from the databases, as a gateway does. Needs no gateway or API key, and changes nothing.
 */
import { newestTopology } from '#core/topology/index.pg.ts';
import { nodeAddresses, nodeNamed, witnessesOf } from '#core/topology/index.ts';
import type { FoundNode } from '#core/model/node-numbers.ts';
import { Nodes } from '#core/nodes/index.pg.ts';
import { StatusBoard } from '#core/health/index.pg.ts';
import type { Settings } from '#core/platform/config/settings.ts';
import type { Status } from '../status-text.ts';
import { nodesOf } from '#host/cli/databases.ts';
import { features } from '#features/index.ts';
import { loadChecks } from '#host/feature.ts';

export async function readStatus(settings: Settings): Promise<Status> {
  const listed = await nodesOf(settings);
  const topology = await newestTopology(listed);
  const known = nodeAddresses(topology, listed).flatMap((address) => {
    const node = nodeNamed(topology, address.name) as FoundNode | undefined;
    return node === undefined ? [] : { name: node.name, number: node.number, spare: node.spare, address };
  });
  const pools = new Nodes(known, { poolMax: 1, application: 'pgquorum cli', topology });
  try {
    const board = new StatusBoard(pools, settings, { checks: await loadChecks(features) });
    const [health, status] = await Promise.all([board.health(), board.read()]);
    const lagsMs = status.edges.flatMap(({ ms }) => ms ?? []);
    return {
      health,
      nodes: board.nodeViews(status),
      lagMs: lagsMs.length === 0 ? null : Math.max(...lagsMs),
      witnesses: health.status === 'healthy' ? witnessesOf(topology).map(({ name }) => name) : [],
    };
  } finally {
    await pools.close();
  }
}
