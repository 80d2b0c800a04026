/** How this process sees the cluster: which nodes are up, and the status of all nodes. All loops share it. */
import { Nodes } from '#core/cluster/nodes/nodes.pg.ts';
import { StatusBoard } from '#core/health/status.pg.ts';
import type { Replication } from './tokens.ts';

export class ClusterView {
  readonly nodes: Nodes;
  readonly board: StatusBoard;

  constructor({
    nodes,
    witnesses,
    settings,
    moved,
  }: Pick<Replication, 'nodes' | 'witnesses' | 'settings' | 'moved'>) {
    this.nodes = new Nodes(nodes, { poolMax: 1, application: 'pgquorum watch', witnesses });
    this.nodes.onChange(moved);
    // Reading the status of all nodes is the most expensive query. Several loops need it, but one result per two
    // heartbeats is enough for them.
    this.board = new StatusBoard(this.nodes, settings, 1.8 * settings.heartbeatIntervalMs);
  }

  close(): Promise<void> {
    return this.nodes.close();
  }
}
