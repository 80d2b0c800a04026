/**
 * Runs the bank of schema.ts on a cluster: writers on some nodes, and on every node a reader that checks one snapshot
 * after the other, and a user who locks rows of other nodes. The first fault ends the run.
 */
import { setTimeout as sleep } from 'node:timers/promises';
import { expect } from '@jest/globals';
import { isUnreachable } from '#core/postgres/classify.ts';
import type { TestCluster } from '#testing/cluster.pg.ts';
import { eventually } from '#testing/wait.ts';
import { attach } from '../../attach/attaching.ts';
import { withClient } from '../convergence/states.ts';
import * as schema from './schema.ts';

const writersPerNode = 2;
/** A writer waits while a node lacks this many of its transfers. So a slow machine has no more work than a fast one. */
const aheadMax = 60;

export async function createBank(cluster: TestCluster, { hnsw }: { readonly hnsw: boolean }): Promise<void> {
  await cluster.everywhere(`${schema.createTables}; ${schema.createFunctions}`);
  if (hnsw) await cluster.everywhere(schema.createIndexes);
  for (const table of schema.tables) await attach(cluster, table, { table: `public.${table}` });
}

export const snapshotOf = async (cluster: TestCluster, place: number): Promise<schema.Snapshot> =>
  (await cluster.query<schema.Snapshot>(place, schema.readSnapshot))[0]!;

export interface BankOptions {
  /** The indexes of the nodes that are written to. */
  readonly homes: readonly number[];
  /** If set, servers may be down, so a lost connection is no fault. */
  readonly crashes?: boolean;
}

const below = (count: number): number => Math.floor(Math.random() * count);

export class Bank implements AsyncDisposable {
  readonly #cluster: TestCluster;
  readonly #options: BankOptions;
  /** The acknowledged transfers of each writer. */
  readonly #acknowledged = new Map<number, number>();
  /** The last snapshot of each node. */
  readonly #seen: schema.Snapshot[];
  readonly #users: Promise<void>[] = [];
  readonly #readers: Promise<void>[] = [];
  readonly #stopUsers = new AbortController();
  readonly #stopReaders = new AbortController();
  readonly #failures: unknown[] = [];
  readonly counts = { snapshots: 0, snapshotsWithParked: 0, locks: 0 };

  private constructor(cluster: TestCluster, options: BankOptions) {
    this.#cluster = cluster;
    this.#options = options;
    this.#seen = cluster.servers.map(() => ({ faults: [], transfers: {}, parked: 0 }));
  }

  static async open(cluster: TestCluster, options: BankOptions): Promise<Bank> {
    for (const home of options.homes) await cluster.query(home, 'select open_accounts($1)', [home]);
    const bank = new Bank(cluster, options);
    bank.#start();
    return bank;
  }

  #start(): void {
    const users = this.#stopUsers.signal;
    for (const home of this.#options.homes)
      for (let writer = home * writersPerNode; writer < (home + 1) * writersPerNode; writer++) {
        this.#acknowledged.set(writer, 0);
        this.#users.push(this.#repeat(users, () => this.#write(home, writer)));
      }
    for (const place of this.#cluster.servers.keys()) {
      this.#readers.push(this.#repeat(this.#stopReaders.signal, () => this.#read(place)));
      if (this.#options.homes.some((home) => home !== place))
        this.#users.push(this.#repeat(users, () => this.#lock(place)));
    }
  }

  async #repeat(signal: AbortSignal, step: () => Promise<void>): Promise<void> {
    while (!signal.aborted && this.#failures.length === 0) {
      try {
        await step();
        await sleep(below(10));
      } catch (cause) {
        if (this.#options.crashes === true && isUnreachable(cause)) await sleep(100);
        else this.#failures.push(cause);
      }
    }
  }

  async #write(home: number, writer: number): Promise<void> {
    const done = this.#acknowledged.get(writer)!;
    if (done - this.#everywhere(writer) >= aheadMax) return;
    const run = (call: string): Promise<unknown> => this.#cluster.query(home, `select ${call}`);
    const { accountsPerNode: count } = schema;
    const payer = below(count);
    const accounts = [payer, (payer + 1 + below(count - 1)) % count].map((at) => home * count + at);
    await run(`transfer(${writer}, ${accounts.join()}, ${1 + below(99)}, ${below(8) === 0})`);
    this.#acknowledged.set(writer, done + 1);
    const calls = [
      `place_order(${writer}, ${below(4)})`,
      `add_line(${writer}, ${below(2) * 7})`,
      `delete_oldest_order(${writer})`,
    ];
    await run(calls[below(calls.length)]!);
  }

  async #read(place: number): Promise<void> {
    const snapshot = await snapshotOf(this.#cluster, place);
    if (snapshot.faults.length > 0)
      throw new Error(`a snapshot of node ${place + 1}:\n${snapshot.faults.slice(0, 10).join('\n')}`);
    this.#seen[place] = snapshot;
    this.counts.snapshots += 1;
    if (snapshot.parked > 0) this.counts.snapshotsWithParked += 1;
  }

  /** Locks a row of another node for a moment, or an account until a transaction is parked. */
  async #lock(place: number): Promise<void> {
    const homes = this.#options.homes.filter((home) => home !== place);
    const home = homes[below(homes.length)]!;
    const mode = ['share', 'update', 'no key update'][below(3)]!;
    const isLong = below(2) === 0;
    const rows =
      isLong || below(2) === 0
        ? `accounts where id = ${home * schema.accountsPerNode + below(schema.accountsPerNode)}`
        : `orders where writer = ${home * writersPerNode} order by turn ${below(2) === 0 ? 'asc' : 'desc'} limit 1`;
    await withClient(this.#cluster.servers[place]!, async (client) => {
      await client.query('begin');
      if ((await client.query(`select from ${rows} for ${mode}`)).rowCount === 0) return;
      this.counts.locks += 1;
      // The statement fails if a crash has ended the lock.
      if (isLong)
        await this.#while(async () => (await client.query('select from pgquorum.parked')).rowCount === 0);
      await sleep(below(200));
    });
    // The node must also be read while it applies changes in the usual way.
    const wanted = this.#acknowledged.get(home * writersPerNode)! + 10;
    await this.#while(() => (this.#seen[place]!.transfers[home * writersPerNode] ?? 0) < wanted);
  }

  async #while(holds: () => boolean | Promise<boolean>): Promise<void> {
    while (!this.#stopUsers.signal.aborted && this.#failures.length === 0 && (await holds())) await sleep(30);
  }

  /** How many transfers of this writer all nodes have shown. */
  #everywhere(writer: number): number {
    return Math.min(...this.#seen.map(({ transfers }) => transfers[writer] ?? 0));
  }

  /** Waits for a condition. Throws as soon as a reader or a writer has failed. */
  async until(what: string, holds: () => boolean | Promise<boolean>): Promise<void> {
    await eventually(what, () => this.#failures.length > 0 || holds());
    if (this.#failures.length > 0) throw this.#failures[0];
  }

  /** Waits until each writer has made this many further transfers, and all nodes have shown them. */
  async advance(transfers: number): Promise<void> {
    const wanted = [...this.#acknowledged].map(([writer, done]) => [writer, done + transfers] as const);
    await this.until(`all nodes show ${transfers} more transfers of each writer`, () =>
      wanted.every(([writer, count]) => this.#everywhere(writer) >= count),
    );
  }

  /** Stops the writers. The readers go on until all nodes are equal and have every acknowledged transfer. */
  async close(): Promise<void> {
    await this.until(
      'a reader has run beside a parked transaction',
      () => this.counts.snapshotsWithParked > 0,
    );
    this.#stopUsers.abort();
    await Promise.all(this.#users);
    await this.advance(0);
    const cluster = this.#cluster;
    const places = [...cluster.servers.keys()];
    await this.until('all nodes have the same rows, and nothing is parked', async () => {
      const digests = await Promise.all(places.map((place) => cluster.query(place, schema.readDigest)));
      const isEqual = new Set(digests.map((digest) => JSON.stringify(digest))).size === 1;
      return isEqual && this.#seen.every(({ parked }) => parked === 0);
    });
    await this[Symbol.asyncDispose]();
    expect(this.#failures).toEqual([]);
    for (const place of places) {
      expect(await cluster.query(place, 'select * from pgquorum.dead_letter')).toEqual([]);
      expect(await cluster.query(place, 'select collection, key from pgquorum.conflict')).toEqual([]);
    }
  }

  async [Symbol.asyncDispose](): Promise<void> {
    this.#stopUsers.abort();
    this.#stopReaders.abort();
    await Promise.all([...this.#users, ...this.#readers]);
  }
}
