/**
 * Clients that write one leased collection, through the gateway and by SQL. Each key has one client, and each write has
 * a higher count than the one before it. So the test knows which counts a row may have.
 */
import { setTimeout as sleep } from 'node:timers/promises';
import { expect } from '@jest/globals';
import { isConnectionError } from '#core/postgres/classify.ts';
import { sqlStateOf } from '#core/postgres/sqlstate.ts';
import { query } from '#testing/query.pg.ts';
import type { TestNode } from '#testing/servers.pg.ts';
import { isLong } from '#testing/variables.ts';
import { eventually } from '#testing/wait.ts';
import type { Cluster } from '../../harness/cluster.ts';
import type { Answer } from '../../support/gateway-fixture.ts';
import { nowMs } from './times.ts';

interface Write {
  readonly count: number;
  readonly kind: 'upsert' | 'patch' | 'delete';
  /** Infinity if the write was not acknowledged. */
  acknowledgedAtMs: number;
}

const gatewayClients = 3;
const keysPerClient = isLong ? 16 : 4;
const pauseMs = isLong ? 20 : 100;
const isAcknowledged = ({ acknowledgedAtMs }: Write): boolean => acknowledgedAtMs < Infinity;
/** The count that a write leaves in its row, or null for no row. */
const resultOf = ({ kind, count }: Write): number | null => (kind === 'delete' ? null : count);

export class Load implements AsyncDisposable {
  /** The answers of the gateway that were not successful. */
  readonly failures: Pick<Answer, 'status' | 'body'>[] = [];
  readonly #cluster: Cluster;
  readonly #collection: string;
  readonly #atQuorum = new Map<string, Write[]>();
  readonly #bySql = new Map<string, Write[]>();
  readonly #clients: Promise<unknown>;
  #longestMs = 0;
  #count = 0;
  #isOver = false;

  constructor(cluster: Cluster, collection: string) {
    this.#cluster = cluster;
    this.#collection = collection;
    const clients = Array.from({ length: gatewayClients }, (_, at) =>
      this.#client(`g${at}`, this.#atQuorum, (id, writes) => this.#throughGateway(id, writes)),
    );
    this.#clients = Promise.all([
      ...clients,
      this.#client('s', this.#bySql, (id, all) => this.#sql(id, all)),
    ]);
    this.#clients.catch(() => undefined); // `goesOn` and `stop` throw the error
  }

  /** Waits for new writes of each client. Returns the longest time that a request has taken since the last call. */
  async goesOn(): Promise<number> {
    const since = this.#count;
    const writing = eventually('all clients write', () => {
      const written = [...this.#atQuorum, ...this.#bySql].filter(([, writes]) =>
        writes.some((write) => write.count > since && isAcknowledged(write)),
      );
      return this.#isOver || new Set(written.map(([id]) => id.split('-')[0])).size > gatewayClients;
    });
    await Promise.race([writing, this.#clients]);
    const longestMs = this.#longestMs;
    this.#longestMs = 0;
    return longestMs;
  }

  /** Checks that the shards that this node may write have all writes acknowledged at QUORUM. Returns these shards. */
  async checkOpen(node: TestNode): Promise<number[]> {
    const atMs = nowMs();
    const rows = await query<{ shard: number; counts: Record<string, number | null> | null }>(
      node,
      `select o.shard, (select json_object_agg(k.id, t.metadata -> 'count') from unnest($2::text[]) k(id)
          left join ${this.#collection} t on t.id = k.id
          where pgquorum.shard_of(k.id, (c.definition ->> 'shards')::int, c.definition) = o.shard) as counts
       from pgquorum.shard_writer o join pgquorum.lease l using (resource, epoch), pgquorum.collection c
       where o.collection = $1 and c.name = $1 and o.started = pg_postmaster_start_time()`,
      [this.#collection, [...this.#atQuorum.keys()]],
    );
    for (const [id, count] of rows.flatMap(({ counts }) => Object.entries(counts ?? {})))
      this.#expectSince(atMs, { node: node.name, id, count });
    return rows.map(({ shard }) => shard);
  }

  /** Checks the final rows of a node. The clients must have stopped, and all changes must have been replicated. */
  async checkFinal(node: TestNode, isHeld: (id: string) => boolean = () => true): Promise<void> {
    const rows = await query<{ id: string; count: number }>(
      node,
      `select id, metadata -> 'count' as count from ${this.#collection}`,
    );
    const counts = new Map(rows.map(({ id, count }) => [id, count]));
    for (const id of [...this.#atQuorum.keys()].filter(isHeld))
      this.#expectSince(nowMs(), { node: node.name, id, count: counts.get(id) ?? null });
    // A write by SQL commits on one node only. If that node was no longer the writer, the write may lose a conflict.
    const losers = await losersOn(node, this.#collection);
    for (const [id, writes] of [...this.#bySql].filter(([key]) => isHeld(key))) {
      const kept = [counts.get(id) ?? 0, ...losers.flatMap(({ key, count }) => (key === id ? count : []))];
      const last = writes.findLast(isAcknowledged)?.count ?? 0;
      expect({ id, last, kept, isKept: Math.max(...kept) >= last }).toMatchObject({ id, isKept: true });
    }
  }

  async stop(): Promise<void> {
    this.#isOver = true;
    await this.#clients;
  }

  [Symbol.asyncDispose](): Promise<void> {
    return this.stop();
  }

  /** The row must show the last write that was acknowledged before `atMs`, or a later write. */
  #expectSince(atMs: number, row: { node: string; id: string; count: number | null }): void {
    const writes = this.#atQuorum.get(row.id)!;
    const last = writes.findLastIndex(({ acknowledgedAtMs }) => acknowledgedAtMs < atMs);
    const allowed = last < 0 ? [null, ...writes.map(resultOf)] : writes.slice(last).map(resultOf);
    if (!allowed.includes(row.count))
      throw new Error(`${row.id} on ${row.node} has ${row.count}, and not one of ${JSON.stringify(allowed)}`);
  }

  async #client(
    name: string,
    keys: Map<string, Write[]>,
    write: (id: string, writes: Write[]) => Promise<void>,
  ): Promise<void> {
    for (let at = 0; !this.#isOver; at += 1) {
      const id = `${name}-${at % keysPerClient}`;
      if (!keys.has(id)) keys.set(id, []);
      await write(id, keys.get(id)!);
      await sleep(pauseMs);
    }
  }

  async #throughGateway(id: string, writes: Write[]): Promise<void> {
    const last = writes.at(-1);
    const exists = last !== undefined && isAcknowledged(last) && last.kind !== 'delete';
    const count = (this.#count += 1);
    const kind = exists ? (['upsert', 'patch', 'patch', 'delete'] as const)[count % 4]! : 'upsert';
    const write: Write = { count, kind, acknowledgedAtMs: Infinity };
    writes.push(write);
    const metadata = { count };
    const [method, key, body] = {
      upsert: ['POST', '', { vectors: [{ id, embedding: [1, 2], metadata }] }] as const,
      patch: ['PATCH', `/${id}`, { metadata }] as const,
      delete: ['DELETE', `/${id}`, undefined] as const,
    }[kind];
    const path = `/v1/collections/${this.#collection}/vectors${key}?consistency=quorum&timeoutMs=60000`;
    const beganMs = nowMs();
    const answer = await this.#cluster.gateway.send(method, path, { body });
    this.#longestMs = Math.max(this.#longestMs, nowMs() - beganMs);
    if (answer.status === 200) write.acknowledgedAtMs = nowMs();
    else this.failures.push({ status: answer.status, body: answer.body });
  }

  /** Tries the nodes in turn, until the writer of the shard takes the row. */
  async #sql(id: string, writes: Write[]): Promise<void> {
    for (const node of this.#cluster.nodes) {
      const write: Write = { count: (this.#count += 1), kind: 'upsert', acknowledgedAtMs: Infinity };
      try {
        await query(
          node,
          `insert into ${this.#collection} (id, metadata) values ($1, $2)
           on conflict (id) do update set metadata = excluded.metadata`,
          [id, { count: write.count }],
        );
        return void writes.push({ ...write, acknowledgedAtMs: nowMs() });
      } catch (cause) {
        if (!refusals.includes(sqlStateOf(cause)) && !isConnectionError(cause)) throw cause;
      }
    }
  }
}

/** SQLSTATEs of a node that is not the writer, no longer holds the shard, has just started, or is leaving. */
const refusals: readonly (string | null)[] = ['PQ022', 'PQ021', 'PQ042', 'PQ013'];

export const losersOn = (node: TestNode, collection: string) =>
  query<{ key: string; count: number }>(
    node,
    `select key, (loser_row ->> 'metadata')::jsonb -> 'count' as count from pgquorum.conflict
     where collection = $1 order by key`,
    [collection],
  );
