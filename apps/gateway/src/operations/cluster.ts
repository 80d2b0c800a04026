/** Reports the state of nodes and edges. */
import type { CollectionDirectory } from '#core/data/collections/directory.pg.ts';
import { deadlineIn } from '#core/postgres/session.pg.ts';
import { replicaStatuses, type ReplicaView } from '#core/health/status/replica-status.ts';
import type { Health } from '#core/health/problems/problem.ts';
import type { Edge } from '#core/health/status/status.ts';
import type { NodeView, StatusBoard } from '#core/health/status.pg.ts';
import type { Nodes } from '#core/cluster/nodes/nodes.pg.ts';
import type { ShardPlacement } from '#core/cluster/topology/shard-placement.ts';
import type { ShardNumber } from '#core/model/versioning/version.ts';
import { defaultTimeoutMs } from '#core/data/writes/consistency.ts';

export interface LagView {
  /** The greatest lag of all edges. Null if no edge has been measured. */
  readonly maxMs: number | null;
  readonly edges: readonly Edge[];
}

export class ClusterOperations {
  readonly #board: StatusBoard;
  readonly #nodes: Nodes;
  readonly #placement: ShardPlacement;
  readonly #directory: CollectionDirectory;

  constructor(parts: {
    board: StatusBoard;
    nodes: Nodes;
    placement: ShardPlacement;
    directory: CollectionDirectory;
  }) {
    this.#board = parts.board;
    this.#nodes = parts.nodes;
    this.#placement = parts.placement;
    this.#directory = parts.directory;
  }

  async nodes(): Promise<(NodeView & { primaryOf: number | null })[]> {
    const status = await this.#board.read();
    const primaries = await this.#countPrimaries();
    return this.#board
      .nodeViews(status)
      .map((view) => ({ ...view, primaryOf: primaries === null ? null : (primaries.get(view.id) ?? 0) }));
  }

  health(): Promise<Health> {
    return this.#board.health();
  }

  async lag(): Promise<LagView> {
    const { edges } = await this.#board.read();
    const measured = edges.flatMap((edge) => edge.ms ?? []);
    return { maxMs: measured.length === 0 ? null : Math.max(...measured), edges };
  }

  async replicas(): Promise<ReplicaView[]> {
    const { reports, edges, readAtMs } = await this.#board.read();
    return replicaStatuses(reports, edges, readAtMs);
  }

  /** Returns null if no node can be asked for the collections. */
  async #countPrimaries(): Promise<Map<string, number> | null> {
    if (this.#nodes.live.length === 0) return null;
    const counts = new Map<string, number>();
    for (const collection of await this.#directory.list(deadlineIn(defaultTimeoutMs))) {
      for (let shard = 0; shard < collection.table.shards; shard++) {
        const primary = this.#nodes.inOrder(this.#placement.replicasOf(collection, shard as ShardNumber))[0]
          ?.name;
        if (primary !== undefined) counts.set(primary, (counts.get(primary) ?? 0) + 1);
      }
    }
    return counts;
  }
}
