/** Reads the health from the databases, as a gateway does. So it needs no gateway and no key, and changes nothing. */
import { newestTopology } from '#core/cluster/control/store.pg.ts';
import { memberRows } from '#core/cluster/topology/topology.ts';
import type { Health } from '#core/health/problems/problem.ts';
import { numberOf, resolveNodes } from '#core/cluster/topology/members.ts';
import { Nodes } from '#core/cluster/nodes/nodes.pg.ts';
import { StatusBoard } from '#core/health/status.pg.ts';
import type { RunCommand } from '../command.ts';
import { nodesOf } from '../node-list.ts';
import { readSettings } from '../settings.ts';

export const status: RunCommand = async (args) => {
  const foreign = args.filter((arg) => arg !== '--json');
  if (foreign.length > 0) {
    process.stderr.write(`pgquorum status takes only --json, but got ${foreign.join(' ')}\n`);
    return 2;
  }
  const settings = readSettings();
  const listed = await nodesOf(settings);
  const members = memberRows(await newestTopology(listed));
  const known = resolveNodes(listed, members).nodes.flatMap((address) => {
    const numbers = numberOf(address.name, members);
    return numbers === null ? [] : { name: address.name, address, ...numbers };
  });
  const nodes = new Nodes(known, { poolMax: 1, application: 'pgquorum cli' });
  try {
    const health = await new StatusBoard(nodes, settings).health();
    process.stdout.write(args.includes('--json') ? `${JSON.stringify(health)}\n` : asText(health));
    return health.status === 'healthy' ? 0 : 1;
  } finally {
    await nodes.close();
  }
};

function asText({ status, healthyNodes, totalNodes, problems }: Health): string {
  const lines = problems.map(
    ({ code, what, since, why, next }) =>
      `\n${what}\n  code:  ${code}\n  since: ${since}\n  why:   ${why}\n  next:  ${next}\n`,
  );
  return `${status}: ${healthyNodes} of ${totalNodes} nodes are alive\n${lines.join('')}`;
}
