/** A replicator with the operations on nodes and shards. They run the same code as the HTTP routes. */
import type { Health, LeaderView, TopologyView } from '#core/health/index.ts';
import type { Measure, RebalancePlan } from '#core/rebalancing/index.ts';
import { ownCall, Replicator } from './replicator.ts';
import type { NodeView } from '#core/health/index.pg.ts';

export interface StableOptions {
  /** Default: 25 seconds. */
  readonly timeoutMs?: number;
  readonly signal?: AbortSignal;
}

export class Cluster extends Replicator {
  /** The nodes with data, and their state. */
  async nodes(): Promise<(NodeView & { primaryOf: number | null })[]> {
    return (await this.running()).operations.status.nodes();
  }

  async nodeCount(): Promise<number> {
    return (await this.replicas()).length;
  }

  /**
   * Whether this process runs the Raft leader. A leader that is cut off learns of its successor a moment late, so do
   * not use this as a lock.
   */
  isLeader(): boolean {
    return this.started?.loops.isLeader() ?? false;
  }

  async leader(): Promise<LeaderView> {
    return (await this.running()).operations.control.leader();
  }

  async topology(): Promise<TopologyView> {
    return (await this.running()).operations.control.topology({}, ownCall);
  }

  /**
   * Resolves when there is a leader and no change of the topology is under way. If the time runs out, throws `timeout`
   * with the reasons why the cluster is not stable.
   */
  async waitForStable({ signal, ...query }: StableOptions = {}): Promise<
    LeaderView & { readonly index: number }
  > {
    const { operations } = await this.running();
    try {
      return await operations.control.stable(operations.input('waitForStable', query), {
        ...ownCall,
        signal,
      });
    } catch (cause) {
      signal?.throwIfAborted();
      throw cause;
    }
  }

  async getShardForKey(collection: string, key: string): Promise<number> {
    const { shards, aliases } = (await this.running()).operations;
    return (await shards.of({ collection: aliases.resolve(collection), key })).shard;
  }

  /** The names of the nodes that hold the shard, the preferred one first. */
  async getShardNodes(collection: string, shard: number): Promise<readonly string[]> {
    const { shards, aliases } = (await this.running()).operations;
    return shards.replicasOf(aliases.resolve(collection), shard);
  }

  /** Moves a replica of a shard while it is read and written. Resolves when the new replica has taken over. */
  async migrateShard(
    collection: string,
    shard: number,
    move: { readonly from: string; readonly to: string },
  ): Promise<void> {
    const { shards, input } = (await this.running()).operations;
    await this.finished(
      shards.move(input('moveShard', { ...move, collection, shard: String(shard) }), ownCall),
    );
  }

  /** Spreads the shards evenly, and resolves when all have moved. A dry run returns the plan instead. */
  rebalance(request: { readonly by?: Measure; readonly dryRun: true }): Promise<RebalancePlan>;
  rebalance(request?: { readonly by?: Measure; readonly dryRun?: false }): Promise<void>;
  async rebalance(request: object = {}): Promise<RebalancePlan | void> {
    const { shards, input } = (await this.running()).operations;
    const answer = await shards.rebalance(input('rebalance', request));
    return 'job' in answer ? this.finished(Promise.resolve(answer)) : answer;
  }

  async health(): Promise<Health> {
    return (await this.running()).operations.status.health();
  }
}
