/** Other folders import cluster/edges/ through this file. None of these parts talks to a server. */
export { cutover, lastingFence } from './cutover.ts';
export { closeEdges, edgesFor, openEdges } from './edges.ts';
export type { ClusterPort, EdgeReplica } from './port.ts';
