/**
 * Finds the nodes that hold transaction leases (tables/writers.ts). If no transaction has needed these leases
 * before, this code asks the cluster to grant them.
 *
 * Invariant: a holder is returned only after its node has opened the shard for transactions. A majority knew the lease
 * by then, so no earlier holder gets a commit acknowledged that a later read of a majority would miss.
 *
 * A holder may be out of date. Then its node refuses the transaction, or the commit fails, and `doubt` is called.
 */
import { answersOf, type RoutedNode, type RoutedNodes } from '#core/nodes/index.ts';
import type { WriterGeneration } from '#core/topology/index.ts';
import type { CollectionRow } from '#core/tables/catalog.pg.ts';
import { transactionGroup, transactionLease } from '#core/tables/writers.ts';
import { hasRetryCode } from '#core/platform/errors/error.ts';
import { until } from '#core/platform/loops.ts';
import { monotonicMs } from '#core/platform/runtime.ts';
import { remainingMs, within, type Deadline } from '#core/postgres/deadline.ts';
import type { ShardOf } from './choose-nodes.ts';
import { aborted } from './errors.ts';
import type { TransactionReplicas } from './port.ts';

export interface Holder {
  readonly node: RoutedNode;
  readonly resource: string;
  readonly generation: WriterGeneration;
}

interface Known {
  /** By the resource name of the lease. A holder is listed only when it is ready for transactions. */
  readonly holders: ReadonlyMap<string, Holder>;
  isInDoubt: boolean;
  usedAtMs: number;
}

const askMs = 1000;
const pollMs = 50;
/**
 * How long to wait for a holder: `max` is longer than a takeover. The wait ends before the deadline of the request, so
 * that the error can name the cause.
 */
const waitMs = { max: 10_000, beforeDeadline: 200 };
const recentMs = 5000;

export class LeaseHolders {
  readonly #nodes: RoutedNodes;
  readonly #replicas: TransactionReplicas;
  /** Both maps are keyed by the name of the collection's `transactionGroup`. */
  readonly #known = new Map<string, Known>();
  readonly #reading = new Map<string, Promise<void>>();

  constructor(nodes: RoutedNodes, replicas: TransactionReplicas) {
    this.#replicas = replicas;
    this.#nodes = nodes;
  }

  /**
   * Returns the holder for a shard. Waits while the holder changes, and throws `transaction_aborted` if that takes too
   * long.
   */
  async of({ collection, shard }: ShardOf, deadline: Deadline): Promise<Holder> {
    const find = (): Holder | undefined => {
      const known = this.#known.get(transactionGroup(collection).name);
      const holder = known?.holders.get(transactionLease(collection, shard));
      if (holder === undefined || known!.isInDoubt || !this.#canServe(holder.node, collection)) return;
      known!.usedAtMs = monotonicMs();
      return holder;
    };
    let holder = find();
    const withinMs = Math.min(waitMs.max, remainingMs(deadline) - waitMs.beforeDeadline);
    const isFound = async (): Promise<boolean> => {
      await within(deadline, this.#read(collection));
      return (holder = find()) !== undefined;
    };
    if (
      holder !== undefined ||
      (await until(isFound, { everyMs: pollMs, withinMs, signal: deadline.signal }))
    )
      return holder!;
    throw aborted(
      'node',
      `no available node holds the transaction lease of shard ${shard} of ${collection.name}; locking reads beyond ` +
        'consistency=one need a majority of the nodes with their replicators',
    );
  }

  /**
   * The holder that transactions of this process have used a moment ago, if it can write the shard. Asks no node.
   * Returns undefined for a leased collection, whose writers the router knows already.
   */
  recent({ collection, shard }: ShardOf): RoutedNode | undefined {
    if (collection.writers !== undefined) return undefined;
    const known = this.#known.get(transactionGroup(collection).name);
    if (known === undefined || monotonicMs() > known.usedAtMs + recentMs) return undefined;
    const node = known.holders.get(transactionLease(collection, shard))?.node;
    if (node === undefined || !this.#canServe(node, collection)) return undefined;
    return (collection.map?.[shard]?.replicas.includes(node.name) ?? true) ? node : undefined;
  }

  /** Marks all cached holders as possibly outdated, so that the next transactions ask the nodes again. */
  doubt(): void {
    for (const known of this.#known.values()) known.isInDoubt = true;
  }

  async close(): Promise<void> {
    await Promise.allSettled(this.#reading.values());
  }

  #canServe(node: RoutedNode, { name }: CollectionRow): boolean {
    return this.#nodes.all.includes(node) && node.takesWrites && !this.#nodes.lacks(node, name);
  }

  /** Reads the holders from the nodes. Transactions that wait at the same time share one read. */
  #read(collection: CollectionRow): Promise<void> {
    const { name } = transactionGroup(collection);
    if (!this.#reading.has(name))
      this.#reading.set(
        name,
        this.#askNodes(collection).finally(() => this.#reading.delete(name)),
      );
    return this.#reading.get(name)!;
  }

  async #askNodes(collection: CollectionRow): Promise<void> {
    const group = transactionGroup(collection);
    const answers = await answersOf(this.#nodes.full, askMs, (node, deadline) =>
      this.#replicas.of(node).readLeases(collection, deadline),
    );
    const reports = [...answers].map(([node, report]) => ({ ...report, node }));
    // Take the epochs from the newest report. A node that is cut off, or has no replicator, still shows the leases that
    // it has lost.
    const [newest] = reports.toSorted((a, b) => b.index - a.index);
    const epochs = new Map(newest?.leases.map(({ resource, epoch }) => [resource, epoch]));
    const holders = new Map<string, Holder>();
    for (const { node, leases } of reports)
      for (const { resource, epoch, generation, isOpen } of leases)
        if (isOpen && epochs.get(resource) === epoch)
          holders.set(resource, { node, resource, generation: generation! });
    this.#known.set(group.name, { holders, isInDoubt: false, usedAtMs: -Infinity });
    if (newest === undefined || reports.some(({ isNeeded }) => isNeeded)) return;
    await this.#replicas.requestLeases(collection).catch((cause: unknown) => {
      if (!hasRetryCode(cause)) throw cause;
      throw aborted('node', `the first locking read needs a decision of the cluster: ${cause.detail}`, cause);
    });
  }
}
