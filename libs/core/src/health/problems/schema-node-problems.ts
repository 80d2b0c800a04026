/** The problems of the node that takes schema changes, and of nodes that a migration has closed to writes. Pure. */
import { presentNodes } from '../../cluster/topology/index.ts';
import { actions, advise } from '../../platform/errors/actions.ts';
import { reportedTopology } from '../status/status.ts';
import { otherwise } from './causes.ts';
import type { Evidence, ExaminedNode } from './evidence.ts';
import type { Finding } from './problem.ts';

export const schemaNodeFindings = ({ nodes }: Evidence): Finding[] => [
  ...noSchemaNode(nodes),
  ...nodes.flatMap((node) => closed(node, nodes)),
];

function noSchemaNode(nodes: readonly ExaminedNode[]): Finding[] {
  const topology = reportedTopology(nodes);
  const informed = nodes.filter(({ facts }) => facts?.topology?.index === topology.index);
  const setting = informed.find(({ details }) => details !== undefined)?.details?.schemas?.setting;
  const present = presentNodes(topology).map(({ name }) => name);
  if (setting == null || (setting.node !== null && present.includes(setting.node))) return [];
  const candidates = nodes.filter(({ name, details }) => present.includes(name) && details !== undefined);
  const [furthest] = candidates.toSorted(
    (a, b) => (b.details!.schemas?.number ?? 0) - (a.details!.schemas?.number ?? 0),
  );
  if (furthest === undefined) return [];
  return [
    {
      code: 'no_schema_node',
      what: `no node accepts changes of the schema ${setting.schemas.join(', ')}`,
      ...otherwise(
        setting.node === null
          ? 'the role of the schema node is being moved, or its move was interrupted'
          : `the schema node ${setting.node} was removed`,
        advise`give the role to a node, for example with ${actions.moveSchemaNode(furthest.name)}`,
      ),
    },
  ];
}

function closed({ name, details }: ExaminedNode, all: readonly ExaminedNode[]): Finding[] {
  const { closedSinceMs: sinceMs, setting } = details?.schemas ?? {};
  if (sinceMs == null) return [];
  const isRunning = all.some((node) => node.details?.schemas?.hasPermit === true);
  return [
    {
      code: 'node_closed',
      node: name,
      sinceMs,
      what: `on node ${name}, writers of the replicated schemas wait for a migration`,
      ...(isRunning
        ? otherwise(
            `pgquorum migrate is running, and only node ${setting?.node ?? 'none'} takes these writes meanwhile`,
            'wait until the command has ended, or end it',
          )
        : otherwise(
            `a migration has ended, and node ${name} does not have all writes of the schema node yet`,
            advise`solve the other problems, and it opens; ${actions.schemaChanges()} shows how far it is`,
          )),
    },
  ];
}
