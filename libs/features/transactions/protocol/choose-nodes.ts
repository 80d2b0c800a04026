/**
 * Chooses the node on which a transaction uses a shard: the writer of a leased shard, and otherwise the oldest replica
 * that the Raft leader counts as up. Transactions that need a transaction lease use the lease's holder instead
 * (lease-holders.ts). The holder is usually the same node, so both kinds of transactions see each other's locks, but
 * this is not guaranteed.
 *
 * Transactions on collections that every node holds run on one node: the writer, if the cluster has one. A gateway does
 * not skip a node that it cannot use for a moment, because other gateways may still be using that node.
 */
import { monotonicMs } from '#core/platform/runtime.ts';
import type { RoutedNode } from '#core/nodes/index.ts';
import { livenessNamed, nodeNamed } from '#core/topology/index.ts';
import type { CollectionRow } from '#core/tables/catalog.pg.ts';
import type { ShardNumber } from '#core/model/versioning/version.ts';
import type { Router } from '#core/quorum/index.ts';
import { aborted } from './errors.ts';

export interface ShardOf {
  readonly collection: CollectionRow;
  readonly shard: ShardNumber;
}

/**
 * A gateway gives up on an unusable node after this many failure timeouts, even if the leader has not marked the node
 * as down. Without a majority there is no leader to do so.
 */
const lostTimes = 3;

export class NodeChooser {
  readonly #router: Router;
  readonly #lostMs: number;
  /** By node and collection: when transactions first and last found that they cannot use the node. */
  readonly #unusable = new Map<string, { readonly sinceMs: number; readonly lastMs: number }>();

  constructor(router: Router, failureTimeoutMs: number) {
    this.#router = router;
    this.#lostMs = lostTimes * failureTimeoutMs;
  }

  /** Transactions that visit nodes in this order do not deadlock between nodes. */
  inOrder(nodes: Iterable<RoutedNode>): RoutedNode[] {
    const { topology } = this.#router.nodes;
    const place = (node: RoutedNode): number => nodeNamed(topology, node.name)?.member ?? node.number;
    return [...nodes].toSorted((a, b) => place(a) - place(b));
  }

  /** Returns the node for a shard. Throws `transaction_aborted` if that node cannot be used now. */
  nodeOf(of: ShardOf): RoutedNode {
    const replicas = this.#replicasOf(of);
    const node =
      replicas.find((replica) => this.#countsAsUp(replica, of)) ??
      replicas.find((replica) => this.#isUsable(replica, of));
    if (node !== undefined && this.#isUsable(node, of)) return node;
    const what = `shard ${of.shard} of ${of.collection.name}`;
    throw aborted(
      'node',
      node === undefined
        ? `no node that writes ${what} is available`
        : `node ${node.name} runs the transactions on ${what}, but is not available`,
    );
  }

  /** For transactions that take no locks to read: a node that can write all of these shards, if there is one. */
  holdingAll(all: readonly ShardOf[]): RoutedNode | undefined {
    let common: RoutedNode[] | undefined;
    for (const of of all) {
      const replicas = this.#replicasOf(of);
      common = (common ?? replicas).filter((node) => this.#isUsable(node, of) && replicas.includes(node));
    }
    return common?.find((node) => this.#isUpForLeader(node)) ?? common?.[0];
  }

  #replicasOf({ collection, shard }: ShardOf): RoutedNode[] {
    const { nodes, placement } = this.#router;
    const { writers } = collection;
    const names =
      writers === undefined ? placement.replicasOf(collection, shard) : [writers.byShard[shard]?.node ?? ''];
    const first = collection.definition.replicationFactor === undefined ? nodes.writerName : undefined;
    return this.inOrder(nodes.inOrder(names)).toSorted(
      (a, b) => Number(b.name === first) - Number(a.name === first),
    );
  }

  #isUsable(node: RoutedNode, { collection }: ShardOf): boolean {
    return node.takesWrites && !this.#router.nodes.lacks(node, collection.name);
  }

  #isUpForLeader({ name }: RoutedNode): boolean {
    return (livenessNamed(this.#router.nodes.topology, name)?.state ?? 'up') === 'up';
  }

  #countsAsUp(node: RoutedNode, of: ShardOf): boolean {
    const key = `${node.name} ${of.collection.name}`;
    if (this.#isUsable(node, of)) {
      this.#unusable.delete(key);
      return this.#isUpForLeader(node);
    }
    const lastMs = monotonicMs();
    const known = this.#unusable.get(key);
    // Start counting again if the last check was long ago: the node may have been usable in between.
    const sinceMs = known !== undefined && lastMs - known.lastMs < this.#lostMs ? known.sinceMs : lastMs;
    this.#unusable.set(key, { sinceMs, lastMs });
    return this.#isUpForLeader(node) && lastMs - sinceMs < this.#lostMs;
  }
}
