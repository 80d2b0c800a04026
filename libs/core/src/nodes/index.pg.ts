/** Other folders import nodes/ through this file. These parts talk to servers. */
export { catchUp } from './catch-up.pg.ts';
export { watchClocks } from './clock-drift.pg.ts';
export { endOversleptSessions, resetFutureTimes } from './future-times.pg.ts';
export { askEach, Node, onFirst } from './node.pg.ts';
export { Nodes } from './nodes.pg.ts';
export { nodeStateSql, type NodeState } from './probe.pg.ts';
export { isKnownSql, RepeatedQuery, repeatedQuerySql } from './repeated-query.pg.ts';

export { edgesOn, PostgresCluster, PostgresEdges } from './edges/cluster.pg.ts';

export { goneAfterS, ProcessReporter, readReportsSql, versionsSql } from './versions/processes.pg.ts';
export { adoptOwnVersion, requireVersionOn } from './versions/raise.pg.ts';
