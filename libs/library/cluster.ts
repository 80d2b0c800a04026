/** A replicator with the operations on nodes and shards. Each calls what the route of the same purpose calls. */
import type { LeaderView, TopologyView } from '#core/health/decisions/views.ts';
import type { Measure, RebalancePlan } from '#core/shards/plan/plan.ts';
import { Rights } from '#core/platform/access/rights.ts';
import type { ClusterOperations } from '../../apps/gateway/src/operations/cluster.ts';
import type { StableView } from '../../apps/gateway/src/operations/control.ts';
import { principal, Replicator } from './replicator.ts';

export interface StableOptions {
  /** Default: 25 seconds. */
  readonly timeoutMs?: number;
  readonly signal?: AbortSignal;
}

export class Cluster extends Replicator {
  /** The nodes with data, and their state. */
  async nodes(): ReturnType<ClusterOperations['nodes']> {
    return (await this.running()).operations.cluster.nodes();
  }

  async nodeCount(): Promise<number> {
    return (await this.replicas()).length;
  }

  /**
   * Whether this process runs the member that leads the cluster. A leader that is cut off learns of its successor a
   * moment late, so do not use this as a lock.
   */
  isLeader(): boolean {
    return this.started?.loops.isLeader() ?? false;
  }

  async leader(): Promise<LeaderView> {
    return (await this.running()).operations.control.leader();
  }

  async topology(): Promise<TopologyView> {
    return (await this.running()).operations.control.topology({}, { principal }, Rights.all);
  }

  /** Resolves when there is a leader and no change is under way. Throws `timeout` with the reasons. */
  async waitForStable({ signal, ...query }: StableOptions = {}): Promise<StableView> {
    const { operations } = await this.running();
    try {
      return await operations.control.stable(query, signal ? { principal, signal } : { principal });
    } catch (cause) {
      signal?.throwIfAborted();
      throw cause;
    }
  }

  async getShardForKey(collection: string, key: string): Promise<number> {
    return (await (await this.running()).operations.shards.of(collection, key)).shard;
  }

  /** The names of the nodes that hold the shard, the preferred one first. */
  async getShardNodes(collection: string, shard: number): Promise<readonly string[]> {
    return (await this.running()).operations.shards.replicasOf(collection, shard);
  }

  /** Moves a replica of a shard while it is read and written. Resolves when the new replica has taken over. */
  async migrateShard(
    collection: string,
    shard: number,
    move: { readonly from: string; readonly to: string },
  ): Promise<void> {
    await this.finished(
      (await this.running()).operations.shards.move(collection, String(shard), move, principal),
    );
  }

  /** Spreads the shards evenly, and resolves when all have moved. A dry run returns the plan instead. */
  rebalance(request: { readonly by?: Measure; readonly dryRun: true }): Promise<RebalancePlan>;
  rebalance(request?: { readonly by?: Measure; readonly dryRun?: false }): Promise<void>;
  async rebalance(request: object = {}): Promise<RebalancePlan | void> {
    const answer = await (await this.running()).operations.rebalance.rebalance(request);
    return 'id' in answer ? this.finished(Promise.resolve(answer)) : answer;
  }

  async health(): ReturnType<ClusterOperations['health']> {
    return (await this.running()).operations.cluster.health();
  }
}
