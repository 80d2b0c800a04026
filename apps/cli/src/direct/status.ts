/** Reads the health from the databases, as a gateway does. So it needs no gateway and no key, and changes nothing. */
import { newestTopology } from '#core/cluster/control/store.pg.ts';
import { nodeAddresses, nodeNamed } from '#core/cluster/topology/topology.ts';
import type { Health } from '#core/health/problems/problem.ts';
import type { FoundNode } from '#core/model/node-numbers.ts';
import { Nodes } from '#core/cluster/nodes/nodes.pg.ts';
import { StatusBoard } from '#core/health/status.pg.ts';
import type { Cli } from '../cli.ts';
import { nodesOf } from './cluster.ts';

export async function status(cli: Cli): Promise<number> {
  const { settings } = cli;
  const listed = await nodesOf(settings);
  const topology = await newestTopology(listed);
  const known = nodeAddresses(topology, listed).flatMap((address) => {
    const node = nodeNamed(topology, address.name) as FoundNode | undefined;
    return node === undefined ? [] : { name: node.name, number: node.number, spare: node.spare, address };
  });
  const nodes = new Nodes(known, { poolMax: 1, application: 'pgquorum cli', topology });
  try {
    const health = await new StatusBoard(nodes, settings).health();
    cli.print(health, asText(health).trimEnd());
    return health.status === 'healthy' ? 0 : 1;
  } finally {
    await nodes.close();
  }
}

function asText({ status, healthyNodes, totalNodes, problems, archive }: Health): string {
  const lines = problems.map(
    ({ code, what, since, why, next }) =>
      `\n${what}\n  code:  ${code}\n  since: ${since}\n  why:   ${why}\n  next:  ${next}\n`,
  );
  const archived = archive
    ? `the archive reaches to ${archive.reachedAt}, ${Math.round(archive.lagMs / 1000)} s ago\n`
    : '';
  return `${status}: ${healthyNodes} of ${totalNodes} nodes are alive\n${archived}${lines.join('')}`;
}
