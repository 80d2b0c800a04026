/** What cluster/nodes/ offers to the other rooms and to the applications. These parts talk to servers. */
export { watchClocks } from './clock-drift.pg.ts';
export { askEach, onFirst, type Node } from './node.pg.ts';
export { Nodes } from './nodes.pg.ts';
export { nodeStateSql, type NodeState } from './probe.pg.ts';
export { isKnownSql, questionSql, RepeatedQuestion } from './repeated-question.pg.ts';
