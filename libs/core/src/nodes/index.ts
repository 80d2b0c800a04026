/** Other folders import nodes/ through this file. None of these parts talks to a server. */
export { breakerStates, type BreakerState } from './breaker.ts';
export { firstAnswer, type Attempt, type OnSecondRead, type SecondRead } from './first-answer.ts';
export { staleField } from './freshness.ts';
export { Hedging } from './hedging.ts';
export type { Committed } from './revisions.ts';
export {
  answersOf,
  pauseForLock,
  roundTripTo,
  withFirst,
  zonesIn,
  type RoutedNode,
  type RoutedNodes,
  type TableUse,
} from './routed-node.ts';

export { cutover, lastingFence } from './edges/cutover.ts';
export { closeEdges, edgesFor, openEdges } from './edges/edges.ts';
export type { ClusterPort, EdgeReplica } from './edges/port.ts';
