/** The problems of the node that takes schema changes, and of nodes that it has closed to writes. Pure. */
import { lastSchemaNode } from '../../topology/index.ts';
import { actions, advise } from '../../platform/errors/actions.ts';
import { otherwise } from './causes.ts';
import type { Evidence, ExaminedNode } from './evidence.ts';
import type { Finding } from './problem.ts';

export const schemaNodeFindings = ({ nodes }: Evidence): Finding[] =>
  nodes.flatMap((node) => closed(node, nodes));

/** Returns the schema node if it is down. The role cannot leave it then. */
export function downSchemaNode(nodes: readonly ExaminedNode[]): string | undefined {
  const [newest] = nodes
    .filter(({ details }) => details !== undefined)
    .toSorted((a, b) => (b.facts?.topology?.index ?? 0) - (a.facts?.topology?.index ?? 0));
  const last = lastSchemaNode(newest?.details?.schemas?.setting);
  return nodes.find(({ name, facts }) => name === last && facts === null)?.name;
}

function closed({ name, details }: ExaminedNode, all: readonly ExaminedNode[]): Finding[] {
  const sinceMs = details?.schemas?.closedSinceMs;
  if (sinceMs == null) return [];
  const what = `on node ${name}, writers of the replicated schemas wait for a schema change`;
  return [{ code: 'node_closed', node: name, sinceMs, what, ...whyClosed(name, all) }];
}

function whyClosed(name: string, all: readonly ExaminedNode[]): ReturnType<typeof otherwise> {
  const found = all.find((node) => node.details?.schemas?.hasPermit === true);
  if (found !== undefined)
    return otherwise(
      `a transaction or pgquorum migrate is changing the schema on node ${found.name}, which alone takes these writes`,
      'wait until it has ended, or end it',
    );
  const down = downSchemaNode(all);
  if (down !== undefined)
    return otherwise(
      `node ${down} went down during a schema change, and may have committed it`,
      `start node ${down}, or remove it as lost`,
    );
  return otherwise(
    `a schema change has ended, and node ${name} does not have all writes of the schema node yet`,
    advise`solve the other problems, and it opens; ${actions.schemaChanges()} shows how far it is`,
  );
}
