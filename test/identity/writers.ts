/** A writer on each node, for tests in which nodes lose changes or go back to an earlier state. */
import { setTimeout as sleep } from 'node:timers/promises';
import { expect } from '@jest/globals';
import pg from 'pg';
import { sqlStateOf } from '#core/postgres/sqlstate.ts';
import { query } from '#testing/query.pg.ts';
import type { TestServer } from '#testing/servers.pg.ts';
import { eventually, longWait } from '#testing/wait.ts';
import { convergedServers } from '../harness/checkers/states.ts';
import { startCluster, type Cluster, type ClusterOptions } from '../harness/cluster.ts';
import { identityOf } from './copies.ts';

/**
 * Writes to one node continuously. It writes three kinds of keys: its own keys that stay, its own keys that it deletes
 * again, and keys that the writers of all nodes write.
 */
export class Writer {
  readonly kept: string[];
  readonly deleted: string[];
  readonly #server: TestServer;
  #next: number;
  #stopped = false;
  #paused = false;
  #idle = false;
  /** How many of the next writes follow each other quickly. */
  #hurried = 0;
  readonly #done: Promise<void>;

  /** `former` is a writer that has ended. Its writes still count, and the new writer continues after its keys. */
  constructor(server: TestServer, former?: Writer) {
    this.#server = server;
    this.kept = [...(former?.kept ?? [])];
    this.deleted = [...(former?.deleted ?? [])];
    this.#next = former === undefined ? 0 : former.#next;
    this.#done = this.#run();
  }

  async #run(): Promise<void> {
    let client: pg.Client | null = null;
    for (; !this.#stopped; this.#next += 1) {
      this.#idle = this.#paused;
      if (this.#paused) {
        await sleep(20);
        continue;
      }
      try {
        client ??= await this.#connect();
        await this.#write(client, this.#next);
        await this.#rest();
      } catch (cause) {
        // The node is down or read-only. The write was not acknowledged, so the test does not expect it.
        if (sqlStateOf(cause) !== '25006') {
          await client?.end().catch(() => undefined);
          client = null;
        }
        // The first moments of a node that is back matter most.
        this.hurry(6);
        await sleep(30);
      }
    }
    await client?.end().catch(() => undefined); // the connection may already be lost
  }

  async #connect(): Promise<pg.Client> {
    const client = new pg.Client({ connectionString: this.#server.url, connectionTimeoutMillis: 2000 });
    client.on('error', () => undefined); // the failed write reports the error
    await client.connect();
    return client;
  }

  async #write(client: pg.Client, n: number): Promise<void> {
    const key = `${this.#server.name}-${n}`;
    const upsert = `insert into docs (id, embedding, metadata) values ($1, '[1,2,3]', $2)
      on conflict (id) do update set metadata = excluded.metadata`;
    await client.query(upsert, [key, { by: this.#server.name, n }]);
    if (n % 3 === 0) {
      await client.query('delete from docs where id = $1', [key]);
      this.deleted.push(key);
    } else this.kept.push(key);
    await client.query(upsert, [`hot${n % 5}`, { by: this.#server.name, n }]);
  }

  async #rest(): Promise<void> {
    for (let left = 10; left > 0; left--) {
      await sleep(50);
      if (this.#hurried > 0 || this.#paused || this.#stopped) break;
    }
    this.#hurried -= 1;
  }

  hurry(writes: number): void {
    this.#hurried = Math.max(this.#hurried, writes);
  }

  /** Resolves when no write is running. */
  async pause(): Promise<void> {
    this.#paused = true;
    await eventually('the writer pauses', () => this.#idle);
  }

  resume(): void {
    this.#paused = false;
  }

  async stop(): Promise<void> {
    this.#stopped = true;
    await this.#done;
  }
}

export interface Writing {
  /** The servers of the nodes. A test may put a clone in the place of one. */
  readonly servers: TestServer[];
  readonly writers: Writer[];
}

export interface WrittenCluster extends Writing, AsyncDisposable {
  readonly cluster: Cluster;
}

/** Settings with which a process notices within two seconds that a node is down. */
export const impatient = { PGQUORUM_FAILURE_TIMEOUT_MS: '1500', PGQUORUM_HEARTBEAT_INTERVAL_MS: '300' };

/** A cluster on its own servers, with the collection `docs`. Resolves when the writes of each node reach all nodes. */
export async function startWriting(options: ClusterOptions = {}): Promise<WrittenCluster> {
  await using stack = new AsyncDisposableStack();
  const cluster = stack.use(
    await startCluster({ servers: true, gateways: 0, collections: { docs: { shards: 4 } }, ...options }),
  );
  const servers = cluster.places.map((place) => cluster.servers[place]!);
  const writers = servers.map((server) => new Writer(server));
  stack.defer(async () => void (await Promise.all(writers.map((writer) => writer.stop()))));
  await replicates({ servers, writers });
  const owned = stack.move();
  return { cluster, servers, writers, [Symbol.asyncDispose]: () => owned.disposeAsync() };
}

/** Waits until a writer has written more keys, and returns the last one. */
export async function written(writer: Writer, count = 3): Promise<string> {
  const { kept } = writer;
  const before = kept.length;
  await eventually('the writer writes', () => {
    writer.hurry(before + count - kept.length);
    return kept.length >= before + count;
  });
  return kept.at(-1)!;
}

export const has = async (server: TestServer, key: string): Promise<boolean> =>
  (await query(server, 'select from docs where id = $1', [key])).length > 0;

export const arrives = (server: TestServer, key: string): Promise<unknown> =>
  eventually(`${server.name} has ${key}`, () => has(server, key), longWait);

/** Waits until new writes of each writer are on all nodes. */
export async function replicates(writing: Writing): Promise<void> {
  for (const key of await Promise.all(writing.writers.map((writer) => written(writer))))
    for (const server of writing.servers) await arrives(server, key);
  await settled(writing);
}

/**
 * Waits until all acknowledged writes of a node's writer are on the other nodes, so that losing the node loses nothing.
 * Checks every write, because changes are applied in parallel lanes and may overtake each other.
 */
export async function drained({ servers, writers }: Writing, at: number): Promise<void> {
  await writers[at]!.pause();
  const { kept } = writers[at]!;
  for (const server of servers)
    await eventually(`all writes of node ${at + 1} are on ${server.name}`, async () => {
      const [row] = await query<{ count: number }>(
        server,
        'select count(*)::int as count from docs where id = any($1)',
        [kept],
      );
      return row!.count === kept.length;
    });
}

export async function settled({ servers }: Writing): Promise<void> {
  for (const server of servers)
    await eventually(
      `${server.name} is confirmed, and all its edges are ready`,
      async () =>
        (await identityOf(server)).confirmed &&
        (await query(server, `select from pgquorum.source where state <> 'ready'`)).length === 0,
      longWait,
    );
}

/** Kills a node, lets `replace` restore an earlier state, and starts the node. Its writer resumes at once. */
export async function goBack(writing: Writing, at: number, replace: () => Promise<void>): Promise<void> {
  const server = writing.servers[at]!;
  const before = await identityOf(server);
  await drained(writing, at);
  await server.kill9();
  await replace();
  writing.writers[at]!.resume();
  await server.start();
  await eventually(
    `${server.name} goes on under its spare number`,
    async () => (await identityOf(server)).number === before.spare,
    longWait,
  );
  await settled(writing);
  for (const other of writing.servers) {
    const [row] = await query<{ retired: boolean }>(
      other,
      'select retired from pgquorum.member where number = $1',
      [before.number],
    );
    expect(row).toEqual({ retired: true });
  }
}

/** Stops the writers. All nodes must have the same data, no write may be lost, and no deleted row may be back. */
export async function audit(writing: Writing): Promise<void> {
  await Promise.all(writing.writers.map((writer) => writer.stop()));
  await convergedServers(writing.servers, 'docs');
  for (const server of writing.servers) {
    const present = new Set(
      (await query<{ id: string }>(server, 'select id from docs')).map((row) => row.id),
    );
    const lost = writing.writers.flatMap(({ kept }) => kept.filter((key) => !present.has(key)));
    const back = writing.writers.flatMap(({ deleted }) => deleted.filter((key) => present.has(key)));
    expect({ lost: lost.slice(0, 5), back: back.slice(0, 5) }).toEqual({ lost: [], back: [] });
  }
}
