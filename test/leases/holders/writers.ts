/** What an operator does with the writers of a leased collection. */
import { expect } from '@jest/globals';
import { PostgresLeaseNetwork } from '#core/leases/network.pg.ts';
import { RenewedLeases } from '#core/leases/renewals.ts';
import {
  moveWriter,
  readWriters,
  transferWriter,
  type WriterRequest,
} from '#core/writer/lease/requests.pg.ts';
import { eventually, longWait } from '#testing/wait.ts';
import type { Cluster } from '../../harness/cluster.ts';

export class Writers implements AsyncDisposable {
  readonly #cluster: Cluster;
  readonly #leases: RenewedLeases;

  constructor(cluster: Cluster) {
    this.#cluster = cluster;
    this.#leases = new RenewedLeases(new PostgresLeaseNetwork(cluster.name, cluster.addresses()));
  }

  /** Hands over all shards that the node holds. Without a replication factor, this moves the writer. */
  async handTo(collection: string, to: string): Promise<void> {
    if ((await this.#cluster.map(collection)).length === 0) {
      await moveWriter({ ...this.#about(collection), to, by: 'a test' });
      return this.areOn(collection, to);
    }
    const outcome = await transferWriter({ ...this.#about(collection), to, by: 'a test' });
    expect(outcome).toMatchObject({ isReached: true });
  }

  /** Waits until every shard is open, and returns its writer. */
  async of(collection: string): Promise<string[]> {
    const outcome = await readWriters(this.#about(collection));
    expect(outcome).toMatchObject({ isReached: true });
    return outcome.writers.map(({ writer }) => writer!);
  }

  async areOn(collection: string, node: string): Promise<void> {
    await eventually(
      `${node} writes all shards`,
      async () => (await this.of(collection)).every((writer) => writer === node),
      { ...longWait, everyMs: 200 },
    );
  }

  [Symbol.asyncDispose](): Promise<void> {
    return this.#leases.close();
  }

  #about(collection: string): WriterRequest {
    const nodes = this.#cluster.addresses().map((address) => ({ name: address.name, address }));
    return { nodes, reader: this.#leases.reader, collection, waitMs: 120_000 };
  }
}
