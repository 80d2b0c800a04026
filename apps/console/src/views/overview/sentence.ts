/** The state of the cluster in one sentence. Pure. */
import type { Health, Overview } from '#client/index.ts';
import { plural } from '../../parts/format.ts';

const names = new Intl.ListFormat('en-US');

export function sentence(
  { status, healthyNodes, totalNodes, problems, unavailable }: Health,
  nodes: Overview['nodes'],
): string {
  if (status === 'unavailable') return 'No node accepts writes.';
  if (status === 'healthy') {
    if (totalNodes === 1) return 'The only node is up and takes writes.';
    if (healthyNodes < totalNodes)
      return `${healthyNodes} of ${totalNodes} nodes serve, while the nodes change.`;
    return `${totalNodes === 2 ? 'Both' : `All ${totalNodes}`} nodes take writes, and changes reach every node.`;
  }
  const down = nodes.filter((node) => node.status === 'down').map(({ name }) => name);
  const attention = `${plural(problems.length, 'problem needs', 'problems need')} attention`;
  const gone = `${names.format(down)} ${down.length === 1 ? 'is' : 'are'} down`;
  if (unavailable?.some(({ shards }) => shards !== undefined))
    return down.length === 0 ? 'Some requests fail.' : `Some requests fail, and ${gone}.`;
  if (down.length === 0) return `${healthyNodes} of ${plural(totalNodes, 'node')} work, but ${attention}.`;
  const others =
    healthyNodes === 1 ? 'one node still takes writes' : `${healthyNodes} nodes still take writes`;
  if (healthyNodes > 0 && down.length * 2 >= totalNodes)
    return `${gone}, so writes at QUORUM can fail. Writes at ONE and by SQL go on.`;
  return `${gone}, and ${healthyNodes > 0 ? others : attention}.`;
}
