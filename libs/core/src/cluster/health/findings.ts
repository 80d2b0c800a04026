/** Finds all problems of the cluster, and its status. Pure. */
import { nodeStatus } from '../topology/status.ts';
import { controlFindings } from './control-problems.ts';
import { edgeFindings } from './edge-problems.ts';
import type { Evidence } from './evidence.ts';
import { dataFindings, nodeFindings } from './node-problems.ts';
import type { Finding, Health } from './problem.ts';
import { writerFindings } from './writer-problems.ts';

/** Problems that may cause others come first. */
export function findProblems(evidence: Evidence): Finding[] {
  const ofNodes = nodeFindings(evidence);
  return [
    ...ofNodes,
    ...controlFindings(evidence, ofNodes),
    ...edgeFindings(evidence),
    ...dataFindings(evidence),
    ...writerFindings(evidence),
  ];
}

export function healthOf({ nodes, limits }: Evidence, problems: Health['problems']): Health {
  const isUnavailable = problems.some(({ code }) => code === 'no_writable_node');
  return {
    status: isUnavailable ? 'unavailable' : problems.length > 0 ? 'degraded' : 'healthy',
    healthyNodes: nodes.filter((node) => nodeStatus(node, limits) === 'alive').length,
    totalNodes: nodes.length,
    problems,
  };
}
