/** What cluster/edges/ offers to the other modules and to the applications. Nothing here talks to a server. */
export { cutover, lastingFence } from './cutover.ts';
export { closeEdges, edgesFor, openEdges } from './edges.ts';
export type { ClusterPort, EdgeReplica } from './port.ts';
