/** Other folders import cluster/nodes/ through this file. These parts talk to servers. */
export { watchClocks } from './clock-drift.pg.ts';
export { askEach, onFirst, type Node } from './node.pg.ts';
export { Nodes } from './nodes.pg.ts';
export { nodeStateSql, type NodeState } from './probe.pg.ts';
export { isKnownSql, repeatedQuerySql, RepeatedQuery } from './repeated-query.pg.ts';
export { endOversleptSessions, resetFutureTimes } from './future-times.pg.ts';
