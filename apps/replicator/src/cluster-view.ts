/** How this process sees the cluster: which nodes are up, and the status of all nodes. All loops share it. */
import { Nodes } from '#core/cluster/topology/nodes.pg.ts';
import { StatusBoard } from '#core/cluster/topology/status.pg.ts';
import { stuckEdges } from '#core/cluster/topology/status.ts';
import type { Replication } from './tokens.ts';

export class ClusterView {
  readonly nodes: Nodes;
  readonly board: StatusBoard;
  readonly #served: ReadonlySet<string>;

  constructor({
    nodes,
    served,
    witnesses,
    settings,
    moved,
  }: Pick<Replication, 'nodes' | 'served' | 'witnesses' | 'settings' | 'moved'>) {
    this.nodes = new Nodes(nodes, { poolMax: 1, application: 'pgquorum watch', witnesses });
    this.nodes.onChange(moved);
    // Reading the status of all nodes is the most expensive query. Several loops need it, but one result per two
    // heartbeats is enough for them.
    this.board = new StatusBoard(this.nodes, settings, 1.8 * settings.heartbeatIntervalMs);
    this.#served = new Set(served.map(({ name }) => name));
  }

  /** Edges into served nodes that make no progress although both nodes are up. */
  async stuck(): Promise<string[]> {
    const { reports, edges } = await this.board.readiness();
    return stuckEdges(
      reports,
      edges.filter((edge) => this.#served.has(edge.to)),
    );
  }

  close(): Promise<void> {
    return this.nodes.close();
  }
}
