/** A cluster with a writer on each node, for tests in which nodes go back to an earlier state. */
import { expect } from '@jest/globals';
import { rmSync } from 'node:fs';
import { setTimeout as sleep } from 'node:timers/promises';
import pg from 'pg';
import { chownTo, serverAccount } from '#embedded/account.ts';
import { run } from '#embedded/process.ts';
import type { TestServer } from '#testing/servers.pg.ts';
import { query } from '#testing/query.pg.ts';
import { testInstallation } from '#testing/template.pg.ts';
import { eventually } from '#testing/wait.ts';
import { convergedServers } from '../guarantees/convergence/compare.ts';
import { withClient } from '../guarantees/convergence/states.ts';

const collection = 'docs';

/**
 * Writes to one node all the time. Some keys belong only to this writer and stay, some are deleted again, and some are
 * written on all nodes.
 */
export class Writer {
  readonly kept: string[];
  readonly deleted: string[];
  readonly #server: TestServer;
  #next: number;
  #stopped = false;
  #paused = false;
  #idle = false;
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
        await sleep(5);
        continue;
      }
      try {
        client ??= await this.#connect();
        await this.#write(client, this.#next);
      } catch {
        // The node is down or the connection was lost. The write was not acknowledged, so the test does not expect it.
        await client?.end().catch(() => undefined);
        client = null;
        await sleep(20);
      }
    }
    await client?.end().catch(() => undefined); // the connection may already be lost
  }

  async #connect(): Promise<pg.Client> {
    const client = new pg.Client({ connectionString: this.#server.url, connectionTimeoutMillis: 2000 });
    client.on('error', () => undefined); // the write that fails rejects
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
    await sleep(40);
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

export interface Scene {
  readonly servers: readonly TestServer[];
  readonly writers: readonly Writer[];
}

export interface Identity {
  readonly number: number;
  readonly spare: number | null;
  readonly confirmed: boolean;
  readonly problem: string | null;
}

export const identityOf = async (server: TestServer): Promise<Identity> =>
  (
    await query<Identity>(
      server,
      `select number, spare, coalesce(started = pg_postmaster_start_time(), false) as confirmed,
        identity_problem as problem from pgquorum.node`,
    )
  )[0]!;

export const copyFolder = async (from: string, to: string): Promise<void> => {
  rmSync(to, { recursive: true, force: true });
  const answer = await run('cp', ['-a', from, to]);
  expect(answer.code).toBe(0);
};

/**
 * Waits until all acknowledged writes of a node's writer are on the other nodes, so that losing the node loses nothing.
 * Checks every write, because lanes have different speeds.
 */
export async function drained({ servers, writers }: Scene, at: number): Promise<void> {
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

export async function settled({ servers }: Scene): Promise<void> {
  for (const server of servers)
    await eventually(
      `${server.name} is confirmed, and all its edges are ready`,
      async () =>
        (await identityOf(server)).confirmed &&
        (await query(server, `select from pgquorum.source where state <> 'ready'`)).length === 0,
    );
}

/** Takes a node back to an earlier state. Users write to it as soon as it runs. */
export async function goBack(scene: Scene, at: number, replace: () => Promise<void>): Promise<void> {
  const server = scene.servers[at]!;
  const before = await identityOf(server);
  await drained(scene, at);
  await server.kill9();
  await replace();
  scene.writers[at]!.resume();
  await server.start();
  await eventually(
    `${server.name} goes on under its spare number`,
    async () => (await identityOf(server)).number === before.spare,
  );
  await settled(scene);
  for (const other of scene.servers) {
    const [row] = await query<{ retired: boolean }>(
      other,
      'select retired from pgquorum.member where number = $1',
      [before.number],
    );
    expect(row).toEqual({ retired: true });
  }
}

/** Copies a running node. */
export async function baseBackup(server: TestServer, to: string, flags: readonly string[]): Promise<void> {
  rmSync(to, { recursive: true, force: true });
  const installation = await testInstallation(18);
  const { file, args } = installation.command('pg_basebackup', [
    '-D',
    to,
    '-d',
    server.superUrl,
    '-c',
    'fast',
    ...flags,
  ]);
  const answer = await run(file, args);
  expect([answer.code, answer.stderr]).toEqual([0, '']);
  if (serverAccount() !== undefined) {
    const owned = await run('chown', ['-R', '--reference', server.dataDir, to]);
    expect(owned.code).toBe(0);
    chownTo(to, serverAccount());
  }
}

export async function promote(server: TestServer): Promise<void> {
  await withClient({ ...server, url: server.superUrl } as TestServer, async (client) => {
    await client.query('select pg_promote()');
  });
}

export async function audit(scene: Scene): Promise<void> {
  await convergedServers(scene.servers, collection);
  for (const server of scene.servers) {
    const present = new Set(
      (await query<{ id: string }>(server, 'select id from docs')).map((row) => row.id),
    );
    const lost = scene.writers.flatMap(({ kept }) => kept.filter((key) => !present.has(key)));
    const back = scene.writers.flatMap(({ deleted }) => deleted.filter((key) => present.has(key)));
    expect({ lost: lost.slice(0, 5), back: back.slice(0, 5) }).toEqual({ lost: [], back: [] });
  }
}
