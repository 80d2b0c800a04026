/** The router over Postgres nodes. Its callers may also send their own SQL to the nodes that it chooses. */
import type { Node, Nodes } from '../../nodes/index.pg.ts';
import type { ShardPlacement } from '../../topology/index.ts';
import type { ReplicaStates } from '../replica/postgres/replica-states.pg.ts';
import { PostgresReplicas } from '../replica/postgres/replica.pg.ts';
import type { CollectionDirectory } from '../../ddl/index.pg.ts';
import { Router } from './router.ts';

export class ReplicaRouter extends Router<Node> {
  declare readonly nodes: Nodes;
  declare readonly directory: CollectionDirectory;

  constructor(parts: {
    readonly nodes: Nodes;
    readonly states: ReplicaStates;
    readonly placement: ShardPlacement;
    readonly directory: CollectionDirectory;
  }) {
    super({ ...parts, replicas: new PostgresReplicas(parts.nodes, parts.states) });
  }
}
